//! Builds the TLS client configuration from the current files.

use std::path::Path;
use std::sync::Arc;

use quartermaster_runtime::tls::Unverified;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use super::{ClientTls, VaultError, files};

/// Builds a configuration for TLS 1.2 or newer. Uses the client certificate if there is one. If `verify` is false, accepts any
/// server certificate.
pub(super) fn client_config(tls: &ClientTls, verify: bool) -> Result<Arc<ClientConfig>, VaultError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(VaultError::Tls)?;
    let builder = if verify {
        let ca = tls.ca.as_deref().ok_or(VaultError::NotConfigured { what: "CA of the broker" })?;
        builder.with_root_certificates(roots(ca)?)
    } else {
        builder.dangerous().with_custom_certificate_verifier(Arc::new(Unverified::new(provider)))
    };
    match (&tls.certificate, &tls.key) {
        (Some(certificate), Some(key)) => builder
            .with_client_auth_cert(chain("client certificate", certificate)?, private_key(key)?)
            .map(Arc::new)
            .map_err(VaultError::Tls),
        (None, None) => Ok(Arc::new(builder.with_no_client_auth())),
        (Some(_), None) => Err(VaultError::NotConfigured { what: "private key of the client certificate" }),
        (None, Some(_)) => Err(VaultError::NotConfigured { what: "client certificate for the private key" }),
    }
}

/// Reads CA certificates from a file.
pub(super) fn roots(path: &Path) -> Result<RootCertStore, VaultError> {
    let mut roots = RootCertStore::empty();
    for certificate in chain("CA", path)? {
        roots.add(certificate).map_err(VaultError::Tls)?;
    }
    Ok(roots)
}

pub(super) fn chain(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, VaultError> {
    let (_, text) = files::read(what, path)?;
    let unusable = |why| VaultError::TlsFile { what, path: path.to_owned(), why };
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let found = found.map_err(|_| unusable("it contains an invalid PEM block"))?;
    if found.is_empty() { Err(unusable("it does not contain a certificate")) } else { Ok(found) }
}

pub(super) fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, VaultError> {
    let what = "private key";
    let (_, text) = files::read(what, path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| VaultError::TlsFile {
        what,
        path: path.to_owned(),
        why: "it does not contain a PEM private key",
    })
}
