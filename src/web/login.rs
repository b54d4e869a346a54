//! The handlers of `/login` and `/logout`.
//!
//! A visitor who was sent to the login form returns to the page that they asked for, if that is one of ours. An action
//! that arrived without a session is never carried out later: the login form and that page both say so.

use actix_web::http::StatusCode;
use actix_web::http::header::{LOCATION, SET_COOKIE};
use actix_web::{HttpRequest, HttpResponse, web};
use quartermaster_common::page::in_url;
use serde::Deserialize;

use super::WebApp;
use super::access::Denied;
use super::feedback::Outcome;
use super::pages::{self, LoginView};
use super::routes::uncached;
use super::visit::{invalid_form, public_page, redirect, refusal_page};
use crate::api::{Button, find_operation};

/// A longer address is not returned to, in bytes.
const MAX_ADDRESS: usize = 4000;

/// Where a visitor came from. These are the query parameters of `/login`, and hidden inputs of its form.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ReturnTo {
    /// The page to return to.
    pub next: String,
    /// The operation that was not carried out, because its session had ended.
    pub dropped: String,
}

impl ReturnTo {
    pub(super) fn page(&self) -> &str {
        own_page(&self.next).unwrap_or("/")
    }

    pub(super) fn dropped_button(&self) -> Option<Button> {
        find_operation(&self.dropped)?.button
    }

    pub(super) fn login_url(&self) -> String {
        match (self.page(), self.dropped.as_str()) {
            ("/", "") => "/login".to_owned(),
            (page, "") => format!("/login?next={}", in_url(page)),
            (page, dropped) => format!("/login?next={}&dropped={}", in_url(page), in_url(dropped)),
        }
    }
}

/// The address, if it is that of a page of this site.
pub(super) fn own_page(address: &str) -> Option<&str> {
    let path = address.split_once('?').map_or(address, |(path, _)| path);
    let is_page = ["/", "/hosts", "/outdated", "/invitations", "/removed", "/runbook"].contains(&path)
        || ["/hosts/", "/docs/"].iter().any(|prefix| path.starts_with(prefix));
    let fits_header = address.len() <= MAX_ADDRESS && address.bytes().all(|byte| byte.is_ascii_graphic());

    (is_page && fits_header).then_some(address)
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LoginForm {
    who: String,
    token: String,
    #[serde(flatten)]
    return_to: ReturnTo,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LogoutForm {
    csrf: String,
}

/// `GET /login`
pub(super) async fn login_page(
    app: web::Data<WebApp>,
    request: HttpRequest,
    return_to: Option<web::Query<ReturnTo>>,
) -> HttpResponse {
    let return_to = &return_to.map_or_default(web::Query::into_inner);
    match app.access.visitor(&request) {
        Ok(visitor) if visitor.session.is_some() => redirect(return_to.page()),
        Ok(_) if app.access.has_any_token() => {
            let has_ended = app.access.has_session_cookie(&request);
            login_form(StatusCode::OK, &LoginView { return_to, has_ended, error: None, who: "" })
        }
        Ok(_) => public_page(StatusCode::OK, "Create a token", &pages::create_token()),
        Err(denied) => refusal_page(&denied, return_to),
    }
}

/// `POST /login`
pub(super) async fn login(
    app: web::Data<WebApp>,
    request: HttpRequest,
    form: Option<web::Form<LoginForm>>,
) -> HttpResponse {
    let Some(web::Form(LoginForm { who, token, return_to })) = &form else { return invalid_form() };
    let who = &quartermaster_kit::text::escape_bounded(who.trim(), crate::api::MAX_WHO);
    let again = |status, error| {
        login_form(status, &LoginView { return_to, has_ended: false, error: Some(error), who })
    };
    if who.is_empty() {
        return again(
            StatusCode::BAD_REQUEST,
            "enter your name, which is recorded in the audit log with every change",
        );
    }

    match app.access.login(&request, token, who).await {
        Ok((session, cookie)) => {
            if let Some(button) = return_to.dropped_button() {
                app.keep_outcome(session, return_to.page(), Outcome::Notice(pages::dropped(button)));
            }
            redirect_with_cookie(return_to.page(), &cookie)
        }
        Err(denied @ (Denied::WrongToken | Denied::ChangesDisabled | Denied::TokenFileUnusable)) => {
            again(denied.status(), denied.message())
        }
        Err(denied) => refusal_page(&denied, return_to),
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
        Ok(cookie) => redirect_with_cookie("/", &cookie),
        Err(denied) => refusal_page(&denied, &ReturnTo::default()),
    }
}

fn login_form(status: StatusCode, view: &LoginView<'_>) -> HttpResponse {
    public_page(status, "Log in", &pages::login(view))
}

fn redirect_with_cookie(page: &str, cookie: &str) -> HttpResponse {
    uncached(StatusCode::SEE_OTHER)
        .insert_header((LOCATION, page))
        .insert_header((SET_COOKIE, cookie))
        .finish()
}
