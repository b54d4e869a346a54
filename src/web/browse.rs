//! The handlers of the web pages.
//!
//! Each checks the visitor's permission, gets its data, and lets `pages` render it. Most data comes from the same
//! operations that the command line and the API use. Forms that change something all go to `change`.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::Html;
use serde_json::json;

use super::WebApp;
use super::access::Denied;
use super::feedback::Feedback;
use super::form::{ChangeForm, Mistake};
use super::list::{HostsParameters, InvalidParameter};
use super::live::{FleetParameters, LiveView};
use super::login::ReturnTo;
use super::outdated::OutdatedParameters;
use super::pages::{self, ManualPage, PageKind, Part, parts};
use super::visit::{Visit, public_page, redirect, refusal_page};
use crate::api::ApiError;

/// `/`
pub(super) async fn overview(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: Option<web::Query<FleetParameters>>,
) -> HttpResponse {
    let mut visit = match Visit::of(&app, &request).await {
        Ok(visit) => visit,
        Err(refusal) => return *refusal,
    };

    let range = parameters.map_or_default(web::Query::into_inner).range();
    let data = app.page_data().await;
    let mut live_parts = parts(&data, visit.visitor.admin().is_some());
    live_parts.extend(LiveView::Fleet(range).parts(&app, false).await.unwrap_or_default());

    let content = pages::overview(&live_parts, &visit.visitor, range, &mut visit.feedback);
    visit.page_with(&data, StatusCode::OK, PageKind::Fleet, "", &content)
}

/// `/hosts`
pub(super) async fn hosts(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: Option<web::Query<HostsParameters>>,
) -> HttpResponse {
    let mut visit = match Visit::of(&app, &request).await {
        Ok(visit) => visit,
        Err(refusal) => return *refusal,
    };

    let list =
        parameters.ok_or(InvalidParameter::Syntax).and_then(|parameters| parameters.into_inner().list());
    let list = match list {
        Ok(list) => list,
        Err(what) => {
            return visit.message(StatusCode::BAD_REQUEST, "Invalid request", &what.to_string()).await;
        }
    };

    let found = list.parts(&app.state, visit.visitor.admin().is_some()).await;
    let (status, own_parts) = match parts_or_mistake(found, "hosts", &mut visit.feedback) {
        Ok(shown) => shown,
        Err(error) => return visit.error(&error).await,
    };

    let data = app.page_data().await;
    let content = pages::hosts(&list, &data.overview, &own_parts, &visit.visitor, &mut visit.feedback);
    visit.page_with(&data, status, PageKind::Hosts, "Servers", &content)
}

/// `/hosts/{name}`
pub(super) async fn host(
    app: web::Data<WebApp>,
    request: HttpRequest,
    name: web::Path<String>,
) -> HttpResponse {
    let mut visit = match Visit::of(&app, &request).await {
        Ok(visit) => visit,
        Err(refusal) => return *refusal,
    };

    let name = name.into_inner();
    match app.state.ask("host", &json!({"name": name})).await {
        Ok(report) => {
            let own_parts = pages::host_parts(&report, visit.visitor.admin().is_some());
            let content = pages::host(&report, &own_parts, &visit.visitor, &mut visit.feedback);
            visit.page(StatusCode::OK, PageKind::Host, &name, &content).await
        }
        // The visitor has just forgotten the server, for example.
        Err(ApiError::UnknownHost { .. }) if !visit.feedback.notices.is_empty() => {
            visit.message(StatusCode::OK, &name, "This server is no longer known.").await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// `/outdated`: what running servers would get if they were reprovisioned.
pub(super) async fn outdated(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: Option<web::Query<OutdatedParameters>>,
) -> HttpResponse {
    let mut visit = match Visit::of(&app, &request).await {
        Ok(visit) => visit,
        Err(refusal) => return *refusal,
    };
    let Some(web::Query(shown)) = parameters else {
        let what = InvalidParameter::Syntax.to_string();
        return visit.message(StatusCode::BAD_REQUEST, "Invalid request", &what).await;
    };

    let is_admin = visit.visitor.admin().is_some();
    match parts_or_mistake(shown.parts(&app.state, is_admin).await, "diff", &mut visit.feedback) {
        Ok((status, own_parts)) => {
            let content = pages::outdated(&own_parts, &shown.select, is_admin, &mut visit.feedback);
            visit.page(status, PageKind::Outdated, "Outdated servers", &content).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// The status and the parts of a page with filters. After a mistake in those, it only has their form.
fn parts_or_mistake(
    found: Result<Vec<Part>, ApiError>,
    operation: &'static str,
    feedback: &mut Feedback,
) -> Result<(StatusCode, Vec<Part>), ApiError> {
    found.map(|parts| (StatusCode::OK, parts)).or_else(|error| {
        let status = StatusCode::from(&error);
        feedback.mistake = Some(Mistake::of(operation, &ChangeForm::default(), &error).ok_or(error)?);
        Ok((status, Vec::new()))
    })
}

/// `/invitations`: the valid invitations.
pub(super) async fn invitations(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    let mut visit = match Visit::of(&app, &request).await {
        Ok(visit) => visit,
        Err(refusal) => return *refusal,
    };

    match app.state.ask("invitations", &json!({})).await {
        Ok(report) => {
            let content = pages::invitations(&report, &visit.visitor, &mut visit.feedback);
            visit.page(StatusCode::OK, PageKind::Invitations, "Invitations", &content).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// `/removed`
pub(super) async fn removed(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    let mut visit = match Visit::of(&app, &request).await {
        Ok(visit) => visit,
        Err(refusal) => return *refusal,
    };

    match app.state.ask("removed", &json!({})).await {
        Ok(report) => {
            let content = pages::removed(&report, &visit.visitor, &mut visit.feedback);
            visit.page(StatusCode::OK, PageKind::Removed, "Removed machines", &content).await
        }
        Err(error) => visit.error(&error).await,
    }
}

/// `/runbook`
pub(super) async fn runbook(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    manual_page(&app, &request, StatusCode::OK, "Runbook", &pages::runbooks()).await
}

/// `/docs/{name}`: a page of the manual.
pub(super) async fn manual(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    let name = request.match_info().get("name").unwrap_or_default();
    if let Some(page) = ManualPage::named(name) {
        return manual_page(&app, &request, StatusCode::OK, page.title(), &pages::manual(page)).await;
    }
    if let Some(first) = ManualPage::first_in(name) {
        return redirect(&first.url());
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
        Ok(visitor) => Visit::by(visitor, app, request).page(status, PageKind::Other, title, content).await,
        Err(Denied::NoToken) => public_page(status, title, content),
        Err(denied) => refusal_page(&denied, &ReturnTo::default()),
    }
}
