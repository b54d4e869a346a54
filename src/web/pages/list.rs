//! Renders the list of hosts (`/hosts`): a fixed frame with the filters, and the table, which is sent again when
//! it changes.

use maud::{Html, html};
use quartermaster_actors::model::{AttemptResult, HostState, PreflightResult, shown_cause};
use quartermaster_actors::scheduler::{FleetOverview, HostView};
use quartermaster_common::page::{Text, clock, count, span};

use super::actions::retry_all;
use super::hosts::{next_try, running_step};
use super::manual::with_code;
use super::marks::ServerMarks;
use super::overview::{Part, host_link, state_label};
use super::part;
use crate::api::{HostsReport, UnreadableRows};
use crate::web::access::Visitor;
use crate::web::list::{Column, HostList};

/// The page with its filters. `overview` contains the causes to choose from.
pub(in crate::web) fn hosts(
    list: &HostList,
    overview: &FleetOverview,
    parts: &[Part],
    visitor: &Visitor,
) -> Html {
    let search = &list.query;
    let states = HostState::ALL.map(|state| (state.name(), state_label(state)));
    let state = search.state.map_or("", HostState::name);
    let cause = search.cause.as_deref().unwrap_or_default();

    // The chosen cause stays in the list, even if no server has it any more.
    let reasons = overview.problems.iter().map(|problem| &*problem.advice.reason);
    let mut causes: Vec<_> =
        reasons.map(|reason| (reason, shown_cause(reason, overview.has_rules))).collect();
    if overview.shutdowns.hosts > 0 {
        causes.push((AttemptResult::ShutDown.name(), "shut down"));
    }
    if !cause.is_empty() && !causes.iter().any(|(known, _)| *known == cause) {
        causes.push((cause, cause));
    }

    html! {
        h1 { "Servers" }
        form.filter action="/hosts" method="get" {
            label.wide {
                "Name (substring or patterns) "
                input id="text" type="search" name="q" value=(Text(list.search())) maxlength="255"
                    placeholder="web* db1.example.net" autocomplete="off" spellcheck="false"
                    autocapitalize="none";
            }
            (list.select.field(visitor.admin().is_some()))
            (choice("state", "State", &states, state))
            @if !causes.is_empty() { (choice("cause", "Cause", &causes, cause)) }
            @if let Some(time) = &search.expires_within {
                (choice("expires", "Expires within", &[(time, time)], time))
            }
            input type="hidden" name="sort" value=(list.order.parameter());
            button { "Show" }
        }
        @if let (Some(session), Some(cause)) = (visitor.admin(), &search.cause) {
            // A retry can't reach a server that was shut down, and would reach those that the selectors leave out.
            @if !search.selects_shutdowns() && search.select.is_empty() { (retry_all(session, cause)) }
        }
        section id="list" aria-label="Search results" { (part(parts, "list")) }
    }
}

/// A drop-down list with an additional option for any value.
fn choice(name: &str, label: &str, values: &[(&str, &str)], chosen: &str) -> Html {
    html! {
        label {
            (label) " "
            select name=(name) {
                option value="" { "any" }
                @for (value, text) in values {
                    option value=(Text(value)) selected[*value == chosen] { (Text(text)) }
                }
            }
        }
    }
}

/// The live part of the page: the table of hosts. `preflight_of` returns a server's latest preflight check.
pub(in crate::web) fn hosts_parts(
    list: &HostList,
    found: &HostsReport,
    preflight_of: impl Fn(&HostView) -> Option<PreflightResult>,
) -> Vec<Part> {
    let page = &found.page;
    let unreadable = unreadable_rows(found.unreadable_rows.as_ref());
    if page.hosts.is_empty() {
        return vec![(
            "list",
            html! { (unreadable) p.calm { "No servers match. " a href="/hosts" { "Show all" } } },
        )];
    }

    let has_networks = page.hosts.iter().any(|host| host.network.is_some());
    let html = html! {
        (unreadable)
        p.found {
            @if page.is_approximate { "about " }
            b { (count(page.total)) } @if page.total == 1 { " server" } @else { " servers" }
        }
        table.hosts.servers {
            thead {
                tr {
                    @for column in Column::ALL { (heading(list, column)) }
                    @if has_networks { th scope="col" { "Network" } }
                }
            }
            tbody {
                @for host in &page.hosts {
                    @let marks = ServerMarks::of(host, preflight_of(host).as_ref());
                    (row(host, marks, found.has_rules, has_networks))
                }
            }
        }
        p.paging {
            @if !list.is_first_page() { a href=(list.url(list.order)) { "First page" } " " }
            @if let Some(next) = list.next_url(found) { a rel="next" href=(next) { "Next page" } }
        }
    };
    vec![("list", html)]
}

/// Names the servers that the selectors could not examine.
pub(super) fn unreadable_rows(rows: Option<&UnreadableRows>) -> Html {
    html! {
        @if let Some(rows) = rows {
            div.notice.bad role="alert" { @for line in rows.lines() { div { (with_code(&line)) } } }
        }
    }
}

/// A link that sorts by this column, or reverses its order.
fn heading(list: &HostList, column: Column) -> Html {
    let (direction, arrow) =
        if list.order.is_descending { ("descending", " ↓") } else { ("ascending", " ↑") };
    let direction = (column == list.order.column).then_some(direction);

    html! {
        th scope="col" aria-sort=[direction] {
            a href=(list.url(list.order.after_click(column))) { (column.label()) }
            @if direction.is_some() { span aria-hidden="true" { (arrow) } }
        }
    }
}

fn row(host: &HostView, marks: ServerMarks, has_rules: bool, has_networks: bool) -> Html {
    html! {
        tr data-key=(Text(host.identity.as_str())) {
            th scope="row" { (host_link(host.identity.as_str())) }
            td.state { (marks.dot()) (state_label(host.state)) (marks.badges()) }
            td.time.since { (span(host.in_state_ms / 1000)) }
            td.why { (activity(host, has_rules)) }
            td.time.expires { @if let Some(credential) = &host.credential { (clock(credential.expires)) } }
            td.time.seen { (span(host.last_seen_ms / 1000)) " ago" }
            @if has_networks { td.network { (Text(host.network.as_deref().unwrap_or_default())) } }
        }
    }
}

/// Describes in one line what a host is doing.
fn activity(host: &HostView, has_rules: bool) -> Html {
    let has_text = host.step.is_some() || host.failure.is_some() || host.note.is_some();
    let credential =
        host.credential.as_ref().filter(|credential| credential.stranded || credential.problem.is_some());

    html! {
        (running_step(host, has_rules))
        @if let Some(failure) = &host.failure {
            @if host.step.is_some() { " · last failure: " }
            span.cause { (Text(shown_cause(&failure.advice.reason, has_rules))) } " "
            (with_code(&failure.advice.detail))
            " · " span.whole { "next attempt: " (next_try(host)) }
        }
        @if let Some(note) = &host.note {
            @if host.step.is_some() || host.failure.is_some() { " · " }
            (with_code(note))
        }
        @if let Some(credential) = credential {
            @if has_text { " · " }
            @if credential.stranded { span.cause { "out of service" } " " }
            @if let Some(problem) = &credential.problem { "not renewed: " (with_code(problem)) }
        }
    }
}
