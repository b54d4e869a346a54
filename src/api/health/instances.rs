//! The part of the health summary that is about the instances: which of them are missing, not ready or paused, and
//! whether the cluster has a leader.
//!
//! The result depends only on the instances' status reports. An instance without a report is only a problem if it was
//! asked.

use std::collections::BTreeSet;

use quartermaster_actors::model::{PausedBy, UnknownExpiry};
use quartermaster_common::clock::rfc3339;

use super::problem::shortened;
use super::{HealthProblem, InstanceReports, ProblemKind, ProblemLevel, StatusReport, by_number, servers};

const CHECK_CONNECT: &str = "quartermaster check --connect";
const CHECK_SERVICE: &str = "on that instance's machine, run: systemctl status quartermaster";

pub(super) fn problems(reports: &InstanceReports<'_>) -> Vec<HealthProblem> {
    let is_all_paused = reports.instances.iter().all(|status| status.run_state.paused.is_some());

    let mut problems = unanswered_members(reports);
    problems.extend(departed_members(reports));
    problems.extend(leadership_problem(reports));
    for status in &reports.instances {
        problems.extend(HealthProblem::unsupported_release(&status.instance, &status.version));
        // An instance without any connection also reports each network, but that is only a consequence.
        problems.extend(not_ready(status));
        problems.extend(status.problems.iter().cloned());
        problems.extend(pause(status, is_all_paused));
        problems.extend(unknown_expiry(status));
        problems.extend(warnings(status));
    }
    problems
}

impl HealthProblem {
    /// The problem that these instances were asked and have not responded.
    pub(crate) fn silent(names: &[String]) -> Self {
        let names = names.join(", ");
        Self::bad(ProblemKind::Missing, format!("{names} did not respond"))
            .text(format!(
                "servers in provisioning mode may be missing from this view, because \
                {names} did not respond"
            ))
            .fix(CHECK_SERVICE)
    }
}

fn not_ready(status: &StatusReport) -> Option<HealthProblem> {
    let cause = status.ready.reasons.first()?;
    let what = format!("{} is not ready", status.instance);

    let problem = if status.link.connected {
        HealthProblem::bad(ProblemKind::NotReady, &what).because(cause)
    } else {
        HealthProblem::bad(ProblemKind::NotConnected, "not connected to the broker")
    };
    let fix = if status.run_state.draining {
        "wait until the instance has finished draining and exited"
    } else {
        CHECK_CONNECT
    };
    Some(problem.text(format!("{what}: {}", status.ready.reasons.join("; "))).fix(fix))
}

fn pause(status: &StatusReport, is_all_paused: bool) -> Option<HealthProblem> {
    let pause = status.run_state.paused.as_ref()?;
    // Without the instance's name, equal pauses give equal entries, which the health summary shows once.
    let what = if is_all_paused { "Paused".to_owned() } else { format!("{} is paused", status.instance) };

    let problem = HealthProblem::bad(ProblemKind::Paused, "provisioning is paused")
        .text(format!("{what} by {} since {}", pause.who, rfc3339(pause.since)))
        .because(&pause.why);

    let problem = match status.tracker.credentials.next_expiry {
        Some(expires) => {
            let text = format!(
                "{}; nothing is renewed meanwhile, and the first server credentials expire at {}",
                problem.text,
                rfc3339(expires)
            );
            problem.text(text)
        }
        None => problem,
    };
    Some(problem.fix(if pause.who == PausedBy::JOURNAL {
        "Quartermaster may have lost recent changes. If `quartermaster hosts` lists a server that you have \
         decommissioned, run `quartermaster remove NAME --reason REASON` again. If `quartermaster invitations` lists a \
         join token that you have withdrawn, run `quartermaster uninvite ID --reason REASON` again. Then run: \
         quartermaster resume --reason checked"
    } else {
        "once the reason for the pause is gone, run: quartermaster resume --reason REASON"
    }))
}

/// A problem for each warning of an instance, except the warnings that its report also lists elsewhere. Those are
/// only advice, or get an entry of their own.
fn warnings(status: &StatusReport) -> impl Iterator<Item = HealthProblem> {
    let mut covered: BTreeSet<_> = status.advice.iter().collect();
    covered.extend(&status.ready.reasons);
    covered.extend(&status.tracker.renewal_held);
    covered.extend(status.problems.iter().map(|problem| &problem.text));

    let of_expiry: Vec<_> = unknown_expiries(status).map(|unknown| unknown.warning()).collect();
    let uncovered = status
        .warnings
        .iter()
        .filter(move |warning| !covered.contains(warning) && !of_expiry.contains(warning));
    uncovered.map(|warning| {
        HealthProblem::bad(ProblemKind::Warning, shortened(warning))
            .text(warning)
            .fix(format!("to test the configuration and the connections, run: {CHECK_CONNECT}"))
    })
}

/// The groups of servers with an unknown expiry date that the instance warns of.
fn unknown_expiries(status: &StatusReport) -> impl Iterator<Item = UnknownExpiry> {
    let credentials = &status.tracker.credentials;
    let all = credentials.unknown_expiry().into_iter().chain(credentials.unknown_jwt());
    all.filter(|unknown| status.warnings.contains(&unknown.warning()))
}

pub(super) fn count_unknown_expiry(status: &StatusReport) -> usize {
    unknown_expiries(status).map(|unknown| unknown.hosts).sum()
}

/// One problem for all servers that lack an expiry date, whichever it is, because they have the same fix.
fn unknown_expiry(status: &StatusReport) -> Option<HealthProblem> {
    let count = count_unknown_expiry(status);
    if count == 0 {
        return None;
    }

    let (their, them) = (by_number(count, "its", "their"), by_number(count, "it", "them"));
    let summary =
        format!("{} may not be renewed in time, because {their} expiry dates are unknown", servers(count));
    let text = format!(
        "{summary}; to learn when {their} credentials and provisioning.jwt expire, Quartermaster must reprovision \
         {them} once. That restarts Choria, and can replace action policies that were added by hand"
    );
    let problem = HealthProblem::bad(ProblemKind::Warning, summary).text(text);
    Some(problem.affecting(count, "with unknown expiry dates").fix(UnknownExpiry::FIX))
}

/// An entry if all instances that have responded are on standby.
fn leadership_problem(reports: &InstanceReports<'_>) -> Option<HealthProblem> {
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
            HealthProblem::new(ProblemLevel::Unproven, ProblemKind::Missing, summary)
                .fix(format!("quartermaster status --instance {}", leader.name))
        }
        None => HealthProblem::bad(ProblemKind::NoLeader, "the cluster has no leader")
            .text("No server is provisioned until a leader is elected. A failover can take a minute")
            .fix(format!("if this persists, run: {CHECK_CONNECT}")),
    })
}

/// The `names` for which there is no status report, sorted and without duplicates.
fn without_report<'a>(reports: &InstanceReports<'_>, names: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut names: BTreeSet<_> = names.collect();
    names.retain(|name| reports.instances.iter().all(|status| status.instance != **name));
    names.into_iter().cloned().collect()
}

/// The members of the cluster that have not answered, or were not asked.
fn unanswered_members(reports: &InstanceReports<'_>) -> Vec<HealthProblem> {
    // Instances that share the work list each other in `claims`.
    let members =
        reports.instances.iter().flat_map(|status| &status.claims).flat_map(|claims| &claims.members);
    let unseen = without_report(reports, members);

    let mut problems = Vec::new();
    let mut silent: BTreeSet<_> = reports.silent.iter().collect();
    if reports.asked_all {
        silent.extend(&unseen);
    } else if !unseen.is_empty() {
        let summary = format!("this view does not include the servers handled by {}", unseen.join(", "));
        let problem = HealthProblem::new(ProblemLevel::Unproven, ProblemKind::Missing, summary);
        problems.push(problem.fix("to query all instances, run: quartermaster status"));
    }

    if !silent.is_empty() {
        let names: Vec<_> = silent.into_iter().cloned().collect();
        problems.push(HealthProblem::silent(&names));
    }
    problems
}

/// The instances that have left the cluster. That is only a note, because the others have taken over their
/// work.
fn departed_members(reports: &InstanceReports<'_>) -> Option<HealthProblem> {
    let gone = without_report(reports, reports.instances.iter().flat_map(|status| &status.missing));
    if gone.is_empty() {
        return None;
    }

    let what = format!("{} missing from the cluster", by_number(gone.len(), "is", "are"));
    let names = gone.join(", ");
    let problem = HealthProblem::note(ProblemKind::Missing, format!("{} {what}", shortened(&names)));
    Some(problem.text(format!("{names} {what}")).fix(CHECK_SERVICE))
}
