//! What go-choria requires of a broker's certificate besides a path to a CA: its name, and the properties of
//! its issuers.

use std::net::IpAddr;

use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::X509Certificate;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::{SubjectPublicKeyInfo, X509Version};

use super::certificate::{date, parse};
use super::token::bounded_for_message;

const MIN_RSA_BITS: usize = 2048;
/// Maximum number of names in a message.
const MAX_NAMES: usize = 5;

/// Why a certificate can't be used, and the fix. The message continues a sentence that names the certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateDefect {
    #[error(
        "is not valid for {wanted}, but for {}: connect to a name in the certificate, or reissue the certificate \
         for {wanted}",
        names_for_message(names)
    )]
    OtherName { wanted: String, names: Vec<String> },
    #[error(
        "has its host name only in the common name: reissue it with a subjectAltName or, if you use the security \
         provider `file`, set `plugin.security.support_legacy_certificates = true`"
    )]
    CommonNameOnly,
    #[error("expired on {}: renew it", date(*.0))]
    Expired(i64),
    #[error("is not valid until {}: check the clock of this machine", date(*.0))]
    NotYetValid(i64),
    #[error("is not a TLS server certificate: reissue it with the extended key usage serverAuth")]
    Usage,
    #[error(
        "is not allowed to sign this certificate: reissue it with basicConstraints CA:TRUE, a sufficient pathlen \
         and the key usage keyCertSign"
    )]
    NotAuthority,
    #[error("has an RSA key of {0} bits: reissue it with a key of at least {MIN_RSA_BITS} bits")]
    ShortKey(usize),
    #[error("has the unknown critical extension {0}: reissue it without marking that extension as critical")]
    UnknownExtension(String),
}

fn names_for_message(names: &[String]) -> String {
    let names: Vec<String> = names.iter().take(MAX_NAMES).map(|name| bounded_for_message(name)).collect();
    if names.is_empty() { "no host".to_owned() } else { names.join(", ") }
}

/// A certificate of a broker, or of one of its issuers.
pub struct PeerCertificate<'a>(X509Certificate<'a>);

impl<'a> PeerCertificate<'a> {
    pub fn parse(der: &'a [u8]) -> Option<Self> {
        parse(der).map(Self)
    }

    /// Escaped and shortened.
    pub fn subject(&self) -> String {
        bounded_for_message(&self.0.subject().to_string())
    }

    /// Escaped and shortened.
    pub fn issuer(&self) -> String {
        bounded_for_message(&self.0.issuer().to_string())
    }

    /// The issuer's name in DER.
    pub fn raw_issuer(&self) -> &[u8] {
        self.0.issuer().as_raw()
    }

    /// Also true for version 2, which has no extensions either.
    pub(crate) fn is_version_1(&self) -> bool {
        self.0.version() != X509Version::V3
    }

    /// An extension that can't be read counts too, so that it doesn't make the common name valid.
    pub fn has_alternative_names(&self) -> bool {
        !matches!(self.0.subject_alternative_name(), Ok(None))
    }

    pub fn check_key(&self) -> Result<(), CertificateDefect> {
        bits_if_short_rsa_key(self.0.public_key())
            .map_or(Ok(()), |bits| Err(CertificateDefect::ShortKey(bits)))
    }

    /// Compares `host`, a name or an IP address, with the alternative names. With `accepts_common_name`, a
    /// certificate without any may have the name as its common name.
    pub fn check_name(&self, host: &str, accepts_common_name: bool) -> Result<(), CertificateDefect> {
        let (host, address) = (host.trim_end_matches('.'), host.parse::<IpAddr>().ok());
        let other = |names| CertificateDefect::OtherName { wanted: host.to_owned(), names };

        if !self.has_alternative_names() {
            let name = self.0.subject().iter_common_name().last().and_then(|name| name.as_str().ok());
            return match name.filter(|name| address.is_none() && name.eq_ignore_ascii_case(host)) {
                Some(_) if accepts_common_name => Ok(()),
                Some(_) => Err(CertificateDefect::CommonNameOnly),
                None => Err(other(name.map(str::to_owned).into_iter().collect())),
            };
        }

        let mut names = Vec::new();
        for name in self
            .0
            .subject_alternative_name()
            .into_iter()
            .flatten()
            .flat_map(|names| &names.value.general_names)
        {
            match name {
                GeneralName::DNSName(pattern) if address.is_none() && matches_host(pattern, host) => {
                    return Ok(());
                }
                // An address never matches a DNS name. The prefix shows why, even if the two look the same.
                GeneralName::DNSName(pattern) if address.is_some() => names.push(format!("DNS:{pattern}")),
                GeneralName::DNSName(pattern) => names.push((*pattern).to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let Some(own) = ip_address(bytes) else { continue };
                    if address.is_some_and(|address| address.to_canonical() == own.to_canonical()) {
                        return Ok(());
                    }
                    names.push(own.to_string());
                }
                _ => {}
            }
        }

        Err(other(names))
    }

    /// Checks what Go checks for every certificate of a chain. `now` is in Unix seconds.
    pub fn check_valid(&self, now: i64) -> Result<(), CertificateDefect> {
        let (start, end) =
            (self.0.validity().not_before.timestamp(), self.0.validity().not_after.timestamp());

        if now > end {
            return Err(CertificateDefect::Expired(end));
        }
        if now < start {
            return Err(CertificateDefect::NotYetValid(start));
        }

        if let Some(unknown) =
            self.0.extensions().iter().find(|one| one.critical && !is_known_to_go(one.parsed_extension()))
        {
            return Err(CertificateDefect::UnknownExtension(bounded_for_message(
                &unknown.oid.to_id_string(),
            )));
        }

        match self.0.extended_key_usage() {
            Ok(usage) if usage.as_ref().is_none_or(|usage| usage.value.any || usage.value.server_auth) => {
                Ok(())
            }
            _ => Err(CertificateDefect::Usage),
        }
    }

    /// Checks that it may sign a chain with this many other issuers below it.
    pub fn check_issuer(&self, intermediates_below: usize) -> Result<(), CertificateDefect> {
        let may_sign =
            self.0.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
        let allows = |max_path_length: u32| {
            usize::try_from(max_path_length)
                .is_ok_and(|max_path_length| intermediates_below <= max_path_length)
        };
        let is_authority = match self.0.basic_constraints() {
            Ok(Some(limits)) => limits.value.ca && limits.value.path_len_constraint.is_none_or(allows),
            // Version 1 has no extensions, so such a certificate can't say that it is a CA.
            Ok(None) => self.is_version_1(),
            Err(_) => false,
        };

        if may_sign && is_authority { self.check_key() } else { Err(CertificateDefect::NotAuthority) }
    }
}

pub(super) const fn is_known_to_go(extension: &ParsedExtension<'_>) -> bool {
    matches!(
        extension,
        ParsedExtension::KeyUsage(_)
            | ParsedExtension::BasicConstraints(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::NameConstraints(_)
            | ParsedExtension::CRLDistributionPoints(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::PolicyMappings(_)
            | ParsedExtension::PolicyConstraints(_)
            | ParsedExtension::InhibitAnyPolicy(_)
    )
}

/// The size of an RSA key that the TLS library refuses.
pub(super) fn bits_if_short_rsa_key(key: &SubjectPublicKeyInfo<'_>) -> Option<usize> {
    let Ok(PublicKey::RSA(key)) = key.parsed() else { return None };
    Some(key.modulus.iter().skip_while(|byte| **byte == 0).count() * 8).filter(|bits| *bits < MIN_RSA_BITS)
}

pub(super) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// A wildcard stands for exactly the first label.
fn matches_host(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, own))) => domain.eq_ignore_ascii_case(own),
        _ => pattern.eq_ignore_ascii_case(host),
    }
}
