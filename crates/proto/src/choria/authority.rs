//! A certificate authority: creates others below it, and issues certificates for keys.

use std::fmt;

use quartermaster_kit::time::WallClock;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber, SigningKey as _,
    SubjectPublicKeyInfo,
};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate, X509Version};

use super::certificate::{self, CERTIFICATE, armour, blocks};

/// A certificate is valid this many seconds before it was issued, for machines whose clock is behind.
const BACKDATE_SECONDS: i64 = 300;
/// The position of the issuer in a certificate, after version, serial number and algorithm.
const ISSUER_FIELD: usize = 3;

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("the CA's private key cannot be read")]
    KeyFile(#[source] super::pem::PemError),
    #[error("the CA file contains no PEM certificate")]
    NoCertificate,
    #[error("the first certificate in the CA file is not a CA certificate")]
    NotAuthority,
    #[error("the CA's key is not an unencrypted PEM private key")]
    Key(#[source] rcgen::Error),
    #[error("the private key does not match the first certificate in the CA file")]
    ForeignKey,
    #[error("the CA certificate has expired")]
    Expired,
    #[error("the CA's subject name cannot be copied unchanged into the issuer field of new certificates")]
    Name,
    #[error("the certificate request cannot be read")]
    Request,
    #[error("the requested validity period is too long for a certificate")]
    Validity(#[source] time::error::ComponentRange),
    #[error("failed to create a certificate")]
    Sign(#[from] rcgen::Error),
}

/// When a certificate is issued, for how many seconds, and its serial number.
#[derive(Debug, Clone, Copy)]
pub struct CertificateTerms {
    pub now: WallClock,
    pub seconds: i64,
    pub random: [u8; 16],
}

/// What a certificate may be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateUse {
    /// Servers, clients and the provisioner, which all connect to a broker.
    Client,
    Broker,
}

pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its certificate, followed by those above it. DER.
    chain: Vec<Vec<u8>>,
    /// `chain` without its roots, in PEM.
    intermediates: String,
    /// The earliest expiry in the chain, in Unix seconds.
    expires: i64,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("expires", &self.expires).finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates a root and returns its certificate.
    pub fn root(name: &str, key: &KeyPair, terms: CertificateTerms) -> Result<String, AuthorityError> {
        let params = authority_params(name, BasicConstraints::Unconstrained, terms, i64::MAX)?;
        Ok(params.self_signed(key)?.pem())
    }

    /// `chain` has its certificate first. Both are PEM.
    pub fn from_pem(chain: &str, key: &str) -> Result<Self, AuthorityError> {
        let chain = certificate::chain_of_first(blocks(chain, CERTIFICATE));
        let first = chain.first().ok_or(AuthorityError::NoCertificate)?;
        let (_, ca_certificate) =
            X509Certificate::from_der(first).map_err(|_| AuthorityError::NoCertificate)?;
        // Version 1 has no extensions, so such a root can't say that it is a CA.
        let is_old_root = ca_certificate.version() == X509Version::V1
            && ca_certificate.subject().as_raw() == ca_certificate.issuer().as_raw();
        if !ca_certificate.is_ca() && !is_old_root {
            return Err(AuthorityError::NotAuthority);
        }

        let key = super::pem::private_key(key).map_err(AuthorityError::KeyFile)?;
        let key = KeyPair::try_from(key.der()).map_err(AuthorityError::Key)?;
        if ca_certificate.public_key().subject_public_key.data != key.der_bytes() {
            return Err(AuthorityError::ForeignKey);
        }

        let issuer = unnamed_issuer(&ca_certificate, key);
        let expires =
            chain.iter().filter_map(|der| Some(certificate::validity(der)?.1)).min().unwrap_or(i64::MAX);
        Ok(Self { issuer, intermediates: certificate::intermediates(&chain), chain, expires })
    }

    /// Unix seconds.
    pub const fn expires(&self) -> i64 {
        self.expires
    }

    /// Its certificate and those above it, in PEM.
    pub fn chain(&self) -> String {
        self.chain.iter().map(|der| armour(der)).collect()
    }

    /// The last certificate of its chain, which others have to trust, in PEM.
    pub fn anchor(&self) -> String {
        self.chain.last().map_or_default(|der| armour(der))
    }

    /// Whether its chain allows another authority below it.
    pub fn may_delegate(&self) -> bool {
        // A path length limits the CAs below a certificate. The new one would be the first below ours, the
        // second below our issuer's, and so on.
        self.chain.iter().zip(1_u32..).all(|(der, below)| {
            let limit = X509Certificate::from_der(der).ok().and_then(|(_, certificate)| {
                certificate.basic_constraints().ok()??.value.path_len_constraint
            });
            limit.is_none_or(|limit| limit >= below)
        })
    }

    /// Creates an authority that only issues certificates of clients, and returns its chain.
    pub fn delegate(
        &self,
        name: &str,
        key: &KeyPair,
        terms: CertificateTerms,
    ) -> Result<String, AuthorityError> {
        let mut params = authority_params(name, BasicConstraints::Constrained(0), terms, self.expires)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        Ok(self.sign(params, key, terms)? + &self.chain())
    }

    /// Issues a certificate, followed by the intermediate ones. It expires no later than the authority.
    pub fn issue(
        &self,
        name: &str,
        usage: CertificateUse,
        key: &impl PublicKeyData,
        terms: CertificateTerms,
    ) -> Result<String, AuthorityError> {
        self.issue_with_names(name, &[], usage, key, terms)
    }

    /// Issues the certificate of a broker that is also reached as `hosts`.
    pub fn issue_to_broker(
        &self,
        name: &str,
        hosts: &[String],
        key: &impl PublicKeyData,
        terms: CertificateTerms,
    ) -> Result<String, AuthorityError> {
        self.issue_with_names(name, hosts, CertificateUse::Broker, key, terms)
    }

    fn issue_with_names(
        &self,
        name: &str,
        further_names: &[String],
        usage: CertificateUse,
        key: &impl PublicKeyData,
        terms: CertificateTerms,
    ) -> Result<String, AuthorityError> {
        let mut params = base_params(name, terms, self.expires)?;
        let mut names = vec![name.to_owned()];
        names.extend(further_names.iter().filter(|other| *other != name).cloned());

        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if usage == CertificateUse::Broker {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            let has = |wanted: &str| names.iter().any(|name| name == wanted);
            if has("localhost") && !has("127.0.0.1") {
                names.push("127.0.0.1".to_owned());
            }
        }

        params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];

        Ok(self.sign(params, key, terms)? + &self.intermediates)
    }

    /// Issues the certificate of a Choria server, which is a TLS client of its broker. Nothing but the key is
    /// taken from its request.
    pub fn certify(
        &self,
        name: &str,
        request: &str,
        terms: CertificateTerms,
    ) -> Result<String, AuthorityError> {
        let key = certificate::request_key(request).ok_or(AuthorityError::Request)?;
        self.issue(name, CertificateUse::Client, &SubjectPublicKeyInfo::from_der(&key)?, terms)
    }

    /// Shows whether it can sign, with a certificate for a key that is thrown away.
    pub fn try_signing(&self, name: &str, terms: CertificateTerms) -> Result<String, AuthorityError> {
        self.issue(name, CertificateUse::Client, &KeyPair::generate()?, terms)
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
        terms: CertificateTerms,
    ) -> Result<String, AuthorityError> {
        if terms.now.seconds() >= self.expires {
            return Err(AuthorityError::Expired);
        }

        params.use_authority_key_identifier_extension = true;
        let signed = params.signed_by(key, &self.issuer)?;
        Ok(armour(&self.with_issuer_name(signed.der())?))
    }

    /// Puts our name into a certificate as its issuer, and signs it again. Verifiers compare the bytes of
    /// names, and `rcgen` can't write one with repeated or multi-valued parts.
    fn with_issuer_name(&self, certificate: &[u8]) -> Result<Vec<u8>, AuthorityError> {
        let ca_certificate = self
            .chain
            .first()
            .and_then(|der| certificate::parse(der))
            .ok_or(AuthorityError::NoCertificate)?;
        let parts = sequence_elements(certificate)?;
        let [content, algorithm, _signature] = parts.as_slice() else { return Err(AuthorityError::Name) };

        let mut fields = sequence_elements(content)?;
        *fields.get_mut(ISSUER_FIELD).ok_or(AuthorityError::Name)? =
            ca_certificate.subject().as_raw().to_vec();
        let content = encode_sequence(&fields);

        let signature = self.issuer.key().sign(&content)?;
        let signature =
            yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
        Ok(encode_sequence(&[content, algorithm.clone(), signature]))
    }
}

/// The issuer has this key, and the key ID of the certificate. [`Authority::with_issuer_name`] adds the name.
fn unnamed_issuer(ca_certificate: &X509Certificate<'_>, key: KeyPair) -> Issuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    for extension in ca_certificate.extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
        }
    }
    Issuer::new(params, key)
}

/// Each element stays in DER.
#[expect(
    clippy::redundant_closure_for_method_calls,
    reason = "the method is not generic over both lifetimes"
)]
fn sequence_elements(der: &[u8]) -> Result<Vec<Vec<u8>>, AuthorityError> {
    yasna::parse_der(der, |reader| reader.collect_sequence_of(|member| member.read_der()))
        .map_err(|_| AuthorityError::Name)
}

fn encode_sequence(members: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for member in members {
                writer.next().write_der(member);
            }
        });
    })
}

fn base_params(
    name: &str,
    terms: CertificateTerms,
    latest_expiry: i64,
) -> Result<CertificateParams, AuthorityError> {
    let date = |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_err(AuthorityError::Validity);
    let (mut params, now, mut serial) = (CertificateParams::default(), terms.now.seconds(), terms.random);

    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date(now.saturating_sub(BACKDATE_SECONDS))?;
    params.not_after = date(now.saturating_add(terms.seconds).min(latest_expiry))?;

    // Positive and of full length.
    let [first, ..] = &mut serial;
    *first = *first & 0x3f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));

    Ok(params)
}

fn authority_params(
    name: &str,
    below: BasicConstraints,
    terms: CertificateTerms,
    latest_expiry: i64,
) -> Result<CertificateParams, AuthorityError> {
    let mut params = base_params(name, terms, latest_expiry)?;
    params.is_ca = IsCa::Ca(below);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}
