//! Renders the removed machines (`/removed`), with a form that removes servers by a pattern.

use maud::{Html, html};
use quartermaster_actors::admission::RemovedMachine;
use quartermaster_common::page::{Text, clock, count};

use super::draft::Draft;
use super::outcome::warning;
use super::{Part, csrf, part, table_head};
use crate::api::{ChangeReport, RemovedReport, SelectedHosts, servers};
use crate::web::access::Visitor;
use crate::web::feedback::Feedback;

pub(super) fn revoke_choice(draft: &Draft) -> Html {
    draft.flag("revoke", "Remove as", ["decommissioned", "stolen: revoke host key"])
}

pub(super) fn names(selected: &SelectedHosts) -> Html {
    html! {
        @for name in &selected.names { " " code { (Text(name)) } }
        @if selected.names.len() < selected.hosts { " …" }
    }
}

/// What a removal has done.
pub(in crate::web) fn removal(change: &ChangeReport) -> Html {
    html! {
        @if let Some(selected) = &change.would_remove {
            p.notice role="status" { "This would remove " (servers(selected.hosts)) "." (names(selected)) }
        }
        @if let Some(removed) = &change.removed {
            p.notice.good role="status" {
                @match removed.hosts {
                    0 => "No server was removed.",
                    1 => "The server was removed, and its name is free for another machine:",
                    many => { (servers(many)) " were removed, and their names are free for other machines:" }
                }
                (names(removed))
            }
        }
        (warning(change.warning.as_deref()))
    }
}

pub(in crate::web) fn removed(report: &RemovedReport, visitor: &Visitor, feedback: &mut Feedback) -> Html {
    html! {
        h1 { "Removed machines" }
        @if let Some(session) = visitor.admin() {
            @let draft = Draft::take(feedback, "remove");
            form.filter action="/change" method="post" {
                (csrf(session)) (draft.error())
                input type="hidden" name="page" value="/removed";
                (draft.name_pattern("confirm.remove", "rack7-*"))
                (revoke_choice(&draft))
                button.danger { "Remove…" }
            }
        }
        section id="removed" aria-label="Removed machines" { (part(&removed_parts(report), "removed")) }
    }
}

/// The live part of the page.
pub(in crate::web) fn removed_parts(report: &RemovedReport) -> Vec<Part> {
    let list = html! {
        @if report.machines.is_empty() {
            p.calm { "No machines have been removed." }
        } @else {
            table.hosts {
                (table_head(&["Name", "State", "Host key", "Reason", "Credentials"]))
                tbody { @for machine in &report.machines { (machine_row(machine)) } }
            }
        }
        @if report.total > report.machines.len() {
            p.calm { (count(report.total)) " machines have been removed. Only the most recent are shown." }
        }
    };
    vec![("removed", list)]
}

fn machine_row(machine: &RemovedMachine) -> Html {
    html! {
        tr data-key=(Text(&machine.name)) {
            th scope="row" { (Text(&machine.name)) }
            td { @if machine.revoked { "revoked " } @else { "removed " } (clock(machine.at)) }
            td.why { (Text(machine.key.as_deref().unwrap_or("key unknown"))) }
            td.why { (Text(&machine.by)) ": " (Text(&machine.why)) }
            td {
                @if let Some(at) = machine.expires { "valid until " (clock(at)) } @else { "expiry unknown" }
            }
        }
    }
}
