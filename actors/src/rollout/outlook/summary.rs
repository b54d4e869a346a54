//! What operators see of the rehearsals: for one server, in groups, and as counts for the whole fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::Outlook;
use super::port::Decider;
use crate::model::conditions::{ConditionGap, ConditionStatus, RenewalCondition};
use crate::model::rehearsal::policy_warnings;
use crate::model::{FleetOutlook, Rehearsal, RehearsalGroup, RehearsalReason, RehearsalResult};
use crate::rollout::state::RolloutState;
use crate::rollout::state::decision::diff_standing;
use crate::rollout::state::diffs::DiffStanding;
use crate::rollout::state::record::{RecordPhase, ServerRecord};
use crate::rollout::time::UnixSeconds;

/// Number of servers that a summary names for each reason.
const NAMED: usize = 5;
/// See [`FleetOutlook::blocked`].
const BLOCKED_WITHIN: Duration = Duration::from_hours(30 * 24);
/// How long a summary is reused while no record and no result changes.
const SUMMARY_KEPT: Duration = Duration::from_secs(1);

/// The last summary, which is reused because making one visits every record.
pub(super) struct CachedOutlook {
    /// The counts of changes of records and results when it was made.
    generation: [u64; 2],
    made_at: Instant,
    summary: FleetOutlook,
}

impl Outlook {
    /// The servers that have what we last sent them, as far as we know. They may be switched off.
    pub fn servers(&self) -> BTreeSet<Identity> {
        let state = self.records.read();
        let configured = state.records.all().iter().filter(|(_, record)| record.is_configured());
        configured.map(|(host, _)| host.clone()).collect()
    }

    /// Those of [`Self::servers`] that would get something else now.
    pub fn outdated(&self) -> BTreeSet<Identity> {
        let mut hosts = self.servers();
        let state = self.records.read();
        hosts.retain(|host| state.records.rehearsals.get(host).is_some_and(Rehearsal::is_outdated));
        hosts
    }

    /// The serving servers that may be out of date, because their rehearsal fails before it shows what they
    /// would get.
    pub fn uncompared(&self) -> BTreeSet<Identity> {
        use RehearsalReason::{NotAdmitted, RulesFail, WouldDefer};
        let has_no_reply =
            |found: &Rehearsal| matches!(found.reason, Some(NotAdmitted | RulesFail | WouldDefer));

        let records = &self.records.read().records;
        let failing = records.rehearsals.iter().filter(|(_, found)| has_no_reply(found));
        let hosts = failing.map(|(host, _)| host);
        hosts.filter(|host| records.phase(host) == Some(RecordPhase::Serving)).cloned().collect()
    }

    /// The servers whose rehearsal has this reason.
    pub(crate) fn with_reason(&self, reason: RehearsalReason) -> Vec<Identity> {
        let records = &self.records.read().records;
        let matching = records.rehearsals.iter().filter(|(_, found)| found.reason == Some(reason));
        let hosts = matching.map(|(host, _)| host);
        hosts.filter(|host| records.get(host).is_some_and(ServerRecord::is_configured)).cloned().collect()
    }

    /// The servers that `diff` or the verdict shows with this reason. Unlike [`Self::with_reason`], it includes
    /// what only a record says, such as a refused call.
    pub(crate) fn shown_with_reason(&self, reason: RehearsalReason) -> BTreeSet<Identity> {
        let mut hosts = self.servers();
        hosts.retain(|host| {
            self.of(host).is_some_and(|found| {
                found.reason == Some(reason) || found.for_promise(host.as_str()).reason == Some(reason)
            })
        });
        hosts
    }

    /// The latest rehearsal of one of [`Self::servers`].
    pub fn of(&self, host: &Identity) -> Option<Rehearsal> {
        let state = self.records.read();
        let record = state.records.get(host).filter(|record| record.is_configured())?;
        let Some(found) = state.records.rehearsals.get(host) else { return Some(Rehearsal::not_yet()) };
        Some(state.conditions_of(host, record, self.records.now_ms()).fold_into(found).into_owned())
    }

    /// Empty unless it is one of [`Self::servers`], and we can call servers back.
    pub(crate) fn conditions(&self, host: &Identity) -> Vec<RenewalCondition> {
        let digest = self.records.digest();
        let now = self.records.now_ms();
        let state = self.records.read();
        let record =
            state.records.get(host).filter(|record| record.is_configured() && self.records.sees_servers());
        let Some(record) = record else { return Vec::new() };

        let fleet = state.line_conditions(&digest, &state.latest_diffs(&digest));
        let standing = diff_standing(&state.subject(host, record, now), &fleet);
        let conditions = state.conditions_of(host, record, now).with_standing(&standing, now.seconds());
        conditions.0.iter().map(|condition| condition.view(host)).collect()
    }

    /// Those of these servers whose renewal would bring a change that is held.
    pub(crate) fn with_held_change<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a Identity>,
    ) -> BTreeSet<Identity> {
        let digest = self.records.digest();
        let now = self.records.now_ms();
        let state = self.records.read();
        let fleet = state.line_conditions(&digest, &state.latest_diffs(&digest));

        let is_held = |host: &&Identity| {
            let record = state.records.get(host).filter(|record| record.is_configured());
            record.is_some_and(|record| {
                matches!(diff_standing(&state.subject(host, record, now), &fleet), DiffStanding::Held(_))
            })
        };
        hosts.into_iter().filter(is_held).cloned().collect()
    }

    pub(crate) fn policy_warnings<'a>(&self, hosts: impl IntoIterator<Item = &'a Identity>) -> Vec<String> {
        let rehearsals = &self.records.read().records.rehearsals;
        policy_warnings(hosts.into_iter().filter_map(|host| Some((host.as_str(), rehearsals.get(host)?))))
    }

    /// The latest rehearsals of these servers, with at most `named` names in each group.
    pub fn groups<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a Identity>,
        named: usize,
    ) -> Vec<RehearsalGroup> {
        let found: Vec<_> = hosts.into_iter().filter_map(|host| Some((host, self.of(host)?))).collect();
        RehearsalGroup::collect(found.iter().map(|(host, found)| (host.as_str(), found)), named)
    }

    /// The counts for the whole fleet.
    pub fn summary(&self) -> FleetOutlook {
        let state = self.records.read();
        let generation = [state.records.generation(), state.records.rehearsals.generation()];
        let mut last = self.summary.lock();
        if let Some(cached) = &*last
            && cached.generation == generation
            && cached.made_at.elapsed() < SUMMARY_KEPT
        {
            // The census, which asks all running servers to answer, is not part of the records' count of
            // changes.
            return FleetOutlook { has_census: state.census.was_taken(), ..cached.summary.clone() };
        }

        let summary = self.summarize(&state);
        *last = Some(CachedOutlook { generation, made_at: Instant::now(), summary: summary.clone() });
        summary
    }

    fn summarize(&self, state: &RolloutState) -> FleetOutlook {
        let now = self.records.now_ms();
        let mut gaps = BTreeMap::new();
        let mut reasons = BTreeMap::new();
        let decider = self.settings.rehearser.as_ref().map(|rehearser| rehearser.decider());
        let mut summary = FleetOutlook {
            sees_servers: self.records.sees_servers(),
            has_census: state.census.was_taken(),
            renews: self.settings.renewal.enabled,
            has_rules: matches!(decider, Some(Decider::Rules | Decider::RulesOverHttp)),
            ..FleetOutlook::default()
        };

        for (host, record) in state.records.all() {
            self.count_record(&mut summary, state, host, record, now.seconds());
            if !record.is_configured() {
                continue;
            }

            if state.records.rehearsals.stale().contains(host) {
                summary.unrehearsed += 1;
            }
            let conditions = state.conditions_of(host, record, now);
            let is_serving = record.phase() == RecordPhase::Serving;
            let blocked_by = conditions.gains_no_time().filter(|_| {
                is_serving && state.subject(host, record, now).is_due(now.seconds() + BLOCKED_WITHIN)
            });
            if let Some(obstacle) = blocked_by {
                summary.blocked += 1;
                summary.blocked_by.get_or_insert_with(|| obstacle.to_string());
            }

            let Some(found) = state.records.rehearsals.get(host) else { continue };
            let found = found.for_promise(host.as_str());
            let found = conditions.fold_into(&found);
            let is_shutdown_meant = record.request.is_some_and(|request| request.expects_shutdown);
            let would_shut_down = found.shuts_down() && !is_shutdown_meant;
            let is_counted = blocked_by.is_some() || found.would_fail() || would_shut_down;
            if is_serving
                && !state.is_silent(host)
                && !is_counted
                && let Some(weakest) = conditions.weakest()
            {
                // An unknown result is counted below, and a stale one above.
                let is_unknown = found.reason.is_some() || state.records.rehearsals.predates_change(host);
                if weakest.status() == ConditionStatus::False || !is_unknown {
                    let first = || ConditionGap {
                        hosts: 0,
                        example: host.to_string(),
                        condition: weakest.view(host),
                    };
                    gaps.entry((weakest.kind, weakest.reason())).or_insert_with(first).hosts += 1;
                }
            }

            if found.is_outdated() {
                summary.outdated += 1;
            }

            // An absent machine has been silent for long. It is often gone from the site's inventory too, so
            // a failure of its rehearsal would be a false alarm.
            if record.phase() == RecordPhase::Absent {
                continue;
            }
            if would_shut_down {
                summary.would_shut_down += 1;
            }
            match found.result {
                RehearsalResult::Same => {
                    summary.same += 1;
                    summary.same_before_change += usize::from(state.records.rehearsals.predates_change(host));
                }
                RehearsalResult::WouldFail => summary.would_fail += 1,
                RehearsalResult::Unknown => summary.unknown += 1,
                // `outdated` has counted it above.
                RehearsalResult::Differs => {}
            }
            count_reason(&mut reasons, host, &found);
        }

        FleetOutlook {
            reasons: reasons.into_values().collect(),
            gaps: Some(gaps.into_values().collect()),
            ..summary
        }
    }

    /// Adds the counts that don't depend on a preflight result. A server is retired if we have shut it
    /// down, locked out if its certificate expired while it was away, and unbound if its name is tied to no
    /// host key.
    fn count_record(
        &self,
        summary: &mut FleetOutlook,
        state: &RolloutState,
        host: &Identity,
        record: &ServerRecord,
        now: UnixSeconds,
    ) {
        if record.is_retired() {
            summary.retired += 1;
        }
        if self.records.is_locked_out(state, record, now) {
            summary.locked_out += 1;
        }
        if record.phase() != RecordPhase::Serving {
            return;
        }

        if state.census.silent.contains(host) {
            summary.silent += 1;
        }
        if self.records.admissions().is_some() && !self.records.is_bound(host) {
            summary.unbound += 1;
        }

        // Opening every snapshot for each summary would be too slow, so the preflight check notes this.
        let preflight = state.records.rehearsals.get(host);
        let rolls_back = state.records.schedule().puts_back();
        if rolls_back && preflight.is_some_and(|found| found.checks.has_limited_rollback) {
            summary.limited_rollback += 1;
            summary.limited_rollback_example.get_or_insert_with(|| host.to_string());
        }
    }
}

fn count_reason(reasons: &mut BTreeMap<RehearsalReason, RehearsalGroup>, host: &Identity, found: &Rehearsal) {
    let Some(reason) = found.reason else { return };
    let group = reasons.entry(reason).or_insert_with(|| RehearsalGroup {
        rehearsal: Rehearsal { changes: Vec::new(), ..found.clone() },
        hosts: 0,
        names: Vec::new(),
        remedy: reason.remedy(host.as_str()),
    });

    group.hosts += 1;
    if group.names.len() < NAMED {
        group.names.push(host.to_string());
    }
}
