//! The keys and signatures that Go, and therefore Choria, accepts in certificates. This serves to find
//! mistakes before a certificate is used, and decides on no access.

use aws_lc_rs::signature::{self as algorithms, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::asn1_rs::Tag;
use x509_parser::error::X509Error;
use x509_parser::prelude::{SubjectPublicKeyInfo, X509Certificate};
use x509_parser::signature_algorithm::RsaSsaPssParams;

use super::{ChainDefect, ChainRefusal};
use crate::choria::broker_certificate::bits_if_short_rsa_key;

const RSA: &str = "1.2.840.113549.1.1.1";
const ED25519: &str = "1.3.101.112";
const P224: &str = "1.3.132.0.33";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";

const RSA_PSS: &str = "1.2.840.113549.1.1.10";
const RSA_SHA256: &str = "1.2.840.113549.1.1.11";
const RSA_SHA384: &str = "1.2.840.113549.1.1.12";
const RSA_SHA512: &str = "1.2.840.113549.1.1.13";
const ECDSA_SHA256: &str = "1.2.840.10045.4.3.2";
const ECDSA_SHA384: &str = "1.2.840.10045.4.3.3";
const ECDSA_SHA512: &str = "1.2.840.10045.4.3.4";

/// SHA-256, SHA-384 and SHA-512 with their sizes in bytes.
const PSS_HASHES: [(&str, u32); 3] =
    [("2.16.840.1.101.3.4.2.1", 32), ("2.16.840.1.101.3.4.2.2", 48), ("2.16.840.1.101.3.4.2.3", 64)];
const MIN_RSA_BITS: usize = 1024;

/// The OID of its curve, or else of its algorithm.
fn key_kind(key: &SubjectPublicKeyInfo<'_>) -> String {
    let parameters = key.algorithm.parameters.as_ref().filter(|parameters| parameters.tag() == Tag::Oid);
    let curve = parameters.and_then(|parameters| parameters.as_oid().ok());
    curve.as_ref().unwrap_or(&key.algorithm.algorithm).to_id_string()
}

pub(super) fn is_known_key(key: &SubjectPublicKeyInfo<'_>) -> bool {
    match key_kind(key).as_str() {
        RSA => bits_if_short_rsa_key(key).is_none_or(|bits| bits >= MIN_RSA_BITS),
        ED25519 | P224 | P256 | P384 | P521 => true,
        _ => false,
    }
}

pub(super) fn check_algorithm(certificate: &X509Certificate<'_>) -> Result<(), ChainRefusal> {
    let what = match certificate.signature_algorithm.algorithm.to_id_string().as_str() {
        RSA_SHA256 | RSA_SHA384 | RSA_SHA512 | ECDSA_SHA256 | ECDSA_SHA384 | ECDSA_SHA512 | ED25519 => {
            return Ok(());
        }
        RSA_PSS if is_usual_pss(certificate) => return Ok(()),
        RSA_PSS => "an RSA-PSS signature with a weak hash, or with a salt of another size than the hash",
        _ => "a signature with SHA-1 or another weak or unusual algorithm",
    };
    Err(ChainDefect::Unsupported(what.to_owned()).of(certificate))
}

fn is_usual_pss(certificate: &X509Certificate<'_>) -> bool {
    let parameters = certificate.signature_algorithm.parameters.as_ref();
    let Some(Ok(parameters)) = parameters.map(RsaSsaPssParams::try_from) else { return false };

    let hash = parameters.hash_algorithm_oid().to_id_string();
    PSS_HASHES.contains(&(hash.as_str(), parameters.salt_length()))
}

/// A signature that we have no means to verify counts as good.
pub(in crate::choria) fn has_signed(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    if issuer.subject().as_raw() != certificate.issuer().as_raw() {
        return false;
    }

    let key = issuer.public_key();
    let signed_with = certificate.signature_algorithm.algorithm.to_id_string();

    // The parser's own verification lacks these combinations.
    let algorithm: &'static dyn VerificationAlgorithm = match (key_kind(key).as_str(), signed_with.as_str()) {
        (RSA, RSA_SHA256) => &algorithms::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY,
        (RSA, RSA_SHA512) => &algorithms::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY,
        (P256, ECDSA_SHA512) => &algorithms::ECDSA_P256_SHA512_ASN1,
        (P384, ECDSA_SHA512) => &algorithms::ECDSA_P384_SHA512_ASN1,
        (P521, ECDSA_SHA256) => &algorithms::ECDSA_P521_SHA256_ASN1,
        (P521, ECDSA_SHA384) => &algorithms::ECDSA_P521_SHA384_ASN1,
        (P521, ECDSA_SHA512) => &algorithms::ECDSA_P521_SHA512_ASN1,
        // A key of this kind can't have made the signature.
        (RSA | ED25519, ECDSA_SHA256 | ECDSA_SHA384 | ECDSA_SHA512) => return false,
        // We can't verify these two: a key below 2048 bits with such a signature, and unusual PSS.
        (RSA, RSA_SHA384 | RSA_PSS) if bits_if_short_rsa_key(key).is_some() => return true,
        (RSA, RSA_PSS) if !is_usual_pss(certificate) => return true,
        _ => return certificate.verify_signature(Some(key)) != Err(X509Error::SignatureVerificationError),
    };

    let key = UnparsedPublicKey::new(algorithm, &key.subject_public_key.data);
    key.verify(certificate.tbs_certificate.as_ref(), &certificate.signature_value.data).is_ok()
}
