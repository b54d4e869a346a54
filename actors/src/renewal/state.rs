//! Connects the pure function [`decide`] to the tracker's state, for the renewal loop and for `assessment/`.
//!
//! The methods here gather the inputs of a decision, and take due servers from the schedule. A due server that is
//! taken is always scheduled again, so a renewal that is blocked or fails is retried. [`RenewalState`] holds the few
//! inputs that are only in memory, such as the backoff of each server.

use std::collections::HashMap;
use std::time::Duration;

use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;

use super::decision::{FleetState, RenewalDecision, RenewalSubject, WaitReason, decide};
use super::diffs::ReplyDiff;
use super::rollback::RetryTriggers;
use super::schedule::NextEvaluation;
use crate::model::{OwnCredential, PreflightReason, PreflightResult};
use crate::servers::failure::RecordFailureKind;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::state::{TrackerState, Waiter};
use crate::servers::time::{DAY, UnixMillis, UnixSeconds};
use crate::vault::VaultError;

/// The longest time before a blocked server is evaluated again. An evaluation sends no request.
const MAX_OBSTACLE_DELAY: Duration = Duration::from_mins(5);

#[derive(Default)]
pub(crate) struct RenewalState {
    /// Servers that did not respond or refused their reprovision request: when that was, and the length of their
    /// backoff.
    pub backoffs: HashMap<Identity, (UnixSeconds, Duration)>,
    /// A server with an unpredictable outcome has come back, so such servers may be reprovisioned together.
    has_unpredictable_returned: bool,
    /// The instance has a state directory, and its last write there has failed.
    pub is_journal_unwritable: bool,
    signer_error: Option<String>,
    /// The expiry of each of this instance's own tokens and certificates.
    own_credentials: Vec<OwnCredential>,
}

impl ServerRecord {
    /// Whether too little is known to predict if the server would come back from reprovisioning.
    pub(super) fn is_unpredictable(&self, preflight: Option<&PreflightResult>) -> bool {
        // The expiry of its provisioning.jwt, its facts, or whether it can reach the provisioning broker is unknown.
        let reason = preflight.and_then(|result| result.reason);
        self.credential.provisioning_jwt_expires.is_none()
            || matches!(reason, Some(PreflightReason::FactsUnknown | PreflightReason::RouteUnknown))
    }

    /// Whether the server has entered provisioning mode after a reprovision request, and admission has not accepted
    /// its machine.
    pub(crate) fn is_pending_admission(&self) -> bool {
        self.phase() == RecordPhase::Returned && self.failure_kind == Some(RecordFailureKind::Pending)
    }
}

/// When to evaluate a due server again after this decision. Emergency renewal begins at `emergency_from`.
const fn next_evaluation(
    decision: &RenewalDecision<'_>,
    emergency_from: Option<UnixSeconds>,
) -> NextEvaluation {
    let (longest, until, waits_for_fleet) = match decision {
        _ if decision.waits_for_fleet() => (MAX_OBSTACLE_DELAY, emergency_from, true),
        RenewalDecision::Blocked { .. } => (MAX_OBSTACLE_DELAY, emergency_from, false),
        RenewalDecision::Wait { because: WaitReason::Rollback | WaitReason::Window, until } => {
            (MAX_OBSTACLE_DELAY, *until, false)
        }
        // A server that is not responding is scheduled again when it answers.
        RenewalDecision::Wait { .. } | RenewalDecision::Reprovision { .. } => (DAY, None, false),
    };
    NextEvaluation { longest, until, waits_for_fleet }
}

impl TrackerState {
    /// Gathers the inputs of [`decide`] that concern this server.
    ///
    /// The record keeps an operator's request until the server is configured, so one that has been sent already is left
    /// out. Several machines may answer to either name of a renamed server.
    pub(crate) fn subject<'a>(
        &'a self,
        host: &Identity,
        record: &'a ServerRecord,
        now: UnixMillis,
    ) -> RenewalSubject<'a> {
        // A backoff that seems to begin in the future is from before the clock was set back.
        let backoff = self.renewal.backoffs.get(host).filter(|(since, _)| *since <= now.seconds());

        let preflight = self.records.preflight_results.get(host);

        RenewalSubject {
            record,
            preflight,
            network_obstacle: self.networks.obstacle(record, preflight),
            request: record.request.filter(|_| !record.is_reprovisioning()),
            renews: self.records.schedule.renews(host, &record.credential),
            may_be_outdated: self.may_be_outdated(record),
            is_silent: self.is_silent(host),
            is_ambiguous: record
                .serves_as
                .iter()
                .chain([host])
                .any(|name| self.fleet_scan.ambiguous.contains(name)),
            backoff_until: backoff.map(|(since, delay)| *since + *delay),
        }
    }

    /// Gathers the fleet-wide inputs of [`decide`].
    pub(crate) fn fleet_state(&self, digest: &str, is_paused: bool, now: UnixMillis) -> FleetState<'_> {
        let revision = self.records.canary_limits.latest(digest);
        let RetryTriggers { resumed_at, data_changed, .. } = self.retry_triggers(&revision);
        // A suspended renewal doesn't make other servers wait.
        let is_unpredictable_in_progress = self.records.reprovisioning().iter().any(|host| {
            self.records.get(host).is_some_and(|record| {
                record.phase().is_under_way()
                    && !record.is_suspended()
                    && record.is_unpredictable(self.records.preflight_results.get(host))
            })
        });

        FleetState {
            schedule: &self.records.schedule,
            pace: self.pace(digest, &revision, now),
            revision,
            resumed_at,
            data_changed,
            is_paused,
            is_unpredictable_in_progress,
            has_unpredictable_returned: self.renewal.has_unpredictable_returned,
        }
    }

    /// What may have changed since a rollback, and so allows another retry.
    pub(crate) const fn retry_triggers<'a>(&self, revision: &'a str) -> RetryTriggers<'a> {
        let data_changed = self.records.preflight_results.inputs_changed_at();
        RetryTriggers { revision, resumed_at: self.orders().resumed_at, data_changed }
    }

    /// Decides whether to reprovision this server now. `None` if it has no record.
    pub(crate) fn decision(
        &self,
        host: &Identity,
        fleet: &FleetState<'_>,
        now: UnixMillis,
    ) -> Option<RenewalDecision<'_>> {
        Some(decide(&self.subject(host, self.records.get(host)?, now), fleet, now))
    }

    /// Whether the server did not answer the last ping or fleet scan.
    pub(crate) fn is_silent(&self, host: &Identity) -> bool {
        self.fleet_scan.silent.contains(host)
            || matches!(self.records.phase(host), Some(RecordPhase::Absent | RecordPhase::Lost))
    }

    /// Whether the expiry of the server's provisioning.jwt is unknown. The server needs that file to be provisioned
    /// again.
    pub(crate) fn has_unknown_jwt_expiry(&self, host: &Identity) -> bool {
        self.records.get(host).is_none_or(|known| known.credential.provisioning_jwt_expires.is_none())
    }

    /// Takes up to `count` due servers that only wait for their turn, beginning with the earliest expiry.
    ///
    /// Every server that is evaluated is scheduled again, in case it gets no new credentials. Servers that are not
    /// responding are returned too, but don't count toward `count`.
    pub(crate) fn take_due(&mut self, digest: &str, count: usize, now: UnixMillis) -> Vec<Identity> {
        // Only the pace is needed, which doesn't depend on a pause.
        let pace = self.fleet_state(digest, false, now).pace;
        if pace.wait_reasons.is_empty() {
            self.records.schedule.release_fleet_waiters();
        }

        let revision = self.records.canary_limits.latest(digest);
        let mut taken = Vec::new();
        let mut answering = 0;
        while answering < count
            && let Some((host, expires)) = self.records.pop_due(now.seconds())
        {
            // Taking a server changes the schedule, which the state of the fleet borrows.
            let RetryTriggers { resumed_at, data_changed, .. } = self.retry_triggers(&revision);
            // The flags are false, because a server that waits for a pause or for another server is in line anyway.
            let fleet = FleetState {
                schedule: &self.records.schedule,
                revision: revision.clone(),
                resumed_at,
                data_changed,
                is_paused: false,
                pace: pace.clone(),
                is_unpredictable_in_progress: false,
                has_unpredictable_returned: false,
            };
            let Some(record) = self.records.get(&host) else { continue };
            let decision = decide(&self.subject(&host, record, now), &fleet, now);
            let is_in_line = decision.is_in_line();

            let next = next_evaluation(&decision, self.records.schedule.emergency_from(&record.credential));
            self.records.schedule.schedule_evaluation(&host, expires, now.seconds(), next);

            if is_in_line {
                answering += usize::from(!self.is_silent(&host));
                taken.push(host);
            }
        }
        taken
    }

    /// Makes the renewal loop reconsider a server that it has skipped: at once if it is due, and otherwise at its
    /// regular time.
    pub(crate) fn reschedule_renewal(&mut self, host: &Identity) {
        self.records.reschedule_renewal(host);
        self.wake(&[Waiter::Renewal]);
    }

    /// Delays the next renewal of a server whose reprovision request has failed.
    pub(crate) fn postpone(&mut self, host: &Identity, now: UnixSeconds) {
        self.records.postpone(host, now);
    }

    /// Starts a backoff, during which a server that is not responding or has refused a request is left alone.
    pub(crate) fn back_off(&mut self, host: &Identity, now: UnixSeconds, time: Duration) {
        if self.records.get(host).is_some() {
            self.renewal.backoffs.insert(host.clone(), (now, time));
        }
    }

    /// Ends a server's backoff. Returns false if it had none.
    pub(crate) fn end_backoff(&mut self, host: &Identity) -> bool {
        self.renewal.backoffs.remove(host).is_some()
    }

    pub(crate) fn set_unpredictable_returned(&mut self, has_returned: bool) {
        self.renewal.has_unpredictable_returned = has_returned;
        self.wake(&[Waiter::Renewal]);
    }

    /// Drops concurrency to one server. It grows again with each successful renewal.
    pub(crate) const fn restart_slow_start(&mut self, now: UnixMillis) {
        self.records.pace.restart_slow_start(now);
    }

    /// Whether another server may receive this diff now. A diff that has not worked in this revision goes to one server
    /// at a time. Other diffs don't wait for it.
    pub(crate) fn has_room_for_diff(&self, revision: &str, diff: &ReplyDiff) -> bool {
        self.records.pace.has_worked(revision, diff) || !self.renewal_tally().diffs_on_trial.contains(diff)
    }

    /// Notes that the helper or our keys have failed for a server.
    pub(crate) fn note_failed_attempt(&mut self, host: &Identity, why: String, now: UnixMillis) {
        self.records.pace.attempt_failed(host, why, now);
    }

    /// Stores the result of a preflight check, and returns the previous one.
    pub(crate) fn store_preflight_result(
        &mut self,
        host: &Identity,
        result: PreflightResult,
        at: UnixMillis,
    ) -> Option<PreflightResult> {
        // The parts of a result on which a renewal decision depends: its failure, and what the renewal would change.
        let outcome_of = |result: &PreflightResult| (result.reason, result.changes.clone());
        let new = outcome_of(&result);
        let old = self.records.preflight_results.insert(host, result, at);

        // The renewal loop may have skipped the server because the old result was a failure, or predicted a known bad
        // diff.
        if old.as_ref().is_some_and(|old| (old.would_fail() || old.is_outdated()) && outcome_of(old) != new) {
            self.reschedule_renewal(host);
        }
        old
    }

    pub(crate) fn note_journal(&mut self, is_unwritable: bool) {
        if std::mem::replace(&mut self.renewal.is_journal_unwritable, is_unwritable) != is_unwritable {
            self.wake(&[Waiter::Renewal]);
        }
    }

    /// Why no token can be issued.
    pub(crate) fn signer_error(&self) -> Option<&str> {
        self.renewal.signer_error.as_deref()
    }

    /// Notes when `jwt_signing_token` expires, or why no token can be issued.
    pub(crate) fn note_signer(&mut self, expires: Result<Option<UnixSeconds>, &VaultError>) {
        if let Ok(expires) = expires {
            self.records.schedule.signer_expires = expires;
        }
        self.renewal.signer_error = expires.err().map(|error| chain(error));
    }

    /// The tokens and certificates of this instance.
    pub(crate) fn own_credentials(&self) -> &[OwnCredential] {
        &self.renewal.own_credentials
    }

    /// Stores this instance's own credentials. `own_ca` is the expiry of the CA with which this instance signs.
    pub(crate) fn note_own_credentials(
        &mut self,
        own_credentials: Vec<OwnCredential>,
        own_ca: Option<UnixSeconds>,
        now: UnixSeconds,
    ) {
        if let Some(expires) = own_ca {
            self.records.schedule.note_own_ca(expires, now);
        }
        self.renewal.own_credentials = own_credentials;
    }
}
