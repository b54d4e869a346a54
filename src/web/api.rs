//! The HTTP API `/api/v1`: the routes of all operations, and the OpenAPI document that describes them.
//!
//! Routes and document are both generated from the table of operations in `crate::api`, so they always agree.

use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, Route, web};
use quartermaster_actors::service::EndpointKind;
use serde_json::{Map, Value, json};

use super::WebApp;
use super::access::Denied;
use super::routes::{ErrorView, denied, error, json, uncached};
use crate::api::{
    ADMIN_DIFF, ADMIN_HOSTS, ApiError, OPERATIONS, Operation, RequestFields, SELECT, TypeSchema,
    find_operation, read_fields, selects_by_column,
};

const API_PREFIX: &str = "/api/v1";

pub(super) struct ApiRoute {
    pub method: Method,
    /// With parameter names in braces.
    pub path: String,
    pub route: Route,
}

pub(super) fn routes() -> Vec<ApiRoute> {
    let api_route = |operation: &'static Operation, path: &str| ApiRoute {
        method: if operation.kind == EndpointKind::Command { Method::POST } else { Method::GET },
        path: format!("{API_PREFIX}{path}"),
        route: web::to(move |app: web::Data<WebApp>, request: HttpRequest, body: web::Bytes| {
            handle(operation, app, request, body)
        }),
    };

    let document = ApiRoute { method: Method::GET, path: DOCUMENT_PATH.to_owned(), route: web::to(document) };
    let operations = OPERATIONS
        .iter()
        .flat_map(|operation| operation.routes.iter().map(move |path| api_route(operation, path)));
    operations.chain([document]).collect()
}

async fn handle(
    operation: &'static Operation,
    app: web::Data<WebApp>,
    request: HttpRequest,
    body: web::Bytes,
) -> HttpResponse {
    let allowed = match operation.kind {
        EndpointKind::Command => app.access.require_api_admin(&request).await,
        EndpointKind::Query => app.access.require_reader(&request).await.map(drop),
    };
    if let Err(refusal) = allowed {
        if matches!(refusal, Denied::ReadOnly) {
            app.note_refusal(operation, &fields(operation, &request, &body).unwrap_or_default()).await;
        }
        return denied(&refusal);
    }

    let response = match fields(operation, &request, &body) {
        Ok(fields) => {
            let twin = match twin_for_admins(operation, &fields) {
                Some(twin) if app.access.require_api_admin(&request).await.is_ok() => Some(twin),
                _ => None,
            };
            (app.state.run)(twin.unwrap_or(operation), fields).await
        }
        Err(fault) => Err(fault),
    };
    match response {
        Ok(json) => uncached(StatusCode::OK).content_type("application/json").body(json),
        Err(fault) => {
            error(StatusCode::from(&fault), fault.code(), &quartermaster_common::text::chain(&fault))
        }
    }
}

/// The query that answers this request if it has the admin token.
fn twin_for_admins(operation: &Operation, fields: &RequestFields) -> Option<&'static Operation> {
    match operation.name {
        // Other instances are asked too, and those of earlier releases only know `hosts`.
        "hosts" if selects_by_column(fields) => find_operation(ADMIN_HOSTS),
        "diff" => find_operation(ADMIN_DIFF),
        _ => None,
    }
}

/// The fields of a request: those in the path, and the others in the body of a change or in the query string
/// of a query.
fn fields(operation: &Operation, request: &HttpRequest, body: &[u8]) -> Result<RequestFields, ApiError> {
    let invalid = |what: &str| ApiError::BadInput { at: String::new(), what: what.to_owned() };
    let (mut fields, query) = match operation.kind {
        EndpointKind::Command => (read_fields(body)?, Vec::new()),
        EndpointKind::Query => {
            let query = web::Query::<Vec<(String, String)>>::from_query(request.query_string());
            (RequestFields::new(), query.map_err(|_| invalid("invalid query"))?.into_inner())
        }
    };

    let path = request.match_info().iter().map(|(name, text)| (name.to_owned(), text.to_owned()));
    for (name, text) in path.chain(query) {
        let value = match operation.field(&name) {
            Some(field) => field.value(&text),
            // The operation refuses an unknown field, with a better message than we have here.
            None => Value::from(text.as_str()),
        };
        if let (SELECT, Some(Value::Array(selectors))) = (name.as_str(), fields.get_mut(SELECT)) {
            selectors.push(text.into());
        } else if fields.insert(name, value).is_some() {
            return Err(invalid("a field is given more than once"));
        }
    }
    Ok(fields)
}

async fn document(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    match app.access.require_reader(&request).await {
        Ok(_) => json(StatusCode::OK, &openapi()),
        Err(refusal) => denied(&refusal),
    }
}

const DOCUMENT_PATH: &str = "/api/v1/openapi.json";

const ABOUT: &str = "State and control of one Quartermaster instance. Changes require the admin token as `Authorization: Bearer`; \
                     reading requires the read token or the admin token, unless `web.anonymous_read` is set. Requests with a host name \
                     that is not allowed get status 421.";

/// Error responses of all operations.
const ERRORS: [(&str, &str); 5] = [
    ("400", "Invalid request"),
    ("401", "The token is missing or wrong"),
    ("404", "Unknown server"),
    ("429", "Too many requests"),
    ("503", "An internal component of the instance is not responding"),
];
/// Further error responses of changes.
const CHANGE_ERRORS: [(&str, &str); 2] = [
    ("403", "Changes are disabled, or not allowed with this token"),
    ("409", "Not possible in the current state"),
];

fn openapi() -> Value {
    let error = TypeSchema::of::<ErrorView>();
    let mut schemas = error.definitions;
    schemas.insert("Error".to_owned(), error.schema);

    let document_operation = json!({"get": {
        "operationId": "openapi",
        "summary": "Show this document",
        "tags": ["watch"],
        "responses": {"200": response("The OpenAPI document of this API", &json!({"type": "object"}))},
    }});
    let mut paths = Map::from_iter([(DOCUMENT_PATH.to_owned(), document_operation)]);
    for operation in OPERATIONS.iter() {
        for route in operation.routes {
            let method = if operation.kind == EndpointKind::Command { "post" } else { "get" };
            paths
                .insert(format!("{API_PREFIX}{route}"), json!({method: openapi_operation(operation, route)}));
            schemas.extend(operation.request.definitions.clone());
            schemas.extend(operation.response.definitions.clone());
        }
    }

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Quartermaster",
            "version": env!("CARGO_PKG_VERSION"),
            "description": ABOUT,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "tags": [
            {"name": "watch", "description": "Read-only requests"},
            {"name": "change", "description": "Changes, which are recorded in the audit log with the user's name and reason"},
        ],
        "security": [{"read": []}, {"admin": []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "read": {"type": "http", "scheme": "bearer"},
                "admin": {"type": "http", "scheme": "bearer"},
            },
        },
    })
}

/// The entry of one route in the OpenAPI document.
fn openapi_operation(operation: &Operation, route: &str) -> Value {
    let is_change = operation.kind == EndpointKind::Command;

    // `one_of` lists the fields of which a request has exactly one, such as `name` and `cause`. If the path
    // has one of them, the body can't have another.
    let is_in_path = |name: &str| route.contains(&format!("{{{name}}}"));
    let path_has_choice = operation.one_of.iter().copied().any(is_in_path);

    let mut id = operation.name.to_owned();
    let mut body = operation.request.clone();
    let mut parameters = Vec::new();
    for field in &operation.fields {
        let in_path = is_in_path(&field.name);
        if in_path || (path_has_choice && operation.one_of.contains(&field.name.as_str())) {
            body = body.without(&field.name);
        }

        // The other fields of a change are in its body.
        if is_change && !in_path {
            continue;
        }
        if in_path {
            id = format!("{id}_by_{}", field.name);
        }
        parameters.push(json!({
            "name": field.name,
            "in": if in_path { "path" } else { "query" },
            "required": in_path || field.is_required,
            "description": field.description,
            "schema": operation.request.schema.pointer(&format!("/properties/{}", field.name)),
        }));
    }

    let mut openapi_operation = json!({
        "operationId": id,
        "summary": operation.about,
        "tags": [if is_change { "change" } else { "watch" }],
        "parameters": parameters,
        "responses": responses(operation),
    });
    if is_change && let Some(openapi_operation) = openapi_operation.as_object_mut() {
        openapi_operation.insert("security".to_owned(), json!([{"admin": []}]));
        let body = json!({"required": true, "content": {"application/json": {"schema": body.schema}}});
        openapi_operation.insert("requestBody".to_owned(), body);
    }
    openapi_operation
}

/// The possible responses of an operation, by status code.
fn responses(operation: &Operation) -> Map<String, Value> {
    let mut errors = ERRORS.to_vec();
    if operation.kind == EndpointKind::Command {
        errors.extend(CHANGE_ERRORS);
    } else if operation.field(SELECT).is_some() {
        errors.push(("403", "Selecting by column needs the admin token"));
    }

    let error_schema = json!({"$ref": "#/components/schemas/Error"});
    let mut responses = Map::new();
    for (status, about) in errors {
        responses.insert(status.to_owned(), response(about, &error_schema));
    }
    responses.insert("200".to_owned(), response(operation.about, &operation.response.schema));
    responses
}

fn response(about: &str, schema: &Value) -> Value {
    json!({"description": about, "content": {"application/json": {"schema": schema}}})
}
