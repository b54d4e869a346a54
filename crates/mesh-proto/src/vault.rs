//! The messages of the vault: requests, replies, and announcements of changes.
//!
//! Values only travel in sealed boxes, encrypted for the receiver's public key, so the broker can't read
//! them. Besides the secrets of modules, the vault has the credentials for provisions.

use std::{fmt, str::FromStr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::text::escape_bounded;
use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Serialize};

use super::{
    FieldError,
    key::is_name,
    message::{Fields, encode},
    stamp,
};

/// Maximum length of a value, in bytes.
// limit: a secret of the mesh: {bytes}
pub const MAX_VALUE: usize = 512 * 1024;
/// Difference in length between a sealed box and its content, in bytes.
pub const BOX_OVERHEAD: usize = 48;
/// Length of the header before the value in a sealed answer, in bytes: the request's nonce and the value's
/// version.
const ANSWER_HEAD: usize = 16;
/// Maximum length of a reason, in characters.
const MAX_REASON: usize = 512;

/// The name of a value in the vault. Its parts are separated by `/` and not escaped.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SecretName {
    /// `own/<module>/<name>[/<node>]`: a secret of a module, for all machines or for one.
    Own {
        module: String,
        name: String,
        /// Set if the secret is only for this machine, or for this `@GROUP`.
        node: Option<String>,
    },
    /// `provision/…`: a credential, requested by its consumer.
    Provision(Binding),
    /// `pair/…`: the same credential, requested by its provider.
    Pair(Binding),
}

/// A module that uses a provision: `<provider>/<provision>/<node>/<module>[/<local>]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Binding {
    /// The module that provides it.
    pub provider: String,
    pub provision: String,
    /// The consumer's machine.
    pub node: String,
    /// The consumer.
    pub module: String,
    /// Distinguishes several uses of the same provision by one module.
    pub local: Option<String>,
}

impl fmt::Display for SecretName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let optional_part = match self {
            Self::Own { module, name, node } => {
                write!(out, "own/{module}/{name}")?;
                node
            }
            Self::Provision(binding) | Self::Pair(binding) => {
                let word = if matches!(self, Self::Pair(_)) { "pair" } else { "provision" };
                let Binding { provider, provision, node, module, local } = binding;
                write!(out, "{word}/{provider}/{provision}/{node}/{module}")?;
                local
            }
        };

        if let Some(part) = optional_part {
            write!(out, "/{part}")?;
        }
        Ok(())
    }
}

impl FromStr for SecretName {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let what = "is not a valid name in the vault: it must begin with own/, provision/ or pair/";
        let bad = || FieldError::new("name", what);
        let mut parts = text.split('/');
        let mut next = || match parts.next() {
            Some(part) if is_name(part) => Ok(part.to_owned()),
            _ => Err(bad()),
        };

        let form = next()?;
        let found = match form.as_str() {
            "own" => Self::Own { module: next()?, name: next()?, node: next().ok() },
            "provision" | "pair" => {
                let binding = Binding {
                    provider: next()?,
                    provision: next()?,
                    node: next()?,
                    module: next()?,
                    local: next().ok(),
                };
                if form == "pair" { Self::Pair(binding) } else { Self::Provision(binding) }
            }
            _ => return Err(bad()),
        };

        // Refuses additional and invalid parts at the end, which the code above ignores.
        if found.to_string() == text { Ok(found) } else { Err(bad()) }
    }
}

/// A request for one value. Like a `PutRequest`, it is signed (see [`super::signature`]) with a key that is
/// registered in the vault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GetRequest {
    #[serde(serialize_with = "json::as_text")]
    pub name: SecretName,
    /// The X25519 public key with which the answer is sealed.
    #[serde(serialize_with = "json::as_base64")]
    pub key: [u8; 32],
    /// The revision of the assignment that entitles the machine to the value. The vault waits briefly for its
    /// own copy to reach this revision, so that it doesn't refuse a new one.
    pub revision: u64,
    /// A random number that is unique among the requests with this key.
    pub nonce: u64,
}

impl GetRequest {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn read(body: &[u8]) -> Result<Self, FieldError> {
        let mut fields = Fields::read(body, &Limits::EVENT)?;
        let name = fields.required_text("name")?.parse()?;
        let key = STANDARD.decode(fields.required_text("key")?).ok().and_then(|key| key.try_into().ok());
        let key = key.ok_or_else(|| fields.field_error("key", "is not 32 bytes in base64"))?;
        let revision = fields.integer("revision")?.unwrap_or_default();
        let nonce = fields.integer("nonce")?.unwrap_or_default();

        Ok(Self { name, key, revision, nonce })
    }

    /// The content that the vault seals as answer. The header ties it to this request and to the version, so
    /// that neither can be changed on the way.
    pub fn answer(&self, version: u64, value: &[u8]) -> Vec<u8> {
        [self.answer_head(version).as_slice(), value].concat()
    }

    /// Returns the value from a decrypted answer. `None` if the answer belongs to another request or has
    /// another version.
    pub fn value_in<'a>(&self, version: u64, answer: &'a [u8]) -> Option<&'a [u8]> {
        answer.strip_prefix(&self.answer_head(version))
    }

    /// The nonce and then the version, both big-endian.
    fn answer_head(&self, version: u64) -> [u8; ANSWER_HEAD] {
        ((u128::from(self.nonce) << 64) | u128::from(version)).to_be_bytes()
    }
}

/// The vault's reply to a [`GetRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum GetReply {
    Sealed {
        /// The sealed box: an ephemeral public key, followed by the encrypted [`GetRequest::answer`].
        #[serde(rename = "box", serialize_with = "json::as_base64")]
        sealed: Vec<u8>,
        version: u64,
    },
    /// The value doesn't exist yet.
    Absent {
        #[serde(rename = "absent")]
        reason: String,
    },
    /// The account isn't allowed to read the value.
    Refused {
        #[serde(rename = "refused")]
        reason: String,
    },
    /// The vault can't verify that the request comes from this account: its key isn't registered, or its
    /// clock is wrong.
    Unproven {
        /// Also says how to fix it.
        #[serde(rename = "unproven")]
        reason: String,
    },
}

impl GetReply {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// The reply doesn't have exactly one of `box`, `absent`, `refused` and `unproven`, or the box has an
    /// invalid length.
    pub fn read(body: &[u8]) -> Result<Self, FieldError> {
        let mut fields = Fields::read(body, &Limits::FRAME)?;
        let absent = reason(&mut fields, "absent")?;
        let refused = reason(&mut fields, "refused")?;
        let unproven = reason(&mut fields, "unproven")?;

        match (fields.text("box")?, absent, refused, unproven) {
            (Some(text), None, None, None) => {
                let sealed = read_box(&fields, &text, ANSWER_HEAD + MAX_VALUE)?;
                let version = fields.required_integer("version")?;
                Ok(Self::Sealed { sealed, version })
            }
            (None, Some(reason), None, None) => Ok(Self::Absent { reason }),
            (None, None, Some(reason), None) => Ok(Self::Refused { reason }),
            (None, None, None, Some(reason)) => Ok(Self::Unproven { reason }),
            _ => Err(FieldError::new("", "must have exactly one of box, absent, refused and unproven")),
        }
    }
}

/// Reads a reason, escaped and shortened so that it is safe to show.
fn reason(fields: &mut Fields<'_>, member: &str) -> Result<Option<String>, FieldError> {
    Ok(fields.text(member)?.map(|reason| escape_bounded(&reason, MAX_REASON)))
}

/// Decodes a sealed box whose content has at most `max` bytes.
fn read_box(fields: &Fields<'_>, text: &str, max: usize) -> Result<Vec<u8>, FieldError> {
    let sealed = STANDARD.decode(text).map_err(|_| fields.field_error("box", "is not valid base64"))?;
    if (BOX_OVERHEAD..=BOX_OVERHEAD + max).contains(&sealed.len()) {
        Ok(sealed)
    } else {
        Err(fields.field_error("box", "has the wrong length for a sealed box"))
    }
}

/// Stores a credential that a provider's software created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PutRequest {
    #[serde(serialize_with = "json::as_text")]
    pub name: SecretName,
    /// The value, sealed with the vault's public key.
    #[serde(rename = "box", serialize_with = "json::as_base64")]
    pub sealed: Vec<u8>,
}

impl PutRequest {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn read(body: &[u8]) -> Result<Self, FieldError> {
        let mut fields = Fields::read(body, &Limits::FRAME)?;
        let name = fields.required_text("name")?.parse()?;
        let text = fields.required_text("box")?;
        Ok(Self { name, sealed: read_box(&fields, &text, MAX_VALUE)? })
    }
}

/// The vault's reply to a [`PutRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum PutReply {
    Stored {
        version: u64,
    },
    Refused {
        #[serde(rename = "refused")]
        reason: String,
    },
}

impl PutReply {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// The reply doesn't have exactly one of `version` and `refused`.
    pub fn read(body: &[u8]) -> Result<Self, FieldError> {
        let mut fields = Fields::read(body, &Limits::EVENT)?;
        match (fields.integer("version")?, reason(&mut fields, "refused")?) {
            (Some(version), None) => Ok(Self::Stored { version }),
            (None, Some(reason)) => Ok(Self::Refused { reason }),
            _ => Err(FieldError::new("", "must have either `version` or `refused`")),
        }
    }
}

/// Announces that a value changed. Each account gets the name with which it requests the value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretChanged {
    pub name: String,
    /// The highest change number of all entries in the vault that determine the answer, such as the values
    /// for the machine, for its groups and for all. Never decreases.
    pub version: u64,
    #[serde(with = "stamp")]
    pub at: WallClock,
}

impl SecretChanged {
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

    const KEY: &str = "B6N8vBQgk8i3VdwbEOhstCY3StFqqFPtC9/AsrhtHHw=";
    const BOX: &str =
        "vQv5oSC9M+1Ev4semI3dpo5aXqlbmkynoT8ezJaXrkAlyQWpN4QRZ8u5e3HR5yRF+9A0O92pCGzqa3NE2h8YPw==";

    #[test]
    fn names_are_plain_text_and_come_back() {
        for text in [
            "own/forge/admin-password",
            "own/forge/admin-password/web1.example.com",
            "provision/hub/forge-read/web1/forge",
            "provision/postgres/postgres/web1/forge/main",
            "pair/postgres/postgres/web1/forge/main",
        ] {
            assert_eq!(text.parse::<SecretName>().map(|name| name.to_string()).as_deref(), Ok(text));
        }
        for text in [
            "",
            "own",
            "own/forge",
            "own//x",
            "own/forge/",
            "own/forge/x/web1/y",
            "pair/a/b/c",
            "pair/a/b/c/d/e/f",
            "provision/a/b/c/d/",
            "other/a/b",
            "own/forge/a\n",
        ] {
            assert!(text.parse::<SecretName>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_request_is_written_as_the_page_shows() {
        let text = format!(r#"{{"name":"own/forge/admin-password","key":"{KEY}","revision":81,"nonce":7}}"#);
        let request = GetRequest::read(text.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(request.encode()).unwrap(), text);
        for bad in [
            text.replace(KEY, "AAAA"),
            text.replace("own/", "old/"),
            text.replace("81", "-1"),
            "[]".to_owned(),
        ] {
            assert!(GetRequest::read(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_answer_is_for_one_request_and_one_version() {
        let name: SecretName = "own/forge/pw".parse().unwrap();
        let request = GetRequest { name, key: [1; 32], revision: 81, nonce: 7 };
        let answer = request.answer(3, b"value");
        assert_eq!(request.value_in(3, &answer), Some(b"value".as_slice()));
        assert_eq!(request.value_in(4, &answer), None);
        assert_eq!(GetRequest { nonce: 8, ..request }.value_in(3, &answer), None);
    }

    #[test]
    fn a_reply_is_exactly_one_thing() {
        let sealed = STANDARD.decode(BOX).unwrap();
        let absent = "not stored yet".to_owned();
        let refused = "own/forge/x is not in the plan of web1.forge".to_owned();
        for (reply, text) in [
            (GetReply::Sealed { sealed, version: 3 }, format!(r#"{{"box":"{BOX}","version":3}}"#)),
            (GetReply::Absent { reason: absent }, r#"{"absent":"not stored yet"}"#.to_owned()),
            (
                GetReply::Refused { reason: refused },
                r#"{"refused":"own/forge/x is not in the plan of web1.forge"}"#.to_owned(),
            ),
            (GetReply::Unproven { reason: "x".to_owned() }, r#"{"unproven":"x"}"#.to_owned()),
        ] {
            assert_eq!(String::from_utf8(reply.encode()).unwrap(), text);
            assert_eq!(GetReply::read(text.as_bytes()), Ok(reply));
        }
        for text in [
            "{}".to_owned(),
            "null".to_owned(),
            format!(r#"{{"box":"{BOX}"}}"#),
            format!(r#"{{"box":"{BOX}","version":3,"absent":"x"}}"#),
            r#"{"absent":"x","refused":"y"}"#.to_owned(),
            r#"{"box":"AAAA","version":3}"#.to_owned(),
            r#"{"box":"%","version":3}"#.to_owned(),
        ] {
            assert!(GetReply::read(text.as_bytes()).is_err(), "{text}");
        }
        let loud = GetReply::read(b"{\"absent\":\"a\\u001b[2J\"}");
        assert_eq!(loud, Ok(GetReply::Absent { reason: "a\\u{1b}[2J".to_owned() }));
    }

    #[test]
    fn a_deposit_and_its_answers_come_back() {
        let name: SecretName = "provision/hub/forge-read/web1/forge".parse().unwrap();
        let put = PutRequest { name, sealed: vec![7; 50] };
        assert_eq!(PutRequest::read(&put.encode()), Ok(put));
        for (reply, text) in [
            (PutReply::Stored { version: 1 }, r#"{"version":1}"#),
            (PutReply::Refused { reason: "x".to_owned() }, r#"{"refused":"x"}"#),
        ] {
            assert_eq!(String::from_utf8(reply.encode()).unwrap(), text);
            assert_eq!(PutReply::read(text.as_bytes()), Ok(reply));
        }
        assert!(PutReply::read(b"{}").is_err());
    }

    #[test]
    fn a_change_is_written_as_the_page_shows() {
        let text = r#"{"name":"own/forge/admin-password","version":4,"at":"2026-11-29T18:00:00Z"}"#;
        let changed = SecretChanged::read(text.as_bytes()).unwrap();
        assert_eq!(changed.at, WallClock::from_seconds(1_795_975_200));
        assert_eq!(String::from_utf8(changed.encode()).unwrap(), text);
    }
}
