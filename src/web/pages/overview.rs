//! Renders the overview of the fleet (`/`), and the live parts that all viewers share.
//!
//! The same functions render the first view and all updates.

use maud::{Html, html};
use quartermaster_actors::model::{HostState, TrackerView, shown_cause};
use quartermaster_actors::scheduler::{CANNOT_CONFIRM, FleetOverview, SlowestStep};
use quartermaster_common::page::{Text, clock, count, grouped, in_url, short_span, span};
use quartermaster_kit::time::WallClock;

use super::actions::{buttons_where, instance_button, live_form};
use super::chart::{bar, ranges, share_of_bar};
use super::draft::Draft;
use super::health_summary::{banner, health_summary, problems};
use super::{csrf, part};
use crate::api::{ButtonPlace, StatusReport};
use crate::web::access::Visitor;
use crate::web::feedback::Feedback;
use crate::web::rate::{Range, Rate};

/// The frame of the page, filled with its parts.
pub(in crate::web) fn overview(
    parts: &[Part],
    visitor: &Visitor,
    range: Range,
    feedback: &mut Feedback,
) -> Html {
    let failures = html! { div id="failures" { (part(parts, "failures")) } };
    html! {
        h1.unseen { "Fleet" }
        section aria-labelledby="failing" {
            h2 id="failing" { "Failures by cause" }
            @if let Some(session) = visitor.admin() {
                form action="/change" method="post" { (csrf(session)) (failures) }
            } @else {
                (failures)
            }
        }
        section aria-labelledby="by-state" {
            h2 id="by-state" { "Servers by state" }
            div id="states" { (part(parts, "states")) }
        }
        @if let Some(session) = visitor.admin() {
            div.controls role="group" aria-label="Control" {
                @for (operation, button) in buttons_where(is_on_overview) {
                    @let draft = Draft::take(feedback, operation);
                    (live_form(session, operation, parts, &draft, |draft| instance_button(operation, button, draft)))
                }
            }
        }
        section aria-labelledby="rate-title" {
            div.head { h2 id="rate-title" { "Rate" } (ranges(range)) }
            p id="rate" class="keys" { (part(parts, "rate")) }
            div id="chart" { (part(parts, "chart")) }
        }
        section aria-labelledby="staging" {
            h2 id="staging" { "Canary rollout and renewal" }
            div id="rollout" { (part(parts, "rollout")) }
        }
        section.quiet id="process" { (part(parts, "process")) }
    }
}

pub(super) fn upper_first(text: &str) -> String {
    let mut chars = text.chars();
    let Some(first) = chars.next() else { return String::new() };
    format!("{}{}", first.to_ascii_uppercase(), chars.as_str())
}

/// All data for the live parts, collected at one time.
#[derive(Debug, Clone)]
pub(crate) struct PageData {
    pub status: StatusReport,
    /// The other instances of a cluster.
    pub others: Vec<StatusReport>,
    /// Whether all of them were asked.
    pub asked_all: bool,
    pub rate: Rate,
    pub overview: FleetOverview,
    /// False if `overview` is outdated, because the fleet didn't respond in time.
    pub overview_is_fresh: bool,
    pub now: WallClock,
}

/// The ID of an HTML element and its content.
pub(crate) type Part = (&'static str, Html);

/// Renders all shared parts. With `admin`, they contain buttons, but never a CSRF token, because they are the
/// same for all sessions.
pub(in crate::web) fn parts(data: &PageData, admin: bool) -> Vec<Part> {
    let mut parts = vec![
        ("state", state(data)),
        ("notices", banner(data, admin)),
        ("states", states(data)),
        ("failures", problems(data, admin)),
        ("rate", rate(data.rate)),
        ("rollout", canary_and_renewal(&data.status.tracker)),
        ("process", broker_and_actors(data)),
    ];
    if admin {
        parts.extend(controls(&data.status));
    }
    parts
}

/// The title of the browser tab.
pub(in crate::web) fn title(data: &PageData) -> Html {
    let (_, state) = badge(&data.status);
    let rate = grouped(data.rate.provisioned);
    let health_summary = health_summary(data);

    html! {
        (state) " · "
        @if health_summary.is_bad { (Text(&health_summary.headline)) " · " }
        (rate) "/min · " (Text(&data.status.instance))
    }
}

/// CSS class and label for the state of the instance. The first that applies wins.
fn badge(status: &StatusReport) -> (&'static str, &'static str) {
    match status.ready.role.as_str() {
        "draining" => ("busy", "Draining"),
        _ if !status.link.connected => ("bad", "Not connected"),
        "paused" => ("warn", "Paused"),
        _ if !status.ready.ready => ("bad", "Not ready"),
        "standby" => ("idle", "Standby"),
        _ if status.cluster == "election" => ("good", "Leading"),
        _ => ("good", "Working"),
    }
}

/// The badge in the header, and the instance's role in its cluster.
fn state(data: &PageData) -> Html {
    let (class, word) = badge(&data.status);
    // The health summary is about all servers and instances. If it finds a fault, the badge must not look good.
    let class = if class == "good" && health_summary(data).is_bad { "warn" } else { class };

    html! {
        span.badge.(class) { (word) } " "
        span.told {
            @match (data.status.cluster.as_str(), &data.status.ready.leader) {
                ("election", Some(leader)) if leader.own => {
                    "this instance has been leader for " (span(leader.for_seconds))
                }
                ("election", Some(leader)) => { "leader: " (Text(&leader.name)) }
                ("election", None) if data.status.run_state.leading => { "this instance is the leader" }
                ("election", None) => { "no leader is known" }
                ("shared", _) => { "shares the work with other instances" }
                _ => {}
            }
        }
    }
}

pub(crate) fn host_link(name: &str) -> Html {
    html! { a.host href={ "/hosts/" (in_url(name)) } { (Text(name)) } }
}

fn rate(rate: Rate) -> Html {
    html! {
        span { span.key {} b { (grouped(rate.provisioned)) } " provisioned per minute" } " "
        span { span.key.failed {} b { (grouped(rate.failed)) } " failed per minute" }
    }
}

pub(super) const fn state_label(state: HostState) -> &'static str {
    match state {
        HostState::Waiting => "Waiting",
        HostState::Provisioning => "Provisioning",
        HostState::Restarting => "Restarting",
        HostState::Serving => "Serving",
        HostState::Unconfirmed => "Unconfirmed",
        HostState::Retrying => "Retrying",
        HostState::Deferred => "Deferred",
        HostState::Absent => "Absent",
        HostState::Pending => "Pending",
        HostState::Failed => "Failed",
    }
}

const fn state_meaning(state: HostState) -> &'static str {
    match state {
        HostState::Waiting => "in the queue",
        HostState::Provisioning => "being configured",
        HostState::Restarting => "configured, not back yet",
        HostState::Serving => "in service",
        HostState::Unconfirmed => "did not come back in time",
        HostState::Retrying => "failed, will be retried",
        HostState::Deferred => "postponed, will be retried",
        HostState::Absent => "not responding for a long time",
        HostState::Pending => "waiting for admission",
        HostState::Failed => "no longer retried",
    }
}

/// The number of hosts in each state, with the host that has been there longest.
fn states(data: &PageData) -> Html {
    let fleet = &data.status.fleet;
    // Servers are only pending in a deployment that uses admission.
    let can_occur = |state: &HostState| *state != HostState::Pending || data.status.tracker.has_admission;

    html! {
        (bar(&HostState::ALL.map(|state| (state.name(), fleet.counts.of(state)))))
        ul.states {
            @for state in HostState::ALL.into_iter().filter(can_occur) {
                @let number = fleet.counts.of(state);
                li class=(if number > 0 { state.name() } else { "none" }) {
                    a href={ "/hosts?state=" (state.name()) } {
                        span.dot.(state.name()) {} (state_label(state))
                    }
                    " "
                    b { (count(number)) } " "
                    span.meaning { (state_meaning(state)) (slowest_host(state, &data.overview)) }
                }
            }
        }
        @if fleet.counts.unconfirmed > 0 && !fleet.sees_restarts {
            p.calm { "Unconfirmed servers: " (CANNOT_CONFIRM) "." }
        }
        @if fleet.turned_away_total > 0 {
            p.calm {
                (grouped(fleet.turned_away_total))
                " discovered servers were dropped because too many were waiting; "
                "the next discovery will find them again."
            }
        }
    }
}

/// The canary limit, and when credentials expire.
fn canary_and_renewal(view: &TrackerView) -> Html {
    let credentials = &view.credentials;
    let figures = [
        ("configuration revision", Some(view.revision.clone())),
        (
            "restarts not yet confirmed",
            view.limit.map(|limit| format!("{} of at most {}", count(view.unconfirmed), count(limit))),
        ),
        ("waiting to be reprovisioned", (view.requested > 0).then(|| count(view.requested))),
        ("next credential expiry", credentials.next_expiry.map(clock)),
        ("overdue for renewal", (credentials.known > 0).then(|| count(credentials.overdue))),
        ("signing token expires", credentials.signer_expires.map(clock)),
        ("CA expires", credentials.ca_expires.map(clock)),
    ];
    let known: Vec<_> = figures.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();

    html! { (facts(&known)) (expiry_by_week(view)) }
}

/// A bar for each week in which the credentials of servers expire.
fn expiry_by_week(view: &TrackerView) -> Html {
    let credentials = &view.credentials;
    // Week 0 has the servers that are out of service.
    let weeks = std::iter::once(&credentials.stranded).chain(&credentials.by_week);
    let peak = weeks.clone().max().copied().unwrap_or(0);

    html! {
        @if peak > 0 {
            p.calm { "Servers by credential expiry" }
            ul.weeks {
                @for (week, hosts) in weeks.enumerate().filter(|(_, hosts)| **hosts > 0) {
                    li {
                        a href={ "/hosts?expires=" (week) "w" } {
                            @match week {
                                0 => "Out of service",
                                1 => "Within a week",
                                _ => { "Within " (week) " weeks" }
                            }
                        }
                        " " b { (count(*hosts)) } (share_of_bar(*hosts as u64, peak as u64))
                    }
                }
            }
        }
    }
}

/// The host that takes longest in a state.
fn slowest_host(state: HostState, overview: &FleetOverview) -> Html {
    match (state, &overview.oldest_waiting, &overview.slowest_step) {
        (HostState::Waiting, Some(oldest), _) => {
            html! { "; longest " (span(oldest.waited_ms / 1000)) ": " (host_link(oldest.identity.as_str())) }
        }
        (HostState::Provisioning, _, Some(slowest)) => {
            html! { "; " (slowest_step(slowest, overview.has_rules)) ": " (host_link(slowest.identity.as_str())) }
        }
        _ => Html::default(),
    }
}

fn slowest_step(slowest: &SlowestStep, has_rules: bool) -> Html {
    html! {
        "slowest " code { (Text(shown_cause(&slowest.step, has_rules))) } " " (short_span(slowest.took_ms))
        @if slowest.tries > 1 { " (try " (slowest.tries) ")" }
    }
}

const fn is_on_overview(place: ButtonPlace) -> bool {
    matches!(place, ButtonPlace::Running | ButtonPlace::Paused)
}

/// A part for each action. It is empty unless the action is available in the current run state.
fn controls(status: &StatusReport) -> impl Iterator<Item = Part> {
    let place = if status.run_state.paused.is_some() { ButtonPlace::Paused } else { ButtonPlace::Running };
    let is_draining = place == ButtonPlace::Running && status.run_state.draining;

    buttons_where(is_on_overview).map(move |(operation, button)| {
        let is_available = button.place == place && !is_draining;
        (operation, html! { @if is_available { (instance_button(operation, button, &Draft::default())) } })
    })
}

/// The state of the broker connection and of the actors.
fn broker_and_actors(data: &PageData) -> Html {
    let link = &data.status.link;
    let since = span(link.since_seconds);
    let last_error = link.last_error.as_deref().filter(|error| !error.is_empty());
    let numbers = [
        ("requests", link.requests),
        ("replies", link.replies),
        ("pending replies", link.pending),
        ("rejected replies", link.rejected),
        ("conflicting replies", link.conflicts),
        ("dropped discoveries", link.dropped),
        ("connections", link.connects),
        ("authentication failures", link.refused_logins),
    ];

    html! {
        h2 id="broker" { "Broker" }
        @if let Some(server) = &link.server {
            p { span.dot.good {} code { (Text(server)) } " for " (since) }
        } @else {
            p.bad {
                span.dot.bad {} "not connected for " (since) ": "
                (Text(last_error.unwrap_or("still connecting")))
            }
        }
        (facts(&numbers.map(|(name, number)| (name, grouped(number)))))
        (actors(&data.status))
    }
}

/// The list of actors. It is folded while all of them run.
fn actors(status: &StatusReport) -> Html {
    let is_any_down = status.actors.iter().any(|actor| actor.state != "running");

    html! {
        details data-key="actors" open[is_any_down] {
            summary id="actors" { "Internal components, for bug reports" }
            ul.actors {
                @for actor in &status.actors {
                    li {
                        span.dot.(if actor.state == "running" { "good" } else { "bad" }) {}
                        (Text(&actor.name)) " "
                        span.meaning {
                            (Text(&actor.state))
                            @if actor.lives > 1 { ", started " (actor.lives) " times: " (Text(&actor.last_decision)) }
                        }
                    }
                }
            }
        }
    }
}

/// A list of names and values.
pub(super) fn facts(facts: &[(&str, String)]) -> Html {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd { (Text(value)) } } } } }
}
