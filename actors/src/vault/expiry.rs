//! When the tokens and certificates expire with which an instance logs in.

use std::path::PathBuf;

use quartermaster_proto::choria::certificate;

use super::certificates::CA_CERTIFICATE;
use super::examine::tls_keys;
use super::{ClientTls, Security, VaultSettings, files};
use crate::model::OwnCredential;

#[derive(Debug, Clone, Copy)]
enum LoginKind {
    Token,
    /// It ends with the first of its certificates.
    Chain,
    /// A bundle may still contain the old CA next to the new one.
    Authorities,
}

#[derive(Debug, Clone)]
pub struct LoginFile {
    key: &'static str,
    path: PathBuf,
    kind: LoginKind,
}

impl LoginFile {
    pub const fn token(key: &'static str, path: PathBuf) -> Self {
        Self { key, path, kind: LoginKind::Token }
    }

    pub fn all(settings: &VaultSettings) -> Vec<Self> {
        let (ClientTls { certificate, ca, .. }, [certificate_key, _, ca_key]) =
            (settings.client_tls(), tls_keys(settings));
        let token = match &settings.security {
            Security::Choria { token_file, .. } => {
                Some(Self::token("plugin.security.choria.token_file", token_file.clone()))
            }
            Security::Insecure | Security::File { .. } => None,
        };
        let certificate = certificate.map(|path| Self { key: certificate_key, path, kind: LoginKind::Chain });
        let ca = ca.map(|path| Self { key: ca_key, path, kind: LoginKind::Authorities });
        let signer = settings.certificates.as_ref().and_then(|certificates| certificates.ca.as_ref());
        let signer = signer.map(|ca| Self {
            key: CA_CERTIFICATE,
            path: ca.certificate.clone(),
            kind: LoginKind::Chain,
        });
        [token, certificate, ca, signer].into_iter().flatten().collect()
    }

    /// `None` if it never expires, or can't be read. The login that uses it reports the latter.
    pub fn read(&self) -> Option<OwnCredential> {
        let (_, text) = files::read(self.key, &self.path).ok()?;
        let expires = match self.kind {
            LoginKind::Token => {
                let claims = files::parse_token(self.key)(&text, &self.path).ok()?.claims.standard;
                claims.exp.into_iter().chain(claims.issexp).min()
            }
            LoginKind::Chain => certificate::expiry_dates(&text).min(),
            LoginKind::Authorities => certificate::expiry_dates(&text).max(),
        };
        Some(OwnCredential { key: self.key.to_owned(), expires: expires? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_ends_first_and_bundle_last() {
        let certificate = |year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [certificate(2040), certificate(2030)].concat()).unwrap();
        let expires =
            |kind| LoginFile { key: "file", path: file.path().to_owned(), kind }.read().unwrap().expires;
        assert_eq!([LoginKind::Chain, LoginKind::Authorities].map(expires), [1_893_456_000, 2_208_988_800]);
    }
}
