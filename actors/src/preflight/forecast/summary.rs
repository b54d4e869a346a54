//! Presents the latest preflight results to operators: for one server, in groups, and as counts for the whole fleet.
//!
//! Commands such as `status`, `host` and `diff` read them here. Whether a server will be renewed always comes from
//! `renewal/assessment`, so that all screens agree.
//!
//! Three methods select servers by a reason: `with_reason` by the cached result, `listed_under` by the result as the
//! assessment presents it, and `with_condition` by the reason of any renewal condition.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::Forecaster;
use super::port::Decider;
use crate::model::conditions::RenewalCondition;
use crate::model::preflight::policy_warnings;
use crate::model::{PreflightGroup, PreflightReason, PreflightResult, RenewalForecast};
use crate::renewal::assessment::{Assessment, ForecastCounts};
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::summary_lifetime;

/// How long a summary is reused while no record and no result changes.
const SUMMARY_KEPT: Duration = Duration::from_secs(1);

/// The last summary, which is reused because making one visits every record.
pub(super) struct CachedForecast {
    /// The change counters of the records and of the results when the summary was made.
    generation: [u64; 2],
    made_at: Instant,
    summary: RenewalForecast,
}

impl CachedForecast {
    /// Whether the summary may be reused. In a large fleet, it is reused for a moment despite changes.
    fn is_usable(&self, generation: [u64; 2], servers: usize) -> bool {
        let age = self.made_at.elapsed();
        age < summary_lifetime(servers) || (self.generation == generation && age < SUMMARY_KEPT)
    }
}

impl Forecaster {
    /// The servers that have the configuration that we last sent them, as far as we know. They may be switched off.
    pub fn servers(&self) -> BTreeSet<Identity> {
        self.servers_after(None, usize::MAX)
    }

    /// The first `count` of [`Self::servers`] whose names sort after this one.
    pub fn servers_after(&self, name: Option<&Identity>, count: usize) -> BTreeSet<Identity> {
        let state = self.store.lock();
        let start = name.map_or(Bound::Unbounded, Bound::Excluded);
        let later = state.records.all().range::<Identity, _>((start, Bound::Unbounded));
        let configured = later.filter(|(_, record)| record.is_configured());
        configured.take(count).map(|(host, _)| host.clone()).collect()
    }

    /// Those of [`Self::servers`] that would get a different configuration now (configuration drift).
    pub fn outdated(&self) -> BTreeSet<Identity> {
        let mut hosts = self.servers();
        let state = self.store.lock();
        hosts.retain(|host| {
            state.records.preflight_results.get(host).is_some_and(PreflightResult::is_outdated)
        });
        hosts
    }

    /// The servers in service that may be outdated, because their preflight check fails before it produces a
    /// configuration to compare.
    pub fn uncompared(&self) -> BTreeSet<Identity> {
        use PreflightReason::{FactsChanged, NotAdmitted, RulesFail, WouldDefer};
        let has_no_reply = |result: &PreflightResult| {
            matches!(result.reason, Some(FactsChanged | NotAdmitted | RulesFail | WouldDefer))
        };

        let records = &self.store.lock().records;
        let failing = records.preflight_results.iter().filter(|(_, result)| has_no_reply(result));
        let hosts = failing.map(|(host, _)| host);
        hosts.filter(|host| records.phase(host) == Some(RecordPhase::Serving)).cloned().collect()
    }

    /// The servers whose preflight result has this reason.
    pub fn with_reason(&self, reason: PreflightReason) -> Vec<Identity> {
        let records = &self.store.lock().records;
        let matching = records.preflight_results.iter().filter(|(_, result)| result.reason == Some(reason));
        let hosts = matching.map(|(host, _)| host);
        hosts.filter(|host| records.get(host).is_some_and(ServerRecord::is_configured)).cloned().collect()
    }

    /// Passes the assessment of a server to `show`. `None` unless it is one of [`Self::servers`].
    fn view<T>(&self, host: &Identity, show: impl FnOnce(&Assessment<'_>) -> T) -> Option<T> {
        let state = self.store.lock();
        let record = state.records.get(host).filter(|record| record.is_configured())?;
        Some(show(&state.assess(host, record, self.store.now_ms())))
    }

    /// The servers for which `quartermaster host` shows this reason.
    pub fn with_condition(&self, reason: &str) -> BTreeSet<Identity> {
        let mut hosts = self.servers();
        hosts.retain(|host| self.view(host, |assessment| assessment.has_reason(reason)) == Some(true));
        hosts
    }

    /// The servers that `diff` or the health summary lists under this reason, which is their most serious one.
    pub fn listed_under(&self, reason: PreflightReason) -> BTreeSet<Identity> {
        let mut hosts = self.servers();
        hosts.retain(|host| {
            // The forecast differs in one case: it counts a rate-limited lookup as not checked yet, and not as failing.
            self.of(host).is_some_and(|result| {
                result.reason == Some(reason)
                    || result.for_renewal_forecast(host.as_str()).reason == Some(reason)
            })
        });
        hosts
    }

    /// The latest preflight result of one of [`Self::servers`].
    pub fn of(&self, host: &Identity) -> Option<PreflightResult> {
        self.view(host, |assessment| assessment.preflight().into_owned())
    }

    /// The conditions for a server's renewal. Empty unless it is one of [`Self::servers`], and we have a fleet
    /// connection.
    pub fn conditions(&self, host: &Identity) -> Vec<RenewalCondition> {
        let conditions = self.view(host, |assessment| assessment.condition_views(host));
        conditions.filter(|_| self.store.has_fleet_connection()).unwrap_or_default()
    }

    /// The warnings of these servers' preflight checks about the action policies that they would get.
    pub fn policy_warnings<'a>(&self, hosts: impl IntoIterator<Item = &'a Identity>) -> Vec<String> {
        let preflight_results = &self.store.lock().records.preflight_results;
        policy_warnings(
            hosts.into_iter().filter_map(|host| Some((host.as_str(), preflight_results.get(host)?))),
        )
    }

    /// Groups the latest preflight results of these servers, with at most `named` names in each group.
    pub fn groups<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a Identity>,
        named: usize,
    ) -> Vec<PreflightGroup> {
        let results: Vec<_> = hosts.into_iter().filter_map(|host| Some((host, self.of(host)?))).collect();
        PreflightGroup::collect(results.iter().map(|(host, result)| (host.as_str(), result)), named)
    }

    /// Like [`Self::groups`], with the diffs of the policies, which only admins may see.
    pub fn groups_for_admins<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a Identity>,
        named: usize,
    ) -> Vec<PreflightGroup> {
        let with_diffs = |host: &'a Identity| {
            // The assessment may have replaced the result by one without its checks.
            let mut result = self.of(host)?;
            if let Some(checked) = self.store.lock().records.preflight_results.get(host) {
                result.checks.policy_diffs.clone_from(&checked.checks.policy_diffs);
            }
            Some((host, result.with_policy_diffs()))
        };

        let results: Vec<_> = hosts.into_iter().filter_map(with_diffs).collect();
        PreflightGroup::collect(results.iter().map(|(host, result)| (host.as_str(), result)), named)
    }

    /// The counts for the whole fleet.
    pub fn summary(&self) -> RenewalForecast {
        let state = self.store.lock();
        let generation = [state.records.generation(), state.records.preflight_results.generation()];
        let mut last = self.summary.lock();
        if let Some(cached) = &*last
            && cached.is_usable(generation, state.records.all().len())
        {
            return self.with_uncached_figures(&state, cached.summary.clone());
        }

        let summary = self.summarize(&state);
        *last = Some(CachedForecast { generation, made_at: Instant::now(), summary: summary.clone() });
        self.with_uncached_figures(&state, summary)
    }

    /// Adds the figures that can change while all records stay the same.
    fn with_uncached_figures(&self, state: &TrackerState, summary: RenewalForecast) -> RenewalForecast {
        RenewalForecast {
            has_fleet_scan: state.fleet_scan.has_completed_own_scan(),
            failed: state.renewal_tally().failed(),
            failed_example: state.renewal_tally().first_failed().map(str::to_owned),
            is_stopped: state.reported_stop().is_some(),
            // The attempts that have waited for a canary slot for longer than a server may take to come up.
            awaiting_canary: state.queue.waiting_longer_than(self.settings.canary.confirm_within),
            ..summary
        }
    }

    fn summarize(&self, state: &TrackerState) -> RenewalForecast {
        let now = self.store.now_ms();
        let has_admission = self.store.has_admission_section();
        let mut counts = ForecastCounts::default();
        let mut unbound = 0;

        for (host, record) in state.records.all() {
            counts.add(state, host, record, now);
            if self.store.has_unknown_expiry(state, record) {
                counts.attention.add(host);
            }
            let is_serving = record.phase() == RecordPhase::Serving;
            unbound += usize::from(has_admission && is_serving && !self.store.is_bound(host));
        }

        let decider =
            self.settings.preflight_checker.as_ref().map(|preflight_checker| preflight_checker.decider());
        RenewalForecast {
            unbound,
            sees_servers: self.store.has_fleet_connection(),
            renews: self.settings.renewal.enabled,
            has_rules: matches!(decider, Some(Decider::Rules | Decider::RulesOverHttp)),
            ..counts.finish(state)
        }
    }
}
