//! Reads certificates, and follows them to their authorities.

use std::ops::Range;

use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::pem::{Block, PemError, all_blocks, find_block, write_block};
use super::trust::signature::has_signed;

/// The label of a certificate's PEM block.
pub const CERTIFICATE: &str = "CERTIFICATE";
/// Maximum number of certificates in a chain, without its root.
const MAX_CHAIN: usize = 8;

/// The decoded contents of the PEM blocks with this label.
pub fn blocks(pem: &str, label: &str) -> Vec<Vec<u8>> {
    let all = all_blocks(pem).filter_map(|(_, block)| block.ok());
    all.filter(|block| block.label() == label).map(|block| block.der().to_vec()).collect()
}

/// The valid certificates of a PEM text. Others are skipped, as in Go.
///
/// # Errors
/// The text has no valid certificate.
pub fn certificates(pem: &str) -> Result<Vec<Vec<u8>>, PemError> {
    let mut found = blocks(pem, CERTIFICATE);
    found.retain(|der| parse(der).is_some());
    if found.is_empty() {
        let (line, _) = find_block(pem, "certificate", |label| label == CERTIFICATE)?;
        return Err(PemError::Damaged { line });
    }

    Ok(found)
}

/// The first damaged block of a PEM text.
pub fn first_damaged(pem: &str) -> Option<PemError> {
    let is_damaged = |block: &Block| block.label() == CERTIFICATE && parse(block.der()).is_none();
    let damaged = all_blocks(pem).find(|(_, block)| block.as_ref().map_or(true, is_damaged));
    damaged.map(|(line, _)| PemError::Damaged { line })
}

/// The name of the authority that has signed the first certificate, and the ID of its key, which may be
/// empty.
pub fn signer(pem: &str) -> Option<(String, Vec<u8>)> {
    let der = blocks(pem, CERTIFICATE).into_iter().next()?;
    let certificate = parse(&der)?;

    let key_id = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0.to_vec()),
        _ => None,
    });
    Some((certificate.issuer().to_string(), key_id.unwrap_or_default()))
}

/// A DER certificate in PEM.
pub fn armour(der: &[u8]) -> String {
    write_block(CERTIFICATE, &[], der).to_string()
}

pub(super) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// The first certificate, followed by its issuers in order. A bundle may have others.
pub(crate) fn chain_of_first(mut rest: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let (mut chain, mut next) = (Vec::new(), (!rest.is_empty()).then_some(0));
    while let Some(index) = next {
        let der = rest.remove(index);
        // A certificate that names itself as its issuer is a root, and ends the chain.
        let certificate =
            parse(&der).filter(|certificate| certificate.subject().as_raw() != certificate.issuer().as_raw());
        next = certificate.and_then(|certificate| issuer_position(&certificate, &rest));
        chain.push(der);
    }

    chain
}

/// A bundle may still have the certificate from before a CA was renewed, so the one that lasts longest
/// counts.
fn issuer_position(certificate: &X509Certificate<'_>, bundle: &[Vec<u8>]) -> Option<usize> {
    let parsed = bundle.iter().enumerate().filter_map(|(index, der)| Some((index, parse(der)?)));
    let issuers: Vec<_> = parsed.filter(|(_, issuer)| has_signed(issuer, certificate)).collect();
    let (_, first) = issuers.first()?;

    // A cross-signed certificate of the same CA has another issuer, and is no renewal. `rev` lets the earlier
    // one in the bundle win a tie.
    let versions = issuers.iter().filter(|(_, issuer)| issuer.issuer().as_raw() == first.issuer().as_raw());
    versions.rev().max_by_key(|(_, issuer)| issuer.validity().not_after.timestamp()).map(|(index, _)| *index)
}

/// The certificates that aren't roots, in PEM.
pub fn intermediates(chain: &[Vec<u8>]) -> String {
    let is_root = |der: &[u8]| {
        parse(der).is_some_and(|certificate| certificate.subject().as_raw() == certificate.issuer().as_raw())
    };
    chain.iter().filter(|der| !is_root(der)).map(|der| armour(der)).collect()
}

/// The public key of a PEM certificate request, as `SubjectPublicKeyInfo`.
pub(crate) fn request_key(csr: &str) -> Option<Vec<u8>> {
    let der = blocks(csr, "CERTIFICATE REQUEST").into_iter().next()?;
    let (_, request) = X509CertificationRequest::from_der(&der).ok()?;
    Some(request.certification_request_info.subject_pki.raw.to_vec())
}

/// Whether the first certificate of `chain` is one of `roots`, or leads to one through the others. No issuer
/// may have expired at `now`, in Unix seconds; other dates are not checked.
///
/// It finds mistakes, and is not for decisions on access: a signature of an unknown kind counts as good.
/// [`super::trust::verify`] says whether Choria accepts the certificate.
pub fn chains_to_root(chain: &[Vec<u8>], roots: &[Vec<u8>], now: i64) -> bool {
    let [chain, roots] =
        [chain, roots].map(|all| all.iter().filter_map(|der| parse(der)).collect::<Vec<_>>());

    let has_signed = |issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>| {
        issuer.validity().not_after.timestamp() >= now && has_signed(issuer, certificate)
    };
    let issuer_of = |certificate: &&X509Certificate<'_>| {
        chain.iter().skip(1).find(|issuer| has_signed(issuer, certificate))
    };
    let is_trusted = |certificate: &X509Certificate<'_>| {
        roots.iter().any(|root| root.as_raw() == certificate.as_raw() || has_signed(root, certificate))
    };

    let mut next = chain.first();
    for _ in 0..MAX_CHAIN {
        match next {
            Some(certificate) if is_trusted(certificate) => return true,
            Some(certificate) => next = issuer_of(&certificate),
            None => break,
        }
    }
    false
}

/// Unix seconds as a date for messages.
pub(crate) fn date(seconds: i64) -> String {
    crate::date::try_rfc3339(seconds).unwrap_or_default()
}

/// What a certificate says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFacts {
    /// Hexadecimal, as OpenSSL prints it.
    pub serial: String,
    pub subject: String,
    pub common_name: Option<String>,
    /// Its alternative names.
    pub names: Vec<String>,
    /// As `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// Unix seconds.
    pub validity: Range<i64>,
    pub is_authority: bool,
    pub is_for_clients: bool,
    /// A TLS server, such as a broker, may use it.
    pub is_for_brokers: bool,
}

impl CertificateFacts {
    pub fn of(der: &[u8]) -> Option<Self> {
        let certificate = parse(der)?;
        let usage = certificate.extended_key_usage().ok()?.map(|usage| usage.value);
        let names =
            certificate.subject_alternative_name().ok()?.map(|names| names.value.general_names.as_slice());
        let name = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(name) => (*name).to_owned(),
            other => other.to_string(),
        };

        Some(Self {
            serial: format!("{:X}", certificate.serial),
            subject: certificate.subject().to_string(),
            common_name: common_name(der),
            names: names.unwrap_or_default().iter().map(name).collect(),
            public_key: certificate.public_key().raw.to_vec(),
            validity: certificate.validity().not_before.timestamp()
                ..certificate.validity().not_after.timestamp(),
            is_authority: certificate.is_ca(),
            is_for_clients: usage.is_none_or(|usage| usage.any || usage.client_auth),
            is_for_brokers: usage.is_none_or(|usage| usage.any || usage.server_auth),
        })
    }

    /// The first certificate of a PEM text.
    pub fn first(pem: &str) -> Option<Self> {
        Self::of(blocks(pem, CERTIFICATE).first()?)
    }

    /// Whether Choria accepts it for a caller of this name.
    pub fn has_name(&self, name: &str) -> bool {
        self.common_name.as_deref() == Some(name) || self.names.iter().any(|own| own == name)
    }
}

/// The host names and IP addresses among the alternative names of a DER certificate.
pub fn hosts(der: &[u8]) -> Vec<String> {
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(std::net::IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(Into::into))
                .ok()
                .map(|address| address.to_string())
        }
        _ => None,
    };

    let Some(certificate) = parse(der) else { return Vec::new() };
    let extension = certificate.subject_alternative_name().ok().flatten();
    extension.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect()
}

/// `notBefore` and `notAfter` of a DER certificate in Unix seconds. `None` if the certificate can't be
/// parsed.
pub fn validity(der: &[u8]) -> Option<(i64, i64)> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let validity = certificate.validity();
    Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// `notAfter` of each certificate in a PEM text, in Unix seconds.
pub fn expiry_dates(pem: &str) -> impl Iterator<Item = i64> {
    blocks(pem, CERTIFICATE).into_iter().filter_map(|der| Some(validity(&der)?.1))
}

/// The common name of a DER certificate, which is a Choria server's identity. `None` unless there is exactly
/// one.
pub fn common_name(der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let mut names = certificate.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?;
    names.next().is_none().then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validity_is_read_from_the_certificate() {
        let pem = include_bytes!("../../tests/vectors/v1-x509.provisioner.pem");
        let (_, block) = x509_parser::pem::parse_x509_pem(pem).unwrap();
        assert_eq!(validity(&block.contents), Some((1_795_976_657, 1_798_568_657)));
        assert_eq!(validity(b"no certificate"), None);
    }
}
