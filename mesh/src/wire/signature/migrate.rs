//! Signatures of the first release: `v1.<public nkey>.<base64>`. They cover the subject and the body, but no serial number, so
//! they don't protect against replays.

use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::{CONTEXT, SignatureError, verify_text};
use crate::wire::nkey::PublicNkey;

/// Returns [`SignatureError::Outdated`] for a valid signature, and otherwise what is wrong with it.
pub(super) fn refusal(
    key: &str,
    signature: &str,
    trusted: &[PublicNkey],
    subject: &str,
    body: &[u8],
) -> SignatureError {
    let text = format!("{CONTEXT}\n{subject}\n{}", hex::encode(Sha256::digest(body)));
    verify_text(key, signature, trusted, &text).err().unwrap_or(SignatureError::Outdated)
}

/// The member `serial` of an assignment of the first release: the time of its signing, in Unix milliseconds.
pub(crate) fn serial_in_assignment(value: &[u8]) -> Option<u64> {
    #[derive(Deserialize)]
    struct OldAssignment {
        serial: u64,
    }
    serde_json::from_slice::<OldAssignment>(value).ok().map(|old| old.serial)
}
