//! HTTP responses with the headers that all of them share.

use actix_web::http::StatusCode;
use actix_web::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderValue, REFERRER_POLICY, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use actix_web::middleware::DefaultHeaders;
use actix_web::{HttpResponse, HttpResponseBuilder};
use serde::Serialize;
use utoipa::ToSchema;

use super::guard::Denied;
use super::html::Html;
use crate::operate::OperateError;

/// Only allows content from this origin, no inline scripts and no frames. Scripts can only insert markup through one Trusted
/// Types policy.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types quartermaster";

/// Error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct ErrorView {
    /// Stable error code for programs, such as `bad_input`.
    pub code: String,
    /// Error message.
    pub error: String,
}

pub(super) fn headers() -> DefaultHeaders {
    DefaultHeaders::new()
        .add((X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .add((CONTENT_SECURITY_POLICY, POLICY))
        .add((REFERRER_POLICY, "same-origin"))
        .add(("x-frame-options", "DENY"))
        .add(("cross-origin-opener-policy", "same-origin"))
        .add(("cross-origin-resource-policy", "same-origin"))
        .add(("permissions-policy", "camera=(), geolocation=(), microphone=(), payment=(), usb=()"))
}

/// A response that must not be cached.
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

/// An error response of the API.
pub(super) fn error(status: StatusCode, code: &str, sentence: &str) -> HttpResponse {
    json(status, &ErrorView { code: code.to_owned(), error: sentence.to_owned() })
}

/// The response to a request without permission.
pub(super) fn denied(denied: &Denied) -> HttpResponse {
    let mut refusal = error(denied.status(), denied.code(), denied.sentence());
    if matches!(denied, Denied::NoToken | Denied::WrongToken) {
        refusal.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    refusal
}

impl From<&OperateError> for StatusCode {
    fn from(error: &OperateError) -> Self {
        Self::from_u16(error.status()).unwrap_or(Self::INTERNAL_SERVER_ERROR)
    }
}
