//! The failure limit: renewal stops when `renewal.max_failures` servers have failed. `pace.rs` applies the limit to
//! each reprovision request, and the reports show why renewal is stopped.
//!
//! [`RenewalTally`] counts the failed servers and those in progress from their records, so it is the same after a
//! restart or a failover. The cause of a failure doesn't matter. A failure is cleared only when that server works
//! again (`servers/record/events.rs`), when its record is deleted, or by `resume`. An operator's request can replace the limit
//! for its servers, but there is only one tally.
//!
//! The tally also lists the *known bad* diffs, which an emergency renewal must not send to more servers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use quartermaster_common::text::counted;
use quartermaster_proto::choria::Identity;

use super::diffs::ReplyDiff;
use crate::servers::record::{LossCause, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;

/// The sentence that every message about the stop of renewal ends with.
pub(crate) const HOW_A_STOP_ENDS: &str = "The stop ends by itself once they are repaired; \
    `quartermaster resume --reason REASON` is only needed to continue without them";

/// Number of failed servers that the message about a stop names.
const NAMED: usize = 5;

/// The servers that have failed or are in progress. Each server counts as at most one of the two.
#[derive(Debug, Default)]
pub(crate) struct RenewalTally {
    /// When each uncleared failure happened.
    failures: Vec<UnixMillis>,
    pub in_progress: usize,
    /// Of those in progress, the servers whose network is reachable. The others must not delay an emergency renewal.
    pub awaited: usize,
    /// Of those awaited, the servers that slow start counts: they are expected to come back.
    pub in_slow_start: usize,
    /// The diffs that have not worked yet, and that a server in progress has received. Emergency renewal tries such a
    /// diff on one server at a time.
    pub diffs_on_trial: BTreeSet<ReplyDiff>,
    /// Each known bad diff, with a failed server that received it.
    known_bad: BTreeMap<ReplyDiff, Identity>,
    /// The names of the first failed servers.
    examples: Vec<String>,
    /// Set if all failed servers received the same diff.
    common_diff: Option<ReplyDiff>,
}

/// The failure limit has been reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RenewalStop {
    failed: usize,
    limit: usize,
    examples: Vec<String>,
    /// Set if all failed servers received the same diff.
    common_diff: Option<ReplyDiff>,
}

/// A diff that a failed server received, and with which no server came back in that server's revision.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{diff} is blocked, because {failed_server} failed after receiving it. Correct the rules or the helper, and \
     run `quartermaster resume --reason REASON`"
)]
pub(crate) struct KnownBadDiff {
    diff: ReplyDiff,
    failed_server: Identity,
}

/// The generation of the records, a number that changes whenever a record does, and the time of the last `resume`.
type TallyInputs = (u64, UnixMillis);

/// The latest tally, and the inputs from which it was computed.
#[derive(Default)]
pub(crate) struct TallyCache(RefCell<Option<(TallyInputs, Arc<RenewalTally>)>>);

impl RenewalTally {
    pub(crate) fn failed_since(&self, time: UnixMillis) -> usize {
        self.failures.iter().filter(|at| **at >= time).count()
    }

    pub(crate) const fn failed(&self) -> usize {
        self.failures.len()
    }

    pub(crate) fn first_failed(&self) -> Option<&str> {
        self.examples.first().map(String::as_str)
    }

    /// The stop of renewal, if the failures reach this limit.
    pub(crate) fn stop_at(&self, limit: usize) -> Option<RenewalStop> {
        (self.failed() >= limit).then(|| RenewalStop {
            failed: self.failed(),
            limit,
            examples: self.examples.clone(),
            common_diff: self.common_diff.clone(),
        })
    }

    pub(crate) fn known_bad(&self, diff: &ReplyDiff) -> Option<KnownBadDiff> {
        let failed_server = self.known_bad.get(diff)?.clone();
        Some(KnownBadDiff { diff: diff.clone(), failed_server })
    }

    pub(crate) fn has_known_bad_diffs(&self) -> bool {
        !self.known_bad.is_empty()
    }
}

impl RenewalStop {
    /// Such as `2 servers failed after reprovisioning (limit: 2): web1, web2`.
    pub(crate) fn cause(&self) -> String {
        let servers = counted(self.failed, "server", "servers");
        let more = if self.failed > self.examples.len() { ", …" } else { "" };
        format!(
            "{servers} failed after reprovisioning (limit: {}): {}{more}",
            self.limit,
            self.examples.join(", ")
        )
    }
}

impl fmt::Display for RenewalStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "renewal is stopped, because {}.", self.cause())?;
        if let Some(diff) = &self.common_diff {
            write!(f, " {} received {diff}.", if self.failed == 1 { "It" } else { "All of them" })?;
        }
        write!(f, " {HOW_A_STOP_ENDS}")
    }
}

impl ServerRecord {
    /// Whether we have reprovisioned the server, and the result is still open. With authorization checks, it stays open
    /// until the server's first check has a result.
    fn is_renewal_in_progress(&self, sends_checks: bool) -> bool {
        let is_out_of_service = self.is_in_renewal() && self.phase().is_under_way();
        is_out_of_service || (sends_checks && self.awaits_authorization_check())
    }

    /// The diff that the server is known to have received in its latest renewal. `None` if nothing changed.
    fn received_diff(&self) -> Option<&ReplyDiff> {
        let renewal = self.provisioning.as_ref().filter(|provisioning| provisioning.is_renewal)?;
        // The server doesn't run with the new configuration if it still waits for it, was shut down or rolled back, or
        // was never told to restart.
        let was_applied = !self.is_reprovisioning()
            && !self.is_retired()
            && self.rollback.is_none()
            && renewal.loss_cause != Some(LossCause::NotRestarted);
        renewal.diff.as_ref().filter(|diff| was_applied && !diff.is_empty())
    }
}

impl TrackerState {
    /// When the server failed, unless `resume` has cleared that.
    pub(crate) fn uncleared_failure(&self, record: &ServerRecord) -> Option<UnixMillis> {
        record.failed_at().filter(|at| *at >= self.orders().resumed_at)
    }

    /// The current tally. Counting visits every open renewal, so the result is reused until a record changes.
    pub(crate) fn renewal_tally(&self) -> Arc<RenewalTally> {
        let key = (self.records.generation(), self.orders().resumed_at);
        let mut cached = self.tally_cache.0.borrow_mut();
        match &*cached {
            Some((known, tally)) if *known == key => Arc::clone(tally),
            _ => Arc::clone(&cached.insert((key, Arc::new(self.count_renewals()))).1),
        }
    }

    fn count_renewals(&self) -> RenewalTally {
        let sends_checks = self.records.authorization_checks.active_client_identity().is_some();
        let mut tally = RenewalTally::default();
        let mut failed = Vec::new();

        for (host, record) in self.records.open_renewals() {
            let provisioning = record.provisioning.as_ref();
            let has_worked = |diff: &ReplyDiff| {
                provisioning
                    .is_some_and(|provisioning| self.records.pace.has_worked(&provisioning.revision, diff))
            };
            let is_in_progress = record.is_renewal_in_progress(sends_checks);
            let is_awaited = is_in_progress && !record.is_suspended();
            let untried_diff = record.received_diff().filter(|diff| !has_worked(diff));
            tally.diffs_on_trial.extend(untried_diff.filter(|_| is_awaited).cloned());

            if let Some(at) = self.uncleared_failure(record) {
                tally.failures.push(at);
                failed.push((host, record.received_diff()));
                // While a failed server is in progress again, its diff is on trial and has no result yet.
                if !is_awaited && let Some(diff) = untried_diff {
                    tally.known_bad.entry(diff.clone()).or_insert_with(|| host.clone());
                }
            } else if is_in_progress {
                tally.in_progress += 1;
                tally.awaited += usize::from(is_awaited);
                tally.in_slow_start += usize::from(is_awaited && !record.is_expected_to_stay_out());
            }
        }

        let first_diff = failed.first().and_then(|(_, diff)| *diff);
        let is_common = failed.iter().all(|(_, diff)| *diff == first_diff);
        tally.common_diff = first_diff.filter(|_| is_common).cloned();
        tally.examples = failed.iter().take(NAMED).map(|(host, _)| host.to_string()).collect();
        tally
    }

    /// The stop of renewal to report: that at the lowest limit of automatic renewal and of the waiting requests. `None`
    /// if there is neither, because a stop then has no effect.
    pub(crate) fn reported_stop(&self) -> Option<RenewalStop> {
        let tally = self.renewal_tally();
        if tally.failed() == 0 {
            return None;
        }

        let configured = self.max_failures();
        let requests = self.records.requested().iter().filter_map(|host| self.records.get(host)?.request);
        let limits = requests.map(|request| request.max_failures.unwrap_or(configured));
        tally.stop_at(limits.chain(self.records.schedule.renews_automatically().then_some(configured)).min()?)
    }

    /// `renewal.max_failures`, or its default, which is `staging.canary`.
    pub(crate) fn max_failures(&self) -> usize {
        self.records.schedule.max_failures().unwrap_or(self.canary.initial_limit)
    }
}
