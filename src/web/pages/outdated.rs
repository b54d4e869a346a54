//! Renders the results of rehearsals: for all servers (`/outdated`), and on the page of a host.

use maud::{Markup, html};
use quartermaster_actors::model::{Rehearsal, RehearsalGroup, RehearsalResult};
use quartermaster_runtime::clock::rfc3339;
use quartermaster_runtime::page::{Text, count, in_url};

use super::table_head;
use crate::operate::HostReport;

/// Maximum number of groups on the page.
const MAX_GROUPS: usize = 200;

const fn label(result: RehearsalResult) -> &'static str {
    match result {
        RehearsalResult::Same => "up to date",
        RehearsalResult::Differs => "out of date",
        RehearsalResult::WouldFail => "call would fail",
        RehearsalResult::Unknown => "unknown",
    }
}

fn findings(rehearsal: &Rehearsal, remedy: &str) -> Markup {
    html! {
        @for line in rehearsal.lines() { div { (Text(&line)) } }
        @if rehearsal.would_fail() { div { "What to do: " (Text(remedy)) } }
    }
}

pub(super) fn of_host(rehearsal: &Rehearsal, host: &str) -> Markup {
    let remedy = rehearsal.reason.map(|reason| reason.remedy(host)).unwrap_or_default();
    html! {
        p { "Last rehearsal: " strong { (label(rehearsal.result)) } }
        (findings(rehearsal, &remedy))
    }
}

pub(super) fn conditions(report: &HostReport) -> Markup {
    html! {
        p { "Conditions for its renewal:" }
        ul {
            @for condition in &report.conditions {
                li {
                    (condition.kind.statement()) ": " strong { (condition.status.word()) } ", " (Text(&condition.detail))
                    @if let Some(at) = condition.observed { " (" (rfc3339(at)) ")" }
                }
            }
        }
        @if let Some(remedy) = report.remedy_of_conditions() { p { "What to do: " (Text(&remedy)) } }
    }
}

/// `is_partial`: other instances have servers that this one doesn't know.
pub(in crate::web) fn outdated(
    mut groups: Vec<RehearsalGroup>,
    unrehearsed: usize,
    is_partial: bool,
) -> Markup {
    let has_outdated = groups.iter().any(|group| group.rehearsal.is_outdated());
    let is_cut = groups.len() > MAX_GROUPS;
    RehearsalGroup::keep_most_important(&mut groups, MAX_GROUPS);

    html! {
        h1 { "Out of date" }
        @if unrehearsed > 0 {
            p.notice role="status" {
                "Not yet rehearsed since the last change: " (count(unrehearsed))
                ". Reload the page in a moment."
            }
        }
        section aria-label="Servers by what they would get" {
            @if groups.is_empty() {
                p.calm { "No server has been configured yet." }
            } @else {
                table.hosts {
                    (table_head(&["Result", "Servers", "If they were called back now", "Names"]))
                    tbody { @for group in &groups { (group_row(group)) } }
                }
            }
            @if is_cut || is_partial {
                p.calm { "This is a part of the fleet. " code { "quartermaster diff" } " shows all of it." }
            }
            @if has_outdated {
                p.calm {
                    "To bring them up to date: "
                    code { "quartermaster reprovision --outdated --wait --why REASON" }
                }
            }
        }
    }
}

/// The row for servers with the same result.
fn group_row(group: &RehearsalGroup) -> Markup {
    html! {
        tr {
            th scope="row" { (label(group.rehearsal.result)) }
            td.whole { (count(group.hosts)) }
            td.why { (findings(&group.rehearsal, &group.remedy)) }
            td {
                @for name in &group.names { div { a href={ "/hosts/" (in_url(name)) } { (Text(name)) } } }
                @if group.hosts > group.names.len() { "…" }
            }
        }
    }
}
