//! Follows each changed server until it is seen serving or its time is up.

use std::collections::HashSet;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior};

use super::credentials::ServerCredential;
use super::servers::PingResult;
use super::stages::ServerResult;
use super::{PENDING, Rollout, RolloutState};
use crate::discovery::SeenHost;
use crate::model::{CycleError, CycleOutcome, RenewalResult};

/// How often to look for servers that need a ping.
const TICK: Duration = Duration::from_millis(100);
/// Time between pings of a restarting server, in case its startup event is lost.
const PING_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of open pings.
const MAX_PINGS: usize = 2048;
/// A cycle whose end is never reported gives up its slot after this time.
const MAX_CYCLE: Duration = Duration::from_hours(1);
/// How long a lost server can still be confirmed.
const KEEP_LOST: Duration = Duration::from_hours(24);
/// Number of results that can still turn bad without the login `fleet`.
const MAX_UNVERIFIED: usize = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChangePhase {
    /// Called back or updating itself, so it is expected in provisioning mode.
    Returning,
    /// Back in provisioning mode, but the helper has not decided. It no longer holds a slot.
    Undecided,
    /// In a cycle.
    Configuring,
    /// Configured, and expected to serve.
    Restarting,
    /// Not confirmed in time. It no longer holds a slot.
    Lost,
}

/// The change of a server that is not confirmed yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PendingChange {
    pub phase: ChangePhase,
    pub revision: String,
    pub credential: ServerCredential,
    /// Digest of the token that the server's replies must carry.
    pub token: Option<String>,
    pub is_renewal: bool,
    /// The process ended during the cycle, so the server may never have been changed.
    #[serde(skip)]
    pub is_interrupted: bool,
    /// Start of the phase.
    #[serde(skip, default = "Instant::now")]
    pub since: Instant,
    #[serde(skip, default = "Instant::now")]
    next_check: Instant,
}

impl PendingChange {
    pub fn new(phase: ChangePhase, revision: String, credential: ServerCredential) -> Self {
        let now = Instant::now();
        Self {
            phase,
            revision,
            credential,
            token: None,
            is_renewal: false,
            is_interrupted: false,
            since: now,
            next_check: now,
        }
    }

    fn deadline(&self, confirm_within: Duration) -> Instant {
        self.since
            + match self.phase {
                ChangePhase::Returning | ChangePhase::Restarting => confirm_within,
                ChangePhase::Configuring => MAX_CYCLE,
                ChangePhase::Undecided | ChangePhase::Lost => KEEP_LOST,
            }
    }

    fn schedule_check(&mut self, confirm_within: Duration) {
        let (soon, deadline) = (Instant::now() + PING_EVERY, self.deadline(confirm_within));
        self.next_check = match self.phase {
            _ if deadline <= Instant::now() => soon,
            ChangePhase::Restarting | ChangePhase::Returning => soon.min(deadline),
            _ => deadline,
        };
    }
}

pub(super) fn token_digest(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}

impl RolloutState {
    pub fn phase(&self, host: &Identity) -> Option<ChangePhase> {
        self.pending.get(host).map(|change| change.phase)
    }

    pub(crate) fn is_in_progress(&self, host: &Identity) -> bool {
        self.phase(host).is_some_and(|phase| phase != ChangePhase::Lost)
    }
}

impl Rollout {
    /// Handles the end of a server's cycle. `may_be_configured`: the next cycle would only finish this one.
    pub fn cycle_ended(&self, host: &Identity, outcome: &CycleOutcome, may_be_configured: bool) {
        let state = &mut *self.lock();
        let Some(change) = state.pending.get(host) else { return };
        let is_provisioned = *outcome == CycleOutcome::Provisioned;
        if change.phase != ChangePhase::Configuring && !is_provisioned {
            return self.ended_without_decision(state, host, outcome);
        }
        let can_confirm = self.settings.servers.is_some();
        let (credential, is_renewal) = (change.credential.clone(), change.is_renewal);
        if is_provisioned || may_be_configured {
            self.save_credential(state, host, &credential);
        }
        match outcome {
            CycleOutcome::Failed(error) if error.is_refused_restart() => {
                self.finish(state, host, Some("refused to restart"));
            }
            CycleOutcome::Provisioned if !can_confirm => self.finish(state, host, None),
            _ if !can_confirm => self.abandon(state, host),
            _ if is_provisioned || may_be_configured => self.set_phase(state, host, ChangePhase::Restarting),
            _ if is_renewal || *outcome == CycleOutcome::Updating => {
                self.set_phase(state, host, ChangePhase::Returning);
            }
            _ => self.abandon(state, host),
        }
    }

    fn ended_without_decision(&self, state: &mut RolloutState, host: &Identity, outcome: &CycleOutcome) {
        let Some(change) =
            state.pending.get_mut(host).filter(|change| change.phase == ChangePhase::Returning)
        else {
            return;
        };
        match outcome {
            CycleOutcome::ShutDown { .. } => {
                self.finish(state, host, Some("shut down by the helper after its return"));
            }
            // A pause would keep the server out of service after the helper has recovered.
            CycleOutcome::Deferred { .. }
            | CycleOutcome::Failed(CycleError::Helper { .. } | CycleError::EmptyConfiguration) => {
                state.finished.extend(change.credential.slot.take().map(|slot| slot.number));
                self.slots_changed.notify_one();
                self.set_phase(state, host, ChangePhase::Undecided);
            }
            _ => {}
        }
    }

    /// Handles a server that is still in provisioning mode after its restart.
    pub fn came_back(&self, host: &Identity) {
        let problem = Some("still in provisioning mode after the restart");
        let state = &mut *self.lock();
        if let Some(result) = state.unverified.iter().rfind(|result| result.host == *host) {
            state.results.push(ServerResult { problem, ..result.clone() });
            self.slots_changed.notify_one();
        }
        self.finish(state, host, problem);
    }

    /// Handles an event that says that a server is running. Events can be forged, so this returns true if a ping will
    /// decide instead.
    pub fn verifies(&self, host: &Identity) -> bool {
        let mut state = self.lock();
        let Some(change) = self.settings.servers.as_ref().and(state.pending.get_mut(host)) else {
            return false;
        };
        change.next_check = Instant::now();
        true
    }

    pub(super) fn set_phase(&self, state: &mut RolloutState, host: &Identity, phase: ChangePhase) {
        let Some(change) = state.pending.get_mut(host) else { return };
        (change.phase, change.since, change.is_interrupted) = (phase, Instant::now(), false);
        change.schedule_check(self.settings.staging.confirm_within);
        if self.settings.servers.is_some() {
            self.settings.journal.put(format!("{PENDING}{host}"), change);
        }
        self.pending_changed.notify_one();
    }

    /// Frees the server's slot without a result.
    pub(super) fn abandon(&self, state: &mut RolloutState, host: &Identity) {
        if let Some(change) = state.pending.remove(host) {
            self.settings.journal.delete(&format!("{PENDING}{host}"));
            state.finished.extend(change.credential.slot.map(|slot| slot.number));
            self.slots_changed.notify_one();
        }
    }

    /// Records the server's result and frees its slot.
    fn finish(&self, state: &mut RolloutState, host: &Identity, problem: Option<&'static str>) {
        let Some(change) = state.pending.get_mut(host) else { return };
        if let Some(slot) = change.credential.slot.take() {
            let revision = change.revision.clone();
            let result = ServerResult { host: host.clone(), slot, revision, problem };
            if self.settings.servers.is_none() {
                state.unverified.drain(..state.unverified.len().saturating_sub(MAX_UNVERIFIED));
                state.unverified.push_back(result.clone());
            }
            state.results.push(result);
            state.finished.push(slot.number);
            self.slots_changed.notify_one();
        }
        if std::mem::take(&mut change.is_renewal) {
            let result = if problem.is_some() { RenewalResult::Lost } else { RenewalResult::Renewed };
            self.settings.recorder.renewal_ended(host.as_str(), result, problem.unwrap_or_default());
        }
        let known = state.credentials.servers.get(host);
        let is_saved = known.is_some_and(|known| known.version == change.credential.version);
        if is_saved && change.credential.lost != problem.is_some() {
            change.credential.lost = problem.is_some();
            change.credential.version = change.credential.version.saturating_add(1);
            let credential = change.credential.clone();
            self.save_credential(state, host, &credential);
        }
        if problem.is_some() && self.settings.servers.is_some() {
            self.set_phase(state, host, ChangePhase::Lost);
        } else {
            self.abandon(state, host);
        }
    }

    pub(super) async fn confirm_servers(&self) {
        let (mut pings, mut pinged) = (FuturesUnordered::new(), HashSet::new());
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_idle = self.lock().pending.is_empty();
            tokio::select! {
                () = self.pending_changed.notified(), if is_idle => {}
                Some((host, sent, result)) = pings.next() => {
                    pinged.remove(&host);
                    self.handle_ping(&host, sent, &result);
                }
                _ = tick.tick(), if !is_idle => {
                    let now = Instant::now();
                    for (host, change) in &mut self.lock().pending {
                        if change.next_check <= now && pinged.len() < MAX_PINGS && pinged.insert(host.clone()) {
                            change.schedule_check(self.settings.staging.confirm_within);
                            pings.push(self.ping(host.clone(), now));
                        }
                    }
                }
            }
        }
    }

    async fn ping(&self, host: Identity, now: Instant) -> (Identity, Instant, PingResult) {
        let result = match &self.settings.servers {
            Some(servers) => servers.ping(&host).await,
            None => PingResult::Silent,
        };
        (host, now, result)
    }

    fn handle_ping(&self, host: &Identity, sent: Instant, result: &PingResult) {
        let state = &mut *self.lock();
        let Some(change) = state.pending.get_mut(host) else { return };
        let is_late = sent >= change.deadline(self.settings.staging.confirm_within);
        let is_serving = match result {
            PingResult::Answered { token, .. } => {
                change.token.is_none() || change.token == token.as_deref().map(token_digest)
            }
            PingResult::Silent => false,
            // If the broker was down, the server needs time to connect, too.
            PingResult::Unknown => {
                change.since = Instant::now();
                return;
            }
        };
        match change.phase {
            // Nobody looks for it during a pause. Other instances learn from the new version that it is still expected.
            ChangePhase::Returning if self.settings.control.state().paused.is_some() => {
                if change.credential.called_back {
                    change.credential.version = state.credentials.next_version(host, self.now_ms());
                    let credential = change.credential.clone();
                    self.save_credential(state, host, &credential);
                }
                self.set_phase(state, host, ChangePhase::Returning);
            }
            // It keeps running for some seconds after the call.
            ChangePhase::Returning if !is_late => {}
            _ if is_serving => {
                let credential = change.credential.clone();
                if credential.called_back {
                    self.undo_call(state, host);
                    self.call_failed(state, host, RenewalResult::Unreachable, "the call had no effect");
                } else {
                    self.save_credential(state, host, &credential);
                    self.finish(state, host, None);
                }
                if self.settings.fleet.noticed(SeenHost::Serves(host.clone())).is_err() {
                    self.settings.recorder.sighting_dropped("events");
                }
            }
            _ if !is_late => {}
            ChangePhase::Undecided | ChangePhase::Configuring | ChangePhase::Lost => {
                self.abandon(state, host);
            }
            ChangePhase::Restarting if change.is_interrupted => self.abandon(state, host),
            ChangePhase::Restarting => self.finish(state, host, Some("no answer after the restart")),
            ChangePhase::Returning => {
                self.finish(state, host, Some("not provisioned again after `reprovision` or an upgrade"));
                self.cancel_if_probe(state, host);
            }
        }
    }
}
