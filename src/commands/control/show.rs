//! Formats replies as text or JSON.

use std::fmt::Write as _;
use std::time::Duration;

use comfy_table::{Cell, Color, ColumnConstraint};
use quartermaster_actors::fleet::{CANNOT_CONFIRM, FleetOverview, HostView};
use quartermaster_actors::journal::AttemptRecord;
use quartermaster_actors::model::{CredentialView, HostState, RolloutView};
use quartermaster_actors::rollout::ReprovisionPlan;
use quartermaster_kit::time::rounded;
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::clock::rfc3339;
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::telemetry::plain_text;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::admission;
use super::ask::{InstanceReplies, InstanceReply};
use crate::operate::compat::json::with_exit;
use crate::operate::{
    ChangeReport, ConfigReply, HostReport, HostsReport, InvitationsReport, StatusReply, counts_of,
    retry_summary,
};

/// All replies as one JSON object, for scripts.
pub fn json(replies: &InstanceReplies) -> String {
    let errors = replies.replies.iter().filter_map(|reply| {
        let error = reply.body.as_ref().err()?;
        Some(json!({"instance": reply.instance, "error": error}))
    });
    let (answers, errors): (Vec<_>, Vec<_>) = (replies.bodies().collect(), errors.collect());
    let output =
        json!({"ok": replies.is_success(), "answers": answers, "errors": errors, "silent": replies.silent});
    with_exit(output, replies.exit()).to_string()
}

/// The same object for a request that got no reply.
pub(super) fn json_failure(why: &str) -> String {
    let output = json!({"ok": false, "error": why, "answers": [], "errors": [], "silent": []});
    with_exit(output, Exit::Failure).to_string()
}

/// Errors, missing replies and truncated lists, one line per instance.
pub fn problems(replies: &InstanceReplies) -> Vec<String> {
    let mut lines = Vec::new();
    for reply in &replies.replies {
        let instance = plain_text(&reply.instance, false);
        match &reply.body {
            Err(error) => lines.push(format!("error: {instance}: {}", plain_text(&error.message, false))),
            Ok(body) => lines.extend(left_out(body).map(|left| format!("{instance}: {left}"))),
        }
    }
    for name in &replies.silent {
        lines.push(format!("error: {}: it did not answer in time", plain_text(name, false)));
    }
    lines
}

/// Adds an error for each response to this verb that can't be read. The response stays, so that `--json` still shows it.
pub(crate) fn report_unreadable(verb: &str, replies: &mut InstanceReplies) {
    let fault = |body: &Value| match verb {
        "status" => read::<StatusReply>(body).err(),
        "hosts" => read::<HostsReport>(body).err(),
        "host" => read::<HostReport>(body).err(),
        "config" => read::<ConfigReply>(body).err(),
        "invitations" => read::<InvitationsReport>(body).err(),
        _ => read::<ChangeReport>(body).err(),
    };
    let errors = replies.replies.iter().filter_map(|reply| {
        Some(InstanceReply::unreadable(&reply.instance, fault(reply.body.as_ref().ok()?)?))
    });
    let errors: Vec<_> = errors.collect();
    replies.replies.extend(errors);
}

/// The replies to this verb as text.
pub fn text(verb: &str, replies: &InstanceReplies) -> String {
    match verb {
        "status" => total(replies).unwrap_or_default() + each(replies, status).as_str(),
        "hosts" => hosts(replies),
        "host" => each(replies, host),
        "config" => each(replies, |ConfigReply { instance, config }| format!("{instance}:\n{config:#}\n")),
        "invite" => admission::file(replies),
        "invitations" => admission::invitations(replies),
        _ => each(replies, change),
    }
}

/// Formats each response that can be read. [`report_unreadable`] handles the others.
fn each<T: DeserializeOwned>(replies: &InstanceReplies, format: fn(&T) -> String) -> String {
    readable(replies).map(|report| format(&report)).collect()
}

pub(super) fn readable<T: DeserializeOwned>(replies: &InstanceReplies) -> impl Iterator<Item = T> {
    replies.bodies().filter_map(|body| read(body).ok())
}

fn read<T: DeserializeOwned>(body: &Value) -> Result<T, serde_json::Error> {
    serde_json::from_value(escaped(body))
}

/// Escapes control characters in all texts, because other systems supplied them.
fn escaped(value: &Value) -> Value {
    match value {
        Value::String(text) => plain_text(text, false).into(),
        Value::Array(items) => items.iter().map(escaped).collect(),
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), escaped(value))).collect(),
        other => other.clone(),
    }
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

fn status(StatusReply { status, overview }: &StatusReply) -> String {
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

fn servers(count: usize) -> String {
    if count == 1 { "1 server".to_owned() } else { format!("{count} servers") }
}

/// `in 29d04h` or `expired 3h04m ago`.
fn expiry(credential: &CredentialView) -> String {
    let left = credential.expires.saturating_sub(quartermaster_runtime::clock::now().seconds());
    let time = span(left.unsigned_abs().saturating_mul(1000));
    if left > 0 { format!("in {time}") } else { format!("expired {time} ago") }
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

fn hosts(replies: &InstanceReplies) -> String {
    let pages: Vec<HostsReport> = readable(replies).collect();
    let mut table =
        table(&["host", "state", "for", "retry in", "step", "expires", "last failure", "instance"]);
    // Instances that share their records all list a server. The one that has worked on it knows most.
    let mut rows: Vec<_> = pages
        .iter()
        .flat_map(|report| report.page.hosts.iter().map(|host| (host, &report.instance)))
        .collect();
    rows.sort_by_key(|(host, _)| (&host.identity, host.rank()));
    rows.dedup_by_key(|(host, _)| &host.identity);
    for (host, instance) in rows {
        let refusal = host.note.as_deref().filter(|_| host.state == HostState::Pending);
        let failure = host.failure.as_ref().map(|failure| failure.error.as_str()).or(refusal);
        table.add_row([
            Cell::new(&host.identity),
            coloured(host.state),
            Cell::new(span(host.in_state_ms)),
            Cell::new(host.retry_in_ms.map(span).unwrap_or_default()),
            Cell::new(host.step.as_deref().unwrap_or_default()),
            Cell::new(host.credential.as_ref().map(expiry).unwrap_or_default()),
            Cell::new(failure.or_else(|| host.credential.as_ref()?.problem.as_deref()).unwrap_or_default()),
            Cell::new(instance),
        ]);
    }
    let has_expiry = pages.iter().flat_map(|report| &report.page.hosts).any(|host| host.credential.is_some());
    for (column, is_shown) in [(5, has_expiry), (7, pages.len() != 1)] {
        if let Some(column) = table.column_mut(column).filter(|_| !is_shown) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }
    list(table)
}

fn coloured(state: HostState) -> Cell {
    let cell = Cell::new(state.name());
    match state {
        HostState::Serving => cell.fg(Color::Green),
        HostState::Retrying | HostState::Unconfirmed | HostState::Pending => cell.fg(Color::Yellow),
        HostState::Failed => cell.fg(Color::Red),
        _ => cell,
    }
}

/// Says how many hosts a page leaves out, or that it is empty. `None` for other responses.
fn left_out(body: &Value) -> Option<String> {
    let HostsReport { page, .. } = read(body).ok()?;
    match (page.hosts.len(), page.next) {
        (0, _) => Some("no host matches".to_owned()),
        (_, None) => None,
        (shown, Some(next)) => {
            Some(format!("{shown} of {} hosts; more with --after {next} or --most 0", page.total))
        }
    }
}

fn host(report: &HostReport) -> String {
    let mut out = format!("{} on {}: ", report.host, report.instance);
    match &report.now {
        None => out.push_str("not in the fleet now\n"),
        Some(now) => now_in_fleet(&mut out, now),
    }
    for one in report.history.iter().chain(&report.running) {
        attempt(&mut out, one);
    }
    out
}

fn now_in_fleet(out: &mut String, now: &HostView) {
    let again = now.retry_in_ms.map(|wait| format!(", again in {}", span(wait))).unwrap_or_default();
    let _ = writeln!(out, "{} for {}{again}", now.state.name(), span(now.in_state_ms));
    let _ = writeln!(
        out,
        "  first seen {} ago, last seen {} ago; attempt {}, {} failures in a row; waited {}",
        span(now.first_seen_ms),
        span(now.last_seen_ms),
        now.attempt,
        now.failures,
        span(now.waited_ms)
    );
    if let Some(note) = &now.note {
        let _ = writeln!(out, "  {note}");
    }
    admission::machine(out, now);
    if let Some(credential) = &now.credential {
        let renewal =
            credential.renews.map(|at| format!(", renewal due {}", rfc3339(at))).unwrap_or_default();
        let _ = writeln!(
            out,
            "  credentials valid until {} ({}){renewal}",
            rfc3339(credential.expires),
            expiry(credential)
        );
        if let Some(problem) = &credential.problem {
            let _ = writeln!(out, "  not renewed: {problem}");
        }
    }
    if let Some(failure) = &now.failure {
        let _ = writeln!(out, "  failed {} ago: {}", span(failure.ago_ms), failure.error);
    }
}

fn attempt(out: &mut String, attempt: &AttemptRecord) {
    let _ = writeln!(
        out,
        "\nattempt {} (cycle {}) of {}: {} after {}",
        attempt.attempt,
        attempt.cycle,
        rfc3339(attempt.began_ms.div_euclid(1000)),
        attempt.ending.name().replace('_', " "),
        span(attempt.took_ms)
    );
    if let Some(error) = &attempt.error {
        let cause = attempt.cause.as_ref().map(|cause| format!("{cause}: ")).unwrap_or_default();
        let _ = writeln!(out, "  {cause}{error}");
    }
    if !attempt.steps.is_empty() {
        let mut table = table(&["step", "tries", "took", "error"]);
        for step in &attempt.steps {
            let error = step.error.clone().unwrap_or_default();
            table.add_row([step.step.clone(), step.tries.to_string(), span(step.took_ms), error]);
        }
        let _ = writeln!(out, "{}", table.trim_fmt());
    }
    if let Some(helper) = &attempt.helper {
        let _ = writeln!(out, "  helper: {} after {}", helper.ending, span(helper.took_ms));
        for line in &helper.stderr {
            let _ = writeln!(out, "  | {line}");
        }
    }
}

fn change(report: &ChangeReport) -> String {
    let (instance, says) = (&report.instance, &report.run_state.says);
    if let Some(summary) = report.retried.map(retry_summary).or_else(|| report.reprovision.as_ref().map(plan))
    {
        let waits = if says == "working" { String::new() } else { format!("; now {says}") };
        return format!("{instance}: {summary}{waits}\n");
    }
    let host = report.host.as_ref().map(|host| format!(" {host}")).unwrap_or_default();
    let done = match report.forgotten {
        Some(count) => format!("{} forgotten", servers(count)),
        None => if report.changed { "done" } else { "nothing to do" }.to_owned(),
    };
    let warning = report
        .warning
        .as_ref()
        .map(|warning| format!("{instance}: warning: {warning}\n"))
        .unwrap_or_default();
    let in_flight = match report.in_flight {
        0 => String::new(),
        1 => "; 1 server in progress".to_owned(),
        many => format!("; {many} servers in progress"),
    };
    format!("{instance}: {}{host}: {done}; now {says}{in_flight}\n{warning}", report.verb)
}

fn plan(plan: &ReprovisionPlan) -> String {
    let verb = if plan.dry_run { "would call" } else { "calling" };
    let time = span(plan.seconds.saturating_mul(1000));
    let mut text = match plan.hosts {
        0 => "no server to call back".to_owned(),
        hosts => format!("{verb} back {}, which takes at least {time}", servers(hosts)),
    };
    if plan.unknown > 0 {
        let _ = write!(
            text,
            "\n  the provisioning.jwt of {} is unknown: one goes first, the others follow if it returns",
            servers(plan.unknown)
        );
    }
    for group in &plan.left_out {
        let _ = write!(
            text,
            "\n  {} left out, such as {}: {}",
            servers(group.hosts),
            group.examples.join(", "),
            group.reason
        );
    }
    text
}

fn span(ms: u64) -> String {
    rounded(Duration::from_millis(ms))
}
