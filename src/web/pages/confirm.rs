//! Renders the confirmation page of a destructive action: what will happen, and the form that confirms it.

use maud::{Html, html};
use quartermaster_common::page::{Text, count};

use super::csrf;
use super::draft::Draft;
use super::manual::with_code;
use super::removed::names;
use crate::api::{SelectedHosts, servers};
use crate::web::confirm::Consequence;
use crate::web::form::{ChangeForm, RequestedChange};
use crate::web::sessions::LoginSession;

/// The page's form repeats the inputs of `form`, which has requested `change`.
pub(in crate::web) fn confirmation(
    consequence: &Consequence,
    change: &RequestedChange,
    form: &ChangeForm,
    session: &LoginSession,
    draft: &Draft,
) -> Html {
    let (action, subject) = action_and_subject(consequence);

    html! {
        @if consequence.is_empty() {
            h1 { (action) }
            p.notice.warn role="alert" { "Nothing matches, so nothing was changed." }
        } @else {
            h1 { (action) " " (subject) "?" }
            @if !form.value("confirmed").is_empty() && !draft.has_mistake() {
                p.notice.warn role="alert" {
                    "Nothing was changed, because the effect of this action has changed since you confirmed it. "
                    "Review it and confirm again."
                }
            }
            section id="consequence" aria-labelledby="consequence-title" {
                h2 id="consequence-title" { "What will happen" }
                (description(consequence))
            }
            form.controls action="/change" method="post" {
                (csrf(session)) (draft.error())
                @for (name, value) in form.request_inputs() {
                    input type="hidden" name=(Text(name)) value=(Text(value));
                }
                input type="hidden" name="confirmed" value=(consequence.digest());
                label for="why" { "Reason" @if !change.button.needs_reason { " (optional)" } } " "
                (draft.reason(form.value("why"), None, change.button.needs_reason))
                " " button.danger { (action) " " (subject) }
            }
        }
        p { a href=(Text(&change.page)) { "Go back without changing anything" } }
    }
}

/// The words of the heading and the button.
fn action_and_subject(consequence: &Consequence) -> (&'static str, Html) {
    let one = |host: &str| html! { span.host { (Text(host)) } };
    let selected = |selected: &SelectedHosts| match selected.names.first() {
        Some(host) if selected.hosts == 1 => one(host),
        _ => html! { (servers(selected.hosts)) },
    };

    match consequence {
        Consequence::Forget(servers) => ("Forget", selected(servers)),
        Consequence::Remove { servers, revokes: false, .. } => ("Remove", selected(servers)),
        Consequence::Remove { servers, revokes: true, .. } => ("Remove and revoke", selected(servers)),
        Consequence::Accept { host, .. } => ("Accept", one(host)),
        Consequence::RetryFailed { host } => ("Retry", one(host)),
        Consequence::Uninvite { total, .. } => {
            ("Cancel", html! { (count(*total)) @if *total == 1 { " invitation" } @else { " invitations" } })
        }
    }
}

fn description(consequence: &Consequence) -> Html {
    html! {
        @match consequence {
            Consequence::Forget(servers) => {
                p.why { "Quartermaster deletes the record, the history and the credential expiry date of" (names(servers)) "." }
                p { strong { "This cannot be undone." } }
                p {
                    "The machine itself is not changed or blocked, and provider steps are not undone. "
                    "If the server is still running or waiting to be provisioned, it will be listed again."
                }
            }
            Consequence::Remove { servers, revokes, warning } => (removal(servers, *revokes, warning.as_deref())),
            Consequence::Accept { key, previous_key, labels, may_be_removed, .. } => {
                @if let Some(key) = key {
                    p.why { "The machine with the host key " code { (Text(key)) } " gets this name." }
                } @else {
                    p { strong { "Any machine that claims this name within an hour gets it, without a verified host key." } }
                }
                p { "The machine is then provisioned: it receives credentials for this name, and restarts Choria." }
                @if let Some(key) = previous_key {
                    p.why { strong { "The machine with the host key " code { (Text(key)) } " loses the name." } }
                }
                @if !labels.is_empty() { p.why { "The name's labels are replaced by " code { (Text(labels.join(" "))) } "." } }
                @if *may_be_removed { p.notice.bad { "This machine may have been removed earlier. Accepting it readmits it." } }
            }
            Consequence::Uninvite { invitations, total } => {
                p { "New machines can no longer enroll with:" }
                ul {
                    @for (id, pattern) in invitations { li.why { code { (Text(id)) } " for " code { (Text(pattern)) } } }
                    @if *total > invitations.len() { li { "and " (count(total - invitations.len())) " more" } }
                }
                p { strong { "This cannot be undone." } " Machines that are already admitted are not affected." }
            }
            Consequence::RetryFailed { .. } => {
                p { "Quartermaster has given up on this server. A retry provisions the server again, which restarts Choria." }
                p {
                    "Provider steps left over from an earlier attempt may be undone first. "
                    "That can delete what they created in other systems, such as DNS records."
                }
            }
        }
    }
}

fn removal(selected: &SelectedHosts, revokes: bool, warning: Option<&str>) -> Html {
    html! {
        p.why { "Quartermaster decommissions " (servers(selected.hosts)) ":" (names(selected)) }
        p {
            "It deletes each server's record and history, no longer renews its credentials, and frees its name for "
            "another machine. "
            @if revokes {
                strong { "The machine's host key is revoked under all names." }
            } @else {
                "The removed machine cannot take the name again unless you accept it."
            }
        }
        p { (with_code("Credentials that were already issued stay valid until they expire; see docs/admission.md#decommission-a-server.")) }
        @if let Some(warning) = warning { p.notice.warn { "Warning: " (with_code(warning)) } }
    }
}
