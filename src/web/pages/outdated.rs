//! Renders the results of preflight checks: for all servers (`/outdated`), and the parts that other pages show too.

use maud::{Html, html};
use quartermaster_actors::model::{PreflightGroup, PreflightOutcome, PreflightResult};
use quartermaster_common::page::{Text, count, in_url};
use quartermaster_common::quote::quoted;

use super::draft::Draft;
use super::list::unreadable_rows;
use super::manual::{fix, with_code};
use super::{Part, host_link, part, table_head};
use crate::api::UnreadableRows;
use crate::web::feedback::Feedback;
use crate::web::outdated::group_id;
use crate::web::selectors::SelectorInput;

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

pub(in crate::web) fn outdated(
    parts: &[Part],
    select: &SelectorInput,
    is_admin: bool,
    feedback: &mut Feedback,
) -> Html {
    let draft = Draft::take(feedback, "diff");
    html! {
        h1 { "Outdated servers" }
        form.filter action="/outdated" method="get" { (draft.error()) (draft.selectors(select, is_admin)) button { "Show" } }
        p.calm {
            "List the servers that are " a href=(url("/hosts?mark=blocked", select)) { "blocked from renewal" } " or "
            a href=(url("/hosts?mark=outdated", select)) { "outdated" } "."
        }
        section id="outdated" aria-label="Servers by configuration drift" { (part(parts, "outdated")) }
    }
}

/// The live part of the page.
pub(in crate::web) fn outdated_parts(
    groups: &[PreflightGroup],
    select: &SelectorInput,
    unreadable: Option<&UnreadableRows>,
    not_checked: usize,
    is_partial: bool,
) -> Vec<Part> {
    let has_outdated = groups.iter().any(|group| group.preflight.is_outdated());

    let selectors = select.selectors().unwrap_or_default();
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
            (table(&html! { @for group in groups { (group_row(group, &link_to_all(group, select))) } }))
        }
        @if is_partial {
            p.calm { "Only part of the fleet is shown. " code { "quartermaster diff" } " shows all servers." }
        }
        @if has_outdated {
            p.calm { (fix(&format!("To update the outdated servers: {command}"))) }
        }
    };
    vec![("outdated", html)]
}

/// The live part of the page for one group, which has one page of its names. `None` if it has no servers any more.
pub(in crate::web) fn group_parts(
    group: Option<&PreflightGroup>,
    select: &SelectorInput,
    unreadable: Option<&UnreadableRows>,
    has_more: bool,
) -> Vec<Part> {
    let html = html! {
        (unreadable_rows(unreadable))
        @if let Some(group) = group {
            @let next = html! {
                @if let Some(last) = group.names.last().filter(|_| has_more) {
                    a rel="next" href={ (group_url(group, select)) "&after=" (in_url(last)) } { "Next page" }
                }
            };
            (table(&group_row(group, &next)))
        } @else {
            p.calm { "No server has this result any more." }
        }
        p.calm { a href=(url("/outdated", select)) { "Show all results" } }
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

/// The address of a page with the same selectors.
fn url(page: &str, select: &SelectorInput) -> String {
    match select.as_str() {
        "" => page.to_owned(),
        text => format!("{page}{}select={}", if page.contains('?') { '&' } else { '?' }, in_url(text)),
    }
}

fn group_url(group: &PreflightGroup, select: &SelectorInput) -> String {
    url(&format!("/outdated?group={}", group_id(group)), select)
}

fn link_to_all(group: &PreflightGroup, select: &SelectorInput) -> Html {
    html! { @if group.hosts > group.names.len() { a href=(group_url(group, select)) { "Show all " (count(group.hosts)) } } }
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
