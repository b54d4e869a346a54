//! Operator commands and queries: list, retry and remove servers.

use std::collections::BTreeMap;
use std::time::Instant;

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{Roster, RosterEntry, ServerState};
use crate::fleet::ForgetOutcome;
use crate::journal::AttemptFailure;

/// Servers that fail with the same cause.
#[derive(Debug)]
pub struct FailingServers<'a> {
    /// Number of servers.
    pub hosts: usize,
    /// When the first of them started to fail.
    pub since: Instant,
    /// The server that was the last to start failing, and when. Further failures of the same servers don't change it.
    pub last: (Instant, &'a Identity),
}

impl Roster {
    /// Servers in the states retrying and failed, grouped by cause.
    pub fn failing(&self) -> BTreeMap<&str, FailingServers<'_>> {
        let mut groups = BTreeMap::new();
        for (identity, entry) in &self.hosts {
            let Some(AttemptFailure { cause, since, .. }) = entry.failing() else { continue };
            let one = FailingServers { hosts: 0, since: *since, last: (*since, identity) };
            let group = groups.entry(&**cause).or_insert(one);
            group.hosts += 1;
            group.since = group.since.min(*since);
            group.last = group.last.max((*since, identity));
        }
        groups
    }

    /// Returns up to `most` servers that fail with this cause or reason and last failed before this time, and the number of those
    /// that need an operator's decision one by one.
    pub(crate) fn failing_for(&self, cause: &str, before: Instant, most: usize) -> (Vec<Identity>, usize) {
        let fails = |entry: &&RosterEntry| {
            if let ServerState::Retrying { deferred: true, .. } = entry.state {
                return cause == AttemptFailure::DEFERRED
                    && !entry.is_hidden
                    && entry.state.since() <= before;
            }
            let failure = entry.problem().filter(|failure| {
                !matches!(entry.state, ServerState::Waiting { .. } | ServerState::Provisioning { .. })
                    && failure.at <= before
            });
            failure.is_some_and(|failure| failure.cause == cause || failure.reason().name() == cause)
        };
        let failing = self.hosts.iter().filter(|(_, entry)| fails(entry));
        let (undecided, hosts): (Vec<_>, Vec<_>) = failing.partition(|(_, entry)| entry.needs_operator());
        (hosts.into_iter().take(most).map(|(identity, _)| identity.clone()).collect(), undecided.len())
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (&Identity, &RosterEntry)> {
        self.hosts.iter()
    }

    /// The server that has waited longest in the queue.
    pub fn oldest_waiting(&self) -> Option<(&Identity, Instant)> {
        let since = |identity| Some((identity, self.hosts.get(identity)?.state.since()));
        self.queue.oldest().filter_map(since).min_by_key(|(_, since)| *since)
    }

    /// Retries a server now, whatever it is waiting for and however often it has failed. Returns false if it is
    /// unknown.
    pub fn retry(&mut self, identity: &Identity, now: Instant) -> bool {
        let Some(entry) = self.hosts.get_mut(identity) else { return false };
        if !matches!(entry.state, ServerState::Provisioning { .. } | ServerState::Waiting { .. }) {
            (entry.history.failures, entry.history.lost) = (0, 0);
            entry.history.failing_since = None;
            // The operator's request counts as a sighting.
            entry.history.last_seen = now;
            self.enqueue(identity, now, Priority::Retry);
        }
        true
    }

    /// Removes a server, unless it is configured and must still be restarted. If it was in a cycle, returns the number
    /// of the cycle, which no longer belongs to the roster.
    pub fn forget(&mut self, identity: &Identity) -> (ForgetOutcome, Option<u64>) {
        let Some(entry) = self.hosts.get_mut(identity) else { return (ForgetOutcome::Unknown, None) };
        let mut ended = None;
        if let ServerState::Provisioning { cycle, .. } = entry.state {
            if !entry.commitment.revoke_unless_unfinished() {
                return (ForgetOutcome::Committed, None);
            }
            self.cycles.remove(&cycle);
            ended = Some(cycle);
        }
        self.abandon_steps(identity);
        self.remove(identity);
        (ForgetOutcome::Forgotten, ended)
    }
}
