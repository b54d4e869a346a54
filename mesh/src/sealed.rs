//! Encrypts secrets in transit with libsodium's `crypto_box_seal` (X25519, XSalsa20-Poly1305).
//!
//! The mesh's vault encrypts each value to the public key of the machine that requests it, so the broker can't read
//! the value.

use std::fmt;

use crypto_box::{PublicKey, SecretKey, aead::OsRng};
use ed25519_dalek::VerifyingKey;
use quartermaster_mesh_proto::nkey::PublicNkey;
use zeroize::Zeroizing;

/// A private key for decryption. It is zeroed when dropped and never printed.
pub struct BoxKey(SecretKey);

/// The value can't be decrypted with this key. The library gives no further reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the value cannot be decrypted with this key")]
pub struct SealedError;

impl BoxKey {
    pub fn generate() -> Self {
        Self(SecretKey::generate(&mut OsRng))
    }

    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        Self(SecretKey::from(*bytes))
    }

    /// Returns the raw key, for callers that store it encrypted.
    pub fn to_bytes(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.0.to_bytes())
    }

    /// The public key, which is sent with requests.
    pub fn public(&self) -> [u8; 32] {
        *self.0.public_key().as_bytes()
    }

    pub fn open(&self, sealed: &[u8]) -> Result<Vec<u8>, SealedError> {
        self.0.unseal(sealed).map_err(|_| SealedError)
    }
}

impl fmt::Debug for BoxKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("BoxKey([redacted])")
    }
}

/// The key with which to encrypt for the holder of a signing key, who decrypts with `SigningNkey::box_key`. This is
/// libsodium's `crypto_sign_ed25519_pk_to_curve25519`.
pub fn box_key_of(signer: PublicNkey) -> Result<[u8; 32], SealedError> {
    let key =
        VerifyingKey::from_bytes(signer.bytes()).ok().filter(|key| !key.is_weak()).ok_or(SealedError)?;
    Ok(key.to_montgomery().to_bytes())
}

/// Encrypts a value for the holder of the private key. The result differs each time. Fails if the library
/// rejects the key.
pub fn seal(public: &[u8; 32], value: &[u8]) -> Result<Vec<u8>, SealedError> {
    PublicKey::from(*public).seal(&mut OsRng, value).map_err(|_| SealedError)
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};

    use super::*;

    /// Created with libsodium.
    const BOX: &str =
        "vQv5oSC9M+1Ev4semI3dpo5aXqlbmkynoT8ezJaXrkAlyQWpN4QRZ8u5e3HR5yRF+9A0O92pCGzqa3NE2h8YPw==";

    fn key() -> BoxKey {
        BoxKey::from_bytes(&std::array::from_fn(|at| u8::try_from(at + 1).unwrap()))
    }

    #[test]
    fn a_box_of_libsodium_opens() {
        assert_eq!(STANDARD.encode(key().public()), "B6N8vBQgk8i3VdwbEOhstCY3StFqqFPtC9/AsrhtHHw=");
        let value = key().open(&STANDARD.decode(BOX).unwrap()).unwrap();
        assert_eq!(value.as_slice(), b"pa$1${config:x}\n");
    }

    #[test]
    fn a_box_opens_with_its_own_key_alone_and_only_whole() {
        let sealed = seal(&key().public(), b"value").unwrap();
        assert_eq!(sealed.len(), 5 + quartermaster_mesh_proto::vault::BOX_OVERHEAD);
        assert_eq!(key().open(&sealed).unwrap().as_slice(), b"value");
        assert_ne!(seal(&key().public(), b"value").unwrap(), sealed);
        assert_eq!(BoxKey::generate().open(&sealed), Err(SealedError));
        for at in 0..sealed.len() {
            let mut other = sealed.clone();
            other[at] ^= 1;
            assert_eq!(key().open(&other), Err(SealedError), "byte {at}");
            assert_eq!(key().open(&sealed[..at]), Err(SealedError), "cut at {at}");
        }
    }

    #[test]
    fn an_empty_value_is_a_value() {
        let sealed = seal(&key().public(), b"").unwrap();
        assert_eq!(key().open(&sealed).unwrap().as_slice(), b"");
    }

    #[test]
    fn a_key_is_never_shown() {
        assert_eq!(format!("{:?}", key()), "BoxKey([redacted])");
    }
}
