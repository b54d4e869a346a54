//! Renders one host (`/hosts/NAME`): its problems, conditions and buttons, then its details and its history.
//!
//! The page has a fixed frame with its forms, and parts, which are sent again when they change. By its
//! `data-key`, the page's script keeps a `details` element open or closed across such updates.

use std::collections::BTreeMap;

use maud::{Html, html};
use quartermaster_actors::journal::{AttemptRecord, ExplainedAttempt, HelperRecord, ServerDetails};
use quartermaster_actors::model::{HostState, shown_cause};
use quartermaster_actors::scheduler::HostView;
use quartermaster_common::page::{Text, clock, count, short_span, span};
use quartermaster_common::text::counted;

use super::actions::{buttons_where, form, host_button, live_form, reason_field};
use super::chart::share_of_bar;
use super::draft::Draft;
use super::manual::{with_code, with_links};
use super::marks::ServerMarks;
use super::overview::{Part, facts, state_label};
use super::part;
use super::problems::{Problems, fixes, renewal};
use crate::api::{Button, ButtonPlace, HostReport};
use crate::web::access::Visitor;
use crate::web::feedback::Feedback;
use crate::web::sessions::LoginSession;

/// The step that is under way, if there is one.
pub(super) fn running_step(host: &HostView, has_rules: bool) -> Html {
    html! {
        @if let Some(step) = &host.step {
            code { (Text(shown_cause(step, has_rules))) } " for " (span(host.in_step_ms.unwrap_or_default() / 1000))
            @if let Some(tries) = host.step_tries.filter(|tries| *tries > 1) { ", try " (tries) }
            @if host.attempt > 1 { ", attempt " (host.attempt) }
        }
    }
}

/// The page of one host.
pub(in crate::web) fn host(
    report: &HostReport,
    parts: &[Part],
    visitor: &Visitor,
    feedback: &mut Feedback,
) -> Html {
    html! {
        h1.host { (Text(&report.host)) }
        div id="now" { (part(parts, "now")) }
        @if let (Some(session), Some(host)) = (visitor.admin(), &report.now) {
            (host_controls(report, host, parts, session, feedback))
        }
        section aria-labelledby="details-title" {
            h2 id="details-title" { "Details" }
            div id="details" { (part(parts, "details")) }
        }
        section aria-labelledby="history-title" {
            h2 id="history-title" { "History, newest first" }
            div id="history" { (part(parts, "history")) }
        }
    }
}

/// The forms of a host's actions. Those for admission are not updated, so that nothing changes while the operator
/// fills them in.
fn host_controls(
    report: &HostReport,
    host: &HostView,
    parts: &[Part],
    session: &LoginSession,
    feedback: &mut Feedback,
) -> Html {
    let fixed_forms = |is_here: fn(ButtonPlace) -> bool, inputs: Html| {
        html! {
            @for (operation, button) in buttons_where(is_here) {
                (form(session, &html! { (inputs) (host_button(operation, button, &report.host)) }))
            }
        }
    };

    html! {
        // A pending machine can't be accepted if the name has an owner and it has shown no key, as an impostor would.
        @if host.accept_command().is_some() {
            @let inputs = accept_inputs(host, report.removed, &Draft::take(feedback, "accept"));
            div.controls {
                (fixed_forms(|place| matches!(place, ButtonPlace::Pending { .. }), inputs))
            }
        }
        div.controls {
            @for (operation, button) in buttons_where(depends_on_state) {
                @let is_available = is_available(button, host);
                @let draft = if is_available { Draft::take(feedback, operation) } else { Draft::default() };
                (live_form(session, operation, parts, &draft, |draft| state_inputs(operation, button, host, draft)))
            }
            (fixed_forms(|place| matches!(place, ButtonPlace::Host { .. }), Html::default()))
            // `host.machine` is only set in deployments that bind each name to the host key of one machine.
            @if host.machine.is_some() {
                (fixed_forms(|place| matches!(place, ButtonPlace::Bound { .. }), super::removed::revoke_choice(&Draft::default())))
            }
        }
    }
}

const fn depends_on_state(place: ButtonPlace) -> bool {
    matches!(place, ButtonPlace::NotServing { .. } | ButtonPlace::InService { .. })
}

/// A part for each action that depends on the state of a host. It is empty unless the action is available.
fn state_buttons(host: Option<&HostView>) -> impl Iterator<Item = Part> {
    buttons_where(depends_on_state).map(move |(operation, button)| {
        let host = host.filter(|host| is_available(button, host));
        (operation, host.map_or_default(|host| state_inputs(operation, button, host, &Draft::default())))
    })
}

const fn is_available(button: Button, host: &HostView) -> bool {
    match button.place {
        ButtonPlace::InService { .. } => matches!(host.state, HostState::Serving | HostState::Absent),
        _ => !matches!(host.state, HostState::Serving),
    }
}

fn state_inputs(operation: &str, button: Button, host: &HostView, draft: &Draft) -> Html {
    html! {
        // Reprovisioning asks for the reason on its confirmation page.
        @if !matches!(button.place, ButtonPlace::InService { .. }) { (reason_field(draft, "optional")) }
        (host_button(operation, button, host.identity.as_str()))
    }
}

/// The inputs for accepting a pending machine. They have the key that the page showed when it was loaded, so
/// that the operator doesn't accept another machine that is pending by now.
fn accept_inputs(host: &HostView, may_be_removed: bool, draft: &Draft) -> Html {
    let pending_key = host.machine.as_ref().and_then(|machine| machine.pending_key.as_ref());

    html! {
        (draft.error())
        @if let Some(key) = pending_key {
            input type="hidden" name="accept.key" value=(Text(key));
            p { "Accepting assigns this name to the machine with the host key " code { (Text(key)) } "." }
        } @else {
            input type="hidden" name="field.without_key" value="true";
            p { "Accepting assigns this name to the next machine that claims it within an hour." }
        }
        @if may_be_removed {
            p.notice.bad { "This machine may have been removed earlier. Accepting it readmits it." }
        }
        (draft.labels("unchanged"))
    }
}

/// The live parts of the page. With `admin`, some of them have buttons.
pub(in crate::web) fn host_parts(report: &HostReport, admin: bool) -> Vec<Part> {
    let host = report.now.as_ref();
    let problems = Problems::of(report);
    let now = html! {
        @if let Some(host) = host {
            (state_line(host, ServerMarks::of(host, report.preflight.as_ref()), report.has_rules))
        } @else {
            p.calm { "This server is no longer in the fleet. Only its history is shown." }
        }
        @if let Some(request) = &report.waiting_request {
            p.notice.warn id="request" {
                "A reprovision request has been waiting since " span.whole { (clock(request.requested)) } ": "
                (with_code(&request.reason))
            }
        }
        (problems.section(&last_failure(report, &problems)))
        (renewal(report, &problems))
        (fixes(report))
    };
    let known = html! {
        @if let Some(host) = host { (figures(host, report.details.as_ref())) }
        @if let Some(reported) = &report.details { (details(reported)) }
        @if host.is_none() && report.details.is_none() { p.calm { "No details are known." } }
    };

    let mut parts = vec![("now", now), ("details", known), ("history", history(report))];
    if admin {
        parts.extend(state_buttons(host));
    }
    parts
}

fn state_line(host: &HostView, marks: ServerMarks, has_rules: bool) -> Html {
    let is_stranded = host.credential.as_ref().is_some_and(|credential| credential.stranded);
    html! {
        p.now {
            (marks.dot()) b { (state_label(host.state)) }
            " for " (span(host.in_state_ms / 1000)) (marks.badges()) " "
            @if is_stranded { span.cause { "out of service" } " " }
            span.doing { (running_step(host, has_rules)) }
            @if host.failure.is_some() && host.step.is_none() { span.doing { "next attempt: " (next_try(host)) } }
        }
    }
}

/// The error and the helper's output, unless the newest attempt of the history has them.
fn last_failure(report: &HostReport, problems: &Problems) -> Html {
    let newest = report.history.last().and_then(|newest| newest.record.error.as_ref());
    let failure = report.now.as_ref().and_then(|host| host.failure.as_ref());
    let Some(failure) = failure.filter(|failure| Some(&failure.error) != newest) else {
        return Html::default();
    };

    html! {
        p.when.why {
            "Failed " (span(failure.ago_ms / 1000)) " ago"
            @if !problems.has(&failure.error) { ": " (with_code(&failure.error)) }
        }
        @if let Some(helper) = &failure.helper {
            (helper_output(helper, "now", &failure.error, false, report.has_rules))
        }
    }
}

fn figures(host: &HostView, details: Option<&ServerDetails>) -> Html {
    let credential = host.credential.as_ref();
    let all = [
        (
            "Choria version",
            Some(details.map_or_else(|| "unknown".to_owned(), |details| details.version.clone())),
        ),
        ("network", host.network.clone()),
        ("credentials issued", Some(credential.map_or_else(|| "–".to_owned(), |known| clock(known.issued)))),
        ("renewal due", credential.and_then(|known| known.renews).map(clock)),
        ("valid until", credential.map(|known| clock(known.expires))),
        ("consecutive failures", Some(host.failures.to_string())),
        ("time in the queue", Some(span(host.waited_ms / 1000))),
        ("next attempt", host.retry_in_ms.filter(|_| host.failure.is_none()).map(|_| next_try(host))),
        ("first seen", Some(format!("{} ago", span(host.first_seen_ms / 1000)))),
        ("last seen", Some(format!("{} ago", span(host.last_seen_ms / 1000)))),
    ];
    let known: Vec<_> = all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();

    html! {
        (facts(&known))
        @if let Some(machine) = &host.machine { (super::admission::machine(machine)) }
    }
}

fn history(report: &HostReport) -> Html {
    let report = &report.clone().without_repeats();
    let newest = report.history.last();
    // Expand the last finished attempt as well as the running one, because it explains why there is another.
    let is_open =
        |attempt: &AttemptRecord| newest.is_none_or(|newest| attempt.attempt_id >= newest.record.attempt_id);

    html! {
        @for attempt in report.running.iter().chain(report.history.iter().rev()) {
            (one_attempt(attempt, is_open(&attempt.record), report))
        }
        @if report.running.is_none() && newest.is_none() { p.calm { "No provisioning attempts yet." } }
    }
}

fn one_attempt(explained: &ExplainedAttempt, open: bool, report: &HostReport) -> Html {
    let attempt = &explained.record;
    let came_back = report.came_back_before(attempt);
    let has_rules = report.has_rules;
    let AttemptRecord { attempt_id, ending, .. } = attempt;
    let cause = attempt.cause.as_deref().unwrap_or_default();
    let error = attempt.error.as_deref().unwrap_or_default();

    html! {
        details.attempt data-key=(attempt_id) open[open] {
            summary {
                "Attempt " (attempt.attempt) " "
                span.badge.small.(ending.colour()) { (ending.name().replace('_', " ")) } " "
                span.when {
                    (clock(attempt.began_ms.div_euclid(1000))) " · " (short_span(attempt.took_ms))
                    " · attempt ID " (attempt_id)
                    @if came_back { " · after the server returned to provisioning mode" }
                }
            }
            @if !cause.is_empty() || !error.is_empty() {
                p.why { span.cause { (Text(shown_cause(cause, has_rules))) } " " (with_code(error)) }
            }
            @if !attempt.steps.is_empty() { (steps(attempt, has_rules)) }
            @if let Some(helper) = &attempt.helper {
                (helper_output(helper, &attempt_id.to_string(), error, open, has_rules))
            }
            @for failed in &explained.failed_steps {
                details data-key={ "said-" (attempt_id) "-" (Text(&failed.step)) } open[open] {
                    summary { code { (Text(&failed.step)) } " failed" }
                    pre { @for line in failed.lines() { (Text(line)) "\n" } }
                }
            }
        }
    }
}

fn steps(attempt: &AttemptRecord, has_rules: bool) -> Html {
    html! {
        table.steps {
            thead { tr {
                th scope="col" { "Step" } th scope="col" { "Duration" } th scope="col" class="share" { "Share of time" }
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
                                @if step.error == attempt.error { "same as the attempt's error" } @else { (with_links(error)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Version and facts, and what the server was sent.
fn details(details: &ServerDetails) -> Html {
    html! {
        @if let Some(at) = details.sent_at {
            details.attempt data-key="sent" {
                summary { "Configuration sent to the server " span.when { (clock(at)) } }
                (value_table(&details.sent))
            }
        }
        details.attempt data-key="facts" {
            summary { "Facts " span.when { (clock(details.at)) " · " (count(details.facts.len())) } }
            (value_table(&details.facts))
            @if details.more_facts > 0 { p.calm { (count(details.more_facts)) " more facts were not stored." } }
        }
    }
}

fn value_table(values: &BTreeMap<String, String>) -> Html {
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
        (HostState::Failed, _) => "none (retries exhausted)".to_owned(),
        (_, Some(0)) => "now".to_owned(),
        (_, Some(wait)) => format!("in {}", span(wait.div_ceil(1000))),
        (HostState::Provisioning, None) => "in progress".to_owned(),
        (HostState::Waiting, None) => "in the queue".to_owned(),
        (_, None) => "not scheduled".to_owned(),
    }
}

/// How a helper run ended, with its output. The summary shows the last line unless `error` contains it.
fn helper_output(helper: &HelperRecord, key: &str, error: &str, open: bool, has_rules: bool) -> Html {
    let HelperRecord { ending, took_ms, stderr, .. } = helper;
    let ending =
        html! { (shown_cause("helper", has_rules)) " " (Text(ending)) " after " (short_span(*took_ms)) };
    let Some(last) = stderr.last() else {
        return html! { p.said { (ending) @if !has_rules { ", no output on stderr" } } };
    };

    html! {
        details data-key={ "said-" (Text(key)) } open[open] {
            summary {
                (ending)
                @if error.contains(last.as_str()) {
                    ", " (counted(stderr.len(), "line", "lines")) " on stderr"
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
    fn error_of_a_rollback_is_shown_once() {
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

        let page = page_of(report);
        assert_eq!(page.matches(line).count(), 1, "{page}");
    }

    fn page_of(report: serde_json::Value) -> String {
        let parts = host_parts(&serde_json::from_value(report).unwrap(), true);
        parts.into_iter().map(|(_, part)| part.into_string()).collect()
    }

    #[test]
    fn problem_comes_once_before_conditions_and_action() {
        let problem = "web1 has no row";
        let mut now = json!(HostView::new(Identity::parse("web1").unwrap(), HostState::Serving));
        now["credential"] = json!({"issued": 0, "expires": 1, "stranded": false, "problem": problem});
        let page = page_of(json!({
            "instance": "p1", "host": "web1", "now": now, "history": [],
            "rehearsal": {
                "result": "would_fail", "reason": "would_defer", "detail": "NAME has no row", "name_at": [0],
                "changes": [],
            },
            "conditions": [
                {"kind": "obeys", "status": "true", "reason": "answered", "detail": "it has said so", "remedy": ""},
                {"kind": "decided", "status": "false", "reason": "would_defer", "detail": problem, "remedy": "x"},
            ],
        }));

        assert_eq!(page.matches("has no row").count(), 1, "{page}");
        assert_eq!(page.matches("Fix:").count(), 1, "{page}");
        let order =
            [problem, "it has said so", "Rules produce a configuration", "correct the rules", "Reprovision"];
        assert!(order.map(|words| page.find(words).unwrap()).is_sorted(), "{page}");
    }

    #[test]
    fn outdated_server_is_marked() {
        let page = page_of(json!({
            "instance": "p1", "host": "web1", "history": [],
            "now": HostView::new(Identity::parse("web1").unwrap(), HostState::Serving),
            "rehearsal": {"result": "differs", "detail": "", "changes": [{"name": "site", "from": "a", "to": "b"}]},
        }));

        let (state, _) = page.split_once("</p>").unwrap();
        assert!(state.contains("≠ outdated") && state.contains("dot outdated"), "{state}");
        assert!(!state.contains("blocked"), "{state}");
    }

    #[test]
    fn different_problems_are_all_shown() {
        let mut now = json!(HostView::new(Identity::parse("web1").unwrap(), HostState::Serving));
        now["note"] = json!("a note");
        now["credential"] = json!({"issued": 0, "expires": 1, "stranded": true, "problem": "an obstacle"});
        let page = page_of(json!({
            "instance": "p1", "host": "web1", "now": now, "history": [],
            "rehearsal": {"result": "unknown", "reason": "helper_decides", "detail": "a doubt", "changes": []},
        }));

        for words in ["a note", "an obstacle", "a doubt", "out of service"] {
            assert_eq!(page.matches(words).count(), 1, "{words}: {page}");
        }
    }
}
