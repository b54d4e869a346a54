//! The routes, the responses and headers that their handlers share, and the handlers for monitoring, assets
//! and unknown paths.

use std::future::{Ready, ready};

use actix_web::body::MessageBody;
use actix_web::http::header::{ALLOW, CACHE_CONTROL, HeaderValue, WWW_AUTHENTICATE};
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder, Resource, web};
use maud::Html;
use quartermaster_common::page::{ICON, STYLE};
use serde::Serialize;
use utoipa::ToSchema;

use super::access::Denied;
use super::pages::PICTURES;
use super::{WebApp, api, browse, change, live, login};
use crate::api::ApiError;

/// The content type that Prometheus expects for version 0.0.4 of its text format.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Maximum size of a form or request body in bytes.
// limit: an HTTP request: {bytes} for the body
const MAX_BODY: usize = 16 * 1024;

const SCRIPT: &str = include_str!("assets/app.js");

/// Registers all paths of the listener. `browse` serves the pages, `live` their updates, `change` their forms, and
/// `api` the JSON API.
pub(super) fn configure(service: &mut web::ServiceConfig) {
    for picture in PICTURES {
        let serve = || asset(picture.content_type, picture.bytes);
        service.service(page(&format!("/{}", picture.path)).route(web::to(serve)));
    }

    service
        .app_data(web::FormConfig::default().limit(MAX_BODY))
        .app_data(web::PayloadConfig::new(MAX_BODY))
        .service(page("/").route(web::to(browse::overview)))
        .service(page("/hosts").route(web::to(browse::hosts)))
        .service(page("/hosts/{name}").route(web::to(browse::host)))
        .service(page("/outdated").route(web::to(browse::outdated)))
        .service(page("/removed").route(web::to(browse::removed)))
        .service(page("/invitations").route(web::to(browse::invitations)))
        .service(page("/runbook").route(web::to(browse::runbook)))
        .service(page("/docs").route(web::to(browse::manual)))
        .service(page("/docs/{name:.*}").route(web::to(browse::manual)))
        .service(
            web::resource("/login")
                .route(web::get().to(login::login_page))
                .route(web::head().to(login::login_page))
                .route(web::post().to(login::login))
                .route(web::to(|| wrong_method("GET, HEAD, POST"))),
        )
        .service(form("/logout").route(web::to(login::logout)))
        .service(form("/change").route(web::to(change::change)))
        .service(
            web::resource("/events")
                .to(async || plain(StatusCode::GONE, "`/events` was removed: use `/events/`")),
        )
        .service(web::resource("/events/").route(web::get().to(live::fleet)))
        .service(web::resource("/events/hosts").route(web::get().to(live::hosts)))
        .service(web::resource("/events/hosts/{name}").route(web::get().to(live::host)))
        .service(web::resource("/events/outdated").route(web::get().to(live::outdated)))
        .service(web::resource("/events/invitations").route(web::get().to(live::invitations)))
        .service(web::resource("/events/removed").route(web::get().to(live::removed)))
        .service(web::resource("/events/header").route(web::get().to(live::header)))
        .service(page("/app.css").route(web::to(|| asset("text/css; charset=utf-8", STYLE))))
        .service(page("/app.js").route(web::to(|| asset("text/javascript; charset=utf-8", SCRIPT))))
        .service(page("/icon.svg").route(web::to(|| asset("image/svg+xml", ICON))))
        .service(page("/metrics").route(web::to(metrics)))
        .service(page("/healthz").route(web::to(health)))
        .service(page("/readyz").route(web::to(readiness)))
        .default_service(web::to(unknown));

    for api::ApiRoute { method, path, route } in api::routes() {
        let resource = if method == Method::POST { form(&path) } else { page(&path) };
        service.service(resource.route(route));
    }
}

/// A resource for GET and HEAD. Other methods get status 405.
fn page(path: &str) -> Resource {
    let writing = actix_web::guard::fn_guard(|ctx| !matches!(ctx.head().method, Method::GET | Method::HEAD));
    web::resource(path).route(web::route().guard(writing).to(|| wrong_method("GET, HEAD")))
}

/// A resource for POST. Other methods get status 405.
fn form(path: &str) -> Resource {
    let other = actix_web::guard::fn_guard(|ctx| ctx.head().method != Method::POST);
    web::resource(path).route(web::route().guard(other).to(|| wrong_method("POST")))
}

fn asset(content_type: &'static str, body: impl MessageBody + 'static) -> Ready<HttpResponse> {
    ready(HttpResponse::Ok().insert_header((CACHE_CONTROL, "no-cache")).content_type(content_type).body(body))
}

async fn metrics(app: web::Data<WebApp>) -> HttpResponse {
    match app.state.metrics.render().await {
        Ok(text) => uncached(StatusCode::OK).content_type(METRICS_TYPE).body(text),
        Err(error) => {
            let reason = std::error::Error::source(&error).map(|source| format!(": {source}"));
            plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{error}{}", reason.unwrap_or_default()))
        }
    }
}

/// Status 200 or 503.
fn ok_or_unavailable(good: bool) -> StatusCode {
    if good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

async fn health(app: web::Data<WebApp>) -> HttpResponse {
    let health = app.state.api.health();
    json(ok_or_unavailable(health.live), &health)
}

async fn readiness(app: web::Data<WebApp>) -> HttpResponse {
    let view = app.state.api.ready();
    json(ok_or_unavailable(view.ready), &view)
}

fn wrong_method(allowed: &'static str) -> Ready<HttpResponse> {
    let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, &format!("only {allowed} can be used here"));
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    ready(response)
}

async fn unknown(request: HttpRequest) -> HttpResponse {
    tracing::debug!(component = "web", path_bytes = request.path().len(), "An unknown page was requested");
    plain(StatusCode::NOT_FOUND, "page not found; / lists the pages")
}

/// Error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub(super) struct ErrorView {
    /// Stable error code for programs, such as `bad_input`.
    pub code: String,
    /// Error message.
    pub error: String,
}

pub(super) fn uncached(status: StatusCode) -> HttpResponseBuilder {
    let mut response = HttpResponse::build(status);
    response.insert_header((CACHE_CONTROL, "no-store"));
    response
}

pub(super) fn plain(status: StatusCode, text: &str) -> HttpResponse {
    uncached(status).content_type("text/plain; charset=utf-8").body(format!("{text}\n"))
}

pub(super) fn json(status: StatusCode, view: &impl Serialize) -> HttpResponse {
    uncached(status).json(view)
}

pub(super) fn html(status: StatusCode, page: Html) -> HttpResponse {
    uncached(status).content_type("text/html; charset=utf-8").body(page.into_string())
}

pub(super) fn error(status: StatusCode, code: &str, sentence: &str) -> HttpResponse {
    json(status, &ErrorView { code: code.to_owned(), error: sentence.to_owned() })
}

pub(super) fn denied(denied: &Denied) -> HttpResponse {
    let mut refusal = error(denied.status(), denied.code(), denied.message());
    if matches!(denied, Denied::NoToken | Denied::WrongToken) {
        refusal.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    refusal
}

impl From<&ApiError> for StatusCode {
    fn from(error: &ApiError) -> Self {
        Self::from_u16(error.status()).unwrap_or(Self::INTERNAL_SERVER_ERROR)
    }
}
