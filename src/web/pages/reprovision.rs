//! Renders the answer to the button *Reprovision*: the preflight check, and a confirmation or the refusal.

use maud::{Html, html};
use quartermaster_actors::model::{PreflightGroup, detail_for};
use quartermaster_actors::renewal::ReprovisionReceipt;
use quartermaster_common::page::{Text, in_url};

use super::csrf;
use super::draft::Draft;
use super::health_summary::runbook;
use super::manual::{fix, with_code};
use super::outcome::{done, warning};
use super::outdated::{badge, changes};
use crate::api::{Button, ChangeReport};
use crate::web::reprovision::{Reprovision, accepted, digest};
use crate::web::sessions::LoginSession;

/// `report` is that of a dry run.
pub(in crate::web) fn reprovision(
    request: &Reprovision<'_>,
    report: &ChangeReport,
    session: &LoginSession,
    draft: &Draft,
) -> Html {
    let host = request.host;
    let planned = report.reprovision.as_ref();
    let to_confirm = accepted(report);

    html! {
        h1 { "Reprovision " span.host { (Text(host)) } }
        @if to_confirm.is_none() {
            p.notice.bad role="alert" { "The server will not be reprovisioned. " (refusal(report)) }
        } @else if !request.confirmed.is_empty() && !draft.has_mistake() {
            p.notice.warn role="alert" {
                "No reprovision request was sent, because the result of the preflight check has changed. "
                "Review it and confirm again."
            }
        }
        (warning(report.warning.as_deref()))

        @if let Some(receipt) = planned {
            @for group in &receipt.preflight { (preflight(group, receipt, host)) }
        }
        @if let Some(receipt) = to_confirm {
            form.controls action="/change" method="post" {
                (csrf(session)) (draft.error())
                input type="hidden" name="confirmed" value=(digest(receipt));
                p { (consequence(receipt, report)) }
                label for="why" { "Reason" } " "
                (draft.reason(request.why, None, true))
                " " button.danger name="reprovision" value=(Text(host)) { "Reprovision now" }
            }
        }
        p { a href={ "/hosts/" (in_url(host)) } { "Back to the server" } }
    }
}

/// The outcome of a request that was confirmed. The server may have changed since the dry run.
pub(in crate::web) fn reprovisioned(button: Button, report: &ChangeReport) -> Html {
    if report.changed {
        return done(button, report);
    }

    html! {
        p.notice.bad role="alert" { "No reprovision request was stored. " (refusal(report)) }
        (warning(report.warning.as_deref()))
    }
}

fn refusal(report: &ChangeReport) -> Html {
    let Some(receipt) = &report.reprovision else {
        return with_code(
            "No instance has accepted the request. `quartermaster status` shows which instance handles renewal.",
        );
    };
    // The receipt's reason says that the request is stored until it can be sent, but a dry run stores none.
    let would_fail = receipt.preflight.iter().any(|group| group.preflight.would_fail());
    if receipt.held > 0 && receipt.plan.dry_run && would_fail {
        return html! { "The preflight check shows that reprovisioning would fail." };
    }

    html! { @for group in &receipt.plan.left_out { "Reason: " (with_code(&group.reason)) "." } }
}

fn preflight(group: &PreflightGroup, receipt: &ReprovisionReceipt, host: &str) -> Html {
    let found = &group.preflight;
    html! {
        section id="rehearsal" aria-labelledby="rehearsal-title" {
            h2 id="rehearsal-title" { "Preflight check" }
            p.why { (badge(found.result)) " " (with_code(&detail_for(found, host))) }
            (changes(found))
            @for warning in &receipt.policy_warnings {
                p.why { strong { "Warning:" } " " (with_code(warning)) }
            }
            @if let Some(reason) = found.reason.filter(|reason| reason.is_failure()) {
                p.why { b { "Fix:" } " " (fix(&group.fix)) " · " (runbook(reason.name())) }
            }
        }
    }
}

/// What a confirmation leads to.
fn consequence(receipt: &ReprovisionReceipt, report: &ChangeReport) -> Html {
    let shuts_down = receipt.preflight.iter().any(|group| group.preflight.shuts_down());
    // Some failures don't block reprovisioning, because only the next attempt can show that they are fixed.
    let has_failed = receipt.preflight.iter().any(|group| group.preflight.would_fail());

    html! {
        @if shuts_down {
            strong { "The server will enter provisioning mode and then be shut down." }
        } @else {
            "The server will go out of service, be provisioned again, and restart Choria."
        }
        @if has_failed { " " strong { "First fix the problem that the preflight check found." } }
        @if receipt.plan.unknown > 0 { " The server's provisioning.jwt is unknown, so the server may not come back." }
        @if report.run_state.paused.is_some() { " The request waits until provisioning is resumed." }
    }
}
