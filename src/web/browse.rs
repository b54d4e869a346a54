//! The handlers of the web pages and their forms.
//!
//! Each checks the visitor's permission, gets its data, and lets `pages` render it. Most data comes from the same
//! operations that the command line and the API use. Forms that change something all go to [`change`].

use actix_web::http::StatusCode;
use actix_web::http::header::{LOCATION, SET_COOKIE};
use actix_web::{HttpRequest, HttpResponse, web};
use maud::Html;
use quartermaster_actors::scheduler::RetriedHosts;
use quartermaster_common::page::in_url;
use quartermaster_common::text;
use serde::Deserialize;
use serde_json::json;

use super::WebApp;
use super::access::{Denied, Visitor};
use super::confirm::Consequence;
use super::form::{ChangeForm, RequestedChange};
use super::list::{HostsParameters, InvalidParameter};
use super::live::{FleetParameters, LiveView};
use super::pages::{self, ManualPage, PageKind, Shell, parts};
use super::reprovision::{Reprovision, accepted};
use super::routes::{html, uncached};
use super::selectors::OutdatedParameters;
use super::sessions::LoginSession;
use crate::api::{ApiError, ButtonPlace, ChangeReport, NewInvitation, Operation, find_operation};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct HostParameters {
    /// The operation that has just changed the host, which the redirect passes on.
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
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: Option<web::Query<FleetParameters>>,
) -> HttpResponse {
    let visitor = match app.access.require_reader(&request).await {
        Ok(visitor) => visitor,
        Err(denied) => return refusal_page(&denied),
    };

    let parameters = parameters.map_or_default(web::Query::into_inner);
    let range = parameters.range();
    let data = app.page_data().await;
    let mut live_parts = parts(&data, visitor.admin().is_some());
    live_parts.extend(LiveView::Fleet(range).parts(&app, false).await.unwrap_or_default());

    let content = pages::overview(&live_parts, &visitor, range, parameters.retried());
    let has_any_token = app.access.has_any_token();
    let shell =
        Shell { place: PageKind::Fleet, title: "", data: Some(&data), visitor: &visitor, has_any_token };
    html(StatusCode::OK, shell.page(&live_parts, &content))
}

/// `/hosts`
pub(super) async fn hosts(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: Option<web::Query<HostsParameters>>,
) -> HttpResponse {
    let visit = match app.access.require_reader(&request).await {
        Ok(visitor) => Visit { app: &app, visitor },
        Err(denied) => return refusal_page(&denied),
    };

    let list =
        parameters.ok_or(InvalidParameter::Syntax).and_then(|parameters| parameters.into_inner().list());
    let list = match list {
        Ok(list) => list,
        Err(what) => {
            return visit.message(StatusCode::BAD_REQUEST, "Invalid request", &what.to_string()).await;
        }
    };

    match list.parts(&app.state, visit.visitor.admin().is_some()).await {
        Ok(own_parts) => {
            let overview = app.page_data().await.overview;
            let content = pages::hosts(&list, &overview, &own_parts, &visit.visitor);
            visit.page(StatusCode::OK, PageKind::Hosts, "Servers", &content).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// `/hosts/{name}`
pub(super) async fn host(
    app: web::Data<WebApp>,
    request: HttpRequest,
    name: web::Path<String>,
    parameters: Option<web::Query<HostParameters>>,
) -> HttpResponse {
    let visit = match app.access.require_reader(&request).await {
        Ok(visitor) => Visit { app: &app, visitor },
        Err(denied) => return refusal_page(&denied),
    };

    let name = name.into_inner();
    let done = parameters.and_then(|parameters| done_message(find_operation(&parameters.done)?));
    match app.state.ask("host", &json!({"name": name})).await {
        Ok(report) => {
            let own_parts = pages::host_parts(&report, visit.visitor.admin().is_some());
            let content = pages::host(&report, &own_parts, &visit.visitor, done);
            visit.page(StatusCode::OK, PageKind::Host, &name, &content).await
        }
        // The server was just forgotten.
        Err(ApiError::UnknownHost { .. }) if done.is_some() => {
            visit.message(StatusCode::OK, &name, done.unwrap_or_default()).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// The message after a change to a host.
fn done_message(operation: &Operation) -> Option<&'static str> {
    match operation.button?.place {
        ButtonPlace::Host { done }
        | ButtonPlace::NotServing { done }
        | ButtonPlace::InService { done }
        | ButtonPlace::Pending { done }
        | ButtonPlace::Bound { done } => Some(done),
        ButtonPlace::Running | ButtonPlace::Paused | ButtonPlace::Invitations => None,
    }
}

/// `/outdated`: what running servers would get if they were reprovisioned. It shows the latest preflight checks, and
/// starts none.
pub(super) async fn outdated(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: Option<web::Query<OutdatedParameters>>,
) -> HttpResponse {
    let visit = match app.access.require_reader(&request).await {
        Ok(visitor) => Visit { app: &app, visitor },
        Err(denied) => return refusal_page(&denied),
    };

    let select = parameters.map(|parameters| parameters.into_inner().select).ok_or(InvalidParameter::Syntax);
    let (selectors, select) = match select.and_then(|select| Ok((select.selectors()?, select))) {
        Ok(parsed) => parsed,
        Err(what) => {
            return visit.message(StatusCode::BAD_REQUEST, "Invalid request", &what.to_string()).await;
        }
    };

    let is_admin = visit.visitor.admin().is_some();
    match LiveView::Outdated(selectors).parts(&app, is_admin).await {
        Ok(own_parts) => {
            let content = pages::outdated(&own_parts, &select.field(is_admin));
            visit.page(StatusCode::OK, PageKind::Outdated, "Outdated servers", &content).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// `/invitations`: the valid invitations.
pub(super) async fn invitations(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    match app.access.require_reader(&request).await {
        Ok(visitor) => Visit { app: &app, visitor }.invitations(None).await,
        Err(denied) => refusal_page(&denied),
    }
}

/// `/removed`
pub(super) async fn removed(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    match app.access.require_reader(&request).await {
        Ok(visitor) => Visit { app: &app, visitor }.removed(None).await,
        Err(denied) => refusal_page(&denied),
    }
}

/// `/runbook`
pub(super) async fn runbook(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    manual_page(&app, &request, StatusCode::OK, "Runbook", &pages::runbooks()).await
}

/// `/docs/{name}`: a page of the manual.
pub(super) async fn manual(
    app: web::Data<WebApp>,
    request: HttpRequest,
    name: web::Path<String>,
) -> HttpResponse {
    if let Some(page) = ManualPage::named(&name) {
        return manual_page(&app, &request, StatusCode::OK, page.title(), &pages::manual(page)).await;
    }

    let title = "Unknown page";
    let content =
        pages::message(title, "The manual has no such page. Its pages are listed in docs/contents.md.");
    manual_page(&app, &request, StatusCode::NOT_FOUND, title, &content).await
}

/// Everybody may read the manual, but only a visitor with read access gets the header with the fleet's status.
async fn manual_page(
    app: &WebApp,
    request: &HttpRequest,
    status: StatusCode,
    title: &str,
    content: &Html,
) -> HttpResponse {
    match app.access.require_reader(request).await {
        Ok(visitor) => Visit { app, visitor }.page(status, PageKind::Other, title, content).await,
        Err(Denied::NoToken) => public_page(status, title, content),
        Err(denied) => refusal_page(&denied),
    }
}

/// `GET /login`
pub(super) async fn login_page(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    match app.access.visitor(&request) {
        Ok(visitor) if visitor.session.is_some() => redirect("/"),
        Ok(_) if app.access.has_any_token() => login_form(StatusCode::OK, None, ""),
        Ok(_) => public_page(StatusCode::OK, "Create a token", &pages::create_token()),
        Err(denied) => refusal_page(&denied),
    }
}

/// `POST /login`
pub(super) async fn login(
    app: web::Data<WebApp>,
    request: HttpRequest,
    form: Option<web::Form<LoginForm>>,
) -> HttpResponse {
    let Some(web::Form(LoginForm { who, token })) = form else { return invalid_form() };
    let who = quartermaster_kit::text::escape_bounded(who.trim(), crate::api::MAX_WHO);
    if who.is_empty() {
        let wrong = "enter your name, which is recorded in the audit log with every change";
        return login_form(StatusCode::BAD_REQUEST, Some(wrong), "");
    }

    match app.access.login(&request, &token, &who).await {
        Ok(cookie) => redirect_with_cookie(&cookie),
        Err(denied @ (Denied::WrongToken | Denied::ChangesDisabled | Denied::TokenFileUnusable)) => {
            login_form(denied.status(), Some(denied.message()), &who)
        }
        Err(denied) => refusal_page(&denied),
    }
}

/// `/logout`
pub(super) async fn logout(
    app: web::Data<WebApp>,
    request: HttpRequest,
    form: Option<web::Form<LogoutForm>>,
) -> HttpResponse {
    let Some(web::Form(LogoutForm { csrf })) = form else { return invalid_form() };
    match app.access.logout(&request, &csrf) {
        Ok(cookie) => redirect_with_cookie(&cookie),
        Err(denied) => refusal_page(&denied),
    }
}

/// `/change`. It shows a confirmation page, or makes the change. Then it shows the result or redirects to the page
/// that does.
pub(super) async fn change(
    app: web::Data<WebApp>,
    request: HttpRequest,
    form: Option<web::Form<Vec<(String, String)>>>,
) -> HttpResponse {
    let Some(web::Form(inputs)) = form else { return invalid_form() };
    let form = ChangeForm(inputs);
    let session = match app.access.require_admin_form(&request, form.value("csrf")) {
        Ok(session) => session,
        Err(denied) => {
            if let (Denied::ReadOnly, Some(change)) = (&denied, form.request("")) {
                app.note_refusal(change.operation, &change.fields).await;
            }
            return refusal_page(&denied);
        }
    };
    let Some(requested) = form.request(&session.who) else { return invalid_form() };
    let RequestedChange { operation, button, fields, wants_confirmation } = &requested;

    let visit = Visit { app: &app, visitor: Visitor { session: Some(session.clone()) } };
    if matches!(button.place, ButtonPlace::InService { .. }) {
        return visit.reprovision(&form, &session).await;
    }

    if *wants_confirmation {
        match Consequence::of(&app.state, operation.name, fields).await {
            Ok(Some(consequence)) if consequence.digest() != form.value("confirmed") => {
                let content = pages::confirmation(&consequence, &requested, &form, &session);
                return visit.page(StatusCode::OK, PageKind::Other, "Confirm", &content).await;
            }
            Ok(_) => {}
            Err(error) => return visit.error(&error).await,
        }
    }

    // A redirect would lose the secret of a new invitation, which is not stored, and the names and warnings
    // of a removal. So these two are shown at once.
    match app.state.ask(operation.name, fields).await {
        Ok(ChangeReport { invited: Some(invited), .. }) => visit.invitations(Some(&invited)).await,
        Ok(change) if operation.name == "remove" => visit.removed(Some(&change)).await,
        Ok(ChangeReport { unsaved: true, warning: Some(warning), .. }) => {
            visit.message(StatusCode::OK, "Not saved", &warning).await
        }
        Ok(_) if button.place == ButtonPlace::Invitations => redirect("/invitations"),
        Ok(ChangeReport { host: Some(host), .. }) => {
            redirect(&format!("/hosts/{}?done={}", in_url(&host), operation.name))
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
    app: &'a WebApp,
    visitor: Visitor,
}

impl Visit<'_> {
    /// A page with the status of the fleet in its header.
    async fn page(&self, status: StatusCode, place: PageKind, title: &str, content: &Html) -> HttpResponse {
        let Self { app, visitor } = self;
        let data = app.page_data().await;
        let shell =
            Shell { place, title, data: Some(&data), visitor, has_any_token: app.access.has_any_token() };
        html(status, shell.page(&parts(&data, visitor.admin().is_some()), content))
    }

    async fn invitations(&self, created: Option<&NewInvitation>) -> HttpResponse {
        match self.app.state.ask("invitations", &json!({})).await {
            Ok(report) => {
                let content = pages::invitations(&report, &self.visitor, created);
                self.page(StatusCode::OK, PageKind::Invitations, "Invitations", &content).await
            }
            Err(error) => self.error(&error).await,
        }
    }

    async fn removed(&self, change: Option<&ChangeReport>) -> HttpResponse {
        match self.app.state.ask("removed", &json!({})).await {
            Ok(report) => {
                let content = pages::removed(&report, &self.visitor, change);
                self.page(StatusCode::OK, PageKind::Removed, "Removed machines", &content).await
            }
            Err(error) => self.error(&error).await,
        }
    }

    /// Shows the preflight check, or makes the request if the form confirms it.
    async fn reprovision(&self, form: &ChangeForm, session: &LoginSession) -> HttpResponse {
        // The operation also takes patterns, but the page only shows the preflight check of one server.
        let host = form.value("reprovision");
        if host.is_empty() || host.contains('*') {
            return invalid_form();
        }

        let request = Reprovision {
            host,
            who: &session.who,
            why: form.value("why"),
            confirmed: form.value("confirmed"),
        };
        let report = match request.run(&self.app.state).await {
            Ok(report) => report,
            Err(error) => return self.error(&error).await,
        };

        let status = match accepted(&report) {
            Some(receipt) if !receipt.plan.dry_run && report.warning.is_none() => {
                return redirect(&format!("/hosts/{}?done=reprovision", in_url(host)));
            }
            Some(_) => StatusCode::OK,
            None => StatusCode::CONFLICT,
        };
        self.page(status, PageKind::Other, "Reprovision", &pages::reprovision(&request, &report, session))
            .await
    }

    async fn message(&self, status: StatusCode, title: &str, what: &str) -> HttpResponse {
        self.page(status, PageKind::Other, title, &pages::message(title, what)).await
    }

    async fn error(&self, error: &ApiError) -> HttpResponse {
        let status = StatusCode::from(error);
        let title = match error {
            ApiError::UnknownHost { .. } => "Unknown server",
            ApiError::BadInput { .. } => "Invalid request",
            _ => "Request failed",
        };
        self.message(status, title, &text::chain(error)).await
    }
}

/// A page that shows nothing about the fleet or the visitor.
fn public_page(status: StatusCode, title: &str, content: &Html) -> HttpResponse {
    let visitor = &Visitor::default();
    let shell = Shell { place: PageKind::Other, title, data: None, visitor, has_any_token: false };
    html(status, shell.page(&[], content))
}

fn login_form(status: StatusCode, error: Option<&str>, who: &str) -> HttpResponse {
    public_page(status, "Log in", &pages::login(error, who))
}

fn refusal_page(denied: &Denied) -> HttpResponse {
    if matches!(denied, Denied::NoToken) {
        return redirect("/login");
    }
    public_page(denied.status(), "Access denied", &pages::message("Access denied", denied.message()))
}
