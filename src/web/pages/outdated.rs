//! Renders the results of preflight checks: for all servers (`/outdated`), and the parts that other pages show too.

use maud::{Html, html};
use quartermaster_actors::model::{PreflightGroup, PreflightOutcome, PreflightResult};
use quartermaster_common::page::{Text, count};
use quartermaster_common::quote::quoted;

use super::list::unreadable_rows;
use super::manual::{fix, with_code};
use super::{Part, host_link, part, table_head};
use crate::api::UnreadableRows;

const MAX_GROUPS: usize = 200;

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
    html! {
        @for change in &preflight.changes {
            div.why { code { (Text(change.to_string())) } }
            @if let Some(diff) = preflight.policy_diffs.get(&change.name) {
                pre tabindex="0" {
                    @for line in diff.split_terminator('\n') {
                        @for (at, field) in line.split('\t').enumerate() { @if at > 0 { "\t" } (Text(field)) }
                        "\n"
                    }
                }
            }
        }
    }
}

pub(in crate::web) fn outdated(parts: &[Part], selector_field: &Html) -> Html {
    html! {
        h1 { "Outdated servers" }
        form.filter action="/outdated" method="get" { (selector_field) button { "Show" } }
        section id="outdated" aria-label="Servers by configuration drift" { (part(parts, "outdated")) }
    }
}

/// The live part of the page.
pub(in crate::web) fn outdated_parts(
    mut groups: Vec<PreflightGroup>,
    selectors: &[String],
    unreadable: Option<&UnreadableRows>,
    not_checked: usize,
    is_partial: bool,
) -> Vec<Part> {
    let has_outdated = groups.iter().any(|group| group.preflight.is_outdated());
    let is_truncated = groups.len() > MAX_GROUPS;
    PreflightGroup::keep_most_important(&mut groups, MAX_GROUPS);

    let options: String =
        selectors.iter().flat_map(|selector| [" --select ".to_owned(), quoted(selector)]).collect();
    let command = format!("quartermaster reprovision --outdated{options} --wait --reason REASON");

    let html = html! {
        (unreadable_rows(unreadable))
        @if not_checked > 0 {
            p.calm { "Servers without a preflight check since the last change: " b { (count(not_checked)) } }
        }
        @if groups.is_empty() {
            p.calm { @if selectors.is_empty() { "No server has been configured yet." } @else { "No servers match." } }
        } @else {
            table.failures.results {
                (table_head(&["Result", "Servers", "If reprovisioned now", "Names"]))
                tbody { @for group in &groups { (group_row(group)) } }
            }
        }
        @if is_truncated || is_partial {
            p.calm { "Only part of the fleet is shown. " code { "quartermaster diff" } " shows all servers." }
        }
        @if has_outdated {
            p.calm { (fix(&format!("To update the outdated servers: {command}"))) }
        }
    };
    vec![("outdated", html)]
}

/// The row for servers with the same result.
fn group_row(group: &PreflightGroup) -> Html {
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
                @if group.hosts > group.names.len() { "…" }
            }
        }
    }
}
