//! The HTTP API `/api/v1`: the routes of all verbs, and the OpenAPI document that describes them.

use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, Route, web};
use quartermaster_actors::service::EndpointKind;
use serde_json::Value;

use super::openapi;
use super::responses::{denied, error, json, uncached};
use super::site::WebSite;
use crate::operate::{OperateError, RequestFields, VERBS, Verb, read_fields};

/// The beginning of all paths.
pub(super) const BASE: &str = "/api/v1";

pub(super) struct ApiRoute {
    pub method: Method,
    /// With parameter names in braces.
    pub path: String,
    pub route: Route,
}

pub(super) fn routes() -> Vec<ApiRoute> {
    let served = |verb: &'static Verb, path: &str| ApiRoute {
        method: if verb.kind == EndpointKind::Command { Method::POST } else { Method::GET },
        path: format!("{BASE}{path}"),
        route: web::route().to(move |site: web::Data<WebSite>, request: HttpRequest, body: web::Bytes| {
            handle(verb, site, request, body)
        }),
    };
    let document =
        ApiRoute { method: Method::GET, path: openapi::PATH.to_owned(), route: web::route().to(document) };
    let verbs = VERBS.iter().flat_map(|verb| verb.routes.iter().map(move |path| served(verb, path)));
    verbs.chain([document]).collect()
}

async fn handle(
    verb: &'static Verb,
    site: web::Data<WebSite>,
    request: HttpRequest,
    body: web::Bytes,
) -> HttpResponse {
    let allowed = match verb.kind {
        EndpointKind::Command => site.access.api_admin(&request).await,
        EndpointKind::Query => site.access.reader(&request).await.map(drop),
    };
    if let Err(refusal) = allowed {
        return denied(&refusal);
    }
    let response = match fields(verb, &request, &body) {
        Ok(fields) => (site.state.run)(verb, fields).await,
        Err(fault) => Err(fault),
    };
    match response {
        Ok(json) => uncached(StatusCode::OK).content_type("application/json").body(json),
        Err(fault) => {
            error(StatusCode::from(&fault), fault.code(), &quartermaster_actors::text::chain(&fault))
        }
    }
}

/// The fields of a request: those in the path, and the others in the body of a change or in the query string of a query.
fn fields(verb: &Verb, request: &HttpRequest, body: &[u8]) -> Result<RequestFields, OperateError> {
    let wrong = |at: &str, what: &str| OperateError::BadInput { at: at.to_owned(), what: what.to_owned() };
    let (mut fields, query) = match verb.kind {
        EndpointKind::Command => (read_fields(body)?, Vec::new()),
        EndpointKind::Query => {
            let query = web::Query::<Vec<(String, String)>>::from_query(request.query_string());
            (RequestFields::new(), query.map_err(|_| wrong("", "invalid query"))?.into_inner())
        }
    };
    let path = request.match_info().iter().map(|(name, text)| (name.to_owned(), text.to_owned()));
    for (name, text) in path.chain(query) {
        let value = verb.field(&name).map_or_else(|| Value::from(text.as_str()), |field| field.value(&text));
        if fields.insert(name, value).is_some() {
            return Err(wrong("", "a field is given twice"));
        }
    }
    Ok(fields)
}

async fn document(site: web::Data<WebSite>, request: HttpRequest) -> HttpResponse {
    match site.access.check_host(&request) {
        Ok(()) => json(StatusCode::OK, &openapi::document()),
        Err(refusal) => denied(&refusal),
    }
}
