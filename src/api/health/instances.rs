//! The part of the health summary that is about the instances: which of them are missing, not ready or paused, and
//! whether the cluster has a leader.
//!
//! `FleetVerdict::new` calls `findings`, whose result depends only on the instances' status reports. An instance
//! without a report is only a problem if it was asked.

use std::collections::BTreeSet;

use quartermaster_common::clock::rfc3339;

use super::finding::shortened;
use super::{Finding, FindingKind, FindingLevel, InstanceReports, StatusReport, by_number};

const CHECK: &str = "quartermaster check --connect";
const CHECK_SERVICE: &str = "on that instance's machine, run: systemctl status quartermaster";

pub(super) fn findings(reports: &InstanceReports<'_>) -> Vec<Finding> {
    let is_all_paused = reports.instances.iter().all(|status| status.run_state.paused.is_some());

    let mut findings = unanswered(reports);
    findings.extend(departed(reports));
    findings.extend(leadership(reports));
    for status in &reports.instances {
        findings.extend(Finding::unsupported_release(&status.instance, &status.version));
        // An instance without any connection also reports each network, but that is only a consequence.
        findings.extend(not_ready(status));
        findings.extend(status.findings.iter().cloned());
        findings.extend(pause(status, is_all_paused));
        findings.extend(warnings(status));
    }
    findings
}

impl Finding {
    /// The problem that these instances were asked and have not responded.
    pub(crate) fn silent(names: &[String]) -> Self {
        let names = names.join(", ");
        Self::bad(FindingKind::Missing, format!("{names} did not respond"))
            .text(format!(
                "servers in provisioning mode may be missing from this view, because \
                {names} did not respond"
            ))
            .remedy(CHECK_SERVICE)
    }
}

fn not_ready(status: &StatusReport) -> Option<Finding> {
    let cause = status.ready.reasons.first()?;
    let what = format!("{} is not ready", status.instance);

    let finding = if status.link.connected {
        Finding::bad(FindingKind::NotReady, &what).because(cause)
    } else {
        Finding::bad(FindingKind::NotConnected, "not connected to the broker")
    };
    let remedy = if status.run_state.draining {
        "wait until the instance has finished draining and exited"
    } else {
        CHECK
    };
    Some(finding.text(format!("{what}: {}", status.ready.reasons.join("; "))).remedy(remedy))
}

fn pause(status: &StatusReport, is_all_paused: bool) -> Option<Finding> {
    let pause = status.run_state.paused.as_ref()?;
    // Without the instance's name, equal pauses give equal entries, which the health summary shows once.
    let what = if is_all_paused { "Paused".to_owned() } else { format!("{} is paused", status.instance) };

    let finding = Finding::bad(FindingKind::Paused, "provisioning is paused")
        .text(format!("{what} by {} since {}", pause.who, rfc3339(pause.since)))
        .because(&pause.why);

    let finding = match status.rollout.credentials.next_expiry {
        Some(expires) => {
            let text =
                format!("{}; the first server credentials expire at {}", finding.text, rfc3339(expires));
            finding.text(text)
        }
        None => finding,
    };
    Some(finding.remedy("once the cause is resolved, run: quartermaster resume --reason REASON"))
}

/// A problem for each warning of an instance, except the warnings that its report also lists elsewhere. Those are
/// only advice, or get an entry of their own.
fn warnings(status: &StatusReport) -> impl Iterator<Item = Finding> {
    let mut covered: BTreeSet<_> = status.advice.iter().collect();
    covered.extend(&status.ready.reasons);
    covered.extend(&status.rollout.renewal_held);
    covered.extend(status.findings.iter().map(|finding| &finding.text));

    status.warnings.iter().filter(move |warning| !covered.contains(warning)).map(|warning| {
        Finding::bad(FindingKind::Warning, shortened(warning)).text(warning).remedy(
            "fix the cause that the warning names; to check the configuration and connections, run: \
                quartermaster check --connect",
        )
    })
}

/// An entry if all instances that have responded are on standby.
fn leadership(reports: &InstanceReports<'_>) -> Option<Finding> {
    let is_standby = |status: &&StatusReport| status.election.is_some() && !status.run_state.leading;
    if reports.instances.is_empty() || !reports.instances.iter().all(is_standby) {
        return None;
    }

    // A leader that doesn't respond may be a Choria Provisioner, which takes part in the same election. So that
    // alone is not a problem.
    Some(match reports.instances.iter().find_map(|status| status.ready.leader.as_ref()) {
        Some(leader) => {
            let summary = format!(
                "this instance is on standby; only the leader {} knows whether servers are failing",
                leader.name
            );
            Finding::new(FindingLevel::Unproven, FindingKind::Missing, summary)
                .remedy(format!("quartermaster status --instance {}", leader.name))
        }
        None => Finding::bad(FindingKind::NoLeader, "the cluster has no leader")
            .text("No server is provisioned until a leader is elected. A failover can take a minute")
            .remedy(format!("if this persists, run: {CHECK}")),
    })
}

/// The `names` for which there is no status report, sorted and without duplicates.
fn without_report<'a>(reports: &InstanceReports<'_>, names: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut names: BTreeSet<_> = names.collect();
    names.retain(|name| reports.instances.iter().all(|status| status.instance != **name));
    names.into_iter().cloned().collect()
}

/// The members of the cluster that have not answered, or were not asked.
fn unanswered(reports: &InstanceReports<'_>) -> Vec<Finding> {
    // Instances that share the work list each other in `claims`.
    let members =
        reports.instances.iter().flat_map(|status| &status.claims).flat_map(|claims| &claims.members);
    let unseen = without_report(reports, members);

    let mut findings = Vec::new();
    let mut silent: BTreeSet<_> = reports.silent.iter().collect();
    if reports.asked_all {
        silent.extend(&unseen);
    } else if !unseen.is_empty() {
        let summary = format!("this view does not include the servers handled by {}", unseen.join(", "));
        let finding = Finding::new(FindingLevel::Unproven, FindingKind::Missing, summary);
        findings.push(finding.remedy("to query all instances, run: quartermaster status"));
    }

    if !silent.is_empty() {
        let names: Vec<_> = silent.into_iter().cloned().collect();
        findings.push(Finding::silent(&names));
    }
    findings
}

/// The instances that have left the cluster. That is only a note, because the others have taken over their
/// work.
fn departed(reports: &InstanceReports<'_>) -> Option<Finding> {
    let gone = without_report(reports, reports.instances.iter().flat_map(|status| &status.missing));
    if gone.is_empty() {
        return None;
    }

    let what = format!("{} missing from the cluster", by_number(gone.len(), "is", "are"));
    let names = gone.join(", ");
    let finding = Finding::note(FindingKind::Missing, format!("{} {what}", shortened(&names)));
    Some(finding.text(format!("{names} {what}")).remedy(CHECK_SERVICE))
}
