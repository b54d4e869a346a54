//! Issues the certificates of servers, with a CA on this machine or with Vault, and records them.

mod remote;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::authority::{Authority, CertificateTerms};
use quartermaster_proto::choria::certificate::CertificateFacts;
use quartermaster_proto::helper::NetworkTrust;
use quartermaster_runtime::section;
use serde_json::json;
use zeroize::Zeroizing;

pub use self::remote::VaultPki;
use self::remote::{RemoteAnswer, RemoteCa};
use super::files::WatchedFile;
use super::{KnownNetwork, VaultEnvironment, VaultError, VaultSettings};

pub(crate) const CA_CERTIFICATE: &str = "certificates.ca.certificate";
pub(super) const CA_KEY: &str = "certificates.ca.key";

section! {
    #[derive(Debug)]
    pub struct CertificateSettings {
        /// The servers that may get a certificate. `*` stands for any text. Required.
        names: Vec<String> = Vec::new(), example "['*.example.net']";
        /// How long a certificate is valid.
        validity: Duration = Duration::from_hours(90 * 24), in Duration::from_mins(1)..=Duration::from_hours(100 * 365 * 24);
        /// A CA on this machine. Set either this or `vault`.
        ca: Option<LocalCa> = None;
        /// The PKI of HashiCorp Vault or OpenBao.
        vault: Option<VaultPki> = None;
    }
    and {
        /// Gets a line for each certificate.
        record: Option<PathBuf> = None;
    }
}

section! {
    #[derive(Debug)]
    pub struct LocalCa {
        /// File with the certificate of the CA, followed by the intermediate ones above it.
        certificate: PathBuf = PathBuf::new(), example "/etc/quartermaster/signer.pem";
        /// File with its private key.
        key: PathBuf = PathBuf::new(), example "/etc/quartermaster/signer.key";
    }
}

impl LocalCa {
    /// From the texts of its two files.
    pub(super) fn authority(&self, chain: &str, key: &str) -> Result<Authority, VaultError> {
        Authority::from_pem(chain, key)
            .map_err(|source| VaultError::Authority { path: self.certificate.clone(), source })
    }
}

/// Both are PEM.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// With its intermediate certificates.
    pub certificate: String,
    /// What the server should trust.
    pub ca: String,
}

/// Both are PEM, and empty if only Vault knows them.
#[derive(Debug)]
pub(crate) struct TrialCertificate {
    pub certificate: String,
    pub ca: String,
}

pub(super) enum Signing {
    Done(IssuedCertificate),
    /// Ask it, and pass its answer to [`Certifier::accept`].
    Remote(Arc<RemoteCa>),
}

type FileText = Zeroizing<String>;

#[expect(clippy::unnecessary_wraps, reason = "it is used as a parser of files")]
pub(super) fn secret_text(text: &str, _: &Path) -> Result<FileText, VaultError> {
    Ok(Zeroizing::new(text.to_owned()))
}

/// An authority, and the texts that it was made of.
struct ParsedCa([Arc<FileText>; 2], Arc<Authority>);

pub(super) struct Certifier {
    settings: CertificateSettings,
    environment: VaultEnvironment,
    network: KnownNetwork,
    /// Certificate and key of a local CA.
    files: Option<[WatchedFile<FileText>; 2]>,
    local: Mutex<Option<ParsedCa>>,
    remote: Mutex<Option<Arc<RemoteCa>>>,
}

impl Certifier {
    pub(super) fn new(vault: &VaultSettings, environment: VaultEnvironment) -> Option<Self> {
        let settings = vault.certificates.clone()?;
        let files = settings
            .ca
            .as_ref()
            .map(|ca| [WatchedFile::new(CA_CERTIFICATE, &ca.certificate), WatchedFile::new(CA_KEY, &ca.key)]);
        let network = KnownNetwork::new(vault);
        Some(Self {
            settings,
            environment,
            network,
            files,
            local: Mutex::default(),
            remote: Mutex::default(),
        })
    }

    pub(super) fn begin(&self, name: &Identity, csr: &str) -> Result<Signing, VaultError> {
        if let Some(remote) = self.remote()? {
            return Ok(Signing::Remote(remote));
        }
        let (ca, authority) = self.local()?;
        let seconds = i64::try_from(self.settings.validity.as_secs()).unwrap_or(i64::MAX);
        let terms =
            CertificateTerms { now: self.environment.now(), seconds, random: *self.environment.random()? };
        let signed = authority.certify(name.as_str(), csr, terms);
        let certificate =
            signed.map_err(|source| VaultError::Authority { path: ca.certificate.clone(), source })?;
        self.record(name, &certificate);
        Ok(Signing::Done(IssuedCertificate {
            certificate,
            ca: self.trusted().unwrap_or_else(|| authority.anchor()),
        }))
    }

    pub(super) fn try_signing(&self) -> Result<TrialCertificate, VaultError> {
        if self.settings.vault.is_some() {
            return Ok(TrialCertificate {
                certificate: String::new(),
                ca: self.trusted().unwrap_or_default(),
            });
        }

        let (ca, authority) = self.local()?;
        let terms = CertificateTerms {
            now: self.environment.now(),
            seconds: 60,
            random: *self.environment.random()?,
        };
        let signed = authority.try_signing(super::TRIAL_NAME, terms);
        Ok(TrialCertificate {
            certificate: signed
                .map_err(|source| VaultError::Authority { path: ca.certificate.clone(), source })?,
            ca: self.trusted().unwrap_or_else(|| authority.anchor()),
        })
    }

    /// Checks what Vault has returned for this request.
    pub(super) fn accept(
        &self,
        name: &Identity,
        csr: &str,
        answer: &RemoteAnswer,
    ) -> Result<IssuedCertificate, VaultError> {
        let issued = answer
            .checked(name, csr, self.trusted(), self.environment.now().seconds())
            .map_err(VaultError::PkiAnswer)?;
        self.record(name, &issued.certificate);
        Ok(issued)
    }

    pub(super) fn remote(&self) -> Result<Option<Arc<RemoteCa>>, VaultError> {
        let Some(vault) = &self.settings.vault else { return Ok(None) };
        let mut remote = self.remote.lock().unwrap_or_else(PoisonError::into_inner);
        if remote.is_none() {
            *remote = Some(Arc::new(RemoteCa::new(vault.client()?, self.settings.validity)));
        }
        Ok(remote.clone())
    }

    fn local(&self) -> Result<(&LocalCa, Arc<Authority>), VaultError> {
        let Some((ca, [chain, key])) = self.settings.ca.as_ref().zip(self.files.as_ref()) else {
            return Err(VaultError::NotConfigured { what: "certificates.ca" });
        };
        let now = self.environment.now();
        let texts = [chain.get(now, secret_text)?, key.get(now, secret_text)?];
        let mut parsed = self.local.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(ParsedCa(_, authority)) = parsed.as_ref().filter(|parsed| parsed.0 == texts) {
            return Ok((ca, Arc::clone(authority)));
        }
        let [chain, key] = &texts;
        let authority = Arc::new(ca.authority(chain, key)?);
        *parsed = Some(ParsedCa(texts, Arc::clone(&authority)));
        Ok((ca, authority))
    }

    /// The CA of choria.cfg, which verifies brokers and clients.
    fn trusted(&self) -> Option<String> {
        match self.network.current().trust {
            NetworkTrust::Certificates { ca } if !ca.is_empty() => Some(ca),
            _ => None,
        }
    }

    /// A full disk must not stop renewals, so then only the log has the certificate.
    fn record(&self, name: &Identity, certificate: &str) {
        let Some(CertificateFacts { serial, validity, .. }) = CertificateFacts::first(certificate) else {
            return;
        };
        tracing::info!(target: "quartermaster::vault", host = %name, serial, expires = validity.end, "issued a certificate");
        let Some(path) = &self.settings.record else { return };
        let line = json!({"name": name, "serial": serial, "issued": self.environment.now().seconds(), "expires": validity.end});
        let file = std::fs::File::options().create(true).append(true).open(path);
        if let Err(error) = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())) {
            tracing::warn!(target: "quartermaster::vault", "could not record a certificate in {}: {error}", path.display());
        }
    }
}
