//! The invitations (`/invitations`), and the machine on the page of a host.

use maud::{Markup, html};
use quartermaster_actors::admission::{Labels, ListedInvitation};
use quartermaster_actors::fleet::BindingView;
use quartermaster_runtime::page::{Text, clock, count};

use super::overview::facts;
use super::{csrf, table_head};
use crate::operate::{InvitationsReport, NewInvitation};
use crate::web::access::Visitor;

fn labels(labels: &Labels) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

/// A choice between the absence and the presence of a request's flag.
pub(super) fn flag(name: &str, label: &str, [off, on]: [&str; 2]) -> Markup {
    html! {
        label { (label) " " select name={ "field." (name) } { option value="" { (off) } option value="true" { (on) } } }
    }
}

pub(super) fn machine(machine: &BindingView) -> Markup {
    let known = [
        ("machine key", Some(machine.key.clone().unwrap_or_else(|| "the name is not bound".to_owned()))),
        ("key of the pending machine", machine.pending_key.clone()),
        ("labels", Some(labels(&machine.labels)).filter(|labels| !labels.is_empty())),
    ];
    facts(&known.into_iter().filter_map(|(name, value)| Some((name, value?))).collect::<Vec<_>>())
}

/// `created` is shown only this once, because its secret is not stored.
pub(in crate::web) fn invitations(
    report: &InvitationsReport,
    visitor: &Visitor,
    created: Option<&NewInvitation>,
) -> Markup {
    let list = html! {
        table.hosts {
            (table_head(&["ID", "Names", "Machines", "Labels", "Valid"]))
            tbody { @for ListedInvitation { invitation, ephemeral, .. } in &report.invitations { tr {
                th scope="row" { code { (Text(&invitation.id)) } }
                td { (Text(&invitation.name)) }
                td.whole { (invitation.used) " of " (invitation.uses) " used" @if *ephemeral { ", ephemeral" } }
                td.why { (Text(&labels(&invitation.labels))) }
                td {
                    "until " (clock(invitation.expires))
                    @if visitor.admin().is_some() {
                        " " button.small name="field.id" value=(Text(&invitation.id)) { "Cancel" span.unseen { " " (Text(&invitation.id)) } }
                    }
                }
            } } }
        }
    };
    html! {
        h1 { "Invitations" }
        p { a href="/removed" { "Removed machines" } }
        @if let Some(file) = created.and_then(|created| created.file.as_ref()) {
            p.notice.good role="status" { "Give this to its machines as /etc/choria/invitation.json. It is a secret, and is not shown again." }
            pre id="invitation" { (Text(file)) }
        }
        @if let Some(session) = visitor.admin() {
            form.filter action="/change" method="post" {
                (csrf(session))
                label { "Names " input name="field.name" required maxlength="255" placeholder="web*.example.net" spellcheck="false"; }
                label { "Machines " input name="field.uses" type="number" min="1" placeholder="1, unless ephemeral"; }
                label { "Valid for " input name="field.valid_for" value="1h" maxlength="40" required; }
                label { "Labels " input name="field.labels" placeholder="role=web site=london" spellcheck="false"; }
                (flag("ephemeral", "Names are kept", ["for good", "while in use (ephemeral)"]))
                button.primary name="do" value="invite" { "Create invitation" }
            }
        }
        section aria-label="Valid invitations" {
            @if report.invitations.is_empty() {
                p.calm { "No invitation is valid." }
            } @else if let Some(session) = visitor.admin() {
                form action="/change" method="post" { (csrf(session)) input type="hidden" name="do" value="uninvite"; (list) button.danger name="field.all" value="true" { "Cancel all" } }
            } @else {
                (list)
            }
            @if report.total > report.invitations.len() { p.calm { (count(report.total)) " are valid; these expire last." } }
        }
    }
}
