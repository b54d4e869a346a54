//! The reply of a helper: a JSON object.

use std::{collections::BTreeMap, fmt};

use secrecy::SecretString;
use serde_json::{Deserializer, value::RawValue};
use zeroize::Zeroizing;

use super::{
    claims::ServerClaimsOrder,
    value::{HelperReplyError, ReplyValue},
};
use crate::{
    json::{self, JsonError, Limits},
    provider,
};

/// The length is limited where the output is read from the helper.
const LIMITS: Limits = Limits { max_bytes: usize::MAX, max_depth: 64, max_items: 200_000 };

/// A helper's decision about a host. Missing and null members become false or empty.
#[derive(Clone, Default)]
pub struct HelperReply {
    /// Provision the host later.
    pub defer: bool,
    /// Shut the host down permanently.
    pub shutdown: bool,
    /// The reason, for the log. Untrusted text.
    pub msg: String,
    /// PEM.
    pub key: Option<SecretString>,
    /// PEM.
    pub certificate: String,
    /// PEM.
    pub ca: String,
    /// The host's directory for its TLS files.
    pub ssldir: String,
    pub server_claims: Option<ServerClaimsOrder>,
    /// Values may be secret.
    pub configuration: BTreeMap<String, String>,
    /// File names and their text.
    pub action_policies: BTreeMap<String, String>,
    /// Open Policy Agent policies: file names and their text.
    pub opa_policies: BTreeMap<String, String>,
    /// The version that the host should run; empty for no change.
    pub upgrade: String,
    /// The version of the data from which the helper decides. A new one starts with canary servers.
    pub revision: String,
}

impl HelperReply {
    /// Whether the configuration sets this key to a value that Choria reads as false.
    pub fn disables(&self, key: &str) -> bool {
        let value = self.configuration.get(key).map(|value| value.to_ascii_lowercase());
        matches!(value.as_deref(), Some("0" | "false" | "f" | "no" | "n" | "off"))
    }

    /// Whether a server with this configuration signs its replies with its token.
    pub fn signs_replies(&self) -> bool {
        self.configuration.get("plugin.security.provider").is_some_and(|provider| provider == "choria")
            && !self.disables("plugin.security.choria.sign_replies")
    }
}

impl fmt::Debug for HelperReply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("HelperReply")
            .field("defer", &self.defer)
            .field("shutdown", &self.shutdown)
            .field("has_key", &self.key.is_some())
            .field("has_certificate", &!self.certificate.is_empty())
            .field("ssldir", &self.ssldir)
            .field("server_claims", &self.server_claims)
            .field("configuration", &self.configuration.keys())
            .field("action_policies", &self.action_policies.keys())
            .field("opa_policies", &self.opa_policies.keys())
            .field("upgrade", &self.upgrade)
            .finish_non_exhaustive()
    }
}

/// Decodes a helper's stdout: exactly one JSON object, optionally surrounded by white space. Unknown keys are ignored, and
/// `null` counts as missing.
///
/// # Errors
/// [`HelperReplyError`] with the offset or the key path.
pub fn decode_reply(bytes: &[u8]) -> Result<HelperReply, HelperReplyError> {
    let text = std::str::from_utf8(bytes)
        .map_err(|error| HelperReplyError::NotUtf8 { offset: error.valid_up_to() })?;
    reply(&ReplyValue::reply(only_object(text)?))
}

/// Reads the reply of a helper that is a provider: the outputs of its action `provision`. The same rules apply as for
/// [`decode_reply`].
///
/// # Errors
/// [`HelperReplyError::Type`] with the key path.
pub fn reply_of_outputs(outputs: &provider::Value) -> Result<HelperReply, HelperReplyError> {
    reply(&ReplyValue::reply(&Zeroizing::new(outputs.to_json())))
}

fn reply(value: &ReplyValue<'_>) -> Result<HelperReply, HelperReplyError> {
    let members = value.members()?;
    let member = |key| value.member(&members, key);
    let flag = |key| member(key).map_or(Ok(false), |value| value.bool());
    let text = |key| member(key).map_or(Ok(String::new()), |value| value.string());
    let map = |key| member(key).map_or(Ok(BTreeMap::new()), |value| value.string_map());
    Ok(HelperReply {
        defer: flag("defer")?,
        shutdown: flag("shutdown")?,
        msg: text("msg")?,
        key: Some(text("key")?).filter(|key| !key.is_empty()).map(SecretString::from),
        certificate: text("certificate")?,
        ca: text("ca")?,
        ssldir: text("ssldir")?,
        server_claims: member("server_claims").map(|value| ServerClaimsOrder::read(&value)).transpose()?,
        configuration: member("configuration").map_or(Ok(BTreeMap::new()), |value| value.settings())?,
        action_policies: map("action_policies")?,
        opa_policies: map("opa_policies")?,
        upgrade: text("upgrade")?,
        // Existing helpers may use this key for something else, because the Choria Provisioner ignores it.
        revision: text("revision").unwrap_or_default(),
    })
}

/// Returns the JSON object in `text`, which must not contain anything else except white space.
fn only_object(text: &str) -> Result<&str, HelperReplyError> {
    let body = text.trim_ascii_start();
    let start = text.len() - body.len();
    if body.is_empty() {
        return Err(HelperReplyError::Empty);
    }
    json::check(text.as_bytes(), &LIMITS).map_err(HelperReplyError::Limit)?;
    let mut values = Deserializer::from_str(body).into_iter::<&RawValue>();
    let first = values.next();
    let rest = body.get(values.byte_offset()..).unwrap_or_default();
    match first {
        Some(Ok(value)) if value.get().starts_with('{') => {
            let after = rest.trim_ascii_start();
            if after.is_empty() {
                Ok(value.get())
            } else {
                Err(HelperReplyError::Trailing { offset: text.len() - after.len() })
            }
        }
        // Another JSON value: if it is the whole output, the reply has the wrong type. Otherwise it is text before the object.
        Some(Ok(value)) if rest.trim_ascii().is_empty() => Err(HelperReplyError::Type {
            path: "reply".to_owned(),
            expected: "an object",
            found: json::type_name(value.get()).to_owned(),
        }),
        Some(Err(error)) if body.starts_with('{') => Err(HelperReplyError::Syntax {
            offset: start + offset_of(body, error.line(), error.column()),
            detail: syntax(&error),
        }),
        _ => Err(HelperReplyError::Leading { offset: start }),
    }
}

/// The parser's message without its line and column, because the error already contains the offset in the whole output.
fn syntax(error: &serde_json::Error) -> String {
    let detail = JsonError::invalid(error).to_string();
    detail.rsplit_once(" at line ").map_or(detail.clone(), |(what, _)| what.to_owned())
}

/// Converts the parser's line (from 1) and column (from 1, but 0 at the start of a line) into a byte offset.
fn offset_of(text: &str, line: usize, column: usize) -> usize {
    let before: usize = text.split_inclusive('\n').take(line.saturating_sub(1)).map(str::len).sum();
    (before + column).saturating_sub(1).min(text.len())
}

#[cfg(test)]
mod tests;
