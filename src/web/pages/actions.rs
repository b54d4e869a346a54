//! Renders the buttons of the operations, and their forms.
//!
//! Each action has a form of its own, so Enter in a field can only submit that field's action. A button that depends
//! on the state is a live part, whose ID is the name of its operation. Its form is not, because it has the CSRF
//! token. After a mistake, the form is not updated at all, so that it keeps what was entered.

use maud::{Html, html};
use quartermaster_common::page::Text;

use super::draft::Draft;
use super::{Part, csrf, part};
use crate::api::{Button, ButtonPlace, OPERATIONS};
use crate::web::list::HostList;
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

/// The form around the live part of an operation. After a mistake, it has the result of `inputs` instead.
pub(super) fn live_form(
    session: &LoginSession,
    operation: &str,
    parts: &[Part],
    draft: &Draft,
    inputs: impl FnOnce(&Draft) -> Html,
) -> Html {
    if draft.has_mistake() {
        return form(session, &html! { (draft.error()) (inputs(draft)) });
    }
    form(session, &html! { div id=(operation) { (part(parts, operation)) } })
}

/// The button of an operation that concerns the instance, with a field for the reason if it needs one.
pub(super) fn instance_button(operation: &str, button: Button, draft: &Draft) -> Html {
    html! {
        @if button.needs_reason { (reason_field(draft, &format!("reason to {operation}"))) }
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

pub(super) fn reason_field(draft: &Draft, placeholder: &str) -> Html {
    html! { label.reason for="why" { "Reason " (draft.reason("", Some(placeholder), false)) } " " }
}

/// The form that retries the servers of a list. Its button is a live part, because it has their number.
pub(super) fn retry_all(session: &LoginSession, list: &HostList, parts: &[Part], draft: &Draft) -> Html {
    html! {
        form.controls action="/change" method="post" {
            (csrf(session)) (draft.error())
            // It is percent-encoded, and must not be truncated like a `Text`.
            input type="hidden" name="filter" value=(list.parameters(list.order));
            (reason_field(draft, "optional"))
            div id="retry" { (part(parts, "retry")) }
        }
    }
}
