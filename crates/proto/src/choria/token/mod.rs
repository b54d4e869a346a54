//! Choria tokens: provisioning, server and client tokens (JSON Web Tokens).
//!
//! The configured key determines the algorithm; tokens with another algorithm in their header are refused.
//! Times are checked against the time that the caller passes, without leeway.

mod claims;
mod kinds;

pub use claims::{DEFAULT_OU, MAX_TOKEN, StandardClaims};
pub(crate) use claims::{PURPOSE_CLIENT, PURPOSE_PROVISIONING, PURPOSE_SERVER};
pub use kinds::{
    ClientClaims, ClientPermissions, ProvisioningClaims, ServerClaims, ServerPermissions, SignedProvisioning,
    issuer_of_client, parse_client, parse_provisioning, parse_server, verify_provisioning, verify_server,
};

pub(crate) use claims::{Claims, check_times, decode, decode_unverified};

use crate::date::rfc3339;
use jsonwebtoken::{Algorithm, DecodingKey};
use quartermaster_kit::text::escape_bounded;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::choria::chain::ChainError;
use crate::choria::fields::FieldError;
use crate::choria::pem::{PemError, find_block};
use crate::choria::sign::MAX_KEY_TEXT;

/// A public key that verifies tokens. Only its type decides which algorithms are accepted, not the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VerifyKey {
    Rsa {
        /// An RSAPublicKey (PKCS#1) as DER.
        der: Vec<u8>,
    },
    Ed25519([u8; 32]),
}

impl VerifyKey {
    /// Reads a verification key: a PEM `CERTIFICATE` or `PUBLIC KEY` is an RSA key, 64 hex digits are an
    /// Ed25519 key. White space around the digits and text around the block are ignored.
    pub fn from_text(text: &str) -> Result<Self, TokenError> {
        if text.len() > MAX_KEY_TEXT {
            return Err(TokenError::Key { what: "too long" });
        }

        let trimmed = text.trim();
        if text.contains("-----BEGIN ") {
            return rsa_from_pem(text);
        }

        let mut key = [0_u8; 32];
        hex::decode_to_slice(trimmed, &mut key)
            .map_err(|_| TokenError::Key { what: "not 64 hexadecimal digits" })?;
        Ok(Self::Ed25519(key))
    }

    /// The accepted algorithms, for error messages.
    pub const fn accepts(&self) -> &'static str {
        match self {
            Self::Rsa { .. } => "RS256, RS384 or RS512",
            Self::Ed25519(_) => "EdDSA",
        }
    }

    fn algorithms(&self) -> Vec<Algorithm> {
        match self {
            Self::Rsa { .. } => vec![Algorithm::RS256, Algorithm::RS384, Algorithm::RS512],
            Self::Ed25519(_) => vec![Algorithm::EdDSA],
        }
    }

    fn decoding_key(&self) -> DecodingKey {
        match self {
            Self::Rsa { der } => DecodingKey::from_rsa_der(der),
            Self::Ed25519(key) => DecodingKey::from_ed_der(key),
        }
    }
}

fn rsa_from_pem(text: &str) -> Result<VerifyKey, TokenError> {
    let not_rsa = TokenError::Key { what: "the PEM block does not contain an RSA public key" };
    let is_public = |label: &str| label == "CERTIFICATE" || label.ends_with("PUBLIC KEY");
    let (_, block) = find_block(text, "certificate or public key", is_public).map_err(TokenError::KeyFile)?;

    let spki_der = if block.label() == "CERTIFICATE" {
        match X509Certificate::from_der(block.der()) {
            Ok((_, certificate)) => certificate.public_key().raw.to_vec(),
            Err(_) => return Err(TokenError::Key { what: "invalid certificate" }),
        }
    } else {
        block.der().to_vec()
    };

    match SubjectPublicKeyInfo::from_der(&spki_der) {
        Ok((_, spki))
            if spki.parsed().is_ok_and(|key| matches!(key, x509_parser::public_key::PublicKey::RSA(_))) =>
        {
            Ok(VerifyKey::Rsa { der: spki.subject_public_key.data.to_vec() })
        }
        // Choria servers write a bare RSAPublicKey (PKCS#1) in a block labelled PUBLIC KEY.
        Err(_) if aws_lc_rs::rsa::PublicKey::from_der(&spki_der).is_ok() => {
            Ok(VerifyKey::Rsa { der: spki_der })
        }
        _ => Err(not_rsa),
    }
}

/// Maximum length of received text in error messages, in characters.
const MAX_SHOWN: usize = 96;

/// Escapes and shortens received text.
pub(crate) fn bounded_for_message(text: &str) -> String {
    escape_bounded(text, MAX_SHOWN)
}

/// Why a token was refused. Messages are short, printable, and don't contain secret claims.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("failed to read a verification key")]
    KeyFile(#[source] PemError),
    #[error("token of {bytes} bytes is longer than {} bytes", MAX_TOKEN)]
    TooLong { bytes: usize },
    #[error("token is malformed: {what}")]
    Malformed { what: &'static str },
    /// The configured key doesn't support the token's algorithm.
    #[error("token is signed with `{found}`, but the configured key requires {expected}")]
    Algorithm {
        /// The algorithm in the token's header, escaped and shortened.
        found: String,
        /// The algorithms that the configured key supports.
        expected: &'static str,
    },
    #[error("token signature does not match the configured key")]
    Signature,
    #[error("token has no claim `{claim}`")]
    Missing { claim: &'static str },
    /// A claim is repeated or has the wrong type.
    #[error("token has an invalid claim: {0}")]
    Claim(FieldError),
    #[error("token purpose is `{found}`, expected `{expected}`")]
    Purpose {
        /// Escaped and shortened.
        found: String,
        expected: &'static str,
    },
    #[error("token is expired: it ended {}, and now is {}", rfc3339(*.at), rfc3339(*.now))]
    Expired { at: i64, now: i64 },
    #[error("token is not yet valid: it is valid from {}, and the current time is {}", rfc3339(*.from), rfc3339(*.now))]
    NotYetValid { from: i64, now: i64 },
    #[error(
        "verification key is neither a PEM certificate, a PEM public key, nor 64 hexadecimal digits: {what}"
    )]
    Key { what: &'static str },
    #[error("token's chain of trust is invalid")]
    Chain(#[source] ChainError),
}
