//! Fuzz targets for certificate requests.

use ed25519_dalek::{Signer as _, SigningKey};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;

use super::assert_printable;
use crate::choria::csr::{CsrPolicy, check};
use crate::choria::identity::Identity;
use crate::choria::pem;

/// The AlgorithmIdentifier of Ed25519 as DER.
const ED25519: [u8; 7] = [0x30, 5, 6, 3, 0x2b, 0x65, 0x70];
/// The server that sends all requests.
const NAME: &str = "web1.example.net";

/// Accepted requests stay the same when checked again.
pub fn signing_requests(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let Ok(identity) = Identity::parse(NAME) else { return };
    let policy = CsrPolicy::default();

    match check(text, &identity, &policy) {
        Ok(checked) => assert_eq!(check(&checked.csr, &identity, &policy).as_ref(), Ok(&checked)),
        Err(error) => assert_printable(&error),
    }
}

/// An accepted request with a valid signature only contains the server's own name, also when parsed by
/// another library. The first byte of the input is the length of the subject; subject and attributes follow.
pub(crate) fn signed_names(bytes: &[u8]) {
    let Some((length, rest)) = bytes.split_first() else { return };
    let Some((subject, attributes)) = rest.split_at_checked(usize::from(*length)) else { return };

    // The fuzzer can't guess a signature, so its bytes are put into a request that we sign. In DER, 0x30 is a
    // sequence, 3 a bit string, and `[2, 1, 0]` the version.
    let key = SigningKey::from_bytes(&[7; 32]);
    let public = der(0x30, &[&ED25519, &der(3, &[&[0], key.verifying_key().as_bytes()])]);
    let info = der(0x30, &[&[2, 1, 0], subject, &public, attributes]);
    let signature = der(3, &[&[0], &key.sign(&info).to_bytes()]);
    let request = der(0x30, &[&info, &ED25519, &signature]);
    let text = pem::write_block("CERTIFICATE REQUEST", &[], &request);
    signing_requests(text.as_bytes());

    let Ok(identity) = Identity::parse(NAME) else { return };
    let Ok(checked) = check(&text, &identity, &CsrPolicy::default()) else { return };
    assert!(checked.names.iter().all(|name| name.eq_ignore_ascii_case(NAME)), "{checked:?}");

    let Ok((_, request)) = X509CertificationRequest::from_der(&request) else { unreachable!("it was read") };
    let info = &request.certification_request_info;
    assert_eq!(info.subject.to_string(), format!("CN={NAME}"));
    for attribute in info.iter_attributes() {
        let ParsedCriAttribute::ExtensionRequest(requested) = attribute.parsed_attribute() else {
            unreachable!("an attribute that is not an extension: {attribute:?}")
        };
        for extension in &requested.extensions {
            let is_own = match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().all(
                    |name| matches!(name, GeneralName::DNSName(name) if name.eq_ignore_ascii_case(NAME)),
                ),
                _ => false,
            };
            assert!(is_own, "{extension:?}");
        }
    }
}

fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = content.len().to_be_bytes();
    let length: Vec<u8> = length.into_iter().skip_while(|byte| *byte == 0).collect();

    let mut element = vec![tag];
    if content.len() >= 0x80 {
        element.extend(u8::try_from(length.len()).map(|bytes| 0x80 | bytes));
    }
    // The length of empty content is encoded as a zero byte.
    element.extend(if length.is_empty() { vec![0] } else { length });
    element.extend(content);

    element
}
