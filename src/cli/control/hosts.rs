//! Formats the replies to `hosts`, a table of servers, and to `host`, one server with its history.
//!
//! Each instance replies with the servers that it knows.

use std::fmt::Write as _;

use comfy_table::{Cell, Color, ColumnConstraint};
use quartermaster_actors::journal::ExplainedAttempt;
use quartermaster_actors::model::{
    AttemptResult, ClockSkew, ConditionStatus, CredentialView, HostState, PreflightOutcome, RESET_SERVER,
    RenewalCondition, Step, shown_cause,
};
use quartermaster_actors::scheduler::HostView;
use quartermaster_common::cli::screen::{Mark, Terminal};
use quartermaster_common::cli::{self, table};
use quartermaster_common::cli::{fit_to_terminal, wrap};
use quartermaster_common::clock::rfc3339;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::page;

use super::admission;
use super::show::{fix_label, readable, span};
use crate::api::client::InstanceReplies;
use crate::api::repeats::ShownTexts;
use crate::api::{HostReport, HostsReport};

/// The positions of the columns of `hosts` that are hidden if they would say nothing.
const EXPIRES_COLUMN: usize = 5;
const FAILURE_COLUMN: usize = 6;
const INSTANCE_COLUMN: usize = 7;
const NETWORK_COLUMN: usize = 9;
/// On a terminal, a server's failure follows its row, on at most this many lines.
const MAX_FAILURE_LINES: usize = 2;

/// On a terminal, the details of the renewal conditions start at this column.
const DETAIL_COLUMN: usize = 41;
/// On a narrower terminal, they follow their labels directly.
const MIN_WIDTH_FOR_DETAIL_COLUMN: usize = 80;

/// `in 29 d 4 h` or `expired 3 h 4 min ago`.
fn expiry(credential: &CredentialView) -> String {
    let left = credential.expires.saturating_sub(quartermaster_common::clock::now().seconds());
    let time = span(left.unsigned_abs().saturating_mul(1000));
    if left > 0 { format!("in {time}") } else { format!("expired {time} ago") }
}

/// `in 19 d 4 h`, `due`, or `blocked` if something is in the way. Empty if renewal is off.
fn renewal_due(credential: &CredentialView, now: i64) -> String {
    let Some(renews) = credential.renews else { return String::new() };
    let left = renews.saturating_sub(now);

    if credential.problem.is_some() {
        "blocked".to_owned()
    } else if left > 0 {
        format!("in {}", span(left.unsigned_abs().saturating_mul(1000)))
    } else {
        "due".to_owned()
    }
}

/// The table of `hosts`, with one row for each server.
pub(super) fn list(replies: &InstanceReplies) -> String {
    let pages: Vec<HostsReport> = readable(replies).collect();
    // Scripts select columns by their number, so a new one goes to the end.
    let mut table = table(&[
        "server",
        "state",
        "for",
        "retry in",
        "step",
        "expires",
        "last failure",
        "instance",
        "renewal",
        "network",
    ]);

    // Instances that share their records all list a server. The row of the one that has worked on it is kept, because
    // it has the most details.
    let mut rows: Vec<_> = pages
        .iter()
        .flat_map(|report| report.page.hosts.iter().map(|host| (host, &report.instance)))
        .collect();
    rows.sort_by_key(|(host, _)| (&host.identity, host.rank()));
    rows.dedup_by_key(|(host, _)| &host.identity);

    let terminal = Terminal::of_stdout();
    let has_rules = pages.iter().any(|report| report.has_rules);
    let has_networks = rows.iter().any(|(host, _)| host.network.is_some());
    let is_terminal = terminal.is_some();
    let now = quartermaster_common::clock::now().seconds();
    for (host, instance) in &rows {
        let cells = [
            Cell::new(&host.identity),
            state_cell(host.state),
            Cell::new(span(host.in_state_ms)),
            Cell::new(host.retry_in_ms.map_or_default(span)),
            Cell::new(shown_cause(host.step.as_deref().unwrap_or_default(), has_rules)),
            Cell::new(host.credential.as_ref().map_or_default(expiry)),
            Cell::new(last_failure(host, is_terminal).unwrap_or_default()),
            Cell::new(instance),
            Cell::new(match &host.credential {
                Some(credential) if credential.renews.is_some() && is_terminal && is_lost(host) => {
                    "once it is back".to_owned()
                }
                credential => credential.as_ref().map_or_default(|credential| renewal_due(credential, now)),
            }),
        ];
        // A pipe gets hidden columns too, so with only one network the cell is left out.
        let network = has_networks.then(|| Cell::new(host.network.as_deref().unwrap_or_default()));
        table.add_row(cells.into_iter().chain(network).collect::<Vec<_>>());
    }

    let has_expiry = pages.iter().flat_map(|report| &report.page.hosts).any(|host| host.credential.is_some());
    let columns = [
        (EXPIRES_COLUMN, has_expiry),
        (FAILURE_COLUMN, false),
        (INSTANCE_COLUMN, pages.len() != 1),
        (NETWORK_COLUMN, has_networks),
    ];
    for (index, is_shown) in columns {
        if !is_shown && let Some(column) = table.column_mut(index) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }

    let text = cli::list(table);
    let Some(terminal) = terminal else { return text };
    let mut text = with_failures(&text, rows.iter().map(|(host, _)| last_failure(host, true)), terminal);
    if rows.iter().any(|(host, _)| is_lost(host)) {
        let _ = writeln!(text, "\nfix for each unconfirmed server: {}", fix_for_lost_server());
    }
    text
}

/// Whether the server is known not to have come back. Without a fleet connection, working servers are unconfirmed too.
fn is_lost(host: &HostView) -> bool {
    host.state == HostState::Unconfirmed
        && host.credential.as_ref().is_some_and(|credential| credential.problem.is_some())
}

fn fix_for_lost_server() -> String {
    format!("read `journalctl -u choria-server` on it. If it cannot connect, {RESET_SERVER}")
}

/// Puts each failure below its row, where it has the whole width. The first line of `table` is its heading,
/// and an indented line continues a row.
fn with_failures<'a>(
    table: &str,
    failures: impl Iterator<Item = Option<&'a str>>,
    terminal: Terminal,
) -> String {
    let mut text = String::new();
    let lines: Vec<_> = table.lines().collect();
    let rows = lines.chunk_by(|_, next| next.starts_with(' '));
    for (row, failure) in rows.zip(std::iter::once(None).chain(failures)) {
        let _ = writeln!(text, "{}", row.join("\n"));
        for line in wrap(failure.unwrap_or_default(), terminal.width.saturating_sub(2), MAX_FAILURE_LINES) {
            let _ = writeln!(text, "  {line}");
        }
    }
    text
}

/// Why the server has failed, or else why it is pending, deferred or shut down, or else why it was not renewed.
fn last_failure(host: &HostView, is_terminal: bool) -> Option<&str> {
    if let Some(failure) = &host.failure {
        // Other programs get the whole error.
        if is_terminal && !failure.advice.detail.is_empty() {
            return Some(&failure.advice.detail);
        }
        return Some(&failure.error);
    }

    // None of these is a failure, so the reason is in the note.
    let is_held_back = matches!(host.state, HostState::Pending | HostState::Deferred);
    let was_shut_down = host.result == Some(AttemptResult::ShutDown);
    if (is_held_back || was_shut_down)
        && let Some(note) = host.note.as_deref()
    {
        return Some(note);
    }

    host.credential.as_ref()?.problem.as_deref()
}

fn state_cell(state: HostState) -> Cell {
    let cell = Cell::new(state.name());
    match state {
        HostState::Serving => cell.fg(Color::Green),
        HostState::Retrying | HostState::Unconfirmed | HostState::Pending => cell.fg(Color::Yellow),
        HostState::Failed => cell.fg(Color::Red),
        _ => cell,
    }
}

/// The text of `host`: the server's present state, its last preflight check, and the attempts to provision it.
pub(super) fn host(report: &HostReport) -> String {
    let fix = fix_label();
    let mut out = format!("{} on {}: ", report.host, report.instance);
    match &report.now {
        None => out.push_str("no longer in the fleet; only its history is known\n"),
        Some(now) => write_current_state(&mut out, now, report.removed),
    }

    if let Some(request) = &report.waiting_request {
        let _ = writeln!(
            out,
            "  reprovision request waiting since {}: {}",
            rfc3339(request.requested),
            request.reason
        );
    }
    if let Some(skew) = &report.clock_skew {
        let _ = writeln!(out, "  {skew}\n  {fix}: {}", ClockSkew::FIX);
    }

    if let Some(details) = report.details.as_ref().filter(|details| !details.version.is_empty()) {
        let _ =
            writeln!(out, "  Choria {}; --json shows the server's facts and configuration", details.version);
    }

    if let Some(preflight) = &report.preflight {
        let _ = writeln!(out, "  {}", preflight_heading(preflight.result));
        for line in preflight.lines() {
            let _ = writeln!(out, "    {line}");
        }
        if let Some(reason) = preflight.reason.filter(|reason| reason.is_failure()) {
            let _ = writeln!(out, "    {fix}: {}", reason.fix(&report.host));
        }
    }

    // Each attempt keeps its own error, and each condition its details, so only these lines are shortened.
    if Terminal::of_stdout().is_some() {
        out = without_repeats(&out);
    }

    write_conditions(&mut out, report);
    if let Some(protection) = &report.protection {
        let _ = writeln!(out, "  if a renewal fails: {protection}");
    }

    let mut attempts: Vec<_> = report.history.iter().chain(&report.running).collect();
    // A terminal gets the newest attempt first, next to the present state.
    if Terminal::of_stdout().is_some() {
        attempts.reverse();
    }
    for record in attempts {
        write_attempt(&mut out, record, report);
    }
    out
}

/// The result of the last preflight check. Piped output keeps the label and the values that scripts may search for.
fn preflight_heading(result: PreflightOutcome) -> String {
    if Terminal::of_stdout().is_none() {
        return format!("last rehearsal: {}", result.name().replace('_', " "));
    }

    let meaning = match result {
        PreflightOutcome::Same => "the configuration is up to date",
        PreflightOutcome::Differs => "reprovisioning would change the server",
        PreflightOutcome::WouldFail => "reprovisioning would fail",
        PreflightOutcome::Unknown => "the result is unknown",
    };
    format!("last preflight check: {meaning}")
}

fn write_conditions(out: &mut String, report: &HostReport) {
    if report.conditions.is_empty() {
        return;
    }

    let terminal = Terminal::of_stdout();
    out.push_str("  conditions for its renewal:\n");
    for condition in &report.clone().without_repeats().conditions {
        let line = match terminal {
            Some(terminal) => condition_for_terminal(condition, terminal),
            None => condition_for_pipe(condition),
        };
        let _ = writeln!(out, "{line}");
    }
    if let Some(fix) = report.fix_for_conditions() {
        let _ = writeln!(out, "    {}: {fix}", fix_label());
    }
}

fn condition_for_pipe(condition: &RenewalCondition) -> String {
    let observed = condition.observed.map_or_default(|at| format!(" ({})", rfc3339(at)));
    format!("    {:8}{}: {}{observed}", condition.status.word(), condition.kind.statement(), condition.detail)
}

/// One line of a checklist: the mark, the condition, and its details in a column of their own if there is room.
fn condition_for_terminal(condition: &RenewalCondition, terminal: Terminal) -> String {
    let mark = match condition.status {
        ConditionStatus::True => Mark::Good,
        ConditionStatus::Unknown => Mark::Unproven,
        ConditionStatus::False => Mark::Bad,
    };
    let label = format!("    {} {}", mark.sign(), condition.kind.statement());

    let now = quartermaster_common::clock::now().seconds();
    let age = |at: i64| format!(" ({} ago)", page::span(now.saturating_sub(at).max(1).unsigned_abs()));
    let detail = format!("{}{}", condition.detail, condition.observed.map_or_default(age));

    // The detail is folded without the label, so that it continues in its own column.
    let margin = " ".repeat(DETAIL_COLUMN);
    let folded = fold_for_stdout(&format!("{margin}{detail}"));
    match folded.strip_prefix(&margin).filter(|_| terminal.width >= MIN_WIDTH_FOR_DETAIL_COLUMN) {
        Some(text) => format!("{label:DETAIL_COLUMN$}{text}"),
        None => format!("{label}: {detail}"),
    }
}

fn without_repeats(text: &str) -> String {
    let mut shown = ShownTexts::default();
    let mut out = String::new();
    for line in text.lines() {
        let content = line.trim_start();
        let _ = writeln!(out, "{:1$}{2}", "", line.len() - content.len(), shown.add(content));
    }
    out
}

/// Appends the present state of a server. It continues the line with the server's name.
fn write_current_state(out: &mut String, now: &HostView, is_removed: bool) {
    let again = now.retry_in_ms.map_or_default(|wait| format!(", next attempt in {}", span(wait)));
    let _ = writeln!(out, "{} for {}{again}", now.state.name(), span(now.in_state_ms));

    let unsuccessful = match now.attempt.saturating_sub(1) {
        0 => String::new(),
        1 => "; 1 unsuccessful attempt".to_owned(),
        count => format!("; {count} unsuccessful attempts"),
    };
    let [first, last, waited] = [now.first_seen_ms, now.last_seen_ms, now.waited_ms].map(span);
    let _ =
        writeln!(out, "  first seen {first} ago, last seen {last} ago; queued for {waited}{unsuccessful}");

    if let Some(network) = &now.network {
        let _ = writeln!(out, "  network: {network}");
    }
    if let Some(note) = &now.note {
        let _ = writeln!(out, "  {note}");
    }
    admission::write_machine(out, now, is_removed);

    if let Some(credential) = &now.credential {
        let renewal = credential.renews.map_or_default(|at| format!(", renewal due {}", rfc3339(at)));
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
    if is_lost(now) {
        let _ = writeln!(out, "  {}: {}", fix_label(), fix_for_lost_server());
    }

    if let Some(failure) = &now.failure {
        let _ = writeln!(out, "  failed {} ago: {}", span(failure.ago_ms), failure.error);
        if !failure.advice.fix.is_empty() {
            let advice = &failure.advice;
            let _ = writeln!(out, "  {}: {}\n  runbook: {}", fix_label(), advice.fix, advice.runbook);
        }
    }
}

/// Appends a paragraph on one attempt, with its steps and what the helper and failed steps have printed.
fn write_attempt(out: &mut String, explained: &ExplainedAttempt, report: &HostReport) {
    let attempt = &explained.record;
    let _ = writeln!(
        out,
        "\nattempt {} (cycle {}) at {}: {} after {}",
        attempt.attempt,
        attempt.attempt_id,
        rfc3339(attempt.began_ms.div_euclid(1000)),
        attempt.ending.name().replace('_', " "),
        span(attempt.took_ms)
    );

    if report.came_back_before(attempt) {
        out.push_str("  the server returned to provisioning mode after the previous attempt\n");
    }
    if let Some(error) = &attempt.error {
        // The error of this step says by itself whether the rules or a helper have failed.
        let cause = attempt.cause.as_ref().filter(|cause| *cause != Step::Helper.name());
        let cause = cause.map_or_default(|cause| format!("{cause}: "));
        let _ = writeln!(out, "  {cause}{error}");
    }

    if !attempt.steps.is_empty() {
        let mut table = table(&["step", "tries", "took", "error"]);
        for step in &attempt.steps {
            let error = if step.error.is_some() && step.error == attempt.error {
                "as above".to_owned()
            } else {
                step.error.clone().unwrap_or_default()
            };
            table.add_row([
                shown_cause(&step.step, report.has_rules).to_owned(),
                step.tries.to_string(),
                span(step.took_ms),
                error,
            ]);
        }
        let _ = writeln!(out, "{}", fit_to_terminal(table, usize::MAX));
    }

    if let Some(helper) = &attempt.helper {
        let who = shown_cause(Step::Helper.name(), report.has_rules);
        let _ = writeln!(out, "  {who}: {} after {}", helper.ending, span(helper.took_ms));
        for line in &helper.stderr {
            let _ = writeln!(out, "  | {line}");
        }
    }
    for failed in &explained.failed_steps {
        let _ = writeln!(out, "  {}: failed", failed.step);
        for line in failed.lines() {
            let _ = writeln!(out, "  | {line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_says_when_or_that_it_cannot() {
        for (renews, problem, expected) in [
            (Some(1_000 + 3 * 3_600 + 4 * 60), None, "in 3 h 4 min"),
            (Some(1_000), None, "due"),
            (Some(500), None, "due"),
            (Some(9_000), Some("the rules fail"), "blocked"),
            (None, Some("the rules fail"), ""),
        ] {
            let problem = problem.map(str::to_owned);
            let credential = CredentialView { issued: 0, expires: 90_000, renews, stranded: false, problem };
            assert_eq!(renewal_due(&credential, 1_000), expected);
        }
    }
}
