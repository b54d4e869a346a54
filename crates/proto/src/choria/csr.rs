//! Checks the certificate requests (PKCS#10) of servers.
//!
//! A certificate authority may parse a request differently from this module: OpenSSL finds PEM blocks where other
//! parsers see a comment, and many authorities copy all requested extensions. Therefore a request may only contain a
//! common name and alternative names that the configuration allows. The authority gets exactly the bytes that were
//! checked here, in a new PEM block.

use std::net::{Ipv4Addr, Ipv6Addr};

use regex::{Regex, RegexBuilder};
use x509_parser::asn1_rs::{FromDer as _, Oid};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::OID_PKCS1_RSAENCRYPTION;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::broker_certificate::bits_if_short_rsa_key;
use super::identity::Identity;
use super::pem;
use super::token::bounded_for_message;

/// Maximum length of a request, in bytes.
// limit: a message from a server: {bytes} for a certificate request
pub const MAX_CSR: usize = 64 * 1024;
/// Placeholder for the server's identity in [`CsrPolicy::names`].
pub const IDENTITY: &str = "${identity}";
/// Memory limit for one compiled pattern, in bytes.
// limit: `cert_deny_list`: {bytes} for each compiled pattern
const MAX_PATTERN_MEMORY: usize = 1 << 20;
/// OID of the common name (2.5.4.3), as DER content.
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
/// OID of the attribute with requested extensions (1.2.840.113549.1.9.14), as DER content.
const EXTENSION_REQUEST: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x0e];
/// OID of the extension with alternative names (2.5.29.17), as DER content.
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 0x11];
/// Maximum nesting of a request. Alternative names are at level seven.
const MAX_DEPTH: usize = 16;

// DER tags.
const BOOLEAN: u8 = 0x01;
const OCTET_STRING: u8 = 0x04;
const OBJECT_ID: u8 = 0x06;
const UTF8_STRING: u8 = 0x0c;
const PRINTABLE_STRING: u8 = 0x13;
const IA5_STRING: u8 = 0x16;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const ATTRIBUTES: u8 = 0xa0;
// Allowed types of alternative names.
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

/// What certificate requests may contain.
#[derive(Debug, Clone, Default)]
pub struct CsrPolicy {
    /// Refuses matching names, even if `names` allows them (`cert_deny_list`). Compiled with
    /// [`deny_pattern`].
    pub deny: Vec<Regex>,
    /// Names and addresses that are allowed besides the server's identity (`csr_names`).
    pub names: Vec<String>,
}

/// A request that passed every check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedCsr {
    /// The request as PEM, encoded from the bytes that were checked.
    pub csr: String,
    /// The request's public key in the format of Choria servers: PKCS#1 in a PEM block `PUBLIC KEY`.
    pub public_key: String,
    /// The common name, followed by the alternative names.
    pub names: Vec<String>,
    /// The digest of the same key. A machine signs it with its SSH host key to show that the request is its
    /// own.
    pub fresh: super::attestation::FreshKey,
}

/// Why a request was refused. Names in messages are escaped and shortened.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CsrError {
    #[error("the CSR has {bytes} bytes, but the maximum is {MAX_CSR}")]
    TooLong { bytes: usize },
    /// The text is not exactly one PEM block.
    #[error("the CSR is not a single PEM block of type `CERTIFICATE REQUEST`")]
    Pem,
    /// The block doesn't contain a request.
    #[error("the CSR is not a valid PKCS#10 request")]
    Der,
    /// The request isn't signed with its own key, so the sender hasn't proven that it owns the key.
    #[error("the CSR is not signed with its own key")]
    ProofOfPossession,
    #[error("the CSR's RSA key has {bits} bits, but at least 2048 are required")]
    ShortKey { bits: usize },
    #[error("the CSR uses an unsupported key or signature algorithm")]
    Algorithm,
    /// The subject is not exactly one common name.
    #[error("the CSR's subject must be CN=<identity> and nothing else, but is `{subject}`")]
    Subject { subject: String },
    /// The common name belongs to another server.
    #[error("common name {cn} does not match identity {identity}")]
    CommonName { cn: String, identity: Identity },
    /// A name matches the deny list.
    #[error("{name} matches denied certificate pattern {pattern}")]
    Denied { name: String, pattern: String },
    /// An alternative name is not allowed.
    #[error(
        "the CSR requests the name {name}, but servers may only request their own name; add the name to \
         `csr_names` to allow it"
    )]
    Name { name: String },
    /// An alternative name is neither a DNS name nor an address.
    #[error("the CSR requests a subject alternative name that is neither a DNS name nor an IP address")]
    NameKind,
    /// It contains an attribute or extension other than alternative names.
    #[error("the CSR requests {what}, but servers may only request subject alternative names")]
    Extension {
        /// The attribute or extension, and its OID.
        what: String,
    },
}

/// A pattern of the deny list is not a valid regular expression.
#[derive(Debug, thiserror::Error)]
#[error("deny list pattern `{pattern}` is not a valid regular expression")]
pub struct DenyPatternError {
    /// Escaped and shortened.
    pub pattern: String,
    pub source: regex::Error,
}

/// Compiles a pattern of `cert_deny_list` like the Choria Provisioner: not anchored, ignoring case, and
/// without the optional slashes around it.
pub fn deny_pattern(pattern: &str) -> Result<Regex, DenyPatternError> {
    let bare = pattern.strip_prefix('/').and_then(|rest| rest.strip_suffix('/')).unwrap_or(pattern);
    RegexBuilder::new(bare)
        .case_insensitive(true)
        .size_limit(MAX_PATTERN_MEMORY)
        .build()
        .map_err(|source| DenyPatternError { pattern: bounded_for_message(pattern), source })
}

/// Checks a server's certificate request and encodes it again.
///
/// # Errors
/// The first problem found.
pub fn check(text: &str, identity: &Identity, policy: &CsrPolicy) -> Result<CheckedCsr, CsrError> {
    let block = only_block(text)?;
    check_encoding(block.der(), 0)?;
    let (_, request) = X509CertificationRequest::from_der(block.der()).map_err(|_| CsrError::Der)?;
    let info = &request.certification_request_info;

    if let Some(bits) = bits_if_short_rsa_key(&info.subject_pki) {
        return Err(CsrError::ShortKey { bits });
    }
    request.verify_signature().map_err(|error| match error {
        X509Error::SignatureUnsupportedAlgorithm => CsrError::Algorithm,
        _ => CsrError::ProofOfPossession,
    })?;

    // The names are read with the strict parser below, which refuses whatever it doesn't understand.
    let [request_parts] = exact_elements(block.der())?;
    let [info_parts, _algorithm, _signature] = exact_elements(request_parts.content_if_tagged(SEQUENCE)?)?;
    let [_version, subject, _key, attributes] = exact_elements(info_parts.content_if_tagged(SEQUENCE)?)?;
    let cn = common_name(&subject)
        .ok_or_else(|| CsrError::Subject { subject: bounded_for_message(&info.subject.to_string()) })?;
    if cn != identity.as_str() {
        return Err(CsrError::CommonName { cn: bounded_for_message(&cn), identity: identity.clone() });
    }

    let mut names = vec![cn];
    names.extend(alternative_names(attributes.content_if_tagged(ATTRIBUTES)?)?);
    for name in &names {
        policy.check_name(name, identity)?;
    }

    Ok(CheckedCsr {
        csr: pem::write_block("CERTIFICATE REQUEST", &[], block.der()).to_string(),
        public_key: public_key(&info.subject_pki),
        fresh: super::attestation::FreshKey::of_der(info.subject_pki.raw),
        names,
    })
}

impl CsrPolicy {
    fn check_name(&self, name: &str, identity: &Identity) -> Result<(), CsrError> {
        if let Some(pattern) = self.deny.iter().find(|pattern| pattern.is_match(name)) {
            return Err(CsrError::Denied {
                name: bounded_for_message(name),
                pattern: bounded_for_message(pattern.as_str()),
            });
        }

        let is_same_name = |allowed: &str| allowed.eq_ignore_ascii_case(name);
        let is_listed_name = |allowed: &String| is_same_name(&allowed.replace(IDENTITY, identity.as_str()));
        if is_same_name(identity.as_str()) || self.names.iter().any(is_listed_name) {
            Ok(())
        } else {
            Err(CsrError::Name { name: bounded_for_message(name) })
        }
    }
}

/// Returns the PEM block if the text contains nothing else except surrounding white space.
fn only_block(text: &str) -> Result<pem::Block, CsrError> {
    if text.len() > MAX_CSR {
        return Err(CsrError::TooLong { bytes: text.len() });
    }

    let text = text.trim();
    let block = pem::first_block(text).map_err(|_| CsrError::Pem)?;
    let is_request = matches!(block.label(), "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST");

    // A single block has four groups of dashes: two in the BEGIN line and two in the END line.
    let is_alone = text.starts_with("-----") && text.ends_with("-----") && text.matches("-----").count() == 4;
    if is_request && is_alone { Ok(block) } else { Err(CsrError::Pem) }
}

/// Returns the common name if the subject has no other attributes. Other attributes can grant rights, for
/// example `O=system:masters` in Kubernetes.
fn common_name(subject: &Element<'_>) -> Option<String> {
    let [set] = exact_elements(subject.content_if_tagged(SEQUENCE).ok()?).ok()?;
    let [attribute] = exact_elements(set.content_if_tagged(SET).ok()?).ok()?;
    let [kind, value] = exact_elements(attribute.content_if_tagged(SEQUENCE).ok()?).ok()?;
    let is_text = matches!(value.tag, UTF8_STRING | PRINTABLE_STRING | IA5_STRING);
    (is_text && kind.content == COMMON_NAME)
        .then(|| std::str::from_utf8(value.content).ok().map(str::to_owned))?
}

/// Returns the requested alternative names. Anything not understood here is an error, because other parsers
/// may not skip it.
fn alternative_names(attributes: &[u8]) -> Result<Vec<String>, CsrError> {
    let mut names = Vec::new();
    for attribute in elements(attributes)? {
        let [number, values] = exact_elements(attribute.content_if_tagged(SEQUENCE)?)?;
        if number.content != EXTENSION_REQUEST {
            return Err(not_allowed("attribute", &number));
        }
        for list in elements(values.content_if_tagged(SET)?)? {
            for extension in elements(list.content_if_tagged(SEQUENCE)?)? {
                names.extend(names_of(&extension)?);
            }
        }
    }

    Ok(names)
}

fn names_of(extension: &Element<'_>) -> Result<Vec<String>, CsrError> {
    let parts = elements(extension.content_if_tagged(SEQUENCE)?)?;
    let value = match parts.as_slice() {
        [number, ..] if number.content != ALTERNATIVE_NAMES => return Err(not_allowed("extension", number)),
        [_, value] => value,
        [_, critical, value] if critical.tag == BOOLEAN => value,
        _ => return Err(CsrError::Der),
    };

    let list = value.content_if_tagged(OCTET_STRING)?;
    check_encoding(list, 0)?;
    let [list] = exact_elements(list)?;
    elements(list.content_if_tagged(SEQUENCE)?)?.iter().map(name_text).collect()
}

fn name_text(name: &Element<'_>) -> Result<String, CsrError> {
    match name.tag {
        DNS_NAME => std::str::from_utf8(name.content).map(ToOwned::to_owned).map_err(|_| CsrError::Der),
        IP_ADDRESS => {
            let v4 = <[u8; 4]>::try_from(name.content).map(|bytes| Ipv4Addr::from(bytes).to_string());
            let v6 = || <[u8; 16]>::try_from(name.content).map(|bytes| Ipv6Addr::from(bytes).to_string());
            v4.or_else(|_| v6()).map_err(|_| CsrError::Der)
        }
        _ => Err(CsrError::NameKind),
    }
}

struct Element<'a> {
    tag: u8,
    content: &'a [u8],
}

impl<'a> Element<'a> {
    fn content_if_tagged(&self, tag: u8) -> Result<&'a [u8], CsrError> {
        if self.tag == tag { Ok(self.content) } else { Err(CsrError::Der) }
    }
}

/// Splits off the first element. Only the DER encoding of its length is accepted, because parsers read other
/// encodings differently.
fn split_element(der: &[u8]) -> Option<(Element<'_>, &[u8])> {
    let (&[tag, short], rest) = der.split_first_chunk()?;

    // A byte below 0x80 is the length itself. Otherwise its low bits count the bytes of the length, and DER
    // demands as few as possible.
    let (length, rest) = if short < 0x80 {
        (usize::from(short), rest)
    } else {
        let (bytes, rest) = rest.split_at_checked(usize::from(short & 0x7f))?;
        let is_shortest = match bytes {
            [only] => *only >= 0x80,
            [first, _] | [first, _, _] => *first > 0,
            _ => false,
        };
        (is_shortest.then(|| bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))?, rest)
    };

    let (content, rest) = rest.split_at_checked(length)?;
    Some((Element { tag, content }, rest))
}

/// Splits `der` into elements. No bytes may be left over.
fn elements(der: &[u8]) -> Result<Vec<Element<'_>>, CsrError> {
    let mut found = Vec::new();
    let mut rest = der;
    while !rest.is_empty() {
        let (element, after) = split_element(rest).ok_or(CsrError::Der)?;
        found.push(element);
        rest = after;
    }

    Ok(found)
}

fn exact_elements<const N: usize>(der: &[u8]) -> Result<[Element<'_>; N], CsrError> {
    elements(der)?.try_into().map_err(|_| CsrError::Der)
}

/// Refuses encodings that are valid BER but not DER, at every level: constructed strings, multi-byte tags,
/// and indefinite or padded lengths.
fn check_encoding(der: &[u8], depth: usize) -> Result<(), CsrError> {
    for element in elements(der)? {
        // A tag has two bits for its class, one for "constructed" and five for its number, where 0x1f
        // announces further bytes. Tag 0 ends an indefinite length.
        let (is_universal, has_parts, number) =
            (element.tag & 0xc0 == 0, element.tag & 0x20 != 0, element.tag & 0x1f);
        let is_collection = matches!(element.tag, SEQUENCE | SET);

        if number == 0x1f
            || element.tag == 0
            || is_universal && has_parts != is_collection
            || depth == MAX_DEPTH
        {
            return Err(CsrError::Der);
        }

        if has_parts {
            check_encoding(element.content, depth + 1)?;
        }
    }
    Ok(())
}

fn not_allowed(kind: &str, number: &Element<'_>) -> CsrError {
    let number = (number.tag == OBJECT_ID).then(|| Oid::new(number.content.into()).to_id_string());
    CsrError::Extension { what: format!("the {kind} {}", number.unwrap_or_default()) }
}

fn public_key(key: &SubjectPublicKeyInfo<'_>) -> String {
    let is_rsa = key.algorithm.algorithm == OID_PKCS1_RSAENCRYPTION;
    let der = if is_rsa { key.subject_public_key.data.as_ref() } else { key.raw };
    pem::write_block("PUBLIC KEY", &[], der).to_string()
}
