//! Signatures of the bucket entries that operators write, and of requests to the vault.
//!
//! A signature covers a serial number, the subject and the body. The serial number is a time in milliseconds
//! and increases with every message on a subject. A reader that remembers the last serial number can
//! therefore refuse replayed messages. Deletions are signed like other entries, with an empty body.

mod migrate;

pub use migrate::serial_in_assignment;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use quartermaster_kit::time::WallClock;
use sha2::{Digest as _, Sha256};

use super::nkey::PublicNkey;

/// The header that contains the signature.
pub const HEADER: &str = "Mesh-Sig";

/// The first line of the signed text.
const CONTEXT: &str = "mesh-sig/1";
/// The first part of the header is `v` and this number.
const VERSION: u32 = 1;

/// Why a signature was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    #[error("it is not signed")]
    Missing,
    #[error("its signature does not have the form v1.<public nkey>.<serial>.<base64>")]
    Malformed,
    /// The signing key is not trusted.
    #[error("it is signed with a key that is not trusted")]
    OtherKey,
    /// The signature doesn't match the serial number, subject and body.
    #[error("its signature is not valid")]
    Mismatch,
    /// The signature is valid for a trusted key, the subject and the body, but has no serial number.
    #[error(
        "it is signed in the format of an earlier release: run `quartermaster-mesh init` to sign it again"
    )]
    Outdated,
    #[error("its signature has version {0}, which needs a newer version of quartermaster-mesh")]
    Newer(u32),
}

/// The text that is signed: format, serial number, subject, and the hash of the body, each on its own line.
pub fn signed_text(serial: u64, subject: &str, body: &[u8]) -> String {
    format!("{CONTEXT}\n{serial}\n{subject}\n{}", hex::encode(Sha256::digest(body)))
}

/// What is signed in place of the subject when a module is removed with `--restore`, which brings back the
/// files that it has replaced. Releases that would delete the files instead therefore refuse it.
pub fn restoring(subject: &str) -> String {
    format!("restore {subject}")
}

/// The serial number in a header, without checking the signature.
pub fn claimed_serial(header: &str) -> Option<u64> {
    header.split('.').nth(2)?.parse().ok()
}

/// Formats a signature for the header.
pub fn header(key: &PublicNkey, serial: u64, signature: &[u8; 64]) -> String {
    format!("v{VERSION}.{key}.{serial}.{}", STANDARD.encode(signature))
}

/// Signs a message and returns the value of the header.
pub fn sign(seed: &[u8; 32], serial: u64, subject: &str, body: &[u8]) -> String {
    let key = SigningKey::from_bytes(seed);
    let signature = key.sign(signed_text(serial, subject, body).as_bytes());
    header(&PublicNkey::user(key.verifying_key().to_bytes()), serial, &signature.to_bytes())
}

/// The public key that belongs to a seed.
pub fn public_key_of_seed(seed: &[u8; 32]) -> PublicNkey {
    PublicNkey::user(SigningKey::from_bytes(seed).verifying_key().to_bytes())
}

/// The serial number of the next message: the current time in Unix milliseconds, or `last` + 1 if that is
/// higher.
pub fn next_serial(last: u64, now: WallClock) -> u64 {
    let millis = u64::try_from(now.nanos().div_euclid(1_000_000)).unwrap_or_default();
    millis.max(last.saturating_add(1))
}

/// Verifies a message with the trusted keys and returns its serial number.
///
/// # Errors
/// Why the signature was refused.
pub fn verify(
    header: Option<&str>,
    trusted: &[PublicNkey],
    subject: &str,
    body: &[u8],
) -> Result<u64, SignatureError> {
    let header = header.ok_or(SignatureError::Missing)?;
    let mut parts = header.split('.');
    check_version(parts.next().unwrap_or_default())?;

    // Take one more part than a header may have, to notice one that has too many.
    let rest: Vec<&str> = parts.take(4).collect();
    match *rest.as_slice() {
        [key, serial, signature] => {
            let serial = serial.parse().map_err(|_| SignatureError::Malformed)?;
            let check =
                |subject: &str| verify_text(key, signature, trusted, &signed_text(serial, subject, body));

            // The header doesn't say which of the two forms was signed.
            check(subject).or_else(|_| check(&restoring(subject)))?;
            Ok(serial)
        }
        // The first release had no serial numbers.
        [key, signature] => Err(migrate::refusal(key, signature, trusted, subject, body)),
        _ => Err(SignatureError::Malformed),
    }
}

/// Checks the first part of a header, such as `v1`.
fn check_version(part: &str) -> Result<(), SignatureError> {
    let digits = part.strip_prefix('v').ok_or(SignatureError::Malformed)?;

    // Comparing the texts refuses other spellings, such as `v01`.
    let expected = VERSION.to_string();
    if digits == expected {
        return Ok(());
    }

    match digits.parse::<u32>() {
        Ok(version) if version > VERSION => Err(SignatureError::Newer(version)),
        _ => Err(SignatureError::Malformed),
    }
}

/// Verifies the signature of a text. `key` and `signature` are parts of a header.
fn verify_text(key: &str, signature: &str, trusted: &[PublicNkey], text: &str) -> Result<(), SignatureError> {
    let key: PublicNkey = key.parse().map_err(|_| SignatureError::Malformed)?;
    let signature = STANDARD.decode(signature).ok().and_then(|bytes| Signature::from_slice(&bytes).ok());
    let signature = signature.ok_or(SignatureError::Malformed)?;

    if !trusted.contains(&key) {
        return Err(SignatureError::OtherKey);
    }

    VerifyingKey::from_bytes(key.bytes())
        .and_then(|key| key.verify_strict(text.as_bytes(), &signature))
        .map_err(|_| SignatureError::Mismatch)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: [u8; 32] = [7; 32];
    const SUBJECT: &str = "$KV.mesh-controller_assignments.web1.forge";

    #[test]
    fn a_signature_holds_for_its_serial_subject_and_body_alone() {
        let header = sign(&SEED, 7, SUBJECT, b"{}");
        assert!(header.starts_with("v1.U"));
        let check = |header: Option<&str>, subject: &str, body: &[u8], expected| {
            assert_eq!(verify(header, &[public_key_of_seed(&SEED)], subject, body), expected);
        };
        check(Some(&header), SUBJECT, b"{}", Ok(7));
        check(Some(&header), SUBJECT, b"{ }", Err(SignatureError::Mismatch));
        check(
            Some(&header),
            "$KV.mesh-controller_assignments.web2.forge",
            b"{}",
            Err(SignatureError::Mismatch),
        );
        check(Some(&header.replace(".7.", ".8.")), SUBJECT, b"{}", Err(SignatureError::Mismatch));
        check(None, SUBJECT, b"{}", Err(SignatureError::Missing));
        check(Some(&sign(&[8; 32], 7, SUBJECT, b"{}")), SUBJECT, b"{}", Err(SignatureError::OtherKey));
        check(Some(&header.replace(".7.", ".")), SUBJECT, b"{}", Err(SignatureError::Mismatch));
        check(Some("v2.a.b.c"), SUBJECT, b"{}", Err(SignatureError::Newer(2)));
        for malformed in [
            "",
            "v1",
            "v1.",
            "v0.a.b.c",
            &header.replace("v1.U", "v1.A"),
            &header.replace(".7.", ".x."),
            &format!("{header}.x"),
            &header[..header.len() - 4],
        ] {
            check(Some(malformed), SUBJECT, b"{}", Err(SignatureError::Malformed));
        }
    }

    #[test]
    fn a_serial_grows() {
        let now = WallClock::from_seconds(1_795_975_200);
        assert_eq!(next_serial(0, now), 1_795_975_200_000);
        assert_eq!(next_serial(1_795_975_200_000, now), 1_795_975_200_001);
        assert_eq!(next_serial(9_795_975_200_000, now), 9_795_975_200_001);
    }
}
