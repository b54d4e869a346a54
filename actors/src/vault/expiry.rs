//! Reads when an instance's own tokens and certificates expire, so that operators can be warned in time.
//! These are the files with which it logs in to the broker, and the local CA that signs for servers.

use std::path::PathBuf;

use quartermaster_proto::choria::certificate;

use super::certificates::CA_CERTIFICATE;
use super::examine::{TRUSTED_CA, tls_keys};
use super::{ClientTls, Security, files};
use crate::model::{OwnCredential, VAULT_CA};
use crate::vault::settings::VaultSettings;

#[derive(Debug, Clone, Copy)]
enum LoginKind {
    Token,
    /// A chain expires as soon as one of its certificates does.
    Chain,
    /// A bundle of CAs expires with the last of them, because it may still have the old CA next to the new
    /// one.
    Authorities,
}

#[derive(Debug, Clone)]
pub struct LoginFile {
    /// The setting that names the file.
    key: &'static str,
    path: PathBuf,
    kind: LoginKind,
}

impl VaultSettings {
    pub fn login_files(&self) -> Vec<LoginFile> {
        let ClientTls { certificate, ca, .. } = self.client_tls();
        let [certificate_key, _, ca_key] = tls_keys(self);

        let mut all = Vec::new();
        if let Security::Choria { token_file, .. } = &self.security {
            all.push(LoginFile::token("plugin.security.choria.token_file", token_file.clone()));
        }
        if let Some(path) = certificate {
            all.push(LoginFile { key: certificate_key, path, kind: LoginKind::Chain });
        }
        if let Some(path) = ca {
            all.push(LoginFile { key: ca_key, path, kind: LoginKind::Authorities });
        }
        if let Some(certificates) = &self.certificates
            && let Some(signer) = &certificates.ca
        {
            all.push(LoginFile {
                key: CA_CERTIFICATE,
                path: signer.certificate.clone(),
                kind: LoginKind::Chain,
            });
        }
        all
    }
}

impl LoginFile {
    pub const fn token(key: &'static str, path: PathBuf) -> Self {
        Self { key, path, kind: LoginKind::Token }
    }

    /// `None` if it never expires, or can't be read. The login that uses it reports the latter.
    pub fn read(&self) -> Option<OwnCredential> {
        let text = files::try_read(&self.path)?;
        let expires = match self.kind {
            LoginKind::Token => {
                let claims = files::parse_token(self.key)(&text, &self.path).ok()?.claims.standard;
                // A token also ends when its issuer does.
                claims.exp.into_iter().chain(claims.issexp).min()
            }
            LoginKind::Chain => certificate::expiry_dates(&text).min(),
            LoginKind::Authorities => certificate::expiry_dates(&text).max(),
        };
        Some(OwnCredential { key: self.key.to_owned(), expires: expires? })
    }
}

/// The latest expiry that this instance can give a certificate: that of its signer, unless the roots end
/// first. `None` if it has no signer.
pub(crate) fn signing_ends(logins: &[OwnCredential]) -> Option<i64> {
    let expiry_of = |key: &str| logins.iter().find(|login| login.key == key).map(|login| login.expires);

    let signer = expiry_of(CA_CERTIFICATE).or_else(|| expiry_of(VAULT_CA))?;
    let roots = expiry_of(TRUSTED_CA).unwrap_or(i64::MAX);
    Some(signer.min(roots))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signing_ends_with_signer_or_roots() {
        let login = |key: &str, expires| OwnCredential { key: key.to_owned(), expires };
        let roots = |expires| login("plugin.security.file.ca", expires);

        for signer in ["certificates.ca.certificate", "certificates.vault.path"] {
            assert_eq!(signing_ends(&[login(signer, 20), roots(30)]), Some(20));
            assert_eq!(signing_ends(&[login(signer, 20), roots(10)]), Some(10));
            assert_eq!(signing_ends(&[login(signer, 20), login("control.ca", 10)]), Some(20));
        }
        assert_eq!(signing_ends(&[roots(10)]), None);
    }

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
