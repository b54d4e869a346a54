//! The part of the health summary that confirms that servers are in service and can be renewed, or says what is not
//! known. `FleetVerdict::new` uses it.
//!
//! The absence of problems is not enough for a good health summary. Confirmation comes from the fleet scans and
//! preflight checks in each instance's renewal forecast (`outlook`), and only an instance with the fleet connection
//! can reach running servers (`sees_servers`). An entry of the level `Unproven` keeps the summary from being good,
//! while a `Note` does not.

use quartermaster_actors::model::{ConditionGap, ConditionStatus, Counts, RehearsalReason, RehearsalResult};
use quartermaster_actors::scheduler::CANNOT_CONFIRM;

use super::servers::{ServerFigures, blocked_renewal};
use super::{Finding, FindingKind, FindingLevel, by_number, servers};

const ADD_FLEET: &str = "add the `fleet` section to the configuration; see docs/renewal.md";

/// An entry for each thing that could not be confirmed.
pub(super) fn gaps(figures: &ServerFigures<'_>, clock_skew: Option<&Finding>) -> Vec<Finding> {
    if figures.answering() == 0 {
        return vec![no_server_in_service(figures, clock_skew)];
    }

    if !figures.any(|outlook| outlook.sees_servers) {
        let finding =
            Finding::note(FindingKind::Unknown, "no monitoring or renewal without a fleet connection").text(
                "Quartermaster cannot check whether servers are still in service, and cannot \
                renew their credentials",
            );
        return vec![finding.remedy(ADD_FLEET)];
    }

    let mut gaps = renewal_gaps(figures);
    // Stored records only say what was true before the instance started.
    if !figures.any(|outlook| outlook.has_census) {
        gaps.push(unproven("the first fleet scan has not finished yet").remedy("wait a moment"));
    }
    gaps
}

/// The headline of a good health summary, which claims no more than is known.
pub(super) fn summary(figures: &ServerFigures<'_>, findings: &[Finding]) -> String {
    let count = figures.answering();
    let all = figures.all();
    let who = if count < all { format!("{count} of {}", servers(all)) } else { servers(count) };

    if !figures.any(|outlook| outlook.sees_servers) {
        return format!("{who} came into service");
    }

    let limits_renewal = |finding: &Finding| {
        matches!(
            finding.kind,
            FindingKind::Unknown | FindingKind::NotRenewed | FindingKind::Renewal | FindingKind::WouldFail
        )
    };
    let ready = by_number(count, ", ready for renewal", ", all ready for renewal");
    let renewal = if findings.iter().any(limits_renewal) { "" } else { ready };
    let healthy = if findings.is_empty() { "Healthy: " } else { "" };
    format!("{healthy}{who} in service{renewal}")
}

fn unproven(summary: impl Into<String>) -> Finding {
    Finding::new(FindingLevel::Unproven, FindingKind::Unknown, summary)
}

/// Explains why no server is known to be in service.
fn no_server_in_service(figures: &ServerFigures<'_>, clock_skew: Option<&Finding>) -> Finding {
    // Unconfirmed servers were told to restart, and have not been seen since.
    let Counts { unconfirmed, .. } = figures.counts;

    if figures.all() == 0 && figures.shut_down().is_none() {
        match clock_skew {
            Some(note) => unproven("no server has responded yet").remedy(&note.remedy),
            None => unproven("no server has been discovered yet")
                .remedy("start a server that has a provisioning.jwt"),
        }
    } else if unconfirmed > 0 && !figures.any(|outlook| outlook.sees_servers) {
        unproven(format!(
            "no server is failing, but the restart of {} is not confirmed",
            servers(unconfirmed)
        ))
        .text(format!("unconfirmed servers: {CANNOT_CONFIRM}"))
        .remedy(ADD_FLEET)
    } else {
        unproven("no server is known to be in service").remedy("quartermaster hosts")
    }
}

/// Reports that renewal is off, or for which servers its result is not known.
fn renewal_gaps(figures: &ServerFigures<'_>) -> Vec<Finding> {
    if !figures.any(|outlook| outlook.renews) {
        return vec![
            Finding::note(FindingKind::NotRenewed, "renewal is disabled")
                .remedy("set `renewal.enabled: true`"),
        ];
    }

    // The reasons are those of failures and of unknown results. `servers.rs` reports the failures.
    let mut unknown = figures.reasons();
    unknown.retain(|group| group.rehearsal.result != RehearsalResult::WouldFail);
    let conditions = figures.gaps();
    let unobserved = conditions.iter().filter(|gap| gap.condition.status == ConditionStatus::Unknown);
    let total: usize = unknown.iter().map(|group| group.hosts).chain(unobserved.map(|gap| gap.hosts)).sum();
    let summary = format!("renewal readiness unknown for {}", servers(total.min(figures.all())));

    let mut gaps = Vec::new();
    for group in unknown {
        let text =
            format!("renewal readiness is unknown for {}: {}", servers(group.hosts), group.rehearsal.detail);
        let reason = group.rehearsal.reason.map(RehearsalReason::name);
        gaps.push(
            Finding::note(FindingKind::Unknown, &summary).reason(reason).text(text).remedy(group.remedy),
        );
    }

    gaps.extend(conditions.into_iter().map(|gap| of_condition(gap, &summary)));
    // Any instance may become the one that reprovisions servers, so all of them must be able to renew.
    if figures.any(|outlook| !outlook.renews || !outlook.sees_servers) {
        let finding = Finding::note(FindingKind::NotRenewed, "renewal is disabled on some instances");
        gaps.push(finding.remedy("give all instances the same `renewal` and `fleet` sections"));
    }

    // The sum covers the four results of a preflight check. `unrehearsed` counts the servers that have not been
    // checked since the last change, even if they have an earlier result. That number overlaps with
    // `without_result`, so the two are not added.
    let checked =
        figures.count(|outlook| outlook.same + outlook.outdated + outlook.would_fail + outlook.unknown);
    let without_result = figures.answering().saturating_sub(checked);
    let waiting = figures.count(|outlook| outlook.unrehearsed).max(without_result);
    if waiting > 0 {
        // If some servers have been checked, the missing results are only worth a note.
        let level = if checked == 0 { FindingLevel::Unproven } else { FindingLevel::Note };
        let summary = format!("the preflight check has not run yet for {}", servers(waiting));
        gaps.push(Finding::new(level, FindingKind::Unknown, summary).remedy("quartermaster diff"));
    }
    gaps
}

/// The note for a renewal condition that is false or unknown. `unknown` is the summary that all unknown conditions
/// share.
fn of_condition(ConditionGap { hosts, example, condition }: ConditionGap, unknown: &str) -> Finding {
    let such_as = format!("such as {example}: {}", condition.detail);
    let finding = if condition.status == ConditionStatus::False {
        let summary = blocked_renewal(hosts);
        Finding::note(FindingKind::WouldFail, &summary).text(format!("{summary}, {such_as}"))
    } else {
        Finding::note(FindingKind::Unknown, unknown)
            .text(format!("renewal readiness is unknown for {}, {such_as}", servers(hosts)))
    };
    finding.remedy(condition.remedy)
}
