//! The part of the health summary that confirms that servers are in service and can be renewed, or says what is not
//! known.
//!
//! The absence of problems is not enough for a good health summary. Confirmation comes from the fleet scans and
//! preflight checks in each instance's renewal forecast, and only an instance with the fleet connection can reach
//! running servers. An entry of the level `Unproven` keeps the summary from being good, while a `Note` does not.

use quartermaster_actors::model::{ConditionGap, ConditionStatus, Counts, PreflightOutcome, PreflightReason};
use quartermaster_actors::scheduler::CANNOT_CONFIRM;

use super::servers::{ServerFigures, blocked_renewal};
use super::{HealthProblem, ProblemKind, ProblemLevel, by_number, servers};

const WAIT: &str = "wait a moment";
const ADD_FLEET: &str = "add the `fleet` section to the configuration; see docs/renewal.md";

/// An entry for each thing that could not be confirmed.
pub(super) fn gaps(figures: &ServerFigures<'_>, clock_skew: Option<&HealthProblem>) -> Vec<HealthProblem> {
    if figures.answering_count() == 0 {
        return vec![no_server_in_service(figures, clock_skew)];
    }

    if !figures.any_forecast(|forecast| forecast.sees_servers) {
        let problem =
            HealthProblem::note(ProblemKind::Unknown, "no monitoring or renewal without a fleet connection")
                .text(
                    "Quartermaster cannot check whether servers are still in service, and cannot \
                renew their credentials",
                );
        return vec![problem.fix(ADD_FLEET)];
    }

    let mut gaps = renewal_gaps(figures);
    // Stored records only say what was true before the instance started.
    if !figures.any_forecast(|forecast| forecast.has_fleet_scan) {
        gaps.push(unproven("the first fleet scan has not finished yet").fix(WAIT));
    }
    gaps
}

/// The headline of a good health summary, which claims no more than is known.
pub(super) fn summary(figures: &ServerFigures<'_>, problems: &[HealthProblem]) -> String {
    let count = figures.answering_count();
    let all = figures.server_count();
    let who = if count < all { format!("{count} of {}", servers(all)) } else { servers(count) };

    if !figures.any_forecast(|forecast| forecast.sees_servers) {
        return format!("{who} came into service");
    }

    let limits_renewal = |problem: &HealthProblem| {
        matches!(
            problem.kind,
            ProblemKind::Unknown | ProblemKind::NotRenewed | ProblemKind::Renewal | ProblemKind::WouldFail
        )
    };
    let ready = by_number(count, ", ready for renewal", ", all ready for renewal");
    let renewal = if problems.iter().any(limits_renewal) { "" } else { ready };
    let healthy = if problems.is_empty() { "Healthy: " } else { "" };
    format!("{healthy}{who} in service{renewal}")
}

fn unproven(summary: impl Into<String>) -> HealthProblem {
    HealthProblem::new(ProblemLevel::Unproven, ProblemKind::Unknown, summary)
}

/// Explains why no server is known to be in service.
fn no_server_in_service(figures: &ServerFigures<'_>, clock_skew: Option<&HealthProblem>) -> HealthProblem {
    let Counts { unconfirmed, .. } = figures.counts;

    if figures.server_count() == 0 && figures.shut_down().is_none() {
        match clock_skew {
            Some(note) => unproven("no server has responded yet").fix(&note.fix),
            None => unproven("no server has been discovered yet")
                .fix("start a server that has a provisioning.jwt"),
        }
    } else if unconfirmed > 0 && !figures.any_forecast(|forecast| forecast.sees_servers) {
        unproven(format!(
            "no server is failing, but the restart of {} is not confirmed",
            servers(unconfirmed)
        ))
        .text(format!("unconfirmed servers: {CANNOT_CONFIRM}"))
        .fix(ADD_FLEET)
    } else {
        unproven("no server is known to be in service").fix("quartermaster hosts")
    }
}

/// Reports that renewal is off, or for which servers its result is not known.
fn renewal_gaps(figures: &ServerFigures<'_>) -> Vec<HealthProblem> {
    if !figures.any_forecast(|forecast| forecast.renews) {
        return vec![
            HealthProblem::note(ProblemKind::NotRenewed, "renewal is disabled")
                .fix("set `renewal.enabled: true`"),
        ];
    }

    // The reasons are those of failures and of unknown results. `servers.rs` reports the failures.
    let mut unknown = figures.preflight_groups();
    unknown.retain(|group| group.preflight.result != PreflightOutcome::WouldFail);
    let conditions = figures.condition_gaps();
    let unobserved = conditions.iter().filter(|gap| gap.condition.status == ConditionStatus::Unknown);
    let total: usize = unknown.iter().map(|group| group.hosts).chain(unobserved.map(|gap| gap.hosts)).sum();
    let summary = format!("renewal readiness unknown for {}", servers(total.min(figures.server_count())));

    let mut gaps = Vec::new();
    for group in unknown {
        let text = format!(
            "Quartermaster cannot predict whether the renewal of {} will work ({})",
            servers(group.hosts),
            group.preflight.detail
        );
        // The reprovisioning that reveals a server's expiry dates also stores its facts.
        let is_repetition = group.preflight.reason == Some(PreflightReason::FactsUnknown)
            && group.hosts <= figures.count_unknown_expiry_problems();
        let reason = group.preflight.reason.map(PreflightReason::name);
        gaps.push(
            HealthProblem::note(ProblemKind::Unknown, &summary)
                .reason(reason)
                .text(text)
                .fix(group.fix)
                .repetition_if(is_repetition),
        );
    }

    gaps.extend(conditions.into_iter().map(|gap| condition_note(gap, &summary)));
    // Any instance may become the one that reprovisions servers, so all of them must be able to renew.
    if figures.any_forecast(|forecast| !forecast.renews || !forecast.sees_servers) {
        let problem = HealthProblem::note(ProblemKind::NotRenewed, "renewal is disabled on some instances");
        gaps.push(problem.fix("give all instances the same `renewal` and `fleet` sections"));
    }

    // The sum covers the four results of a preflight check. A server that has not been checked since the last change
    // may have an earlier result, so `not_checked` overlaps with `without_result`, and the two are not added.
    let checked = figures.forecast_total(|forecast| {
        forecast.same + forecast.outdated + forecast.would_fail + forecast.unknown
    });
    let without_result = figures.answering_count().saturating_sub(checked);
    let waiting = figures.forecast_total(|forecast| forecast.not_checked).max(without_result);
    if waiting > 0 {
        // If some servers have been checked, the missing results are only worth a note.
        let level = if checked == 0 { ProblemLevel::Unproven } else { ProblemLevel::Note };
        let summary = format!("the preflight check has not run yet for {}", servers(waiting));
        gaps.push(HealthProblem::new(level, ProblemKind::Unknown, summary).fix("quartermaster diff"));
    }
    gaps
}

/// The note for a renewal condition that is false or unknown. `unknown` is the summary that all unknown conditions
/// share.
fn condition_note(ConditionGap { hosts, example, condition }: ConditionGap, unknown: &str) -> HealthProblem {
    let such_as = format!("such as {example}: {}", condition.detail);
    let problem = if condition.status == ConditionStatus::False {
        let summary = blocked_renewal(hosts);
        HealthProblem::note(ProblemKind::WouldFail, &summary).text(format!("{summary}, {such_as}"))
    } else {
        HealthProblem::note(ProblemKind::Unknown, unknown)
            .text(format!("renewal readiness is unknown for {}, {such_as}", servers(hosts)))
    };
    // A server that was provisioned moments ago has no fix.
    problem.fix(if condition.fix.is_empty() { WAIT.to_owned() } else { condition.fix })
}
