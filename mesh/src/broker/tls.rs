//! The CA that `init` has created for a mesh's brokers.
//!
//! It travels with the credentials and settings of each program. A connection that has it requires TLS and
//! trusts no other CA, and no other connection trusts this CA.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_proto::choria::certificate::{CertificateFacts, certificates};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

/// The CA's certificate. As text, it is one word: the DER encoding in URL-safe base64.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerCa(Vec<u8>);

impl BrokerCa {
    pub(crate) fn from_pem(pem: &str) -> Option<Self> {
        certificates(pem).ok()?.into_iter().next().map(Self)
    }

    pub(crate) fn der(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn client_config(&self) -> Result<ClientConfig, rustls::Error> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_slice(&self.0))?;

        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        Ok(builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth())
    }
}

impl FromStr for BrokerCa {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let der = URL_SAFE_NO_PAD.decode(text.trim()).ok();
        let der = der.filter(|der| CertificateFacts::of(der).is_some_and(|facts| facts.is_authority));
        der.map(Self).ok_or("the certificate of the brokers' CA is incomplete or damaged: copy it again")
    }
}

impl fmt::Display for BrokerCa {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&URL_SAFE_NO_PAD.encode(&self.0))
    }
}

quartermaster_mesh_proto::as_string!(BrokerCa);
