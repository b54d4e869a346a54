//! Builds the TLS configuration for a connection to the broker. `broker` requests it through the vault for each
//! connect.
//!
//! The files are read each time, so a reconnect uses a renewed certificate. Certificates are verified (`verifier.rs`)
//! and offered as go-choria does it, so that the files of an existing Choria client work unchanged.

use std::path::Path;
use std::sync::Arc;

use quartermaster_common::tls::certified_key;
use quartermaster_proto::choria::broker_certificate::PeerCertificate;
use quartermaster_proto::choria::certificate::{armour, certificates};
use quartermaster_proto::choria::pem::{self, Block};
use rustls::client::ResolvesClientCert;
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};

use super::verifier::{BrokerTrust, BrokerVerifier};
use super::{TlsMode, VaultError, files};
use crate::vault::settings::VaultSettings;

/// Builds a configuration for TLS 1.2 or newer. Uses the client certificate if there is one.
pub(super) fn client_config(settings: &VaultSettings) -> Result<Arc<ClientConfig>, VaultError> {
    let tls = settings.client_tls();
    // Without `trust`, the broker's certificate is not verified.
    let trust = if settings.tls == TlsMode::Verify {
        let ca = tls.ca.as_deref().ok_or(VaultError::NotConfigured { what: "CA of the broker" })?;
        Some(BrokerTrust::new(read_chain("CA", ca)?, settings.legacy_names.clone()))
    } else {
        None
    };

    // The verifier of rustls is replaced by one that accepts the same certificates as Choria does.
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(VaultError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(BrokerVerifier::new(provider, trust)));

    match (&tls.certificate, &tls.key) {
        (Some(certificate), Some(key)) => {
            let own_chain = read_chain("client certificate", certificate)?;
            let own = certified_key(own_chain, read_private_key(key)?.der()).map_err(|source| {
                VaultError::KeyPair { certificate: certificate.clone(), key: key.clone(), source }
            })?;

            let resolver = OwnCertificate(Arc::new(own));
            Ok(Arc::new(builder.with_client_cert_resolver(Arc::new(resolver))))
        }
        (None, None) => Ok(Arc::new(builder.with_no_client_auth())),
        (Some(_), None) => Err(VaultError::NotConfigured { what: "private key of the client certificate" }),
        (None, Some(_)) => Err(VaultError::NotConfigured { what: "client certificate for the private key" }),
    }
}

/// The public part of the files for TLS, in PEM. The instance reports their fingerprints during a key rotation.
pub(crate) struct TlsCertificates {
    /// The CAs that we trust. `None` if no CA file is configured.
    pub roots: Option<String>,
    /// Our client certificate, with its chain. `None` if none is configured.
    pub own: Option<String>,
}

impl TlsCertificates {
    pub(super) fn read(settings: &VaultSettings) -> Result<Self, VaultError> {
        let files = settings.client_tls();
        let read = |what, path: &Path| -> Result<String, VaultError> {
            Ok(read_chain(what, path)?.iter().map(|der| armour(der)).collect())
        };

        Ok(Self {
            roots: files.ca.map(|path| read("CA", &path)).transpose()?,
            own: files.certificate.map(|path| read("client certificate", &path)).transpose()?,
        })
    }
}

/// Our client certificate. As in Go, it is only sent if the broker accepts one of its issuers, because a
/// broker that needs no certificate would still refuse a foreign one.
#[derive(Debug)]
struct OwnCertificate(Arc<CertifiedKey>);

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, issuers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let mut chain = self.0.cert.iter().filter_map(|der| PeerCertificate::parse(der));
        let is_accepted = issuers.is_empty() || chain.any(|one| issuers.contains(&one.raw_issuer()));
        is_accepted.then(|| Arc::clone(&self.0))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The certificates of a file, in DER. `what` describes the file in error messages.
pub(super) fn read_chain(what: &'static str, path: &Path) -> Result<Vec<Vec<u8>>, VaultError> {
    let (_, text) = files::read(what, path)?;
    parse_chain(what)(&text, path)
}

pub(super) fn parse_chain(what: &'static str) -> impl Fn(&str, &Path) -> Result<Vec<Vec<u8>>, VaultError> {
    move |text, path| {
        certificates(text).map_err(|source| VaultError::TlsFile { what, path: path.to_owned(), source })
    }
}

pub(super) fn read_private_key(path: &Path) -> Result<Block, VaultError> {
    let what = "private key";
    let (_, text) = files::read(what, path)?;
    pem::private_key(&text).map_err(|source| VaultError::TlsFile { what, path: path.to_owned(), source })
}
