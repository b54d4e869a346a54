//! Decides when the tasks of `serve` act: when to take over as the leader, to repair a stream or a machine,
//! to forget a machine, and to send revoked keys to the brokers.
//!
//! Each type is the memory of one task, which tells it what it has observed. There is no I/O here, and time
//! is an argument.
//!
//! A machine is only repaired when it is behind in two status polls in a row, because the first time, the change
//! may still be on its way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::control::status_poll::{MachineView, Repair};

/// Another service takes over when the leader's entry hasn't changed for this long.
const LEASE: Duration = Duration::from_secs(3);
/// How long the machines' stream may lack an entry without getting any other.
const STALL_LIMIT: Duration = Duration::from_secs(20);
/// How often the brokers' JWTs are compared although no broker was started.
const ACCOUNTS_EVERY: Duration = Duration::from_secs(30);
/// How long after the last new broker or revocation the brokers check their connections again.
const RECHECK_AFTER: Duration = Duration::from_secs(5);

/// A sequence number on the broker. Other clocks may differ from ours, so its age counts from when we first
/// saw it.
#[derive(Debug, Default)]
struct ObservedSequence(Option<(u64, Instant)>);

impl ObservedSequence {
    fn age(&mut self, number: u64, now: Instant) -> Duration {
        let since = match self.0 {
            Some((known, since)) if known == number => since,
            _ => now,
        };
        self.0 = Some((number, since));
        now.saturating_duration_since(since)
    }
}

/// Follows the revision of the leader's entry, to tell when its lease has run out.
#[derive(Debug, Default)]
pub(super) struct Election(ObservedSequence);

impl Election {
    /// Whether to write the leader's entry, which has this revision.
    pub(crate) fn may_claim(&mut self, is_held_by_other: bool, revision: u64, now: Instant) -> bool {
        let age = self.0.age(revision, now);
        !is_held_by_other || age >= LEASE
    }
}

/// Watches the stream into which the broker copies the machines' entries, while it lacks one of them.
#[derive(Debug, Default)]
pub(super) struct FeedLag(ObservedSequence);

impl FeedLag {
    pub(crate) fn is_stalled(&mut self, last_sequence: u64, now: Instant) -> bool {
        self.0.age(last_sequence, now) > STALL_LIMIT
    }
}

/// In how many status polls in a row a machine has lacked something, by machine and module.
#[derive(Debug, Default)]
pub(super) struct Repairs(BTreeMap<(String, String), u32>);

impl Repairs {
    /// The repairs that are due after this status poll, with machine and module. They back off exponentially,
    /// in case they don't help.
    pub(super) fn due<'a>(
        &mut self,
        views: &'a BTreeMap<String, MachineView>,
    ) -> Vec<(&'a String, &'a String, &'a Repair)> {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();

        for (node, view) in views {
            for (module, found) in &view.modules {
                let Some(repair) = &found.repair else { continue };
                let place = (node.clone(), module.clone());
                let count = before.get(&place).map_or(1, |count| count.saturating_add(1));
                self.0.insert(place, count);

                if count > 1 && count.is_power_of_two() {
                    due.push((node, module, repair));
                }
            }
        }
        due
    }
}

/// Since when ephemeral machines, which are forgotten if they stay away, have been offline in every status
/// poll. A new connection starts the count again, because they may have been online while we were not.
#[derive(Debug, Default)]
pub(super) struct Absences {
    connection: u64,
    since: BTreeMap<String, Instant>,
}

impl Absences {
    /// After a status poll that has failed, `away` is empty.
    pub(super) fn update<'a>(
        &mut self,
        connection: u64,
        away: impl IntoIterator<Item = &'a String>,
        now: Instant,
    ) {
        if self.connection != connection {
            self.connection = connection;
            self.since.clear();
        }

        let since = |node: &String| (node.clone(), self.since.get(node).copied().unwrap_or(now));
        self.since = away.into_iter().map(since).collect();
    }

    pub(crate) fn has_lasted(&self, node: &str, time: Duration, now: Instant) -> bool {
        self.since.get(node).is_some_and(|since| now.saturating_duration_since(*since) >= time)
    }

    pub(super) fn remove(&mut self, node: &str) {
        self.since.remove(node);
    }
}

/// The list of revoked keys, and the brokers that must have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Revocations {
    /// When the list was issued, in Unix seconds.
    pub updated: i64,
    pub is_empty: bool,
    pub brokers: BTreeSet<bytes::Bytes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccountTask {
    /// Send the list to the brokers that have an older one.
    Compare,
    /// Make the brokers check their connections. A status poll can't replace this: a revoked machine may not
    /// answer, or its name may have a new owner.
    Recheck,
}

/// Schedules the [`AccountTask`]s, which make the brokers enforce the list of revoked keys.
#[derive(Debug, Default)]
pub(super) struct AccountChecks {
    compared: Option<(Revocations, Instant)>,
    recheck_at: Option<Instant>,
}

impl AccountChecks {
    /// A task stays due until it is [`Self::done`].
    pub(super) fn due(
        &mut self,
        current: &Revocations,
        is_leader: bool,
        now: Instant,
    ) -> Option<AccountTask> {
        let compared = self.compared.as_ref().filter(|(known, _)| known == current);
        // A broker can miss a connection that is made just while a revocation arrives. So a new list or a new
        // broker is followed by a recheck.
        if compared.is_none() && !current.is_empty {
            self.recheck_at = Some(now + RECHECK_AFTER);
        }

        if compared.is_none_or(|(_, at)| now > *at + ACCOUNTS_EVERY) {
            return Some(AccountTask::Compare);
        }

        let is_recheck_due = self.recheck_at.is_some_and(|at| at < now);
        (is_leader && is_recheck_due).then_some(AccountTask::Recheck)
    }

    pub(super) fn done(&mut self, task: AccountTask, current: Revocations, now: Instant) {
        match task {
            AccountTask::Compare => self.compared = Some((current, now)),
            AccountTask::Recheck => self.recheck_at = None,
        }
    }
}

#[cfg(test)]
mod tests;
