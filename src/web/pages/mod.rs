//! Renders web pages. This file has what all of them share (header, navigation, footer and forms), the login page and messages.

mod chart;
mod hosts;
mod overview;

pub(super) use self::chart::chart;
pub(super) use self::hosts::{host, host_parts, hosts, list};
pub(crate) use self::overview::{PageData, Part, host_link};
pub(super) use self::overview::{overview, parts, title};
use crate::operate::{Button, ButtonPlace, VERBS};
use crate::web::access::Visitor;
use crate::web::html::{Html, Show, clock};
use crate::web::sessions::LoginSession;

/// The current page in the navigation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageKind {
    Fleet,
    Hosts,
    Host,
    /// Any other page. It has no live updates.
    Other,
}

pub(super) struct Shell<'a> {
    /// The current page in the navigation.
    pub place: PageKind,
    /// The title; empty for the fleet's page.
    pub title: &'a str,
    /// The data for the header; `None` if the visitor may not read.
    pub data: Option<&'a PageData>,
    pub visitor: &'a Visitor,
    pub has_login: bool,
}

impl Shell<'_> {
    /// Renders the whole page with this content.
    pub fn page(&self, parts: &[Part], content: &Html) -> Html {
        let title = match (self.data, self.title) {
            (Some(data), "") => title(data),
            (_, title) => Html::of("{} · Quartermaster", &[&title]),
        };
        let live = if self.place == PageKind::Other { "still" } else { "live" };
        let header = self.data.map(|data| self.header(data, parts));
        Html::of(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <meta name=\"color-scheme\" content=\"light dark\">\n<title>{}</title>\n\
             <link rel=\"icon\" href=\"/icon.svg\" type=\"image/svg+xml\">\n<link rel=\"stylesheet\" href=\"/app.css\">\n\
             <script src=\"/app.js\" defer></script>\n</head>\n\
             <body data-page=\"{}\">\n<a class=\"skip\" href=\"#main\">Skip to the content</a>\n\
             <header>\n<a class=\"brand\" href=\"/\"><img src=\"/icon.svg\" alt=\"\" width=\"22\" height=\"22\">Quartermaster</a>\n{}</header>\n\
             <div id=\"notices\" role=\"status\">{}</div>\n<main id=\"main\" tabindex=\"-1\">\n{}</main>\n{}",
            &[&title, &live, &header, &part(parts, "notices"), content, &self.footer()],
        )
    }

    fn header(&self, data: &PageData, parts: &[Part]) -> Html {
        let site =
            if data.status.site.is_empty() { String::new() } else { format!(" · {}", data.status.site) };
        let pages = [(PageKind::Fleet, "/", "Fleet"), (PageKind::Hosts, "/hosts", "Servers")];
        let links = pages.into_iter().map(|(place, url, name)| {
            let current = match self.place {
                own if own == place => "page",
                PageKind::Host if place == PageKind::Hosts => "true",
                _ => "false",
            };
            Html::of("<a href=\"{}\" aria-current=\"{}\">{}</a> ", &[&url, &current, &name])
        });
        // The list of hosts has its own search field.
        let search = Html::when(
            self.place != PageKind::Hosts,
            "<form class=\"search\" role=\"search\" action=\"/hosts\" method=\"get\"><label class=\"unseen\" for=\"find\">Part of a server's name</label>\
             <input id=\"find\" type=\"search\" name=\"q\" maxlength=\"255\" placeholder=\"Find a server\" autocomplete=\"off\" \
             spellcheck=\"false\" autocapitalize=\"none\"> <button>Find</button></form>\n",
        );
        let user = match &self.visitor.session {
            Some(session) => Html::of(
                "<form class=\"person\" action=\"/logout\" method=\"post\">{}<span>{}</span> <button class=\"small\">Log out</button></form>\n",
                &[&csrf(session), &session.who],
            ),
            None => Html::when(self.has_login, "<a class=\"person\" href=\"/login\">Log in</a>\n"),
        };
        let values: [&dyn Show; 6] =
            [&data.status.instance, &site, &part(parts, "state"), &links.collect::<Html>(), &search, &user];
        Html::of(
            "<span class=\"where\">{}{}</span>\n<span id=\"state\">{}</span>\n<span id=\"live\" class=\"live\" hidden></span>\n\
             <nav aria-label=\"Pages\">{}</nav>\n{}{}",
            &values,
        )
    }

    fn footer(&self) -> Html {
        let status = self.data.map(|data| {
            Html::of(
                "<a id=\"refresh\" href=\"\">Refresh</a>\n<span>as of {}</span>\n<span>Quartermaster {}</span>\n",
                &[&clock(data.now.seconds()), &data.status.version],
            )
        });
        Html::of(
            "<footer>\n{}<span class=\"links\"><a href=\"/api/v1/openapi.json\">API</a> <a href=\"/metrics\">Metrics</a> \
             <a href=\"/healthz\">Health</a> <a href=\"/readyz\">Readiness</a> <a href=\"/api/v1/status\">Status</a></span>\n</footer>\n</body>\n</html>\n",
            &[&status],
        )
    }
}

/// The hidden field with the CSRF token.
pub(super) fn csrf(session: &LoginSession) -> Html {
    Html::of("<input type=\"hidden\" name=\"csrf\" value=\"{}\">", &[&session.csrf])
}

/// The buttons for this place, with a field for the reason if one of them needs it. For a host, `host` is its name.
fn buttons(is_here: impl Fn(ButtonPlace) -> bool, host: Option<&str>) -> Html {
    let offered = VERBS.iter().filter_map(|verb| Some((verb.name, verb.button?)));
    let offered: Vec<_> = offered.filter(|(_, button)| is_here(button.place)).collect();
    let reason = offered.iter().find(|(_, button)| button.needs_reason).map(|(verb, _)| {
        Html::of(
            "<label for=\"why\">Reason</label> <input id=\"why\" name=\"why\" maxlength=\"400\" autocomplete=\"off\" \
             placeholder=\"why {}?\">\n",
            &[verb],
        )
    });
    let buttons = offered.iter().map(|(verb, Button { class, label, .. })| {
        let (name, value) = host.map_or(("do", *verb), |host| (*verb, host));
        Html::of(
            "<button class=\"{}\" name=\"{}\" value=\"{}\">{}</button>\n",
            &[class, &name, &value, label],
        )
    });
    Html::of("{}{}", &[&reason, &buttons.collect::<Html>()])
}

/// A form that retries all hosts with a failure cause.
fn retry_all(session: &LoginSession, cause: &str) -> Html {
    Html::of(
        "<form class=\"controls\" action=\"/change\" method=\"post\">{}\
         <label for=\"why\">Reason</label> <input id=\"why\" name=\"why\" maxlength=\"400\" autocomplete=\"off\" placeholder=\"optional\"> \
         <button class=\"primary\" name=\"cause\" value=\"{}\">Retry all with this cause</button></form>\n",
        &[&csrf(session), &cause],
    )
}

/// Finds a part by its ID; empty if it is missing.
pub(super) fn part(parts: &[Part], id: &str) -> Html {
    parts.iter().find(|(known, _)| *known == id).map(|(_, html)| html.clone()).unwrap_or_default()
}

/// The login form, with the error of the previous attempt.
pub(super) fn login(wrong: Option<&str>, who: &str) -> Html {
    let error = wrong.map(|wrong| Html::of("<p class=\"notice bad\" role=\"alert\">{}</p>\n", &[&wrong]));
    Html::of(
        "<div class=\"login\">\n<h1>Log in</h1>\n{}\
         <form action=\"/login\" method=\"post\">\n<label for=\"who\">Your name, for the log and the audit</label>\n\
         <input id=\"who\" name=\"who\" value=\"{}\" required maxlength=\"80\" autocomplete=\"username\" spellcheck=\"false\" autocapitalize=\"none\">\n\
         <label for=\"token\">Token</label>\n\
         <input id=\"token\" name=\"token\" type=\"password\" required maxlength=\"1024\" autocomplete=\"current-password\">\n\
         <button class=\"primary\">Log in</button>\n</form>\n</div>\n",
        &[&error, &who],
    )
}

/// A page with a heading and a message.
pub(super) fn message(heading: &str, sentence: &str) -> Html {
    Html::of(
        "<div class=\"message\">\n<h1>{}</h1>\n<p>{}</p>\n<p><a href=\"/\">Back to the fleet</a></p>\n</div>\n",
        &[&heading, &sentence],
    )
}
