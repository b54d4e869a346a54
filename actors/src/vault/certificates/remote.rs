//! The client for the PKI of HashiCorp Vault or OpenBao: requests the certificates of servers, and verifies them.
//!
//! `VaultHandle` uses it for real certificates. Preflight checks, `watch.rs` and `review.rs` use it for *trials*,
//! which are short-lived certificates for a throwaway key (`trial.rs`).
//!
//! The role in Vault decides what a certificate contains. A role that is too permissive could let a server take another
//! name or pose as a broker, so such certificates are rejected here.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quartermaster_common::clock::rfc3339;
use quartermaster_common::section;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::certificate::{
    CERTIFICATE, CertificateFacts, armour, blocks, intermediates,
};
use quartermaster_proto::helper::certificate_problems;
use quartermaster_vault_client::{
    HttpResponse, Method, RequestError, VaultAccess, VaultAuth, VaultClient, error_text,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use super::mount::{PkiMount, VaultReply};
use super::trial::{TrialLog, TrialPlan, TrialRefusal, TrialResult};
use super::{CaLimits, CertificateSettings, Certifier, IssuedCertificate, verify_server};
use crate::vault::throwaway::throwaway_request;
use crate::vault::{KnownNetwork, VaultEnvironment, VaultError, is_closed_to_others};

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long requests for certificates use the cached role and CAs.
const LIMITS_MAX_AGE: Duration = Duration::from_secs(5);
/// A certificate expires up to this long before its latest allowed expiry, because the request takes time and Vault's
/// clock may be ahead.
const EXPIRY_MARGIN: Duration = Duration::from_mins(1);
/// The validity of a trial certificate. It allows for clock skew between Vault and this machine.
const TRIAL_VALIDITY: Duration = Duration::from_mins(10);
/// Stands for `*` in the name of a trial that is not about one server.
const TRIAL_LABEL: &str = "quartermaster-trial";
/// Maximum number of names that are tried to find out whether Vault signs at all.
const MAX_TRIAL_NAMES: usize = 8;
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// In characters.
const MAX_NAME_IN_MESSAGE: usize = 120;

section! {
    #[derive(Debug)]
    pub struct VaultPki {
        /// URL of Vault. `http://` is only allowed on this machine.
        address: String = String::new(), example "https://vault.example.net:8200";
        /// The API path that signs certificates: `MOUNT/sign/ROLE`.
        path: String = String::new(), example "pki/sign/choria";
        /// File with a Vault token that may `update` the `path`. Quartermaster renews the token, and reloads the file.
        token_file: PathBuf = PathBuf::new(), example "/etc/quartermaster/vault.token";
        /// CA file that verifies Vault's TLS certificate. Default: the system's trust store.
        ca: Option<PathBuf> = None, example "/etc/quartermaster/vault-ca.pem";
    }
}

impl VaultPki {
    pub(in crate::vault) fn client(&self) -> Result<VaultClient, VaultError> {
        let access = VaultAccess {
            address: self.address.clone(),
            path: self.path.trim_matches('/').to_owned(),
            auth: VaultAuth::Token { file: self.token_file.clone() },
            namespace: None,
            ca: self.ca.clone(),
            timeout: TIMEOUT,
            is_private: is_closed_to_others,
            needs_lookup: false,
        };
        VaultClient::new(access).map_err(VaultError::PkiSetup)
    }
}

/// A CA in Vault: its client, its cached limits and the results of recent trials.
pub(in crate::vault) struct RemoteCa {
    pub(super) client: VaultClient,
    pub(super) settings: CertificateSettings,
    /// Where role and CAs can be read. `None` if the configured path names no role.
    mount: Option<PkiMount>,
    /// The broker network of choria.cfg, whose trusted CA verifies the certificates.
    network: Arc<KnownNetwork>,
    environment: VaultEnvironment,
    /// Limits the concurrent requests for real certificates.
    permits: Semaphore,
    /// When role and CA were last read, and the result.
    limits: Mutex<Option<(Instant, LimitsResult)>>,
    /// Whether Vault refused the short `ttl` of the last trial, and signed only with that of `certificates.validity`.
    has_fixed_ttl: AtomicBool,
    /// Locked during a trial, so that only one runs at a time.
    trial_lock: Mutex<()>,
    /// The recent results for each name, and the rate limit of trials.
    trials: parking_lot::Mutex<TrialLog>,
}

type LimitsResult = Result<Arc<CaLimits>, RequestError>;

/// Vault's response to a signing request, not yet verified. All fields are PEM.
#[derive(Deserialize)]
pub(in crate::vault) struct RemoteAnswer {
    certificate: String,
    issuing_ca: String,
    #[serde(default)]
    ca_chain: Vec<String>,
}

impl RemoteCa {
    pub(super) fn new(vault: &VaultPki, certifier: &Certifier) -> Result<Self, VaultError> {
        Ok(Self {
            client: vault.client()?,
            settings: certifier.settings.clone(),
            mount: PkiMount::of(&vault.path),
            network: Arc::clone(&certifier.network),
            environment: certifier.environment.clone(),
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            limits: Mutex::default(),
            has_fixed_ttl: AtomicBool::new(false),
            trial_lock: Mutex::default(),
            trials: parking_lot::Mutex::default(),
        })
    }

    /// Requests a real certificate. `until` is its latest expiry, in Unix seconds, as for a rollback. Without it, the
    /// certificate is valid for `certificates.validity`.
    pub(in crate::vault) async fn sign(
        &self,
        name: &Identity,
        csr: &str,
        until: Option<i64>,
    ) -> Result<RemoteAnswer, VaultError> {
        let _permit = self.permits.acquire().await;
        let limits = self.limits(LIMITS_MAX_AGE).await?;
        self.trials.lock().reset_if_changed(limits.config_digest, Instant::now());

        match until {
            Some(until) => self.sign_until(name, csr, until, &limits).await,
            None => self.sign_for(name, csr, self.settings.validity, &limits).await,
        }
    }

    /// Notes a real certificate that has passed its checks, which makes a trial unnecessary.
    pub(in crate::vault) fn note_issued(&self, name: &Identity) {
        self.trials.lock().note_signed(name, Instant::now());
    }

    /// Requests a certificate with this validity. Trials and real requests both go through here, so a trial also
    /// shows whether Vault would sign the shorter certificate of a rollback.
    async fn sign_for(
        &self,
        name: &Identity,
        csr: &str,
        validity: Duration,
        limits: &CaLimits,
    ) -> Result<RemoteAnswer, VaultError> {
        // Vault refuses a certificate that would outlast its CA. If several CAs may be the one that signs,
        // try the lifetime that each allows, the longest first.
        let mut lifetimes: BTreeSet<_> = limits
            .possible_issuers
            .iter()
            .filter_map(|ca| Some(self.lifetime_until(ca.expires)?.min(validity)))
            .collect();
        loop {
            let lifetime = lifetimes.pop_last().unwrap_or(validity);
            let ttl = format!("{}s", lifetime.as_secs().max(1));
            let request = json!({"csr": csr, "common_name": name, "ttl": ttl});

            match self.post(&request).await? {
                (200, body) => return RemoteAnswer::of(&body),
                // The lifetime may be too long for the CA that signs, so try the next shorter one.
                (400, _) if !lifetimes.is_empty() => {}
                (status, body) => return Err(refusal_error(status, &body)),
            }
        }
    }

    /// Requests a certificate that expires no later than `until`, in Unix seconds.
    async fn sign_until(
        &self,
        name: &Identity,
        csr: &str,
        until: i64,
        limits: &CaLimits,
    ) -> Result<RemoteAnswer, VaultError> {
        let lifetime = self.lifetime_until(until).unwrap_or_default();
        let answer = self.sign_for(name, csr, lifetime, limits).await?;
        let Some(excess) = answer.time_beyond(until) else { return Ok(answer) };

        // Vault adds the lifetime to its own clock, which is further ahead than the margin allows for. Try once more,
        // with a lifetime that is shorter by the excess and another margin.
        let lifetime = self.lifetime_until(until).unwrap_or_default();
        let shorter = lifetime.saturating_sub(excess + EXPIRY_MARGIN.min(lifetime / 20));
        let answer = self.sign_for(name, csr, shorter, limits).await?;
        if answer.time_beyond(until).is_some() {
            let end = rfc3339(until);
            return Err(VaultError::PkiAnswer(format!("it expires later than {end}, the requested expiry")));
        }
        Ok(answer)
    }

    /// Whether the last trial has shown that Vault's policy refuses shorter certificates than the usual ones.
    pub(super) fn has_fixed_ttl(&self) -> bool {
        self.has_fixed_ttl.load(Ordering::Relaxed)
    }

    /// The time until this date, in Unix seconds. `None` if the date has passed.
    pub(super) fn time_until(&self, date: i64) -> Option<Duration> {
        u64::try_from(date.saturating_sub(self.environment.now().seconds())).ok().map(Duration::from_secs)
    }

    /// The longest validity that ends before this date. The margin takes at most 5% of the time left.
    fn lifetime_until(&self, date: i64) -> Option<Duration> {
        let left = self.time_until(date)?;
        let margin = EXPIRY_MARGIN.min(left / 20);
        Some(left.saturating_sub(margin))
    }

    /// Reads the role and the CAs, unless that succeeded less than `max_age` ago. Callers that wait for the same
    /// request share its result, even an error.
    pub(in crate::vault) async fn limits(&self, max_age: Duration) -> Result<Arc<CaLimits>, VaultError> {
        let Some(mount) = &self.mount else { return Ok(Arc::default()) };
        let requested_at = Instant::now();

        let mut last = self.limits.lock().await;
        if let Some((read_at, result)) = last.as_ref() {
            let was_read_meanwhile = *read_at > requested_at;
            let is_fresh = result.is_ok() && read_at.elapsed() < max_age;
            if was_read_meanwhile || is_fresh {
                return result.clone().map_err(VaultError::PkiRequest);
            }
        }

        let trusted = self.network.trusted_ca();
        let now = self.environment.now().seconds();
        let result = mount.read_limits(&self.client, trusted.as_deref(), now).await.map(Arc::new);
        *last = Some((Instant::now(), result.clone()));
        result.map_err(VaultError::PkiRequest)
    }

    /// Whether Vault signs a usable certificate for this name. Uses an earlier result, or assumes success, if the rate
    /// limit allows no request.
    ///
    /// `is_urgent` bypasses the rate limit. A very recent result for the name, or a known outage of Vault, is still
    /// used instead of a request.
    pub(super) async fn trial(&self, name: &Identity, limits: &CaLimits, is_urgent: bool) -> TrialResult {
        let _trial_guard = self.trial_lock.lock().await;
        self.trials.lock().reset_if_changed(limits.config_digest, Instant::now());
        let plan = self.trials.lock().plan(name, is_urgent, Instant::now());
        if let TrialPlan::Use(result) = plan {
            return result;
        }

        let result = match throwaway_request(vec![name.to_string()], String::new()).await {
            Ok(request) => self.sign_trial(name, &request.csr, limits).await.map_err(TrialRefusal::from),
            Err(error) => Err(TrialRefusal::of_request(&error)),
        };
        self.trials.lock().note_trial(name, &result, Instant::now());
        result
    }

    async fn sign_trial(&self, name: &Identity, csr: &str, limits: &CaLimits) -> Result<(), VaultError> {
        let validity = self.settings.validity;
        let short = self.sign_for(name, csr, TRIAL_VALIDITY.min(validity), limits).await;

        // A policy may allow no other `ttl` than the real one.
        let is_denied = matches!(short, Err(VaultError::PkiRefused { status: 403, .. }));
        let answer = if is_denied { self.sign_for(name, csr, validity, limits).await? } else { short? };
        self.has_fixed_ttl.store(is_denied, Ordering::Relaxed);

        let now = self.environment.now().seconds();
        answer.verify(name, csr, self.network.trusted_ca(), now).map_err(VaultError::PkiAnswer)?;
        Ok(())
    }

    /// Checks that Vault signs for at least one name, and returns the names that it refused before that one.
    ///
    /// A certificate from the last `max_age` is enough, unless the role or the CAs have changed since.
    pub(in crate::vault) async fn try_any_name(
        &self,
        limits: &CaLimits,
        max_age: Duration,
    ) -> Result<Vec<(Identity, TrialRefusal)>, TrialRefusal> {
        // A trial that is under way may give the answer.
        let trial_guard = self.trial_lock.lock().await;
        self.trials.lock().reset_if_changed(limits.config_digest, Instant::now());
        if self.trials.lock().has_signed_within(max_age, Instant::now()) {
            return Ok(Vec::new());
        }
        drop(trial_guard);

        // The name in the last usable certificate is tried first.
        let last_name = self.trials.lock().last_name().cloned();
        let mut refused: Vec<(Identity, TrialRefusal)> = Vec::new();
        for name in last_name.into_iter().chain(self.trial_names(limits)) {
            match self.trial(&name, limits, true).await {
                Ok(()) => return Ok(refused),
                Err(refusal) if refusal.may_depend_on_name() => refused.push((name, refusal)),
                Err(refusal) => return Err(refusal),
            }
        }
        // Every name was refused, so report the first refusal. Without any name to try, no problem is known.
        refused.into_iter().next().map_or(Ok(Vec::new()), |(_, refusal)| Err(refusal))
    }

    /// Names for a trial that `certificates.names` allows. They come from its patterns, the last issued certificate
    /// and the role's domains.
    fn trial_names(&self, limits: &CaLimits) -> Vec<Identity> {
        let patterns = &self.settings.names;
        let of_role =
            limits.allowed_domains.iter().flat_map(|domain| [domain.clone(), format!("*.{domain}")]);
        let texts = patterns.iter().cloned().chain(self.last_name_in_audit_log()).chain(of_role);

        let mut names = Vec::new();
        for name in texts.filter_map(|text| Identity::parse(&text.replace('*', TRIAL_LABEL)).ok()) {
            let is_allowed =
                patterns.iter().any(|pattern| name.matches(pattern)) && limits.name_refusal(&name).is_none();
            if is_allowed && !names.contains(&name) && names.len() < MAX_TRIAL_NAMES {
                names.push(name);
            }
        }
        names
    }

    /// The audit log has one JSON line for each issued certificate.
    fn last_name_in_audit_log(&self) -> Option<String> {
        const TAIL: u64 = 1024;
        let mut file = File::open(self.settings.record.as_ref()?).ok()?;
        file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(TAIL))).ok()?;

        let tail = std::io::read_to_string(file.take(TAIL)).ok()?;
        let line: Value = serde_json::from_str(tail.lines().next_back()?).ok()?;
        Some(line.get("name")?.as_str()?.to_owned())
    }

    async fn post(&self, request: &Value) -> Result<HttpResponse, VaultError> {
        let url = self.client.url(&[]);
        let body = request.to_string().into();
        self.client.send(Method::Post, &url, Some(body)).await.map_err(VaultError::PkiRequest)
    }
}

fn refusal_error(status: u16, body: &[u8]) -> VaultError {
    let mut message = error_text(body);
    if status == 403 {
        message
            .push_str("; replace the token in `token_file` if it has expired, or grant it the `update` capability on `path`");
    }
    VaultError::PkiRefused { status, message }
}

impl RemoteAnswer {
    fn of(body: &[u8]) -> Result<Self, VaultError> {
        let reply = serde_json::from_slice(body).map(|VaultReply { data }| data);
        reply.map_err(|_| {
            VaultError::PkiAnswer("the response does not come from a PKI secrets engine".to_owned())
        })
    }

    /// How long the certificate outlasts `date`, which is in Unix seconds. `None` if it doesn't.
    fn time_beyond(&self, date: i64) -> Option<Duration> {
        let end = CertificateFacts::first(&self.certificate)?.validity.end;
        (end > date).then(|| Duration::from_secs(end.abs_diff(date)))
    }

    /// The certificate with its intermediates, if it is what was asked for and no more. `trusted` is the CA that our
    /// own broker connection trusts.
    pub(super) fn verify(
        &self,
        name: &Identity,
        csr: &str,
        trusted: Option<String>,
        now: i64,
    ) -> Result<IssuedCertificate, String> {
        let issuers =
            if self.ca_chain.is_empty() { self.issuing_ca.clone() } else { self.ca_chain.join("\n") };
        let leaf = blocks(&self.certificate, CERTIFICATE).into_iter().next().unwrap_or_default();
        let facts = CertificateFacts::of(&leaf).ok_or("it is not a PEM certificate")?;
        let certificate = armour(&leaf) + &intermediates(&blocks(&issuers, CERTIFICATE));
        let ca = trusted.unwrap_or(issuers);

        let errors = certificate_problems(&certificate, &ca, Some(csr), name.as_str(), now).errors;
        if let Some(error) = errors.into_iter().next() {
            return Err(error);
        }

        let common_name = facts.common_name.as_deref().unwrap_or_default();
        let mut names = std::iter::once(common_name).chain(facts.names.iter().map(String::as_str));
        if let Some(other) = names.find(|other| !other.eq_ignore_ascii_case(name.as_str())) {
            let other = escape_bounded(other, MAX_NAME_IN_MESSAGE);
            return Err(format!(
                "it has the name {other:?}: set `use_csr_common_name=false` and `use_csr_sans=false` in the role"
            ));
        }

        if facts.is_authority {
            return Err("it is a CA certificate: use a path such as `pki/sign/ROLE`".to_owned());
        }
        if facts.is_for_brokers {
            return Err(
                "the server could use it to impersonate a broker: set `server_flag=false` in the role"
                    .to_owned(),
            );
        }

        verify_server(&certificate, &ca, now)
            .map_err(|refusal| format!("the broker would refuse it: {refusal}"))?;
        Ok(IssuedCertificate { certificate, ca })
    }
}
