//! Renders the invitations (`/invitations`), and the machine on the page of a host.
//!
//! Inputs that are named `field.NAME` become fields of the request that `/change` makes.

use maud::{Html, html};
use quartermaster_actors::admission::{Labels, ListedInvitation};
use quartermaster_actors::scheduler::BindingView;
use quartermaster_common::page::{Text, clock, count};

use super::draft::{Draft, Input};
use super::overview::{Part, facts};
use super::{csrf, part, table_head};
use crate::api::InvitationsReport;
use crate::web::access::Visitor;
use crate::web::feedback::Feedback;
use crate::web::sessions::LoginSession;

fn labels(labels: &Labels) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

/// The key that owns a name, and that of a pending machine that asks for it.
pub(super) fn machine(machine: &BindingView) -> Html {
    let key = machine.key.as_deref().unwrap_or("none (the name is not bound to a host key)");

    let mut rows = vec![("host key", key.to_owned())];
    if let Some(pending_key) = &machine.pending_key {
        rows.push(("host key of the pending machine", pending_key.clone()));
    }
    if !machine.labels.is_empty() {
        rows.push(("labels", labels(&machine.labels)));
    }
    facts(&rows)
}

pub(in crate::web) fn invitations(
    report: &InvitationsReport,
    visitor: &Visitor,
    feedback: &mut Feedback,
) -> Html {
    let parts = invitations_parts(report, visitor.admin().is_some());
    let list = html! { div id="invitations" { (part(&parts, "invitations")) } };

    html! {
        h1 { "Invitations" }
        p { a href="/removed" { "Removed machines" } }
        @if let Some(session) = visitor.admin() { (invite_form(session, &Draft::take(feedback, "invite"))) }

        section aria-label="Valid invitations" {
            @if let Some(session) = visitor.admin() {
                form action="/change" method="post" {
                    (csrf(session))
                    input type="hidden" name="confirm.do" value="uninvite";
                    (list)
                }
            } @else {
                (list)
            }
        }
    }
}

/// The live part of the page. For an admin it has buttons, and the page adds the form around them.
pub(in crate::web) fn invitations_parts(report: &InvitationsReport, admin: bool) -> Vec<Part> {
    let list = html! {
        @if report.invitations.is_empty() {
            p.calm { "There are no valid invitations." }
        } @else {
            (invitation_table(&report.invitations, admin))
            @if admin { button.danger name="field.all" value="true" { "Cancel all…" } }
        }
        @if report.total > report.invitations.len() {
            p.calm { (count(report.total)) " invitations are valid. Only those that expire last are shown." }
        }
    };
    vec![("invitations", list)]
}

fn invite_form(session: &LoginSession, draft: &Draft) -> Html {
    let uses = Input {
        name: "field.uses",
        fields: &["uses"],
        kind: Some("number"),
        placeholder: Some("1, unless ephemeral"),
        ..Input::default()
    };
    let valid_for = Input {
        name: "field.valid_for",
        fields: &["valid_for"],
        value: "1h",
        max_length: Some(40),
        is_required: true,
        ..Input::default()
    };

    html! {
        form.filter action="/change" method="post" {
            (csrf(session)) (draft.error())
            (draft.name_pattern("field.name", "web*.example.net"))
            label { "Number of machines " (draft.input(&uses)) }
            label { "Valid for " (draft.input(&valid_for)) }
            (draft.labels("role=web site=london"))
            (draft.flag("ephemeral", "Names are kept", ["permanently", "while in use (ephemeral)"]))
            button.primary name="do" value="invite" { "Create invitation" }
        }
    }
}

/// For an admin, each row has a button.
fn invitation_table(invitations: &[ListedInvitation], admin: bool) -> Html {
    html! {
        table.hosts {
            (table_head(&["ID", "Name pattern", "Machines", "Labels", "Valid"]))
            tbody { @for ListedInvitation { invitation, ephemeral, .. } in invitations { tr data-key=(Text(&invitation.id)) {
                th scope="row" { code { (Text(&invitation.id)) } }
                td { (Text(&invitation.name)) }
                td.whole {
                    (invitation.used) " of " (invitation.uses) " used"
                    @if *ephemeral { ", ephemeral" }
                }
                td.why { (Text(&labels(&invitation.labels))) }
                td {
                    "until " (clock(invitation.expires))
                    @if admin {
                        " "
                        button.small name="field.id" value=(Text(&invitation.id)) {
                            "Cancel…" span.unseen { " " (Text(&invitation.id)) }
                        }
                    }
                }
            } } }
        }
    }
}
