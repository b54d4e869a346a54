//! Keys and signatures of requests, logins and the key proofs of servers.

use std::fmt;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeyPair as RsaKeyPair;
use aws_lc_rs::signature::{
    Ed25519KeyPair, KeyPair as _, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, UnparsedPublicKey,
};
use ed25519_dalek::VerifyingKey;
use zeroize::Zeroizing;

use super::pem::{self, PemError};

/// Maximum length of a key file, in bytes.
// limit: certificates, keys, tokens, credentials: {bytes} for a signing or verification key
pub(crate) const MAX_KEY_TEXT: usize = 64 * 1024;

/// Why a key can't be used or a signature is invalid. Messages don't contain key material.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SignError {
    /// The text is neither a seed in hex nor a PEM private key.
    #[error("failed to read a signing key: neither a seed of 64 hexadecimal digits nor a PEM private key")]
    UnknownKey,
    #[error("failed to read a signing key: the input has {bytes} bytes, which is too large for a key")]
    TooLong { bytes: usize },
    #[error("failed to read a signing key")]
    Pem(#[source] PemError),
    /// The PEM block doesn't contain an RSA key of 2048 to 8192 bits.
    #[error(
        "failed to read a signing key: the PEM block does not contain an RSA private key of 2048 to 8192 bits"
    )]
    NotRsa,
    #[error("failed to sign")]
    Refused,
    /// A hex value has the wrong length or invalid characters.
    #[error("{what} is not {digits} hexadecimal digits ({found} characters)")]
    Hex { what: &'static str, digits: usize, found: usize },
    /// The public key is not a point on the curve, or is a weak key that accepts forged signatures.
    #[error("public key is not a valid Ed25519 key")]
    WeakKey,
    #[error("signature does not match")]
    Mismatch,
}

/// A private key: an Ed25519 seed or an RSA key. Wiped when dropped, and redacted in `Debug`.
pub struct SigningKey(KeyPairKind);

enum KeyPairKind {
    /// Every seed is a valid key, so this is only `None` if the library is out of memory.
    Ed25519(Option<Ed25519KeyPair>),
    Rsa(RsaKeyPair),
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey({}, [redacted])", self.algorithm())
    }
}

impl SigningKey {
    /// Creates an Ed25519 key from its seed (RFC 8032).
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(KeyPairKind::Ed25519(Ed25519KeyPair::from_seed_unchecked(seed).ok()))
    }

    /// Reads a key file: 64 hex digits are an Ed25519 seed; a private key in PEM (PKCS#1 or PKCS#8) is an RSA
    /// key. White space around the digits and text around the key are ignored.
    pub fn from_text(text: &str) -> Result<Self, SignError> {
        if text.len() > MAX_KEY_TEXT {
            return Err(SignError::TooLong { bytes: text.len() });
        }

        let trimmed = text.trim();
        if text.contains("-----BEGIN ") {
            return Self::from_rsa_pem(text);
        }

        let mut seed = Zeroizing::new([0_u8; 32]);
        hex::decode_to_slice(trimmed, seed.as_mut_slice()).map_err(|_| SignError::UnknownKey)?;
        Ok(Self::from_seed(&seed))
    }

    fn from_rsa_pem(text: &str) -> Result<Self, SignError> {
        let block = pem::private_key(text).map_err(SignError::Pem)?;
        let pair = RsaKeyPair::from_pkcs8(block.der()).or_else(|_| RsaKeyPair::from_der(block.der()));
        Ok(Self(KeyPairKind::Rsa(pair.map_err(|_| SignError::NotRsa)?)))
    }

    /// The JWT algorithm of this key: `EdDSA` or `RS256`.
    pub const fn algorithm(&self) -> &'static str {
        match self.0 {
            KeyPairKind::Ed25519(_) => "EdDSA",
            KeyPairKind::Rsa(_) => "RS256",
        }
    }

    /// The public key; `None` for RSA keys.
    pub fn ed25519_public(&self) -> Option<[u8; 32]> {
        match &self.0 {
            KeyPairKind::Ed25519(pair) => pair.as_ref()?.public_key().as_ref().try_into().ok(),
            KeyPairKind::Rsa(_) => None,
        }
    }

    /// The public key as PKCS#1 DER; `None` for Ed25519 keys.
    pub fn rsa_public_der(&self) -> Option<&[u8]> {
        match &self.0 {
            KeyPairKind::Ed25519(_) => None,
            KeyPairKind::Rsa(pair) => Some(pair.public_key().as_ref()),
        }
    }

    /// Signs `message` with Ed25519 (64 bytes) or RSA PKCS#1 v1.5 with SHA-256.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError> {
        match &self.0 {
            KeyPairKind::Ed25519(pair) => {
                let signature = pair.as_ref().and_then(|pair| pair.try_sign(message).ok());
                Ok(signature.ok_or(SignError::Refused)?.as_ref().to_vec())
            }
            KeyPairKind::Rsa(pair) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature)
                    .map_err(|_| SignError::Refused)?;
                Ok(signature)
            }
        }
    }
}

/// Decodes a key or signature from hex. `what` names the value in error messages.
pub(crate) fn bytes_from_hex<const N: usize>(what: &'static str, text: &str) -> Result<[u8; N], SignError> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).map_err(|_| SignError::Hex {
        what,
        digits: 2 * N,
        found: text.chars().count(),
    })?;

    Ok(bytes)
}

/// Verifies an Ed25519 signature. Keys of small order and signatures that aren't 64 bytes long are refused.
pub fn ed25519_verifies(public: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    let Ok(key) = VerifyingKey::from_bytes(public) else { return false };
    let Ok(signature) = ed25519_dalek::Signature::from_slice(signature) else { return false };
    key.verify_strict(message, &signature).is_ok()
}

/// Verifies an RSA PKCS#1 v1.5 signature with SHA-256. `public_der` is a PKCS#1 public key.
pub fn rsa_verifies(public_der: &[u8], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, public_der).verify(message, signature).is_ok()
}

/// Verifies that a server owns its new key (action gen25519): `signature_hex` must be the signature of
/// `nonce` by `public_hex`. Returns the public key.
///
/// # Errors
/// [`SignError::Hex`], [`SignError::WeakKey`] or [`SignError::Mismatch`].
pub fn verify_nonce(public_hex: &str, nonce: &str, signature_hex: &str) -> Result<[u8; 32], SignError> {
    let public: [u8; 32] = bytes_from_hex("public key", public_hex)?;
    let signature: [u8; 64] = bytes_from_hex("signature", signature_hex)?;
    let key =
        VerifyingKey::from_bytes(&public).ok().filter(|key| !key.is_weak()).ok_or(SignError::WeakKey)?;

    let signature = ed25519_dalek::Signature::from_bytes(&signature);
    key.verify_strict(nonce.as_bytes(), &signature).map_err(|_| SignError::Mismatch)?;
    Ok(public)
}
