//! The failure limit: renewal stops when `renewal.max_failures` servers have failed. `pace.rs` applies the limit to
//! each reprovision request, and the reports show why renewal is stopped.
//!
//! [`RenewalTally`] counts the failed servers and those in progress from their records, so it is the same after a
//! restart or a failover. The cause of a failure doesn't matter. A failure is cleared only when that server works
//! again (`servers/record/events.rs`), when its record is deleted, or by `resume`. An operator's request can replace the limit
//! for its servers, but there is only one tally.
//!
//! The tally also lists the *known bad* configuration changes, which an emergency renewal must not send to more
//! servers.
//!
//! Such a change is a `ReplyDiff`: the names of the settings that a renewal alters, and any new brokers. It has no
//! other values, so many servers share one diff. A diff *has worked* once a server has come back with it in the same
//! revision. The field `change` of a record is something else: the server's latest provisioning or renewal, which
//! holds its `diff` and `revision`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use quartermaster_common::text::counted;
use quartermaster_proto::choria::Identity;

use super::diffs::ReplyDiff;
use crate::servers::record::{LossInsight, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;

/// Number of failed servers that the message about a stop names.
const NAMED: usize = 5;

/// The servers that have failed or are in progress. Each server counts as at most one of the two.
#[derive(Debug, Default)]
pub(crate) struct RenewalTally {
    /// When each uncleared failure happened.
    failures: Vec<UnixMillis>,
    pub in_progress: usize,
    /// Of those in progress, the servers that slow start counts: they are expected to come back.
    pub in_slow_start: usize,
    /// The changes that have not worked yet, and that a server in progress has received. Emergency renewal uses
    /// them to try such a change on one server at a time.
    pub changes_on_trial: BTreeSet<ReplyDiff>,
    /// Each known bad change, with a failed server that received it.
    known_bad: BTreeMap<ReplyDiff, Identity>,
    /// The names of the first failed servers.
    examples: Vec<String>,
    /// Set if all failed servers received the same change.
    common_change: Option<ReplyDiff>,
}

/// The failure limit has been reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RenewalStop {
    failed: usize,
    limit: usize,
    examples: Vec<String>,
    /// Set if all failed servers received the same change.
    common_change: Option<ReplyDiff>,
}

/// A change that a failed server received, and with which no server came back in that server's revision.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{change} is blocked, because {failed_server} failed after receiving it. Correct the rules or the helper, and \
     run `quartermaster resume --reason REASON`"
)]
pub(crate) struct KnownBadChange {
    change: ReplyDiff,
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

    /// The stop of renewal, if the failures reach this limit.
    pub(crate) fn stop_at(&self, limit: usize) -> Option<RenewalStop> {
        (self.failed() >= limit).then(|| RenewalStop {
            failed: self.failed(),
            limit,
            examples: self.examples.clone(),
            common_change: self.common_change.clone(),
        })
    }

    pub(crate) fn known_bad(&self, change: &ReplyDiff) -> Option<KnownBadChange> {
        let failed_server = self.known_bad.get(change)?.clone();
        Some(KnownBadChange { change: change.clone(), failed_server })
    }

    pub(crate) fn has_known_bad_changes(&self) -> bool {
        !self.known_bad.is_empty()
    }
}

impl fmt::Display for RenewalStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers = counted(self.failed, "server", "servers");
        let more = if self.failed > self.examples.len() { ", …" } else { "" };
        write!(
            f,
            "renewal is stopped, because {servers} failed after reprovisioning (limit: {}): {}{more}.",
            self.limit,
            self.examples.join(", ")
        )?;

        if let Some(change) = &self.common_change {
            write!(f, " {} received {change}.", if self.failed == 1 { "It" } else { "All of them" })?;
        }
        write!(
            f,
            " Renewal continues when these servers work again, or after `quartermaster resume --reason REASON`"
        )
    }
}

impl ServerRecord {
    /// Whether we have reprovisioned the server, and the result is still open.
    ///
    /// `sends_checks` says that authorization checks are enabled. The result then stays open until the server's first
    /// check has a result. Two kinds of servers can't answer, and are not waited for: those whose network is
    /// unreachable (*suspended*), and those that `--force` has sent out of our reach (*handed over*).
    fn is_renewal_in_progress(&self, sends_checks: bool) -> bool {
        let is_out_of_service = self.is_in_renewal() && self.phase().is_under_way() && !self.is_suspended();
        (is_out_of_service && !self.is_handed_over()) || (sends_checks && self.awaits_check())
    }

    /// The change that the server is known to have received in its latest renewal. `None` if nothing changed.
    fn received_change(&self) -> Option<&ReplyDiff> {
        let renewal = self.change.as_ref().filter(|change| change.is_renewal)?;
        // The server doesn't run with the new configuration if it still waits for it, was shut down or rolled back, or
        // was never told to restart.
        let was_applied = !self.is_reprovisioning()
            && !self.is_retired()
            && self.rollback.is_none()
            && renewal.insight != Some(LossInsight::NotRestarted);
        renewal.diff.as_ref().filter(|diff| was_applied && !diff.is_empty())
    }
}

impl TrackerState {
    /// When the server failed, unless `resume` has cleared that.
    pub(crate) fn uncleared_failure(&self, record: &ServerRecord) -> Option<UnixMillis> {
        record.failed_at().filter(|at| *at >= self.orders().resumed)
    }

    /// The current tally. Counting visits every open renewal, so the result is reused until a record changes.
    pub(crate) fn renewal_tally(&self) -> Arc<RenewalTally> {
        let key = (self.records.generation(), self.orders().resumed);
        let mut cached = self.tally_cache.0.borrow_mut();
        match &*cached {
            Some((known, tally)) if *known == key => Arc::clone(tally),
            _ => Arc::clone(&cached.insert((key, Arc::new(self.count_renewals()))).1),
        }
    }

    fn count_renewals(&self) -> RenewalTally {
        let sends_checks = self.records.authorization_checks.checks_as().is_some();
        let mut tally = RenewalTally::default();
        let mut failed = Vec::new();

        // A renewal is open while it is in progress or has failed.
        for (host, record) in self.records.open_renewals() {
            let change = record.change.as_ref();
            let has_worked = |diff: &ReplyDiff| {
                change.is_some_and(|change| self.records.pace.has_worked(&change.revision, diff))
            };
            let is_in_progress = record.is_renewal_in_progress(sends_checks);
            let new_change = record.received_change().filter(|diff| !has_worked(diff));
            tally.changes_on_trial.extend(new_change.filter(|_| is_in_progress).cloned());

            if let Some(at) = self.uncleared_failure(record) {
                tally.failures.push(at);
                failed.push((host, record.received_change()));
                // While a failed server is in progress again, its change is on trial and has no result yet.
                if !is_in_progress && let Some(diff) = new_change {
                    tally.known_bad.entry(diff.clone()).or_insert_with(|| host.clone());
                }
            } else if is_in_progress {
                tally.in_progress += 1;
                // `is_foreseen`: the server is expected to be shut down, to wait in provisioning mode, or to leave our
                // reach.
                tally.in_slow_start += usize::from(!record.is_foreseen());
            }
        }

        let first_change = failed.first().and_then(|(_, change)| *change);
        let is_common = failed.iter().all(|(_, change)| *change == first_change);
        tally.common_change = first_change.filter(|_| is_common).cloned();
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
