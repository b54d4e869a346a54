//! Renders the removed machines (`/removed`), with a form that removes servers by a pattern.

use maud::{Html, html};
use quartermaster_actors::admission::RemovedMachine;
use quartermaster_common::page::{Text, clock, count};

use super::admission::flag;
use super::manual::with_code;
use super::{Part, csrf, part, table_head};
use crate::api::{ChangeReport, RemovedReport, SelectedHosts, servers};
use crate::web::access::Visitor;

pub(super) fn revoke_choice() -> Html {
    flag("revoke", "Remove as", ["decommissioned", "stolen: revoke host key"])
}

pub(super) fn names(selected: &SelectedHosts) -> Html {
    html! {
        @for name in &selected.names { " " code { (Text(name)) } }
        @if selected.names.len() < selected.hosts { " …" }
    }
}

/// What a removal has done, or what its preview has found.
fn result(change: &ChangeReport) -> Html {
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
        @if let Some(warning) = &change.warning {
            p.notice.bad role="alert" { "Warning: " (with_code(warning)) }
        }
    }
}

/// `change` is the removal that the visitor has just requested.
pub(in crate::web) fn removed(
    report: &RemovedReport,
    visitor: &Visitor,
    change: Option<&ChangeReport>,
) -> Html {
    html! {
        h1 { "Removed machines" }
        @if let Some(change) = change { (result(change)) }
        @if let Some(session) = visitor.admin() {
            form.filter action="/change" method="post" {
                (csrf(session))
                label {
                    "Name pattern "
                    input name="confirm.remove" required maxlength="255" placeholder="rack7-*" spellcheck="false";
                }
                (revoke_choice())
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
