//! The harness for the tracker's tests, `SimulatedTracker`, which runs the real loops against simulated servers and
//! time.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

mod admission;
mod canary_limits;
mod conditions;
mod decision;
mod events;
mod failure_limit;
mod force;
mod inventory;
mod networks;
mod preflight;
mod recovery;
mod replayed;
mod rescue;
mod screens;

use futures::future::BoxFuture;
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::*;
use crate::broker::LinkError;
use crate::control::{ControlHandle, RunState};
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::network::BrokerSettings;
use crate::model::{AttemptError, AttemptOutcome, CallFailure, PreflightReason, Step};
use crate::renewal::diffs::ReplyDiff;
use crate::servers::ServerRequestError;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::running::{PingResult, ScanReplies, ServerRoute};
use crate::servers::settings::RenewalSettings;
use crate::servers::wiring::TrackerSettings;
use crate::snapshot::SnapshotKeys;

const DAY: i64 = 86_400;
const YEAR: i64 = 365 * DAY;
const START: i64 = 1_800_000_000;
const MINUTE: Duration = Duration::from_mins(1);
const ROLLED_BACK: PreflightReason = PreflightReason::RolledBack;

fn host(number: usize) -> Identity {
    Identity::parse(&format!("web{number}.example.net")).unwrap()
}

const fn at(seconds: i64) -> UnixSeconds {
    UnixSeconds(seconds)
}

fn credential(issued: i64) -> ServerCredential {
    ServerCredential {
        issued: at(issued),
        expires: Some(at(issued + YEAR)),
        provisioning_jwt_expires: Some(UnixSeconds::END),
        ..ServerCredential::default()
    }
}

#[derive(Default)]
struct World {
    /// The token of each running server.
    serving: HashMap<Identity, String>,
    configured: Vec<Instant>,
    calls: Vec<(Instant, Identity)>,
    /// Positions in `configured` of servers that don't come into service.
    bad: BTreeSet<usize>,
    /// Servers whose name begins with this don't come into service either.
    broken: Option<&'static str>,
    /// The expiry of the helper's CA.
    ca_expires: Option<UnixSeconds>,
    /// The latest end that the helper gives to a certificate.
    latest_end: Option<UnixSeconds>,
    /// Machines with a provisioning attempt in progress.
    waiting: BTreeSet<Identity>,
    never_return: bool,
    /// The configurations have the setting that the rescue script needs.
    has_rescue: bool,
    /// Servers that refuse reprovision requests.
    refusing: BTreeSet<Identity>,
    /// Servers that don't receive reprovision requests.
    deaf: BTreeSet<Identity>,
    /// How attempts end instead of producing a configuration.
    helper: Option<AttemptOutcome>,
    is_disconnected: bool,
    clock_jump: i64,
    revision: String,
    /// Stands for data that rules read, which is no part of the revision.
    table: String,
    /// What preflight checks find. If that is a failure, the server's attempts are deferred, except for
    /// `CallerDenied`, which only concerns the reprovision request.
    findings: HashMap<Identity, PreflightReason>,
    changes: Vec<crate::model::PartChange>,
    preflight_count: usize,
    inventory: inventory::Inventory,
    ping_timeout: Duration,
    /// Why fleet scans are incomplete.
    scan_loss: Option<String>,
    /// That only becomes known after each scan.
    is_loss_late: bool,
    /// The names that answer a fleet scan twice.
    answering_twice: BTreeSet<Identity>,
    networks: networks::Networks,
}

#[derive(Clone, Default)]
struct SimulatedTracker {
    world: Arc<Mutex<World>>,
    tracker: Arc<OnceLock<Arc<ServerTracker>>>,
}

impl SimulatedTracker {
    fn start(change: impl FnOnce(&mut TrackerSettings)) -> Self {
        Self::default().started(change)
    }

    fn started(self, change: impl FnOnce(&mut TrackerSettings)) -> Self {
        let site = self;
        let (journal, recorder) = (JournalHandle::in_memory(), Recorder::new("test").unwrap());
        let state = Arc::new(watch::Sender::new(RunState::working()));
        let control = ControlHandle::new(state, recorder.clone(), journal.clone());
        let (began, clock) = (Instant::now(), site.clone());
        let mut settings = TrackerSettings {
            servers: Some(Arc::new(site.clone())),
            clock: Arc::new(move || {
                WallClock::from_nanos(
                    (START + clock.world().clock_jump) * 1_000_000_000
                        + i64::try_from(began.elapsed().as_millis()).unwrap() * 1_000_000,
                )
            }),
            ..TrackerSettings::for_tests(control, journal, recorder)
        };
        change(&mut settings);
        let preflight_checker =
            Arc::new(preflight::Predictions(site.clone(), SnapshotKeys::new(Vec::new(), None, false)));
        settings.preflight_checker = Some(preflight_checker);
        let tracker = Arc::clone(site.tracker.get_or_init(|| settings.open()));
        tokio::task::spawn_local(async move {
            tokio::join!(
                tracker.canary.manage_slots(),
                tracker.fleet_scan.confirm_servers(),
                tracker.renewal.renew_servers()
            );
        });
        site
    }

    /// Servers that all got their credentials at the start.
    fn renewing(servers: usize) -> Self {
        let site = Self::start(|settings| settings.renewal.enabled = true);
        for host in (0..servers).map(host) {
            site.knows(&host, credential(START));
            site.world().serving.insert(host, String::new());
        }
        site
    }

    fn knows(&self, host: &Identity, credential: ServerCredential) {
        self.tracker().store.apply(
            &mut self.tracker().store.lock_mut(),
            host,
            RecordEvent::OtherTokenShown(credential),
        );
    }

    fn count_servers(&self) {
        let tracker = Arc::clone(self.tracker.get().unwrap());
        tokio::task::spawn_local(async move { tracker.fleet_scan.scan_periodically().await });
    }

    /// Another process, which knows only the stored records.
    fn restarted(&self) -> Self {
        let site = Self::start(|settings| settings.renewal.enabled = true);
        for (host, record) in self.tracker().store.lock().records.all() {
            let stored = serde_json::from_str(&serde_json::to_string(record).unwrap()).unwrap();
            site.tracker().store.adopt(&mut site.tracker().store.lock_mut(), host, stored);
        }
        site
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    fn tracker(&self) -> &ServerTracker {
        self.tracker.get().unwrap()
    }

    fn is_paused(&self) -> bool {
        self.tracker().settings.control.state().is_paused_automatically()
    }

    /// Starts provisioning attempts, and returns how many servers are configured within this time.
    async fn provision(&self, hosts: std::ops::Range<usize>, time: Duration) -> usize {
        let before = self.world().configured.len();
        for number in hosts {
            tokio::spawn(self.clone().attempt(host(number)));
        }
        sleep(time).await;
        self.world().configured.len() - before
    }

    async fn attempt(self, host: Identity) {
        let (tracker, revision) = (self.tracker(), format!("4f2a{}", self.world().revision));
        let mut outcome = self.world().helper.clone();
        let finding = self.world().findings.get(&host).copied();
        if finding.is_some_and(|reason| reason.is_failure() && reason != PreflightReason::CallerDenied) {
            self.world().waiting.insert(host.clone());
            outcome = Some(AttemptOutcome::Deferred { message: String::new() });
        }
        if let Some(outcome) = outcome {
            return tracker.fleet_scan.attempt_ended(&host, &outcome, false);
        }
        let token = format!("{host} {}", tracker.store.now().0);
        let (credential, ca_expires) = (credential(tracker.store.now().0), self.world().ca_expires);
        let expires = credential.expires.into_iter().chain(ca_expires).chain(self.world().latest_end).min();
        let mut change = PlannedProvisioning::new(
            revision,
            ServerCredential { expires, ca_expires, ..credential },
            Some(&token),
        );
        let brokers = self.world().networks.brokers.get(&host).cloned();
        let destination = BrokerSettings { brokers: brokers.as_deref(), srv_domain: None };
        change.placement = tracker.settings.directory.place(destination);
        change.brokers = Some(destination.digest());
        if self.world().has_rescue {
            match tracker.canary.check_for_rescue(&host, &change, |_, _| false) {
                Ok(rescue) => change.rescue = rescue,
                Err(withheld) => {
                    let outcome =
                        AttemptOutcome::Failed(AttemptError::UnusableConfiguration(withheld.to_string()));
                    return tracker.fleet_scan.attempt_ended(&host, &outcome, false);
                }
            }
        }
        self.world().waiting.insert(host.clone());
        if tracker.renewal.should_stay_in_provisioning_mode(&host, &change.credential) {
            return tracker.fleet_scan.attempt_ended(
                &host,
                &AttemptOutcome::Deferred { message: String::new() },
                false,
            );
        }
        if tracker.store.renewal_status(&host).is_some() {
            let diff = ReplyDiff::of(&self.world().changes);
            if let Err(refusal) = tracker.renewal.admit_change(&host, &diff, &change.revision) {
                let outcome =
                    AttemptOutcome::Failed(AttemptError::UnusableConfiguration(refusal.to_string()));
                tracker.fleet_scan.attempt_ended(&host, &outcome, false);
                sleep(Duration::from_secs(30)).await;
                return self.retry(host);
            }
            change.diff = Some(diff);
        }
        let is_granted = tracker.canary.take_slot(&host, change).await;
        self.world().waiting.remove(&host);
        if !is_granted {
            tracker.fleet_scan.attempt_ended(&host, &AttemptOutcome::Interrupted, false);
            return self.retry(host);
        }
        let network = brokers.map(|brokers| (host.clone(), brokers.replace(":4222", "")));
        self.world().networks.location.extend(network);
        let position = self.world().configured.len();
        self.world().configured.push(Instant::now());
        // Servers are not equally fast, so their results arrive one by one.
        sleep(Duration::from_millis(150 * (position as u64 % 5))).await;
        tracker.fleet_scan.attempt_ended(&host, &AttemptOutcome::Provisioned, false);
        sleep(Duration::from_secs(2)).await;
        let is_broken = self.world().broken.is_some_and(|prefix| host.as_str().starts_with(prefix));
        if !is_broken && !self.world().bad.contains(&position) {
            self.world().serving.insert(host.clone(), token);
        }
        // Where a ping can tell, the event is forged for servers that don't come into service.
        if tracker.store.has_fleet_connection() || self.world().serving.contains_key(&host) {
            tracker.fleet_scan.announced(&host, false);
        }
    }

    fn retry(&self, host: Identity) {
        let attempt: BoxFuture<'static, ()> = Box::pin(self.clone().attempt(host));
        tokio::spawn(attempt);
    }

    fn most_reprovisions_in_a_minute(&self) -> usize {
        let calls = &self.world().calls;
        let within = |(first, (at, _)): (usize, &(Instant, _))| {
            calls.partition_point(|(next, _)| *next < *at + MINUTE) - first
        };
        calls.iter().enumerate().map(within).max().unwrap_or(0)
    }
}

impl RunningServers for SimulatedTracker {
    fn problem(&self) -> Option<String> {
        None
    }

    fn ping<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult> {
        let world = self.world();
        if !world.ping_timeout.is_zero() && !world.serving.contains_key(host) {
            return Box::pin(futures::FutureExt::map(sleep(world.ping_timeout), |()| PingResult::Silent));
        }
        Box::pin(std::future::ready(match world.serving.get(host) {
            _ if world.is_disconnected => PingResult::Unknown,
            Some(token) => PingResult::Answered { route: ServerRoute::default(), token: Some(token.clone()) },
            None => PingResult::Silent,
        }))
    }

    fn reprovision<'a>(
        &'a self,
        host: &'a Identity,
        _: ServerRoute,
    ) -> BoxFuture<'a, Result<bool, ServerRequestError>> {
        let mut world = self.world();
        world.calls.push((Instant::now(), host.clone()));
        if world.refusing.contains(host) || world.deaf.contains(host) {
            let reply = if world.deaf.contains(host) {
                Ok(false)
            } else {
                Err(ServerRequestError::Refused {
                    action: "reprovision",
                    message: "not authorized".to_owned(),
                })
            };
            return Box::pin(std::future::ready(reply));
        }
        world.serving.remove(host);
        if !world.never_return {
            tokio::spawn(self.clone().attempt(host.clone()));
        }
        Box::pin(async { Ok(true) })
    }

    fn ping_in_provisioning_mode<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult> {
        let answer = PingResult::Answered { route: ServerRoute::default(), token: None };
        Box::pin(std::future::ready(if self.world().waiting.contains(host) {
            answer
        } else {
            PingResult::Silent
        }))
    }

    fn shut_down_in_provisioning_mode<'a>(
        &'a self,
        _: &'a Identity,
    ) -> BoxFuture<'a, Result<(), ServerRequestError>> {
        Box::pin(async { Ok(()) })
    }

    fn fleet_scan(&self) -> BoxFuture<'_, Result<ScanReplies, LinkError>> {
        Box::pin(async {
            let world = self.world();
            let running = world.serving.keys().map(|host| (host.clone(), None)).collect();
            let loss = world.scan_loss.clone().filter(|_| !world.is_loss_late);
            Ok(ScanReplies { running, duplicate_names: world.answering_twice.clone(), loss })
        })
    }

    fn scan_loss(&self) -> Option<String> {
        self.world().scan_loss.clone()
    }

    fn reconnected(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

fn simulate(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test);
}
