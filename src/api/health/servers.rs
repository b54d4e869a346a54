//! The part of the health summary that is about servers: what is wrong with them now, or would fail at their
//! renewal.
//!
//! `HealthSummary::new` creates a `ServerFigures` and collects its problems and notes. Most numbers come from each
//! instance's renewal forecast (`RenewalForecast`), which includes the results of preflight checks. Each server is
//! counted once, even if several instances share its record.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quartermaster_actors::model::{
    ConditionGap, Counts, FailureReason, HostState, PreflightGroup, PreflightReason, RenewalForecast,
    UnknownExpiry, detail_for, unmet_conditions_of,
};

use super::headline::attention;
use super::problem::{AffectedServers, shortened};
use super::{
    HealthProblem, InstanceReports, ProblemKind, ProblemLevel, StatusReport, by_number, instances, sentences,
    servers,
};

const LIST_EXPIRED: &str = "quartermaster hosts --expires-within 0";
const CANNOT_BE_RENEWED: &str = "cannot be renewed";
const OUT_OF_SERVICE: &str = "out of service";

const fn failure_label(reason: Option<FailureReason>) -> &'static str {
    match reason {
        Some(FailureReason::Pending) => "not admitted",
        Some(FailureReason::Unconfirmed) => OUT_OF_SERVICE,
        _ => "cannot be provisioned",
    }
}

/// The summary for servers whose renewal has an obstacle, but is not late yet.
pub(super) fn blocked_renewal(count: usize) -> String {
    format!("the next renewal is blocked for {}", servers(count))
}

/// The server counts of all instances, with each server counted once.
pub(super) struct ServerFigures<'a> {
    reports: &'a InstanceReports<'a>,
    pub counts: Counts,
}

impl<'a> ServerFigures<'a> {
    pub(super) const fn new(reports: &'a InstanceReports<'a>) -> Self {
        Self { reports, counts: reports.overview.counts }
    }

    /// Combines a count of all instances. If each has its own servers, the result is the sum. Instances that share
    /// their records count the same servers, and any of them may have to renew them, so the result is then the maximum.
    fn total(&self, count: impl Fn(&StatusReport) -> usize) -> usize {
        let instances = &self.reports.instances;
        let has_own_servers = |status: &&StatusReport| status.tracker.is_partial || status.cluster == "off";

        let counts = instances.iter().map(|status| count(status));
        if instances.iter().all(has_own_servers) {
            counts.fold(0, usize::saturating_add)
        } else {
            counts.max().unwrap_or(0)
        }
    }

    fn forecasts(&self) -> impl Iterator<Item = &RenewalForecast> {
        self.reports.instances.iter().filter_map(|status| status.forecast.as_ref())
    }

    /// Like [`Self::total`], for a number in the renewal forecast.
    pub(super) fn forecast_total(&self, count: impl Fn(&RenewalForecast) -> usize) -> usize {
        self.total(|status| status.forecast.as_ref().map_or(0, &count))
    }

    pub(super) fn any_forecast(&self, holds: impl Fn(&RenewalForecast) -> bool) -> bool {
        self.forecasts().any(holds)
    }

    /// All servers, except those that were shut down on purpose.
    pub(super) fn server_count(&self) -> usize {
        let all =
            HostState::ALL.into_iter().map(|state| self.counts.of(state)).fold(0, usize::saturating_add);
        all.saturating_sub(self.retired_count())
    }

    /// Of the absent servers, those that were shut down on purpose.
    fn retired_count(&self) -> usize {
        self.forecast_total(|forecast| forecast.retired).min(self.counts.absent)
    }

    /// The number of servers in service, except those that did not answer the last fleet scan.
    pub(super) fn answering_count(&self) -> usize {
        self.counts.serving.saturating_sub(self.forecast_total(|forecast| forecast.silent))
    }

    /// One group of servers for each reason that preflight checks have found, the largest first.
    pub(super) fn preflight_groups(&self) -> Vec<PreflightGroup> {
        let mut by_reason = BTreeMap::new();
        for group in self.forecasts().flat_map(|forecast| &forecast.reasons) {
            by_reason.entry(group.preflight.reason).or_insert_with(|| group.clone());
        }

        for (reason, group) in &mut by_reason {
            group.hosts = self.forecast_total(|forecast| {
                forecast.reasons.iter().find(|own| own.preflight.reason == *reason).map_or(0, |own| own.hosts)
            });
        }

        let mut groups: Vec<_> = by_reason.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.hosts));
        groups
    }

    /// One group of servers for each renewal condition that is not true, although no preflight check reports it.
    pub(super) fn condition_gaps(&self) -> Vec<ConditionGap> {
        let cause = |gap: &ConditionGap| (gap.condition.kind, gap.condition.reason.clone());
        let all = self.forecasts().filter_map(unmet_conditions_of).flatten();
        let mut by_cause: BTreeMap<_, _> = all.map(|gap| (cause(gap), gap.clone())).collect();

        for (key, gap) in &mut by_cause {
            gap.hosts = self.forecast_total(|forecast| {
                unmet_conditions_of(forecast)
                    .into_iter()
                    .flatten()
                    .find(|own| cause(own) == *key)
                    .map_or(0, |own| own.hosts)
            });
        }
        by_cause.into_values().collect()
    }

    pub(super) fn problems(&self) -> Vec<HealthProblem> {
        let mut problems = self.renewal();
        let reasons = self.preflight_groups();
        let failures = reasons.iter().filter(|group| group.preflight.would_fail());
        problems.extend(failures.map(|group| self.would_fail(group)));

        let others = [
            self.blocked(),
            self.would_shut_down(),
            self.unknown_expiry_problem(),
            self.failing(),
            self.withheld_shutdowns(),
            self.shut_down(),
            self.deferred(),
            self.awaiting_canary(),
            self.absent(),
            self.locked_out(),
            self.outdated(),
            self.uncompared(),
            self.unbound(),
        ];
        problems.extend(others.into_iter().flatten());
        problems
    }

    /// The servers whose provisioning fails, that are pending, or that were not seen after their restart.
    fn count_failing(&self) -> usize {
        // Instances that are busy only report counts.
        let Counts { retrying, failed, pending, .. } = self.counts;
        let listed: usize = self.reports.overview.problems.iter().map(|problem| problem.hosts).sum();
        listed.max(retrying + failed + pending)
    }

    /// The number of servers that have any of these problems. Notes don't count, and each server counts once.
    pub(super) fn count_needing_attention(&self, problems: &[HealthProblem]) -> usize {
        let bad = || problems.iter().filter(|problem| problem.level == ProblemLevel::Bad);
        let hosts_of = |problem: &HealthProblem| problem.affected.map_or(0, |affected| affected.hosts);
        let with_kind = |kind| bad().filter(|problem| problem.kind == kind).map(hosts_of).sum::<usize>();

        let recorded = self.forecast_total(|forecast| forecast.attention.hosts);
        let only_recorded = recorded.saturating_sub(self.reports.overview.also_recorded);
        let recorded_absent = self.forecast_total(|forecast| forecast.attention.not_responding);
        let only_absent = with_kind(ProblemKind::Absent).saturating_sub(recorded_absent);
        // A server whose shutdown is withheld is deferred.
        let deferred = with_kind(ProblemKind::Deferred).max(with_kind(ProblemKind::ShutDown));
        let all = (self.count_failing() + only_recorded + only_absent + deferred).min(self.server_count());

        // The figures are not from the same moment, and an instance of an earlier release has no `attention`.
        bad().map(hosts_of).fold(all, usize::max)
    }

    /// One group of servers for each reason for which provisioning fails.
    pub(super) fn failing_groups(&self) -> impl Iterator<Item = AffectedServers> {
        self.reports.overview.problems.iter().map(|problem| AffectedServers {
            hosts: problem.hosts,
            label: failure_label(FailureReason::from_name(&problem.advice.reason)),
        })
    }

    /// The number of servers whose unknown expiry dates the instances report as a problem.
    pub(super) fn count_unknown_expiry_problems(&self) -> usize {
        self.total(instances::count_unknown_expiry)
    }

    fn failing(&self) -> Option<HealthProblem> {
        let count = self.count_failing();
        if count == 0 {
            return None;
        }

        let Some(first) = self.reports.overview.problems.first() else {
            let problem = HealthProblem::bad(ProblemKind::Failing, attention(count, self));
            return Some(problem.affecting(count, failure_label(None)).fix("quartermaster hosts"));
        };

        let has_rules = self.any_forecast(|forecast| forecast.has_rules);
        let reason = FailureReason::from_name(&first.advice.reason);
        let summary = match reason {
            Some(reason) => sentences::failing(reason, first.hosts, has_rules),
            None => format!("provisioning fails for {}", servers(first.hosts)),
        };

        let text = format!("{summary}, such as {}: {}", first.example, first.advice.detail);
        let problem =
            HealthProblem::bad(ProblemKind::Failing, summary).reason(Some(first.advice.reason.as_str()));
        Some(problem.affecting(first.hosts, failure_label(reason)).text(text).fix(&first.advice.fix))
    }

    fn would_fail(&self, group: &PreflightGroup) -> HealthProblem {
        let example = group.names.first().map_or("NAME", String::as_str);
        let cause = detail_for(&group.preflight, example);
        let summary = format!("{} cannot be renewed", servers(group.hosts));
        let text = format!("{summary}, such as {example}: {cause}");

        // A failed preflight check only matters if servers are reprovisioned. That is so if an instance reaches
        // running servers and renews them, if an operator has requested it, or if a server has already refused a
        // request.
        let reprovisions_servers = self.any_forecast(|forecast| forecast.sees_servers && forecast.renews)
            || self.total(|status| status.tracker.requested) > 0
            || group.preflight.reason == Some(PreflightReason::CallRefused);
        let problem = if reprovisions_servers {
            let sentence = group.preflight.reason.and_then(PreflightReason::failure_summary);
            HealthProblem::bad(ProblemKind::WouldFail, summary).because(sentence.unwrap_or(&cause))
        } else {
            HealthProblem::note(ProblemKind::WouldFail, summary)
        };
        let problem = problem.affecting(group.hosts, CANNOT_BE_RENEWED);
        problem.reason(group.preflight.reason.map(PreflightReason::name)).text(text).fix(&group.fix)
    }

    /// Servers whose renewal is due soon, but would not extend their credentials. The note becomes a problem once a
    /// renewal is overdue.
    fn blocked(&self) -> Option<HealthProblem> {
        let cause = self.forecasts().find_map(|forecast| forecast.blocked_by.as_ref())?;
        let count = self.forecast_total(|forecast| forecast.blocked);

        let problem = if self.total(|status| status.tracker.credentials.overdue) > 0 {
            HealthProblem::bad(ProblemKind::WouldFail, format!("{} cannot be renewed", servers(count)))
                .because(cause)
                .affecting(count, CANNOT_BE_RENEWED)
        } else {
            let summary = blocked_renewal(count);
            HealthProblem::note(ProblemKind::WouldFail, &summary).text(format!("{summary}: {cause}"))
        };
        Some(problem.fix("quartermaster hosts --expires-within 90d"))
    }

    /// Servers that the rules would shut down at their renewal, perhaps because their rows are missing from a
    /// lookup table.
    fn would_shut_down(&self) -> Option<HealthProblem> {
        let count = self.forecast_total(|forecast| forecast.would_shut_down);
        if count == 0 || !self.any_forecast(|forecast| forecast.sees_servers && forecast.renews) {
            return None;
        }

        let problem = HealthProblem::bad(
            ProblemKind::WouldFail,
            format!("renewal would shut down {}, and is blocked", servers(count)),
        );
        Some(problem.affecting(count, CANNOT_BE_RENEWED).fix(
            "correct the rules or their lookup table, or `reprovision` these servers by name; see: quartermaster diff",
        ))
    }

    /// Servers from another provisioner, or whose records were lost with a disk. They are not renewed, because we
    /// don't know when their credentials or their provisioning.jwt expire.
    fn unknown_expiry_problem(&self) -> Option<HealthProblem> {
        let count = self.total(|status| {
            let credentials = &status.tracker.credentials;
            credentials.expiry_unknown + credentials.token_unknown
        });
        if count == 0 || !self.any_forecast(|forecast| forecast.renews) {
            return None;
        }

        let summary =
            format!("{} must be reprovisioned once before automatic renewal can start", servers(count));
        let problem = HealthProblem::note(ProblemKind::Renewal, summary);
        Some(problem.fix(UnknownExpiry::FIX).repetition_if(count <= self.count_unknown_expiry_problems()))
    }

    /// New machines that the rules or the helper would shut down, if the limit on shutdowns were not reached.
    fn withheld_shutdowns(&self) -> Option<HealthProblem> {
        let count = self.reports.overview.shutdowns.withheld;
        if count == 0 {
            return None;
        }

        let summary = format!(
            "the shutdown of {} is withheld, because the limit for 24 hours (`staging.canary`) is reached",
            servers(count)
        );
        Some(HealthProblem::bad(ProblemKind::ShutDown, summary).affecting(count, "waiting for a shutdown").fix(
            "see `quartermaster hosts --state deferred`, and correct the rules, their inventory or the helper; if the \
             shutdowns are intended, run: quartermaster resume --reason intended",
        ))
    }

    /// Servers that the rules or the helper have shut down recently.
    ///
    /// This is only a note, because it may be intended. But these servers don't come back, so nothing else would
    /// reveal a mistake in the rules or the helper.
    pub(super) fn shut_down(&self) -> Option<HealthProblem> {
        let shutdowns = &self.reports.overview.shutdowns;
        let latest = shutdowns.latest.first()?;
        let count = shutdowns.hosts;

        let message = latest.message.as_ref().map_or_default(|message| format!(": {message}"));
        let were = by_number(count, "was", "were");
        let text =
            format!("{} {were} shut down in the last day, such as {}{message}", servers(count), latest.name);

        let problem =
            HealthProblem::note(ProblemKind::ShutDown, format!("{count} shut down in the last day"));
        Some(
            problem
                .text(text)
                .fix("check that the shutdowns were intended: quartermaster hosts --cause shut_down"),
        )
    }

    /// Servers that the rules or the helper have deferred. That is normal, unless no server is in service, which
    /// only an instance with the fleet connection can know for sure.
    fn deferred(&self) -> Option<HealthProblem> {
        let Counts { deferred, serving, restarting, unconfirmed, .. } = self.counts;
        if deferred == 0 {
            return None;
        }

        let example = self.reports.instances.iter().filter_map(|status| status.deferral.as_deref()).min();
        let example = example.unwrap_or("no instance has reported the reason");
        let text = format!("{} {} deferred", servers(deferred), by_number(deferred, "is", "are"));

        let has_provisioned_any = serving + restarting + unconfirmed > 0;
        let problem = if has_provisioned_any {
            HealthProblem::note(ProblemKind::Deferred, format!("{deferred} deferred"))
        } else if self.any_forecast(|forecast| forecast.sees_servers) {
            HealthProblem::bad(ProblemKind::Deferred, format!("{text}, and no server is in service"))
                .because(example)
                .affecting(deferred, "deferred")
        } else {
            let summary = format!("{text}, and none is known to be in service");
            HealthProblem::new(ProblemLevel::Unproven, ProblemKind::Deferred, summary).because(example)
        };
        Some(problem.text(format!("{text}: {example}")).fix("quartermaster hosts --state deferred"))
    }

    /// New servers that the canary rollout has kept waiting for long. Each instance has a queue of its own.
    fn awaiting_canary(&self) -> Option<HealthProblem> {
        let count: usize = self.forecasts().map(|forecast| forecast.awaiting_canary).sum();
        (count > 0).then(|| {
            let have = by_number(count, "has", "have");
            let text = format!(
                "{} {have} been waiting for the canary rollout for longer than `staging.confirm_within`",
                servers(count)
            );
            HealthProblem::note(ProblemKind::Deferred, format!("{count} waiting for the canary rollout"))
                .text(text)
                .fix(
                    "check the servers that the rollout is waiting for: quartermaster hosts \
                    --state restarting",
                )
        })
    }

    /// Servers that no longer respond. That is a problem if they are more than half of all servers, and otherwise a
    /// note.
    fn absent(&self) -> Option<HealthProblem> {
        let absent = self.counts.absent - self.retired_count();
        let silent = absent + self.counts.serving - self.answering_count();
        if silent == 0 {
            return None;
        }

        let summary = format!("{silent} of {} stopped responding", servers(self.server_count()));
        let example = self.forecasts().filter_map(|forecast| forecast.silent_example.as_ref()).min();
        let text = match example {
            Some(name) if silent == 1 => format!("{summary}: {name}"),
            Some(name) => format!("{summary}, such as {name}"),
            None => summary.clone(),
        };
        let fix = match example {
            Some(name) if silent == 1 => {
                format!("start it, or if it is gone for good, run: quartermaster forget {name} --reason gone")
            }
            _ => format!(
                "start these servers, or `forget` them if they were decommissioned; see: quartermaster hosts{}",
                if absent > 0 { " --state absent" } else { "" }
            ),
        };

        let problem = if silent > self.server_count() / 2 {
            HealthProblem::bad(ProblemKind::Absent, summary).affecting(silent, "not responding")
        } else {
            HealthProblem::note(ProblemKind::Absent, format!("{silent} not responding"))
        };
        Some(problem.text(text).fix(fix))
    }

    /// Absent servers whose credentials have expired, so that they can't connect. The rescue script on such a
    /// server returns it to provisioning mode.
    fn locked_out(&self) -> Option<HealthProblem> {
        let count = self.forecast_total(|forecast| forecast.locked_out);
        if count == 0 {
            return None;
        }

        let summary = format!("{} {} locked out", servers(count), by_number(count, "is", "are"));
        let problem = HealthProblem::bad(ProblemKind::LockedOut, summary)
            .because("the token or certificate expired while the server was not responding");
        Some(problem.affecting(count, "locked out").fix(format!(
            "return each machine to provisioning mode as in docs/rescue.md, or `forget` it; see: {LIST_EXPIRED}"
        )))
    }

    /// Servers with configuration drift: they would get a different configuration if they were reprovisioned now.
    fn outdated(&self) -> Option<HealthProblem> {
        let count = self.forecast_total(|forecast| forecast.outdated);
        (count > 0).then(|| {
            HealthProblem::note(ProblemKind::Outdated, format!("{count} outdated"))
                .text(format!(
                    "{} {} outdated: reprovisioning would change {} configuration",
                    servers(count),
                    by_number(count, "is", "are"),
                    by_number(count, "its", "their")
                ))
                .fix("to see the changes, run: quartermaster diff")
        })
    }

    /// Servers that were up to date at their last preflight check, but have not been checked since the
    /// configuration changed.
    fn uncompared(&self) -> Option<HealthProblem> {
        let count = self.forecast_total(|forecast| forecast.same_before_change);
        (count > 0).then(|| {
            HealthProblem::note(
                ProblemKind::Outdated,
                format!(
                    "{count} not checked for drift since the last \
                configuration change"
                ),
            )
            .fix("quartermaster diff")
        })
    }

    /// The running servers whose name is not bound to a host key, if the deployment uses admission.
    fn unbound(&self) -> Option<HealthProblem> {
        let count = self.forecast_total(|forecast| forecast.unbound);
        (count > 0).then(|| {
            HealthProblem::note(ProblemKind::Unbound, format!("{count} not bound to a host key"))
                .text(format!("no host key is bound to the name of {}", servers(count)))
                .fix(
                    "a server's name is bound at its next renewal if the server attests its host key; see \
                    docs/admission.md",
                )
        })
    }

    /// Advice about the servers that can only be rolled back after some failures. It is not a problem, because
    /// these servers work and can be renewed, and some systems can't attest a host key at all.
    pub(crate) fn limited_rollback(&self) -> Option<String> {
        let example =
            self.forecasts().filter_map(|forecast| forecast.limited_rollback_example.as_ref()).min()?;
        let count = servers(self.forecast_total(|forecast| forecast.limited_rollback));

        Some(format!(
            "rollback is limited for {count} without a verified SSH host key, such as {example}. Install \
             quartermaster-evidence if it is missing, then run `quartermaster reprovision {example} --reason attestation`; \
             see docs/reference/renewal.md#the-host-key"
        ))
    }

    /// The problems of renewal itself: servers that are out of service, an instance that has slowed or stopped
    /// renewal, and overdue renewals.
    ///
    /// A renewal is overdue once the credentials are past the part of their lifetime in which they should have been
    /// renewed.
    fn renewal(&self) -> Vec<HealthProblem> {
        let mut problems = Vec::new();

        let missing = self.total(|status| {
            let credentials = &status.tracker.credentials;
            credentials.stranded.saturating_sub(credentials.expired)
        });
        if missing > 0 {
            let have = by_number(missing, "has", "have");
            let summary = format!(
                "{} {have} not returned to service after a restart by Quartermaster",
                servers(missing)
            );
            let problem =
                HealthProblem::bad(ProblemKind::Stranded, summary).affecting(missing, OUT_OF_SERVICE);
            // Those that are in provisioning mode have other states.
            let fix = if self.counts.unconfirmed == missing {
                "to list them, run: quartermaster hosts --state unconfirmed".to_owned()
            } else {
                format!(
                    "to list all servers that are out of service or whose credentials have expired, run: {LIST_EXPIRED}"
                )
            };
            let is_listed =
                self.failing_groups().any(|group| group.label == OUT_OF_SERVICE && group.hosts == missing);
            problems.push(problem.fix(fix).repetition_if(is_listed));
        }

        let expired = self.total(|status| status.tracker.credentials.expired);
        if expired > 0 {
            let summary = format!("the credentials of {} have expired", servers(expired));
            let problem = HealthProblem::bad(ProblemKind::Stranded, summary);
            problems.push(problem.affecting(expired, "with expired credentials").fix(LIST_EXPIRED));
        }

        for status in &self.reports.instances {
            let Some(why) = &status.tracker.renewal_held else { continue };
            let stopped = status.forecast.as_ref().filter(|forecast| forecast.is_stopped);
            let fix = match stopped.map(|forecast| &forecast.failed_example) {
                Some(Some(host)) => format!("to see what to repair, run: quartermaster host {host}"),
                Some(None) => "to see what to repair, run: quartermaster hosts".to_owned(),
                None => "renewal continues automatically; to test whether it would work now, run: quartermaster diff"
                    .to_owned(),
            };
            // `why` is a whole sentence that already says what is stopped or slowed.
            problems.push(HealthProblem::bad(ProblemKind::Renewal, shortened(why)).text(why).fix(fix));
        }

        let overdue = self.total(|status| status.tracker.credentials.overdue);
        if overdue > 0 {
            let problem = HealthProblem::bad(
                ProblemKind::Renewal,
                format!("renewal is overdue for {}", servers(overdue)),
            );
            let problem = problem.affecting(overdue, "overdue for renewal");
            problems.push(problem.fix("quartermaster hosts --expires-within 90d"));
        }
        problems
    }
}
