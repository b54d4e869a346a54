//! A simulated server, helper, vault and provider, in paused time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix::{Actor as _, Context, Handler};
use ed25519_dalek::{Signer as _, SigningKey};
use quartermaster_common::supervise::{ChildExited, ChildId, ExitNotice};
use quartermaster_kit::provider::{
    ErrorCode, Executed, HostCode, Invocation, Limits, LookupResult, Members, ProviderError, UndoRequest,
    Value as Attributes,
};
use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::choria::token::{ProvisioningClaims, parse_provisioning};
use quartermaster_proto::helper::{HelperReply, decode_reply};
use quartermaster_providers::provider::{CallError, CallOutcome};
use quartermaster_providers::steps::{
    Boxed, Ledger, LedgerRecord, StepCall, StepLog, StepPort, StepSpec, StepTemplate,
};
use secrecy::SecretString;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::broker::{AgentCall, ConflictFlag, LinkError, ReservedNames};
use crate::control::{LeadingUntil, RunState};
use crate::host::CertificateError;
use crate::host::{
    AttemptContext, AttemptEnd, AttemptEvent, AttemptProgress, AttemptReport, AttemptSettings, AttemptStart,
    ClaimPort, ClaimedHost, Commitment, Features, HelperAnswer, HelperFailure, HelperPort, HostProvisioner,
    LinkPort, Resume, SiteSteps, VaultPort,
};
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::{AttemptError, AttemptOutcome, CALLS, Step};
use crate::vault::VaultError;
use crate::vault::{IssuedCertificate, SealedKey};

pub(super) const ECDH: &str = "c25fab933b16b2a4589e2c2d297669b818c82881f2f9bfd08cb8fd298924a41b";
const DECISION: &str =
    r#"{"configuration":{"identity":"web1.example.net","plugin.choria.server.provision":"false"}}"#;

/// How the server answers one try of a request.
#[derive(Clone)]
pub(super) enum Says {
    Data(Value),
    /// The usual data with a change.
    Changed(fn(Value) -> Value),
    /// This exact payload.
    Raw(String),
    Refuses(&'static str),
    Nothing,
    Unsent,
    TooLarge,
    Garbage,
}

/// How a provider call fails: definitely, or with an unknown outcome.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fails {
    Surely,
    Perhaps,
}

pub(super) struct World {
    pub(super) features: Features,
    pub(super) repository: Option<String>,
    pub(super) optional: bool,
    pub(super) says: HashMap<Step, Vec<Says>>,
    pub(super) helper: Result<String, HelperFailure>,
    pub(super) reply: Option<Arc<HelperReply>>,
    pub(super) resume: Option<Resume>,
    /// The instance is paused during this step. If it is the first step, the pause starts before it.
    pub(super) pause_at: Option<Step>,
    pub(super) bar_at: Option<Step>,
    pub(super) conflict_at: Option<Step>,
    /// The roster replaces the attempt during this step.
    pub(super) replaced_at: Option<Step>,
    pub(super) late_key_at: Option<Step>,
    pub(super) late_keys_for_ever: bool,
    pub(super) token_ok: bool,
    pub(super) steps: [Vec<&'static str>; 2],
    /// The name of a provider step that fails, and how.
    pub(super) failing: Option<(&'static str, Fails)>,
    pub(super) undo_fails: Option<Fails>,
    /// An earlier attempt has executed the provider step `earlier`.
    pub(super) steps_open: bool,
    pub(super) claimed_elsewhere: bool,
    pub(super) reserved_names: ReservedNames,
}

/// The recorded calls of an attempt and its result.
#[derive(Debug)]
pub(super) struct Story {
    pub(super) asked: Vec<String>,
    pub(super) took: Duration,
    pub(super) data: HashMap<Step, Value>,
    pub(super) outcome: AttemptOutcome,
    /// The helper's decision for the next attempt.
    pub(super) reply: Option<Arc<HelperReply>>,
    /// What the next attempt would have had to finish when `configure` was sent.
    pub(super) unfinished: Option<Resume>,
    pub(super) reply_lost: bool,
}

fn recorded(file: &str, action: &str) -> Value {
    let path = format!("{}/../crates/proto/tests/vectors/{file}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).unwrap();
    text.lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter_map(|line| {
            quartermaster_proto::choria::envelope::open_reply(line["data"].as_str()?.as_bytes()).ok()
        })
        .filter_map(|open| serde_json::from_slice::<Value>(&open.reply.payload).ok())
        .find(|reply| reply["action"] == action)
        .unwrap_or_else(|| panic!("no reply of {action} in {file}"))["data"]
        .clone()
}

/// A key with its signature of the nonce.
fn key_for(nonce: &str) -> Value {
    let key = SigningKey::from_bytes(&[7; 32]);
    json!({
        "public_key": hex::encode(key.verifying_key().as_bytes()),
        "directory": "/etc/choria",
        "signature": hex::encode(key.sign(nonce.as_bytes()).to_bytes()),
    })
}

pub(super) fn plain() -> Features {
    Features::default()
}

pub(super) fn pki() -> Features {
    Features { pki: true, jwt: true, ..Features::default() }
}

pub(super) fn all() -> Features {
    Features { pki: false, jwt: true, ed25519: true, upgrades: true, ..Features::default() }
}

pub(super) fn world(features: Features) -> World {
    World {
        features,
        repository: Some("http://updates.example.net".to_owned()),
        optional: false,
        says: HashMap::new(),
        helper: Ok(DECISION.to_owned()),
        reply: None,
        resume: None,
        pause_at: None,
        bar_at: None,
        conflict_at: None,
        replaced_at: None,
        late_key_at: None,
        late_keys_for_ever: false,
        token_ok: true,
        steps: [vec!["steps_before"], vec!["steps_after"]],
        failing: None,
        undo_fails: None,
        steps_open: false,
        claimed_elsewhere: false,
        reserved_names: ReservedNames::default(),
    }
}

impl World {
    pub(super) fn on(mut self, step: Step, says: impl IntoIterator<Item = Says>) -> Self {
        self.says.insert(step, says.into_iter().collect());
        self
    }

    pub(super) fn helper(mut self, reply: &str) -> Self {
        self.helper = Ok(reply.to_owned());
        self
    }

    /// The server's usual reply. The signature of its key is made for the nonce in the request.
    pub(super) fn usual(step: Step) -> Value {
        match step {
            Step::Jwt => json!({"jwt": recorded("v1-insecure.jsonl", "jwt")["jwt"], "ecdh_public": ECDH}),
            Step::Inventory => recorded("v1-insecure.jsonl", "inventory"),
            Step::Gencsr => recorded("v1-x509.jsonl", "gencsr"),
            _ => json!({"message": "done"}),
        }
    }

    fn answer(&mut self, step: Step, input: &Value) -> Result<Vec<u8>, LinkError> {
        let queue = self.says.entry(step).or_default();
        let usual = || input["nonce"].as_str().map_or_else(|| Self::usual(step), key_for);
        let says = if queue.is_empty() { Says::Data(usual()) } else { queue.remove(0) };
        let body = |code: u8, text: &str, data: Value| {
            Ok(json!({"action": step.name(), "statuscode": code, "statusmsg": text, "data": data})
                .to_string()
                .into())
        };
        match says {
            Says::Data(data) => body(0, "OK", data),
            Says::Changed(change) => body(0, "OK", change(usual())),
            Says::Raw(text) => Ok(text.into()),
            Says::Refuses(text) => body(1, text, json!({})),
            Says::Garbage => Ok(b"{\"action\"".to_vec()),
            Says::Nothing => Err(LinkError::TimedOut { after: Duration::from_secs(22) }),
            Says::TooLarge => Err(LinkError::TooLarge { size: 2 << 20, limit: 1 << 20 }),
            Says::Unsent => Err(LinkError::NotConnected { detail: "no route".to_owned() }),
        }
    }

    /// Runs an attempt in this world.
    pub(super) fn play(self) -> Story {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(LocalSet::new().run_until(Stage::play(self)))
    }
}

/// The world and the calls recorded so far.
struct Stage {
    world: Mutex<World>,
    asked: Mutex<Vec<String>>,
    data: Mutex<HashMap<Step, Value>>,
    flag: Mutex<Option<ConflictFlag>>,
    run_state: watch::Sender<RunState>,
    end: Mutex<Option<AttemptEnd>>,
    commitment: Commitment,
    /// What was committed when `configure` was last sent.
    unfinished: Mutex<Option<Resume>>,
}

struct Owner(Arc<Stage>);

impl actix::Actor for Owner {
    type Context = Context<Self>;
}

impl Handler<AttemptReport> for Owner {
    type Result = ();
    fn handle(&mut self, report: AttemptReport, _: &mut Self::Context) {
        if let AttemptEvent::Ended(end) = report.event {
            *self.0.end.lock().unwrap() = Some(end);
        }
    }
}

impl Handler<ChildExited> for Owner {
    type Result = ();
    fn handle(&mut self, _: ChildExited, _: &mut Self::Context) {
        // An attempt that was replaced may end without a report.
        if self.0.world().replaced_at.is_some() {
            let end = AttemptEnd { outcome: AttemptOutcome::Interrupted, unfinished: false, reply: None };
            self.0.end.lock().unwrap().get_or_insert(end);
        }
    }
}

impl Stage {
    async fn play(mut world: World) -> Story {
        let (reply, resume) = (world.reply.take(), world.resume.take());
        let continues = resume.is_some();
        let specs = |names: &[&'static str]| names.iter().map(|name| spec(name, continues)).collect();
        let settings = AttemptSettings {
            steps: SiteSteps { before: specs(&world.steps[0]), after: specs(&world.steps[1]) },
            features: crate::host::FeatureKeys(world.features),
            token: SecretString::from("s3cret"),
            reserved_names: world.reserved_names.clone(),
            upgrades_repository: world.repository.take().unwrap_or_default(),
            upgrades_optional: world.optional,
            ..AttemptSettings::default()
        };
        let steps = if world.steps_open { earlier_step() } else { StepLog::default() };
        let claimed_elsewhere = world.claimed_elsewhere;
        let (run_state, receiver) = watch::channel(RunState::working());
        let stage = Arc::new(Self {
            world: Mutex::new(world),
            asked: Mutex::default(),
            data: Mutex::default(),
            flag: Mutex::default(),
            run_state,
            end: Mutex::default(),
            commitment: Commitment::new(resume),
            unfinished: Mutex::default(),
        });
        stage.turn(Step::Jwt, true);
        let owner = Owner(Arc::clone(&stage)).start();
        let (journal, recorder) = (JournalHandle::in_memory(), Recorder::new("test").unwrap());
        let context = AttemptContext {
            settings: Arc::new(settings),
            link: stage.clone(),
            helper: stage.clone(),
            vault: stage.clone(),
            tracker: crate::servers::ServerTracker::for_tests(&journal, &recorder),
            journal,
            claims: claimed_elsewhere.then(|| stage.clone() as Arc<dyn ClaimPort>),
            steps: Some(stage.clone()),
            run_state: receiver,
            recorder,
            wall_ms: || 0,
        };
        let start = AttemptStart {
            identity: Identity::parse("web1.example.net").unwrap(),
            number: 1,
            context,
            reply,
            commitment: stage.commitment.clone(),
            progress: AttemptProgress::default(),
            steps,
            owner: owner.clone().recipient(),
            span: tracing::Span::none(),
        };
        let notice = ExitNotice::new(ChildId { name: "host", generation: 1 }, owner.recipient());
        let began = Instant::now();
        let _host = HostProvisioner::new(start, notice).start();
        let AttemptEnd { outcome, unfinished: reply_lost, reply } = loop {
            if let Some(end) = stage.end.lock().unwrap().take() {
                break end;
            }
            assert!(began.elapsed() < Duration::from_hours(1), "it does not end");
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        let took = began.elapsed();
        let asked = std::mem::take(&mut *stage.asked.lock().unwrap());
        let data = std::mem::take(&mut *stage.data.lock().unwrap());
        let unfinished = stage.unfinished.lock().unwrap().take();
        Story { asked, took, data, outcome, reply, unfinished, reply_lost }
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    fn ask(&self, what: impl Into<String>) {
        let what = what.into();
        if what == "choria_provision#configure" {
            *self.unfinished.lock().unwrap() = self.commitment.resume();
        }
        self.asked.lock().unwrap().push(what);
    }

    fn note(&self, step: Step, data: Value) {
        self.data.lock().unwrap().insert(step, data);
    }

    /// Applies the changes that happen at this step. `begins` is true before the attempt starts, when only a pause
    /// can happen.
    fn turn(&self, step: Step, begins: bool) {
        let mut world = self.world();
        if world.pause_at == Some(step) {
            self.run_state.send_modify(|state| state.leading = false);
        }
        if world.bar_at == Some(step) {
            self.run_state.send_modify(|state| state.leading_until = Some(LeadingUntil::new()));
        }
        let flag = self.flag.lock().unwrap();
        let Some(flag) = flag.as_ref().filter(|_| !begins) else { return };
        if world.conflict_at == Some(step) {
            flag.raise();
        }
        if world.replaced_at == Some(step) {
            self.commitment.clone().revoke();
        }
        if world.late_key_at == Some(step) {
            flag.note_late("gen25519");
            if !world.late_keys_for_ever {
                world.late_key_at = None;
            }
        }
    }
}

impl LinkPort for Stage {
    fn call(&self, call: AgentCall) -> Boxed<Result<Vec<u8>, LinkError>> {
        let step = CALLS.into_iter().find(|known| known.name == call.action).unwrap().step;
        self.ask(format!("{}#{}", call.agent, call.action));
        let input: Value = serde_json::from_str(&call.data).unwrap();
        *self.flag.lock().unwrap() = Some(call.conflict);
        self.turn(step, false);
        let answer = self.world().answer(step, &input);
        self.note(step, input);
        Box::pin(async move { answer })
    }
}

impl HelperPort for Stage {
    fn run(&self, _: Identity, input: Vec<u8>) -> Boxed<HelperAnswer> {
        self.ask("helper");
        self.note(Step::Helper, serde_json::from_slice(&input).unwrap());
        self.turn(Step::Helper, false);
        let reply = self.world().helper.clone();
        let reply = reply.map(|text| Box::new(decode_reply(text.as_bytes()).unwrap()));
        Box::pin(async move { HelperAnswer { reply, run: None } })
    }
}

impl VaultPort for Stage {
    fn verify_token(&self, jwt: String) -> Boxed<Result<Box<ProvisioningClaims>, AttemptError>> {
        self.ask("verify");
        let claims = parse_provisioning(&jwt).map(Box::new).map_err(|error| error.to_string());
        let claims = if self.world().token_ok { claims } else { Err("expired".to_owned()) };
        Box::pin(async move { claims.map_err(AttemptError::invalid_token) })
    }

    fn sign_token(&self, order: ServerTokenOrder, _: Option<i64>) -> Boxed<Result<SecretString, VaultError>> {
        self.ask(format!("issue for {} in {}", order.identity, order.collectives.join("+")));
        self.turn(Step::ServerToken, false);
        Box::pin(async { Ok(SecretString::from("server.jwt.text")) })
    }

    fn sign_certificate(
        &self,
        _: Identity,
        _: String,
        _: Option<i64>,
    ) -> Boxed<Result<IssuedCertificate, CertificateError>> {
        Box::pin(async { Err(CertificateError::Signing(VaultError::NotConfigured { what: "a CA" })) })
    }

    fn seal(&self, _: SecretString, host_public: String) -> Boxed<Result<SealedKey, VaultError>> {
        self.ask(format!("seal for {}", &host_public[..4]));
        Box::pin(async { Ok(SealedKey { pem: "sealed".to_owned(), ecdh_public: "ours".to_owned() }) })
    }
}

/// A step of the only provider. Its attributes contain all values it may refer to, unless the attempt continues an
/// earlier one.
fn spec(name: &str, continues: bool) -> StepSpec {
    let attrs = if continues { "{}" } else { r#"{"server":"${server}","helper":"${helper}"}"# };
    StepSpec {
        name: name.to_owned(),
        provider: "p".to_owned(),
        action: "make".to_owned(),
        attrs: StepTemplate::read(&Attributes::from_json(attrs, &Limits::PROVIDER).unwrap()).unwrap(),
        when: None,
        timeout: None,
        undo: UndoRequest::Auto,
        tries: 1,
        retry: quartermaster_providers::steps::StepRetry::DEFAULT,
        ignore_failure: false,
    }
}

/// The step log that an earlier attempt with one executed step leaves.
fn earlier_step() -> StepLog {
    let undo = Invocation { action: "drop".to_owned(), attrs: Members::new() };
    let (step, provider, action) = ("earlier".to_owned(), "p".to_owned(), "make".to_owned());
    let (key, attrs) = ("r/earlier".to_owned(), Some(Members::new()));
    StepLog::of(Ledger::of(&[
        LedgerRecord::Began { run: "r".to_owned(), scope: Some(Members::new()) },
        LedgerRecord::Sent { step: step.clone(), provider, action, key, attempt: 1, at_ms: 0, attrs },
        LedgerRecord::Ok { step, ms: 1, outputs: Some(Members::new()), undo: Some(vec![undo]) },
    ]))
}

impl ClaimPort for Stage {
    fn take(&self, _: Identity, _: bool, _: Commitment) -> Boxed<Option<Arc<dyn ClaimedHost>>> {
        Box::pin(async { None })
    }
}

impl StepPort for Stage {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        let fails = if call.is_undo {
            self.ask(format!("undo {}", call.step));
            self.world().undo_fails
        } else {
            self.ask(call.step.clone());
            let step = if call.step == "steps_after" { Step::After } else { Step::Before };
            let attrs = Attributes::Object(call.attrs).to_json();
            self.note(step, serde_json::from_str(&attrs).unwrap());
            self.turn(step, false);
            self.world().failing.filter(|(name, _)| *name == call.step).map(|(_, fails)| fails)
        };
        let undo = Invocation { action: "drop".to_owned(), attrs: Members::new() };
        let answer = match fails {
            None => Ok(Executed { outputs: Members::new(), undo: Some(undo) }),
            Some(Fails::Surely) => Err(CallError::answered(ProviderError::new(ErrorCode::Denied, "no"))),
            Some(Fails::Perhaps) => Err(CallError::host(CallOutcome::Unknown, HostCode::Exited, "it ended")),
        };
        Box::pin(async move { answer })
    }

    fn lookup(&self, _: String, _: String) -> Boxed<Result<LookupResult, CallError>> {
        Box::pin(async { Err(CallError::refused(ErrorCode::UnknownMethod, "no such method")) })
    }

    fn repeatable(&self, _: String, _: String) -> Boxed<Result<bool, CallError>> {
        Box::pin(async { Ok(false) })
    }
}

pub(super) fn cause(story: &Story) -> &'static str {
    let error = story.outcome.error().unwrap_or_else(|| panic!("did not fail: {:?}", story.outcome));
    assert!(AttemptOutcome::labels().any(|label| label == error.cause()), "{} has no series", error.cause());
    error.cause()
}

pub(super) fn error(story: &Story) -> String {
    cause(story);
    story.outcome.message().unwrap()
}
