//! The roster operations behind the operator commands `status`, `retry` and `forget`. The `Scheduler` calls them from
//! `scheduler/queries.rs`.
//!
//! Two safeguards apply. A server is not forgotten while its attempt is between `configure` and the restart. And a
//! bulk retry skips servers whose provider steps an operator must first check by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{Roster, RosterEntry, ServerState};
use crate::journal::AttemptFailure;
use crate::scheduler::ForgetOutcome;

/// Servers that fail with the same cause.
#[derive(Debug)]
pub struct FailingServers<'a> {
    pub hosts: usize,
    /// When the first of them started to fail.
    pub since: Instant,
    /// The server that was the last to start failing, and when. Further failures of the same servers don't
    /// change it.
    pub newest: (Instant, &'a Identity),
}

impl RosterEntry {
    /// Whether the server is failing or deferred with this cause or reason, after an attempt that ended by `before`. A
    /// server that is queued or in an attempt is being retried already, and never matches.
    fn fails_with(&self, cause: &str, before: Instant) -> bool {
        match self.state {
            ServerState::Waiting { .. } | ServerState::Provisioning { .. } => false,
            // The rules or the helper have deferred the server, which is not a failure but can be selected like
            // one. A hidden server is listed by another instance.
            ServerState::Retrying { deferred: true, since, .. } => {
                cause == AttemptFailure::DEFERRED && !self.is_hidden && since <= before
            }
            _ => self.problem().is_some_and(|failure| {
                let has_cause = failure.cause == cause || failure.reason().name() == cause;
                has_cause && failure.at <= before
            }),
        }
    }
}

impl Roster {
    /// Servers in the states retrying and failed, grouped by cause.
    pub fn failing(&self) -> BTreeMap<&str, FailingServers<'_>> {
        let mut groups = BTreeMap::new();
        for (identity, entry) in &self.hosts {
            let Some(AttemptFailure { cause, since, .. }) = entry.failing() else { continue };
            let empty = FailingServers { hosts: 0, since: *since, newest: (*since, identity) };
            let group = groups.entry(&**cause).or_insert(empty);

            group.hosts += 1;
            group.since = group.since.min(*since);
            group.newest = group.newest.max((*since, identity));
        }
        groups
    }

    /// Selects the servers for a bulk retry: up to `limit` that fail with this cause or reason, and last failed by
    /// `before`. With `among`, other servers don't match.
    ///
    /// Also returns the number of matching servers that are left out because an operator has to retry them one by one.
    /// Those have left changes on other systems, such as DNS, that were not undone.
    pub(crate) fn select_for_bulk_retry(
        &self,
        cause: &str,
        among: Option<&BTreeSet<Identity>>,
        before: Instant,
        limit: usize,
    ) -> (Vec<Identity>, usize) {
        let mut hosts = Vec::new();
        let mut undecided = 0;

        let named = self.hosts.iter().filter(|(host, _)| among.is_none_or(|among| among.contains(*host)));
        for (identity, entry) in named.filter(|(_, entry)| entry.fails_with(cause, before)) {
            if entry.needs_operator() {
                undecided += 1;
            } else if hosts.len() < limit {
                hosts.push(identity.clone());
            }
        }

        (hosts, undecided)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (&Identity, &RosterEntry)> {
        self.hosts.iter().map(|(identity, entry)| (identity, &**entry))
    }

    /// The server that has waited longest in the queue.
    pub fn oldest_waiting(&self) -> Option<(&Identity, Instant)> {
        let since = |identity| Some((identity, self.hosts.get(identity)?.state.since()));
        self.queue.oldest().filter_map(since).min_by_key(|(_, since)| *since)
    }

    /// Retries a server now, whatever it is waiting for and however often it has failed. Returns false if it
    /// is unknown.
    pub fn retry(&mut self, identity: &Identity, now: Instant) -> bool {
        let Some(entry) = self.hosts.get_mut(identity) else { return false };
        if !matches!(entry.state, ServerState::Provisioning { .. } | ServerState::Waiting { .. }) {
            // The backoff starts over, but the attempt numbers continue. So the failures move to `lost`, a counter of
            // attempts that count toward the attempt number but not toward the delay.
            let failures = std::mem::take(&mut entry.history.failures);
            entry.history.lost = entry.history.lost.saturating_add(failures);
            entry.history.failing_since = None;

            // Otherwise the queue might drop the server as gone.
            entry.presumed_present_at = Some(now);
            self.enqueue(identity, now, Priority::Retry);
        }
        true
    }

    /// Removes a server, unless it is configured and must still be restarted. If it was in an attempt, returns the
    /// number of the attempt, which no longer belongs to the roster.
    pub fn forget(&mut self, identity: &Identity) -> (ForgetOutcome, Option<u64>) {
        let Some(entry) = self.hosts.get_mut(identity) else { return (ForgetOutcome::Unknown, None) };

        let mut ended = None;
        if let ServerState::Provisioning { attempt_id, .. } = entry.state {
            // In one step, this checks that the attempt has not sent `configure`, and keeps it from doing so.
            if !entry.commitment.revoke_unless_unfinished() {
                return (ForgetOutcome::Committed, None);
            }
            self.attempts.remove(&attempt_id);
            ended = Some(attempt_id);
        }

        // The server's provider steps are reported as abandoned, and are not undone.
        self.abandon_steps(identity);
        self.remove(identity);
        (ForgetOutcome::Forgotten, ended)
    }
}
