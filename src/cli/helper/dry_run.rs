//! Turns the input of `helper test` into that of a dry run.

use std::collections::BTreeMap;

use quartermaster_proto::choria::throwaway::{ThrowawayError, ThrowawayKey, throwaway_ed25519};
use quartermaster_proto::helper::{DRY_RUN, HelperInput};
use serde_json::value::{RawValue, to_raw_value};
use zeroize::Zeroizing;

/// The fields of an input, whose values stay as they are written.
type Members<'a> = BTreeMap<String, &'a RawValue>;

pub(super) fn has_flag(input: &[u8]) -> bool {
    let members: Members<'_> = serde_json::from_slice(input).unwrap_or_default();
    members.get(DRY_RUN).is_some_and(|flag| flag.get() == "true")
}

/// Appends the field and leaves the rest as it is, because some helpers rely on the order of the fields. `input` is a
/// JSON object with at least one field.
pub(super) fn with_flag(input: &[u8]) -> Result<Zeroizing<Vec<u8>>, serde_json::Error> {
    let flag = to_raw_value(&true)?;
    let mut members: Members<'_> = serde_json::from_slice(input)?;

    match (members.insert(DRY_RUN.to_owned(), &flag), input.trim_ascii_end().strip_suffix(b"}")) {
        (None, Some(fields)) => Ok([fields, format!(r#","{DRY_RUN}":true}}"#).as_bytes()].concat().into()),
        (Some(written), _) if written.get() == "true" => Ok(input.to_vec().into()),
        _ => serde_json::to_vec(&members).map(Zeroizing::new),
    }
}

/// Replaces a real server's keys, so that what the helper signs is of no use.
pub(super) fn replace_keys(input: &mut HelperInput) -> Result<(), ThrowawayError> {
    if let Some(request) = &mut input.csr {
        *request =
            ThrowawayKey::generate()?.request(std::slice::from_ref(&input.identity), &request.ssldir)?;
    }
    if let Some(key) = &mut input.ed25519_pubkey {
        *key = throwaway_ed25519(&key.directory)?;
    }
    Ok(())
}
