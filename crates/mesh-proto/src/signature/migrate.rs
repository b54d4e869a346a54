//! Signatures of the first release: `v1.<public nkey>.<base64>`. They cover the subject and the body, but no
//! serial number, so they don't protect against replays.
//!
//! `verify` refuses them. It still checks them, so that the error can tell an entry that only needs to be
//! signed again from a forged one.

use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::{CONTEXT, SignatureError, verify_text};
use crate::nkey::PublicNkey;

/// Returns [`SignatureError::Outdated`] for a valid signature, and otherwise what is wrong with it.
pub(super) fn refusal(
    key: &str,
    signature: &str,
    trusted: &[PublicNkey],
    subject: &str,
    body: &[u8],
) -> SignatureError {
    let text = format!("{CONTEXT}\n{subject}\n{}", hex::encode(Sha256::digest(body)));

    match verify_text(key, signature, trusted, &text) {
        Ok(()) => SignatureError::Outdated,
        Err(error) => error,
    }
}

/// The field `serial` of an assignment of the first release: the time of its signing, in Unix milliseconds.
pub fn serial_in_assignment(value: &[u8]) -> Option<u64> {
    #[derive(Deserialize)]
    struct OldAssignment {
        serial: u64,
    }

    serde_json::from_slice::<OldAssignment>(value).ok().map(|old| old.serial)
}
