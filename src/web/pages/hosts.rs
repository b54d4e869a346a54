//! Renders the list of hosts (`/hosts`), and one host with its history (`/hosts/NAME`).
//!
//! Each page has a fixed frame with its forms, and parts, which are sent again when they change. By its
//! `data-key`, the page's script keeps a `details` element open or closed across such updates.
//!
//! The history lists the attempts to provision the host; `cycle` numbers all attempts of an instance.

use std::collections::BTreeMap;

use maud::Markup;
use maud::html;
use quartermaster_actors::fleet::FailureView;
use quartermaster_actors::internal::{FleetOverview, HostQuery, HostView, shown_cause};
use quartermaster_actors::journal::{AttemptRecord, HelperRecord, ServerDetails};
use quartermaster_actors::model::{AttemptResult, HostState};
use quartermaster_runtime::page::{Text, clock, count, in_url, remedy, short_span, span, with_code};

use super::chart::share_of_bar;
use super::overview::{Part, facts, host_link, state_label};
use super::verdict::runbook;
use super::{buttons, csrf, part, retry_all, table_head};
use crate::operate::{ButtonPlace, HostReport, HostsReport};
use crate::web::access::Visitor;
use crate::web::sessions::LoginSession;

/// The page with its filters. `overview` contains the causes to choose from.
pub(in crate::web) fn hosts(
    search: &HostQuery,
    overview: &FleetOverview,
    parts: &[Part],
    visitor: &Visitor,
) -> Markup {
    let states = HostState::ALL.map(|state| (state.name(), state_label(state)));
    let state = search.state.map_or("", HostState::name);
    let cause = search.cause.as_deref().unwrap_or_default();
    let text = search.text.as_deref().unwrap_or_default();

    // The chosen cause stays in the list, even if no server has it any more.
    let reasons = overview.problems.iter().map(|problem| &*problem.advice.reason);
    let mut causes: Vec<_> =
        reasons.map(|reason| (reason, shown_cause(reason, overview.has_rules))).collect();
    if overview.shutdowns.hosts > 0 {
        causes.push((AttemptResult::ShutDown.name(), "shut down"));
    }
    if !cause.is_empty() && !causes.iter().any(|(known, _)| *known == cause) {
        causes.push((cause, cause));
    }

    html! {
        h1 { "Servers" }
        form.filter action="/hosts" method="get" {
            label {
                "Part of the name "
                input id="text" type="search" name="q" value=(Text(text)) maxlength="255"
                    autocomplete="off" spellcheck="false" autocapitalize="none";
            }
            (choice("state", "State", &states, state))
            @if !causes.is_empty() { (choice("cause", "Cause of failure", &causes, cause)) }
            @if let Some(time) = &search.expires_within {
                (choice("expires", "Expires within", &[(time, time)], time))
            }
            button { "Show" }
        }
        @if let (Some(session), Some(cause)) = (visitor.admin(), &search.cause) {
            // A retry can't reach a server that was shut down.
            @if !search.selects_shutdowns() { (retry_all(session, cause)) }
        }
        section id="list" aria-label="Found" { (part(parts, "list")) }
    }
}

/// A drop-down list with an additional option for any value.
fn choice(name: &str, label: &str, values: &[(&str, &str)], chosen: &str) -> Markup {
    html! {
        label {
            (label) " "
            select name=(name) {
                option value="" { "any" }
                @for (value, text) in values {
                    option value=(Text(value)) selected[*value == chosen] { (Text(text)) }
                }
            }
        }
    }
}

/// The live part of the page: the list of hosts.
pub(in crate::web) fn list(search: &HostQuery, found: &HostsReport) -> Vec<Part> {
    let has_rules = found.has_rules;
    let found = &found.page;
    if found.hosts.is_empty() {
        return vec![("list", html! { p.calm { "No server fits. " a href="/hosts" { "Show all" } } })];
    }

    let first_page = first_page_url(search);
    let html = html! {
        p.found {
            @if found.is_approximate { "about " }
            b { (count(found.total)) } @if found.total == 1 { " server" } @else { " servers" }
        }
        table.hosts {
            (table_head(&["Server", "State", "For", "What", "Seen"]))
            tbody {
                @for host in &found.hosts {
                    tr {
                        th scope="row" { (host_link(host.identity.as_str())) }
                        td.state { span.dot.(host.state.name()) {} (state_label(host.state)) }
                        td.time { (span(host.in_state_ms / 1000)) }
                        td.why { (activity(host, has_rules)) }
                        td.time { (span(host.last_seen_ms / 1000)) " ago" }
                    }
                }
            }
        }
        p.paging {
            @if search.after.is_some() { a href=(first_page) { "First page" } " " }
            @if let Some(next) = &found.next {
                a rel="next" href={ (first_page) "&after=" (in_url(next.as_str())) } { "Next page" }
            }
        }
    };
    vec![("list", html)]
}

fn first_page_url(search: &HostQuery) -> String {
    let text = in_url(search.text.as_deref().unwrap_or_default());
    let state = in_url(search.state.map_or("", HostState::name));
    let cause = in_url(search.cause.as_deref().unwrap_or_default());
    let expires = match search.expires_within.as_deref() {
        Some(time) => format!("&expires={}", in_url(time)),
        None => String::new(),
    };

    format!("/hosts?q={text}&state={state}&cause={cause}{expires}")
}

/// Describes in one line what a host is doing. It is *stranded* if its credentials have expired, or if it has
/// not come back into service after a change.
pub(super) fn activity(host: &HostView, has_rules: bool) -> Markup {
    let has_text = host.step.is_some() || host.failure.is_some() || host.note.is_some();
    html! {
        @if let Some(step) = &host.step {
            code { (Text(shown_cause(step, has_rules))) } " for " (span(host.in_step_ms.unwrap_or_default() / 1000))
            @if let Some(tries) = host.step_tries.filter(|tries| *tries > 1) { ", try " (tries) }
            @if host.attempt > 1 { ", attempt " (host.attempt) }
        }
        @if let Some(failure) = &host.failure {
            @if host.step.is_some() { " · before: " }
            span.cause { (Text(shown_cause(&failure.advice.reason, has_rules))) } " " (with_code(&failure.advice.detail))
            " · " span.whole { "next try: " (next_try(host)) }
        }
        @if let Some(note) = &host.note { (Text(note)) }
        @if let Some(credential) = &host.credential {
            @if has_text { " · " }
            @if credential.stranded { span.cause { "stranded" } " " }
            "credentials valid until " (clock(credential.expires))
            @if let Some(problem) = &credential.problem { "; not renewed: " (Text(problem)) }
        }
    }
}

/// The page of one host. `done` is the message after a change.
pub(in crate::web) fn host(
    report: &HostReport,
    parts: &[Part],
    visitor: &Visitor,
    done: Option<&str>,
) -> Markup {
    html! {
        h1.host { (Text(&report.host)) }
        @if let Some(done) = done { p.notice.good role="status" { (Text(done)) } }
        div id="now" { (part(parts, "now")) }
        @if let (Some(session), Some(host)) = (visitor.admin(), &report.now) {
            (host_controls(report, host, session))
        }
        section aria-labelledby="history-title" {
            h2 id="history-title" { "History, newest first" }
            div id="history" { (part(parts, "history")) }
        }
    }
}

/// The form with the buttons that apply to a host in its current state.
fn host_controls(report: &HostReport, host: &HostView, session: &LoginSession) -> Markup {
    // `host.machine` is only set on sites that bind each name to the host key of one machine. A pending
    // machine can't be accepted if the name has an owner and it has shown no key, as an impostor would.
    let is_pending = host.accept_command().is_some();
    let is_here = |place| match place {
        ButtonPlace::Host { .. } => true,
        ButtonPlace::NotServing { .. } => host.state != HostState::Serving,
        ButtonPlace::Pending { .. } => is_pending,
        ButtonPlace::Bound { .. } => host.machine.is_some(),
        ButtonPlace::Running | ButtonPlace::Paused | ButtonPlace::Invitations => false,
    };

    html! {
        form.controls action="/change" method="post" {
            (csrf(session))
            @if is_pending { (accept_inputs(host, report.removed)) }
            @if host.machine.is_some() { (super::removed::revoke_choice()) }
            (buttons(is_here, Some(&report.host)))
        }
    }
}

/// The inputs for accepting a pending machine. They have the key that the page showed when it was loaded, so
/// that the operator doesn't accept another machine that is pending by now.
fn accept_inputs(host: &HostView, may_be_removed: bool) -> Markup {
    let pending_key = host.machine.as_ref().and_then(|machine| machine.pending_key.as_ref());

    html! {
        @if let Some(key) = pending_key {
            input type="hidden" name="accept.key" value=(Text(key));
            p { "Accept gives the name to the machine " code { (Text(key)) } "." }
        } @else {
            input type="hidden" name="field.without_key" value="true";
            p { "Accept gives the name to the next machine that claims it within an hour." }
        }
        @if may_be_removed {
            p.notice.bad { "This may be a machine that was removed. Accept lets it back in." }
        }
        label { "Labels " input name="field.labels" placeholder="unchanged" spellcheck="false"; }
    }
}

/// The live parts of the page: the current state and the history.
pub(in crate::web) fn host_parts(report: &HostReport) -> Vec<Part> {
    // Usually the newest attempt already shows the error.
    let error = report.now.as_ref().and_then(|host| host.failure.as_ref()).map(|failure| &failure.error);
    let is_in_history = error == report.history.last().and_then(|newest| newest.error.as_ref());

    let report = &report.clone().without_repeats();
    let newest = report.history.last();
    let now = html! {
        @if let Some(host) = &report.now { (current_state(host, report, is_in_history)) }
        @else { p.calm { "This server is not in the fleet now; this is its history." } }
        @if let Some(rehearsal) = &report.rehearsal { (super::outdated::of_host(rehearsal, &report.host)) }
        @if !report.conditions.is_empty() { (super::outdated::conditions(report)) }
        @if let Some(protection) = &report.protection { p { "If a renewal fails: " (Text(protection)) "." } }
        @if let Some(known) = &report.details { (details(known)) }
    };

    // Expand the last finished attempt as well as the running one, because it explains why there is another.
    let is_open = |attempt: &AttemptRecord| newest.is_none_or(|newest| attempt.cycle >= newest.cycle);
    let history = html! {
        @for attempt in report.running.iter().chain(report.history.iter().rev()) {
            (one_attempt(attempt, is_open(attempt), report))
        }
        @if report.running.is_none() && newest.is_none() { p.calm { "No attempt yet." } }
    };

    vec![("now", now), ("history", history)]
}

fn current_state(host: &HostView, report: &HostReport, is_in_history: bool) -> Markup {
    let details = report.details.as_ref();
    let has_rules = report.has_rules;
    let is_planned = host.retry_in_ms.is_some() || host.failure.is_some();
    let facts = facts(&[
        ("Choria", details.map_or_else(|| "not known".to_owned(), |details| details.version.clone())),
        (
            "credentials issued",
            host.credential.as_ref().map_or_else(|| "–".to_owned(), |credential| clock(credential.issued)),
        ),
        ("failures in a row", host.failures.to_string()),
        ("next try", if is_planned { next_try(host) } else { "–".to_owned() }),
        ("time in the queue", span(host.waited_ms / 1000)),
        ("first seen", format!("{} ago", span(host.first_seen_ms / 1000))),
        ("last seen", format!("{} ago", span(host.last_seen_ms / 1000))),
    ]);

    html! {
        p.now {
            span.dot.(host.state.name()) {} b { (state_label(host.state)) }
            " for " (span(host.in_state_ms / 1000)) " "
            span.doing { (activity(&HostView { failure: None, ..host.clone() }, has_rules)) }
        }
        @if let Some(FailureView { advice, .. }) = &host.failure {
            p.why { span.cause { (Text(shown_cause(&advice.reason, has_rules))) } " " (with_code(&advice.detail)) }
            p.why { "What to do: " (remedy(&advice.remedy)) " · " (runbook(&advice.reason)) }
        }
        (facts)
        @if let Some(machine) = &host.machine { (super::admission::machine(machine)) }
        @if let Some(failure) = host.failure.as_ref().filter(|_| !is_in_history) {
            section.last-failure aria-label="Last failure" {
                p.when { "Failed " (span(failure.ago_ms / 1000)) " ago" }
                div.why { span.cause { (Text(shown_cause(&failure.cause, has_rules))) } " " (reason(failure, "now", has_rules)) }
            }
        }
    }
}

fn one_attempt(attempt: &AttemptRecord, open: bool, report: &HostReport) -> Markup {
    let came_back = report.came_back_before(attempt);
    let has_rules = report.has_rules;
    let AttemptRecord { cycle, ending, .. } = attempt;
    let cause = attempt.cause.as_deref().unwrap_or_default();
    let error = attempt.error.as_deref().unwrap_or_default();

    html! {
        details.attempt data-key=(cycle) open[open] {
            summary {
                "Attempt " (attempt.attempt) " "
                span.badge.small.(ending.colour()) { (ending.name().replace('_', " ")) } " "
                span.when {
                    (clock(attempt.began_ms.div_euclid(1000))) " · " (short_span(attempt.took_ms))
                    " · cycle " (cycle)
                    @if came_back { " · after it came back to provisioning mode" }
                }
            }
            @if !cause.is_empty() || !error.is_empty() {
                p.why { span.cause { (Text(shown_cause(cause, has_rules))) } " " (Text(error)) }
            }
            @if !attempt.steps.is_empty() { (steps(attempt, has_rules)) }
            @if let Some(helper) = &attempt.helper {
                (helper_output(helper, &cycle.to_string(), error, open, has_rules))
            }
        }
    }
}

fn steps(attempt: &AttemptRecord, has_rules: bool) -> Markup {
    html! {
        table.steps {
            thead { tr {
                th scope="col" { "Step" } th scope="col" { "Took" } th scope="col" class="share" { "Share" }
                th scope="col" { "Tries" } th scope="col" { "Error" }
            } }
            tbody {
                @for step in &attempt.steps {
                    tr {
                        th scope="row" { code { (Text(shown_cause(&step.step, has_rules))) } }
                        td.time { (short_span(step.took_ms)) }
                        td.share { (share_of_bar(step.took_ms, attempt.took_ms)) }
                        td.tries { (step.tries) }
                        td.why {
                            @if let Some(error) = &step.error {
                                @if step.error == attempt.error { "as above" } @else { (Text(error)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Version and facts, and what the server was sent.
fn details(details: &ServerDetails) -> Markup {
    html! {
        @if let Some(at) = details.sent_at {
            details.attempt data-key="sent" {
                summary { "What was sent " span.when { (clock(at)) } }
                (value_table(&details.sent))
            }
        }
        details.attempt data-key="facts" {
            summary { "Facts " span.when { (clock(details.at)) " · " (count(details.facts.len())) } }
            (value_table(&details.facts))
            @if details.more_facts > 0 { p.calm { (count(details.more_facts)) " more are not kept." } }
        }
    }
}

fn value_table(values: &BTreeMap<String, String>) -> Markup {
    html! {
        table.pairs {
            tbody {
                @for (name, value) in values {
                    tr { th scope="row" { (Text(name)) } td.why { (Text(value)) } }
                }
            }
        }
    }
}

/// Describes when a host is retried.
pub(super) fn next_try(host: &HostView) -> String {
    match (host.state, host.retry_in_ms) {
        (HostState::Failed, _) => "given up".to_owned(),
        (_, Some(0)) => "now".to_owned(),
        (_, Some(wait)) => format!("in {}", span(wait.div_ceil(1000))),
        (HostState::Provisioning, None) => "under way".to_owned(),
        (HostState::Waiting, None) => "in the queue".to_owned(),
        (_, None) => "not planned".to_owned(),
    }
}

/// The error and the helper's output, of which only the last line is shown until it is expanded.
pub(super) fn reason(failure: &FailureView, key: &str, has_rules: bool) -> Markup {
    html! {
        (Text(&failure.error))
        @if let Some(helper) = &failure.helper { (helper_output(helper, key, &failure.error, false, has_rules)) }
    }
}

/// How a helper run ended, with its output. The summary shows the last line unless `error` contains it.
pub(super) fn helper_output(
    helper: &HelperRecord,
    key: &str,
    error: &str,
    open: bool,
    has_rules: bool,
) -> Markup {
    let HelperRecord { ending, took_ms, stderr, .. } = helper;
    let ending =
        html! { (shown_cause("helper", has_rules)) " " (Text(ending)) " after " (short_span(*took_ms)) };
    let Some(last) = stderr.last() else {
        return html! { p.said { (ending) @if !has_rules { ", silent on stderr" } } };
    };

    html! {
        details data-key={ "said-" (Text(key)) } open[open] {
            summary {
                (ending)
                @if error.contains(last.as_str()) {
                    ", " (stderr.len()) @if stderr.len() == 1 { " line" } @else { " lines" } " on stderr"
                } @else {
                    " " code.last { (Text(last)) }
                }
            }
            pre { @for line in stderr { (Text(line)) "\n" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_proto::choria::Identity;
    use serde_json::json;

    use super::*;

    #[test]
    fn error_of_a_put_back_is_shown_once() {
        let line = "KeyError: the inventory has no such machine";
        let error = format!("the helper failed: it exited; last line on standard error: {line}");
        let problem = format!("it was put back without being renewed: {error}");

        let mut now = json!(HostView::new(Identity::parse("web1").unwrap(), HostState::Serving));
        now["note"] = json!(problem);
        now["credential"] = json!({"issued": 0, "expires": 1, "stranded": false, "problem": problem});
        let attempt = json!({
            "attempt": 1, "cycle": 1, "began_ms": 0, "took_ms": 1, "ending": "failed", "error": error, "steps": [],
            "helper": {"ending": "exited", "took_ms": 1, "stderr": [line]},
        });
        let report = json!({
            "instance": "p1", "host": "web1", "now": now, "history": [attempt, attempt],
            "rehearsal": {"result": "would_fail", "reason": "put_back", "detail": problem, "changes": []},
        });

        let parts = host_parts(&serde_json::from_value(report).unwrap());
        let page: String = parts.into_iter().map(|(_, part)| part.into_string()).collect();
        assert_eq!(page.matches(line).count(), 1, "{page}");
    }
}
