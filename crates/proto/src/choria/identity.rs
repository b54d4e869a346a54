//! Validated names of servers.

use std::{borrow::Borrow, fmt, str::FromStr, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// Maximum length of an identity, in bytes.
pub(crate) const MAX_IDENTITY: usize = 255;

/// The identity of a server: its host name, made of letters, digits, `.`, `-` and `_`. Other characters are
/// refused, because identities are used in NATS subjects and certificates, and by helpers in file names and
/// command lines. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity(Arc<str>);

/// Why a text is not a valid identity. Messages don't repeat the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error("an identity must not be empty")]
    Empty,
    #[error("an identity of {length} bytes exceeds the limit of {MAX_IDENTITY} bytes")]
    TooLong { length: usize },
    /// The text contains a character that is not allowed at this position.
    #[error(
        "an identity can only contain letters, digits, `.`, `-` and `_`, and must not begin with `-`; this \
         one has byte 0x{byte:02x} at offset {offset}"
    )]
    Forbidden { byte: u8, offset: usize },
    /// The text has two dots in a row, or starts or ends with a dot.
    #[error("an identity must not have an empty label (at offset {offset})")]
    EmptyLabel { offset: usize },
}

impl Identity {
    /// Validates an identity.
    ///
    /// # Errors
    /// The first rule that `text` violates.
    pub fn parse(text: &str) -> Result<Self, IdentityError> {
        if text.is_empty() {
            return Err(IdentityError::Empty);
        }
        if text.len() > MAX_IDENTITY {
            return Err(IdentityError::TooLong { length: text.len() });
        }

        let mut after_dot = true;
        for (offset, byte) in text.bytes().enumerate() {
            let is_allowed =
                byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_') || (byte == b'-' && offset > 0);
            if !is_allowed {
                return Err(IdentityError::Forbidden { byte, offset });
            }
            if byte == b'.' && after_dot {
                return Err(IdentityError::EmptyLabel { offset });
            }
            after_dot = byte == b'.';
        }

        if after_dot {
            return Err(IdentityError::EmptyLabel { offset: text.len() });
        }

        Ok(Self(Arc::from(text)))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it matches a pattern in which `*` stands for any text. Case is ignored, as in DNS.
    pub fn matches(&self, pattern: &str) -> bool {
        matches_pattern(&self.0, pattern)
    }

    /// Whether any name can match this pattern.
    pub fn is_pattern(pattern: &str) -> bool {
        Self::parse(&pattern.replace('*', "x")).is_ok()
    }
}

pub(super) fn matches_pattern(name: &str, pattern: &str) -> bool {
    crate::wildcard::matches(&pattern.to_ascii_lowercase(), &name.to_ascii_lowercase())
}

impl fmt::Display for Identity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(&self.0)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, out)
    }
}

impl AsRef<str> for Identity {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Identity {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        Self::parse(text)
    }
}

impl Serialize for Identity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Identity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(deserializer)?;
        Self::parse(&text).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good(text: &str) {
        assert_eq!(Identity::parse(text).map(|identity| identity.to_string()).as_deref(), Ok(text));
    }

    fn bad(text: &str, expected: IdentityError) {
        assert_eq!(Identity::parse(text), Err(expected), "{text:?}");
    }

    #[test]
    fn host_names_are_identities() {
        good("web1.example.net");
        good("WEB1");
        good("a_b-c.d");
        good(&"x".repeat(255));
    }

    #[test]
    fn length_is_bounded() {
        bad("", IdentityError::Empty);
        bad(&"x".repeat(256), IdentityError::TooLong { length: 256 });
    }

    #[test]
    fn nothing_that_has_a_meaning_elsewhere_passes() {
        for text in [
            "x,DNS:root",
            "${ENV::HOME}",
            "a/b",
            "a;b",
            "$(x)",
            "a=b",
            "a:b",
            "a@b",
            "a\"b",
            "a'b",
            "a\\b",
            "a%b",
        ] {
            let offset = text.find(|c: char| !c.is_ascii_alphanumeric()).unwrap();
            bad(text, IdentityError::Forbidden { byte: text.as_bytes()[offset], offset });
        }

        bad("-rf", IdentityError::Forbidden { byte: b'-', offset: 0 });
        bad("web1 x", IdentityError::Forbidden { byte: b' ', offset: 4 });
        bad("web*", IdentityError::Forbidden { byte: b'*', offset: 3 });
        bad(">", IdentityError::Forbidden { byte: b'>', offset: 0 });
        bad("a\nb", IdentityError::Forbidden { byte: b'\n', offset: 1 });
        bad("a\0", IdentityError::Forbidden { byte: 0, offset: 1 });
        bad("a\u{7f}", IdentityError::Forbidden { byte: 0x7f, offset: 1 });
        bad("wéb", IdentityError::Forbidden { byte: 0xc3, offset: 1 });
    }

    #[test]
    fn labels_are_never_empty() {
        bad(".a", IdentityError::EmptyLabel { offset: 0 });
        bad("a..b", IdentityError::EmptyLabel { offset: 2 });
        bad("a.", IdentityError::EmptyLabel { offset: 2 });
        bad(".", IdentityError::EmptyLabel { offset: 0 });
    }

    #[test]
    fn json_carries_it_as_a_checked_string() {
        let identity: Identity = serde_json::from_str("\"n1.example.net\"").unwrap();
        assert_eq!(serde_json::to_string(&identity).unwrap(), "\"n1.example.net\"");
        assert!(serde_json::from_str::<Identity>("\"n1 example\"").is_err());
    }
}
