//! The reply of a helper: a JSON object with its decision and the claims for the server token.
//!
//! Helpers written for the Choria Provisioner must keep working, so unknown keys are ignored, `null` counts
//! as missing, and the case of a known key doesn't matter. Replies contain secrets, so errors name the path
//! of a value, and never repeat a string value.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::json::{self, JsonError, Limits};
use quartermaster_kit::provider;
use quartermaster_kit::text::escape_bounded;
use secrecy::SecretString;
use serde::Deserialize;
use serde_json::Deserializer;
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use crate::choria::Identity;
use crate::choria::chain::ServerClaimsOrder;
use crate::choria::token::ServerPermissions;

// limit: a helper's response: {} levels
const MAX_DEPTH: usize = 64;
// limit: a helper's response: {} values
const MAX_ITEMS: usize = 200_000;
/// The length is limited where the output is read from the helper.
const LIMITS: Limits = Limits { max_bytes: usize::MAX, max_depth: MAX_DEPTH, max_items: MAX_ITEMS };

/// A helper's decision about a host. Missing and null fields become false or empty.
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
    /// The version of the data from which the helper decides. A new one is tried on a few servers first.
    pub revision: String,
}

impl HelperReply {
    /// The keys that end the attempt without configuring the server.
    pub const DEFER_AND_SHUTDOWN_KEYS: [&str; 2] = ["defer", "shutdown"];
    /// All other keys. Rules may set these, and `helper test` warns of any that is not listed.
    pub const CONTENT_KEYS: [&str; 11] = [
        "msg",
        "configuration",
        "server_claims",
        "action_policies",
        "opa_policies",
        "upgrade",
        "revision",
        "certificate",
        "ca",
        "key",
        "ssldir",
    ];
    /// The keys whose values rules take as text, even if they look like numbers.
    pub const TEXT_KEYS: [&str; 3] = ["upgrade", "revision", "msg"];

    /// Whether the configuration sets this key to a value that Choria reads as false.
    pub(crate) fn disables(&self, key: &str) -> bool {
        let value = self.configuration.get(key).map(|value| value.to_ascii_lowercase());
        matches!(value.as_deref(), Some("0" | "false" | "f" | "no" | "n" | "off"))
    }

    /// The name under which a server with this configuration runs, if it sets one.
    pub fn serves_as(&self) -> Option<Identity> {
        Identity::parse(self.configuration.get("identity")?).ok()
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

/// Decodes a helper's stdout: exactly one JSON object, optionally surrounded by white space. Unknown keys are
/// ignored, and `null` counts as missing.
///
/// # Errors
/// [`HelperReplyError`] with the offset or the key path.
pub fn decode_reply(bytes: &[u8]) -> Result<HelperReply, HelperReplyError> {
    let text = std::str::from_utf8(bytes)
        .map_err(|error| HelperReplyError::NotUtf8 { offset: error.valid_up_to() })?;
    read_reply(&ReplyValue::reply(only_object(text)?))
}

/// Reads the reply of a helper that is a provider: the outputs of its action `provision`. The same rules
/// apply as for [`decode_reply`].
///
/// # Errors
/// [`HelperReplyError::Type`] with the key path.
pub fn reply_of_outputs(outputs: &provider::Value) -> Result<HelperReply, HelperReplyError> {
    read_reply(&ReplyValue::reply(&Zeroizing::new(outputs.to_json())))
}

fn read_reply<'a>(value: &ReplyValue<'a>) -> Result<HelperReply, HelperReplyError> {
    let members = value.members()?;
    let member = |key| value.member(&members, key);
    let flag = |key| member(key).map_or(Ok(false), |value| value.bool());
    let text = |key| member(key).map_or(Ok(String::new()), |value| value.string());
    let (defer, shutdown) = (flag("defer")?, flag("shutdown")?);

    // With `defer` or `shutdown` the maps are never sent, and the helper often lacks values for them. So any
    // map of strings and nulls passes, as in the Choria Provisioner, and counts as empty if it fails our
    // checks.
    let map =
        |key, read: fn(&ReplyValue<'a>) -> Result<BTreeMap<String, String>, HelperReplyError>| match member(
            key,
        ) {
            Some(value)
                if (defer || shutdown) && value.read::<BTreeMap<String, Option<String>>>("").is_ok() =>
            {
                Ok(read(&value).unwrap_or_default())
            }
            Some(value) => read(&value),
            None => Ok(BTreeMap::new()),
        };

    Ok(HelperReply {
        defer,
        shutdown,
        msg: text("msg")?,
        key: Some(text("key")?).filter(|key| !key.is_empty()).map(SecretString::from),
        certificate: text("certificate")?,
        ca: text("ca")?,
        ssldir: text("ssldir")?,
        server_claims: member("server_claims").map(|value| ServerClaimsOrder::read(&value)).transpose()?,
        configuration: map("configuration", ReplyValue::settings)?,
        action_policies: map("action_policies", ReplyValue::string_map)?,
        opa_policies: map("opa_policies", ReplyValue::string_map)?,
        upgrade: text("upgrade")?,
        // Existing helpers may use this key for something else, because the Choria Provisioner ignores it.
        // For the same reason, only the exact spelling counts.
        revision: members
            .get("revision")
            .and_then(|json| serde_json::from_str(json.get()).ok())
            .unwrap_or_default(),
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
        // Another JSON value: if it is the whole output, the reply has the wrong type. Otherwise it is text
        // before the object.
        Some(Ok(value)) if rest.trim_ascii().is_empty() => Err(HelperReplyError::Type {
            path: "reply".to_owned(),
            expected: "an object",
            found: json::type_name(value.get()).to_owned(),
        }),
        Some(Err(error)) if body.starts_with('{') => Err(HelperReplyError::Syntax {
            offset: start + offset_of(body, error.line(), error.column()),
            detail: syntax_detail(&error),
        }),
        _ => Err(HelperReplyError::Leading { offset: start }),
    }
}

/// The parser's message without its line and column, because the error already contains the offset in the
/// whole output.
fn syntax_detail(error: &serde_json::Error) -> String {
    let detail = JsonError::invalid(error).to_string();
    detail.rsplit_once(" at line ").map_or(detail.clone(), |(what, _)| what.to_owned())
}

/// Converts the parser's line (from 1) and column (from 1, but 0 at the start of a line) into a byte offset.
fn offset_of(text: &str, line: usize, column: usize) -> usize {
    let before: usize = text.split_inclusive('\n').take(line.saturating_sub(1)).map(str::len).sum();
    (before + column).saturating_sub(1).min(text.len())
}

impl ServerClaimsOrder {
    fn read(value: &ReplyValue<'_>) -> Result<Self, HelperReplyError> {
        let members = value.members()?;
        let member = |key| value.member(&members, key);
        Ok(Self {
            exp: member("exp").map(|exp| exp.seconds()).transpose()?,
            collectives: member("collectives").map_or(Ok(Vec::new()), |list| list.string_list())?,
            ou: member("ou").map(|ou| ou.string()).transpose()?.filter(|ou| !ou.is_empty()),
            permissions: member("permissions").map(|value| read_permissions(&value)).transpose()?,
            pub_subjects: member("pub_subjects").map_or(Ok(Vec::new()), |list| list.string_list())?,
        })
    }
}

fn read_permissions(value: &ReplyValue<'_>) -> Result<ServerPermissions, HelperReplyError> {
    let members = value.members()?;
    let allowed = |key| value.member(&members, key).map_or(Ok(false), |allowed| allowed.bool());
    Ok(ServerPermissions {
        submission: allowed("submission")?,
        streams: allowed("streams")?,
        governor: allowed("governor")?,
        service_host: allowed("service_host")?,
    })
}

/// Why a helper's reply was refused. Replies contain secrets, so messages only include key names (escaped and
/// shortened) and short numbers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HelperReplyError {
    #[error("zero bytes received")]
    Empty,
    #[error("the response is not UTF-8 at byte {offset}")]
    NotUtf8 { offset: usize },
    #[error("the response exceeds a limit and was not parsed")]
    Limit(#[source] JsonError),
    #[error(
        "text before the JSON object, at byte {offset}: write only the response to stdout, and logs to stderr"
    )]
    Leading { offset: usize },
    #[error(
        "text after the JSON object, at byte {offset}: write only the response to stdout, and logs to stderr"
    )]
    Trailing { offset: usize },
    #[error("the response is not JSON at byte {offset}: {detail}")]
    Syntax { offset: usize, detail: String },
    #[error("`{path}` should be {expected} but is {found}")]
    Type {
        /// Such as `configuration["plugin.choria.broker_port"]`; `reply` for the whole reply.
        path: String,
        expected: &'static str,
        /// The actual type, followed by the value if it can't be secret.
        found: String,
    },
    /// A setting can't be written to the server's configuration file without changing its meaning.
    #[error("`{path}` has {problem}; the server writes each setting as one line `key=value`")]
    Setting {
        /// Such as `configuration["plugin.choria.middleware_hosts"]`.
        path: String,
        /// What is wrong with the key or the value.
        problem: &'static str,
    },
}

/// Maximum length of a key in error messages, in characters.
const MAX_KEY: usize = 80;

/// A value in a reply, as JSON text.
struct ReplyValue<'a> {
    path: Cow<'static, str>,
    json: &'a str,
}

/// The fields of an object. If a key is repeated, the last value counts, like in the Choria Provisioner.
type Members<'a> = BTreeMap<Cow<'a, str>, &'a RawValue>;

impl<'a> ReplyValue<'a> {
    const fn reply(json: &'a str) -> Self {
        Self { path: Cow::Borrowed("reply"), json }
    }

    fn read<T: Deserialize<'a>>(&self, expected: &'static str) -> Result<T, HelperReplyError> {
        serde_json::from_str(self.json).map_err(|_| self.type_error(expected))
    }

    fn type_error(&self, expected: &'static str) -> HelperReplyError {
        HelperReplyError::Type { path: self.path.to_string(), expected, found: self.describe_found() }
    }

    /// The actual type, followed by the value if it is short and can't be secret.
    fn describe_found(&self) -> String {
        match json::type_name(self.json) {
            name @ ("number" | "bool") if !is_sensitive(&self.path) => {
                format!("{name} {}", escape_bounded(self.json, 24))
            }
            name => name.to_owned(),
        }
    }

    fn string(&self) -> Result<String, HelperReplyError> {
        self.read("a string")
    }

    fn bool(&self) -> Result<bool, HelperReplyError> {
        self.read("a boolean")
    }

    /// A time in whole seconds. Accepts numbers and strings that contain a number, like the token library of
    /// the Choria Provisioner.
    fn seconds(&self) -> Result<i64, HelperReplyError> {
        const EXPECTED: &str = "a number of seconds since 1970";
        let text = match json::type_name(self.json) {
            "number" => self.json.to_owned(),
            _ => self.read::<String>(EXPECTED)?,
        };

        if let Ok(seconds) = text.parse() {
            return Ok(seconds);
        }
        match serde_json::from_str::<f64>(&text) {
            #[expect(clippy::cast_possible_truncation, reason = "a fraction is dropped, the range is tested")]
            Ok(seconds) if seconds.abs() < 1e15 => Ok(seconds as i64),
            _ => Err(self.type_error(EXPECTED)),
        }
    }

    fn members(&self) -> Result<Members<'a>, HelperReplyError> {
        self.read("an object")
    }

    /// Returns a field; `None` if missing or null. Like Go, this accepts the key in any case, but the exact
    /// spelling wins.
    fn member(&self, members: &Members<'a>, key: &'static str) -> Option<Self> {
        let in_any_case = members.iter().filter(|(name, _)| name.eq_ignore_ascii_case(key));
        let candidates = members.get(key).into_iter().chain(in_any_case.map(|(_, json)| json));
        let json = candidates.copied().map(RawValue::get).find(|json| *json != "null")?;

        let path = match &*self.path {
            "reply" => Cow::Borrowed(key),
            path => Cow::Owned(format!("{path}.{key}")),
        };
        Some(Self { path, json })
    }

    /// Reads the configuration of a server and checks that each setting fits into one line of its
    /// configuration file. Line breaks at the end of a value are removed, because values are often read from
    /// files.
    fn settings(&self) -> Result<BTreeMap<String, String>, HelperReplyError> {
        let mut settings = self.string_map()?;
        for (key, value) in &mut settings {
            value.truncate(value.trim_end_matches(['\r', '\n']).len());
            let problem = if key.is_empty() {
                "an empty key"
            } else if key.starts_with('#') {
                "a key that begins with `#` like a comment"
            } else if key.contains(|c: char| c == '=' || c.is_whitespace() || c.is_control()) {
                "a key with `=`, white space or a control character"
            } else if value.contains(|c: char| c.is_control() && c != '\t') {
                "a value with a line break or a control character"
            } else {
                continue;
            };
            return Err(HelperReplyError::Setting { path: self.path_of(key), problem });
        }

        Ok(settings)
    }

    fn path_of(&self, key: &str) -> String {
        format!("{}[\"{}\"]", self.path, escape_bounded(key, MAX_KEY))
    }

    fn string_map(&self) -> Result<BTreeMap<String, String>, HelperReplyError> {
        let each = |(key, value): (Cow<'a, str>, &'a RawValue)| {
            let value = Self { path: self.path_of(&key).into(), json: value.get() };
            value.string().map(|text| (key.into_owned(), text))
        };
        self.members()?.into_iter().map(each).collect()
    }

    fn string_list(&self) -> Result<Vec<String>, HelperReplyError> {
        let items: Vec<&'a RawValue> = self.read("a list")?;
        let each = |(index, item): (usize, &'a RawValue)| {
            Self { path: format!("{}[{index}]", self.path).into(), json: item.get() }.string()
        };
        items.into_iter().enumerate().map(each).collect()
    }
}

/// Whether the name suggests that the value is secret.
fn is_sensitive(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    ["key", "pass", "secret", "token", "seed", "credential", "pin"].iter().any(|word| path.contains(word))
}

#[cfg(test)]
mod tests;
