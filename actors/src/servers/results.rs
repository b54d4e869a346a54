//! A sliding window over the results of the latest *changes*, that is, provisionings and renewals of servers. The
//! canary rollout (`canary/limit.rs`) pauses if too many are bad, and slow start (`renewal/pace.rs`) grows with the good
//! ones.
//!
//! [`ChangeResult::of`] derives a result from a server's record, and each server has at most one in a window. Results
//! are ordered by the start of their changes. The order of their ends would mislead, because the results of servers
//! that don't come back arrive last, and all together.

use std::collections::{BTreeMap, HashMap};

use quartermaster_proto::choria::Identity;

use super::failure::RecordFailureKind;
use super::record::{LossInsight, RecordPhase, ServerChange, ServerRecord};
use crate::servers::time::UnixMillis;

/// Number of finished results that are kept.
pub(crate) const WINDOW: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChangeOutcome {
    /// The change is under way.
    UnderWay,
    /// The server has come into service, as far as this instance can tell.
    Confirmed,
    /// The server did not come back in working order, for this reason. This covers more than `RecordPhase::Lost`: the
    /// server may also be stuck in provisioning mode, have been rescued, or refuse reprovision requests.
    Lost(String),
    /// The rules or the helper have shut the server down.
    Retired,
    /// The server got no new configuration, for this reason, and was rolled back.
    Rollback(String),
    /// The server was rolled back, only because the network to which it was to move is unreachable.
    MovePostponed,
}

#[derive(Debug, Clone)]
pub(crate) struct ChangeResult {
    pub change: ServerChange,
    pub outcome: ChangeOutcome,
    /// Since when the change has this outcome.
    pub at: UnixMillis,
    /// For the canary rollout: the server was lost before it could use its new configuration, or with one that works
    /// elsewhere.
    pub is_configuration_blameless: bool,
}

impl ChangeResult {
    /// The result of a server's latest change, from its record. `None` if the server has had no change that counts.
    pub(crate) fn of(record: &ServerRecord) -> Option<Self> {
        // `is_foreseen`: when we reprovisioned the server, we expected that it would be shut down (`is_retired`) or
        // wait in provisioning mode (`Returned`). So this result says nothing about other servers.
        if record.is_foreseen() && (record.is_retired() || record.phase() == RecordPhase::Returned) {
            return None;
        }

        // The server's network is unmonitored or unreachable, so the change can be neither confirmed nor failed.
        if record.is_unmonitored() || record.is_suspended() {
            return None;
        }

        // An earlier release has stopped counting this loss, and an upgrade must not bring its pause back.
        if record.corrected_at().is_some() {
            return None;
        }

        let outcome = match record.phase() {
            _ if record.is_retired() => ChangeOutcome::Retired,
            RecordPhase::Expected | RecordPhase::Configuring | RecordPhase::Restarting => {
                match record.rescue() {
                    // The previous change locked the server out, until the rescue script returned it to provisioning
                    // mode. If that loss counted against a limit (`is_counted`), it keeps counting until the server
                    // is in service, so that the mere start of a new change doesn't end a pause.
                    Some(rescue) if rescue.is_counted => ChangeOutcome::Lost(rescue.cause.note().to_owned()),
                    _ => ChangeOutcome::UnderWay,
                }
            }
            // An `Absent` server was in service, and stopped responding through no change of ours. An `Unverified`
            // one was not seen by an instance that can't ping servers, which is no sign of a failure.
            RecordPhase::Serving | RecordPhase::Unverified | RecordPhase::Absent => match &record.rollback {
                Some(rollback) if rollback.unreachable_network.is_some() => ChangeOutcome::MovePostponed,
                Some(rollback) => ChangeOutcome::Rollback(rollback.cause.clone()),
                // A renewal only succeeds after the server's first authorization check, and fails if that is refused.
                None if record.awaits_check() => ChangeOutcome::UnderWay,
                None if record.failed_at().is_some() => {
                    ChangeOutcome::Lost("the server refuses reprovision requests".to_owned())
                }
                None => ChangeOutcome::Confirmed,
            },
            // A `Returned` server is stuck in provisioning mode after a reprovision request. A `Lost` one did not
            // come back.
            RecordPhase::Returned | RecordPhase::Lost => {
                ChangeOutcome::Lost(record.failure.clone().unwrap_or_default())
            }
        };

        let change = record.change.clone()?;
        // `NoReturn`: the server never reached provisioning mode. `ReplyWorks`: others are in service with the same
        // configuration. `NotRestarted`: the server was never told to restart with it.
        let is_configuration_blameless = record.failure_kind == Some(RecordFailureKind::NoReturn)
            || matches!(change.insight, Some(LossInsight::ReplyWorks | LossInsight::NotRestarted));
        Some(Self { change, outcome, at: record.since, is_configuration_blameless })
    }

    /// The result of a server's first provisioning, which counts for the canary limit.
    ///
    /// The result still counts after a renewal has replaced `record.change`, so the record keeps it in `admitted`.
    pub(crate) fn of_first_provisioning(record: &ServerRecord) -> Option<Self> {
        if let Some(latest) = Self::of(record)
            && !latest.change.is_renewal
        {
            return Some(latest);
        }

        let (change, at) = *record.admitted.clone()?;
        Some(Self { change, outcome: ChangeOutcome::Confirmed, at, is_configuration_blameless: false })
    }

    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self.outcome, ChangeOutcome::Lost(_))
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.outcome == ChangeOutcome::Confirmed
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.outcome == ChangeOutcome::UnderWay
    }
}

/// At most one result for each server.
#[derive(Debug, Default)]
pub(crate) struct ChangeResults {
    ordered: BTreeMap<(UnixMillis, Identity), ChangeResult>,
    /// The start of each server's change, by which its result is found in `ordered`.
    started: HashMap<Identity, UnixMillis>,
    /// The numbers of results in `ordered` that are under way, and that are lost.
    under_way: usize,
    lost: usize,
    /// Changes that began before this no longer count.
    from: UnixMillis,
}

impl ChangeResults {
    pub(crate) fn get(&self, host: &Identity) -> Option<&ChangeResult> {
        let started = *self.started.get(host)?;
        self.ordered.get(&(started, host.clone()))
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&Identity, &ChangeResult)> + Clone {
        self.ordered.iter().map(|((_, host), result)| (host, result))
    }

    pub(crate) fn values(&self) -> impl DoubleEndedIterator<Item = &ChangeResult> + Clone {
        self.ordered.values()
    }

    pub(crate) const fn lost(&self) -> usize {
        self.lost
    }

    pub(crate) fn remove(&mut self, host: &Identity) -> Option<ChangeResult> {
        let started = self.started.remove(host)?;
        let old = self.ordered.remove(&(started, host.clone()))?;

        if old.is_under_way() {
            self.under_way -= 1;
        }
        if old.is_lost() {
            self.lost -= 1;
        }
        Some(old)
    }

    /// Sets a server's result, and evicts the oldest finished one if the window is full. Returns false if the change
    /// is too old to count.
    pub(crate) fn insert(&mut self, host: &Identity, result: ChangeResult) -> bool {
        self.remove(host);

        // A change that is under way is kept whenever it began, because its server is still unconfirmed.
        if result.change.started < self.from && !result.is_under_way() {
            return false;
        }

        if result.is_under_way() {
            self.under_way += 1;
        }
        if result.is_lost() {
            self.lost += 1;
        }
        self.started.insert(host.clone(), result.change.started);
        self.ordered.insert((result.change.started, host.clone()), result);

        let finished = self.ordered.len() - self.under_way;
        if finished > WINDOW {
            let oldest = self.iter().find(|(_, result)| !result.is_under_way()).map(|(host, _)| host.clone());
            if let Some(oldest) = oldest {
                self.remove(&oldest);
            }
        }
        true
    }

    /// Disregards the changes that began before this time. Returns false if they were disregarded already.
    pub(crate) fn start_over(&mut self, from: UnixMillis) -> bool {
        if from <= self.from {
            return false;
        }

        self.from = from;
        self.ordered.retain(|(started, _), result| *started >= from || result.is_under_way());
        self.lost = self.values().filter(|result| result.is_lost()).count();
        self.started = self.ordered.keys().map(|(started, host)| (host.clone(), *started)).collect();
        true
    }

    /// Finds the latest `count` confirmed changes in a row that all satisfy `counts`, and returns the start of the
    /// first.
    ///
    /// Changes that are under way don't interrupt a streak. After such a streak, callers disregard the earlier losses,
    /// which can end a pause.
    pub(crate) fn latest_streak(
        &self,
        count: usize,
        counts: impl Fn(&ChangeResult) -> bool,
    ) -> Option<UnixMillis> {
        let mut streak = 0;
        for result in self.values().rev().filter(|result| !result.is_under_way()) {
            streak = if result.is_confirmed() && counts(result) { streak + 1 } else { 0 };
            if streak >= count {
                return Some(result.change.started);
            }
        }
        None
    }
}
