//! Issues and logs the certificates of servers, with a CA on this machine or with HashiCorp Vault.
//!
//! `VaultHandle` calls [`Certifier`] on the signing threads, which must not wait for the network. So
//! [`Certifier::begin_signing`] only signs with a local CA; for Vault, it hands a client back to its async caller.
//! Either way, a certificate is verified as the broker will verify it before a server gets it.
//!
//! "Vault", `VaultPki` and `RemoteCa` mean HashiCorp Vault. `VaultHandle`, `VaultSettings`, `VaultError` and
//! `VaultEnvironment` (clock and random numbers) belong to our own vault actor.

mod limits;
mod mount;
mod remote;
mod review;
mod trial;
mod watch;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_common::section;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::authority::{Authority, CertificateTerms, CertificateUse};
use quartermaster_proto::choria::certificate::{CERTIFICATE, CertificateFacts, blocks};
use quartermaster_proto::choria::trust::{ChainRefusal, verify};
use serde_json::json;
use zeroize::Zeroizing;

pub(super) use self::limits::CaLimits;
use self::remote::RemoteAnswer;
pub(super) use self::remote::RemoteCa;
pub use self::remote::VaultPki;
pub use self::review::PkiReview;
use self::trial::TrialRefusal;
pub use self::watch::PkiWatch;
use super::files::WatchedFile;
use super::{KnownNetwork, VaultEnvironment, VaultError};
use crate::vault::settings::VaultSettings;

pub(crate) const CA_CERTIFICATE: &str = "certificates.ca.certificate";
pub(super) const CA_KEY: &str = "certificates.ca.key";

section! {
    #[derive(Debug)]
    pub struct CertificateSettings {
        /// Server names that may get a certificate. `*` matches any text. Required.
        names: Vec<String> = Vec::new(), example "['*.example.net']";
        /// How long an issued certificate is valid.
        validity: Duration = Duration::from_hours(90 * 24), in Duration::from_mins(1)..=Duration::from_hours(100 * 365 * 24);
        /// Sign with a CA on this machine. Set either `ca` or `vault`.
        ca: Option<LocalCa> = None;
        /// Sign with the PKI secrets engine of HashiCorp Vault or OpenBao.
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
        /// File with the CA's certificate, followed by any intermediate CAs above it.
        certificate: PathBuf = PathBuf::new(), example "/etc/quartermaster/signer.pem";
        /// File with the CA's private key.
        key: PathBuf = PathBuf::new(), example "/etc/quartermaster/signer.key";
    }
}

impl LocalCa {
    /// Parses the CA from the contents of its certificate file and its key file.
    pub(super) fn authority(&self, chain: &str, key: &str) -> Result<Authority, VaultError> {
        Authority::from_pem(chain, key)
            .map_err(|source| VaultError::Authority { path: self.certificate.clone(), source })
    }
}

/// What a server is sent. Both texts are PEM.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// With its intermediate certificates.
    pub certificate: String,
    /// What the server should trust.
    pub ca: String,
}

/// The result of a signing test for preflight checks. No server gets it. The certificates are PEM, and empty if only
/// Vault knows them.
pub(crate) struct TrialCertificate {
    pub certificate: String,
    pub ca: String,
    /// Which names the CA may sign, and until when.
    pub limits: Arc<CaLimits>,
    vault: Option<Arc<RemoteCa>>,
}

impl TrialCertificate {
    /// Why HashiCorp Vault issues no usable certificate for this name. `None` if it does, or if a local CA signs.
    ///
    /// Also `None` if the rate limit of trials allows no request now. That limit doesn't apply right before a
    /// reprovision request.
    pub(crate) async fn ask_vault(
        &self,
        name: &Identity,
        is_before_reprovision: bool,
    ) -> Option<TrialRefusal> {
        self.vault.as_ref()?.trial(name, &self.limits, is_before_reprovision).await.err()
    }
}

/// Verifies the certificate of a server as its broker will. Both texts are PEM.
fn verify_server(certificate: &str, roots: &str, now: i64) -> Result<(), ChainRefusal> {
    verify(&blocks(certificate, CERTIFICATE), &blocks(roots, CERTIFICATE), CertificateUse::Client, now)
}

/// The result of [`Certifier::begin_signing`].
pub(super) enum Signing {
    Done(IssuedCertificate),
    /// The broker would refuse what the local CA has signed.
    Refused(ChainRefusal),
    /// HashiCorp Vault signs. The caller sends the request, and passes the response to [`Certifier::verify_and_log`].
    Remote(Arc<RemoteCa>),
}

type FileText = Zeroizing<String>;

#[expect(clippy::unnecessary_wraps, reason = "it is used as a parser of files")]
pub(super) fn secret_text(text: &str, _: &Path) -> Result<FileText, VaultError> {
    Ok(Zeroizing::new(text.to_owned()))
}

/// A local CA, and the texts that it was parsed from.
struct ParsedCa {
    chain: Arc<FileText>,
    key: Arc<FileText>,
    authority: Arc<Authority>,
}

struct LocalCaFiles {
    chain: WatchedFile<FileText>,
    key: WatchedFile<FileText>,
}

/// Signs with the CA of the section `certificates`, and caches the parsed CA or the client for Vault.
pub(super) struct Certifier {
    settings: CertificateSettings,
    environment: VaultEnvironment,
    network: Arc<KnownNetwork>,
    files: Option<LocalCaFiles>,
    local: Mutex<Option<ParsedCa>>,
    remote: Mutex<Option<Arc<RemoteCa>>>,
}

impl Certifier {
    pub(super) fn new(vault: &VaultSettings, environment: VaultEnvironment) -> Option<Self> {
        let settings = vault.certificates.clone()?;
        let files = settings.ca.as_ref().map(|ca| LocalCaFiles {
            chain: WatchedFile::new(CA_CERTIFICATE, &ca.certificate),
            key: WatchedFile::new(CA_KEY, &ca.key),
        });
        let network = Arc::new(vault.network());

        Some(Self {
            settings,
            environment,
            network,
            files,
            local: Mutex::default(),
            remote: Mutex::default(),
        })
    }

    /// Signs with the local CA, or returns the client for Vault.
    ///
    /// `until` is the latest expiry, in Unix seconds, as for a rollback. Without it, `certificates.validity` applies.
    pub(super) fn begin_signing(
        &self,
        name: &Identity,
        csr: &str,
        until: Option<i64>,
    ) -> Result<Signing, VaultError> {
        if let Some(remote) = self.vault_client()? {
            return Ok(Signing::Remote(remote));
        }

        let (ca, authority) = self.local_ca()?;
        let now = self.environment.now();
        let seconds = match until {
            Some(until) => until.saturating_sub(now.seconds()),
            None => i64::try_from(self.settings.validity.as_secs()).unwrap_or(i64::MAX),
        };
        let terms = CertificateTerms { now, seconds, random: *self.environment.random()? };
        let signed = authority.certify(name.as_str(), csr, terms);
        let certificate =
            signed.map_err(|source| VaultError::Authority { path: ca.certificate.clone(), source })?;

        // The CA that our own broker connection trusts, or else the top of the signing CA's chain.
        let roots = self.network.trusted_ca().unwrap_or_else(|| authority.anchor());
        if let Err(refusal) = verify_server(&certificate, &roots, terms.now.seconds()) {
            return Ok(Signing::Refused(refusal));
        }

        self.write_audit_log(name, &certificate);
        Ok(Signing::Done(IssuedCertificate { certificate, ca: roots }))
    }

    /// Tests the signing CA, and finds its limits: which names it may sign, and until when. A local CA signs a
    /// certificate that is not written to the audit log. If Vault signs, the caller has read its limits already.
    pub(super) fn try_signing(
        &self,
        vault: Option<(Arc<CaLimits>, Arc<RemoteCa>)>,
    ) -> Result<TrialCertificate, VaultError> {
        let trusted = self.network.trusted_ca();
        if let Some((limits, remote)) = vault {
            return Ok(TrialCertificate {
                certificate: String::new(),
                ca: trusted.unwrap_or_default(),
                limits,
                vault: Some(remote),
            });
        }

        let (ca, authority) = self.local_ca()?;
        let terms = CertificateTerms {
            now: self.environment.now(),
            seconds: 60,
            random: *self.environment.random()?,
        };
        // The certificate has a fixed dummy name. The limits below show whether the CA may sign a real one.
        let signed = authority.try_signing(super::TRIAL_NAME, terms);
        let certificate =
            signed.map_err(|source| VaultError::Authority { path: ca.certificate.clone(), source })?;

        let roots = trusted.unwrap_or_else(|| authority.anchor());
        let limits = CaLimits::of_local(&authority.chain(), &roots, terms.now.seconds());
        Ok(TrialCertificate { certificate, ca: roots, limits: Arc::new(limits), vault: None })
    }

    /// `answer` is what Vault has returned for this request.
    pub(super) fn verify_and_log(
        &self,
        name: &Identity,
        csr: &str,
        answer: &RemoteAnswer,
    ) -> Result<IssuedCertificate, VaultError> {
        let issued = answer
            .verify(name, csr, self.network.trusted_ca(), self.environment.now().seconds())
            .map_err(VaultError::PkiAnswer)?;
        self.write_audit_log(name, &issued.certificate);
        Ok(issued)
    }

    /// Created on first use. `None` unless Vault signs.
    pub(super) fn vault_client(&self) -> Result<Option<Arc<RemoteCa>>, VaultError> {
        let Some(vault) = &self.settings.vault else { return Ok(None) };

        let mut remote = self.remote.lock();
        if remote.is_none() {
            *remote = Some(Arc::new(RemoteCa::new(vault, self)?));
        }
        Ok(remote.clone())
    }

    /// The CA is parsed again when one of its files has changed.
    fn local_ca(&self) -> Result<(&LocalCa, Arc<Authority>), VaultError> {
        let (Some(ca), Some(files)) = (&self.settings.ca, &self.files) else {
            return Err(VaultError::NotConfigured { what: "certificates.ca" });
        };

        let now = self.environment.now();
        let chain = files.chain.get(now, secret_text)?;
        let key = files.key.get(now, secret_text)?;

        let mut cached = self.local.lock();
        if let Some(parsed) = cached.as_ref()
            && parsed.chain == chain
            && parsed.key == key
        {
            return Ok((ca, Arc::clone(&parsed.authority)));
        }

        let authority = Arc::new(ca.authority(&chain, &key)?);
        *cached = Some(ParsedCa { chain, key, authority: Arc::clone(&authority) });
        Ok((ca, authority))
    }

    fn write_audit_log(&self, name: &Identity, certificate: &str) {
        let Some(CertificateFacts { serial, validity, .. }) = CertificateFacts::first(certificate) else {
            return;
        };
        tracing::info!(target: "quartermaster::vault", host = %name, serial, expires = validity.end, "issued a certificate");

        let Some(path) = &self.settings.record else { return };
        let issued = self.environment.now().seconds();
        let line = json!({"name": name, "serial": serial, "issued": issued, "expires": validity.end});
        super::issued::append(path, "certificate", &line);
    }
}
