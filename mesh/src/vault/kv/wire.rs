//! The JSON bodies and status codes of the key-value store (version 2) of OpenBao and HashiCorp Vault.
//!
//! The client in the parent module does the I/O. Each secret is an entry with the string `value`, and with
//! `encoding: base64` if it isn't UTF-8.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_mesh_proto::stamp::unix_nanos;
use serde::{Deserialize, Serialize};
use serde_json::{json, value::RawValue};
use zeroize::Zeroizing;

use crate::vault::SecretValue;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExternalValue {
    /// The latest version.
    Found { value: SecretValue, version: ExternalVersion },
    /// `last` is the version that was deleted, or 0. The next write must specify it.
    Absent { last: u64 },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalMetadata {
    /// The number of the latest version; 0 if there never was one.
    pub last: u64,
    /// `None` if the latest version is deleted or there never was one.
    pub version: Option<ExternalVersion>,
}

/// A version of a value. The number alone is not unique, because it starts again at 1 after all versions of a
/// value were deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalVersion {
    #[serde(rename = "version")]
    pub number: u64,
    /// Creation time, as returned by the store (RFC 3339).
    pub created: String,
}

/// Why a value could not be read or written. None of these means that the value doesn't exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExternalError {
    /// The store is unreachable or sealed, or its response is an error or invalid.
    #[error("the key-value store is not available: {0}")]
    Unavailable(String),
    /// The store denied access, or the entry is not a valid value.
    #[error("the key-value store: {0}")]
    Refused(String),
    /// The store has an older version of a value than before, so it was probably restored from a backup.
    #[error(
        "the key-value store was restored from a backup and has an outdated value of {0}: set the secret again"
    )]
    Restored(String),
    /// Another client wrote the value at the same time.
    #[error("the key-value store was changed by another client at the same time")]
    Conflict,
}

impl ExternalError {
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable(reason.into())
    }
}

/// How a version compares with the last known one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionOrder {
    Same,
    Newer,
    Older,
}

impl ExternalVersion {
    /// Compares this version with the last known one.
    pub fn compare(&self, known: Option<&Self>) -> VersionOrder {
        let Some(known) = known else { return VersionOrder::Newer };
        if self == known {
            return VersionOrder::Same;
        }

        // A lower number with a later time is a value that was deleted and written again, not a backup.
        let is_older = self.number < known.number && !self.was_created_after(known);
        if is_older { VersionOrder::Older } else { VersionOrder::Newer }
    }

    /// A time that can't be parsed counts as the earliest.
    fn was_created_after(&self, other: &Self) -> bool {
        match (unix_nanos(&self.created), unix_nanos(&other.created)) {
            (Some(own), Some(other)) => own > other,
            (Some(_), None) => true,
            (None, _) => false,
        }
    }
}

#[derive(Deserialize)]
struct Envelope<T> {
    data: T,
}

#[derive(Deserialize)]
struct Data<'a> {
    #[serde(borrow)]
    data: Option<ValueFields<'a>>,
    metadata: Version,
}

#[derive(Deserialize)]
struct ValueFields<'a> {
    #[serde(borrow, default)]
    value: Option<&'a RawValue>,
    #[serde(borrow, default)]
    encoding: Option<Cow<'a, str>>,
}

impl ValueFields<'_> {
    fn decode(&self) -> Result<SecretValue, ExternalError> {
        let refused = |why: &str| ExternalError::Refused(why.to_owned());

        // If the string contains escapes, the library's buffer for them is not wiped.
        let text = self.value.and_then(|raw| serde_json::from_str::<String>(raw.get()).ok());
        let text =
            text.map(Zeroizing::new).ok_or_else(|| refused("the entry has no string field `value`"))?;

        match self.encoding.as_deref() {
            None | Some("") => Ok(SecretValue::new(text.as_bytes().to_vec())),
            Some("base64") => {
                // Allocate the full size, so that the buffer doesn't grow and leave a copy in memory.
                let mut bytes = Zeroizing::new(Vec::with_capacity(text.len() / 4 * 3 + 3));
                STANDARD
                    .decode_vec(text.as_bytes(), &mut bytes)
                    .map_err(|_| refused("the entry is not valid base64"))?;
                Ok(SecretValue::new(bytes))
            }
            Some(_) => Err(refused("the entry has an unknown encoding")),
        }
    }
}

#[derive(Deserialize)]
struct Version {
    #[serde(default, rename = "version")]
    number: u64,
    created_time: String,
    #[serde(default)]
    deletion_time: String,
    #[serde(default)]
    destroyed: bool,
}

impl Version {
    /// `now` is in Unix seconds.
    fn exists_at(&self, now: i64) -> bool {
        // With `delete_version_after`, every version has the time at which it will be deleted.
        let is_deleted_later = unix_nanos(&self.deletion_time)
            .is_some_and(|nanos| nanos.div_euclid(1_000_000_000) > i128::from(now));
        !self.destroyed && (self.deletion_time.is_empty() || is_deleted_later)
    }
}

#[derive(Deserialize)]
struct Metadata {
    current_version: u64,
    #[serde(default)]
    versions: BTreeMap<String, Version>,
}

#[derive(Deserialize)]
struct Listed {
    keys: Vec<String>,
}

#[derive(Deserialize)]
struct Errors {
    #[serde(default)]
    errors: Option<Vec<String>>,
}

#[derive(Serialize)]
struct WriteRequest<'a> {
    options: serde_json::Value,
    data: Content<'a>,
}

#[derive(Serialize)]
struct Content<'a> {
    value: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
}

fn parsed<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, ExternalError> {
    // Don't include the parser's error, because it may quote the response.
    serde_json::from_slice::<Envelope<T>>(body)
        .map(|envelope| envelope.data)
        .map_err(|_| ExternalError::unavailable("its response is not that of a KV version 2 secrets engine"))
}

/// Converts an error status.
fn fault(status: u16, body: &[u8]) -> ExternalError {
    let message = quartermaster_vault_client::error_text(body);
    match status {
        403 => ExternalError::Refused(format!("permission denied for the vault's token ({message})")),
        // The status alone doesn't tell a conflict from other bad requests.
        400 if message.contains("check-and-set") => ExternalError::Conflict,
        503 => ExternalError::unavailable(format!("it is sealed or not ready ({message})")),
        429 => ExternalError::unavailable("too many requests"),
        _ => ExternalError::unavailable(format!("status {status} ({message})")),
    }
}

/// A 404 response with an empty list of errors means that the name doesn't exist. With errors, the mount
/// doesn't exist.
fn is_absent(body: &[u8]) -> bool {
    serde_json::from_slice::<Errors>(body)
        .is_ok_and(|reply| reply.errors.is_some_and(|errors| errors.is_empty()))
}

/// Parses the response to reading a value.
pub(super) fn read(status: u16, body: &[u8]) -> Result<ExternalValue, ExternalError> {
    match status {
        200 => {}
        404 => {
            // For a deleted version, the response still has the metadata.
            return match parsed::<Data<'_>>(body) {
                Ok(gone) => Ok(ExternalValue::Absent { last: gone.metadata.number }),
                Err(_) if is_absent(body) => Ok(ExternalValue::Absent { last: 0 }),
                Err(_) => Err(fault(status, body)),
            };
        }
        _ => return Err(fault(status, body)),
    }

    let Data { data, metadata } = parsed(body)?;
    let Some(fields) = data else { return Ok(ExternalValue::Absent { last: metadata.number }) };

    let value = fields.decode()?;
    let version = ExternalVersion { number: metadata.number, created: metadata.created_time };
    Ok(ExternalValue::Found { value, version })
}

/// Parses the response to reading metadata.
pub(super) fn metadata(status: u16, body: &[u8]) -> Result<ExternalMetadata, ExternalError> {
    match status {
        200 => {}
        404 if is_absent(body) => return Ok(ExternalMetadata { last: 0, version: None }),
        _ => return Err(fault(status, body)),
    }

    let Metadata { current_version, versions } = parsed(body)?;
    let now = quartermaster_common::clock::now().seconds();

    let current = versions.get(&current_version.to_string()).filter(|version| version.exists_at(now));
    let version = current
        .map(|version| ExternalVersion { number: current_version, created: version.created_time.clone() });
    Ok(ExternalMetadata { last: current_version, version })
}

/// Parses the response to listing a directory. Names that end with `/` are directories.
pub(super) fn names(status: u16, body: &[u8]) -> Result<Vec<String>, ExternalError> {
    match status {
        200 => parsed::<Listed>(body).map(|listed| listed.keys),
        404 if is_absent(body) => Ok(Vec::new()),
        _ => Err(fault(status, body)),
    }
}

/// Parses the response to writing a value. Returns the new version.
pub(super) fn written(status: u16, body: &[u8]) -> Result<ExternalVersion, ExternalError> {
    if status != 200 {
        return Err(fault(status, body));
    }

    let version: Version = parsed(body)?;
    Ok(ExternalVersion { number: version.number, created: version.created_time })
}

/// Parses a response without content.
pub(super) fn done(status: u16, body: &[u8]) -> Result<(), ExternalError> {
    if matches!(status, 200 | 204) { Ok(()) } else { Err(fault(status, body)) }
}

/// Builds the request to write a value if `last` is still its latest version. Values that are not UTF-8 are
/// encoded as base64.
pub(super) fn write(value: &SecretValue, last: u64) -> Zeroizing<Vec<u8>> {
    let encoded;
    let (text, encoding) = if let Ok(text) = std::str::from_utf8(value.expose()) {
        (text, None)
    } else {
        encoded = Zeroizing::new(STANDARD.encode(value.expose()));
        (encoded.as_str(), Some("base64"))
    };

    let body = WriteRequest { options: json!({"cas": last}), data: Content { value: text, encoding } };

    // Reserve space for escaping every character, so that the buffer doesn't grow and leave a copy in memory.
    let mut out = Zeroizing::new(Vec::with_capacity(text.len() * 6 + 128));
    // Writing to memory can't fail.
    let _ = serde_json::to_writer(&mut *out, &body);
    out
}
