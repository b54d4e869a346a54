//! `/hosts`: a list of hosts, filtered by state, failure cause and name.

use quartermaster_actors::fleet::{FailureGroup, HostQuery, HostState, HostView};

use super::failures::next_try;
use super::parts::{Part, host_link, state_label};
use super::shell::{part, retry_all};
use crate::operate::HostsReport;
use crate::web::format::{clock, count, in_url, span};
use crate::web::guard::Visitor;
use crate::web::html::{Html, Show};

/// The page with its filters. `failures` contains the causes to choose from.
pub(in crate::web) fn hosts(
    search: &HostQuery,
    failures: &[FailureGroup],
    parts: &[Part],
    visitor: &Visitor,
) -> Html {
    let states = HostState::ALL.map(|state| (state.name(), state_label(state).0));
    let state = search.state.map_or("", HostState::name);
    let cause = search.cause.as_deref().unwrap_or_default();
    let mut causes: Vec<_> = failures.iter().map(|group| (&*group.cause, &*group.cause)).collect();
    if !cause.is_empty() && !causes.iter().any(|(known, _)| *known == cause) {
        causes.push((cause, cause));
    }
    let values: [&dyn Show; 6] = [
        &search.text,
        &choice("state", "State", &states, state),
        &(!causes.is_empty()).then(|| choice("cause", "Cause of failure", &causes, cause)),
        &search
            .expires_within
            .as_ref()
            .map(|time| choice("expires", "Expires within", &[(time, time)], time)),
        &visitor.admin().zip(search.cause.as_ref()).map(|(session, cause)| retry_all(session, cause)),
        &part(parts, "list"),
    ];
    Html::of(
        "<h1>Servers</h1>\n<form class=\"filter\" action=\"/hosts\" method=\"get\">\n\
         <label>Part of the name <input id=\"text\" type=\"search\" name=\"q\" value=\"{}\" maxlength=\"255\" \
         autocomplete=\"off\" spellcheck=\"false\" autocapitalize=\"none\"></label>\n{}{}{}<button>Show</button>\n</form>\n\
         {}<section id=\"list\" aria-label=\"Found\">{}</section>\n",
        &values,
    )
}

/// A drop-down list with an additional option for any value.
fn choice(name: &str, label: &str, values: &[(&str, &str)], chosen: &str) -> Html {
    let options = values.iter().map(|(value, text)| {
        let selected = Html::when(*value == chosen, " selected");
        Html::of("<option value=\"{}\"{}>{}</option>", &[value, &selected, text])
    });
    Html::of(
        "<label>{} <select name=\"{}\"><option value=\"\">any</option>{}</select></label>\n",
        &[&label, &name, &options.collect::<Html>()],
    )
}

/// The live part of the page: the list of hosts.
pub(in crate::web) fn list(search: &HostQuery, found: &HostsReport) -> Vec<Part> {
    let found = &found.page;
    if found.hosts.is_empty() {
        let nothing =
            Html::of("<p class=\"calm\">No server fits. <a href=\"/hosts\">Show all</a></p>\n", &[]);
        return vec![("list", nothing)];
    }
    let rows = found.hosts.iter().map(|host| {
        let values: [&dyn Show; 6] = [
            &host_link(host.identity.as_str()),
            &host.state.name(),
            &state_label(host.state).0,
            &span(host.in_state_ms / 1000),
            &activity(host),
            &span(host.last_seen_ms / 1000),
        ];
        Html::of(
            "<tr><th scope=\"row\">{}</th><td class=\"state\"><span class=\"dot {}\"></span>{}</td>\
             <td class=\"time\">{}</td><td class=\"why\">{}</td><td class=\"time\">{} ago</td></tr>\n",
            &values,
        )
    });
    let HostQuery { state, cause, text, expires_within, after, .. } = search;
    let [text, state, cause] = [text.as_deref(), state.map(HostState::name), cause.as_deref()]
        .map(|value| in_url(value.unwrap_or_default()));
    let expires =
        expires_within.as_deref().map(|time| format!("&expires={}", in_url(time))).unwrap_or_default();
    let filter = format!("q={text}&state={state}&cause={cause}{expires}");
    let first = after.is_some().then(|| Html::of("<a href=\"/hosts?{}\">First page</a> ", &[&filter]));
    let next = found.next.as_ref().map(|next| {
        Html::of(
            "<a rel=\"next\" href=\"/hosts?{}&amp;after={}\">Next page</a>",
            &[&filter, &in_url(next.as_str())],
        )
    });
    let noun = if found.total == 1 { "server" } else { "servers" };
    let html = Html::of(
        "<p class=\"found\"><b>{}</b> {}</p>\n<table class=\"hosts\"><thead><tr><th scope=\"col\">Server</th><th scope=\"col\">State</th>\
         <th scope=\"col\">For</th><th scope=\"col\">What</th><th scope=\"col\">Seen</th></tr></thead><tbody>\n{}</tbody></table>\n\
         <p class=\"paging\">{}{}</p>\n",
        &[&count(found.total), &noun, &rows.collect::<Html>(), &first, &next],
    );
    vec![("list", html)]
}

/// Describes in one line what a host is doing.
pub(super) fn activity(host: &HostView) -> Html {
    let mut html = Html::default();
    if let Some(step) = &host.step {
        html.put("<code>{}</code> for {}", &[step, &span(host.in_step_ms.unwrap_or_default() / 1000)]);
        if let Some(tries) = host.step_tries.filter(|tries| *tries > 1) {
            html.put(", try {}", &[&tries]);
        }
        if host.attempt > 1 {
            html.put(", attempt {}", &[&host.attempt]);
        }
    }
    if let Some(failure) = &host.failure {
        let next = next_try(host);
        let gap = if host.step.is_some() { " · before: " } else { "" };
        html.put(
            "{}<span class=\"cause\">{}</span> {} · <span class=\"whole\">next try: {}</span>",
            &[&gap, &failure.cause, &failure.error, &next],
        );
    }
    html.put("{}", &[&host.note]);
    if let Some(credential) = &host.credential {
        let gap = if html.as_str().is_empty() { "" } else { " · " };
        let stranded = Html::when(credential.stranded, "<span class=\"cause\">stranded</span> ");
        html.put("{}{}credentials valid until {}", &[&gap, &stranded, &clock(credential.expires)]);
        if let Some(problem) = &credential.problem {
            html.put("; not renewed: {}", &[problem]);
        }
    }
    html
}
