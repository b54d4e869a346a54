//! Renders web pages. This file has what all of them share (header, navigation and footer), the login
//! page and messages.
//!
//! A page consists of a fixed frame and of parts, which `web::live` sends again when they change. Pages are
//! written with `maud`, and `Text` escapes what comes from outside.

mod actions;
mod admission;
mod chart;
mod confirm;
mod draft;
mod health_summary;
mod hosts;
mod list;
mod manual;
mod marks;
mod outcome;
mod outdated;
mod overview;
mod problems;
mod removed;
mod reprovision;
mod runbook;

use maud::{Html, html};
use quartermaster_common::page::{Text, clock, document};

pub(super) use self::admission::{invitations, invitations_parts};
pub(super) use self::chart::chart;
pub(super) use self::confirm::confirmation;
pub(super) use self::draft::Draft;
pub(super) use self::hosts::{host, host_parts};
pub(super) use self::list::{hosts, hosts_parts, unknown_hosts_parts};
use self::manual::with_code;
pub(super) use self::manual::{ManualPage, PICTURES, manual};
pub(super) use self::marks::ServerMarks;
pub(super) use self::outcome::{done, dropped, failed, feedback, retried};
pub(super) use self::outdated::{group_parts, outdated, outdated_parts};
pub(crate) use self::overview::{PageData, Part, host_link};
pub(super) use self::overview::{overview, parts, title};
pub(super) use self::removed::{removal, removed, removed_parts};
pub(super) use self::reprovision::{reprovision, reprovisioned};
pub(super) use self::runbook::runbooks;
use crate::web::access::Visitor;
use crate::web::login::ReturnTo;
use crate::web::sessions::LoginSession;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageKind {
    Fleet,
    Hosts,
    Host,
    Invitations,
    Outdated,
    Removed,
    Other,
}

/// What surrounds the content of every page.
pub(super) struct Shell<'a> {
    pub place: PageKind,
    /// The title; empty for the fleet's page.
    pub title: &'a str,
    /// The data for the header; `None` if the visitor may not read.
    pub data: Option<&'a PageData>,
    pub visitor: &'a Visitor,
    /// `None` if nobody can log in.
    pub login_url: Option<String>,
}

impl Shell<'_> {
    pub(super) fn page(&self, parts: &[Part], content: &Html) -> Html {
        let title = match (self.data, self.title) {
            (Some(data), "") => title(data),
            (_, title) => html! { (Text(title)) " · Quartermaster" },
        };

        // For an admin, the notices can contain buttons, so they need a form around them.
        let body = html! {
            header {
                a.brand href="/" { img src="/icon.svg" alt="" width="22" height="22"; "Quartermaster" }
                @if let Some(data) = self.data { (self.header(data, parts)) }
            }
            @let notices = html! { div id="notices" role="status" { (part(parts, "notices")) } };
            @if let Some(session) = self.visitor.admin() {
                form action="/change" method="post" { (csrf(session)) (notices) }
            } @else {
                (notices)
            }
            main id="main" tabindex="-1" { (content) }
            (self.footer())
        };

        let kind = if self.data.is_some() { "live" } else { "still" };
        document(&title, kind, &body)
    }

    fn header(&self, data: &PageData, parts: &[Part]) -> Html {
        // The value of `aria-current`: a link leads to this page, to the section that it belongs to, or
        // elsewhere.
        let current = |link| match self.place {
            own if own == link => "page",
            PageKind::Host if link == PageKind::Hosts => "true",
            PageKind::Removed if link == PageKind::Invitations => "true",
            _ => "false",
        };
        let (instance, site) = (&data.status.instance, &data.status.site);
        let place = if site.is_empty() { instance.clone() } else { format!("{instance} · {site}") };

        html! {
            // It is cut if the header has too little room.
            span class="where" title=(Text(&place)) { (Text(&place)) } " "
            span id="state" { (part(parts, "state")) } " "
            // The script gets its updates from this path below `/events`, or else from the page's own.
            span id="live" class="live" data-events=(if self.place == PageKind::Other { "/header" } else { "" }) hidden {}
            nav aria-label="Pages" {
                a href="/" aria-current=(current(PageKind::Fleet)) { "Fleet" } " "
                a href="/hosts" aria-current=(current(PageKind::Hosts)) { "Servers" } " "
                a href="/outdated" aria-current=(current(PageKind::Outdated)) { "Outdated" } " "
                @if data.status.tracker.has_admission {
                    a href="/invitations" aria-current=(current(PageKind::Invitations)) { "Invitations" } " "
                }
            }
            // The list of hosts has its own search field.
            @if self.place != PageKind::Hosts {
                form.search role="search" action="/hosts" method="get" {
                    label.unseen for="find" { "Search by server name (substring or patterns)" }
                    input id="find" type="search" name="q" maxlength="255" placeholder="Server"
                        autocomplete="off" spellcheck="false" autocapitalize="none";
                    " " button { "Find" }
                }
            }
            @if let Some(session) = &self.visitor.session {
                form.person action="/logout" method="post" {
                    (csrf(session)) span { (Text(&session.who)) } " " button.small { "Log out" }
                }
            } @else if let Some(url) = &self.login_url {
                a.person href=(url) { "Log in" }
            }
        }
    }

    fn footer(&self) -> Html {
        html! {
            footer {
                @if let Some(data) = self.data {
                    @if self.place != PageKind::Other { a id="refresh" href="" { "Refresh" } " " }
                    span.loaded { "as of " (clock(data.now.seconds())) } " "
                    span { "Quartermaster " (Text(&data.status.version)) } " "
                }
                span.links {
                    a href="/docs/contents.md" { "Manual" } " "
                    a href="/api/v1/openapi.json" { "API" } " "
                    a href="/metrics" { "Metrics" } " "
                    a href="/healthz" { "Health" } " "
                    a href="/readyz" { "Readiness" } " "
                    a href="/api/v1/status" { "Status" }
                }
            }
        }
    }
}

fn table_head(columns: &[&str]) -> Html {
    html! { thead { tr { @for column in columns { th scope="col" { (column) } } } } }
}

/// The hidden field with the CSRF token.
pub(super) fn csrf(session: &LoginSession) -> Html {
    html! { input type="hidden" name="csrf" value=(Text(&session.csrf)); }
}

/// Finds a part by its ID; empty if it is missing.
pub(super) fn part(parts: &[Part], id: &str) -> Html {
    parts.iter().find(|(known, _)| *known == id).map_or_default(|(_, html)| html.clone())
}

pub(super) struct LoginView<'a> {
    pub return_to: &'a ReturnTo,
    /// The visitor had a session.
    pub has_ended: bool,
    /// The error of the previous attempt, and the name that was entered for it.
    pub error: Option<&'a str>,
    pub who: &'a str,
}

pub(super) fn login(view: &LoginView<'_>) -> Html {
    let LoginView { return_to, has_ended, error, who } = *view;
    html! {
        div.login {
            h1 { "Log in" }
            @if let Some(button) = return_to.dropped_button() {
                (dropped(button))
            } @else if has_ended {
                p.notice.warn role="status" { "Your session has ended. Log in again to continue." }
            }
            @if let Some(error) = error { p.notice.bad role="alert" { (Text(error)) } }
            form action="/login" method="post" {
                input type="hidden" name="next" value=(Text(return_to.page()));
                @if return_to.dropped_button().is_some() {
                    input type="hidden" name="dropped" value=(Text(&return_to.dropped));
                }
                label for="who" { "Your name, for the audit log" }
                input id="who" name="who" value=(Text(who)) required maxlength="80" autocomplete="username"
                    spellcheck="false" autocapitalize="none";
                label for="token" { "Token" }
                input id="token" name="token" type="password" required maxlength="1024"
                    autocomplete="current-password";
                button.primary { "Log in" }
            }
            p.calm {
                "Use the token from the file configured as " code { "web.admin_token_file" }
                " or " code { "web.read_token_file" } ". In a site directory, these are "
                code { "provisioner/admin.token" } " and " code { "provisioner/read.token" } "."
            }
        }
    }
}

/// Takes the place of the login form if no token is configured.
pub(super) fn create_token() -> Html {
    html! {
        article.manual {
            h1 { "Create a token" }
            p { "The web UI and the HTTP API require a token, and this instance has none. Create one as root:" }
            pre tabindex="0" {
                code { "openssl rand -hex 32 | install -m 0640 -g quartermaster /dev/stdin /etc/quartermaster/read.token" }
            }
            p { "Add it to provisioner.yaml, restart Quartermaster, and log in on this page:" }
            pre tabindex="0" { code { "web:\n  read_token_file: /etc/quartermaster/read.token" } }
            p { a href="/docs/control.md#access" { "Access" } " in the manual describes the other options." }
        }
    }
}

/// The page for a request that is not allowed.
pub(super) fn refusal(why: &str, return_to: &ReturnTo) -> Html {
    html! {
        div.message {
            h1 { "Access denied" }
            @if return_to.dropped_button().is_some() {
                p.why { "Nothing was changed: " (with_code(why)) }
                p { a href=(Text(return_to.page())) { "Back to the form" } }
            } @else {
                p.why { (with_code(why)) }
                p { a href="/" { "Back to the fleet" } }
            }
        }
    }
}

/// A page with a heading and a message.
pub(super) fn message(heading: &str, sentence: &str) -> Html {
    html! {
        div.message {
            h1 { (Text(heading)) }
            p.why { (with_code(sentence)) }
            p { a href="/" { "Back to the fleet" } }
        }
    }
}
