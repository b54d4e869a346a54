//! A certificate authority: creates others below it, and issues certificates for keys.

use std::fmt;

use quartermaster_kit::time::WallClock;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber, SubjectPublicKeyInfo,
};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::certificate::{self, CERTIFICATE, armour, blocks};

/// A certificate is valid this many seconds before it was issued, for machines whose clock is behind.
const BACKDATED: i64 = 300;

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("its key cannot be read")]
    KeyFile(#[source] super::pem::PemError),
    #[error("the file of the CA contains no PEM certificate")]
    NoCertificate,
    #[error("the first certificate in the file is not that of a CA")]
    NotAuthority,
    #[error("the key of the CA is not an unencrypted PEM private key")]
    Key(#[source] rcgen::Error),
    #[error("the key does not belong to the first certificate in the file of the CA")]
    ForeignKey,
    #[error("the certificate of the CA has expired")]
    Expired,
    #[error("the name of the CA cannot be written into certificates unchanged")]
    Name,
    #[error("the certificate request cannot be read")]
    Request,
    #[error("a certificate cannot be valid for that long")]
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
    /// The same without roots, in PEM.
    intermediates: String,
    /// When the first certificate of the chain expires, in Unix seconds.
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
        let chain = certificate::linked(blocks(chain, CERTIFICATE));
        let first = chain.first().ok_or(AuthorityError::NoCertificate)?;
        let (_, own) = X509Certificate::from_der(first).map_err(|_| AuthorityError::NoCertificate)?;
        if !own.is_ca() {
            return Err(AuthorityError::NotAuthority);
        }
        let key = super::pem::private_key(key).map_err(AuthorityError::KeyFile)?;
        let key = KeyPair::try_from(key.der()).map_err(AuthorityError::Key)?;
        if own.public_key().subject_public_key.data != key.der_bytes() {
            return Err(AuthorityError::ForeignKey);
        }
        let issuer = Issuer::from_ca_cert_der(&first.as_slice().into(), key)?;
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
        self.chain.last().map(|der| armour(der)).unwrap_or_default()
    }

    /// Whether its chain allows another authority below it.
    pub fn may_delegate(&self) -> bool {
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

    /// Issues a certificate, followed by the intermediate ones. It ends with the authority at the latest.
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
        others: &[String],
        usage: CertificateUse,
        key: &impl PublicKeyData,
        terms: CertificateTerms,
    ) -> Result<String, AuthorityError> {
        let mut params = params(name, terms, self.expires)?;
        let mut names = vec![name.to_owned()];
        names.extend(others.iter().filter(|other| *other != name).cloned());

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

    /// Issues the certificate of a server. Nothing but the key is taken from its request.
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
        // The library encodes the issuer's name again, and verifiers compare the bytes.
        let parse = |der| X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate);
        let (new, own) = (parse(signed.der().as_ref()), self.chain.first().and_then(|der| parse(der)));
        let is_linked =
            new.zip(own).is_some_and(|(new, own)| new.issuer().as_raw() == own.subject().as_raw());
        if is_linked { Ok(signed.pem()) } else { Err(AuthorityError::Name) }
    }
}

fn params(name: &str, terms: CertificateTerms, latest: i64) -> Result<CertificateParams, AuthorityError> {
    let date = |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_err(AuthorityError::Validity);
    let (mut params, now, mut serial) = (CertificateParams::default(), terms.now.seconds(), terms.random);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date(now.saturating_sub(BACKDATED))?;
    params.not_after = date(now.saturating_add(terms.seconds).min(latest))?;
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
    latest: i64,
) -> Result<CertificateParams, AuthorityError> {
    let mut params = params(name, terms, latest)?;
    params.is_ca = IsCa::Ca(below);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}
