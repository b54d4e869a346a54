//! Follows each changed server until it is seen serving, also those of other instances and those that are lost.

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_proto::choria::Identity;
use tokio::time::{Instant, sleep, sleep_until};

use super::CensusTaker;
use crate::discovery::SeenHost;
use crate::model::{CycleError, CycleOutcome, RenewalResult};
use crate::rollout::records::failure::RecordFailure;
use crate::rollout::records::record::{RecordEvent, RecordPhase, ServerRecord, token_digest};
use crate::rollout::records::table::Awaited;
use crate::rollout::records::{Records, RolloutState};
use crate::rollout::servers::{PingResult, RunningServers};

/// Shortest time between two searches for servers that need a ping.
const TICK: Duration = Duration::from_millis(50);
/// Time between pings of a restarting server, in case its startup event is lost. Other instances leave it this much longer to
/// the one that has changed it.
const PING_EVERY: Duration = Duration::from_secs(5);
/// Time between pings of a server that was called back.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of open pings.
const MAX_PINGS: usize = 2048;
/// A cycle whose end is never reported gives up its slot after this time.
const MAX_CYCLE: Duration = Duration::from_hours(1);

/// What the pings of a server have shown.
enum Whereabouts {
    /// It waits in provisioning mode, under this name.
    Waiting(Identity),
    Running(PingResult),
}

impl CensusTaker {
    /// Begins to look for a server that may come up at any moment. Its cycle may still wait for a reply that was lost.
    pub fn may_serve_soon(&self, host: &Identity) {
        let state = &mut *self.records.lock();
        if self.records.sees_servers() && state.records.get(host).is_some_and(ServerRecord::is_in_cycle) {
            self.records.apply(state, host, RecordEvent::Configured);
        }
    }

    /// Handles the end of a server's cycle. `may_be_configured`: the next cycle would only finish this one.
    pub fn cycle_ended(&self, host: &Identity, outcome: &CycleOutcome, may_be_configured: bool) {
        let state = &mut *self.records.lock();
        if let CycleOutcome::Pending(machine) = outcome {
            return self.records.machine_pending(state, host, machine);
        }
        let is_configured = *outcome == CycleOutcome::Provisioned || may_be_configured;
        let record = state.records.get(host);
        let is_refused_restart = outcome.error().is_some_and(CycleError::is_refused_restart);
        // The cycle may finish what an earlier process began, and another instance may have given up on a slow one.
        let is_changing = record.is_some_and(|record| match record.phase() {
            RecordPhase::Configuring => record.is_in_cycle() || is_configured,
            RecordPhase::Restarting => is_refused_restart,
            RecordPhase::Lost | RecordPhase::Unverified => {
                *outcome == CycleOutcome::Provisioned && !record.called_back
            }
            _ => false,
        });
        if is_changing {
            let event = match outcome {
                _ if is_refused_restart => {
                    return self.lose(state, host, RecordFailure::other("refused to restart"));
                }
                CycleOutcome::Updating => RecordEvent::Updating,
                _ if is_configured => RecordEvent::Configured,
                _ => RecordEvent::Unchanged,
            };
            self.records.apply(state, host, event);
        }
        if *outcome == CycleOutcome::AlreadyServing && !self.check_soon(state, host) {
            self.believe_serving(state, host);
        }
        let phase = state.records.get(host).filter(|record| record.called_back).map(ServerRecord::phase);
        let is_foreseen = phase.is_some() && state.records.get(host).is_some_and(ServerRecord::is_foreseen);
        if let CycleOutcome::Failed(error) = outcome
            && !is_foreseen
            && (error.is_ours() || (phase.is_some() && matches!(error, CycleError::Token(_))))
        {
            state.records.pace.cycle_failed(host, error.message(), self.records.now_ms());
        }
        let is_refused = matches!(outcome, CycleOutcome::Deferred { .. })
            || outcome.error().is_some_and(|error| {
                error.is_ours() || matches!(error, CycleError::Token(_) | CycleError::Csr(_))
            });
        match phase {
            Some(RecordPhase::Called | RecordPhase::Returned)
                if matches!(outcome, CycleOutcome::ShutDown { .. }) =>
            {
                self.settings.recorder.host_retired(host.as_str());
                self.records.apply(state, host, RecordEvent::Retired);
            }
            Some(RecordPhase::Called | RecordPhase::Lost) if is_refused => {
                let why = outcome.message().unwrap_or_else(|| "the helper defers it".to_owned());
                self.records.apply(state, host, RecordEvent::Returned(RecordFailure::other(why)));
            }
            _ => {}
        }
    }

    /// Handles a server that is still in provisioning mode after its restart.
    pub fn came_back(&self, host: &Identity) {
        let state = &mut *self.records.lock();
        if self.records.is_bound(host) {
            // Anybody can answer under its name.
            state.census.doubted.insert(host.clone());
        } else {
            self.lose_unapplied(state, host);
        }
    }

    /// Handles a machine in provisioning mode that may have its name.
    pub fn machine_admitted(&self, host: &Identity) {
        let state = &mut *self.records.lock();
        if state.census.doubted.remove(host) {
            self.lose_unapplied(state, host);
        }
    }

    fn lose_unapplied(&self, state: &mut RolloutState, host: &Identity) {
        if matches!(state.records.phase(host), Some(RecordPhase::Restarting | RecordPhase::Unverified)) {
            self.lose(state, host, RecordFailure::other("still in provisioning mode after the restart"));
        }
    }

    /// Handles a server in provisioning mode that has entered the queue.
    pub fn queued(&self, host: &Identity) {
        let state = &mut *self.records.lock();
        // No ping shows that it is back from its update.
        if !self.records.sees_servers() && state.records.phase(host) == Some(RecordPhase::Called) {
            self.records.apply(state, host, RecordEvent::Unseen);
        }
    }

    /// Handles an event that says that a server is running. Events can be forged, so one is only believed if no ping can tell,
    /// and if the server was expected: by its record, or by the roster (`may_have_left`).
    pub fn announced(&self, host: &Identity, may_have_left: bool) {
        let state = &mut *self.records.lock();
        // An event may be forged, so the server stays silent until it has answered.
        let recorded = state.records.recorded_name(host).clone();
        if state.census.silent.contains_key(&recorded) && state.renewal.resting.remove(&recorded).is_some() {
            state.records.plan_again(&recorded);
            self.records.schedule_changed.notify_one();
        }

        if self.check_soon(state, host) {
            return;
        }
        let phase = state.records.phase(host);
        let is_expected = match phase {
            Some(RecordPhase::Restarting | RecordPhase::Unverified) if !self.records.sees_servers() => true,
            // Otherwise an event could end a pause.
            Some(RecordPhase::Lost) => false,
            _ => may_have_left,
        };
        if is_expected {
            state.census.has_seen_restart = true;
            self.believe_serving(state, host);
            if matches!(phase, None | Some(RecordPhase::Serving)) {
                self.records.tell_fleet(SeenHost::Confirmed(host.clone()));
            }
        }
    }

    fn believe_serving(&self, state: &mut RolloutState, host: &Identity) {
        match state.records.phase(host) {
            Some(RecordPhase::Serving) => {}
            None if state.records.is_full() || self.records.is_vacant(host) => {}
            // The next census finds out whether it is true.
            None if self.records.sees_servers() => {
                drop(self.records.adopt(state, host, Some(ServerRecord::sighted(self.records.now_ms()))));
            }
            _ => self.records.apply(state, host, RecordEvent::Answered),
        }
    }

    /// Plans a ping if the server is awaited and can be pinged. Returns whether it is.
    fn check_soon(&self, state: &mut RolloutState, running: &Identity) -> bool {
        let host = state.records.recorded_name(running).clone();
        let Some(record) = self.settings.servers.as_ref().and(state.records.get(&host)) else { return false };
        let (is_own, phase) = (self.records.is_own(record), record.phase());
        if phase == RecordPhase::Absent {
            state.records.awaited.insert(host.clone(), Awaited { since: Instant::now(), next_check: None });
        }
        let Some(awaited) = state.records.awaited.get_mut(&host) else { return false };
        if is_own || !phase.is_pending() {
            awaited.next_check = Some(Instant::now());
            self.records.awaited_changed.notify_one();
        }
        true
    }

    fn lose(&self, state: &mut RolloutState, host: &Identity, why: RecordFailure) {
        if state.records.get(host).is_some_and(ServerRecord::is_in_renewal) {
            self.settings.recorder.renewal_ended(host.as_str(), RenewalResult::Lost, &why.text);
        }
        self.records.apply(state, host, RecordEvent::Lost(why));
        self.records.cancel_if_unknown(state, host);
    }

    pub async fn confirm_servers(&self) {
        let (mut pings, mut pinged) = (FuturesUnordered::new(), HashSet::new());
        loop {
            let (now, mut next) = (Instant::now(), Instant::now() + Duration::from_hours(1));
            {
                let records = &mut self.records.lock().records;
                let mut awaited = std::mem::take(&mut records.awaited);
                for (host, awaited) in &mut awaited {
                    if let Some(at) = awaited.next_check.filter(|at| *at > now) {
                        next = next.min(at);
                        continue;
                    }
                    let Some(record) = records.get(host).filter(|_| !pinged.contains(host)) else { continue };
                    let at =
                        *awaited.next_check.get_or_insert_with(|| self.next_check(record, awaited.since));
                    if at <= now && pinged.len() < MAX_PINGS {
                        awaited.next_check = None;
                        pinged.insert(host.clone());
                        pings.push(self.look_for(
                            host.clone(),
                            records.running_name(host),
                            record.version,
                            record.phase(),
                        ));
                    } else {
                        next = next.min(at);
                    }
                }
                records.awaited = awaited;
            }
            let changed = async {
                tokio::select! {
                    () = self.records.awaited_changed.notified() => {}
                    () = sleep_until(next) => {}
                }
                sleep(TICK).await;
            };
            tokio::pin!(changed);
            loop {
                tokio::select! {
                    () = &mut changed => break,
                    Some(host) = pings.next() => {
                        pinged.remove(&host);
                        self.records.awaited_changed.notify_one();
                    }
                }
            }
        }
    }

    /// When a server that has been in its phase since `since` counts as lost.
    fn deadline(&self, record: &ServerRecord, since: Instant) -> Instant {
        let time = self.settings.staging.confirm_within;
        since
            + match record.phase() {
                RecordPhase::Configuring if record.is_in_cycle() => MAX_CYCLE,
                // Provider steps may take long.
                RecordPhase::Configuring if !self.records.is_own(record) => 2 * time,
                _ if self.records.is_own(record) => time,
                _ => time + PING_EVERY,
            }
    }

    fn next_check(&self, record: &ServerRecord, since: Instant) -> Instant {
        let every = match record.phase() {
            _ if !self.records.sees_servers() => MAX_CYCLE,
            RecordPhase::Called if self.records.is_own(record) => LOOK_EVERY,
            RecordPhase::Returned => (since.elapsed() / 8).clamp(LOOK_EVERY, Duration::from_secs(30)),
            RecordPhase::Lost => (since.elapsed() / 4).clamp(PING_EVERY, Duration::from_mins(10)),
            _ => PING_EVERY,
        };
        let (now, deadline) = (Instant::now(), self.deadline(record, since));
        let is_concluded = deadline <= now && (self.records.sees_servers() || !record.phase().is_pending());
        if is_concluded { now + every } else { deadline.min(now + every) }
    }

    /// Pings a server, draws the conclusion, and returns its name.
    async fn look_for(
        &self,
        host: Identity,
        running: Identity,
        version: i64,
        phase: RecordPhase,
    ) -> Identity {
        let sent = Instant::now();
        let found = match &self.settings.servers {
            None => Whereabouts::Running(PingResult::Silent),
            _ if !self.settings.control.state().is_responsible() => Whereabouts::Running(PingResult::Unknown),
            Some(servers) => locate(&self.records, servers.as_ref(), &host, &running, phase).await,
        };
        let state = &mut *self.records.lock();
        let Some((record, awaited)) = state.records.get(&host).zip(state.records.awaited.get(&host)) else {
            return host;
        };
        if record.version != version {
            return host;
        }
        let is_late = sent >= self.deadline(record, awaited.since);
        let is_serving = matches!(&found, Whereabouts::Running(PingResult::Answered { token, .. })
            if record.token.is_none() || record.token == token.as_deref().map(token_digest));
        match (found, phase) {
            (Whereabouts::Waiting(name), _) => {
                if is_late && phase == RecordPhase::Called && record.called_back {
                    self.records.apply(
                        state,
                        &host,
                        RecordEvent::Returned(RecordFailure::other("it waits in provisioning mode")),
                    );
                }
                self.records.tell_fleet(SeenHost::Returned(name));
            }
            // Nobody could see it. If the broker was down, the server needs time to connect, too.
            (Whereabouts::Running(PingResult::Unknown), _) if phase.is_pending() => {
                state
                    .records
                    .awaited
                    .entry(host.clone())
                    .and_modify(|awaited| awaited.since = Instant::now());
            }
            (Whereabouts::Running(PingResult::Unknown), _) => {}
            // It keeps running for some seconds after a call, and a cycle may still be configuring it.
            (_, RecordPhase::Called) if !is_late => {}
            (_, RecordPhase::Configuring) if !is_late && record.is_in_cycle() => {}
            (_, RecordPhase::Called) if is_serving && record.called_back => {
                self.records.call_refused(state, &host, RenewalResult::Unreachable, "the call had no effect");
            }
            _ if is_serving => self.confirm(state, &host),
            (_, RecordPhase::Absent) => drop(state.records.awaited.remove(&host)),
            _ if !is_late => {}
            (_, RecordPhase::Configuring | RecordPhase::Restarting) => {
                self.time_out(state, &host, RecordFailure::no_answer());
            }
            (_, RecordPhase::Called | RecordPhase::Returned) => {
                self.time_out(state, &host, RecordFailure::no_return());
            }
            (_, RecordPhase::Lost | RecordPhase::Serving | RecordPhase::Unverified) => {}
        }
        host
    }

    /// Handles a server that was not seen in time.
    fn time_out(&self, state: &mut RolloutState, host: &Identity, why: RecordFailure) {
        self.settings
            .recorder
            .host_unconfirmed(host.as_str(), self.records.sees_servers() || state.census.has_seen_restart);
        if self.records.sees_servers() {
            self.lose(state, host, why);
        } else {
            self.records.apply(state, host, RecordEvent::Unseen);
        }
    }

    /// Handles a server that has answered.
    pub fn confirm(&self, state: &mut RolloutState, host: &Identity) {
        if state.records.get(host).is_some_and(|record| record.is_in_renewal() && !record.called_back) {
            self.settings.recorder.renewal_ended(host.as_str(), RenewalResult::Renewed, "");
        }
        self.records.apply(state, host, RecordEvent::Answered);
    }
}

/// A server that is expected in provisioning mode is asked for there, because discovery doesn't run during a pause.
async fn locate(
    records: &Records,
    servers: &dyn RunningServers,
    host: &Identity,
    running: &Identity,
    phase: RecordPhase,
) -> Whereabouts {
    if matches!(phase, RecordPhase::Called | RecordPhase::Returned) {
        for name in std::iter::once(running).chain(Some(host).filter(|host| *host != running)) {
            match servers.ping_waiting(name).await {
                PingResult::Answered { .. } => return Whereabouts::Waiting(name.clone()),
                PingResult::Unknown => return Whereabouts::Running(PingResult::Unknown),
                PingResult::Silent => {}
            }
        }
    }
    Whereabouts::Running(records.ping(servers, running).await)
}
