//! Reads the name and the validity of certificates.

use x509_parser::prelude::{FromDer as _, X509Certificate};

/// `notBefore` and `notAfter` of a DER certificate in Unix seconds. `None` if the certificate can't be parsed.
pub fn validity(der: &[u8]) -> Option<(i64, i64)> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let validity = certificate.validity();
    Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// `notAfter` of each certificate in a PEM text, in Unix seconds.
pub fn expiry_dates(pem: &str) -> impl Iterator<Item = i64> {
    let blocks = x509_parser::pem::Pem::iter_from_buffer(pem.as_bytes()).map_while(Result::ok);
    blocks.filter_map(|block| Some(validity(&block.contents)?.1))
}

/// The common name of a DER certificate, which is a Choria server's identity. `None` unless there is exactly one.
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
