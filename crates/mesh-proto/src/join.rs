//! Messages with which a machine joins a mesh and renews its credentials, and patterns for the names of machines.
//!
//! A machine creates its own keys, and proves its name with a Choria token, a certificate or an invitation. In
//! return it gets JWTs for the broker.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::message::encode;
use super::signature::verify;
use crate::nkey::PublicNkey;

/// The purposes of signatures, each with its signer. They take the place of the subject in
/// [`super::signature`].
pub mod purpose {
    /// By the machine: these are its keys.
    pub const JOIN: &str = "join";
    /// By the controller: they replace the machine's earlier keys.
    pub const ACCEPT: &str = "accept";
    /// By the controller: they must no longer be used.
    pub const REMOVE: &str = "remove";
    /// By the controller, for an invitation instead of a machine's keys.
    pub const INVITE: &str = "invite";
    /// By the controller, for the declaration of the mesh.
    pub const DECLARE: &str = "declare";
    /// By the controller, for the list of revoked keys.
    pub const ACCESS: &str = "access";
    /// By the controller, for the key that replaces its own.
    pub const SUCCEED: &str = "succeed";
    /// By that new key: the old one no longer counts.
    pub const RETIRE: &str = "retire";
    /// By the controller, for an operator's request to the vault.
    pub const ADMINISTRATE: &str = "administrate";
    /// By a key that is derived from the key of the vault's account, for the key with which such requests are
    /// encrypted.
    pub const VAULT_KEY: &str = "vault key";
}

/// The public keys of a machine. Signatures cover their JSON. A Choria server never signs a nonce that looks
/// like JSON, so a broker can't trick it into vouching for other keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineKeys {
    /// The controller's key, so that a request is only valid for one mesh.
    pub mesh: PublicNkey,
    pub node: String,
    /// For the client's JWT.
    pub client: PublicNkey,
    /// For the engine's JWT.
    pub engine: PublicNkey,
    /// Signs requests to the vault. A broker can have anything signed with the other two, as the broker's
    /// nonce.
    pub vault: PublicNkey,
}

impl MachineKeys {
    pub fn is_signed(&self, signature: Option<&str>, trusted: &[PublicNkey], purpose: &str) -> bool {
        verify(signature, trusted, purpose, &encode(self)).is_ok()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub keys: MachineKeys,
    /// Signatures by the client's, the engine's and the vault key.
    pub possession: [String; 3],
    pub proof: JoinProof,
}

impl JoinRequest {
    pub const fn is_ephemeral(&self) -> bool {
        matches!(&self.proof.document, IdentityDocument::Invitation { invitation, .. } if invitation.ephemeral)
    }

    /// Whether the machine has the private keys. Otherwise, removing it could revoke the keys of somebody
    /// else.
    pub fn proves_key_possession(&self) -> bool {
        let keys = [self.keys.client, self.keys.engine, self.keys.vault];
        keys.into_iter()
            .zip(&self.possession)
            .all(|(key, signature)| self.keys.is_signed(Some(signature), &[key], purpose::JOIN))
    }
}

/// A document that ties a name to a key, and that key's signature of the [`MachineKeys`] in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinProof {
    pub document: IdentityDocument,
    pub signature: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IdentityDocument {
    /// A Choria server's `server.jwt`.
    Token(String),
    /// A Choria server's certificate and its intermediates, as PEM.
    Certificate(String),
    /// An invitation with the controller's signature.
    Invitation { invitation: Invitation, signature: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    pub names: NamePattern,
    /// Its private half is in the invited machine's token and is never sent.
    pub key: PublicNkey,
    /// In Unix seconds.
    pub expires: i64,
    /// The invited machines are short-lived: their names can be reused, and they are forgotten when they stay
    /// offline.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
}

/// A request for new JWTs. It needs no proof, because JWTs are useless without the machine's keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewRequest {
    pub node: String,
    /// A module on this machine that serves other modules. To find those, the client then needs to read the
    /// assignments of all machines.
    pub provider: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JoinReply {
    /// User JWTs for the broker.
    Logins {
        client: String,
        engine: String,
        /// The last replacement of the controller's key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        succession: Option<Box<KeySuccession>>,
    },
    /// The name is known with other keys. An operator has to accept the new ones.
    Pending,
    Removed,
    Refused(String),
}

/// A machine that has joined, with the controller's signatures of its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshMember {
    pub request: JoinRequest,
    /// Set if an operator has let these keys replace earlier ones.
    pub accepted: Option<String>,
    /// Set if an operator has removed the machine.
    pub removed: Option<String>,
    /// When it joined, in Unix seconds. Its proof may have expired since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined: Option<i64>,
}

impl MeshMember {
    pub fn node(&self) -> &str {
        &self.request.keys.node
    }

    /// Whether it joined with an ephemeral invitation, and no operator has decided about it.
    pub fn is_ephemeral(&self) -> bool {
        self.request.is_ephemeral() && self.accepted.is_none() && self.removed.is_none()
    }
}

/// Tells machines that the controller has a new key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySuccession {
    pub pin: PublicNkey,
    /// The new JWT that all machines share.
    pub login: String,
    /// Signed by the old key.
    pub signature: String,
    /// A signature by the new key, set once the old key is no longer trusted.
    pub retired: Option<String>,
}

impl KeySuccession {
    /// What both signatures cover.
    pub fn body(&self) -> Vec<u8> {
        encode(&(self.pin, &self.login))
    }

    /// The keys that a machine trusts after this replacement, if it has trusted `pins` so far. `None` if the
    /// replacement is not signed for those keys.
    pub fn pins_after(&self, pins: &[PublicNkey]) -> Option<Vec<PublicNkey>> {
        let is_announced = verify(Some(&self.signature), pins, purpose::SUCCEED, &self.body()).is_ok();
        let is_retired = verify(self.retired.as_deref(), &[self.pin], purpose::RETIRE, &self.body()).is_ok();

        // A machine that already trusts the new key needs no signature of the old one to retire it.
        let applies = is_announced || (is_retired && pins.contains(&self.pin));
        if !applies {
            return None;
        }
        if is_retired {
            return Some(vec![self.pin]);
        }

        // Until the old key is retired, both count.
        let others = pins.iter().copied().filter(|pin| *pin != self.pin);
        Some(others.chain([self.pin]).collect())
    }
}

/// Maximum number of names in a range.
const MAX_NAMES: u32 = 100_000;
/// Maximum number of digits of a number in a range.
const MAX_DIGITS: usize = 10;
/// Maximum length of a machine's name, in bytes.
const MAX_HOST_NAME: usize = 200;

/// Whether a machine with this name can join a mesh. Such names need no quotes in configuration files.
pub fn is_host_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    text.len() <= MAX_HOST_NAME
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(is_plain)
}

/// A name with at most one range of numbers, such as `web[0001-1000].example.net`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePattern {
    prefix: String,
    numbers: RangeInclusive<u32>,
    /// Minimum number of digits; 0 if there is no range.
    width: usize,
    suffix: String,
}

/// A name that is split at its first number. The order of the fields sorts the names of a range side by side.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NumberedName<'a> {
    prefix: &'a str,
    suffix: &'a str,
    /// `None` if the name has no number that a range could contain.
    number: Option<u32>,
    width: usize,
    whole: &'a str,
}

impl<'a> NumberedName<'a> {
    fn split(whole: &'a str) -> Self {
        let start = whole.find(|c: char| c.is_ascii_digit()).unwrap_or(whole.len());
        let (prefix, rest) = whole.split_at(start);
        let width = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let (digits, suffix) = rest.split_at(width);

        let number = if width <= MAX_DIGITS { digits.parse().ok() } else { None };
        Self { prefix, suffix, number, width, whole }
    }
}

impl NamePattern {
    pub fn names(&self) -> impl Iterator<Item = String> {
        self.numbers.clone().map(|number| self.name(number))
    }

    pub fn contains(&self, name: &str) -> bool {
        let digits = name.strip_prefix(&self.prefix).and_then(|rest| rest.strip_suffix(&self.suffix));
        let number = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);

        // Writing the name again also checks its leading zeros, and a pattern without a range.
        self.numbers.contains(&number) && self.name(number) == name
    }

    /// Describes these names with few patterns.
    pub fn covering<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
        let mut names: Vec<_> = names.into_iter().map(|name| NumberedName::split(name)).collect();
        names.sort_unstable();

        let mut patterns: Vec<Self> = Vec::new();
        for name in names {
            let Some(number) = name.number else {
                patterns.push(Self::literal(name.whole));
                continue;
            };

            if let Some(last) = patterns.last_mut()
                && last.is_continued_by(number, name.whole)
            {
                last.numbers = *last.numbers.start()..=number;
            } else {
                patterns.push(Self {
                    prefix: name.prefix.to_owned(),
                    numbers: number..=number,
                    width: name.width,
                    suffix: name.suffix.to_owned(),
                });
            }
        }

        patterns.iter().map(Self::shortest_text).collect()
    }

    /// The pattern for one name, without a range.
    fn literal(name: &str) -> Self {
        Self { prefix: name.to_owned(), numbers: 0..=0, width: 0, suffix: String::new() }
    }

    /// Whether `name`, which has this number, comes next in the range and still fits into it.
    fn is_continued_by(&self, number: u32, name: &str) -> bool {
        let is_next = self.numbers.end().checked_add(1) == Some(number);
        is_next && number - self.numbers.start() < MAX_NAMES && self.name(number) == name
    }

    /// A range with one number is written as a plain name.
    fn shortest_text(&self) -> String {
        let first = *self.numbers.start();
        if first == *self.numbers.end() { self.name(first) } else { self.to_string() }
    }

    fn name(&self, number: u32) -> String {
        let Self { prefix, width, suffix, .. } = self;
        if *width == 0 { prefix.clone() } else { format!("{prefix}{number:0width$}{suffix}") }
    }

    fn parse(text: &str) -> Option<Self> {
        let Some((prefix, rest)) = text.split_once('[') else {
            return Some(Self::literal(text));
        };
        let (range, suffix) = rest.split_once(']')?;
        let (first, last) = range.split_once('-')?;

        let width = first.len();
        let first: u32 = first.parse().ok()?;
        let last: u32 = last.parse().ok()?;
        if width > MAX_DIGITS || last.checked_sub(first)? >= MAX_NAMES {
            return None;
        }

        Some(Self { prefix: prefix.to_owned(), numbers: first..=last, width, suffix: suffix.to_owned() })
    }
}

impl FromStr for NamePattern {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // The last name is the longest, and the others only differ from it in digits.
        Self::parse(text)
            .filter(|pattern| is_host_name(&pattern.name(*pattern.numbers.end())))
            .ok_or("use a host name with at most one range of up to 100,000 numbers, such as web[001-250]")
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { prefix, numbers, width, suffix } = self;
        if *width == 0 {
            return out.write_str(prefix);
        }
        write!(out, "{prefix}[{:0width$}-{:0width$}]{suffix}", numbers.start(), numbers.end())
    }
}

crate::as_string!(NamePattern);

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn patterns_cover_exactly_the_names() {
        let names = ["db", "w8", "w9", "w10", "w011", "w12", "a01.x", "a02.x", "a03.y"].map(String::from);
        let patterns = NamePattern::covering(&names);
        assert_eq!(patterns, ["a[01-02].x", "a03.y", "db", "w[8-10]", "w011", "w12"]);
    }

    #[test]
    fn a_pattern_contains_exactly_its_names() {
        for (text, names, others) in [
            ("web1", &["web1"][..], &["web", "web10", "web11"][..]),
            ("web[09-10].net", &["web09.net", "web10.net"], &["web9.net", "web+9.net", "web11.net", "web09"]),
            ("w[0-1]", &["w0", "w1"], &["w", "wx", "w00", "w*"]),
        ] {
            let pattern: NamePattern = text.parse().unwrap();
            assert_eq!(pattern.to_string(), text);
            assert_eq!(pattern.names().collect::<Vec<_>>(), names);
            assert!(names.iter().all(|name| pattern.contains(name)), "{text}");
            assert!(!others.iter().any(|name| pattern.contains(name)), "{text}");
        }
        for bad in ["", "*", "a>", "-a", "@web", "a[2-1]", "a[1-2", "a[1-2][1-2]", "a[0-100000]"] {
            assert!(bad.parse::<NamePattern>().is_err(), "{bad}");
        }
    }
}
