//! Encodes and decodes the values that the instances of a cluster share in JetStream buckets. `claim` uses it for
//! who works on a server, `servers` for the state of each server, and `admission` for host key bindings.
//!
//! Each value is a JSON object with a version number in the field `format`. Instances that don't know this field
//! ignore it and leave it out, so a value without it has the current format.
//!
//! During an upgrade, instances of different releases read the same values, and an instance neither uses nor
//! overwrites a value with a higher number than it knows. `FORMAT` therefore never changes, and values only gain
//! optional fields.
//!
//! `admission` makes an exception, through `encode_as` and `decode_up_to`. It gives a higher number to those values
//! that an earlier release would misread, such as the removal of a machine, so that such a release leaves them alone.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const FORMAT: u64 = 2;

#[derive(Debug, thiserror::Error)]
pub(crate) enum StoredError {
    /// Such a value must be neither used nor overwritten.
    #[error(
        "the stored value has format {0}, but this version reads only format {FORMAT}: upgrade this instance"
    )]
    Newer(u64),
    #[error("the stored value is invalid")]
    Invalid(#[source] serde_json::Error),
}

#[derive(Serialize)]
struct Versioned<'a, T> {
    #[serde(flatten)]
    value: &'a T,
    format: u64,
}

#[derive(Deserialize)]
struct Version {
    format: Option<u64>,
}

/// Encodes a struct with its format.
pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>, serde_json::Error> {
    encode_as(value, FORMAT)
}

/// Like [`encode`], for a kind of value that has a format of its own.
pub(crate) fn encode_as(value: &impl Serialize, format: u64) -> Result<Vec<u8>, serde_json::Error> {
    serde_json::to_vec(&Versioned { value, format })
}

/// Checks the format of a value and decodes it.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StoredError> {
    decode_up_to(bytes, FORMAT)
}

/// The error for a value that states a format but can't be decoded, which another release may have written.
///
/// `None` if the value is readable, or doesn't even state a format. In the latter case it is damaged and may be
/// replaced.
pub(crate) fn why_unreadable<T: DeserializeOwned>(bytes: &[u8]) -> Option<StoredError> {
    let error = decode::<T>(bytes).err()?;
    let version: Version = serde_json::from_slice(bytes).ok()?;
    version.format.map(|_| error)
}

/// Like [`decode`], for a kind of value whose latest known format is `newest`.
pub(crate) fn decode_up_to<T: DeserializeOwned>(bytes: &[u8], newest: u64) -> Result<T, StoredError> {
    // Our own values end with their format, so they need only be parsed once.
    if bytes.ends_with(format!(r#","format":{newest}}}"#).as_bytes()) {
        return serde_json::from_slice(bytes).map_err(StoredError::Invalid);
    }

    let version: Version = serde_json::from_slice(bytes).map_err(StoredError::Invalid)?;
    if let Some(format) = version.format
        && format > newest
    {
        return Err(StoredError::Newer(format));
    }

    serde_json::from_slice(bytes).map_err(StoredError::Invalid)
}
