//! Renders the outcome of a form, which the next page shows once.
//!
//! The rest of that page is kept up to date, so an outcome never describes the present. It says what happened, and
//! when.

use maud::{Html, html};
use quartermaster_actors::scheduler::RetriedHosts;
use quartermaster_common::page::{Text, clock, count};

use super::draft::mistake_notice;
use super::manual::with_code;
use crate::api::{ApiError, Button, ButtonPlace, ChangeReport, servers};
use crate::web::feedback::Feedback;
use crate::web::form::{RequestedChange, error_text};
use crate::web::retry::BulkRetry;

/// The notices, and a mistake that no form has taken.
pub(in crate::web) fn feedback(feedback: &Feedback) -> Html {
    html! {
        @for notice in &feedback.notices { (notice) }
        @if let Some(mistake) = &feedback.mistake { (mistake_notice(mistake)) }
    }
}

/// A success that needs no further attention. The page's script removes it after a while.
pub(super) fn receipt(what: &Html) -> Html {
    let now = quartermaster_common::clock::now().seconds();
    html! { p.notice.good.receipt role="status" { (what) " " span.whole { "(" (clock(now)) ")" } } }
}

pub(super) fn warning(text: Option<&str>) -> Html {
    html! { @if let Some(text) = text { p.notice.warn role="alert" { "Warning: " (with_code(text)) } } }
}

fn action(button: Button) -> Html {
    html! { b { (button.label.trim_end_matches('…')) } }
}

/// The outcome of a change that has succeeded.
pub(in crate::web) fn done(button: Button, report: &ChangeReport) -> Html {
    let sentence = match button.place {
        // What these do depends on the state that they find.
        ButtonPlace::Host { .. } | ButtonPlace::Paused if let Some(effect) = &report.effect => {
            Some(effect.as_str())
        }
        ButtonPlace::Host { done }
        | ButtonPlace::NotServing { done }
        | ButtonPlace::InService { done }
        | ButtonPlace::Pending { done }
        | ButtonPlace::Bound { done } => Some(done),
        _ if report.operation == "discover" => Some("A discovery was started."),
        // The page itself shows the effect of the others.
        ButtonPlace::Running | ButtonPlace::Paused | ButtonPlace::Invitations => None,
    };

    html! {
        @if !report.changed {
            p.notice.warn role="status" { (action(button)) " had nothing to do, so nothing was changed." }
        } @else if let Some(sentence) = sentence {
            (receipt(&with_code(sentence)))
        }
        (warning(report.warning.as_deref()))
        @if let Some(file) = report.invited.as_ref().and_then(|invited| invited.file.as_ref()) {
            p.notice.good role="status" {
                "Install this invitation (a join token) on the invited machines as /etc/choria/invitation.json. "
                "It is a secret, and will not be shown again."
            }
            pre id="invitation" { (Text(file)) }
        }
    }
}

pub(in crate::web) fn retried(done: &BulkRetry) -> Html {
    let RetriedHosts { hosts, undecided, unfinished } = done.retried;
    let not_waiting = done.matching.saturating_sub(hosts + undecided);

    html! {
        @if hosts > 0 {
            (receipt(&html! { "A retry was requested for " (servers(hosts)) "." }))
        }
        @if hosts == 0 || undecided > 0 || unfinished || not_waiting > 0 {
            p.notice.warn role="status" {
                @if hosts == 0 { "No server was retried. " }
                @if undecided > 0 {
                    "Skipped " (servers(undecided)) " that you must retry or forget by name, because changes on other systems were not undone. "
                }
                @if unfinished {
                    "The request did not reach all servers: try again."
                } @else if not_waiting > 0 {
                    "Skipped " (count(not_waiting)) " of the matching servers, because no retry was pending for them."
                }
            }
        }
        (warning(done.warning.as_deref()))
    }
}

/// The outcome of a change that has failed for another reason than its input.
pub(in crate::web) fn failed(change: &RequestedChange, error: &ApiError) -> Html {
    let why = match error {
        // The server may well have a record and a page.
        ApiError::UnknownHost { .. } if change.operation.name == "retry" => {
            "the server has not been seen in provisioning mode recently".to_owned()
        }
        error => error_text(error),
    };
    html! { p.notice.bad role="alert" { (action(change.button)) " failed: " (with_code(&why)) } }
}

/// Says that an action arrived after its session had ended.
pub(in crate::web) fn dropped(button: Button) -> Html {
    html! {
        p.notice.warn id="dropped" role="alert" {
            (action(button)) " was not carried out, because your session had ended. Nothing was changed."
        }
    }
}
