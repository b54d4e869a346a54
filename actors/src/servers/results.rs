//! A sliding window over the results of the latest provisionings of servers, including renewals. The canary rollout
//! (`canary/limit.rs`) pauses if too many are bad, and slow start (`renewal/pace.rs`) grows with the good ones.
//!
//! [`ProvisioningResult::of`] derives a result from a server's record, and each server has at most one in a window.
//! Results are ordered by the start of their provisionings. The order of their ends would mislead, because the results
//! of servers that don't come back arrive last, and all together.

use std::collections::{BTreeMap, HashMap};

use quartermaster_proto::choria::Identity;

use super::failure::RecordFailureKind;
use super::record::{LossCause, RecordPhase, ServerProvisioning, ServerRecord};
use crate::servers::time::UnixMillis;

/// Number of finished results that are kept.
pub(crate) const WINDOW: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProvisioningOutcome {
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
pub(crate) struct ProvisioningResult {
    pub provisioning: ServerProvisioning,
    pub outcome: ProvisioningOutcome,
    /// Since when the provisioning has this outcome.
    pub at: UnixMillis,
    /// For the canary rollout: the server was lost before it could use its new configuration, or with one that works
    /// elsewhere.
    pub is_configuration_blameless: bool,
}

impl ProvisioningResult {
    /// The result of a server's latest provisioning, from its record. `None` if the server has had no provisioning that
    /// counts.
    pub(crate) fn of(record: &ServerRecord) -> Option<Self> {
        // We expected that the server would be shut down or wait in provisioning mode, so this result says nothing
        // about other servers.
        if record.is_expected_to_stay_out()
            && (record.is_retired() || record.phase() == RecordPhase::Returned)
        {
            return None;
        }

        // The server's network is unmonitored or unreachable, so the provisioning can be neither confirmed nor failed.
        if record.is_unmonitored() || record.is_suspended() {
            return None;
        }

        // An earlier release has stopped counting this loss, and an upgrade must not bring its pause back.
        if record.corrected_at().is_some() {
            return None;
        }

        let outcome = match record.phase() {
            _ if record.is_retired() => ProvisioningOutcome::Retired,
            RecordPhase::Expected | RecordPhase::Configuring | RecordPhase::Restarting => {
                match record.rescue() {
                    // A lockout that counted against a limit keeps counting until the rescued server is in service, so
                    // that the mere start of a new provisioning doesn't end a pause.
                    Some(rescue) if rescue.still_counts_as_lost => {
                        ProvisioningOutcome::Lost(rescue.cause.note().to_owned())
                    }
                    _ => ProvisioningOutcome::UnderWay,
                }
            }
            // An `Absent` server was in service, and stopped responding through no change of ours. An `Unverified`
            // one was not seen by an instance that can't ping servers, which is no sign of a failure.
            RecordPhase::Serving | RecordPhase::Unverified | RecordPhase::Absent => match &record.rollback {
                Some(rollback) if rollback.unreachable_network.is_some() => {
                    ProvisioningOutcome::MovePostponed
                }
                Some(rollback) => ProvisioningOutcome::Rollback(rollback.cause.clone()),
                // A renewal only succeeds after the server's first authorization check, and fails if that is refused.
                None if record.awaits_authorization_check() => ProvisioningOutcome::UnderWay,
                None if record.failed_at().is_some() => {
                    ProvisioningOutcome::Lost("the server refuses reprovision requests".to_owned())
                }
                None => ProvisioningOutcome::Confirmed,
            },
            RecordPhase::Returned | RecordPhase::Lost => {
                ProvisioningOutcome::Lost(record.failure.clone().unwrap_or_default())
            }
        };

        let provisioning = record.provisioning.clone()?;
        let is_configuration_blameless = record.failure_kind == Some(RecordFailureKind::NoReturn)
            || matches!(
                provisioning.loss_cause,
                Some(LossCause::ConfigurationWorksElsewhere | LossCause::NotRestarted)
            );
        Some(Self { provisioning, outcome, at: record.phase_since, is_configuration_blameless })
    }

    /// The result of a server's first provisioning, which counts for the canary limit.
    ///
    /// The result still counts after a renewal has replaced `record.provisioning`, so the record keeps it separately.
    pub(crate) fn of_first_provisioning(record: &ServerRecord) -> Option<Self> {
        if let Some(latest) = Self::of(record)
            && !latest.provisioning.is_renewal
        {
            return Some(latest);
        }

        let (provisioning, at) = *record.first_provisioning.clone()?;
        Some(Self {
            provisioning,
            outcome: ProvisioningOutcome::Confirmed,
            at,
            is_configuration_blameless: false,
        })
    }

    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self.outcome, ProvisioningOutcome::Lost(_))
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.outcome == ProvisioningOutcome::Confirmed
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.outcome == ProvisioningOutcome::UnderWay
    }
}

/// At most one result for each server.
#[derive(Debug, Default)]
pub(crate) struct ProvisioningResults {
    ordered: BTreeMap<(UnixMillis, Identity), ProvisioningResult>,
    /// The start of each server's provisioning, by which its result is found in `ordered`.
    started: HashMap<Identity, UnixMillis>,
    /// The numbers of results in `ordered` that are under way, and that are lost.
    under_way: usize,
    lost: usize,
    /// Provisionings that began before this no longer count.
    from: UnixMillis,
}

impl ProvisioningResults {
    pub(crate) fn get(&self, host: &Identity) -> Option<&ProvisioningResult> {
        let started = *self.started.get(host)?;
        self.ordered.get(&(started, host.clone()))
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&Identity, &ProvisioningResult)> + Clone {
        self.ordered.iter().map(|((_, host), result)| (host, result))
    }

    pub(crate) fn values(&self) -> impl DoubleEndedIterator<Item = &ProvisioningResult> + Clone {
        self.ordered.values()
    }

    /// The results that are not under way. They are mostly the oldest, so few others are visited.
    pub(crate) fn finished(&self) -> impl Iterator<Item = &ProvisioningResult> + Clone {
        self.values().filter(|result| !result.is_under_way()).take(self.ordered.len() - self.under_way)
    }

    pub(crate) const fn lost(&self) -> usize {
        self.lost
    }

    pub(crate) fn remove(&mut self, host: &Identity) -> Option<ProvisioningResult> {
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

    /// Sets a server's result, and evicts the oldest finished one if the window is full. Returns false if the
    /// provisioning is too old to count.
    pub(crate) fn insert(&mut self, host: &Identity, result: ProvisioningResult) -> bool {
        self.remove(host);

        // A provisioning that is under way is kept whenever it began, because its server is still unconfirmed.
        if result.provisioning.started < self.from && !result.is_under_way() {
            return false;
        }

        if result.is_under_way() {
            self.under_way += 1;
        }
        if result.is_lost() {
            self.lost += 1;
        }
        self.started.insert(host.clone(), result.provisioning.started);
        self.ordered.insert((result.provisioning.started, host.clone()), result);

        let finished = self.ordered.len() - self.under_way;
        if finished > WINDOW {
            let oldest = self.iter().find(|(_, result)| !result.is_under_way()).map(|(host, _)| host.clone());
            if let Some(oldest) = oldest {
                self.remove(&oldest);
            }
        }
        true
    }

    /// Disregards the provisionings that began before this time. Returns false if they were disregarded already.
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

    /// Finds the latest `count` confirmed provisionings in a row that all satisfy `counts`, and returns the start of
    /// the first.
    ///
    /// Provisionings that are under way don't interrupt a streak. After such a streak, callers disregard the earlier
    /// losses, which can end a pause.
    pub(crate) fn latest_streak(
        &self,
        count: usize,
        counts: impl Fn(&ProvisioningResult) -> bool,
    ) -> Option<UnixMillis> {
        let mut streak = 0;
        for result in self.values().rev().filter(|result| !result.is_under_way()) {
            streak = if result.is_confirmed() && counts(result) { streak + 1 } else { 0 };
            if streak >= count {
                return Some(result.provisioning.started);
            }
        }
        None
    }
}
