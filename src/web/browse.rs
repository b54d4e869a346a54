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
use super::form::{ChangeForm, Mistake};
use super::list::{HostsParameters, InvalidParameter};
use super::live::{FleetParameters, LiveView};
use super::login::ReturnTo;
use super::outdated::OutdatedParameters;
use super::pages::{self, ManualPage, PageKind, parts};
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

    let (status, own_parts) = match list.parts(&app.state, visit.visitor.admin().is_some()).await {
        Ok(own_parts) => (StatusCode::OK, own_parts),
        Err(error) => {
            let Some(mistake) = Mistake::of("hosts", &ChangeForm::default(), &error) else {
                return visit.error(&error).await;
            };
            visit.feedback.mistake = Some(mistake);
            (StatusCode::BAD_REQUEST, Vec::new())
        }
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
    let visit = match Visit::of(&app, &request).await {
        Ok(visit) => visit,
        Err(refusal) => return *refusal,
    };

    let own_parts = parameters.map_or_default(web::Query::into_inner).parts(&app.state);
    visit.page(StatusCode::OK, PageKind::Outdated, "Outdated servers", &pages::outdated(&own_parts)).await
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
