//! What the handlers of pages and forms share: the visitor of a request, and the responses around a page's content.

use std::time::Instant;

use actix_web::http::header::LOCATION;
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse};
use maud::{Html, html};

use super::WebApp;
use super::access::{Denied, Visitor};
use super::feedback::Feedback;
use super::form::error_text;
use super::login::ReturnTo;
use super::pages::{self, PageData, PageKind, Shell, parts};
use super::routes::{html, plain, uncached};
use crate::api::ApiError;

/// A request for a page by a visitor who may read.
pub(super) struct Visit<'a> {
    pub app: &'a WebApp,
    pub visitor: Visitor,
    pub feedback: Feedback,
    /// Leads back to this page after a login.
    return_to: ReturnTo,
}

impl<'a> Visit<'a> {
    /// The error is the response for a visitor who may not read.
    pub(super) async fn of(app: &'a WebApp, request: &HttpRequest) -> Result<Self, Box<HttpResponse>> {
        match app.access.require_reader(request).await {
            Ok(visitor) => Ok(Self::by(visitor, app, request)),
            Err(denied) => Err(Box::new(refusal_page(&denied, &return_to(request)))),
        }
    }

    /// The caller has checked that the visitor may read.
    pub(super) fn by(visitor: Visitor, app: &'a WebApp, request: &HttpRequest) -> Self {
        let session = visitor.session.as_ref().filter(|_| request.method() == Method::GET);
        let feedback = session
            .map_or_default(|session| app.outcomes.lock().take(&session.id, request.path(), Instant::now()));
        Self { app, visitor, feedback, return_to: return_to(request) }
    }

    /// A page with the status of the fleet in its header.
    pub(super) async fn page(
        &self,
        status: StatusCode,
        place: PageKind,
        title: &str,
        content: &Html,
    ) -> HttpResponse {
        self.page_with(&self.app.page_data().await, status, place, title, content)
    }

    pub(super) fn page_with(
        &self,
        data: &PageData,
        status: StatusCode,
        place: PageKind,
        title: &str,
        content: &Html,
    ) -> HttpResponse {
        let Self { app, visitor, feedback, return_to } = self;
        let login_url = app.access.has_any_token().then(|| return_to.login_url());
        let shell = Shell { place, title, data: Some(data), visitor, login_url };

        let content = html! { (pages::feedback(feedback)) (content) };
        html(status, shell.page(&parts(data, visitor.admin().is_some()), &content))
    }

    pub(super) async fn message(&self, status: StatusCode, title: &str, what: &str) -> HttpResponse {
        self.page(status, PageKind::Other, title, &pages::message(title, what)).await
    }

    pub(super) async fn error(&self, error: &ApiError) -> HttpResponse {
        let title = match error {
            ApiError::UnknownHost { .. } => "Unknown server",
            ApiError::BadInput { .. } => "Invalid request",
            _ => "Request failed",
        };
        self.message(StatusCode::from(error), title, &error_text(error)).await
    }
}

fn return_to(request: &HttpRequest) -> ReturnTo {
    ReturnTo {
        next: request.uri().path_and_query().map_or_default(ToString::to_string),
        ..ReturnTo::default()
    }
}

/// A page that shows nothing about the fleet or the visitor.
pub(super) fn public_page(status: StatusCode, title: &str, content: &Html) -> HttpResponse {
    let visitor = &Visitor::default();
    let shell = Shell { place: PageKind::Other, title, data: None, visitor, login_url: None };
    html(status, shell.page(&[], content))
}

pub(super) fn refusal_page(denied: &Denied, return_to: &ReturnTo) -> HttpResponse {
    if matches!(denied, Denied::NoToken) {
        return redirect(&return_to.login_url());
    }
    public_page(denied.status(), "Access denied", &pages::refusal(denied.message(), return_to))
}

/// Redirects with status 303.
pub(super) fn redirect(page: &str) -> HttpResponse {
    uncached(StatusCode::SEE_OTHER).insert_header((LOCATION, page)).finish()
}

pub(super) fn invalid_form() -> HttpResponse {
    plain(StatusCode::BAD_REQUEST, "invalid form")
}
