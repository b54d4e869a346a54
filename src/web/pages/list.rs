//! Renders the list of hosts (`/hosts`): a fixed frame with the filters, and the table, which is sent again when
//! it changes.

use maud::{Html, html};
use quartermaster_actors::model::{AttemptResult, FailureReason, HostState, shown_cause};
use quartermaster_actors::scheduler::{FleetOverview, HostView};
use quartermaster_common::page::{Text, clock, count, span};

use super::actions::retry_all;
use super::draft::{Draft, Input};
use super::hosts::{next_try, running_step};
use super::manual::with_code;
use super::marks::ServerMarks;
use super::overview::{Part, host_link, state_label};
use super::part;
use crate::api::{HostsReport, UnreadableRows, servers};
use crate::web::access::Visitor;
use crate::web::feedback::Feedback;
use crate::web::list::{Column, HostList};

/// The page with its filters. `overview` contains the causes to choose from.
pub(in crate::web) fn hosts(
    list: &HostList,
    overview: &FleetOverview,
    parts: &[Part],
    visitor: &Visitor,
    feedback: &mut Feedback,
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

    let draft = Draft::take(feedback, "hosts");
    let name = Input {
        id: Some("text"),
        name: "q",
        fields: &["names", "text"],
        kind: Some("search"),
        value: &list.search(),
        placeholder: Some("web* db1.example.net"),
        max_length: Some(255),
        is_required: false,
    };

    html! {
        h1 { "Servers" }
        form.filter action="/hosts" method="get" {
            (draft.error())
            label.wide { "Name (substring or patterns) " (draft.input(&name)) }
            (draft.selectors(&list.select, visitor.admin().is_some()))
            (choice("state", "State", &states, state))
            @if !causes.is_empty() { (choice("cause", "Cause", &causes, cause)) }
            (choice("mark", "Marked as", &[("blocked", "blocked"), ("outdated", "outdated")], list.mark()))
            @if let Some(time) = &search.expires_within {
                (choice("expires", "Expires within", &[(time, time)], time))
            }
            input type="hidden" name="sort" value=(list.order.parameter());
            button { "Show" }
        }
        @if let Some(session) = visitor.admin().filter(|_| cause_to_retry(list).is_some()) {
            (retry_all(session, list, parts, &Draft::take(feedback, "retry")))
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

/// The cause of the list's servers, unless a retry can't reach them because they have left provisioning mode.
fn cause_to_retry(list: &HostList) -> Option<&str> {
    let cause = list.query.cause.as_deref()?;
    let has_left = list.query.selects_shutdowns() || cause == FailureReason::Unconfirmed.name();
    (!has_left && FailureReason::selectors().any(|known| known == cause)).then_some(cause)
}

/// The live parts of a list whose servers can't be selected now. `state` describes the instance.
pub(in crate::web) fn unknown_hosts_parts(state: &str) -> Vec<Part> {
    let why = html! { p.notice.warn { "The servers cannot be listed, because this instance is " (with_code(state)) } };
    vec![("list", why), ("retry", Html::default())]
}

/// The live parts of the page: the table of hosts, and for an admin the button that retries all of them.
pub(in crate::web) fn hosts_parts(
    list: &HostList,
    found: &HostsReport,
    admin: bool,
    marks_of: impl Fn(&HostView) -> ServerMarks,
) -> Vec<Part> {
    let page = &found.page;
    let retry = html! {
        @if let Some(cause) = cause_to_retry(list).filter(|_| admin && page.total > 0) {
            button.primary name="cause" value=(Text(cause)) {
                "Retry " @if page.is_approximate { "about " } (servers(page.total))
            }
        }
    };

    let servers = html! { (unreadable_rows(found.unreadable_rows.as_ref())) (table(list, found, marks_of)) };
    std::iter::once(("list", servers)).chain(admin.then_some(("retry", retry))).collect()
}

fn table(list: &HostList, found: &HostsReport, marks_of: impl Fn(&HostView) -> ServerMarks) -> Html {
    let page = &found.page;
    if page.hosts.is_empty() {
        return html! { p.calm { "No servers match. " a href="/hosts" { "Show all" } } };
    }

    let has_networks = page.hosts.iter().any(|host| host.network.is_some());
    html! {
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
                    (row(host, marks_of(host), found.has_rules, has_networks))
                }
            }
        }
        p.paging {
            @if !list.is_first_page() { a href=(list.url(list.order)) { "First page" } " " }
            @if let Some(next) = list.next_url(found) { a rel="next" href=(next) { "Next page" } }
        }
    }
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
