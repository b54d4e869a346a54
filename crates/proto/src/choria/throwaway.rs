//! Keys that stand in for those of a server, where something is signed only to see whether that works.
//!
//! Their private parts are never written anywhere, so nobody can use what was signed for them.

use std::net::IpAddr;

use ed25519_dalek::{Signer as _, SigningKey};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_RSA_SHA256, PublicKeyData as _, RsaKeySize,
    SanType,
};
use zeroize::Zeroizing;

use super::agents::{CsrReply, Gen25519Reply};
use super::pem;

#[derive(Debug, thiserror::Error)]
pub enum ThrowawayError {
    #[error("failed to create a certificate request with a throwaway key")]
    Request(#[from] rcgen::Error),
    #[error("the system did not provide random bytes for a throwaway key")]
    Randomness,
    #[error("the thread that generates a throwaway key stopped unexpectedly")]
    Interrupted,
}

/// A 2048-bit RSA key, like that of a Choria server. Making one takes a fraction of a second.
pub struct ThrowawayKey(KeyPair);

impl ThrowawayKey {
    pub fn generate() -> Result<Self, ThrowawayError> {
        Ok(Self(KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048)?))
    }

    /// What a server with this key would reply to `gencsr`. `names` are the common name, and then the
    /// alternative ones.
    pub fn request(&self, names: &[String], ssldir: &str) -> Result<CsrReply, ThrowawayError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();

        let mut names = names.iter();
        if let Some(common_name) = names.next() {
            params.distinguished_name.push(DnType::CommonName, common_name.as_str());
        }
        for name in names {
            params.subject_alt_names.push(match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(name.as_str().try_into()?),
            });
        }

        Ok(CsrReply {
            csr: params.serialize_request(&self.0)?.pem()?,
            // Choria gives a PKCS#1 key this label.
            public_key: pem::write_block("PUBLIC KEY", &[], self.0.der_bytes()).to_string(),
            ssldir: ssldir.to_owned(),
        })
    }
}

/// What a server with a new Ed25519 key in this directory would reply to `gen25519`.
pub fn throwaway_ed25519(directory: &str) -> Result<Gen25519Reply, ThrowawayError> {
    let mut seed = Zeroizing::new([0; 32]);
    let mut nonce = [0; 16];
    aws_lc_rs::rand::fill(seed.as_mut()).map_err(|_| ThrowawayError::Randomness)?;
    aws_lc_rs::rand::fill(&mut nonce).map_err(|_| ThrowawayError::Randomness)?;

    let key = SigningKey::from_bytes(&seed);
    Ok(Gen25519Reply {
        public_key: hex::encode(key.verifying_key().as_bytes()),
        directory: directory.to_owned(),
        signature: hex::encode(key.sign(hex::encode(nonce).as_bytes()).to_bytes()),
    })
}
