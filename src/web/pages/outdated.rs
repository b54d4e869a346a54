//! Renders the results of preflight checks: for all servers (`/outdated`), and the parts that other pages show too.

use maud::{Html, html};
use quartermaster_actors::model::{PreflightGroup, PreflightOutcome, PreflightResult};
use quartermaster_common::page::{Text, count, in_url};

use super::manual::{fix, with_code};
use super::{Part, host_link, part, table_head};
use crate::web::outdated::group_id;

pub(super) fn badge(result: PreflightOutcome) -> Html {
    let (class, label) = match result {
        PreflightOutcome::Same => ("good", "up to date"),
        PreflightOutcome::Differs => ("busy", "outdated"),
        PreflightOutcome::WouldFail => ("bad", "reprovisioning would fail"),
        PreflightOutcome::Unknown => ("warn", "unknown"),
    };
    html! { span.badge.small.(class) { (label) } }
}

/// The changes that reprovisioning would make to a server.
pub(super) fn changes(preflight: &PreflightResult) -> Html {
    html! { @for change in &preflight.changes { div.why { code { (Text(change.to_string())) } } } }
}

pub(in crate::web) fn outdated(parts: &[Part]) -> Html {
    html! {
        h1 { "Outdated servers" }
        p.calm {
            "List the servers that are " a href="/hosts?mark=blocked" { "blocked from renewal" } " or "
            a href="/hosts?mark=outdated" { "outdated" } "."
        }
        section id="outdated" aria-label="Servers by configuration drift" { (part(parts, "outdated")) }
    }
}

/// The live part of the page.
pub(in crate::web) fn outdated_parts(
    groups: &[PreflightGroup],
    not_checked: usize,
    is_partial: bool,
) -> Vec<Part> {
    let has_outdated = groups.iter().any(|group| group.preflight.is_outdated());

    let html = html! {
        @if not_checked > 0 {
            p.calm { "Servers without a preflight check since the last change: " b { (count(not_checked)) } }
        }
        @if groups.is_empty() {
            p.calm { "No server has been configured yet." }
        } @else {
            (table(&html! { @for group in groups { (group_row(group, &link_to_all(group))) } }))
        }
        @if is_partial {
            p.calm { "Only part of the fleet is shown. " code { "quartermaster diff" } " shows all servers." }
        }
        @if has_outdated {
            p.calm { (fix("To update the outdated servers: quartermaster reprovision --outdated --wait --reason REASON")) }
        }
    };
    vec![("outdated", html)]
}

/// The live part of the page for one group, which has one page of its names. `None` if it has no servers any more.
pub(in crate::web) fn group_parts(group: Option<&PreflightGroup>, has_more: bool) -> Vec<Part> {
    let html = html! {
        @if let Some(group) = group {
            @let next = html! {
                @if let Some(last) = group.names.last().filter(|_| has_more) {
                    a rel="next" href={ (group_url(group)) "&after=" (in_url(last)) } { "Next page" }
                }
            };
            (table(&group_row(group, &next)))
        } @else {
            p.calm { "No server has this result any more." }
        }
        p.calm { a href="/outdated" { "Show all results" } }
    };
    vec![("outdated", html)]
}

fn table(rows: &Html) -> Html {
    html! {
        table.failures.results {
            (table_head(&["Result", "Servers", "If reprovisioned now", "Names"]))
            tbody { (rows) }
        }
    }
}

fn group_url(group: &PreflightGroup) -> String {
    format!("/outdated?group={}", group_id(group))
}

fn link_to_all(group: &PreflightGroup) -> Html {
    html! { @if group.hosts > group.names.len() { a href=(group_url(group)) { "Show all " (count(group.hosts)) } } }
}

/// The row for servers with the same result. `more` leads to the names that it leaves out.
fn group_row(group: &PreflightGroup, more: &Html) -> Html {
    let preflight = &group.preflight;
    html! {
        tr {
            th.whole scope="row" { (badge(preflight.result)) }
            td.many { (count(group.hosts)) }
            td.why {
                @if preflight.result == PreflightOutcome::Same { "Their configuration would not change." }
                @if preflight.reason.is_some() { div { (with_code(&preflight.detail)) } }
                (changes(preflight))
                @if preflight.would_fail() { div { "Fix: " (fix(&group.fix)) } }
            }
            td.why.names {
                @for name in &group.names { div { (host_link(name)) } }
                (more)
            }
        }
    }
}
