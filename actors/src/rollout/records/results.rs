//! The latest results of changes, in the order in which the changes began. The order of their ends would mislead: those of lost
//! servers arrive last, and all together. Times are Unix milliseconds.

use std::collections::{BTreeMap, HashMap};

use quartermaster_proto::choria::Identity;

use super::record::{RecordPhase, ServerChange, ServerRecord};

/// Number of finished results that are kept.
pub const WINDOW: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeOutcome {
    Pending,
    Confirmed,
    Lost(String),
    Retired,
}

#[derive(Debug, Clone)]
pub struct ChangeResult {
    pub change: ServerChange,
    pub outcome: ChangeOutcome,
    /// Since when it has this outcome.
    pub at: i64,
}

impl ChangeResult {
    pub fn of(record: &ServerRecord) -> Option<Self> {
        if record.is_foreseen() && (record.is_retired() || record.phase() == RecordPhase::Returned) {
            return None;
        }

        let outcome = match record.phase() {
            _ if record.is_retired() => ChangeOutcome::Retired,
            RecordPhase::Called | RecordPhase::Configuring | RecordPhase::Restarting => match record.rescue()
            {
                Some(rescue) if rescue.is_counted => ChangeOutcome::Lost(rescue.cause.note().to_owned()),
                _ => ChangeOutcome::Pending,
            },
            RecordPhase::Serving | RecordPhase::Unverified | RecordPhase::Absent => ChangeOutcome::Confirmed,
            RecordPhase::Returned | RecordPhase::Lost => {
                ChangeOutcome::Lost(record.failure.clone().unwrap_or_default())
            }
        };
        Some(Self { change: record.change.clone()?, outcome, at: record.since })
    }

    /// The result of a server as a new machine.
    pub fn of_admission(record: &ServerRecord) -> Option<Self> {
        let admitted = || {
            record.admitted.clone().map(|(change, at)| Self { change, outcome: ChangeOutcome::Confirmed, at })
        };
        Self::of(record).filter(|result| !result.change.is_renewal).or_else(admitted)
    }

    pub const fn is_lost(&self) -> bool {
        matches!(self.outcome, ChangeOutcome::Lost(_))
    }

    pub fn is_confirmed(&self) -> bool {
        self.outcome == ChangeOutcome::Confirmed
    }

    pub fn is_pending(&self) -> bool {
        self.outcome == ChangeOutcome::Pending
    }
}

/// At most one result for each server.
#[derive(Debug, Default)]
pub struct ChangeResults {
    ordered: BTreeMap<(i64, Identity), ChangeResult>,
    started: HashMap<Identity, i64>,
    pending: usize,
    /// Changes that began before this no longer count.
    from: i64,
}

impl ChangeResults {
    pub fn get(&self, host: &Identity) -> Option<&ChangeResult> {
        self.ordered.get(&(*self.started.get(host)?, host.clone()))
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Identity, &ChangeResult)> + Clone {
        self.ordered.iter().map(|((_, host), result)| (host, result))
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &ChangeResult> + Clone {
        self.ordered.values()
    }

    pub fn remove(&mut self, host: &Identity) -> Option<ChangeResult> {
        let old = self.ordered.remove(&(self.started.remove(host)?, host.clone()))?;
        self.pending -= usize::from(old.is_pending());
        Some(old)
    }

    /// Returns false if the change is too old to count.
    pub fn insert(&mut self, host: &Identity, result: ChangeResult) -> bool {
        self.remove(host);
        // Whenever it began, a change that is under way takes up room.
        if result.change.started < self.from && !result.is_pending() {
            return false;
        }
        self.pending += usize::from(result.is_pending());
        self.started.insert(host.clone(), result.change.started);
        self.ordered.insert((result.change.started, host.clone()), result);
        if self.ordered.len() - self.pending > WINDOW {
            let oldest = self.iter().find(|(_, result)| !result.is_pending()).map(|(host, _)| host.clone());
            oldest.and_then(|host| self.remove(&host));
        }
        true
    }

    /// Disregards the changes that began before this time. Returns false if it did already.
    pub fn start_over(&mut self, from: i64) -> bool {
        if from <= self.from {
            return false;
        }
        self.from = from;
        self.ordered.retain(|(started, _), result| *started >= from || result.is_pending());
        self.started = self.ordered.keys().map(|(started, host)| (host.clone(), *started)).collect();
        true
    }

    /// The start of the latest `count` changes in a row that `counts` and that were confirmed.
    pub fn latest_streak(&self, count: usize, counts: impl Fn(&ChangeResult) -> bool) -> Option<i64> {
        let mut streak = 0;
        self.values().rev().filter(|result| !result.is_pending()).find_map(|result| {
            streak = if result.is_confirmed() && counts(result) { streak + 1 } else { 0 };
            (streak >= count).then_some(result.change.started)
        })
    }
}
