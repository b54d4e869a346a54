//! TLS helpers that read only the public key of a certificate: pairing it with a private key, and verifying a
//! handshake's signature. The provisioner's broker connections and the emulated servers use them.
//!
//! rustls parses the whole certificate for these tasks, and rejects X.509 version 1 and unknown critical
//! extensions. Go does not, and certificates that work with Choria's Go programs must work here too.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};
use std::sync::Arc;

fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, rustls::Error> {
    // Only the parser for trust anchors accepts such certificates. Nothing is trusted by using it.
    let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(webpki::spki_for_anchor(&anchor))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyPairError {
    #[error(
        "unsupported private key: use RSA with 2048 to 8192 bits, ECDSA with P-256, P-384 or P-521, or Ed25519"
    )]
    Unsupported,
    #[error("the certificate does not match the key")]
    Mismatch,
}

/// Joins a chain with the private key of its first certificate, all in DER.
pub fn certified_key(chain: Vec<Vec<u8>>, key: &[u8]) -> Result<CertifiedKey, KeyPairError> {
    let key = PrivateKeyDer::try_from(key).map_err(|_| KeyPairError::Unsupported)?;
    let key = aws_lc_rs::sign::any_supported_type(&key).map_err(|_| KeyPairError::Unsupported)?;
    let chain: Vec<CertificateDer<'static>> = chain.into_iter().map(Into::into).collect();

    if chain.first().and_then(|first| public_key(first).ok()).is_none_or(|own| Some(own) != key.public_key())
    {
        return Err(KeyPairError::Mismatch);
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Accepts any server certificate, like the Choria Provisioner without a CA. The signature of the handshake
/// is still verified.
#[derive(Debug)]
pub struct Unverified {
    provider: Arc<CryptoProvider>,
}

impl Unverified {
    /// `provider` verifies the signatures of the handshake.
    pub const fn new(provider: Arc<CryptoProvider>) -> Self {
        Self { provider }
    }
}

impl ServerCertVerifier for Unverified {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;

        // In TLS 1.2, a scheme doesn't name the curve, so it stands for several algorithms.
        let schemes = self.provider.signature_verification_algorithms.mapping.iter();
        let mut algorithms =
            schemes.filter(|(scheme, _)| *scheme == signed.scheme).flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
