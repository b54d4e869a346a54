//! Assignments and their plans.
//!
//! A plan says which files to write and which secrets they need, and names the archive with their templates
//! by [`Reference`] and [`Digest`]. `shape` has the types, `read` decodes and validates them, and `write`
//! encodes them.

mod machine;
mod path;
mod program;
mod read;
mod shape;
mod source;
mod validators;
mod write;

pub use machine::ANSIBLE_NAMES;
pub use path::PathPlan;
pub use program::{ProgramName, full_unit_name};
pub use read::ModuleFile;
pub use read::{read_assignment, read_module_file};
pub use shape::{
    Assignment, Attributes, Contents, Credential, FilePlan, Format, ItemPlan, Mode, OnChange, Placement,
    Plan, Planned, ProvisionPlan, SecretPlan, TemplateEngine, Templates, WriteMode,
};
pub use shape::{CollectionPlan, JinjaRules, Managed, MarkerPlace, MergeMode};
pub use source::{ModuleFileError, ModuleSource};
pub use validators::{CANDIDATE, Validators, read_validators};

#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};

/// Maximum length of a [`Reference`], in bytes.
const MAX_REFERENCE: usize = 2_048;

/// A SHA-256 hash, written as `sha256:` and 64 lower-case hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest([u8; 32]);

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        Self(digest(&SHA256, bytes).as_ref().first_chunk().copied().unwrap_or_default())
    }

    /// The hex digits, without `sha256:`.
    pub fn hex(&self) -> String {
        hex::encode(self.0)
    }

    pub(crate) fn first_bits(&self) -> u64 {
        u64::from_be_bytes(self.0.first_chunk().copied().unwrap_or_default())
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "sha256:{}", self.hex())
    }
}

impl FromStr for Digest {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix("sha256:").ok_or("does not begin with sha256:")?;

        let mut digest = [0; 32];
        let is_lower = digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        match hex::decode_to_slice(digits, &mut digest) {
            Ok(()) if is_lower => Ok(Self(digest)),
            _ => Err("must be sha256: and 64 lower-case hexadecimal digits"),
        }
    }
}

/// The location of an archive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reference {
    /// An object in a JetStream object store.
    NatsObject {
        bucket: String,
        /// May contain any character.
        name: String,
    },
    /// The absolute path of a file on this machine.
    File(String),
    /// A URL that begins with `https://`.
    Https(String),
}

impl FromStr for Reference {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_REFERENCE || text.contains(char::is_control) {
            return Err("is too long or contains control characters");
        }

        if let Some(rest) = text.strip_prefix("nats-object:") {
            return match rest.split_once('/') {
                Some((bucket, name)) if super::is_bucket_name(bucket) && !name.is_empty() => {
                    Ok(Self::NatsObject { bucket: bucket.to_owned(), name: name.to_owned() })
                }
                _ => Err("must have the form nats-object:<bucket>/<name>"),
            };
        }

        if let Some(path) = text.strip_prefix("file:") {
            read::check_path(path)?;
            return Ok(Self::File(path.to_owned()));
        }

        let rest = text.strip_prefix("https://").ok_or("must begin with nats-object:, file: or https:")?;
        let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
        if host.is_empty() || host.contains('@') {
            return Err("must be an https address with a host and without credentials");
        }
        Ok(Self::Https(text.to_owned()))
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NatsObject { bucket, name } => write!(out, "nats-object:{bucket}/{name}"),
            Self::File(path) => write!(out, "file:{path}"),
            Self::Https(address) => out.write_str(address),
        }
    }
}
