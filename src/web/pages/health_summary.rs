//! Renders the banner at the top of every page, and the table of what needs attention.
//!
//! The banner shows the health summary, whose problems are sorted with the root cause first. A problem that is only a
//! note is never a root cause.

use maud::{Html, html};
use quartermaster_actors::model::{FailureReason, shown_cause};
use quartermaster_actors::scheduler::Problem;
use quartermaster_common::cli::screen::Mark;
use quartermaster_common::page::{Text, count, in_url, span};

use super::manual::{fix, with_code};
use super::overview::{PageData, host_link, upper_first};
use crate::api::{HealthProblem, HealthSummary, InstanceReports, ProblemKind, ProblemLevel};

pub(super) fn health_summary(data: &PageData) -> HealthSummary {
    // The overview, which lists the problems, is an earlier one if it didn't arrive in time. So the counts
    // are taken from the status.
    let mut overview = data.overview.clone();
    overview.counts = data.status.fleet.counts;

    HealthSummary::new(InstanceReports {
        instances: data.others.iter().chain([&data.status]).collect(),
        overview: &overview,
        silent: Vec::new(),
        // If all instances were asked, a missing one is a problem. That doesn't hold for an older overview, which may
        // be from before the instance joined.
        asked_all: data.asked_all && data.overview_is_fresh,
    })
}

/// The health summary with its root cause. All other messages are folded.
pub(super) fn banner(data: &PageData, admin: bool) -> Html {
    let health_summary = health_summary(data);
    // A stale overview can't show that the fleet is healthy.
    let mark = if data.overview_is_fresh {
        health_summary.mark()
    } else {
        health_summary.mark().min(Mark::Unproven)
    };
    let class = match mark {
        Mark::Good => "good",
        Mark::Unproven => "warn",
        Mark::Bad => "bad",
    };

    let HealthSummary { headline, mut problems, advice, .. } = health_summary;
    problems.retain(|problem| !problem.is_repetition);
    let mut problems = problems.iter().peekable();
    let root = problems.next_if(|problem| problem.level != ProblemLevel::Note);
    let more = problems.len() + advice.len();

    html! {
        div.verdict.(class) {
            p.headline { (mark.sign()) " " (with_code(&upper_first(&headline))) }
            @if let Some(root) = root {
                // Only the page of the fleet shows the cause, and only the others show the link.
                div.root { (root_cause(root, &headline, data, admin)) }
                p.elsewhere { a href="/" { "See how to fix this" } }
            }
            @if data.overview.shutdowns.hosts > 0 {
                p { a href="/hosts?cause=shut_down" { "See the servers that were shut down" } }
            }
            @if !data.overview_is_fresh {
                p {
                    strong { "Stale data:" }
                    " current data is not available, so the problems shown may have changed"
                }
            }
        }
        @if more > 0 {
            details.more data-key="more" {
                summary { (count(more)) @if more == 1 { " more message" } @else { " more messages" } }
                @for problem in problems {
                    @if problem.kind == ProblemKind::Warning {
                        p { strong { "Warning:" } " " (with_code(&problem.text)) }
                    } @else {
                        p { (with_code(&problem.text)) ". Fix: " (fix(&problem.fix)) }
                    }
                }
                @for advice in &advice { p { strong { "Warning:" } " " (with_code(advice)) } }
            }
        }
    }
}

fn root_cause(root: &HealthProblem, headline: &str, data: &PageData, admin: bool) -> Html {
    // The table of failures has their example and their fix.
    if root.kind == ProblemKind::Failing && !data.overview.problems.is_empty() {
        return Html::default();
    }

    let is_pause = root.kind == ProblemKind::Paused;
    // After an automatic pause, these are the latest servers that did not come back from their restart.
    // The button only resumes this instance, so it is not offered for the pause of another one.
    let not_serving = &data.status.tracker.not_serving;
    let more = root.beyond(headline);
    html! {
        @if !more.is_empty() { p { (with_code(&more)) } }
        @if is_pause && !not_serving.is_empty() {
            p { "Out of service:" @for host in not_serving { " " (host_link(host)) } }
        }
        @if admin && is_pause && data.status.run_state.paused.is_some() {
            p { button.primary name="do" value="resume" { "Resume" } }
        } @else {
            p { "Fix: " (fix(&root.fix)) }
        }
    }
}

/// A link to the runbook's section about a reason.
pub(super) fn runbook(reason: &str) -> Html {
    html! { a href={ "/runbook#" (in_url(reason)) } { "Runbook" span.unseen { " for " (Text(reason)) } } }
}

/// Unconfirmed servers get no button, because a retry only reaches servers in provisioning mode.
fn retry_button(problem: &Problem, admin: bool) -> Html {
    let reason = &problem.advice.reason;
    html! {
        @if admin && reason != FailureReason::Unconfirmed.name() {
            button.small name="cause" value=(Text(reason)) {
                "Retry all (" (count(problem.hosts)) ")" span.unseen { " with cause " (Text(reason)) }
            }
        }
    }
}

/// What replaces an empty table of failures. The table only covers provisioning attempts, so it must not contradict
/// a health summary that reports another problem.
fn without_failures(data: &PageData) -> &'static str {
    if !data.overview_is_fresh {
        "The current failures are not known."
    } else if health_summary(data).is_bad {
        "This section lists only failed provisioning attempts. The current problem is shown at the top of the page."
    } else {
        "No server is failing."
    }
}

/// Users who can make changes get buttons; the page adds the form around them.
pub(super) fn problems(data: &PageData, admin: bool) -> Html {
    let overview = &data.overview;
    let problems = &overview.problems;
    if problems.is_empty() {
        return html! { p.calm { (without_failures(data)) } };
    }

    html! {
        table.failures {
            (super::table_head(&["Cause", "Servers", "First failure", "Example", "Fix"]))
            tbody { @for problem in problems {
                @let advice = &problem.advice;
                tr data-key=(Text(&advice.reason)) {
                    th scope="row" { span.cause { (Text(shown_cause(&advice.reason, overview.has_rules))) } }
                    td.many { (count(problem.hosts)) }
                    td.time { (span(problem.since_ms / 1000)) " ago" }
                    td.why { (host_link(problem.example.as_str())) div { (with_code(&advice.detail)) } }
                    td.why.fix {
                        (fix(&advice.fix))
                        div.actions {
                            a href={ "/hosts?cause=" (in_url(&advice.reason)) } {
                                "See all" span.unseen { " with cause " (Text(&advice.reason)) }
                            }
                            " " (runbook(&advice.reason)) " " (retry_button(problem, admin))
                        }
                    }
                }
            } }
        }
    }
}
