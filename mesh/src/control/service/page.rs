//! The read-only web page of `quartermaster-mesh serve`. It shows the same as `quartermaster-mesh status`, from the
//! last status poll of the machines.
//!
//! It lists the modules that are not applied, each with the machines that have the same reason for that. A long
//! list of machines is cut, and links to the same page with that list in full.

use std::future::ready;
use std::sync::Arc;

use actix_web::http::header::{AUTHORIZATION, CACHE_CONTROL, WWW_AUTHENTICATE};
use actix_web::{HttpRequest, HttpResponse, web};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Html, html};
use quartermaster_common::page::{ICON, STYLE, Text, clock, count, document, fix};
use quartermaster_mesh_proto::plan::Digest;
use zeroize::Zeroizing;

use super::{RunningService, StatusError};
use crate::control::state::RolloutView;
use crate::control::status_poll::{MeshStatus, PolledState};

/// Number of findings, and of machines in each, that are shown.
const MAX_FINDINGS: usize = 100;
const MAX_NAMED: usize = 5;

/// Adds the routes. With the digest of a `token`, the page asks for that as the password, with any user name.
pub(crate) fn page_routes(
    routes: &mut web::ServiceConfig,
    running: Arc<RunningService>,
    token: Option<Digest>,
) {
    let page = move |request: HttpRequest| {
        let is_allowed = token.is_none() || password_digest(&request) == token;
        ready(if is_allowed { status_page(&running, request.query_string()) } else { ask_for_password() })
    };
    routes.route("/", web::get().to(page));

    let assets = [
        ("/app.css", "text/css", STYLE),
        ("/icon.svg", "image/svg+xml", ICON),
        ("/app.js", "text/javascript", include_str!("page.js")),
    ];
    for (path, kind, text) in assets {
        routes.route(path, web::get().to(move || ready(HttpResponse::Ok().content_type(kind).body(text))));
    }
}

fn ask_for_password() -> HttpResponse {
    HttpResponse::Unauthorized().insert_header((WWW_AUTHENTICATE, "Basic realm=\"Quartermaster mesh\"")).body(
        "Log in with any user name, and the content of the file in --page-token-file as the password.\n",
    )
}

fn status_page(running: &RunningService, query: &str) -> HttpResponse {
    let status = if running.connection.is_connected() {
        running.status.lock().clone()
    } else {
        Err(StatusError::Disconnected)
    };
    let status = status.map_err(|error| error.to_string());
    let body = render(status.as_deref().map_err(String::as_str), query.strip_prefix("all=")).into_string();

    HttpResponse::Ok()
        .content_type("text/html; charset=utf-8")
        .insert_header((CACHE_CONTROL, "no-store"))
        .body(body)
}

/// Digests are compared, so that the time of the comparison says nothing about the token.
fn password_digest(request: &HttpRequest) -> Option<Digest> {
    let encoded = request.headers().get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Basic ")?;
    let login = Zeroizing::new(STANDARD.decode(encoded).ok()?);
    let password = login.splitn(2, |byte| *byte == b':').nth(1)?;
    Some(Digest::of(password))
}

/// `expanded` is the ID of the findings whose machines are all named.
fn render(status: Result<&MeshStatus, &str>, expanded: Option<&str>) -> Html {
    let (is_ok, verdict) = match status {
        Ok(status) => (status.ok, status.verdict.clone()),
        Err(why) => (false, format!("the state of the mesh is not known: {why}")),
    };
    let mark = if is_ok { "✓" } else { "✗" };

    let body = html! {
        header {
            a.brand href="/" { img src="/icon.svg" alt="" width="22" height="22"; "Quartermaster" }
            span.where { "mesh" }
        }
        main #main {
            p.notice.bad #stale hidden role="alert" { "This page is out of date, because quartermaster-mesh serve does not respond." }
            h1.notice.(if is_ok { "good" } else { "bad" }) #verdict { (mark) " " (Text(&verdict)) }
            @if let Ok(status) = status { (details(status, expanded)) }
        }
    };
    document(&html! { (mark) " " (Text(&verdict)) " · Quartermaster mesh" }, "mesh", &body)
}

fn details(status: &MeshStatus, expanded: Option<&str>) -> Html {
    html! {
        @if !status.findings.is_empty() { (findings_section(status, expanded)) }
        (machines_section(status))
        (rollouts_section(status))
        (services_section(status))
        p.calm { "The machines were last polled at " (clock(status.at)) "." }
    }
}

fn findings_section(status: &MeshStatus, expanded: Option<&str>) -> Html {
    html! {
        section #findings {
            h2 { "Modules that are not applied" }
            table.failures {
                thead { tr { th { "Machines" } th { "Module" } th { "Reason" } } }
                tbody {
                    @for group in status.findings.iter().take(MAX_FINDINGS) {
                        // The worst states come first, so this means failed or offline.
                        @let severity = if group.state <= PolledState::Offline { "bad" } else { "warn" };
                        // The reason is no part of the ID, because it may contain an age.
                        @let id = Digest::of(format!("{} {}", group.module, group.state.name()).as_bytes()).hex();
                        @let most = if expanded == Some(&id) { usize::MAX } else { MAX_NAMED };
                        tr {
                            td.many { (count(group.machines.len())) }
                            th scope="row" { (Text(&group.module)) }
                            td.why {
                                span.badge.small.(severity) { (group.state.name()) }
                                " " (Text(&group.reason))
                                p { "Fix: " (fix(&group.fix)) }
                                p.said.host {
                                    @for name in group.machines.iter().take(most) { (Text(name)) " " }
                                    @if group.machines.len() > most {
                                        a href={ "/?all=" (id) "#findings" } { "Show all " (count(group.machines.len())) }
                                    }
                                }
                            }
                        }
                    }
                }
            }
            @if status.findings.len() > MAX_FINDINGS {
                p.calm { code { "quartermaster-mesh status --json" } " lists the remaining problems." }
            }
        }
    }
}

fn machines_section(status: &MeshStatus) -> Html {
    let figure = |name: &str, number: usize| html! { div { dt { (name) } dd { (count(number)) } } };

    html! {
        section #machines {
            h2 { "Machines" }
            dl.facts {
                @for state in MeshStatus::MACHINE_STATES {
                    (figure(state, status.machines.get(state).copied().unwrap_or_default()))
                }
            }
            h2 { "Modules on machines" }
            dl.facts {
                @for (state, number) in status.modules.iter().rev() { (figure(state.name(), *number)) }
            }
        }
    }
}

fn rollouts_section(status: &MeshStatus) -> Html {
    html! {
        section #rollouts {
            h2 { "Rollouts" }
            @for line in status.rollouts.iter().flat_map(RolloutView::lines) { p.why { (Text(line)) } }
            @if status.rollouts.is_empty() { p.calm { "No rollout is in progress." } }
        }
    }
}

fn services_section(status: &MeshStatus) -> Html {
    html! {
        section #services {
            h2 { "Services" }
            @for (name, problem) in &status.services {
                p.why {
                    span.dot.(if problem.is_some() { "bad" } else { "good" }) {}
                    b { (name) } ": " (Text(problem.as_deref().unwrap_or(status.remark(name))))
                }
            }
        }
    }
}
