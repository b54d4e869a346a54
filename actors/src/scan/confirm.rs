//! Confirms that a server is back in service after any instance has configured or reprovisioned it.
//!
//! This file has two halves:
//!
//! - The methods up to `mark_lost` take news from provisioning attempts (`host/`) and from the scheduler.
//! - The loop `FleetScanner::confirm_servers` pings each *awaited* server, which is one whose provisioning is
//!   unconfirmed. A server that answers is confirmed. One that doesn't answer in time becomes `Lost`, and is pinged
//!   less and less often.
//!
//! If the record names a token, as in issuer networks, the reply must be signed with it, because another token doesn't
//! show that this provisioning has worked. The result of a ping is dropped if the record has changed since it was sent,
//! and the next ping doesn't wait for it.
//!
//! At first, only the instance that configured a server pings it, so that the instances don't all write its record.
//! This head start is an eighth of `confirm_within`, limited to 5 to 15 s. After that, any instance may confirm it.
//!
//! Pings need the optional fleet connection. Without it, a startup event counts as the reply, and a server that isn't
//! seen in time becomes `Unverified` instead of `Lost`.

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_proto::choria::Identity;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::FleetScanner;
use crate::discovery::SeenHost;
use crate::model::{AttemptError, AttemptOutcome, RenewalResult};
use crate::servers::credential::token_digest;
use crate::servers::failure::RecordFailure;
use crate::servers::record::{LossCause, RecordEvent, RecordPhase, ServerRecord};
use crate::servers::running::{PingResult, RunningServers};
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;

/// Shortest time between two searches for servers that need a ping.
const TICK: Duration = Duration::from_millis(50);
/// Time between pings of a restarting server, in case its startup event is lost. Also the extra time that other
/// instances wait before they declare the server lost.
const PING_EVERY: Duration = Duration::from_secs(5);
/// The longest time for which only the instance that configured a server pings it.
const HEAD_START: Duration = Duration::from_secs(15);
/// Time between pings of a server that is expected in provisioning mode.
const PING_EXPECTED_EVERY: Duration = Duration::from_secs(2);
/// The longest time between pings of a reprovisioned server that is stuck in provisioning mode.
const MAX_RETURNED_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time between pings of a lost server.
const MAX_LOST_INTERVAL: Duration = Duration::from_mins(10);
/// The longest time between two searches for servers that need a ping.
const MAX_IDLE: Duration = Duration::from_hours(1);
/// Maximum number of open pings.
const MAX_PINGS: usize = 2048;
/// A server whose provisioning attempt never reports its end counts as lost after this time.
const MAX_ATTEMPT: Duration = Duration::from_hours(1);

/// What the pings of a server have shown.
enum ServerLocation {
    /// The server is in provisioning mode, under this name.
    Waiting(Identity),
    /// The server was not found in provisioning mode. This is the result of the ping on the fleet connection.
    Running(PingResult),
}

/// A server that is to be pinged now, with what its record says before the ping.
struct DuePing {
    /// The name in the server's record.
    host: Identity,
    /// The name under which the server answers once it is in service. Its configuration may have renamed it.
    running_name: Identity,
    /// The record's version, which every event raises.
    version: i64,
    phase: RecordPhase,
}

impl FleetScanner {
    /// Starts pinging a server that may come up at any moment, even if its provisioning attempt is still waiting for
    /// a lost RPC reply.
    pub(crate) fn expect_restart(&self, host: &Identity) {
        let state = &mut *self.store.lock_mut();
        let awaits_restart = |record: &ServerRecord| {
            // An earlier attempt ended in `configure_unanswered`, and this one finishes it.
            let is_resumed = record.phase() == RecordPhase::Restarting
                && record.loss_cause() == Some(LossCause::NotRestarted);
            record.is_in_attempt() || is_resumed
        };

        if self.store.has_fleet_connection() && state.records.get(host).is_some_and(awaits_restart) {
            self.store.apply(state, host, RecordEvent::Configured);
        }
    }

    /// Like `Self::expect_restart`, for a machine that was never told to restart, because `configure` got no reply
    /// or a step after it failed.
    ///
    /// The time already spent counts toward the deadline, so that dead machines don't hold their canary slots for
    /// twice as long. Their loss is not blamed on the configuration.
    pub(crate) fn configure_unanswered(&self, host: &Identity) {
        let state = &mut *self.store.lock_mut();
        if !self.store.has_fleet_connection()
            || !state.records.get(host).is_some_and(ServerRecord::is_in_attempt)
        {
            return;
        }

        // The new phase would start the deadline anew.
        let began = state.records.awaited_since(host);
        self.store.apply(state, host, RecordEvent::ConfigureUnanswered);

        if let Some(began) = began {
            state.records.set_awaited_since(host, began);
        }
    }

    /// Updates a server's record when its provisioning attempt ends. `may_be_configured` means that `configure` may
    /// have been sent, so the next attempt would only finish this one.
    pub(crate) fn attempt_ended(&self, host: &Identity, outcome: &AttemptOutcome, may_be_configured: bool) {
        let state = &mut *self.store.lock_mut();
        // Admission has not accepted the machine. The record only changes if we have reprovisioned this server.
        if let AttemptOutcome::Pending(machine) = outcome {
            self.store.machine_pending(state, host, machine);
            return;
        }

        self.end_provisioning(state, host, outcome, may_be_configured);
        // The server has replied that it is no longer in provisioning mode.
        if *outcome == AttemptOutcome::AlreadyServing {
            let will_be_pinged = self.schedule_ping(state, host);
            if !will_be_pinged {
                self.assume_in_service(state, host);
            }
        }

        if let AttemptOutcome::Failed(error) = outcome {
            self.slow_down_renewal(state, host, error);
        }
        self.record_reprovision_outcome(state, host, outcome);
    }

    /// Records the result of the provisioning that an attempt was carrying out, if it got far enough to start
    /// one.
    fn end_provisioning(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        outcome: &AttemptOutcome,
        may_be_configured: bool,
    ) {
        let Some(record) = state.records.get(host) else { return };
        let is_configured = *outcome == AttemptOutcome::Provisioned || may_be_configured;
        let is_refused_restart = outcome.error().is_some_and(AttemptError::is_refused_restart);

        // - `Configuring` may have been written by an earlier process, whose work this attempt has finished.
        // - `Restarting` is set before the server replies to `restart`, so a refusal has to correct it.
        // - Another instance may have given up on a slow attempt that has now succeeded.
        let is_changing = match record.phase() {
            RecordPhase::Configuring => record.is_in_attempt() || is_configured,
            RecordPhase::Restarting => is_refused_restart,
            RecordPhase::Lost | RecordPhase::Unverified => {
                *outcome == AttemptOutcome::Provisioned && !record.is_reprovisioning()
            }
            _ => false,
        };
        if !is_changing {
            return;
        }

        if is_refused_restart {
            self.mark_lost(state, host, RecordFailure::other("refused to restart"));
            return;
        }

        let event = match outcome {
            // The server upgrades Choria instead of being configured.
            AttemptOutcome::Updating => RecordEvent::Updating,
            _ if is_configured => RecordEvent::Configured,
            // The server was not configured, so the record goes back to what it was before the attempt.
            _ => RecordEvent::HadNoEffect,
        };
        self.store.apply(state, host, event);
    }

    /// Makes renewal back off after a failed attempt, if the next reprovisioned server may fail in the same way.
    ///
    /// A failure that was expected when the server was reprovisioned says nothing about other servers. Nor does a
    /// configuration that an emergency renewal has withheld.
    fn slow_down_renewal(&self, state: &mut TrackerState, host: &Identity, error: &AttemptError) {
        let requested = state.records.get(host).filter(|record| record.is_reprovisioning());
        let is_expected_to_stay_out =
            requested.is_some_and(|record| record.is_expected_to_stay_out() || record.is_withheld());
        let has_returned_with_bad_token = requested.is_some() && matches!(error, AttemptError::Token { .. });

        if !is_expected_to_stay_out && (error.is_ours() || has_returned_with_bad_token) {
            state.note_failed_attempt(host, error.message(), self.store.now_ms());
        }
    }

    /// Records that a reprovisioned server has been shut down, or is stuck in provisioning mode.
    fn record_reprovision_outcome(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        outcome: &AttemptOutcome,
    ) {
        let Some(record) = state.records.get(host).filter(|record| record.is_reprovisioning()) else {
            return;
        };
        let is_deferred = matches!(outcome, AttemptOutcome::Deferred { .. });
        // We have refused to provision the server: our helper or keys have failed, or its provisioning.jwt or its
        // certificate request was not accepted.
        let is_refused = outcome.error().is_some_and(|error| {
            error.is_ours() || matches!(error, AttemptError::Token { .. } | AttemptError::Csr(_))
        });

        match record.phase() {
            RecordPhase::Expected | RecordPhase::Returned
                if matches!(outcome, AttemptOutcome::ShutDown { .. }) =>
            {
                self.settings.recorder.host_retired(host.as_str());
                self.store.apply(state, host, RecordEvent::Retired);
            }
            // The server is only deferred until its network is reachable again, which is not a failure.
            RecordPhase::Expected
                if is_deferred
                    && record.placement.network.is_some()
                    && self.store.is_network_unreachable(record) => {}
            RecordPhase::Expected | RecordPhase::Lost if is_deferred || is_refused => {
                let why = outcome.message().unwrap_or_else(|| "the server is deferred".to_owned());
                self.store.apply(state, host, RecordEvent::Returned(RecordFailure::other(why)));
            }
            _ => {}
        }
    }

    /// Handles a server that is still in provisioning mode after its restart, which is a failure.
    pub(crate) fn still_in_provisioning_mode(&self, host: &Identity) {
        let state = &mut *self.store.lock_mut();
        if self.store.is_bound(host) {
            // The name is bound to one host key, but any machine can answer under it. So this only counts once the
            // machine has attested that key, in `machine_admitted`.
            state.fleet_scan.awaiting_attestation.insert(host.clone());
        } else {
            self.mark_lost_if_unapplied(state, host);
        }
    }

    /// Handles a machine in provisioning mode that has passed admission. Completes what
    /// [`Self::still_in_provisioning_mode`] postponed.
    pub(crate) fn machine_admitted(&self, host: &Identity) {
        let state = &mut *self.store.lock_mut();
        let awaited_attestation = state.fleet_scan.awaiting_attestation.remove(host);
        if awaited_attestation {
            self.mark_lost_if_unapplied(state, host);
        }
    }

    /// Counts a server as lost because its restart has not applied its configuration.
    fn mark_lost_if_unapplied(&self, state: &mut TrackerState, host: &Identity) {
        if matches!(state.records.phase(host), Some(RecordPhase::Restarting | RecordPhase::Unverified)) {
            self.mark_lost(state, host, RecordFailure::other("still in provisioning mode after the restart"));
        }
    }

    /// Handles a server in provisioning mode that has entered the queue.
    pub(crate) fn queued(&self, host: &Identity) {
        let state = &mut *self.store.lock_mut();
        // Without pings, this is the only sign that the server is back from its Choria upgrade.
        if !self.store.has_fleet_connection() && state.records.phase(host) == Some(RecordPhase::Expected) {
            self.store.apply(state, host, RecordEvent::Unverifiable);
        }
    }

    /// Handles a lifecycle event that says that a server is running.
    ///
    /// Events can be forged, so an event is only believed if no ping can verify it, and if the server was expected to
    /// start. Either its record says so, or a running or failed attempt may have configured it.
    pub(crate) fn announced(&self, host: &Identity, may_have_left: bool) {
        let state = &mut *self.store.lock_mut();

        // The event may be forged, so the server still counts as silent. But its renewal backoff ends, so that the
        // renewal loop pings it.
        let recorded = state.records.recorded_name(host).clone();
        if state.fleet_scan.silent.contains(&recorded) {
            let had_backoff = state.end_backoff(&recorded);
            if had_backoff {
                state.reschedule_renewal(&recorded);
            }
        }

        let will_be_pinged = self.schedule_ping(state, host);
        if will_be_pinged {
            return;
        }

        let phase = state.records.phase(host);
        let is_expected = match phase {
            Some(RecordPhase::Restarting | RecordPhase::Unverified) if !self.store.has_fleet_connection() => {
                true
            }
            // Lost servers pause provisioning, and a forged event must not end that pause.
            Some(RecordPhase::Lost) => false,
            _ => may_have_left,
        };
        if is_expected {
            state.fleet_scan.has_seen_restart = true;
            self.assume_in_service(state, host);
            // No provisioning of this server is in progress, so nothing else would notify the scheduler.
            if matches!(phase, None | Some(RecordPhase::Serving)) {
                self.store.tell_scheduler(SeenHost::Confirmed(host.clone()));
            }
        }
    }

    /// Records a server as in service although no ping has shown that.
    fn assume_in_service(&self, state: &mut TrackerState, host: &Identity) {
        match state.records.phase(host) {
            Some(RecordPhase::Serving) => {}
            // A vacant name was taken from its machine by an operator. That machine may still run, but must not get a
            // record.
            None if state.records.is_full() || self.store.is_vacant(host) => {}
            // The record stays in memory until the next fleet scan verifies it.
            None if self.store.has_fleet_connection() => {
                self.store.adopt(state, host, Some(ServerRecord::seen_running(self.store.now_ms())));
            }
            _ => self.store.apply(state, host, RecordEvent::Answered),
        }
    }

    /// Schedules a ping if the server is awaited and we have a fleet connection. Returns whether some instance will
    /// ping it.
    fn schedule_ping(&self, state: &mut TrackerState, running_name: &Identity) -> bool {
        if !self.store.has_fleet_connection() {
            return false;
        }

        let host = state.records.recorded_name(running_name).clone();
        let Some(record) = state.records.get(&host) else { return false };
        let is_own_provisioning = self.store.is_own_provisioning(record);
        let phase = record.phase();
        // An absent server went silent without a change of ours, so it is not awaited yet.
        if phase == RecordPhase::Absent {
            state.await_absent(&host);
        }
        if state.records.awaited_since(&host).is_none() {
            return false;
        }

        // A provisioning that is under way is left to the instance that has started it.
        if is_own_provisioning || !phase.is_under_way() {
            state.ping_soon(&host);
        }
        true
    }

    /// Records that a server did not come back after it was configured or reprovisioned.
    fn mark_lost(&self, state: &mut TrackerState, host: &Identity, why: RecordFailure) {
        if state.records.get(host).is_some_and(ServerRecord::is_in_renewal) {
            self.settings.recorder.renewal_ended(host.as_str(), RenewalResult::Lost, &why.text);
        }

        self.store.apply(state, host, RecordEvent::Lost(why));
        // If we reprovisioned the server without knowing its provisioning.jwt, that token may have been invalid. So
        // the requests for other such servers are canceled.
        self.store.cancel_requests_with_unknown_jwt(state, host);
    }

    /// Pings each awaited server whenever its check is due. Never returns.
    pub(crate) async fn confirm_servers(&self) {
        let mut pings = FuturesUnordered::new();
        let mut pinged = HashSet::new();

        loop {
            let (due, next) = self.take_due_pings(&mut pinged);
            for ping in due {
                pings.push(self.ping_and_update(ping));
            }

            // Drive the open pings until it is time for the next search.
            // A search is due when the awaited servers change, a ping ends, or the next ping is due.
            let has_ended = Notify::new();
            let changed = async {
                tokio::select! {
                    () = self.store.awaited_changed() => {}
                    () = has_ended.notified() => {}
                    () = sleep_until(next) => {}
                }
                sleep(TICK).await;
            };
            tokio::pin!(changed);
            loop {
                tokio::select! {
                    () = &mut changed => break,
                    Some(ping) = pings.next() => {
                        pinged.remove(&(ping.host, ping.version));
                        has_ended.notify_one();
                    }
                }
            }
        }
    }

    /// Returns the pings to send now, and when the next one is due. Adds them to `pinged`, which holds the server's
    /// name and record version for each ping in flight.
    fn take_due_pings(&self, pinged: &mut HashSet<(Identity, i64)>) -> (Vec<DuePing>, Instant) {
        let now = Instant::now();
        let mut next = now + MAX_IDLE;
        let mut due = Vec::new();

        let planned = self.store.lock_mut().records.plan_pings(now, |host, record, awaited| {
            let open = (host.clone(), record.version);
            if pinged.contains(&open) {
                return;
            }

            let at = *awaited.next_ping.get_or_insert_with(|| self.next_ping(record, awaited.since));
            if at <= now && pinged.len() < MAX_PINGS {
                awaited.next_ping = None;
                pinged.insert(open);
                due.push(DuePing {
                    host: host.clone(),
                    running_name: record.serves_as.as_ref().unwrap_or(host).clone(),
                    version: record.version,
                    phase: record.phase(),
                });
            } else {
                next = next.min(at);
            }
        });
        (due, planned.map_or(next, |at| at.min(next)))
    }

    /// When a server that has been in its phase since `since` counts as lost.
    fn deadline(&self, record: &ServerRecord, since: Instant) -> Instant {
        let confirm_within = self.settings.canary.confirm_within;
        let timeout = match record.phase() {
            // An attempt of this process is running, and reports its own end.
            RecordPhase::Configuring if record.is_in_attempt() => MAX_ATTEMPT,
            // Another instance is configuring the server, and its provider steps, such as for DNS, may be slow.
            RecordPhase::Configuring if !self.store.is_own_provisioning(record) => 2 * confirm_within,
            _ if self.store.is_own_provisioning(record) => confirm_within,
            // The instance that started the provisioning gets to record the loss first.
            _ => confirm_within + PING_EVERY,
        };

        since + timeout
    }

    /// When to ping a server that has been in its phase since `since`.
    fn next_ping(&self, record: &ServerRecord, since: Instant) -> Instant {
        let every = match record.phase() {
            // Without the fleet connection there is nothing to ping, and only the check at the deadline matters.
            _ if !self.store.has_fleet_connection() => MAX_ATTEMPT,
            RecordPhase::Expected if self.store.is_own_provisioning(record) => PING_EXPECTED_EVERY,
            // The longer a server is stuck or lost, the less often it is pinged.
            RecordPhase::Returned => (since.elapsed() / 8).clamp(PING_EXPECTED_EVERY, MAX_RETURNED_INTERVAL),
            RecordPhase::Lost => (since.elapsed() / 4).clamp(PING_EVERY, MAX_LOST_INTERVAL),
            RecordPhase::Configuring | RecordPhase::Restarting if !self.store.is_own_provisioning(record) => {
                let head_start = (self.settings.canary.confirm_within / 8).min(HEAD_START);
                head_start.saturating_sub(since.elapsed()).max(PING_EVERY)
            }
            _ => PING_EVERY,
        };

        // Before the deadline, one check falls on it, so that a loss is noticed on time. After the deadline, checks
        // follow at the regular interval. The exception is an overdue provisioning without pings, which is checked at
        // once, because its next regular check would be an hour away.
        let now = Instant::now();
        let deadline = self.deadline(record, since);
        let is_concluded =
            deadline <= now && (self.store.has_fleet_connection() || !record.phase().is_under_way());
        if is_concluded { now + every } else { deadline.min(now + every) }
    }

    /// Pings a server, and updates its record with the result.
    async fn ping_and_update(&self, ping: DuePing) -> DuePing {
        let sent = Instant::now();
        let found = match &self.settings.servers {
            None => ServerLocation::Running(PingResult::Silent),
            // A standby leaves the pings to the leader.
            _ if !self.settings.control.state().is_responsible() => {
                ServerLocation::Running(PingResult::Unknown)
            }
            Some(servers) => locate(&self.store, servers.as_ref(), &ping).await,
        };

        self.apply_ping_result(&ping, sent, found);
        ping
    }

    /// Updates a server's record with the result of a ping that started at `sent`, unless the record has changed
    /// since.
    fn apply_ping_result(&self, ping: &DuePing, sent: Instant, found: ServerLocation) {
        let host = &ping.host;
        let phase = ping.phase;

        let state = &mut *self.store.lock_mut();
        let Some(record) = state.records.get(host) else { return };
        let Some(since) = state.records.awaited_since(host) else { return };
        if record.version != ping.version {
            return;
        }

        // A deployment can have several broker networks. While we can't reach the server's, no deadline passes.
        let is_network_unreachable = self.store.is_network_unreachable(record);
        let is_late = sent >= self.deadline(record, since) && !is_network_unreachable;
        // An answer with another token doesn't show that this provisioning has worked.
        let is_serving = match &found {
            ServerLocation::Running(PingResult::Answered { token, .. }) => {
                record.token.is_none() || record.token == token.as_deref().map(token_digest)
            }
            _ => false,
        };

        match (found, phase) {
            (ServerLocation::Waiting(name), _) => {
                if is_late && phase == RecordPhase::Expected && record.is_reprovisioning() {
                    let failure = RecordFailure::other("it waits in provisioning mode");
                    self.store.apply(state, host, RecordEvent::Returned(failure));
                }
                self.store.tell_scheduler(SeenHost::Returned(name));
            }
            // The ping itself failed, so the deadline restarts. After an outage, the server needs time to reconnect
            // too.
            (ServerLocation::Running(PingResult::Unknown), _) if phase.is_under_way() => {
                state.records.set_awaited_since(host, Instant::now());
            }
            (ServerLocation::Running(PingResult::Unknown), _) => {}
            // A server keeps running for a few seconds after a reprovision request, so a reply means nothing yet. The
            // same holds while an attempt is still configuring it.
            (_, RecordPhase::Expected) if !is_late => {}
            (_, RecordPhase::Configuring) if !is_late && record.is_in_attempt() => {}
            (_, RecordPhase::Expected) if is_serving && record.is_reprovisioning() => {
                // The server still runs at the deadline.
                self.store.reprovision_refused(
                    state,
                    host,
                    RenewalResult::Unreachable,
                    "the reprovision request had no \
                    effect",
                );
            }
            _ if is_serving => self.confirm(state, host),
            // The event that announced the absent server was wrong, so it is not pinged again.
            (_, RecordPhase::Absent) => state.records.stop_awaiting(host),
            _ if !is_late => {}
            (_, RecordPhase::Configuring | RecordPhase::Restarting) => {
                self.time_out(state, host, RecordFailure::no_answer());
            }
            (_, RecordPhase::Expected | RecordPhase::Returned) => {
                self.time_out(state, host, RecordFailure::no_return());
            }
            (_, RecordPhase::Lost | RecordPhase::Serving | RecordPhase::Unverified) => {}
        }
        self.update_suspension(state, host, is_network_unreachable);
    }

    /// Suspends a provisioning while the server's network is unreachable. A suspended provisioning gives up its canary
    /// slot and its place in slow start, so that the other networks can continue.
    fn update_suspension(&self, state: &mut TrackerState, host: &Identity, is_network_unreachable: bool) {
        let Some(record) = state.records.get(host).filter(|record| record.phase().is_under_way()) else {
            return;
        };

        // Leave the record to the instance that started the provisioning, which may still reach the network. If that
        // instance were running, it would have recorded a result by this time.
        let is_abandoned =
            self.store.now_ms().since(record.phase_since) > 2 * self.settings.canary.confirm_within;
        let may_change = (self.store.is_own_provisioning(record) || is_abandoned)
            && record.provisioning.is_some()
            && !record.is_in_attempt();
        if may_change && record.is_suspended() != is_network_unreachable {
            self.store.apply(state, host, RecordEvent::Suspended(is_network_unreachable));
        }
        // Restart the deadline, so that the server has its full time once the network is reachable again.
        if is_network_unreachable {
            state.records.set_awaited_since(host, Instant::now());
        }
    }

    /// Handles a server that was not seen in time.
    fn time_out(&self, state: &mut TrackerState, host: &Identity, why: RecordFailure) {
        // Without pings, silence only suggests a fault if startup events are known to reach us.
        let sees_restarts = self.store.has_fleet_connection() || state.fleet_scan.has_seen_restart;
        self.settings.recorder.host_unconfirmed(host.as_str(), sees_restarts);

        if self.store.has_fleet_connection() {
            self.mark_lost(state, host, why);
        } else {
            self.store.apply(state, host, RecordEvent::Unverifiable);
        }
    }

    /// Records that a server has answered and is in service, and reports a renewal that this completes.
    pub(crate) fn confirm(&self, state: &mut TrackerState, host: &Identity) {
        let is_renewed = |record: &ServerRecord| {
            record.is_in_renewal() && !record.is_reprovisioning() && !record.is_rolled_back()
        };
        if state.records.get(host).is_some_and(is_renewed) {
            self.settings.recorder.renewal_ended(host.as_str(), RenewalResult::Renewed, "");
        }
        self.store.apply(state, host, RecordEvent::Answered);
    }
}

/// Pings a server. If it is expected in provisioning mode, it is pinged there first, because discovery doesn't run
/// during a pause. A renamed server may be there under either name.
async fn locate(store: &ServerStore, servers: &dyn RunningServers, ping: &DuePing) -> ServerLocation {
    let DuePing { host, running_name, version, phase } = ping;

    if matches!(phase, RecordPhase::Expected | RecordPhase::Returned) {
        let former_name = (host != running_name).then_some(host);
        for name in std::iter::once(running_name).chain(former_name) {
            match servers.ping_in_provisioning_mode(name).await {
                PingResult::Answered { .. } => return ServerLocation::Waiting(name.clone()),
                PingResult::Unknown => return ServerLocation::Running(PingResult::Unknown),
                PingResult::Silent => {}
            }
        }
    }

    // Usually the server was provisioned while the first ping waited for its timeout.
    let has_changed = store.lock().records.get(host).is_none_or(|record| record.version != *version);
    if has_changed {
        return ServerLocation::Running(PingResult::Unknown);
    }
    ServerLocation::Running(store.ping(running_name).await)
}
