//! Computes fingerprints: short identifiers for provisioning tokens, signing keys and CAs. Instances report them,
//! and key rotation and `diff` compare them to find out who still has an old key.
//!
//! Fingerprints are stored in the summary of what each server was sent, so the way in which they are computed must
//! not change.

use quartermaster_proto::choria::certificate::{self, CERTIFICATE};

use super::short_digest;

/// Minimum length of a token that gets a fingerprint, in bytes. A shorter token might be guessed from it.
const MIN_TOKEN: usize = 32;

/// The fingerprint of a provisioning token, the shared secret in our requests. It is the literal text `short` if a
/// digest could reveal the token.
pub fn token_fingerprint(token: &str) -> String {
    if token.len() < MIN_TOKEN {
        return "short".to_owned();
    }
    format!("{:016x}", short_digest(token.as_bytes()))
}

/// The fingerprint of the hexadecimal public key that signs tokens.
///
/// A public key is no secret, so its first 16 digits are used as they are.
pub fn key_fingerprint(key: &str) -> String {
    key.chars().take(16).collect()
}

/// The fingerprint of the CA that has signed the first certificate.
///
/// The CA's own certificate may not be in `pem`, so this uses what the signed certificate says: its issuer's name and
/// authority key identifier. `None` if there is no valid certificate.
pub fn signer_fingerprint(pem: &str) -> Option<String> {
    let (name, key_id) = certificate::signer(pem)?;
    Some(with_digest(&name, &key_id))
}

/// The fingerprints of all certificates in a bundle, sorted.
///
/// These use each certificate's common name and its whole content. So the same CA has a different fingerprint here than
/// in `signer_fingerprint`, and the two can't be compared.
pub fn root_fingerprints(pem: &str) -> Vec<String> {
    let describe = |der: &Vec<u8>| with_digest(&certificate::common_name(der).unwrap_or_default(), der);
    let mut roots: Vec<_> = certificate::blocks(pem, CERTIFICATE).iter().map(describe).collect();

    roots.sort();
    roots.dedup();
    roots
}

/// A name for operators, followed by 32 bits of a digest that tell CAs with the same name apart.
fn with_digest(name: &str, bytes: &[u8]) -> String {
    format!("{name} {:08x}", short_digest(bytes) >> 32)
}
