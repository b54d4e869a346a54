//! What Go requires of each single certificate of a chain. Choria verifies with Go's `crypto/x509`, so these
//! checks copy its rules to predict whether a certificate will be refused.

use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::prelude::{X509Certificate, X509Version};

use super::names::{AlternativeName, subtrees};
use super::{ChainDefect, ChainRefusal, signature};
use crate::choria::authority::CertificateUse;
use crate::choria::broker_certificate::is_known_to_go;
use crate::choria::token::bounded_for_message;

/// A certificate that Go can't parse ends the handshake, even if no path needs it.
pub(super) fn check_readable(certificate: &X509Certificate<'_>) -> Result<(), ChainRefusal> {
    let mut name_parts =
        certificate.subject().iter_attributes().chain(certificate.issuer().iter_attributes());
    let constraints = certificate.name_constraints().ok().flatten();
    let mut bases =
        constraints.iter().flat_map(|found| subtrees(found.value)).filter_map(AlternativeName::of);

    let what = if certificate.raw_serial().first().is_some_and(|byte| *byte >= 0x80) {
        "a negative serial number"
    } else if certificate.extensions_map().is_err() {
        "a repeated extension"
    } else if !name_parts.all(|part| is_readable_text(part.attr_value())) {
        "an irregular encoding in its name or in that of its issuer"
    } else if !bases.all(|base| base.is_valid_constraint()) {
        "a malformed name constraint"
    } else if !signature::is_known_key(certificate.public_key()) {
        "a key other than plain RSA of at least 1024 bits, Ed25519 or a NIST curve"
    } else {
        return Ok(());
    };
    Err(ChainDefect::Unsupported(what.to_owned()).of(certificate))
}

fn is_readable_text(value: &Any<'_>) -> bool {
    let is_printable = |byte: &u8| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte);
    match value.tag() {
        Tag::PrintableString => value.data.iter().all(is_printable),
        Tag::Utf8String => std::str::from_utf8(value.data).is_ok(),
        Tag::Ia5String => value.data.is_ascii(),
        Tag::T61String | Tag::BmpString | Tag::NumericString => true,
        _ => false,
    }
}

pub(super) fn check_usable(
    certificate: &X509Certificate<'_>,
    usage: CertificateUse,
    now: i64,
) -> Result<(), ChainRefusal> {
    let start = certificate.validity().not_before.timestamp();
    let end = certificate.validity().not_after.timestamp();

    let defect = if let Some(what) = certificate.extensions().iter().find_map(unknown_critical) {
        ChainDefect::Unsupported(what)
    } else if let Some(missing) = missing_usage(certificate, usage) {
        ChainDefect::Usage(missing)
    } else if now > end {
        ChainDefect::Expired(end)
    } else if now < start {
        ChainDefect::NotYetValid(start)
    } else {
        return Ok(());
    };
    Err(defect.of(certificate))
}

/// Describes a critical extension that Go doesn't handle. Go must understand every name constraint, but only
/// one of the alternative names. `AlternativeName::of` is `None` for the kinds that it doesn't.
fn unknown_critical(extension: &X509Extension<'_>) -> Option<String> {
    if !extension.critical {
        return None;
    }

    let is_known = match extension.parsed_extension() {
        ParsedExtension::NameConstraints(constraints) => {
            let has_other_kind = subtrees(constraints).any(|base| AlternativeName::of(base).is_none());
            let what = "a critical name constraint other than DNS, IP, email and URI";
            return has_other_kind.then(|| what.to_owned());
        }
        ParsedExtension::SubjectAlternativeName(names) => {
            names.general_names.iter().any(|name| AlternativeName::of(name).is_some())
        }
        other => is_known_to_go(other),
    };
    (!is_known)
        .then(|| format!("the critical extension {}", bounded_for_message(&extension.oid.to_id_string())))
}

/// The name of the extended key usage that is lacking. A certificate without that extension allows every use.
fn missing_usage(certificate: &X509Certificate<'_>, usage: CertificateUse) -> Option<&'static str> {
    let listed = certificate.extended_key_usage().ok()??.value;
    let (is_listed, name) = match usage {
        CertificateUse::Client => (listed.client_auth, "clientAuth"),
        CertificateUse::Broker => (listed.server_auth, "serverAuth"),
    };
    (!is_listed && !listed.any).then_some(name)
}

/// `intermediates_below` is the number of CAs between this one and the leaf.
pub(super) fn check_authority(
    certificate: &X509Certificate<'_>,
    intermediates_below: usize,
    is_root: bool,
) -> Result<(), ChainRefusal> {
    // Certificates before version 3 have no extensions, so they can't say that they are a CA.
    let predates_extensions = is_root && certificate.version() != X509Version::V3;
    let is_authority = certificate.is_ca() || predates_extensions;
    let usage = certificate.key_usage().ok().flatten();
    let may_sign = usage.is_none_or(|usage| usage.value.flags == 0 || usage.value.key_cert_sign());
    if !is_authority || !may_sign {
        return Err(ChainDefect::NotAuthority.of(certificate));
    }

    let constraints = certificate.basic_constraints().ok().flatten();
    match constraints.and_then(|constraints| constraints.value.path_len_constraint) {
        Some(max_path_length)
            if usize::try_from(max_path_length)
                .is_ok_and(|max_path_length| intermediates_below > max_path_length) =>
        {
            Err(ChainDefect::PathLength(max_path_length).of(certificate))
        }
        _ => Ok(()),
    }
}
