//! Fake servers, a fake helper and a fake vault, for the tests of provisioning attempts in `actors/tests`.
//!
//! They implement the traits through which an attempt reaches the outside world, so a test needs no broker and no
//! child process. They only wait on tokio's clock, which a test can pause.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::helper::decode_reply;
use quartermaster_providers::steps::Boxed;
use secrecy::SecretString;

use crate::broker::{AgentCall, LinkError};
use crate::control::RunStateReceiver;
use crate::discovery::DiscoveryPort;
use crate::host::CertificateError;
use crate::host::{
    AttemptContext, AttemptSettings, HelperAnswer, HelperFailure, HelperPort, LinkPort, VaultPort,
};
use crate::journal::{HelperRecord, JournalHandle};
use crate::metrics::Recorder;
use crate::model::AttemptError;
use crate::vault::VaultError;
use crate::vault::{IssuedCertificate, SealedKey};

/// How long a call to an unreachable host takes: the timeouts of the Choria Provisioner, 20 s and 2 s.
const NO_REPLY_AFTER: Duration = Duration::from_secs(22);

/// The behavior and the counters of a fake host.
#[derive(Debug, Clone, Copy, Default)]
pub struct FakeHost {
    /// Whether the host never answers.
    pub vanished: bool,
    /// How often `configure` fails before it succeeds.
    pub configure_fails: u32,
    /// Number of successful `configure` calls.
    pub configured: u32,
    pub restarted: u32,
    /// Number of calls of any kind.
    pub calls: u32,
}

/// The fake hosts. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct FakeFleet {
    hosts: Arc<Mutex<HashMap<String, FakeHost>>>,
    open_calls: Arc<AtomicUsize>,
    peak_open_calls: Arc<AtomicUsize>,
}

impl FakeFleet {
    pub fn add(&self, name: &str, host: FakeHost) {
        self.hosts().insert(name.to_owned(), host);
    }

    pub fn host(&self, name: &str) -> FakeHost {
        self.hosts().get(name).copied().unwrap_or_default()
    }

    /// Number of hosts that were restarted.
    pub fn restarted(&self) -> usize {
        self.hosts().values().filter(|host| host.restarted > 0).count()
    }

    /// The names of hosts that were configured more than once.
    pub fn configured_twice(&self) -> Vec<String> {
        self.hosts().iter().filter(|(_, host)| host.configured > 1).map(|(name, _)| name.clone()).collect()
    }

    /// The highest number of concurrent calls so far.
    pub fn most_talking(&self) -> usize {
        self.peak_open_calls.load(Ordering::SeqCst)
    }

    fn hosts(&self) -> MutexGuard<'_, HashMap<String, FakeHost>> {
        self.hosts.lock()
    }

    fn answer(&self, call: &AgentCall) -> Option<String> {
        let mut hosts = self.hosts();
        let host = hosts.get_mut(call.identity.as_str())?;
        host.calls += 1;
        if host.vanished {
            return None;
        }

        let (code, text, data) = match call.action {
            "inventory" => (0, "OK", r#"{"version":"0.29.4","upgradable":false,"facts":{}}"#),
            "configure" if host.configure_fails > 0 => {
                host.configure_fails -= 1;
                (1, "something broke", "{}")
            }
            "configure" => {
                host.configured += 1;
                (0, "OK", r#"{"message":"Wrote 3 lines"}"#)
            }
            "restart" => {
                host.restarted += 1;
                (0, "OK", r#"{"message":"Restarting Choria Server after 2s"}"#)
            }
            _ => (0, "OK", r#"{"message":"done"}"#),
        };
        drop(hosts);

        Some(format!(
            r#"{{"action":"{}","statuscode":{code},"statusmsg":"{text}","data":{data}}}"#,
            call.action
        ))
    }
}

impl LinkPort for FakeFleet {
    fn call(&self, call: AgentCall) -> Boxed<Result<Vec<u8>, LinkError>> {
        let fleet = self.clone();
        Box::pin(async move {
            let open_calls = fleet.open_calls.fetch_add(1, Ordering::SeqCst) + 1;
            fleet.peak_open_calls.fetch_max(open_calls, Ordering::SeqCst);

            let answer = fleet.answer(&call);
            let wait = if answer.is_some() { Duration::from_millis(5) } else { NO_REPLY_AFTER };
            tokio::time::sleep(wait).await;

            fleet.open_calls.fetch_sub(1, Ordering::SeqCst);
            answer.map(String::into_bytes).ok_or(LinkError::TimedOut { after: NO_REPLY_AFTER })
        })
    }
}

impl DiscoveryPort for FakeFleet {
    fn broadcast(&self, each: Arc<dyn Fn(Identity) + Send + Sync>) -> Boxed<Result<usize, LinkError>> {
        // A host that has restarted is no longer in provisioning mode.
        let answering: Vec<_> = self
            .hosts()
            .iter()
            .filter(|(_, host)| !host.vanished && host.restarted == 0)
            .filter_map(|(name, _)| Identity::parse(name).ok())
            .collect();

        Box::pin(async move {
            let found = answering.len();
            for identity in answering {
                each(identity);
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
            Ok(found)
        })
    }

    // This would complete at a new connection to the broker. The fake never reconnects.
    fn connected(&self) -> Boxed<()> {
        Box::pin(std::future::pending())
    }
}

/// Returns the helper's reply for a host.
type HelperReplies = Arc<dyn Fn(&Identity) -> Result<String, HelperFailure> + Send + Sync>;

/// A fake helper that returns a reply or a failure for each host.
#[derive(Clone)]
pub struct FakeHelper {
    reply: HelperReplies,
    takes: Duration,
    runs: Arc<AtomicUsize>,
}

impl FakeHelper {
    /// Creates a helper that replies after the duration `takes`.
    pub fn new(
        takes: Duration,
        reply: impl Fn(&Identity) -> Result<String, HelperFailure> + Send + Sync + 'static,
    ) -> Self {
        Self { reply: Arc::new(reply), takes, runs: Arc::default() }
    }

    /// A helper that configures every host.
    pub fn configuring() -> Self {
        let reply = r#"{"configuration":{"plugin.choria.server.provision":"false"}}"#;
        Self::new(Duration::from_millis(20), |_| Ok(reply.to_owned()))
    }

    pub fn runs(&self) -> usize {
        self.runs.load(Ordering::SeqCst)
    }
}

impl HelperPort for FakeHelper {
    fn run(&self, identity: Identity, _: Vec<u8>) -> Boxed<HelperAnswer> {
        let helper = self.clone();
        Box::pin(async move {
            helper.runs.fetch_add(1, Ordering::SeqCst);
            tokio::time::sleep(helper.takes).await;

            let reply = (helper.reply)(&identity).and_then(|text| {
                let failed = |why: String| HelperFailure::Failed(AttemptError::helper(false, &why));
                decode_reply(text.as_bytes()).map(Box::new).map_err(|error| failed(error.to_string()))
            });

            let record = HelperRecord {
                exit: if reply.is_ok() { Some(0) } else { Some(1) },
                ending: "made up".to_owned(),
                took_ms: u64::try_from(helper.takes.as_millis()).unwrap_or(u64::MAX),
                stderr: vec!["a made-up line".to_owned()],
            };
            HelperAnswer { reply, run: Some(record) }
        })
    }
}

/// An empty vault, for provisioning attempts without tokens and keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct FakeVault;

const NO_KEY: VaultError = VaultError::NotConfigured { what: "a key" };

impl VaultPort for FakeVault {
    fn verify_token(&self, _: String) -> Boxed<Result<Box<ProvisioningClaims>, AttemptError>> {
        let message = "this vault is empty".to_owned();
        Box::pin(async { Err(AttemptError::invalid_token(message)) })
    }

    fn sign_token(&self, _: ServerTokenOrder, _: Option<i64>) -> Boxed<Result<SecretString, VaultError>> {
        Box::pin(async { Err(NO_KEY) })
    }

    fn sign_certificate(
        &self,
        _: Identity,
        _: String,
        _: Option<i64>,
    ) -> Boxed<Result<IssuedCertificate, CertificateError>> {
        Box::pin(async { Err(CertificateError::Signing(NO_KEY)) })
    }

    fn seal(&self, _: SecretString, _: String) -> Boxed<Result<SealedKey, VaultError>> {
        Box::pin(async { Err(NO_KEY) })
    }
}

impl FakeFleet {
    /// The context for provisioning attempts, with this helper, an empty vault and none of the optional features.
    pub fn context(
        &self,
        helper: &FakeHelper,
        run_state: RunStateReceiver,
        recorder: Recorder,
    ) -> AttemptContext {
        let settings = AttemptSettings { token: SecretString::from("s3cret"), ..AttemptSettings::default() };
        let journal = JournalHandle::in_memory();

        AttemptContext {
            settings: Arc::new(settings),
            link: Arc::new(self.clone()),
            helper: Arc::new(helper.clone()),
            vault: Arc::new(FakeVault),
            tracker: crate::servers::ServerTracker::for_tests(&journal, &recorder),
            journal,
            claims: None,
            steps: None,
            run_state,
            recorder,
            wall_ms: || 0,
        }
    }
}

/// Runs a test that starts actors on its own thread, so that they follow the paused clock of tokio.
pub async fn run_local<F: Future>(body: F) -> F::Output {
    tokio::task::LocalSet::new().run_until(body).await
}
