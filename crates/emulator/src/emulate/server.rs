//! An emulated server as a pure state machine: it takes requests and the time, and returns actions.
//!
//! It uses no socket and no clock. Call `start` once, `receive` for each request, and `wake` when the delay
//! of an [`ServerAction::Wake`] has passed. `agents.rs` has its RPC actions, `life.rs` its starts and ends.
//!
//! The phase only changes through `enter_phase`, which also reports the change to the fleet's counters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::agents::CsrReply;
use quartermaster_proto::choria::attestation::FreshKey;
use quartermaster_proto::choria::envelope::{OpenRequest, Request};
use quartermaster_proto::choria::event::{self, Event, EventFormat, EventKind};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::choria::{Generation, discovery, ecdh, rpc, subject};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;

use super::agents::{self, Refusal};
use super::fault::{DrawnFault, ServerFault};
use super::fleet::EmulatorSettings;
use super::network::seeded_rng;
use super::record::{Configured, EmulatedHistory, FleetEvent, ReceivedReprovision, ServerPhase};
use super::reply;
use super::reply::Malformation;

/// The agents of a server in provisioning mode, in the order in which it subscribes.
pub(crate) const AGENTS: [&str; 4] = ["discovery", "rpcutil", "choria_util", "choria_provision"];
/// The only collective of a server in provisioning mode.
pub(crate) const COLLECTIVE: &str = "provisioning";

/// An action that the caller must execute for the server, in the given order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerAction {
    /// Publish `payload` on `subject` after `delay`.
    Publish {
        subject: String,
        payload: Vec<u8>,
        /// Zero publishes immediately.
        delay: Duration,
    },
    /// Call [`EmulatedServer::wake`] after this delay.
    Wake(Duration),
    /// The process has ended: close its connection.
    Leave,
    /// The process has started in provisioning mode: connect and subscribe like at the first start.
    ComeBack,
    /// The process has started in normal mode: connect with these credentials and join these collectives.
    Serve(Serving),
    Note(FleetEvent),
}

/// How a provisioned server connects.
#[derive(Clone, PartialEq, Eq)]
pub struct Serving {
    pub identity: String,
    pub collectives: Vec<String>,
    /// Server token, and the seed of the key that signs the broker's nonce; `None` in a network without
    /// tokens.
    pub credentials: Option<(String, [u8; 32])>,
}

impl std::fmt::Debug for Serving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serving")
            .field("identity", &self.identity)
            .field("collectives", &self.collectives)
            .finish_non_exhaustive()
    }
}

pub struct EmulatedServer {
    pub(super) identity: Identity,
    pub(super) settings: Arc<EmulatorSettings>,
    pub(super) random: Xoshiro256PlusPlus,
    pub(super) record: EmulatedHistory,
    pub(super) reprovisions: Vec<ReceivedReprovision>,
    pub(super) memory: ServerMemory,
    pub(super) disk: ServerDisk,
    pub(super) faults: Box<[DrawnFault]>,
    pub(super) power_returns_at: Option<WallClock>,
    /// Set from a restart until the server is back in service.
    pub(super) out_of_service_since: Option<WallClock>,
    pub(super) actions: Vec<ServerAction>,
}

/// Lost at a restart.
#[derive(Default)]
pub(super) struct ServerMemory {
    /// The provisioner that has reserved this server, and until when. Others are refused meanwhile.
    pub(super) lock: Option<(String, WallClock)>,
    pub(super) ecdh: Option<ecdh::KeyPair>,
    /// `None` in provisioning mode.
    pub(super) serving: Option<Serving>,
    has_seen_authorization_check: bool,
}

/// Survives a restart.
#[derive(Default)]
pub(super) struct ServerDisk {
    pub(super) seed: Option<[u8; 32]>,
    pub(super) server_jwt: Option<String>,
    pub(super) config: Option<BTreeMap<String, String>>,
    /// Action policies, by the names of their files.
    pub(super) policies: BTreeMap<String, String>,
    /// Its Rego files have no rule that sets `allow`. The emulator evaluates no other Rego.
    pub(super) rego_denies_all: bool,
    pub(super) version: Option<String>,
    /// Its last certificate request.
    pub(super) csr: Option<Box<CsrReply>>,
    /// Its last key, and from when its facts show a signature over it by the machine's SSH host key.
    pub(super) key_to_attest: Option<Box<(FreshKey, WallClock)>>,
    /// Why a real server would not come into service with these files.
    pub(super) defect: Option<String>,
}

#[derive(Default)]
struct ReplyFaults {
    lost: bool,
    delay: Duration,
    malformation: Option<Malformation>,
    duplicate: bool,
    adds_different_reply: bool,
}

impl EmulatedServer {
    pub fn new(identity: Identity, settings: Arc<EmulatorSettings>) -> Self {
        Self {
            random: seeded_rng(settings.seed, identity.as_str()),
            faults: settings.faults.draw(settings.seed, identity.as_str()).into(),
            identity,
            settings,
            record: EmulatedHistory::default(),
            reprovisions: Vec::new(),
            memory: ServerMemory::default(),
            disk: ServerDisk::default(),
            power_returns_at: None,
            out_of_service_since: None,
            actions: Vec::new(),
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The name it answers to. In normal mode it comes from the configuration.
    pub(super) fn current_identity(&self) -> &str {
        self.memory.serving.as_ref().map_or(self.identity.as_str(), |serving| &serving.identity)
    }

    pub fn record(&self) -> &EmulatedHistory {
        &self.record
    }

    /// The reprovision requests that it has received, oldest first.
    pub fn reprovisions(&self) -> &[ReceivedReprovision] {
        &self.reprovisions
    }

    /// Changes the machine. It keeps its configuration.
    pub fn alter(&mut self, change: &dyn Fn(&mut EmulatorSettings)) {
        let settings = Arc::make_mut(&mut self.settings);
        change(settings);
        self.faults = settings.faults.draw(settings.seed, self.identity.as_str()).into();
    }

    pub fn policy(&self, file: &str) -> Option<&String> {
        self.disk.policies.get(file)
    }

    /// The settings in its configuration file; `None` if it has no such file.
    pub fn configuration(&self) -> Option<&BTreeMap<String, String>> {
        self.disk.config.as_ref()
    }

    pub(super) fn settings(&self) -> &EmulatorSettings {
        &self.settings
    }

    pub fn faults(&self) -> Vec<String> {
        self.faults.iter().map(|drawn| format!("{:?}", drawn.fault)).collect()
    }

    /// Handles a decoded request that arrived on one of the server's subjects.
    pub fn receive(&mut self, open: &OpenRequest, now: WallClock) -> Vec<ServerAction> {
        let listens = match &self.memory.serving {
            Some(serving) => serving.collectives.contains(&open.request.collective),
            None => matches!(self.record.phase, ServerPhase::Provisioning | ServerPhase::Restarting),
        };
        if listens {
            if self.accepts(open, self.skewed_time(now)) {
                self.record_event(FleetEvent::Request);
                self.handle(open, now);
            } else {
                self.record_event(FleetEvent::Dropped);
            }
        }
        std::mem::take(&mut self.actions)
    }

    /// The checks of a Choria server after the schema: protocol version, filter, collective, time and agent.
    fn accepts(&self, open: &OpenRequest, now: WallClock) -> bool {
        let request = &open.request;
        // Protocol 1 has whole seconds, so compare whole seconds.
        let now = match open.generation {
            Generation::V1 => WallClock::from_seconds(now.seconds()),
            Generation::V2 => now,
        };
        let ttl = i64::from(request.ttl);
        open.generation == self.settings.network.generation()
            && self.matches(&request.filter, &AGENTS, self.current_identity())
            && (self.memory.serving.is_some() || request.collective == COLLECTIVE)
            && now.plus_seconds(-ttl) < request.time
            && request.time < now.plus_seconds(ttl)
            && AGENTS.contains(&request.agent.as_str())
    }

    fn handle(&mut self, open: &OpenRequest, true_time: WallClock) {
        let now = self.skewed_time(true_time);
        let request = &open.request;
        if request.agent == "discovery" {
            if discovery::is_ping(&request.payload) {
                // Always answered correctly: a server that isn't found tests nothing.
                self.reply(open, discovery::PONG.to_vec(), &ReplyFaults::default(), now);
            }
            return;
        }
        let call = match rpc::decode_request(&request.payload) {
            Ok(call) => call,
            Err(error) => {
                let refused = Err(Refusal::Error(4, format!("Could not process request: {error}")));
                let payload = reply::payload("", &refused).unwrap_or_default();
                return self.reply(open, payload, &ReplyFaults::default(), now);
            }
        };
        self.record.last_action = Some(call.action.clone());
        if self.apply_vanish_fault(&call.action, now) {
            return;
        }
        // If this count rises during the call, the server has found a problem in what it was sent.
        let complaints = self.record.complaints;
        let is_reprovision = call.action == "reprovision" && self.record.phase == ServerPhase::Provisioned;
        let result = agents::call(self, request, &call, now);
        if is_reprovision && (result.is_ok() || agents::has_readable_arguments(&call)) {
            self.reprovisions.push(ReceivedReprovision {
                by: request.sender.clone(),
                sent_ms: request.time.nanos() / 1_000_000,
                at_ms: true_time.nanos() / 1_000_000,
                expires: self.record.expires,
                was_accepted: result.is_ok(),
            });
        } else if is_reprovision && !self.memory.has_seen_authorization_check {
            self.memory.has_seen_authorization_check = true;
            self.record_event(FleetEvent::AuthorizationCheck);
        }
        if let Err(Refusal::Error(_, text)) = &result {
            self.record.last_error = Some(text.clone());
        }
        let faults = self.reply_faults(&call.action, result.is_ok());
        // The action was carried out, but the provisioner can't know that, so it may rightly repeat it.
        let lost = result.is_ok() && (faults.lost || faults.malformation.is_some());
        if lost {
            self.record.lost_replies += 1;
            self.record_event(FleetEvent::ReplyLost);
        }
        if result.is_ok() && call.action == "configure" {
            self.record.configured.push(Configured {
                request: request.id.clone(),
                by: request.sender.clone(),
                sent_ms: request.time.nanos() / 1_000_000,
                at_ms: true_time.nanos() / 1_000_000,
                reply_lost: lost,
                complaint: self.record.complaints > complaints,
                relapses: self.record.returns_to_provisioning(),
            });
        }
        if !faults.lost
            && let Some(payload) = reply::payload(&call.action, &result)
        {
            self.reply(open, payload, &faults, now);
        }
    }

    /// What the server's faults do to the reply to `action`. The other faults take effect elsewhere: at the
    /// start, at the restart, or in one action.
    fn reply_faults(&mut self, action: &str, done: bool) -> ReplyFaults {
        let mut changes = ReplyFaults::default();
        let all = self.faults.iter_mut();
        for drawn in all.filter(|drawn| drawn.action.is_none_or(|only| only == action)) {
            match drawn.fault {
                ServerFault::Silence => changes.lost = true,
                ServerFault::Late(delay) => changes.delay += delay,
                ServerFault::Duplicate => changes.duplicate = true,
                ServerFault::TwoReplies => changes.adds_different_reply = true,
                ServerFault::LoseReply(times) => {
                    if done && drawn.occurred < times {
                        drawn.occurred += 1;
                        changes.lost = true;
                    }
                }
                ServerFault::Malformed(kind) => {
                    if kind.action().is_none_or(|only| only == action) {
                        changes.malformation.get_or_insert(kind);
                    }
                }
                ServerFault::SlowUpdate(delay) => {
                    if action == "release_update" {
                        changes.delay += delay;
                    }
                }
                ServerFault::Vanish(_)
                | ServerFault::WrongToken
                | ServerFault::EditedPolicy { .. }
                | ServerFault::IgnoresArguments
                | ServerFault::Lock(_)
                | ServerFault::ClockOff(_)
                | ServerFault::AbortConfigure(_)
                | ServerFault::FailUpdate
                | ServerFault::Relapse(_)
                | ServerFault::NoReturn
                | ServerFault::Facts(_)
                | ServerFault::Facter
                | ServerFault::DialsBrokers => {}
            }
        }
        changes
    }

    fn reply(&mut self, open: &OpenRequest, payload: Vec<u8>, faults: &ReplyFaults, now: WallClock) {
        let delay = self.settings.reply_delay + faults.delay;
        let subject = || open.reply_to.clone();
        let other = if faults.adds_different_reply { reply::other_payload(&payload) } else { None };
        let payload = reply::seal(self, open, payload, faults.malformation, now);
        if faults.duplicate {
            self.queue_action(ServerAction::Publish { subject: subject(), payload: payload.clone(), delay });
        }
        self.queue_action(ServerAction::Publish { subject: subject(), payload, delay });
        if let Some(other) = other {
            let payload = reply::seal(self, open, other, None, now);
            self.queue_action(ServerAction::Publish { subject: subject(), payload, delay });
        }
        self.record.replies += 1;
    }

    /// Takes or extends the lock for the sender of this request. Returns false if another client holds it.
    pub(super) fn try_lock(&mut self, request: &Request, now: WallClock) -> bool {
        let owner = format!("{}.{}", request.sender, request.caller);
        let free = self.memory.lock.as_ref().is_none_or(|(other, until)| *other == owner || *until <= now);
        if free {
            self.memory.lock = Some((owner, after(now, self.settings.lock_time)));
        }
        free
    }

    /// The argument of the first fault that `pick` accepts and that affects `action`, which is empty outside of a
    /// request.
    pub(super) fn find_fault<T>(&self, action: &str, pick: impl Fn(&ServerFault) -> Option<T>) -> Option<T> {
        let mut affecting = self.faults.iter().filter(|drawn| drawn.action.is_none_or(|only| only == action));
        affecting.find_map(|drawn| pick(&drawn.fault))
    }

    pub(super) fn has_fault(&self, action: &str, fault: &ServerFault) -> bool {
        self.find_fault(action, |own| (own == fault).then_some(())).is_some()
    }

    /// Counts an occurrence of a fault that occurs a limited number of times. Returns false if there is none
    /// left.
    pub(super) fn consume_fault(&mut self, times: impl Fn(&ServerFault) -> Option<u32>) -> bool {
        let mut remaining = self.faults.iter_mut();
        let remaining =
            remaining.find(|drawn| times(&drawn.fault).is_some_and(|times| drawn.occurred < times));
        remaining.map(|drawn| drawn.occurred += 1).is_some()
    }

    pub(super) fn malformation(&self, action: &str) -> Option<Malformation> {
        self.find_fault(action, |fault| match fault {
            ServerFault::Malformed(kind) if kind.action().is_none_or(|only| only == action) => Some(*kind),
            _ => None,
        })
    }

    pub(super) fn queue_action(&mut self, action: ServerAction) {
        self.actions.push(action);
    }

    pub(super) fn record_event(&mut self, event: FleetEvent) {
        self.queue_action(ServerAction::Note(event));
    }

    pub(super) fn announce(&mut self, kind: EventKind, new_version: Option<&str>, now: WallClock) {
        let versioned = matches!(kind, EventKind::Startup | EventKind::Upgraded);
        let component = if self.memory.serving.is_some() { "server" } else { "provision_mode_server" };
        let event = Event {
            kind,
            id: uuid::Builder::from_random_bytes(self.random.random()).into_uuid().to_string(),
            identity: self.current_identity().to_owned(),
            component: component.to_owned(),
            timestamp: now.seconds(),
            version: versioned.then(|| self.version().to_owned()),
            new_version: new_version.map(str::to_owned),
        };
        let payload = event::encode(&event, EventFormat::CloudEvent);
        self.queue_action(ServerAction::Publish {
            subject: subject::event(kind, component),
            payload,
            delay: Duration::ZERO,
        });
    }

    pub(super) fn enter_phase(&mut self, phase: ServerPhase) {
        let before = std::mem::replace(&mut self.record.phase, phase);
        if before != phase {
            self.record_event(FleetEvent::Phase(before, phase));
        }
    }

    pub(super) fn record_complaint(&mut self, text: String) {
        self.record.last_error = Some(text);
        self.record.complaints += 1;
        self.record_event(FleetEvent::Complaint);
    }

    pub(super) fn version(&self) -> &str {
        self.disk.version.as_deref().unwrap_or(&self.settings.version)
    }

    /// The time on the server's clock, which a fault can set wrong.
    pub(super) fn skewed_time(&self, now: WallClock) -> WallClock {
        let offset = self.find_fault("", |fault| {
            if let ServerFault::ClockOff(seconds) = fault { Some(*seconds) } else { None }
        });
        now.plus_seconds(offset.unwrap_or(0))
    }
}

/// Zero if the clock was set back.
pub(super) fn between(earlier: WallClock, now: WallClock) -> Duration {
    Duration::from_nanos(u64::try_from(now.nanos().saturating_sub(earlier.nanos())).unwrap_or(0))
}

/// `now` plus `delay`, saturating.
pub(super) fn after(now: WallClock, delay: Duration) -> WallClock {
    let nanos = i64::try_from(delay.as_nanos()).unwrap_or(i64::MAX);
    WallClock::from_nanos(now.nanos().saturating_add(nanos))
}
