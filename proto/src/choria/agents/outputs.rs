//! Outputs of actions. Required fields and types are checked; missing optional fields get the same defaults as in the Choria
//! Provisioner.

use std::{borrow::Cow, collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{
    choria::rpc::{RpcError, RpcReply, StatusCode},
    json::{self, Limits},
    text::escape_bounded,
};

#[derive(Clone, PartialEq, Eq)]
pub struct JwtReply {
    /// The host's provisioning.jwt, as stored on its disk. Empty if missing.
    pub jwt: String,
    /// The host's new X25519 public key: 64 hex characters if valid, empty if missing.
    pub ecdh_public: String,
}

impl fmt::Debug for JwtReply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The token contains the shared provisioning token in clear text.
        out.debug_struct("JwtReply").field("ecdh_public", &self.ecdh_public).finish_non_exhaustive()
    }
}

/// The outputs of `choria_provision#gen25519`, also part of the helper's input. Missing fields are empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gen25519Reply {
    /// The host's new Ed25519 public key: 64 hex characters if valid.
    pub public_key: String,
    /// Directory where the host stores the seed.
    pub directory: String,
    /// Signature of the nonce by the new key: 128 hex characters if valid.
    pub signature: String,
}

/// The outputs of `choria_provision#gencsr`, also a part of the helper's input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CsrReply {
    /// PEM.
    pub csr: String,
    /// The public key of the request: a PEM block `PUBLIC KEY` with a PKCS#1 key.
    pub public_key: String,
    /// Directory where the host stores its TLS files.
    pub ssldir: String,
}

#[derive(Debug, Clone)]
pub struct InventoryReply {
    pub version: String,
    /// Whether the host supports `release_update`; false if missing.
    pub upgradable: bool,
    /// All outputs, unchanged.
    pub raw: Box<RawValue>,
}

/// The output of `configure`, `restart`, `shutdown` and `release_update`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageReply {
    /// What the host did, in its own words.
    pub message: String,
}

/// The members of a JSON object. If a key is repeated, the last value counts.
pub struct OutputFields<'a> {
    /// The whole object, unchanged.
    raw: &'a RawValue,
    values: BTreeMap<Cow<'a, str>, &'a RawValue>,
}

impl<'a> OutputFields<'a> {
    fn read(raw: &'a RawValue) -> Result<Self, RpcError> {
        if !raw.get().starts_with('{') {
            let found = json::type_name(raw.get());
            return Err(RpcError::Output { key: "data", expected: "object", found });
        }
        json::check(raw.get().as_bytes(), &Limits::FRAME).map_err(RpcError::Json)?;
        let values = serde_json::from_str(raw.get()).map_err(|error| RpcError::invalid(&error))?;
        Ok(Self { raw, values })
    }

    /// The string `key`.
    ///
    /// # Errors
    /// [`RpcError::Output`] if it is missing or not a string.
    pub fn string(&self, key: &'static str) -> Result<String, RpcError> {
        self.value(key, "string")
    }

    /// The string `key`; empty if missing.
    ///
    /// # Errors
    /// [`RpcError::Output`] if it is not a string.
    pub fn string_or_empty(&self, key: &'static str) -> Result<String, RpcError> {
        self.or_default(key, "string")
    }

    /// The value `key`, whose JSON type is `expected`; the default if missing.
    ///
    /// # Errors
    /// [`RpcError::Output`] if it has another type.
    pub fn or_default<T: Deserialize<'a> + Default>(
        &self,
        key: &'static str,
        expected: &'static str,
    ) -> Result<T, RpcError> {
        if self.values.contains_key(key) { self.value(key, expected) } else { Ok(T::default()) }
    }

    fn value<T: Deserialize<'a>>(&self, key: &'static str, expected: &'static str) -> Result<T, RpcError> {
        let Some(raw) = self.values.get(key) else {
            return Err(RpcError::Output { key, expected, found: "missing" });
        };
        let found = json::type_name(raw.get());
        if found != expected {
            return Err(RpcError::Output { key, expected, found });
        }
        serde_json::from_str(raw.get()).map_err(|_| RpcError::Output { key, expected, found: "unreadable" })
    }
}

pub trait ActionOutput: Sized {
    /// Reads the outputs from the reply's data.
    ///
    /// # Errors
    /// [`RpcError::Output`] for the first field that is missing or has the wrong type.
    fn from_fields(fields: &OutputFields<'_>) -> Result<Self, RpcError>;
}

impl ActionOutput for JwtReply {
    fn from_fields(fields: &OutputFields<'_>) -> Result<Self, RpcError> {
        Ok(Self { jwt: fields.string_or_empty("jwt")?, ecdh_public: fields.string_or_empty("ecdh_public")? })
    }
}

impl ActionOutput for Gen25519Reply {
    fn from_fields(fields: &OutputFields<'_>) -> Result<Self, RpcError> {
        Ok(Self {
            public_key: fields.string_or_empty("public_key")?,
            directory: fields.string_or_empty("directory")?,
            signature: fields.string_or_empty("signature")?,
        })
    }
}

impl ActionOutput for CsrReply {
    fn from_fields(fields: &OutputFields<'_>) -> Result<Self, RpcError> {
        Ok(Self {
            csr: fields.string("csr")?,
            public_key: fields.string("public_key")?,
            ssldir: fields.string("ssldir")?,
        })
    }
}

impl ActionOutput for InventoryReply {
    fn from_fields(fields: &OutputFields<'_>) -> Result<Self, RpcError> {
        Ok(Self {
            version: fields.string("version")?,
            upgradable: fields.or_default("upgradable", "bool")?,
            raw: fields.raw.to_owned(),
        })
    }
}

impl ActionOutput for MessageReply {
    fn from_fields(fields: &OutputFields<'_>) -> Result<Self, RpcError> {
        Ok(Self { message: fields.string("message")? })
    }
}

/// Decodes the outputs of a successful action.
///
/// # Errors
/// [`RpcError::Refused`] for any status except 0, otherwise the errors of [`ActionOutput::from_fields`].
pub fn decode_output<T: ActionOutput>(reply: &RpcReply) -> Result<T, RpcError> {
    if reply.statuscode != StatusCode::Ok {
        let message = escape_bounded(&reply.statusmsg, 200);
        return Err(RpcError::Refused { code: reply.statuscode, message });
    }
    T::from_fields(&OutputFields::read(&reply.data)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(statuscode: StatusCode, statusmsg: &str, data: &str) -> RpcReply {
        RpcReply {
            action: "x".to_owned(),
            statuscode,
            statusmsg: statusmsg.to_owned(),
            data: RawValue::from_string(data.to_owned()).unwrap(),
        }
    }

    fn good<T: ActionOutput>(data: &str) -> T {
        decode_output(&reply(StatusCode::Ok, "OK", data)).unwrap()
    }

    fn bad<T: ActionOutput + fmt::Debug>(data: &str, expected: &str) {
        let error = decode_output::<T>(&reply(StatusCode::Ok, "OK", data)).expect_err(data);
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn defaults_stand_in_for_what_may_be_absent() {
        assert_eq!(good::<JwtReply>("{}"), JwtReply { jwt: String::new(), ecdh_public: String::new() });
        assert_eq!(good::<JwtReply>(r#"{"jwt":"a"}"#).jwt, "a");
        assert_eq!(
            good::<Gen25519Reply>(r#"{"directory":"/etc"}"#),
            Gen25519Reply {
                public_key: String::new(),
                directory: "/etc".to_owned(),
                signature: String::new()
            }
        );
        assert!(!good::<InventoryReply>(r#"{"version":"1"}"#).upgradable);
    }

    #[test]
    fn what_has_no_default_must_be_there() {
        bad::<MessageReply>("{}", "`message` should be string but is missing");
        bad::<InventoryReply>("{}", "`version` should be string but is missing");
        bad::<CsrReply>(r#"{"csr":"","public_key":""}"#, "`ssldir` should be string but is missing");
    }

    #[test]
    fn wrong_types_are_named() {
        bad::<MessageReply>(r#"{"message":7}"#, "`message` should be string but is number");
        bad::<MessageReply>(r#"{"message":null}"#, "`message` should be string but is null");
        bad::<JwtReply>(r#"{"jwt":["a"]}"#, "`jwt` should be string but is list");
        bad::<Gen25519Reply>(r#"{"public_key":{}}"#, "`public_key` should be string but is object");
        bad::<InventoryReply>(
            r#"{"version":"1","upgradable":"yes"}"#,
            "`upgradable` should be bool but is string",
        );
        bad::<MessageReply>("[]", "`data` should be object but is list");
        bad::<MessageReply>("\"\"", "`data` should be object but is string");
        bad::<MessageReply>(r#"{"message":"\ud800"}"#, "`message` should be string but is unreadable");
    }

    #[test]
    fn a_refusal_carries_the_words_of_the_host_without_control_characters() {
        let error =
            decode_output::<MessageReply>(&reply(StatusCode::Aborted, "no\n\u{1b}[2J", "{}")).unwrap_err();
        assert_eq!(error.to_string(), "refused with status 1: no\\n\\u{1b}[2J");
        let long = decode_output::<MessageReply>(&reply(StatusCode::InvalidData, &"x".repeat(9999), "{}"))
            .unwrap_err();
        assert!(long.to_string().chars().count() < 300);
    }

    #[test]
    fn the_lock_refusal_is_told_apart() {
        let busy = |code, text| {
            decode_output::<MessageReply>(&reply(code, text, "{}")).unwrap_err().is_lock_refusal()
        };
        assert!(busy(StatusCode::Aborted, "Could not obtain provisioning lock"));
        assert!(!busy(StatusCode::Aborted, "Incorrect provision token supplied"));
        assert!(!busy(StatusCode::InvalidData, "Could not obtain provisioning lock"));
    }

    #[test]
    fn an_inventory_keeps_its_text() {
        let text = r#"{"version":"0.29.4","facts":{"n":18446744073709551616}}"#;
        assert_eq!(good::<InventoryReply>(text).raw.get(), text);
    }

    #[test]
    fn a_token_does_not_show_in_debug_output() {
        assert!(!format!("{:?}", good::<JwtReply>(r#"{"jwt":"s3cret"}"#)).contains("s3cret"));
    }
}
