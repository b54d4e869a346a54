//! The list of hosts (`/hosts`), one host with its history (`/hosts/NAME`), and the failures of hosts by cause.

use quartermaster_actors::fleet::{FailureGroup, FailureView, HostQuery, HostView};
use quartermaster_actors::journal::{AttemptRecord, HelperRecord};
use quartermaster_actors::model::HostState;

use super::chart::share_of_bar;
use super::overview::{Part, facts, host_link, state_label};
use super::{buttons, csrf, part, retry_all};
use crate::operate::{ButtonPlace, HostReport, HostsReport};
use crate::web::access::Visitor;
use crate::web::html::{Html, Show, clock, count, in_url, short_span, span};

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

pub(in crate::web) fn host(
    report: &HostReport,
    parts: &[Part],
    visitor: &Visitor,
    done: Option<&str>,
) -> Html {
    let name = &report.host;
    let notice = done.map(|done| Html::of("<p class=\"notice good\" role=\"status\">{}</p>\n", &[&done]));
    let controls = visitor.admin().filter(|_| report.now.is_some()).map(|session| {
        let buttons = buttons(|place| matches!(place, ButtonPlace::Host { .. }), Some(name));
        Html::of(
            "<form class=\"controls\" action=\"/change\" method=\"post\">{}{}</form>\n",
            &[&csrf(session), &buttons],
        )
    });
    Html::of(
        "<h1 class=\"host\">{}</h1>\n{}<div id=\"now\">{}</div>\n{}<section aria-labelledby=\"history-title\">\
         <h2 id=\"history-title\">History, newest first</h2>\n<div id=\"history\">{}</div></section>\n",
        &[name, &notice, &part(parts, "now"), &controls, &part(parts, "history")],
    )
}

/// The live parts of the page: the current state and the history.
pub(in crate::web) fn host_parts(report: &HostReport) -> Vec<Part> {
    let newest = report.history.last();
    let now = match &report.now {
        Some(host) => current_state(host, newest),
        None => {
            Html::of("<p class=\"calm\">This server is not in the fleet now; this is its history.</p>\n", &[])
        }
    };
    let attempts = report.running.iter().chain(report.history.iter().rev());
    // Expand the last finished attempt as well as the running one, because it explains why there is another.
    let is_open = |attempt: &AttemptRecord| newest.is_none_or(|newest| attempt.cycle >= newest.cycle);
    let mut history: Html = attempts.map(|attempt| one_attempt(attempt, is_open(attempt))).collect();
    if history.as_str().is_empty() {
        history = Html::of("<p class=\"calm\">No attempt yet.</p>\n", &[]);
    }
    vec![("now", now), ("history", history)]
}

fn current_state(host: &HostView, newest: Option<&AttemptRecord>) -> Html {
    let is_planned = host.retry_in_ms.is_some() || host.failure.is_some();
    let facts = facts(&[
        ("attempt", host.attempt.to_string()),
        ("failures in a row", host.failures.to_string()),
        ("next try", if is_planned { next_try(host) } else { "–".to_owned() }),
        ("time in the queue", span(host.waited_ms / 1000)),
        ("first seen", format!("{} ago", span(host.first_seen_ms / 1000))),
        ("last seen", format!("{} ago", span(host.last_seen_ms / 1000))),
    ]);
    // Usually the newest attempt already shows the error.
    let is_shown = |error: &String| newest.is_some_and(|newest| newest.error.as_ref() == Some(error));
    let failure = host.failure.as_ref().filter(|failure| !is_shown(&failure.error)).map(|failure| {
        Html::of(
            "<section class=\"last-failure\" aria-label=\"Last failure\"><p class=\"when\">Failed {} ago</p>\
             <div class=\"why\"><span class=\"cause\">{}</span> {}</div></section>\n",
            &[&span(failure.ago_ms / 1000), &failure.cause, &reason(failure, "now")],
        )
    });
    let values: [&dyn Show; 6] = [
        &host.state.name(),
        &state_label(host.state).0,
        &span(host.in_state_ms / 1000),
        &activity(&HostView { failure: None, ..host.clone() }),
        &facts,
        &failure,
    ];
    Html::of(
        "<p class=\"now\"><span class=\"dot {}\"></span><b>{}</b> for {} <span class=\"doing\">{}</span></p>\n{}{}",
        &values,
    )
}

fn one_attempt(attempt: &AttemptRecord, open: bool) -> Html {
    let AttemptRecord { cycle, cause, error, .. } = attempt;
    let reason = (error.is_some() || cause.is_some())
        .then(|| Html::of("<p class=\"why\"><span class=\"cause\">{}</span> {}</p>\n", &[cause, error]));
    let error = error.as_deref().unwrap_or_default();
    let output = attempt.helper.as_ref();
    let output = output.map(|helper| helper_output(helper, &cycle.to_string(), error, open));
    let values: [&dyn Show; 11] = [
        cycle,
        &Html::when(open, " open"),
        &attempt.attempt,
        &attempt.ending.colour(),
        &attempt.ending.name().replace('_', " "),
        &clock(attempt.began_ms.div_euclid(1000)),
        &short_span(attempt.took_ms),
        cycle,
        &reason,
        &steps(attempt),
        &output,
    ];
    Html::of(
        "<details class=\"attempt\" data-key=\"{}\"{}><summary>Attempt {} <span class=\"badge small {}\">{}</span> \
         <span class=\"when\">{} · {} · cycle {}</span></summary>\n{}{}{}</details>\n",
        &values,
    )
}

fn steps(attempt: &AttemptRecord) -> Html {
    if attempt.steps.is_empty() {
        return Html::default();
    }
    let rows = attempt.steps.iter().map(|step| {
        let error = match &step.error {
            Some(_) if step.error == attempt.error => Some("as above"),
            error => error.as_deref(),
        };
        let values: [&dyn Show; 5] = [
            &step.step,
            &short_span(step.took_ms),
            &share_of_bar(step.took_ms, attempt.took_ms),
            &step.tries,
            &error,
        ];
        Html::of(
            "<tr><th scope=\"row\"><code>{}</code></th><td class=\"time\">{}</td><td class=\"share\">{}</td><td class=\"tries\">{}</td><td class=\"why\">{}</td></tr>\n",
            &values,
        )
    });
    Html::of(
        "<table class=\"steps\"><thead><tr><th scope=\"col\">Step</th><th scope=\"col\">Took</th><th scope=\"col\" class=\"share\">Share</th>\
         <th scope=\"col\">Tries</th><th scope=\"col\">Error</th></tr></thead><tbody>\n{}</tbody></table>\n",
        &[&rows.collect::<Html>()],
    )
}

/// Renders the failures. Users who can make changes get buttons; the page adds the form around them.
pub(super) fn failures(groups: &[FailureGroup], admin: bool) -> Html {
    if groups.is_empty() {
        return Html::of("<p class=\"calm\">No server is failing.</p>\n", &[]);
    }
    let rows: Html = groups.iter().map(|group| row(group, admin)).collect();
    Html::of(
        "<table class=\"failures\"><thead><tr><th scope=\"col\">Cause</th><th scope=\"col\">Servers</th><th scope=\"col\">First</th>\
         <th scope=\"col\">For example</th><th scope=\"col\"><span class=\"unseen\">What to do</span></th></tr></thead><tbody>\n{}</tbody></table>\n",
        &[&rows],
    )
}

fn row(group: &FailureGroup, admin: bool) -> Html {
    let FailureGroup { cause, hosts, since_ms, example } = group;
    let retry = " <button class=\"small\" name=\"cause\" value=\"{}\">Retry all<span class=\"unseen\"> with cause {}</span></button>";
    let values: [&dyn Show; 8] = [
        cause,
        &count(*hosts),
        &span(since_ms / 1000),
        &host_link(example.identity.as_str()),
        &example.failure.as_ref().map(|failure| reason(failure, cause)),
        &in_url(cause),
        cause,
        &admin.then(|| Html::of(retry, &[cause, cause])),
    ];
    Html::of(
        "<tr><th scope=\"row\"><span class=\"cause\">{}</span></th><td class=\"many\">{}</td><td class=\"time\">{} ago</td>\
         <td class=\"why\">{}<div>{}</div></td><td class=\"next\"><a href=\"/hosts?cause={}\">See all<span class=\"unseen\"> with cause {}</span></a>\
         {}</td></tr>\n",
        &values,
    )
}

/// Describes when a host is retried.
pub(super) fn next_try(host: &HostView) -> String {
    match (host.state, host.retry_in_ms) {
        (HostState::Failed, _) => "given up".to_owned(),
        (_, Some(0)) => "now".to_owned(),
        (_, Some(wait)) => format!("in {}", span(wait.div_ceil(1000))),
        (HostState::Provisioning, None) => "under way".to_owned(),
        (HostState::Waiting, None) => "in the queue".to_owned(),
        (_, None) => "not planned".to_owned(),
    }
}

/// The error and the helper's output, of which only the last line is shown until it is expanded.
pub(super) fn reason(failure: &FailureView, key: &str) -> Html {
    let output = failure.helper.as_ref().map(|helper| helper_output(helper, key, &failure.error, false));
    Html::of("{}{}", &[&failure.error, &output])
}

/// How a helper run ended, with its output. The summary shows the last line unless `error` contains it.
pub(super) fn helper_output(helper: &HelperRecord, key: &str, error: &str, open: bool) -> Html {
    let HelperRecord { ending, took_ms, stderr, .. } = helper;
    let took = short_span(*took_ms);
    let Some(last) = stderr.last() else {
        return Html::of("<p class=\"said\">helper {} after {}, silent on stderr</p>", &[ending, &took]);
    };
    let summary = if error.contains(last.as_str()) {
        let lines = if stderr.len() == 1 { "line" } else { "lines" };
        Html::of(", {} {} on stderr", &[&stderr.len(), &lines])
    } else {
        Html::of(" <code class=\"last\">{}</code>", &[last])
    };
    let lines: Html = stderr.iter().map(|line| Html::of("{}\n", &[line])).collect();
    Html::of(
        "<details data-key=\"said-{}\"{}><summary>helper {} after {}{}</summary><pre>{}</pre></details>",
        &[&key, &Html::when(open, " open"), ending, &took, &summary, &lines],
    )
}
