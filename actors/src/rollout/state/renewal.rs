//! Gathers what [`decide`] needs from the state, and keeps the schedule in step with its answers.

use std::collections::HashMap;
use std::time::Duration;

use quartermaster_proto::choria::Identity;

use super::decision::{CallConditions, CallDecision, CallSubject, WaitReason, decide};
use super::diffs::DiffTallies;
use super::failure::RecordFailureKind;
use super::pace::{Pace, PaceInputs};
use super::record::{CallRequest, RecordPhase, ServerRecord};
use super::{RolloutState, Waiter};
use crate::model::{OwnCredential, Rehearsal, RehearsalReason};
use crate::rollout::time::{DAY, UnixMillis, UnixSeconds};

/// The longest time between two looks at a due server that is not called. Looking sends nothing.
const MAX_OBSTACLE_DELAY: Duration = Duration::from_mins(5);

#[derive(Default)]
pub(super) struct RenewalState {
    /// Servers that were silent or have refused their call: when that was, and how long they rest.
    pub resting: HashMap<Identity, (UnixSeconds, Duration)>,
    has_unknown_returned: bool,
    signer_error: Option<String>,
    logins: Vec<OwnCredential>,
}

impl ServerRecord {
    /// Whether too little is known to tell if it would return after a call.
    pub(super) fn is_unknown(&self, rehearsal: Option<&Rehearsal>) -> bool {
        let reason = rehearsal.and_then(|found| found.reason);
        self.credential.provisioning_expires.is_none()
            || matches!(reason, Some(RehearsalReason::FactsUnknown | RehearsalReason::RouteUnknown))
    }

    /// Whether it has returned after a call, and its machine was not admitted.
    pub fn is_refused_its_name(&self) -> bool {
        self.phase() == RecordPhase::Returned && self.failure_kind == Some(RecordFailureKind::Pending)
    }
}

impl RolloutState {
    pub fn subject<'a>(
        &'a self,
        host: &Identity,
        record: &'a ServerRecord,
        now: UnixMillis,
    ) -> CallSubject<'a> {
        // A rest that seems to begin in the future is from before the clock was set back.
        let rest = self.renewal.resting.get(host).filter(|(since, _)| *since <= now.seconds());

        CallSubject {
            record,
            rehearsal: self.records.rehearsals.get(host),
            request: record.request.filter(|_| !record.is_called()),
            renews: self.records.schedule.renews(host, &record.credential),
            may_be_outdated: self.may_be_outdated(record),
            is_silent: self.is_silent(host),
            rests_until: rest.map(|(since, rest)| *since + *rest),
        }
    }

    /// The fleet as it is. `in_line` is the number of due servers that the schedule has already given out.
    pub fn conditions(
        &self,
        digest: &str,
        is_paused: bool,
        in_line: usize,
        now: UnixMillis,
    ) -> CallConditions<'_> {
        let calm = self.calm_conditions(digest);
        let is_unknown_away = self.records.called().iter().any(|host| {
            self.records.get(host).is_some_and(|record| {
                record.phase().is_under_way() && record.is_unknown(self.records.rehearsals.get(host))
            })
        });

        let refused = self.records.awaited_records().filter(|(_, record)| {
            record.is_refused_its_name() && record.since >= self.orders.resumed && !record.is_foreseen()
        });
        let has_probe = self.records.pace.has_retired()
            && self.records.rehearsals.iter().any(|(_, found)| found.is_known_to_stay());

        let renewals: Vec<_> = self.open_renewals().collect();
        let diffs = self.tally(&renewals, &calm.revision);
        let losses: Vec<_> = renewals.into_iter().filter(|(_, result)| result.is_lost()).collect();
        let inputs = PaceInputs {
            losses: &losses,
            diffs: &diffs,
            revision: &calm.revision,
            is_suspect: self.applied_brake(digest, now).is_some_and(|applied| !applied.brake.may_probe()),
            has_proven_revision: self.records.brakes.is_any_proven(),
            pending: refused.map(|(host, record)| (record.since, host)).max(),
            data_changed: has_probe.then_some(calm.data_changed),
            backlog: in_line + self.records.schedule.backlog(),
        };

        let pace = self.records.pace.at(&inputs, now, &self.staging);
        CallConditions { is_paused, pace, diffs, is_unknown_away, ..calm }
    }

    /// The fleet as it is once pauses and brakes have ended, and no server is away.
    pub fn calm_conditions(&self, digest: &str) -> CallConditions<'_> {
        CallConditions {
            schedule: &self.records.schedule,
            revision: self.records.brakes.latest(digest),
            resumed: self.orders.resumed,
            data_changed: self.records.rehearsals.edition_changed(),
            is_paused: false,
            pace: Pace::OPEN,
            diffs: DiffTallies::default(),
            is_unknown_away: false,
            has_unknown_returned: self.renewal.has_unknown_returned,
        }
    }

    /// The diffs under the latest revision.
    pub fn latest_diffs(&self, digest: &str) -> DiffTallies {
        self.diff_tallies(&self.records.brakes.latest(digest), None)
    }

    /// The fleet for the choice of candidates. Servers whose diff is held must not take the places of others.
    pub fn line_conditions(&self, digest: &str, diffs: &DiffTallies) -> CallConditions<'_> {
        CallConditions { diffs: diffs.clone(), ..self.calm_conditions(digest) }
    }

    /// `None` if the server has no record.
    pub fn decision(
        &self,
        host: &Identity,
        fleet: &CallConditions<'_>,
        now: UnixMillis,
    ) -> Option<CallDecision<'_>> {
        Some(decide(&self.subject(host, self.records.get(host)?, now), fleet, now))
    }

    /// Whether the server did not answer when it was last asked.
    pub fn is_silent(&self, host: &Identity) -> bool {
        self.census.silent.contains(host)
            || matches!(self.records.phase(host), Some(RecordPhase::Absent | RecordPhase::Lost))
    }

    /// Whether the expiry of its provisioning.jwt is unknown, which it needs to return after a call.
    pub fn has_unknown_token(&self, host: &Identity) -> bool {
        self.records.get(host).is_none_or(|known| known.credential.provisioning_expires.is_none())
    }

    /// Why a wanted server is not simply waiting for its turn.
    pub fn why_not_called(
        &self,
        host: &Identity,
        fleet: &CallConditions<'_>,
        now: UnixMillis,
    ) -> Option<String> {
        let record = self.records.get(host)?;
        let server = self.subject(host, record, now);
        // Only a request lets a server that is not due show what would stand in its way.
        let server =
            CallSubject { request: server.request.or_else(|| Some(CallRequest::default())), ..server };

        match decide(&server, fleet, now) {
            CallDecision::Blocked { .. }
                if let Some(found) = server.rehearsal.filter(|found| found.would_fail()) =>
            {
                Some(found.detail.clone())
            }
            // A request since then has renewed its retries, and waits for its turn.
            _ if record.put_back.as_ref().is_some_and(|put_back| put_back.times > 0) => {
                record.put_back_failure()
            }
            CallDecision::Blocked { because } => Some(because.to_string()),
            CallDecision::Wait { because: because @ WaitReason::InProgress, .. } => Some(because.to_string()),
            // It stays so between the end of one rest and the next attempt.
            _ if server.rests_until.is_none() => None,
            _ if server.is_silent => Some(WaitReason::Silent.to_string()),
            _ => record.failure.clone().or_else(|| record.refusal.clone()),
        }
    }

    /// Gives out the due server that expires first, among those that are in line for a call. Every server that
    /// is looked at is planned again, in case it gets no new credentials.
    pub fn take_due(&mut self, digest: &str, diffs: &DiffTallies, now: UnixMillis) -> Option<Identity> {
        loop {
            let (host, expires) = self.records.pop_due(now.seconds())?;
            let decision = self.decision(&host, &self.line_conditions(digest, diffs), now)?;
            let is_in_line = decision.is_in_line();

            let (longest, until) = match decision {
                CallDecision::Blocked { .. } => (MAX_OBSTACLE_DELAY, None),
                CallDecision::Wait { because: WaitReason::PutBack | WaitReason::Window, until } => {
                    (MAX_OBSTACLE_DELAY, until)
                }
                // A silent server is planned again when it answers.
                CallDecision::Wait { .. } | CallDecision::Call { .. } => (DAY, None),
            };
            self.records.schedule.look_again(&host, expires, now.seconds(), longest, until);

            if is_in_line {
                return Some(host);
            }
        }
    }

    /// Has the loop look at a server again that it has passed over.
    pub fn plan_again(&mut self, host: &Identity) {
        self.records.plan_again(host);
        self.wake(&[Waiter::Renewal]);
    }

    /// Lets some time pass before the next renewal of a server whose call has failed.
    pub fn postpone(&mut self, host: &Identity, now: UnixSeconds) {
        self.records.postpone(host, now);
    }

    pub fn rest(&mut self, host: &Identity, now: UnixSeconds, time: Duration) {
        if self.records.get(host).is_some() {
            self.renewal.resting.insert(host.clone(), (now, time));
        }
    }

    /// Ends the rest of a server. Returns false if it had none.
    pub fn end_rest(&mut self, host: &Identity) -> bool {
        self.renewal.resting.remove(host).is_some()
    }

    pub fn set_unknown_returned(&mut self, has_returned: bool) {
        self.renewal.has_unknown_returned = has_returned;
        self.wake(&[Waiter::Renewal]);
    }

    /// Begins with a single server again.
    pub const fn be_careful(&mut self, now: UnixMillis) {
        self.records.pace.be_careful(now);
    }

    /// Notes that the helper or our keys have failed for a server.
    pub fn note_failed_cycle(&mut self, host: &Identity, why: String, now: UnixMillis) {
        self.records.pace.cycle_failed(host, why, now);
    }

    /// Keeps a result. Returns the previous one.
    pub fn keep_rehearsal(&mut self, host: &Identity, found: Rehearsal, at: UnixMillis) -> Option<Rehearsal> {
        let standing = |found: &Rehearsal| (found.reason, found.changes.clone());
        let new = standing(&found);
        let old = self.records.rehearsals.insert(host, found, at);

        // The loop has passed the server over because of the old result.
        if old.as_ref().is_some_and(|old| (old.would_fail() || old.is_outdated()) && standing(old) != new) {
            self.plan_again(host);
        }
        old
    }

    /// Why no token can be issued.
    pub fn signer_error(&self) -> Option<&str> {
        self.renewal.signer_error.as_deref()
    }

    /// Notes when `jwt_signing_token` expires, or why no token can be issued.
    pub fn note_signer(&mut self, expires: Result<Option<UnixSeconds>, String>) {
        if let Ok(expires) = expires {
            self.records.schedule.signer_expires = expires;
        }
        self.renewal.signer_error = expires.err();
    }

    /// The tokens and certificates of this instance.
    pub fn logins(&self) -> &[OwnCredential] {
        &self.renewal.logins
    }

    /// `own_ca` is the expiry of the CA with which this instance signs.
    pub fn note_logins(&mut self, logins: Vec<OwnCredential>, own_ca: Option<UnixSeconds>, now: UnixSeconds) {
        if let Some(expires) = own_ca {
            self.records.schedule.note_own_ca(expires, now);
        }
        self.renewal.logins = logins;
    }
}
