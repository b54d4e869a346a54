//! Tests the attempt of one host with a simulated host and paused time: how it ends, what remains, and that it never
//! configures a host it no longer owns.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::{Actor, Addr, Context, Handler};
use ed25519_dalek::{Signer as _, SigningKey};
use quartermaster_actors::broker::{AgentCall, LinkError};
use quartermaster_actors::control::RunState;
use quartermaster_actors::host::CertificateError;
use quartermaster_actors::host::{
    AttemptContext, AttemptEvent, AttemptProgress, AttemptReport, AttemptSettings, AttemptStart, ClaimEnd,
    ClaimPort, ClaimedHost, Commitment, Features, HostProvisioner, LinkPort, Resume, StopAttempt, VaultPort,
};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::AttemptError;
use quartermaster_actors::testing::{FakeFleet, FakeHelper, FakeHost, run_local};
use quartermaster_actors::vault::VaultError;
use quartermaster_actors::vault::{IssuedCertificate, SealedKey};
use quartermaster_common::supervise::{ChildExited, ChildId, Ending, ExitCause, ExitNotice, Force};
use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_providers::steps::Boxed;
use secrecy::SecretString;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const NAME: &str = "web.example.net";
const ATTEMPT: u64 = 7;

/// Messages to the owner, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Told {
    Silent,
    Answered,
    Finished(&'static str),
    Exited(ExitCause),
}

#[derive(Clone, Default)]
struct Ears(Arc<Mutex<Vec<Told>>>);

struct Owner(Ears);

impl Actor for Owner {
    type Context = Context<Self>;
}

impl Owner {
    fn note(&self, told: Told) {
        self.0.0.lock().unwrap().push(told);
    }
}

impl Handler<ChildExited> for Owner {
    type Result = ();
    fn handle(&mut self, exited: ChildExited, _: &mut Self::Context) {
        assert_eq!(exited.child.generation, ATTEMPT);
        self.note(Told::Exited(exited.cause));
    }
}

impl Handler<AttemptReport> for Owner {
    type Result = ();
    fn handle(&mut self, report: AttemptReport, _: &mut Self::Context) {
        assert_eq!(report.attempt_id, ATTEMPT);
        self.note(match report.event {
            AttemptEvent::Silent => Told::Silent,
            AttemptEvent::Answered => Told::Answered,
            AttemptEvent::Admitted => return,
            AttemptEvent::Ended(end) => Told::Finished(end.outcome.label()),
        });
    }
}

/// A running `HostProvisioner` with a fake server and a fake helper.
struct SimulatedAttempt {
    hosts: FakeFleet,
    helper: FakeHelper,
    run_state: watch::Sender<RunState>,
    ears: Ears,
    addr: Addr<HostProvisioner>,
    commitment: Commitment,
    /// Each request, and where the next attempt would have continued at that moment.
    requests: Requests,
}

type Requests = Arc<Mutex<Vec<(&'static str, Option<Resume>)>>>;

struct WatchedLink(Arc<dyn LinkPort>, Commitment, Requests);

impl LinkPort for WatchedLink {
    fn call(&self, call: AgentCall) -> Boxed<Result<Vec<u8>, LinkError>> {
        self.2.lock().unwrap().push((call.action, self.1.resume()));
        self.0.call(call)
    }
}

impl SimulatedAttempt {
    fn start(host: FakeHost, helper: FakeHelper) -> Self {
        Self::start_with(host, helper, Features::default(), |context| context)
    }

    fn start_with(
        host: FakeHost,
        helper: FakeHelper,
        features: Features,
        change: impl FnOnce(AttemptContext) -> AttemptContext,
    ) -> Self {
        let hosts = FakeFleet::default();
        hosts.add(NAME, host);
        let ears = Ears::default();
        let owner = Owner(ears.clone()).start();
        let (run_state, receiver) = watch::channel(RunState::working());
        let (commitment, requests) = (Commitment::default(), Requests::default());
        let mut context = hosts.context(&helper, receiver, Recorder::new("test").unwrap());
        context.settings = Arc::new(AttemptSettings {
            features: quartermaster_actors::host::FeatureKeys(features),
            token: SecretString::from("s3cret"),
            ..AttemptSettings::default()
        });
        let mut context = change(context);
        context.link = Arc::new(WatchedLink(context.link, commitment.clone(), Arc::clone(&requests)));
        let start = AttemptStart {
            identity: Identity::parse(NAME).unwrap(),
            number: ATTEMPT,
            context,
            reply: None,
            commitment: commitment.clone(),
            progress: AttemptProgress::default(),
            steps: quartermaster_providers::steps::StepLog::default(),
            owner: owner.clone().recipient(),
            span: tracing::info_span!("cycle", host = NAME, attempt = 1),
        };
        let notice = ExitNotice::new(ChildId { name: "host", generation: ATTEMPT }, owner.recipient());
        let addr = HostProvisioner::new(start, notice).start();
        Self { hosts, helper, run_state, ears, addr, commitment, requests }
    }

    fn told(&self) -> Vec<Told> {
        self.ears.0.lock().unwrap().clone()
    }

    /// How many different configurations were sent after they had been committed.
    fn asked(&self) -> usize {
        let requests = self.requests.lock().unwrap();
        let mut sent: Vec<_> = requests.iter().filter(|(action, _)| *action == "configure").collect();
        assert!(sent.iter().all(|(_, resume)| matches!(resume, Some(Resume::Configure(_)))), "{sent:?}");
        sent.dedup();
        sent.len()
    }

    /// Advances time until the actor has ended. Returns the time it took.
    async fn gone(&self) -> Duration {
        let start = Instant::now();
        while !self.told().iter().any(|told| matches!(told, Told::Exited(_))) {
            assert!(start.elapsed() < Duration::from_mins(5), "{:?}", self.told());
            sleep(Duration::from_millis(10)).await;
        }
        start.elapsed()
    }

    /// Advances time until the helper has started.
    async fn in_helper(&self) {
        while self.helper.runs() == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    }

    fn configured_and_restarted(&self) -> (u32, u32) {
        let host = self.hosts.host(NAME);
        (host.configured, host.restarted)
    }
}

fn slow() -> FakeHelper {
    FakeHelper::new(Duration::from_mins(1), |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()))
}

#[tokio::test(start_paused = true)]
async fn a_host_is_provisioned_and_its_owner_hears_every_stage_once() {
    run_local(async {
        let bench = SimulatedAttempt::start(FakeHost::default(), FakeHelper::configuring());
        bench.gone().await;
        let stages = [Told::Answered, Told::Finished("provisioned"), Told::Exited(ExitCause::Stopped)];
        assert_eq!(bench.told(), stages);
        assert_eq!(bench.configured_and_restarted(), (1, 1));
        assert_eq!(bench.asked(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_was_replaced_neither_configures_nor_reports() {
    run_local(async {
        let bench = SimulatedAttempt::start(FakeHost::default(), FakeHelper::configuring());
        bench.commitment.clone().revoke();
        bench.gone().await;
        assert_eq!(bench.told(), [Told::Exited(ExitCause::Stopped)]);
        assert_eq!(bench.configured_and_restarted(), (0, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn repeated_configure_sends_what_was_committed() {
    run_local(async {
        let host = FakeHost { configure_fails: 3, ..FakeHost::default() };
        let bench = SimulatedAttempt::start(host, FakeHelper::configuring());
        bench.gone().await;
        assert_eq!(bench.configured_and_restarted(), (1, 1));
        assert_eq!(bench.asked(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_host_that_does_not_answer_is_reported_silent_before_it_fails() {
    run_local(async {
        let host = FakeHost { vanished: true, ..FakeHost::default() };
        let bench = SimulatedAttempt::start(host, FakeHelper::configuring());
        bench.gone().await;
        let stages = [Told::Silent, Told::Finished("inventory"), Told::Exited(ExitCause::Stopped)];
        assert_eq!(bench.told(), stages);
        assert_eq!(bench.helper.runs(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn asked_to_stop_an_attempt_does_not_wait_for_its_helper() {
    run_local(async {
        let bench = SimulatedAttempt::start(FakeHost::default(), slow());
        bench.in_helper().await;
        bench.addr.do_send(StopAttempt);
        assert!(bench.gone().await < Duration::from_secs(1));
        let stages = [Told::Answered, Told::Finished("interrupted"), Told::Exited(ExitCause::Stopped)];
        assert_eq!(bench.told(), stages);
        assert_eq!(bench.configured_and_restarted(), (0, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn asked_to_stop_between_configure_and_restart_an_attempt_goes_on_to_the_restart() {
    run_local(async {
        let host = FakeHost { configure_fails: 2, ..FakeHost::default() };
        let bench = SimulatedAttempt::start(host, FakeHelper::configuring());
        while bench.asked() == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        bench.addr.do_send(StopAttempt);
        bench.run_state.send_modify(|state| state.leading = false);
        bench.gone().await;
        assert!(bench.told().contains(&Told::Finished("provisioned")), "{:?}", bench.told());
        assert_eq!(bench.configured_and_restarted(), (1, 1));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_while_the_helper_runs_ends_the_attempt_before_configure() {
    run_local(async {
        let bench = SimulatedAttempt::start(FakeHost::default(), slow());
        bench.in_helper().await;
        bench.run_state.send_modify(|state| state.leading = false);
        bench.gone().await;
        assert!(bench.told().contains(&Told::Finished("interrupted")), "{:?}", bench.told());
        assert_eq!(bench.configured_and_restarted(), (0, 0));
    })
    .await;
}

/// A network with keys and tokens, in which a request for a key that timed out long ago reaches the server
/// after `configure`.
#[derive(Clone)]
struct LateKey(FakeFleet);

impl LinkPort for LateKey {
    fn call(&self, call: AgentCall) -> Boxed<Result<Vec<u8>, LinkError>> {
        if call.action == "gen25519" {
            let key = SigningKey::from_bytes(&[7; 32]);
            let input: Value = serde_json::from_str(&call.data).unwrap();
            let data = json!({
                "public_key": hex::encode(key.verifying_key().as_bytes()),
                "directory": "/etc/choria",
                "signature": hex::encode(key.sign(input["nonce"].as_str().unwrap().as_bytes()).to_bytes()),
            });
            let reply = json!({"action": "gen25519", "statuscode": 0, "statusmsg": "OK", "data": data});
            return Box::pin(async move { Ok(reply.to_string().into_bytes()) });
        }
        if call.action == "configure" && self.0.host(NAME).configured == 0 {
            call.conflict.note_late("gen25519");
        }
        self.0.call(call)
    }
}

impl VaultPort for LateKey {
    fn verify_token(&self, _: String) -> Boxed<Result<Box<ProvisioningClaims>, AttemptError>> {
        let message = "there is no token to verify".to_owned();
        Box::pin(async { Err(AttemptError::invalid_token(message)) })
    }

    fn sign_token(&self, _: ServerTokenOrder, _: Option<i64>) -> Boxed<Result<SecretString, VaultError>> {
        Box::pin(async { Ok(SecretString::from("token")) })
    }

    fn sign_certificate(
        &self,
        _: Identity,
        _: String,
        _: Option<i64>,
    ) -> Boxed<Result<IssuedCertificate, CertificateError>> {
        Box::pin(async { Err(CertificateError::Signing(VaultError::NotConfigured { what: "a CA" })) })
    }

    fn seal(&self, _: SecretString, _: String) -> Boxed<Result<SealedKey, VaultError>> {
        Box::pin(async { Err(VaultError::NotConfigured { what: "a key" }) })
    }
}

#[tokio::test(start_paused = true)]
async fn while_a_configured_host_gets_another_key_a_cut_off_attempt_starts_over() {
    run_local(async {
        let features = Features { ed25519: true, ..Features::default() };
        let bench = SimulatedAttempt::start_with(
            FakeHost::default(),
            FakeHelper::configuring(),
            features,
            |context| {
                let link = LateKey(FakeFleet::default());
                link.0.add(NAME, FakeHost::default());
                AttemptContext { vault: Arc::new(link.clone()), link: Arc::new(link), ..context }
            },
        );
        bench.gone().await;
        assert!(bench.told().contains(&Told::Finished("provisioned")), "{:?}", bench.told());
        let commits: Vec<_> = bench
            .requests
            .lock()
            .unwrap()
            .iter()
            .skip_while(|(action, _)| *action != "configure")
            .map(|(_, resume)| match resume {
                None => "start over",
                Some(Resume::Configure(_)) => "configure",
                Some(Resume::Restart { .. }) => "restart",
                Some(Resume::Undo) => "undo",
            })
            .collect();
        assert_eq!(commits, ["configure", "start over", "start over", "configure", "restart"]);
    })
    .await;
}

async fn ends(ending: Ending, cause: ExitCause) {
    run_local(async {
        let bench = SimulatedAttempt::start(FakeHost::default(), slow());
        bench.in_helper().await;
        bench.addr.do_send(Force(ending));
        assert!(bench.gone().await < Duration::from_secs(1));
        assert_eq!(bench.told(), [Told::Answered, Told::Exited(cause)], "{ending:?}");
        assert_eq!(bench.configured_and_restarted(), (0, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_owner_hears_of_an_end_without_a_report() {
    ends(Ending::Stop, ExitCause::Stopped).await;
    ends(Ending::PanicInFuture, ExitCause::Panicked).await;
    ends(Ending::Panic, ExitCause::Panicked).await;
}

/// A claim that expires at this time.
#[derive(Clone)]
struct ShortClaim(tokio::time::Instant);

impl ClaimPort for ShortClaim {
    fn take(&self, _: Identity, _: bool, _: Commitment) -> Boxed<Option<Arc<dyn ClaimedHost>>> {
        Box::pin(std::future::ready(Some(Arc::new(self.clone()) as _)))
    }
}

impl ClaimedHost for ShortClaim {
    fn holds(&self) -> bool {
        !self.has_expired()
    }

    fn has_expired(&self) -> bool {
        self.0 <= tokio::time::Instant::now()
    }

    fn confirm(&self) -> Boxed<bool> {
        Box::pin(std::future::ready(self.holds()))
    }

    fn end(&self, _: ClaimEnd) {}
}

#[actix::test]
async fn lost_claim_ends_the_wait_for_the_helper() {
    tokio::time::pause();
    let claim = ShortClaim(tokio::time::Instant::now() + Duration::from_secs(5));
    let helper = FakeHelper::new(Duration::from_hours(1), |_| Ok("{}".to_owned()));
    let attempt = SimulatedAttempt::start_with(FakeHost::default(), helper, Features::default(), |context| {
        AttemptContext { claims: Some(Arc::new(claim)), ..context }
    });

    tokio::time::sleep(Duration::from_secs(10)).await;

    assert!(attempt.told().contains(&Told::Finished("interrupted")), "{:?}", attempt.told());
}
