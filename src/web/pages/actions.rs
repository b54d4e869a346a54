//! Renders the buttons of the operations, and their forms.
//!
//! Each action has a form of its own, so Enter in a field can only submit that field's action. A button that depends
//! on the state is a live part, whose ID is the name of its operation. Its form is not, because it has the CSRF
//! token.

use maud::{Html, html};
use quartermaster_common::page::Text;

use super::{Part, csrf, part};
use crate::api::{Button, ButtonPlace, OPERATIONS};
use crate::web::sessions::LoginSession;

/// The names of the operations whose buttons are in these places, with the buttons.
pub(super) fn buttons_where(
    is_here: impl Fn(ButtonPlace) -> bool,
) -> impl Iterator<Item = (&'static str, Button)> {
    let all = OPERATIONS.iter().filter_map(|operation| Some((operation.name, operation.button?)));
    all.filter(move |(_, button)| is_here(button.place))
}

/// The form of one action. The style sheet hides it while it has no button.
pub(super) fn form(session: &LoginSession, inputs: &Html) -> Html {
    html! { form.action action="/change" method="post" { (csrf(session)) (inputs) } }
}

/// The form around the live part of an operation.
pub(super) fn live_form(session: &LoginSession, operation: &str, parts: &[Part]) -> Html {
    form(session, &html! { div id=(operation) { (part(parts, operation)) } })
}

/// The button of an operation that concerns the instance, with a field for the reason if it needs one.
pub(super) fn instance_button(operation: &str, button: Button) -> Html {
    html! {
        @if button.needs_reason { (reason_field(&format!("reason to {operation}"))) }
        button class=(button.class) name="do" value=(operation) { (button.label) }
    }
}

/// The button of an operation that concerns one server. If the operation needs a reason, the confirmation page asks
/// for it.
pub(super) fn host_button(operation: &str, button: Button, host: &str) -> Html {
    // Reprovisioning has a confirmation of its own, with the result of the preflight check.
    let is_reprovision = matches!(button.place, ButtonPlace::InService { .. });
    let name = if is_reprovision { operation.to_owned() } else { format!("confirm.{operation}") };

    html! {
        button class=(button.class) name=(name) value=(Text(host)) { (button.label) @if button.needs_reason { "…" } }
    }
}

/// A page has at most one of these fields.
pub(super) fn reason_field(placeholder: &str) -> Html {
    html! {
        label.reason for="why" {
            "Reason " input id="why" name="why" maxlength="400" autocomplete="off" placeholder=(placeholder);
        } " "
    }
}

/// A form that retries all servers with a failure cause.
pub(super) fn retry_all(session: &LoginSession, cause: &str) -> Html {
    html! {
        form.controls action="/change" method="post" {
            (csrf(session)) (reason_field("optional"))
            button.primary name="cause" value=(Text(cause)) { "Retry all with this cause" }
        }
    }
}
