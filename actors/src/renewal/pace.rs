//! Limits how many servers are reprovisioned at the same time, and says when renewal is stopped or backing off.
//!
//! `decision.rs` consults a [`Pace`] before each reprovision request. A pace combines the failure limit
//! (`failure_limit.rs`) with *slow start*: renewal begins with one server, and concurrency grows with each success. A
//! failure, a rollback, a new revision of helper and configuration, and any interruption reset concurrency to one.
//!
//! A [`FleetWaitReason`] stops or delays renewal for the whole fleet. It never delays an emergency renewal.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::backoff::Backoff;
use quartermaster_proto::choria::Identity;

use super::diffs::{ReplyDiff, WorkingDiffs};
use super::failure_limit::{RenewalStop, RenewalTally};
use crate::servers::record::ReprovisionRequest;
use crate::servers::results::{ProvisioningOutcome, ProvisioningResult, ProvisioningResults};
use crate::servers::settings::CanarySettings;
use crate::servers::state::TrackerState;
use crate::servers::time::{UnixMillis, UnixSeconds};

/// The longest backoff after rollbacks.
const MAX_BACKOFF: Duration = Duration::from_hours(1);
/// Maximum number of remembered servers whose provisioning attempts fail.
const MAX_FAILING: usize = 10_000;
/// Each success adds this many servers to the concurrency.
const GROWTH_PER_SUCCESS: usize = 4;
/// How long a renewal is assumed to take until `MIN_TIMED` have been observed. Most of it is Choria's own delays.
const USUAL_RENEWAL_TIME: Duration = Duration::from_secs(12);
const MIN_TIMED: usize = 3;

/// Why a server is reprovisioned, which decides the limits that apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The server's regular renewal is due, or an operator has requested it.
    Due,
    /// The server's credentials are about to expire.
    Emergency {
        /// The server will probably get no configuration, and wait in provisioning mode instead of being locked out.
        is_expected_to_wait: bool,
    },
}

impl Urgency {
    pub(crate) const fn is_emergency(self) -> bool {
        matches!(self, Self::Emergency { .. })
    }
}

/// Why no server is reprovisioned, except in an emergency.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FleetWaitReason {
    /// The failure limit has been reached.
    #[error("{0}")]
    Stopped(RenewalStop),
    /// A failure that can't be stored would be forgotten at the next restart, and the limit would start afresh.
    #[error(
        "renewal is suspended except in emergencies, because the journal cannot be written: free some space in \
         `state_dir`, or repair its disk"
    )]
    JournalUnwritable,
    /// The helper or our signing keys have recently failed for a server, with this message.
    #[error("renewal is backing off while provisioning fails: {0}")]
    Failing(String),
    #[error("renewal is waiting, because the canary rollout of this configuration revision is paused")]
    RevisionPaused,
    /// `at` is the time of the latest rollback. `is_repeated` means `canary` or more rollbacks since the last
    /// success.
    #[error("renewal is backing off, because {host} had to be rolled back: {cause}")]
    RolledBack { host: Identity, cause: String, at: UnixMillis, is_repeated: bool },
}

impl FleetWaitReason {
    /// Whether the wait is unlikely to end by itself.
    pub(crate) const fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Stopped(_)
                | Self::JournalUnwritable
                | Self::RevisionPaused
                | Self::RolledBack { is_repeated: true, .. }
        )
    }
}

/// The limits of renewal at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Pace {
    /// Why renewal is stopped or backing off, the most serious reason first.
    pub wait_reasons: Vec<FleetWaitReason>,
    /// The renewals that have failed or are in progress.
    pub tally: Arc<RenewalTally>,
    /// `renewal.max_failures`, which a request can replace for its servers.
    pub max_failures: usize,
    /// The number of servers that slow start allows.
    pub concurrency: usize,
    /// `staging.max_unconfirmed`, which limits even emergency renewals.
    pub max_concurrency: usize,
}

impl Pace {
    /// The number of failed renewals that limit a server with this request. `--force` overrides the failures from
    /// before the request.
    fn failures_for(&self, request: Option<ReprovisionRequest>, now: UnixSeconds) -> usize {
        match request.filter(|request| request.forces(now)) {
            Some(forced) => self.tally.failed_since(forced.at),
            None => self.tally.failed(),
        }
    }

    /// The failure limit for a server with this request.
    pub(crate) fn limit_for(&self, request: Option<ReprovisionRequest>) -> usize {
        request.and_then(|request| request.max_failures).unwrap_or(self.max_failures)
    }

    /// How many servers may be in progress when one with this request starts, including that one.
    pub(crate) fn room_for(&self, request: Option<ReprovisionRequest>, now: UnixSeconds) -> usize {
        self.limit_for(request).saturating_sub(self.failures_for(request, now))
    }

    /// Why a server with this request has to wait, outside of an emergency.
    pub(crate) fn wait_reason_for(
        &self,
        request: Option<ReprovisionRequest>,
        now: UnixSeconds,
    ) -> Option<FleetWaitReason> {
        if self.room_for(request, now) == 0 {
            return self.tally.stop_at(self.limit_for(request)).map(FleetWaitReason::Stopped);
        }

        let applies = |wait_reason: &&FleetWaitReason| match wait_reason {
            FleetWaitReason::Stopped(_) => false,
            // A rollback only costs a restart, so an operator may try again at once: the backoff doesn't apply to a
            // request that was made after the latest rollback.
            FleetWaitReason::RolledBack { at, .. } => request.is_none_or(|request| request.at <= *at),
            FleetWaitReason::JournalUnwritable
            | FleetWaitReason::Failing(_)
            | FleetWaitReason::RevisionPaused => true,
        };
        self.wait_reasons.iter().find(applies).cloned()
    }

    pub(crate) fn is_below_max_concurrency(&self) -> bool {
        self.tally.awaited < self.max_concurrency
    }

    /// Whether few enough servers are in progress to add one.
    pub(crate) fn has_room(
        &self,
        urgency: Urgency,
        request: Option<ReprovisionRequest>,
        now: UnixSeconds,
    ) -> bool {
        let tally = &self.tally;
        let within_slow_start = tally.in_slow_start < self.concurrency;

        self.is_below_max_concurrency()
            && match urgency {
                // Servers in progress count as if they would fail.
                Urgency::Due => within_slow_start && tally.in_progress < self.room_for(request, now),
                // An emergency ignores the failure limit. Slow start only counts servers that are expected to come
                // back, so it doesn't limit one that is expected to wait in provisioning mode.
                Urgency::Emergency { is_expected_to_wait } => within_slow_start || is_expected_to_wait,
            }
    }
}

/// The history of recent renewals, from which slow start and the backoffs are computed.
#[derive(Debug, Default)]
pub(crate) struct PaceHistory {
    results: ProvisioningResults,
    /// The diffs with which a server has come back, by revision.
    working_diffs: WorkingDiffs,
    /// Only the successes of renewals that began later raise the concurrency.
    slow_start_since: UnixMillis,
    /// The latest failure of the helper or our signing keys, unless an attempt has succeeded since.
    failure: Option<(UnixMillis, String)>,
    /// The servers for which the helper or our keys have failed since the last success.
    failing: HashSet<Identity>,
    /// Servers that moved here from `failing` when another server succeeded. Their failures are specific to them, and
    /// so delay no other renewal.
    broken: HashSet<Identity>,
}

impl PaceHistory {
    /// Sets the result of a server's renewal when its record changes. `None` means that the record has no such result
    /// any more, or was deleted. That removes the earlier result, unless it is a success.
    pub(crate) fn set(&mut self, host: &Identity, result: Option<ProvisioningResult>) {
        match result {
            Some(result) => {
                if rollback_cause(&result).is_some() {
                    self.note_failure(result.at);
                }
                self.working_diffs.note(&result);
                self.results.insert(host, result);
            }
            None if self.results.get(host).is_some_and(ProvisioningResult::is_confirmed) => {}
            None => {
                self.results.remove(host);
            }
        }
    }

    pub(crate) const fn results(&self) -> &ProvisioningResults {
        &self.results
    }

    /// Whether a server has come back in working order with this diff in this revision.
    pub(crate) fn has_worked(&self, revision: &str, diff: &ReplyDiff) -> bool {
        self.working_diffs.contains(revision, diff)
    }

    /// Drops concurrency to one server. It grows again with each successful renewal.
    pub(crate) const fn restart_slow_start(&mut self, now: UnixMillis) {
        self.slow_start_since = now;
    }

    /// Restarts slow start as of a failure or a rollback in a record. Records may arrive in any order.
    pub(crate) fn note_failure(&mut self, at: UnixMillis) {
        self.slow_start_since = self.slow_start_since.max(at);
    }

    /// Notes that the helper or our signing keys have failed for a server.
    pub(crate) fn attempt_failed(&mut self, host: &Identity, why: String, now: UnixMillis) {
        // The cause may be specific to this server, so its repeated failures only count once another server fails
        // too.
        let is_repetition = self.failing.len() == 1 && self.failing.contains(host);
        if self.broken.contains(host) || is_repetition {
            return;
        }

        if self.failing.len() < MAX_FAILING {
            self.failing.insert(host.clone());
        }
        self.failure = Some((now, why));
        self.restart_slow_start(now);
    }

    /// Notes that the helper and our signing keys have worked for a server.
    pub(crate) fn attempt_succeeded(&mut self, host: &Identity) {
        if self.broken.len() >= MAX_FAILING {
            self.broken.clear();
        }

        self.broken.extend(self.failing.drain());
        self.broken.remove(host);
        self.failure = None;
    }

    /// Drops the results from before the last `resume`, and restarts slow start while renewal is idle.
    pub(crate) fn advance(&mut self, now: UnixMillis, resumed_at: UnixMillis, settings: &CanarySettings) {
        self.results.start_over(resumed_at);

        let is_recent = |result: &ProvisioningResult| {
            result.is_under_way() || now.since(result.at) < settings.confirm_within
        };
        if !self.results.values().any(is_recent) {
            self.restart_slow_start(now);
        }
    }

    /// The number of servers that slow start allows in this revision.
    pub(crate) fn concurrency(&self, revision: &str) -> usize {
        let is_new_success = |result: &&ProvisioningResult| {
            // Otherwise, servers that can't move would keep all others waiting while they go one at a time.
            (result.is_confirmed() || result.outcome == ProvisioningOutcome::MovePostponed)
                && result.provisioning.started >= self.slow_start_since
                && result.provisioning.revision == revision
        };
        (self.results.values().filter(is_new_success).count() * GROWTH_PER_SUCCESS).max(1)
    }

    /// The median time that recent renewals took. A server that needed more than `confirm_within` both to leave and to
    /// come back was repaired in between, and is no measure.
    pub(crate) fn renewal_time(&self, settings: &CanarySettings) -> Duration {
        let confirmed = self.results.values().filter(|result| result.is_confirmed());
        let times = confirmed.map(|result| result.at.since(result.provisioning.started));
        let mut times: Vec<_> = times.filter(|time| *time <= 2 * settings.confirm_within).collect();
        times.sort_unstable();

        times.get(times.len() / 2).copied().filter(|_| times.len() >= MIN_TIMED).unwrap_or(USUAL_RENEWAL_TIME)
    }

    /// Backs off after a failure of the helper or our keys. The cause may be specific to one server, so another is
    /// tried after `confirm_within`.
    fn backoff_after_failures(&self, now: UnixMillis, settings: &CanarySettings) -> Option<FleetWaitReason> {
        let (at, why) = self.failure.as_ref()?;
        (now.since(*at) < settings.confirm_within).then(|| FleetWaitReason::Failing(why.clone()))
    }

    /// The servers that were rolled back since the last success, the latest first, with their causes.
    fn rollbacks<'a>(
        &'a self,
        revision: &'a str,
    ) -> impl Iterator<Item = (&'a Identity, &'a ProvisioningResult, &'a str)> {
        let latest = self.results.iter().rev().take_while(|(_, result)| !result.is_confirmed());
        let own = latest.filter(move |(_, result)| result.provisioning.revision == revision);
        own.filter_map(|(host, result)| Some((host, result, rollback_cause(result)?)))
    }

    /// Backs off for `confirm_within` after a rollback. From `canary` rollbacks in a row on, that time doubles.
    /// Servers that were reprovisioned together count as one.
    fn backoff_after_rollback(
        &self,
        revision: &str,
        now: UnixMillis,
        settings: &CanarySettings,
    ) -> Option<FleetWaitReason> {
        let (host, latest, cause) = self.rollbacks(revision).next()?;

        let pairs = self.rollbacks(revision).zip(self.rollbacks(revision).skip(1));
        // A repetition is a renewal that began after the previous rollback. So there were `repetitions + 1` rounds,
        // and round number `canary` is the first to double the delay.
        let repetitions =
            pairs.filter(|((_, later, _), (_, earlier, _))| later.provisioning.started >= earlier.at).count();
        let doublings =
            u32::try_from((repetitions + 2).saturating_sub(settings.initial_limit)).unwrap_or(u32::MAX);
        let delay = Backoff { first: settings.confirm_within, cap: MAX_BACKOFF }.delay(doublings);

        (now < latest.at + delay).then(|| FleetWaitReason::RolledBack {
            host: host.clone(),
            cause: cause.to_owned(),
            at: self.rollbacks(revision).map(|(_, result, _)| result.at).max().unwrap_or(latest.at),
            is_repeated: self.rollbacks(revision).count() >= settings.initial_limit,
        })
    }
}

fn rollback_cause(result: &ProvisioningResult) -> Option<&str> {
    match &result.outcome {
        ProvisioningOutcome::Rollback(cause) => Some(cause),
        _ => None,
    }
}

impl TrackerState {
    /// The limits for the latest revision with this digest.
    pub(crate) fn pace(&self, digest: &str, revision: &str, now: UnixMillis) -> Pace {
        let history = &self.records.pace;
        let tally = self.renewal_tally();
        // If the revision gets probes, the machines are the likely cause of its pause. That says nothing about
        // renewals, so only other pauses stop renewal.
        let is_revision_paused =
            self.canary_pause(digest, now).is_some_and(|pause| !pause.canary_limit.may_probe());

        let wait_reasons = [
            tally.stop_at(self.max_failures()).map(FleetWaitReason::Stopped),
            self.renewal.is_journal_unwritable.then_some(FleetWaitReason::JournalUnwritable),
            history.backoff_after_failures(now, &self.canary),
            is_revision_paused.then_some(FleetWaitReason::RevisionPaused),
            history.backoff_after_rollback(revision, now, &self.canary),
        ];
        Pace {
            wait_reasons: wait_reasons.into_iter().flatten().collect(),
            tally,
            max_failures: self.max_failures(),
            concurrency: history.concurrency(revision),
            max_concurrency: self.canary.max_unconfirmed,
        }
    }
}
