//! Formats `status`: as a screen for a terminal, and as lines for other programs.

use quartermaster_actors::fleet::{CANNOT_CONFIRM, FleetOverview, Problem};
use quartermaster_actors::model::{HostState, RolloutView};
use quartermaster_runtime::cli::screen::{ProblemRow, Screen, Terminal};
use quartermaster_runtime::clock::{now, rfc3339};
use quartermaster_runtime::page;

use super::ask::InstanceReplies;
use super::show::{each, readable, span};
use crate::operate::{FleetVerdict, StatusReply, StatusReport, counts_of, servers};

pub(super) fn text(replies: &InstanceReplies) -> String {
    let Some(terminal) = Terminal::of_stdout() else {
        return total(replies).unwrap_or_default() + each(replies, status).as_str();
    };
    let mut all: Vec<StatusReply> = readable(replies).collect();
    all.sort_by(|a, b| a.status.site.cmp(&b.status.site));
    let sites = all.chunk_by(|a, b| a.status.site == b.status.site);
    sites.map(|site| screen(site, &replies.silent).render(terminal)).collect::<Vec<_>>().join("\n")
}

/// The screen for the instances of one site.
fn screen(all: &[StatusReply], silent: &[String]) -> Screen {
    let Some((first, others)) = all.split_first() else { return Screen::default() };
    let mut overview = FleetOverview { counts: first.status.fleet.counts, ..FleetOverview::default() };
    overview.counts.join(&counts_of(others));
    all.iter().filter_map(|one| one.overview.clone()).for_each(|one| overview.join(one));
    let instances: Vec<_> = all.iter().map(|one| &one.status).collect();
    let busy = all.iter().filter(|one| one.overview.is_none()).map(|one| one.status.instance.clone());
    let verdict =
        FleetVerdict::new(&instances, &overview, &busy.chain(silent.iter().cloned()).collect::<Vec<_>>());
    let others = HostState::ALL
        .into_iter()
        .filter(|state| *state != HostState::Serving && overview.counts.of(*state) > 0);
    let counts = [HostState::Serving]
        .into_iter()
        .chain(others)
        .map(|state| format!("{} {}", state.name(), overview.counts.of(state)));
    // A standby knows less about staging and renewal.
    let active = instances.iter().find(|one| one.run_state.leading).copied().unwrap_or(&first.status);
    let mut notes = notes(&active.rollout);
    if overview.counts.unconfirmed > 0 && !instances.iter().any(|one| one.fleet.sees_restarts) {
        notes.push(("note", format!("unconfirmed servers: {CANNOT_CONFIRM}")));
    }
    if let Some(oldest) = &overview.oldest_waiting {
        notes.push(("queue", format!("{} has waited longest, {}", oldest.identity, span(oldest.waited_ms))));
    }
    notes.extend(verdict.warnings.into_iter().map(|warning| ("warning", warning)));
    notes.extend(overview.problems.first().map(|problem| ("runbook", problem.advice.runbook.clone())));
    Screen {
        is_good: verdict.is_good,
        verdict: verdict.headline,
        context: context(&first.status, &instances),
        troubles: verdict
            .troubles
            .into_iter()
            .map(|trouble| (trouble.text, trouble.remedy.to_owned()))
            .collect(),
        counts: vec![counts.collect::<Vec<_>>().join("   ")],
        columns: ["servers", "cause", "since"],
        problems: overview.problems.into_iter().map(row).collect(),
        notes,
    }
}

fn row(Problem { hosts, since_ms, example, advice }: Problem) -> ProblemRow {
    let name = example.as_str().split('.').next().unwrap_or_default();
    ProblemRow {
        count: hosts,
        labels: [advice.reason, page::span(since_ms / 1000)],
        example: format!("{name}: {}", advice.detail),
        remedy: advice.remedy,
    }
}

fn context(first: &StatusReport, all: &[&StatusReport]) -> String {
    let site = if first.site.is_empty() { String::new() } else { format!("site {} · ", first.site) };
    let leader = all.iter().filter(|one| one.cluster == "election").find(|one| one.run_state.leading);
    match (all.len(), leader) {
        (1, None) if first.cluster == "election" => format!("{site}{}, on standby", first.instance),
        (1, _) => format!("{site}{}", first.instance),
        (count, Some(leader)) => format!("{site}{count} instances, leader {}", leader.instance),
        (count, None) if first.cluster == "election" => format!("{site}{count} instances, all on standby"),
        (count, None) => format!("{site}{count} instances"),
    }
}

fn notes(view: &RolloutView) -> Vec<(&'static str, String)> {
    let RolloutView { revision, unconfirmed, requested, credentials, .. } = view;
    let renewal = credentials.next_expiry.map(|at| {
        let left = page::span(at.saturating_sub(now().seconds()).max(0).unsigned_abs());
        let overdue =
            if credentials.overdue == 0 { "none".to_owned() } else { credentials.overdue.to_string() };
        let called =
            if *requested > 0 { format!(" · {requested} to be called back") } else { String::new() };
        ("renewal", format!("next expiry in {left} · {overdue} overdue{called}"))
    });
    let staging = view.limit.map(|limit| {
        ("staging", format!("revision {revision}, limit {limit}, {unconfirmed} not confirmed yet"))
    });
    renewal.into_iter().chain(staging).collect()
}

/// The servers of all instances of one cluster, each once.
fn total(replies: &InstanceReplies) -> Option<String> {
    let all: Vec<StatusReply> = readable(replies).collect();
    let (first, others) = all.split_first().filter(|(_, others)| !others.is_empty())?;
    let mut counts = first.status.fleet.counts;
    counts.join(&counts_of(others));
    let is_one_cluster =
        all.iter().all(|one| one.status.cluster != "off" && one.status.site == first.status.site);
    is_one_cluster.then(|| format!("all {} instances: {}\n", all.len(), by_state(|state| counts.of(state))))
}

fn by_state(count: impl Fn(HostState) -> usize) -> String {
    let states = HostState::ALL.into_iter().filter(|state| count(*state) > 0);
    let states: Vec<_> = states.map(|state| format!("{} {}", count(state), state.name())).collect();
    format!("servers: {}", if states.is_empty() { "none".to_owned() } else { states.join(", ") })
}

fn status(StatusReply { status, overview, .. }: &StatusReply) -> String {
    let (instance, fleet, counts) = (&status.instance, &status.fleet, &status.fleet.counts);
    let broker = match &status.link.server {
        Some(server) => format!("connected to {server}"),
        None => "not connected to a broker".to_owned(),
    };
    let up = span(status.uptime_seconds.saturating_mul(1000));
    let mut lines = vec![format!("{}, up {up}, {broker}", status.ready.role)];
    lines.push(by_state(|state| counts.of(state)));
    // Everything that needs attention.
    if status.run_state.says != "working" {
        lines.push(status.run_state.says.clone());
    }
    lines.extend(status.ready.reasons.iter().cloned());
    let warnings = status.warnings.iter().filter(|warning| !status.ready.reasons.contains(warning));
    lines.extend(warnings.map(|warning| format!("warning: {warning}")));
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
    lines.extend(rollout(&status.rollout));
    lines.extend(overview.iter().flat_map(attention));
    format!("{instance}: {}\n", lines.join(&format!("\n{instance}: ")))
}

fn rollout(view: &RolloutView) -> Vec<String> {
    let RolloutView { revision, unconfirmed, requested, credentials, .. } = view;
    let mut lines = Vec::new();
    if let Some(limit) = view.limit.filter(|_| *unconfirmed > 0) {
        lines
            .push(format!("staging: {unconfirmed} not confirmed yet, limit {limit} for revision {revision}"));
    }
    if *requested > 0 {
        lines.push(format!("reprovision: {} still to be called back", servers(*requested)));
    }
    if credentials.known > 0 {
        let next =
            credentials.next_expiry.map(|at| format!(", next expiry {}", rfc3339(at))).unwrap_or_default();
        let (known, overdue, stranded) =
            (servers(credentials.known), credentials.overdue, credentials.stranded);
        lines.push(format!("credentials: {known}{next}, {overdue} overdue, {stranded} stranded"));
    }
    if credentials.stranded > 0 {
        lines.push("`quartermaster hosts --expires-within 0` lists the stranded servers".to_owned());
    }
    lines
}

fn attention(overview: &FleetOverview) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(oldest) = &overview.oldest_waiting {
        lines.push(format!("{} has been waiting longest, {}", oldest.identity, span(oldest.waited_ms)));
    }
    if let Some(slowest) = &overview.slowest_step {
        lines.push(format!("{} is at step {} for {}", slowest.identity, slowest.step, span(slowest.took_ms)));
    }
    for group in &overview.failures {
        let servers = if group.hosts == 1 {
            "1 server fails".to_owned()
        } else {
            format!("{} servers fail", group.hosts)
        };
        let error = group.example.failure.as_ref().map(|failure| failure.error.as_str());
        lines.push(format!(
            "{servers} with cause `{}`, the first {} ago, for example {}: {}",
            group.cause,
            span(group.since_ms),
            group.example.identity,
            error.unwrap_or_default()
        ));
    }
    lines
}
