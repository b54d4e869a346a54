//! `/`: the overview of the fleet, and the live parts that all viewers share. The same functions render the first view and all updates.

use quartermaster_actors::fleet::{CANNOT_CONFIRM, FleetOverview, RetriedHosts};
use quartermaster_actors::model::{HostState, RolloutView};
use quartermaster_kit::time::WallClock;

use super::chart::{bar, ranges, share_of_bar};
use super::hosts::failures;
use super::{buttons, csrf, part};
use crate::operate::{ButtonPlace, StatusReport, retry_summary};
use crate::web::access::Visitor;
use crate::web::html::{Html, Show, clock, count, grouped, in_url, short_span, span};
use crate::web::rate::{Range, Rate};

pub(in crate::web) fn overview(
    parts: &[Part],
    visitor: &Visitor,
    range: Range,
    retried: Option<RetriedHosts>,
) -> Html {
    let notice = retried.map(|retried| {
        let summary = upper_first(&retry_summary(retried));
        Html::of("<p class=\"notice good\" role=\"status\">{}.</p>\n", &[&summary])
    });
    let (failures, controls) = (part(parts, "failures"), part(parts, "controls"));
    let (failures, controls) = match visitor.admin() {
        None => (Html::of("<div id=\"failures\">{}</div>", &[&failures]), Html::default()),
        Some(session) => (
            Html::of(
                "<form action=\"/change\" method=\"post\">{}<div id=\"failures\">{}</div></form>",
                &[&csrf(session), &failures],
            ),
            Html::of(
                "<form class=\"controls\" action=\"/change\" method=\"post\" aria-label=\"Control\">{}<div id=\"controls\">{}</div></form>\n",
                &[&csrf(session), &controls],
            ),
        ),
    };
    let values: [&dyn Show; 9] = [
        &notice,
        &part(parts, "states"),
        &failures,
        &controls,
        &ranges(range),
        &part(parts, "rate"),
        &part(parts, "chart"),
        &part(parts, "rollout"),
        &part(parts, "process"),
    ];
    Html::of(
        "<h1 class=\"unseen\">Fleet</h1>\n{}\
         <section aria-labelledby=\"by-state\"><h2 id=\"by-state\">Servers by state</h2>\n<div id=\"states\">{}</div></section>\n\
         <section aria-labelledby=\"failing\"><h2 id=\"failing\">Failures by cause</h2>\n{}</section>\n{}\
         <section aria-labelledby=\"rate-title\"><div class=\"head\"><h2 id=\"rate-title\">Rate</h2>{}</div>\n\
         <p id=\"rate\" class=\"keys\">{}</p>\n<div id=\"chart\">{}</div></section>\n\
         <section aria-labelledby=\"staging\"><h2 id=\"staging\">Staging and renewal</h2>\n<div id=\"rollout\">{}</div></section>\n\
         <section class=\"quiet\" id=\"process\">{}</section>\n",
        &values,
    )
}

fn upper_first(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(chars).collect()
}

/// All data for the live parts, collected at one time.
#[derive(Debug, Clone)]
pub(crate) struct PageData {
    pub status: StatusReport,
    pub rate: Rate,
    pub overview: FleetOverview,
    /// False if `overview` is outdated, because the fleet didn't respond in time.
    pub overview_is_fresh: bool,
    pub now: WallClock,
}

/// The ID of an HTML element and its content.
pub(crate) type Part = (&'static str, Html);

/// Renders all shared parts. With `admin`, they contain buttons, but never a CSRF token, because they are the same for all
/// sessions.
pub(in crate::web) fn parts(data: &PageData, admin: bool) -> Vec<Part> {
    vec![
        ("state", state(data)),
        ("notices", notices(data)),
        ("states", states(data)),
        ("failures", failures(&data.overview.failures, admin)),
        ("rate", rate(data.rate)),
        ("rollout", rollout(&data.status.rollout)),
        ("controls", controls(&data.status, admin)),
        ("process", process(data)),
    ]
}

/// The title of the browser tab.
pub(in crate::web) fn title(data: &PageData) -> Html {
    let (_, state) = badge(&data.status);
    let rate = grouped(data.rate.provisioned);
    Html::of("{} · {}/min · {}", &[&state, &rate, &data.status.instance])
}

/// CSS class and label for the state of the instance.
fn badge(status: &StatusReport) -> (&'static str, &'static str) {
    match status.ready.role.as_str() {
        "draining" => ("busy", "Draining"),
        "paused" => ("warn", "Paused"),
        _ if !status.link.connected => ("bad", "Not connected"),
        _ if !status.ready.ready => ("bad", "Not ready"),
        "standby" => ("idle", "Standby"),
        _ if status.cluster == "election" => ("good", "Leading"),
        _ => ("good", "Working"),
    }
}

fn state(data: &PageData) -> Html {
    let (class, word) = badge(&data.status);
    let leader = data.status.ready.leader.as_ref();
    let details = match (data.status.cluster.as_str(), leader) {
        ("election", Some(leader)) if leader.own => {
            Html::of("this instance leads for {}", &[&span(leader.for_seconds)])
        }
        ("election", Some(leader)) => Html::of("leader: {}", &[&leader.name]),
        ("election", None) if data.status.run_state.leading => Html::of("this instance leads", &[]),
        ("election", None) => Html::of("no leader is known", &[]),
        ("shared", _) => Html::of("shares the work with other instances", &[]),
        _ => Html::default(),
    };
    Html::of("<span class=\"badge {}\">{}</span> <span class=\"told\">{}</span>", &[&class, &word, &details])
}

/// Important messages: a pause, why this instance isn't ready, and what its operator should fix.
fn notices(data: &PageData) -> Html {
    let mut html = Html::default();
    let status = &data.status;
    if let Some(paused) = &status.run_state.paused {
        html.put(
            "<p class=\"notice warn\"><strong>Paused</strong> by {} since {}: {}</p>\n",
            &[&paused.who, &clock(paused.since), &paused.why],
        );
    }
    if !status.rollout.not_serving.is_empty() {
        let links = status.rollout.not_serving.iter().map(|host| Html::of(" {}", &[&host_link(host)]));
        html.put(
            "<p class=\"notice bad\"><strong>Not serving:</strong>{}</p>\n",
            &[&links.collect::<Html>()],
        );
    }
    for reason in &status.ready.reasons {
        html.put("<p class=\"notice bad\"><strong>Not ready:</strong> {}</p>\n", &[reason]);
    }
    for warning in &status.warnings {
        html.put("<p class=\"notice warn\"><strong>Warning:</strong> {}</p>\n", &[warning]);
    }
    if !data.overview_is_fresh {
        html.put(
            "<p class=\"notice warn\"><strong>Older figures:</strong> the current figures are not \
             available; failures, the oldest waiting host and the slowest step may be outdated</p>\n",
            &[],
        );
    }
    html
}

/// A link to the page of a host.
pub(crate) fn host_link(name: &str) -> Html {
    Html::of("<a class=\"host\" href=\"/hosts/{}\">{}</a>", &[&in_url(name), &name])
}

fn rate(rate: Rate) -> Html {
    Html::of(
        "<span><span class=\"key\"></span><b>{}</b> provisioned a minute</span> <span><span class=\"key failed\"></span><b>{}</b> failed a minute</span>",
        &[&grouped(rate.provisioned), &grouped(rate.failed)],
    )
}

/// The label of a state and its explanation.
pub(super) const fn state_label(state: HostState) -> (&'static str, &'static str) {
    match state {
        HostState::Waiting => ("Waiting", "in the queue"),
        HostState::Provisioning => ("Provisioning", "being configured"),
        HostState::Restarting => ("Restarting", "configured, not seen since"),
        HostState::Serving => ("Serving", "seen as a server"),
        HostState::Unconfirmed => ("Unconfirmed", "not seen in time"),
        HostState::Retrying => ("Retrying", "failed, will be retried"),
        HostState::Deferred => ("Deferred", "deferred by the helper"),
        HostState::Failed => ("Failed", "failed for too long"),
    }
}

/// The number of hosts in each state, with the one that takes longest.
fn states(data: &PageData) -> Html {
    let fleet = &data.status.fleet;
    let rows = HostState::ALL.into_iter().map(|state| {
        let (label, meaning) = state_label(state);
        let (name, number) = (state.name(), fleet.counts.of(state));
        let class = if number > 0 { name } else { "none" };
        Html::of(
            "<li class=\"{}\"><a href=\"/hosts?state={}\"><span class=\"dot {}\"></span>{}</a> <b>{}</b> <span class=\"meaning\">{}{}</span></li>\n",
            &[&class, &name, &name, &label, &count(number), &meaning, &longest(state, &data.overview)],
        )
    });
    let bar = bar(&HostState::ALL.map(|state| (state.name(), fleet.counts.of(state))));
    let mut html = Html::of("{}<ul class=\"states\">\n{}</ul>\n", &[&bar, &rows.collect::<Html>()]);
    if fleet.counts.unconfirmed > 0 && !fleet.sees_restarts {
        html.put("<p class=\"calm\">Unconfirmed servers: {}.</p>\n", &[&CANNOT_CONFIRM]);
    }
    if fleet.turned_away_total > 0 {
        html.put(
            "<p class=\"calm\">{} discovered servers were dropped because too many were waiting; the next discovery will find them again.</p>\n",
            &[&grouped(fleet.turned_away_total)],
        );
    }
    html
}

/// The limit of staging, and when credentials expire.
fn rollout(view: &RolloutView) -> Html {
    let credentials = &view.credentials;
    let figures = [
        ("revision", Some(view.revision.clone())),
        (
            "not confirmed yet",
            view.limit.map(|limit| format!("{} of at most {}", count(view.unconfirmed), count(limit))),
        ),
        ("to be called back", (view.requested > 0).then(|| count(view.requested))),
        ("next expiry", credentials.next_expiry.map(clock)),
        ("overdue", (credentials.known > 0).then(|| count(credentials.overdue))),
        ("signing token expires", credentials.signer_expires.map(clock)),
        ("CA expires", credentials.ca_expires.map(clock)),
    ];
    let mut html =
        facts(&figures.into_iter().filter_map(|(name, value)| Some((name, value?))).collect::<Vec<_>>());
    // Week 0 has the stranded servers.
    let weeks = std::iter::once(&credentials.stranded).chain(&credentials.by_week);
    let most = weeks.clone().max().copied().unwrap_or(0);
    let rows = weeks.enumerate().filter(|(_, hosts)| **hosts > 0).map(|(week, hosts)| {
        let label = if week == 0 { "Stranded".to_owned() } else { format!("In week {week}") };
        let bar = share_of_bar(*hosts as u64, most as u64);
        Html::of(
            "<li><a href=\"/hosts?expires={}w\">{}</a> <b>{}</b>{}</li>\n",
            &[&week, &label, &count(*hosts), &bar],
        )
    });
    if most > 0 {
        html.put(
            "<p class=\"calm\">Servers by expiry, in weeks from now</p>\n<ul class=\"weeks\">\n{}</ul>\n",
            &[&rows.collect::<Html>()],
        );
    }
    html
}

/// The host that takes longest in a state.
fn longest(state: HostState, overview: &FleetOverview) -> Html {
    match (state, &overview.oldest_waiting, &overview.slowest_step) {
        (HostState::Waiting, Some(oldest), _) => {
            let waited = span(oldest.waited_ms / 1000);
            Html::of("; longest {}: {}", &[&waited, &host_link(oldest.identity.as_str())])
        }
        (HostState::Provisioning, _, Some(slowest)) => {
            let tries = if slowest.tries > 1 { format!(" (try {})", slowest.tries) } else { String::new() };
            let (took, host) = (short_span(slowest.took_ms), host_link(slowest.identity.as_str()));
            Html::of("; slowest <code>{}</code> {}{}: {}", &[&slowest.step, &took, &tries, &host])
        }
        _ => Html::default(),
    }
}

/// The buttons available in the current run state. The page adds the form around them.
fn controls(status: &StatusReport, admin: bool) -> Html {
    let place = if status.run_state.paused.is_some() { ButtonPlace::Paused } else { ButtonPlace::Running };
    if !admin || (place == ButtonPlace::Running && status.run_state.draining) {
        return Html::default();
    }
    buttons(|other| other == place, None)
}

/// The state of the broker connection and of the actors.
fn process(data: &PageData) -> Html {
    let link = &data.status.link;
    let since = span(link.since_seconds);
    let broker = match &link.server {
        Some(server) => {
            Html::of("<p><span class=\"dot good\"></span><code>{}</code> for {}</p>\n", &[server, &since])
        }
        None => Html::of(
            "<p class=\"bad\"><span class=\"dot bad\"></span>not connected for {}: {}</p>\n",
            &[&since, &link.last_error],
        ),
    };
    let numbers = [
        ("requests", link.requests),
        ("replies", link.replies),
        ("awaited replies", link.pending),
        ("rejected replies", link.rejected),
        ("conflicting replies", link.conflicts),
        ("dropped discoveries", link.dropped),
        ("logins", link.connects),
        ("refused logins", link.refused_logins),
    ];
    let actors = data.status.actors.iter().map(|actor| {
        let class = if actor.state == "running" { "good" } else { "bad" };
        let restarts =
            (actor.lives > 1).then(|| Html::of(", life {}: {}", &[&actor.lives, &actor.last_decision]));
        Html::of(
            "<li><span class=\"dot {}\"></span>{} <span class=\"meaning\">{}{}</span></li>\n",
            &[&class, &actor.name, &actor.state, &restarts],
        )
    });
    Html::of(
        "<h2 id=\"broker\">Broker</h2>\n{}{}<h2 id=\"actors\">Parts of this process</h2>\n<ul class=\"actors\">\n{}</ul>\n",
        &[&broker, &facts(&numbers.map(|(name, number)| (name, grouped(number)))), &actors.collect::<Html>()],
    )
}

/// A list of names and values.
pub(super) fn facts(facts: &[(&str, String)]) -> Html {
    let rows =
        facts.iter().map(|(name, value)| Html::of("<div><dt>{}</dt><dd>{}</dd></div>\n", &[name, value]));
    Html::of("<dl class=\"facts\">\n{}</dl>\n", &[&rows.collect::<Html>()])
}
