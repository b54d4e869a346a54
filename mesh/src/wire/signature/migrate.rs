//! Signatures of the first release: `v1.<public nkey>.<base64>`. They cover the subject and the body, but no serial number, so
//! they don't protect against replays.

use sha2::{Digest as _, Sha256};

use super::{CONTEXT, PublicNkey, SignatureError, verify_text};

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
