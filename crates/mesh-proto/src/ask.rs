//! NATS requests of the tool runner for config values, and the client's replies.
//!
//! The client answers because it already has the values, to render the modules' templates.

use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::named_enum;
use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};

use super::{
    FieldError,
    message::{Fields, encode},
    registry::Kind,
    value::Json,
};

/// Maximum length of a reason in an error, in characters.
const MAX_REASON: usize = 512;

/// A request for one value of a module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConfigRequest {
    /// The module whose code sends the request.
    pub module: String,
    /// The kind of value. Only `config` is supported.
    pub kind: String,
    pub key: String,
}

impl ConfigRequest {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// The error to send as answer: `bad-request`.
    pub fn read(body: &[u8]) -> Result<Self, ConfigRequestError> {
        Self::read_fields(body)
            .map_err(|fault| ConfigRequestError::new(ConfigErrorCode::BadRequest, &fault.to_string()))
    }

    fn read_fields(body: &[u8]) -> Result<Self, FieldError> {
        let mut fields = Fields::read(body, &Limits::EVENT)?;
        let mut member = |name| {
            let text = fields.required_text(name)?;
            if text.is_empty() { Err(fields.field_error(name, "is empty")) } else { Ok(text) }
        };

        Ok(Self { module: member("module")?, kind: member("kind")?, key: member("key")? })
    }
}

named_enum! {
    /// The error code: the first word of an error message.
    pub enum ConfigErrorCode {
        /// The request is not `{module, kind, key}`.
        BadRequest = "bad-request",
        /// The module is not assigned to this machine.
        Unassigned = "unassigned",
        /// The module has no such config value.
        Undeclared = "undeclared",
        /// Secrets can't be requested.
        Secret = "secret",
        /// The kind is unknown, or its values are only available in files.
        Kind = "kind",
        /// The values haven't been loaded yet.
        NotReady = "not-ready",
    }
}

/// Why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", code.name())]
pub struct ConfigRequestError {
    pub code: ConfigErrorCode,
    /// The message for people.
    pub reason: String,
}

impl ConfigRequestError {
    /// Creates an error. The reason is escaped and shortened.
    pub fn new(code: ConfigErrorCode, reason: &str) -> Self {
        Self { code, reason: escape_bounded(reason, MAX_REASON) }
    }
}

/// Encodes an answer: `{"value":…}` with the JSON as it is stored, or `{"error":"…"}`.
pub fn encode_answer(answer: Result<&Json, &ConfigRequestError>) -> Vec<u8> {
    let answer = match answer {
        Ok(value) => AnswerOut::Value(value),
        Err(error) => AnswerOut::Error(error.to_string()),
    };
    encode(&answer)
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum AnswerOut<'a> {
    Value(&'a Json),
    Error(String),
}

/// Announces that a value of a module changed, without the value itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigChanged {
    /// The kind of value. Only kinds that can be requested are announced.
    pub kind: String,
    /// `None` means that any value of this kind may have changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

impl ConfigChanged {
    /// One config value changed, or any of them (`None`).
    pub fn config(key: Option<&str>) -> Self {
        Self { kind: Kind::Config.name().to_owned(), key: key.map(str::to_owned) }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn read(body: &[u8]) -> Result<Self, FieldError> {
        json::object(body, &Limits::EVENT).map_err(|error| FieldError::json("", &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_needs_its_three_members() {
        let ask = ConfigRequest {
            module: "forge".to_owned(),
            kind: "config".to_owned(),
            key: "http.port".to_owned(),
        };
        assert_eq!(ask.encode(), br#"{"module":"forge","kind":"config","key":"http.port"}"#);
        assert_eq!(ConfigRequest::read(&ask.encode()), Ok(ask));
        for (body, reason) in [
            (r#"{"module":"forge","key":"a"}"#, "bad-request: kind: is missing"),
            (r#"{"module":"forge","kind":"config","key":""}"#, "bad-request: key: is empty"),
            (r#"{"module":1,"kind":"config","key":"a"}"#, "bad-request: module: is a number, not a string"),
        ] {
            assert_eq!(
                ConfigRequest::read(body.as_bytes()).map_err(|error| error.to_string()),
                Err(reason.to_owned())
            );
        }
        for body in ["", "x", "[]", &format!("\"{}\"", "x".repeat(1024 * 1024))] {
            assert_eq!(
                ConfigRequest::read(body.as_bytes()).map_err(|error| error.code),
                Err(ConfigErrorCode::BadRequest)
            );
        }
    }

    #[test]
    fn an_answer_holds_the_stored_json_as_it_stands() {
        for text in ["3000", "9007199254740993", "null", r#"{"b": 1, "a":[]}"#, r#""x""#] {
            let body = encode_answer(Ok(&Json::read(text).unwrap()));
            assert_eq!(String::from_utf8(body).unwrap(), format!(r#"{{"value":{text}}}"#));
        }
        let error = ConfigRequestError::new(ConfigErrorCode::Undeclared, "forge has no config value `x`");
        assert_eq!(encode_answer(Err(&error)), br#"{"error":"undeclared: forge has no config value `x`"}"#);
    }

    #[test]
    fn what_moved_is_said_with_or_without_its_key() {
        assert_eq!(
            ConfigChanged::config(Some("http.port")).encode(),
            br#"{"kind":"config","key":"http.port"}"#
        );
        assert_eq!(ConfigChanged::config(None).encode(), br#"{"kind":"config"}"#);
        assert_eq!(ConfigChanged::read(br#"{"kind":"config","at":1}"#), Ok(ConfigChanged::config(None)));
    }
}
