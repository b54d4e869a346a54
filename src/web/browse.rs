//! Handlers of the web pages: permissions, parameters and content.

use actix_web::http::StatusCode;
use actix_web::http::header::{LOCATION, SET_COOKIE};
use actix_web::{HttpRequest, HttpResponse, web};
use maud::Markup;
use quartermaster_actors::fleet::RetriedHosts;
use quartermaster_runtime::page::in_url;
use quartermaster_runtime::text;
use serde::Deserialize;
use serde_json::json;

use super::WebSite;
use super::access::{Denied, Visitor};
use super::live::{FleetParameters, HostsParameters, LiveView};
use super::pages::{self, PageKind, Shell, parts};
use super::routes::{html, uncached};
use crate::operate::{
    ButtonPlace, ChangeReport, NewInvitation, OperateError, RequestFields, Verb, find_verb,
};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct HostParameters {
    done: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LoginForm {
    who: String,
    token: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LogoutForm {
    csrf: String,
}

/// `/`
pub(super) async fn overview(
    site: web::Data<WebSite>,
    request: HttpRequest,
    parameters: Option<web::Query<FleetParameters>>,
) -> HttpResponse {
    let visitor = match site.access.reader(&request).await {
        Ok(visitor) => visitor,
        Err(denied) => return refusal_page(&site, &denied),
    };
    let parameters = parameters.map(web::Query::into_inner).unwrap_or_default();
    let range = parameters.range();
    let data = site.page_data().await;
    let mut all = parts(&data, visitor.admin().is_some());
    all.extend(LiveView::Fleet(range).parts(&site).await);
    let content = pages::overview(&all, &visitor, range, parameters.retried());
    let has_login = site.access.has_login();
    let shell = Shell { place: PageKind::Fleet, title: "", data: Some(&data), visitor: &visitor, has_login };
    html(StatusCode::OK, shell.page(&all, &content))
}

/// `/hosts`
pub(super) async fn hosts(
    site: web::Data<WebSite>,
    request: HttpRequest,
    parameters: Option<web::Query<HostsParameters>>,
) -> HttpResponse {
    let visit = match site.access.reader(&request).await {
        Ok(visitor) => Visit { site: &site, visitor },
        Err(denied) => return refusal_page(&site, &denied),
    };
    let query = parameters.ok_or("invalid query").and_then(|parameters| parameters.into_inner().query());
    let query = match query {
        Ok(query) => query,
        Err(what) => return visit.message(StatusCode::BAD_REQUEST, "Invalid request", what).await,
    };
    match site.state.ask("hosts", &query).await {
        Ok(found) => {
            let failures = site.page_data().await.overview.problems;
            let content = pages::hosts(&query, &failures, &pages::list(&query, &found), &visit.visitor);
            visit.page(StatusCode::OK, PageKind::Hosts, "Servers", &content).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// `/hosts/{name}`
pub(super) async fn host(
    site: web::Data<WebSite>,
    request: HttpRequest,
    name: web::Path<String>,
    parameters: Option<web::Query<HostParameters>>,
) -> HttpResponse {
    let visit = match site.access.reader(&request).await {
        Ok(visitor) => Visit { site: &site, visitor },
        Err(denied) => return refusal_page(&site, &denied),
    };
    let name = name.into_inner();
    let done = parameters.and_then(|parameters| done(find_verb(&parameters.done)?));
    match site.state.ask("host", &json!({"name": name})).await {
        Ok(report) => {
            let content = pages::host(&report, &pages::host_parts(&report), &visit.visitor, done);
            visit.page(StatusCode::OK, PageKind::Host, &name, &content).await
        }
        // It was just forgotten.
        Err(OperateError::UnknownHost { .. }) if done.is_some() => {
            visit.message(StatusCode::OK, &name, done.unwrap_or_default()).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// The message after a change to a host.
fn done(verb: &Verb) -> Option<&'static str> {
    match verb.button?.place {
        ButtonPlace::Host { done }
        | ButtonPlace::NotServing { done }
        | ButtonPlace::Pending { done }
        | ButtonPlace::Bound { done } => Some(done),
        ButtonPlace::Running | ButtonPlace::Paused | ButtonPlace::Invitations => None,
    }
}

/// `/outdated`. It shows the latest rehearsals, and starts none.
pub(super) async fn outdated(site: web::Data<WebSite>, request: HttpRequest) -> HttpResponse {
    const NAMED: usize = 5;
    let visit = match site.access.reader(&request).await {
        Ok(visitor) => Visit { site: &site, visitor },
        Err(denied) => return refusal_page(&site, &denied),
    };

    let rollout = &site.state.operator.rollout;
    let groups = rollout.outlook.groups(&rollout.outlook.servers(), NAMED);
    let content = pages::outdated(groups, rollout.outlook.summary().unrehearsed, rollout.view().is_partial);
    visit.page(StatusCode::OK, PageKind::Outdated, "Out of date", &content).await
}

/// `/invitations`
pub(super) async fn invitations(site: web::Data<WebSite>, request: HttpRequest) -> HttpResponse {
    match site.access.reader(&request).await {
        Ok(visitor) => Visit { site: &site, visitor }.invitations(None).await,
        Err(denied) => refusal_page(&site, &denied),
    }
}

/// `/removed`
pub(super) async fn removed(site: web::Data<WebSite>, request: HttpRequest) -> HttpResponse {
    match site.access.reader(&request).await {
        Ok(visitor) => Visit { site: &site, visitor }.removed(None).await,
        Err(denied) => refusal_page(&site, &denied),
    }
}

/// `/runbook`
pub(super) async fn runbook(site: web::Data<WebSite>, request: HttpRequest) -> HttpResponse {
    match site.access.reader(&request).await {
        Ok(visitor) => {
            Visit { site: &site, visitor }
                .page(StatusCode::OK, PageKind::Other, "Runbook", &pages::runbooks())
                .await
        }
        Err(denied) => refusal_page(&site, &denied),
    }
}

/// `GET /login`
pub(super) async fn login_page(site: web::Data<WebSite>, request: HttpRequest) -> HttpResponse {
    match site.access.visitor(&request) {
        Ok(visitor) if visitor.session.is_some() => redirect("/"),
        Ok(_) => login_form(StatusCode::OK, None, ""),
        Err(denied) => refusal_page(&site, &denied),
    }
}

/// `POST /login`
pub(super) async fn login(
    site: web::Data<WebSite>,
    request: HttpRequest,
    form: Option<web::Form<LoginForm>>,
) -> HttpResponse {
    let Some(web::Form(LoginForm { who, token })) = form else { return invalid_form() };
    let who = quartermaster_kit::text::escape_bounded(who.trim(), crate::operate::MAX_WHO);
    if who.is_empty() {
        let wrong = "enter your name: every change is logged with it";
        return login_form(StatusCode::BAD_REQUEST, Some(wrong), "");
    }
    match site.access.login(&request, &token, &who).await {
        Ok(cookie) => redirect_with_cookie(&cookie),
        Err(denied @ (Denied::WrongToken | Denied::Closed | Denied::Unusable)) => {
            login_form(denied.status(), Some(denied.message()), &who)
        }
        Err(denied) => refusal_page(&site, &denied),
    }
}

/// `/logout`
pub(super) async fn logout(
    site: web::Data<WebSite>,
    request: HttpRequest,
    form: Option<web::Form<LogoutForm>>,
) -> HttpResponse {
    let Some(web::Form(LogoutForm { csrf })) = form else { return invalid_form() };
    match site.access.logout(&request, &csrf) {
        Ok(cookie) => redirect_with_cookie(&cookie),
        Err(denied) => refusal_page(&site, &denied),
    }
}

/// `/change`, with `do=VERB`, `VERB=HOST` for a change to a host, or `cause=CAUSE` to retry all hosts that fail with it.
/// `field.NAME` is a further field of the request, for the verbs that have it, and `VERB.NAME` is one for that verb.
pub(super) async fn change(
    site: web::Data<WebSite>,
    request: HttpRequest,
    form: Option<web::Form<Vec<(String, String)>>>,
) -> HttpResponse {
    let Some(web::Form(form)) = form else { return invalid_form() };
    let field = |name: &str| form.iter().find(|(field, _)| field == name).map(|(_, value)| value.trim());
    let session = match site.access.form(&request, field("csrf").unwrap_or_default()) {
        Ok(session) => session,
        Err(denied) => return refusal_page(&site, &denied),
    };
    let chosen = form.iter().find_map(|(name, value)| {
        let (verb, field) = match name.as_str() {
            "csrf" | "why" => return None,
            "do" => (value.as_str(), None),
            "cause" => ("retry", Some("cause")),
            verb => (verb, Some("name")),
        };
        let verb = find_verb(verb)?;
        let fields: RequestFields = field.map(|field| (field.to_owned(), json!(value))).into_iter().collect();
        Some((verb, verb.button?, fields))
    });
    let Some((verb, button, mut fields)) = chosen else { return invalid_form() };
    let why = match field("why").unwrap_or_default() {
        "" if !button.needs_reason => "requested on the web page",
        why => why,
    };
    fields.extend([("who".to_owned(), session.who.as_str().into()), ("why".to_owned(), why.into())]);
    let further = form.iter().filter_map(|(name, text)| {
        let (scope, name) = name.split_once('.')?;
        let is_given = (scope == "field" || scope == verb.name) && !text.trim().is_empty();
        is_given.then_some((verb.field(name)?, text.trim()))
    });
    for (field, text) in further {
        fields.entry(field.name.clone()).or_insert_with(|| field.value(text));
    }
    let visit = Visit { site: &site, visitor: Visitor { session: Some(session) } };
    match site.state.ask(verb.name, &fields).await {
        Ok(ChangeReport { invited: Some(invited), .. }) => visit.invitations(Some(&invited)).await,
        Ok(change) if verb.name == "remove" => visit.removed(Some(&change)).await,
        Ok(_) if button.place == ButtonPlace::Invitations => redirect("/invitations"),
        Ok(ChangeReport { host: Some(host), .. }) => {
            redirect(&format!("/hosts/{}?done={}", in_url(&host), verb.name))
        }
        Ok(ChangeReport { retried: Some(RetriedHosts { hosts, undecided, unfinished }), .. }) => {
            let more = if unfinished { "&unfinished=true" } else { "" };
            redirect(&format!("/?retried={hosts}&undecided={undecided}{more}"))
        }
        Ok(_) => redirect("/"),
        Err(error) => visit.error(&error).await,
    }
}

/// Redirects with status 303.
fn redirect(path: &str) -> HttpResponse {
    uncached(StatusCode::SEE_OTHER).insert_header((LOCATION, path)).finish()
}

/// Redirects to the overview and sets this cookie.
fn redirect_with_cookie(cookie: &str) -> HttpResponse {
    uncached(StatusCode::SEE_OTHER)
        .insert_header((LOCATION, "/"))
        .insert_header((SET_COOKIE, cookie))
        .finish()
}

fn invalid_form() -> HttpResponse {
    super::routes::plain(StatusCode::BAD_REQUEST, "invalid form")
}

/// A request for a page by a visitor who may read.
struct Visit<'a> {
    site: &'a WebSite,
    visitor: Visitor,
}

impl Visit<'_> {
    /// A page with the status of the fleet in its header.
    async fn page(&self, status: StatusCode, place: PageKind, title: &str, content: &Markup) -> HttpResponse {
        let Self { site, visitor } = self;
        let data = site.page_data().await;
        let shell = Shell { place, title, data: Some(&data), visitor, has_login: site.access.has_login() };
        html(status, shell.page(&parts(&data, visitor.admin().is_some()), content))
    }

    async fn invitations(&self, created: Option<&NewInvitation>) -> HttpResponse {
        match self.site.state.ask("invitations", &json!({})).await {
            Ok(report) => {
                let content = pages::invitations(&report, &self.visitor, created);
                self.page(StatusCode::OK, PageKind::Invitations, "Invitations", &content).await
            }
            Err(error) => self.error(&error).await,
        }
    }

    async fn removed(&self, change: Option<&ChangeReport>) -> HttpResponse {
        match self.site.state.ask("removed", &json!({})).await {
            Ok(report) => {
                let content = pages::removed(&report, &self.visitor, change);
                self.page(StatusCode::OK, PageKind::Removed, "Removed machines", &content).await
            }
            Err(error) => self.error(&error).await,
        }
    }

    async fn message(&self, status: StatusCode, title: &str, what: &str) -> HttpResponse {
        self.page(status, PageKind::Other, title, &pages::message(title, what)).await
    }

    async fn error(&self, error: &OperateError) -> HttpResponse {
        let status = StatusCode::from(error);
        let title = if status == StatusCode::NOT_FOUND { "Unknown server" } else { "Not done" };
        self.message(status, title, &text::chain(error)).await
    }
}

/// A page that shows nothing about the fleet or the visitor.
fn public_page(status: StatusCode, title: &str, content: &Markup) -> HttpResponse {
    let visitor = &Visitor::default();
    let shell = Shell { place: PageKind::Other, title, data: None, visitor, has_login: false };
    html(status, shell.page(&[], content))
}

fn login_form(status: StatusCode, error: Option<&str>, who: &str) -> HttpResponse {
    public_page(status, "Log in", &pages::login(error, who))
}

fn refusal_page(site: &WebSite, denied: &Denied) -> HttpResponse {
    if matches!(denied, Denied::NoToken) && site.access.has_login() {
        return redirect("/login");
    }
    public_page(denied.status(), "Refused", &pages::message("Refused", denied.message()))
}
