//! Reads when this instance's own tokens and certificates expire.
//!
//! These are its credentials for the broker, the CAs that it trusts, and the local CA that signs for servers. The
//! daemon uses the dates to warn operators in time, and renewal uses them to know how long a new certificate can be
//! valid. An unreadable file gives no date and no error here, because the code that uses the file reports that.

use std::path::PathBuf;

use quartermaster_proto::choria::certificate;

use super::certificates::CA_CERTIFICATE;
use super::examine::{TRUSTED_CA, tls_setting_names};
use super::{ClientTls, Security, files};
use crate::model::{OwnCredential, VAULT_CA};
use crate::vault::settings::VaultSettings;

/// What a file contains, which decides how its expiry is read.
#[derive(Debug, Clone, Copy)]
enum CredentialKind {
    Token,
    /// A chain expires as soon as one of its certificates does.
    Chain,
    /// A bundle of CAs expires with the last of them, because it may still have the old CA next to the new
    /// one.
    Authorities,
}

/// A file with one of this instance's own credentials or CAs.
#[derive(Debug, Clone)]
pub struct CredentialFile {
    /// The setting that names the file.
    key: &'static str,
    path: PathBuf,
    kind: CredentialKind,
}

impl VaultSettings {
    /// The files in these settings that have an expiry date.
    pub fn credential_files(&self) -> Vec<CredentialFile> {
        let ClientTls { certificate, ca, .. } = self.client_tls();
        let [certificate_key, _, ca_key] = tls_setting_names(self);

        let mut all = Vec::new();
        if let Security::Choria { token_file, .. } = &self.security {
            all.push(CredentialFile::token("plugin.security.choria.token_file", token_file.clone()));
        }
        if let Some(path) = certificate {
            all.push(CredentialFile { key: certificate_key, path, kind: CredentialKind::Chain });
        }
        if let Some(path) = ca {
            all.push(CredentialFile { key: ca_key, path, kind: CredentialKind::Authorities });
        }
        if let Some(certificates) = &self.certificates
            && let Some(signer) = &certificates.ca
        {
            all.push(CredentialFile {
                key: CA_CERTIFICATE,
                path: signer.certificate.clone(),
                kind: CredentialKind::Chain,
            });
        }
        all
    }
}

impl CredentialFile {
    pub const fn token(key: &'static str, path: PathBuf) -> Self {
        Self { key, path, kind: CredentialKind::Token }
    }

    /// Reads the expiry. `None` if there is none, or if the file can't be read, which the code that uses it reports.
    pub fn read(&self) -> Option<OwnCredential> {
        let text = files::try_read(&self.path)?;
        let expires = match self.kind {
            CredentialKind::Token => {
                let claims = files::parse_token(self.key)(&text, &self.path).ok()?.claims.standard;
                // A token also expires when its issuer does.
                claims.exp.into_iter().chain(claims.issexp).min()
            }
            CredentialKind::Chain => certificate::expiry_dates(&text).min(),
            CredentialKind::Authorities => certificate::expiry_dates(&text).max(),
        };
        Some(OwnCredential { key: self.key.to_owned(), expires: expires? })
    }
}

/// The latest expiry that a new certificate can have, in Unix seconds: that of the signing CA, or of the trusted
/// roots if that is earlier. `None` without a signing CA.
pub(crate) fn latest_issuable_expiry(credentials: &[OwnCredential]) -> Option<i64> {
    let expiry_of = |key: &str| {
        credentials.iter().find(|credential| credential.key == key).map(|credential| credential.expires)
    };

    let signer = expiry_of(CA_CERTIFICATE).or_else(|| expiry_of(VAULT_CA))?;
    let roots = expiry_of(TRUSTED_CA).unwrap_or(i64::MAX);
    Some(signer.min(roots))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issuable_expiry_is_limited_by_ca_or_roots() {
        let credential = |key: &str, expires| OwnCredential { key: key.to_owned(), expires };
        let roots = |expires| credential("plugin.security.file.ca", expires);

        for signer in ["certificates.ca.certificate", "certificates.vault.path"] {
            assert_eq!(latest_issuable_expiry(&[credential(signer, 20), roots(30)]), Some(20));
            assert_eq!(latest_issuable_expiry(&[credential(signer, 20), roots(10)]), Some(10));
            assert_eq!(
                latest_issuable_expiry(&[credential(signer, 20), credential("control.ca", 10)]),
                Some(20)
            );
        }
        assert_eq!(latest_issuable_expiry(&[roots(10)]), None);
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
            |kind| CredentialFile { key: "file", path: file.path().to_owned(), kind }.read().unwrap().expires;
        assert_eq!(
            [CredentialKind::Chain, CredentialKind::Authorities].map(expires),
            [1_893_456_000, 2_208_988_800]
        );
    }
}
