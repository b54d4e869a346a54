//! Adds up the assessments of all servers into the renewal forecast, [`RenewalForecast`], for the health summary and the
//! metrics.
//!
//! `preflight/forecast/summary.rs` passes each record to [`ForecastCounts::add`], and then calls
//! [`ForecastCounts::finish`]. Each server is counted for at most one problem. A *gap* is a condition that is false or
//! unknown for a server that isn't counted for another problem.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_proto::choria::Identity;

use super::attention::AttentionSet;
use super::{Assessment, Condition, Obstacle};
use crate::model::conditions::{ConditionGap, ConditionKind, ConditionStatus};
use crate::model::{PreflightGroup, PreflightOutcome, PreflightReason, PreflightResult, RenewalForecast};
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;

/// Number of servers that a summary names for each reason.
const NAMED: usize = 5;
/// A renewal that would gain no time counts in `RenewalForecast::blocked` if it is due within this time.
const BLOCKED_WITHIN: Duration = Duration::from_hours(30 * 24);

/// A renewal forecast that is being added up.
#[derive(Default)]
pub(crate) struct ForecastCounts {
    summary: RenewalForecast,
    reasons: BTreeMap<PreflightReason, PreflightGroup>,
    gaps: BTreeMap<(ConditionKind, &'static str), ConditionGap>,
    pub attention: AttentionSet,
}

impl ForecastCounts {
    pub(crate) fn add(
        &mut self,
        state: &TrackerState,
        host: &Identity,
        record: &ServerRecord,
        now: UnixMillis,
    ) {
        let is_serving = record.phase() == RecordPhase::Serving;
        self.summary.retired += usize::from(record.is_retired());
        self.summary.locked_out += usize::from(state.is_locked_out(record, now.seconds()));
        if is_serving && state.fleet_scan.silent.contains(host) {
            self.summary.silent += 1;
            self.summary.silent_example.get_or_insert_with(|| host.to_string());
        }
        self.attention.examine(state, host, record, now.seconds());
        // The other figures only concern servers that have the configuration that we last sent, in a monitored network.
        // That excludes those that are being reprovisioned, are lost or are retired.
        if !record.is_configured() {
            return;
        }

        let assessment = state.assess(host, record, now);
        let is_superseded = state.records.preflight_results.predates_input_change(host);
        self.summary.not_checked += usize::from(state.records.preflight_results.stale().contains(host));
        let is_blocked = is_serving && self.count_blocked(&assessment, now);
        if is_blocked {
            self.attention.add_gaining_no_time(host);
        }

        let Some(result) = assessment.server.preflight else { return };
        // Rollback is limited if the server has no verified SSH host key. Decrypting every snapshot for each summary
        // would be too slow, so the preflight check notes this.
        if is_serving && result.checks.has_limited_rollback && state.records.schedule().is_rollback_enabled()
        {
            self.summary.limited_rollback += 1;
            self.summary.limited_rollback_example.get_or_insert_with(|| host.to_string());
        }

        // A rate-limited lookup recovers by itself, so it counts as not checked yet. The assessment adds the obstacles
        // that the preflight check can't detect, such as a refused reprovision request.
        let result = result.for_renewal_forecast(host.as_str());
        let result = assessment.add_obstacle_to(&result);
        // A shutdown is no problem if the operator's open reprovision request expects it.
        let is_shutdown_meant = record.request.is_some_and(|request| request.expects_shutdown);
        let would_shut_down = result.shuts_down() && !is_shutdown_meant;

        let has_other_problem = is_blocked || result.would_fail() || would_shut_down;
        if is_serving && !assessment.server.is_silent && !has_other_problem {
            // Unknown conditions are no gap if the server is already counted as unknown or as not checked yet.
            self.count_gap(host, &assessment, result.reason.is_some() || is_superseded);
        }
        self.summary.outdated += usize::from(result.is_outdated());

        // An absent machine is often gone from the inventory too, so its preflight check would be a false alarm.
        if record.phase() != RecordPhase::Absent {
            self.summary.would_shut_down += usize::from(would_shut_down);
            self.count_result(host, &result, is_superseded);

            // A failed preflight check only matters if servers are reprovisioned.
            let renews = state.records.schedule().renews_automatically();
            let is_reprovisioned = renews
                || !state.records.requested().is_empty()
                || result.reason == Some(PreflightReason::CallRefused);
            if (result.would_fail() && is_reprovisioned) || (would_shut_down && renews) {
                self.attention.add(host);
            }
        }
    }

    pub(crate) fn finish(self, state: &TrackerState) -> RenewalForecast {
        RenewalForecast {
            attention: self.attention.finish(state),
            reasons: self.reasons.into_values().collect(),
            gaps: Some(self.gaps.into_values().collect()),
            ..self.summary
        }
    }

    /// Counts the server if it is due soon, and new credentials would not last longer. Returns whether it was
    /// counted.
    fn count_blocked(&mut self, assessment: &Assessment<'_>, now: UnixMillis) -> bool {
        let mut obstacles = assessment.conditions.iter().filter_map(Condition::obstacle);
        let is_due_soon = assessment.server.is_due(now.seconds() + BLOCKED_WITHIN);
        let Some(obstacle) = obstacles.find(|obstacle| is_due_soon && obstacle.gains_no_time()) else {
            return false;
        };

        self.summary.blocked += 1;
        self.summary.blocked_by.get_or_insert_with(|| obstacle.to_string());
        true
    }

    /// Counts the server's first false condition, or else its first unknown one.
    fn count_gap(&mut self, host: &Identity, assessment: &Assessment<'_>, is_counted_as_unknown: bool) {
        // The health summary reports a known bad diff with the stop of renewal.
        let is_gap = |condition: &&Condition<'_>| match condition.status() {
            ConditionStatus::False => condition.obstacle() != Some(Obstacle::DiffIsKnownBad),
            ConditionStatus::Unknown => !is_counted_as_unknown,
            ConditionStatus::True => false,
        };
        // `False` sorts before `Unknown`.
        let weakest = assessment.conditions.iter().filter(is_gap).min_by_key(|condition| condition.status());
        let Some(weakest) = weakest else { return };

        let example = |hosts| {
            let condition = assessment.condition_view(weakest, host);
            ConditionGap { hosts, example: host.to_string(), condition }
        };
        let gap = self.gaps.entry((weakest.kind, weakest.reason())).or_insert_with(|| example(0));
        // A new server has no fix, so it must not hide an older one.
        if gap.condition.fix.is_empty() && !assessment.is_new {
            *gap = example(gap.hosts);
        }
        gap.hosts += 1;
    }

    /// Counts the result of the server's preflight check, grouped by its reason.
    fn count_result(&mut self, host: &Identity, result: &PreflightResult, is_superseded: bool) {
        match result.result {
            PreflightOutcome::Same => {
                self.summary.same += 1;
                self.summary.same_before_change += usize::from(is_superseded);
            }
            PreflightOutcome::WouldFail => self.summary.would_fail += 1,
            PreflightOutcome::Unknown => self.summary.unknown += 1,
            // `add` has counted this server in `outdated`.
            PreflightOutcome::Differs => {}
        }

        let Some(reason) = result.reason else { return };
        let group = self.reasons.entry(reason).or_insert_with(|| PreflightGroup {
            preflight: PreflightResult { changes: Vec::new(), ..result.clone() },
            hosts: 0,
            names: Vec::new(),
            fix: reason.fix(host.as_str()),
        });
        group.hosts += 1;
        if group.names.len() < NAMED {
            group.names.push(host.to_string());
        }
    }
}
