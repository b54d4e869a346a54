//! Formats `status`: as a screen for a terminal, and as lines for other programs.
//!
//! A terminal gets one screen for each site, with the health summary at the top and as much detail as fits. Other
//! programs get all lines of every instance, followed by the problems and the summary. This file only renders what
//! `api::health` has worked out.

use quartermaster_actors::model::{HostState, TrackerView, shown_cause};
use quartermaster_actors::scheduler::{CANNOT_CONFIRM, FleetOverview, Problem};
use quartermaster_common::cli::screen::{ProblemRow, Screen, Terminal};
use quartermaster_common::clock::{now, rfc3339};
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::page;
use quartermaster_common::text::counted;

use super::health_summary::{SiteHealth, sites};
use super::show::{each, problems, readable, span};
use crate::api::client::InstanceReplies;
use crate::api::repeats::ShownTexts;
use crate::api::{
    HealthProblem, ProblemKind, ProblemLevel, StatusReply, StatusReport, joined_overview, servers,
};

/// The rows below the screen, for the prompt or the footer of `watch`.
const RESERVED_ROWS: usize = 3;

/// The rows that a screen may take.
pub(super) fn rows() -> usize {
    Terminal::rows_of_stdout().map_or(usize::MAX, |rows| rows.saturating_sub(RESERVED_ROWS))
}

pub(super) fn text(replies: &InstanceReplies) -> String {
    let sites = sites(replies);
    let Some(terminal) = Terminal::of_stdout() else { return text_for_programs(replies, &sites) };

    // Errors follow the screens, and an empty line separates them from each other.
    let other_rows =
        terminal.height(&fold_for_stdout(&problems(replies).join("\n"))) + sites.len().saturating_sub(1);
    let rows = rows().saturating_sub(other_rows) / sites.len().max(1);

    let render = |site: &SiteHealth| {
        screen(site).render_within(site.health_summary.mark(), terminal, rows, "quartermaster status | less")
    };
    sites.iter().map(render).collect::<Vec<_>>().join("\n")
}

fn text_for_programs(replies: &InstanceReplies, sites: &[SiteHealth]) -> String {
    let mut text = cluster_total(replies).unwrap_or_default();
    text.push_str(&each(replies, instance_lines));

    // In reverse order, the worst health summary is the last line.
    for site in sites.iter().rev() {
        text.push_str(&health_summary_lines(site, sites.len() > 1));
    }
    text
}

/// The end of the text for other programs. The health summary is its last line.
fn health_summary_lines(
    SiteHealth { name, replies, overview, health_summary, .. }: &SiteHealth,
    names_site: bool,
) -> String {
    let mut lines = Vec::new();
    for Problem { hosts, example, advice, .. } in &overview.problems {
        let who = format!("{} with reason `{}`, such as {example}", servers(*hosts), advice.reason);
        lines.push(format!("finding: {who}: {} → {}\n", advice.detail, advice.fix));
    }
    // The problems above already describe the failing servers.
    for problem in health_summary.problems.iter().filter(|problem| problem.kind != ProblemKind::Failing) {
        lines.push(format!("finding: {} → {}\n", problem.text, problem.fix));
    }
    // The advice of an instance is among that instance's lines.
    let is_about_fleet = |advice: &&String| replies.iter().all(|reply| !reply.status.advice.contains(advice));
    lines.extend(
        health_summary.advice.iter().filter(is_about_fleet).map(|advice| format!("advice: {advice}\n")),
    );

    let site = if names_site { format!(" (site {name})") } else { String::new() };
    lines.push(format!("verdict: {} {}{site}\n", health_summary.mark().sign(), health_summary.headline));
    lines.concat()
}

fn screen(SiteHealth { replies, overview, health_summary, .. }: &SiteHealth) -> Screen {
    let instances: Vec<_> = replies.iter().map(|reply| &reply.status).collect();
    let Some(first) = instances.first() else { return Screen::default() };

    // Failing servers are left out here, because the table of problems shows them. Problems of the headline's level are
    // shown below it, and the others become notes.
    let health_problems = health_summary
        .problems
        .iter()
        .filter(|problem| problem.kind != ProblemKind::Failing && !problem.is_repetition);
    let deciding = if health_summary.is_bad { ProblemLevel::Bad } else { ProblemLevel::Unproven };
    let (troubles, remarks): (Vec<_>, Vec<_>) =
        health_problems.partition(|problem| problem.level == deciding);

    // In the order of the screen, so that each message is shown where it first applies.
    let mut shown = ShownTexts::default();
    let trouble = |problem: &HealthProblem| {
        let is_headline = health_summary.problems.first() == Some(problem);
        let text = if is_headline { problem.beyond(&health_summary.headline) } else { problem.text.clone() };
        (shown.add(&text), problem.fix.clone())
    };
    let troubles = troubles.into_iter().map(trouble).collect();
    let problems = overview
        .problems
        .iter()
        .map(|problem| problem_row(problem.clone(), &shown, overview.has_rules))
        .collect();

    let remark =
        |problem: &HealthProblem| ("note", format!("{} → {}", shown.add(&problem.text), problem.fix));
    let mut lines: Vec<_> = remarks.into_iter().map(remark).collect();
    lines.extend(health_summary.advice.iter().map(|advice| ("warning", shown.add(advice))));

    // A standby knows less about the canary rollout and renewal than the leader.
    let active = instances.iter().find(|instance| instance.run_state.leading).unwrap_or(first);
    lines.extend(notes(&active.tracker));
    if let Some(oldest) = &overview.oldest_waiting {
        lines.push(("queue", format!("{} has waited longest ({})", oldest.identity, span(oldest.waited_ms))));
    }
    if let Some(problem) = overview.problems.first() {
        lines.push(("runbook", problem.advice.runbook.clone()));
    }

    Screen {
        is_good: health_summary.is_good,
        headline: health_summary.headline.clone(),
        context: context_line(first, &instances),
        troubles,
        counts: vec![counts_line(overview)],
        columns: ["servers", "cause", "since"],
        problems,
        notes: lines,
    }
}

/// The number of servers in service, even if it is zero, followed by each other state that has servers.
fn counts_line(overview: &FleetOverview) -> String {
    let describe = |state: HostState| format!("{} {}", state.name(), overview.counts.of(state));

    let mut counts = vec![describe(HostState::Serving)];
    for state in HostState::ALL {
        if state != HostState::Serving && overview.counts.of(state) > 0 {
            counts.push(describe(state));
        }
    }
    counts.join("   ")
}

fn problem_row(
    Problem { hosts, since_ms, example, advice }: Problem,
    shown: &ShownTexts,
    has_rules: bool,
) -> ProblemRow {
    let name = example.as_str().split('.').next().unwrap_or_default();
    ProblemRow {
        count: hosts,
        labels: [shown_cause(&advice.reason, has_rules).to_owned(), page::span(since_ms / 1000)],
        example: shown.shortened(&format!("{name}: {}", advice.detail)),
        fix: advice.fix,
    }
}

/// The site, its instances and their leader.
fn context_line(first: &StatusReport, all: &[&StatusReport]) -> String {
    let site = if first.site.is_empty() { String::new() } else { format!("site {} · ", first.site) };
    let leader = all.iter().find(|instance| instance.cluster == "election" && instance.run_state.leading);

    match (all.len(), leader) {
        (1, None) if first.cluster == "election" => format!("{site}{}, on standby", first.instance),
        (1, _) => format!("{site}{}", first.instance),
        (count, Some(leader)) => format!("{site}{count} instances, leader {}", leader.instance),
        (count, None) if first.cluster == "election" => format!("{site}{count} instances, all on standby"),
        (count, None) => format!("{site}{count} instances"),
    }
}

/// The screen's notes on renewal and the canary rollout, each with its label.
fn notes(view: &TrackerView) -> Vec<(&'static str, String)> {
    let TrackerView { revision, unconfirmed, requested, credentials, .. } = view;
    let mut notes = Vec::new();

    if let Some(at) = credentials.next_expiry {
        let left = page::span(at.saturating_sub(now().seconds()).max(0).unsigned_abs());
        let overdue =
            if credentials.overdue == 0 { "none".to_owned() } else { credentials.overdue.to_string() };
        let reprovisioned =
            if *requested > 0 { format!(" · {requested} queued for reprovisioning") } else { String::new() };
        notes.push(("renewal", format!("next expiry in {left} · {overdue} overdue{reprovisioned}")));
    }

    if let Some(limit) = view.limit {
        notes.push((
            "canary",
            format!("revision {revision}: {unconfirmed} not yet confirmed in service (limit: {limit})"),
        ));
    }
    notes
}

/// The servers of all instances of one cluster, each once.
fn cluster_total(replies: &InstanceReplies) -> Option<String> {
    let all: Vec<StatusReply> = readable(replies).collect();
    let (first, others) = all.split_first()?;
    let is_one_cluster =
        all.iter().all(|reply| reply.status.cluster != "off" && reply.status.site == first.status.site);
    if others.is_empty() || !is_one_cluster {
        return None;
    }

    let counts = joined_overview(first, others).counts;
    Some(format!("all {} instances: {}\n", all.len(), by_state(|state| counts.of(state))))
}

fn by_state(count: impl Fn(HostState) -> usize) -> String {
    let states = HostState::ALL.into_iter().filter(|state| count(*state) > 0);
    let states: Vec<_> = states.map(|state| format!("{} {}", count(state), state.name())).collect();
    format!("servers: {}", if states.is_empty() { "none".to_owned() } else { states.join(", ") })
}

/// The lines of one instance for other programs. Each begins with the instance's name.
fn instance_lines(StatusReply { status, overview, .. }: &StatusReply) -> String {
    let StatusReport { instance, fleet, .. } = status;
    let counts = &fleet.counts;

    let broker = match &status.link.server {
        Some(server) => format!("connected to {server}"),
        None => "not connected to a broker".to_owned(),
    };
    let up = span(status.uptime_seconds.saturating_mul(1000));
    let mut lines = vec![format!("{}, up {up}, {broker}", status.ready.role)];
    lines.push(by_state(|state| counts.of(state)));

    // The remaining lines only appear if they have something to report.
    if !status.run_state.is_working() {
        lines.push(status.run_state.text.clone());
    }
    lines.extend(status.ready.reasons.iter().cloned());
    let warnings = status.warnings.iter().filter(|warning| !status.ready.reasons.contains(warning));
    lines.extend(warnings.map(|warning| format!("warning: {warning}")));

    // An instance that has never seen a server after its restart may just lack the permission for that.
    if counts.unconfirmed > 0 && !fleet.sees_restarts {
        lines.push(format!("unconfirmed servers: {CANNOT_CONFIRM}"));
    }
    if fleet.turned_away_total > 0 {
        lines.push(format!(
            "{} discovered servers were dropped because too many were waiting; the next discovery will find them again",
            fleet.turned_away_total
        ));
    }
    if counts.pending_undo > 0 {
        lines.push(format!(
            "provider steps of {} servers could not be undone; {} of these servers are waiting for `retry` or `forget`",
            counts.pending_undo, counts.undecided
        ));
    }

    lines.extend(tracker_lines(&status.tracker));
    lines.extend(overview.iter().flat_map(waiting_and_failing_lines));
    format!("{instance}: {}\n", lines.join(&format!("\n{instance}: ")))
}

/// The lines on the canary rollout, on requests to reprovision, and on the expiry of credentials.
fn tracker_lines(view: &TrackerView) -> Vec<String> {
    let TrackerView { revision, unconfirmed, requested, credentials, .. } = view;
    let mut lines = Vec::new();

    if *unconfirmed > 0
        && let Some(limit) = view.limit
    {
        lines
            .push(format!("staging: {unconfirmed} not confirmed yet, limit {limit} for revision {revision}"));
    }
    if *requested > 0 {
        lines.push(format!("reprovision: {} still queued", servers(*requested)));
    }

    if credentials.known > 0 {
        let next = credentials.next_expiry.map_or_default(|at| format!(", next expiry {}", rfc3339(at)));
        let known = servers(credentials.known);
        let overdue = credentials.overdue;
        let stranded = credentials.stranded;
        lines.push(format!("credentials: {known}{next}, {overdue} overdue, {stranded} out of service"));
    }
    if credentials.stranded > 0 {
        lines.push(
            "`quartermaster hosts --expires-within 0` lists the servers that are out of service".to_owned(),
        );
    }
    lines
}

/// The lines on servers that wait, are slow or fail.
fn waiting_and_failing_lines(overview: &FleetOverview) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(oldest) = &overview.oldest_waiting {
        lines.push(format!("{} has been waiting longest, {}", oldest.identity, span(oldest.waited_ms)));
    }
    if let Some(slowest) = &overview.slowest_step {
        lines.push(format!(
            "{} has been at step {} for {}",
            slowest.identity,
            slowest.step,
            span(slowest.took_ms)
        ));
    }

    for group in &overview.failures {
        let servers = counted(group.hosts, "server is failing", "servers are failing");
        let error = group.example.failure.as_ref().map(|failure| failure.error.as_str());
        lines.push(format!(
            "{servers} with cause `{}`, first seen {} ago, for example {}: {}",
            group.cause,
            span(group.since_ms),
            group.example.identity,
            error.unwrap_or_default()
        ));
    }
    lines
}
