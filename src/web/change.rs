//! The handler of `/change`, to which all forms that change something are sent.
//!
//! Its answer is either a confirmation page, for which nothing was changed, or a redirect to the form's page, which
//! then shows the outcome. So no reload repeats an action.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::Html;

use super::WebApp;
use super::access::{Denied, Visitor};
use super::confirm::Consequence;
use super::feedback::Outcome;
use super::form::{ChangeForm, Mistake, RequestedChange};
use super::login::ReturnTo;
use super::pages::{self, Draft, PageKind};
use super::reprovision::{Reprovision, accepted};
use super::retry::retry_matching;
use super::sessions::LoginSession;
use super::visit::{Visit, invalid_form, redirect, refusal_page};
use crate::api::{ApiError, ButtonPlace, ChangeReport};

/// `/change`
pub(super) async fn change(
    app: web::Data<WebApp>,
    request: HttpRequest,
    form: Option<web::Form<Vec<(String, String)>>>,
) -> HttpResponse {
    let Some(web::Form(inputs)) = form else { return invalid_form() };
    let form = ChangeForm(inputs);
    let session = match app.access.require_admin_form(&request, form.value("csrf")) {
        Ok(session) => session,
        Err(denied) => return refuse(&app, &form, &denied).await,
    };
    let Some(change) = form.request(&session.who) else { return invalid_form() };

    let visit = Visit::by(Visitor { session: Some(session.clone()) }, &app, &request);
    let submission = Submission { visit, session, form, change };
    submission.carry_out().await.unwrap_or_else(|error| submission.report_error(&error))
}

async fn refuse(app: &WebApp, form: &ChangeForm, denied: &Denied) -> HttpResponse {
    let Some(change) = form.request("") else { return refusal_page(denied, &ReturnTo::default()) };
    if *denied == Denied::ReadOnly {
        app.note_refusal(change.operation, &change.fields).await;
    }
    refusal_page(denied, &ReturnTo { next: change.page, dropped: change.operation.name.to_owned() })
}

/// A form of an admin.
struct Submission<'a> {
    visit: Visit<'a>,
    session: LoginSession,
    form: ChangeForm,
    change: RequestedChange,
}

impl Submission<'_> {
    async fn carry_out(&self) -> Result<HttpResponse, ApiError> {
        let RequestedChange { operation, button, fields, wants_confirmation, page, filter } = &self.change;
        let state = &self.visit.app.state;

        if matches!(button.place, ButtonPlace::InService { .. }) {
            return self.reprovision().await;
        }
        if operation.name == "retry" && fields.contains_key("cause") {
            let retried = retry_matching(state, fields, filter.as_ref()).await?;
            return Ok(self.report(page, pages::retried(&retried)));
        }

        let consequence =
            if *wants_confirmation { Consequence::of(state, operation.name, fields).await? } else { None };
        if let Some(consequence) = &consequence
            && consequence.digest() != self.form.value("confirmed")
        {
            return Ok(self.confirmation(consequence, None).await);
        }

        match (state.ask::<ChangeReport>(operation.name, fields).await, &consequence) {
            (Ok(report), _) if operation.name == "remove" => {
                Ok(self.report("/removed", pages::removal(&report)))
            }
            (Ok(report), _) => Ok(self.report(page, pages::done(*button, &report))),
            (Err(error), Some(consequence)) if is_about_reason(&error) => {
                Ok(self.confirmation(consequence, self.mistake(&error)).await)
            }
            (Err(error), _) => Err(error),
        }
    }

    async fn confirmation(&self, consequence: &Consequence, mistake: Option<Mistake>) -> HttpResponse {
        let status = if mistake.is_some() { StatusCode::BAD_REQUEST } else { StatusCode::OK };
        let content =
            pages::confirmation(consequence, &self.change, &self.form, &self.session, &Draft(mistake));
        self.visit.page(status, PageKind::Other, "Confirm", &content).await
    }

    /// Shows the preflight check, or makes the request if the form confirms it.
    async fn reprovision(&self) -> Result<HttpResponse, ApiError> {
        // The operation also takes patterns, but the page only shows the preflight check of one server.
        let host = self.form.value("reprovision");
        if host.is_empty() || host.contains('*') {
            return Ok(invalid_form());
        }

        let (why, confirmed) = (self.form.value("why"), self.form.value("confirmed"));
        let request = Reprovision { host, who: &self.session.who, why, confirmed };
        let state = &self.visit.app.state;
        let checked = request.dry_run(state).await?;

        let (status, mistake) = if request.confirms(&checked) {
            match request.send(state).await {
                Ok(report) => {
                    return Ok(
                        self.report(&self.change.page, pages::reprovisioned(self.change.button, &report))
                    );
                }
                Err(error) if is_about_reason(&error) => (StatusCode::BAD_REQUEST, self.mistake(&error)),
                Err(error) => return Err(error),
            }
        } else if accepted(&checked).is_some() {
            (StatusCode::OK, None)
        } else {
            (StatusCode::CONFLICT, None)
        };

        let content = pages::reprovision(&request, &checked, &self.session, &Draft(mistake));
        Ok(self.visit.page(status, PageKind::Other, "Reprovision", &content).await)
    }

    fn mistake(&self, error: &ApiError) -> Option<Mistake> {
        Mistake::of(self.change.operation.name, &self.form, error)
    }

    fn report_error(&self, error: &ApiError) -> HttpResponse {
        let failure = || Outcome::Notice(pages::failed(&self.change, error));
        self.redirect_with(&self.change.page, self.mistake(error).map_or_else(failure, Outcome::Mistake))
    }

    fn report(&self, page: &str, notice: Html) -> HttpResponse {
        self.redirect_with(page, Outcome::Notice(notice))
    }

    fn redirect_with(&self, page: &str, outcome: Outcome) -> HttpResponse {
        self.visit.app.keep_outcome(self.session.id, page, outcome);
        redirect(page)
    }
}

/// The reason is the only field of a confirmation page.
fn is_about_reason(error: &ApiError) -> bool {
    error.at() == Some("/why")
}
