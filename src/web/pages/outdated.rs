//! Renders the results of rehearsals: for all servers (`/outdated`), and the parts that other pages show too.

use maud::{Markup, html};
use quartermaster_actors::model::{Rehearsal, RehearsalGroup, RehearsalResult};
use quartermaster_common::page::{Text, count};

use super::manual::{remedy, with_code};
use super::{Part, host_link, part, table_head};

/// Maximum number of groups on the page.
const MAX_GROUPS: usize = 200;

pub(super) fn badge(result: RehearsalResult) -> Markup {
    let (class, label) = match result {
        RehearsalResult::Same => ("good", "up to date"),
        RehearsalResult::Differs => ("busy", "outdated"),
        RehearsalResult::WouldFail => ("bad", "reprovisioning would fail"),
        RehearsalResult::Unknown => ("warn", "unknown"),
    };
    html! { span.badge.small.(class) { (label) } }
}

/// What a server would get in another form.
pub(super) fn changes(rehearsal: &Rehearsal) -> Markup {
    html! { @for change in &rehearsal.changes { div.why { code { (Text(change.to_string())) } } } }
}

pub(in crate::web) fn outdated(parts: &[Part]) -> Markup {
    html! {
        h1 { "Outdated servers" }
        section id="outdated" aria-label="Servers by configuration drift" { (part(parts, "outdated")) }
    }
}

/// The live part of the page. `is_partial`: other instances have servers that this one doesn't know.
pub(in crate::web) fn outdated_parts(
    mut groups: Vec<RehearsalGroup>,
    unrehearsed: usize,
    is_partial: bool,
) -> Vec<Part> {
    let has_outdated = groups.iter().any(|group| group.rehearsal.is_outdated());
    let is_cut = groups.len() > MAX_GROUPS;
    RehearsalGroup::keep_most_important(&mut groups, MAX_GROUPS);

    let html = html! {
        @if unrehearsed > 0 {
            p.calm { "Servers without a preflight check since the last change: " b { (count(unrehearsed)) } }
        }
        @if groups.is_empty() {
            p.calm { "No server has been configured yet." }
        } @else {
            table.failures.results {
                (table_head(&["Result", "Servers", "If reprovisioned now", "Names"]))
                tbody { @for group in &groups { (group_row(group)) } }
            }
        }
        @if is_cut || is_partial {
            p.calm { "Only part of the fleet is shown. " code { "quartermaster diff" } " shows all servers." }
        }
        @if has_outdated {
            p.calm { (remedy("To update the outdated servers: quartermaster reprovision --outdated --wait --reason REASON")) }
        }
    };
    vec![("outdated", html)]
}

/// The row for servers with the same result.
fn group_row(group: &RehearsalGroup) -> Markup {
    let rehearsal = &group.rehearsal;
    html! {
        tr {
            th.whole scope="row" { (badge(rehearsal.result)) }
            td.many { (count(group.hosts)) }
            td.why {
                @if rehearsal.result == RehearsalResult::Same { "Their configuration would not change." }
                @if rehearsal.reason.is_some() { div { (with_code(&rehearsal.detail)) } }
                (changes(rehearsal))
                @if rehearsal.would_fail() { div { "Fix: " (remedy(&group.remedy)) } }
            }
            td.why.names {
                @for name in &group.names { div { (host_link(name)) } }
                @if group.hosts > group.names.len() { "…" }
            }
        }
    }
}
