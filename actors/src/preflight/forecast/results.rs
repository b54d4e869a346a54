//! Stores the results of a batch of preflight checks for `mod.rs`, and decides whether they make the results of other
//! servers stale.
//!
//! A result is dropped if the server's snapshot has changed during the check. If the inventory service in which the
//! rules look servers up was unavailable, the check has shown nothing new. A background check then keeps the earlier
//! result and retries, unless the outage lasts. An operator, or a renewal that is about to start, needs the present
//! state, and gets the failure at once.

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;

use super::Forecaster;
use super::port::PreflightInput;
use super::sweep::BatchTally;
use crate::model::conditions::InventoryOutage;
use crate::model::{PreflightReason, PreflightResult};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;
use crate::snapshot::store::FactsUnreadable;

/// How long background checks keep a server's earlier result while the inventory is down, and while it is
/// rate-limited.
const DOWN_TOLERANCE: Duration = Duration::from_secs(30);
const RATE_LIMIT_TOLERANCE: Duration = Duration::from_mins(10);
/// A rate limit that allows no lookup of a server for this long counts as an outage of the inventory. Until then, the
/// forecast counts the server as not checked yet, and not as failing.
const LONGEST_QUOTA: Duration = Duration::from_hours(2);

/// Why a preflight check runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckTrigger {
    Background,
    /// An operator has asked, or renewal is choosing its candidates.
    OnDemand,
    /// The server is about to be reprovisioned.
    BeforeReprovision,
}

/// A batch whose preflight checks have finished.
pub(super) struct FinishedBatch {
    pub trigger: CheckTrigger,
    /// The version of the shared inputs, and the time, when the batch started.
    pub inputs_version: String,
    pub began: UnixMillis,
    pub results: Vec<(PreflightInput, PreflightResult)>,
    /// The servers that were not checked, because their stored facts could not be read.
    pub unreadable: Vec<(PreflightInput, FactsUnreadable)>,
}

/// What a new result says about the other servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FleetImpact {
    None,
    /// The inventory or the helper works again, so the other servers for which it failed are checked again.
    Recovery,
    /// Something has changed that no file shows, and it may concern any server.
    Change,
}

impl FleetImpact {
    fn of(old: &PreflightResult, new: &PreflightResult) -> Self {
        let is_same = old.reason == new.reason && old.changes == new.changes;
        // What a server's own facts cause says nothing about the others.
        let has_other_facts = old.checks.facts_digest() != new.checks.facts_digest();
        let is_caused_by_facts = [old.reason, new.reason].contains(&Some(PreflightReason::FactsChanged));

        // A lookup that failed in an outage shows nothing about what other servers would get.
        if new.checks.outage.is_some() || is_caused_by_facts {
            Self::None
        } else if old.has_lookup_or_helper_failure() && !new.has_lookup_or_helper_failure() {
            Self::Recovery
        } else if is_same || has_other_facts {
            Self::None
        } else {
            Self::Change
        }
    }
}

/// Whether the stored result `other` uses newer facts than `result`, fetched after the check of `result` started at
/// `began`. Checks run concurrently, and a slow one must not replace such a result.
fn has_newer_facts(other: &PreflightResult, result: &PreflightResult, began: UnixMillis) -> bool {
    let fetched =
        |result: &PreflightResult| result.checks.current_facts.map(|facts| UnixMillis(facts.fetched_ms));
    fetched(other) > fetched(result) && fetched(other) >= Some(began)
}

/// How long background checks keep an earlier result during this kind of outage.
const fn outage_tolerance(outage: InventoryOutage) -> Duration {
    match outage {
        InventoryOutage::Limited => RATE_LIMIT_TOLERANCE,
        InventoryOutage::Down => DOWN_TOLERANCE,
    }
}

impl Forecaster {
    /// Stores the results of a batch, and returns how its inventory lookups went.
    pub(super) fn store_batch_results(&self, batch: FinishedBatch) -> BatchTally {
        let now = self.store.now_ms();
        let state = &mut *self.store.lock_mut();
        let was_complete = state.records.preflight_results.stale().is_empty();
        let mut tally = BatchTally::default();
        let mut impact = FleetImpact::None;
        let mut settled = Vec::new();

        for (PreflightInput { host, snapshot, .. }, mut result) in batch.results {
            // The snapshot may have been replaced meanwhile.
            if state.records.get(&host).is_none_or(|record| record.snapshot != snapshot) {
                continue;
            }

            let preflight_results = &mut state.records.preflight_results;
            if preflight_results.get(&host).is_some_and(|other| has_newer_facts(other, &result, batch.began))
            {
                continue;
            }

            if let Some(outage) = result.checks.outage {
                let lasted = now.since(preflight_results.note_failed_lookup(&host, now));
                // The background loop sets its pace by the tally.
                tally.failed_lookups += 1;
                tally.is_rate_limited |= outage == InventoryOutage::Limited;

                if batch.trigger == CheckTrigger::Background && lasted < outage_tolerance(outage) {
                    tally.has_postponed = true;
                    preflight_results.mark_stale(&host);
                    continue;
                }
                if lasted >= LONGEST_QUOTA {
                    result.checks.outage = Some(InventoryOutage::Down);
                }
            } else {
                preflight_results.note_answered_lookup(&host);
                tally.answered += 1;
            }

            impact = impact.max(self.store_result(state, &host, result, batch.began));
            settled.push(host);
        }

        for (PreflightInput { host, snapshot, .. }, error) in batch.unreadable {
            tally.has_unreadable_facts = true;
            let is_current = state.records.get(&host).is_some_and(|record| record.snapshot == snapshot);
            // An operator must not take the earlier result for a new one.
            if is_current && batch.trigger == CheckTrigger::OnDemand {
                let unknown =
                    PreflightResult::new(Some((PreflightReason::NotChecked, error.to_string())), Vec::new());
                state.store_preflight_result(&host, unknown, batch.began);
            }
            state.records.preflight_results.mark_stale(&host);
        }

        // If nothing was stale, no known change explains a different result, so other servers are checked too. While
        // other results are stale, a changed result is expected, and doesn't trigger another pass.
        let preflight_results = &mut state.records.preflight_results;
        match impact {
            FleetImpact::Change if was_complete => preflight_results.mark_all_stale(),
            FleetImpact::Recovery if was_complete => {
                preflight_results.mark_stale_where(PreflightResult::has_lookup_or_helper_failure);
            }
            _ => {}
        }

        // If the shared inputs have changed meanwhile, the new results are already stale.
        for host in &settled {
            preflight_results.mark_current(host, &batch.inputs_version);
        }
        tally
    }

    /// Stores one result, after correcting it with what the record knows. Reports a new failure.
    fn store_result(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        mut result: PreflightResult,
        at: UnixMillis,
    ) -> FleetImpact {
        let Some(record) = state.records.get(host) else { return FleetImpact::None };
        // A predicted shutdown is kept, because it blocks the renewal. It is an entry of `changes`, and would be
        // dropped with them.
        if state.may_be_outdated(record) && !result.shuts_down() {
            result = without_comparison(result);
        }

        if state
            .records
            .authorization_checks
            .answer(record)
            .is_some_and(|answer| answer.says == AuthorizationAnswer::Allows)
        {
            // The server has itself answered that it accepts our requests, which overrides the predicted refusal.
            result = result.without(PreflightReason::CallerDenied, host.as_str());
        }

        let old = state.store_preflight_result(host, result.clone(), at);
        let has_other_reason = old.as_ref().is_none_or(|old| old.reason != result.reason);

        // Without a fleet connection, no server is reprovisioned, so there is no failure to warn of.
        if has_other_reason && result.would_fail() && self.store.has_fleet_connection() {
            self.settings.recorder.preflight_failed(host.as_str(), &result.detail);
        }
        old.map_or(FleetImpact::None, |old| FleetImpact::of(&old, &result))
    }
}

/// The result for a server whose record was restored from a backup, so that its snapshot may be outdated. Only a
/// predicted failure is still valid.
fn without_comparison(mut result: PreflightResult) -> PreflightResult {
    if result.would_fail() {
        result.changes.clear();
        result.checks.observed.clear();
        return result;
    }

    let detail = "facts unknown: the stored record may predate the server's last provisioning".to_owned();
    PreflightResult::new(Some((PreflightReason::FactsUnknown, detail)), Vec::new())
}
