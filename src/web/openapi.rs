//! The OpenAPI document of the API, generated from the verbs.

use quartermaster_actors::service::EndpointKind;
use serde_json::{Map, Value, json};

use super::api::BASE;
use super::responses::ErrorView;
use crate::operate::{TypeSchema, VERBS, Verb};

/// Where the document is served.
pub(super) const PATH: &str = "/api/v1/openapi.json";

const ABOUT: &str = "State and control of one Quartermaster instance. Changes require the admin token as `Authorization: Bearer`; \
                     reading requires the read token or the admin token if a read token is configured. Requests with a host name \
                     that is not allowed get status 421.";

/// Error responses of all operations, and of changes.
const ERRORS: [(&str, &str); 5] = [
    ("400", "Invalid request"),
    ("401", "The token is missing or wrong"),
    ("404", "Unknown host"),
    ("429", "Too many requests"),
    ("503", "The responsible part of the instance does not respond"),
];
const CHANGE_ERRORS: [(&str, &str); 2] = [
    ("403", "Changes are disabled, or not allowed with this token"),
    ("409", "Not possible in the current state"),
];

pub(super) fn document() -> Value {
    let error = TypeSchema::of::<ErrorView>();
    let mut schemas = error.definitions;
    schemas.insert("Error".to_owned(), error.schema);
    let own = json!({"get": {
        "operationId": "openapi",
        "summary": "Show this document",
        "tags": ["watch"],
        "responses": {"200": response("The OpenAPI document of this API", &json!({"type": "object"}))},
    }});
    let mut paths = Map::from_iter([(PATH.to_owned(), own)]);
    for verb in VERBS.iter() {
        for route in verb.routes {
            let method = if verb.kind == EndpointKind::Command { "post" } else { "get" };
            paths.insert(format!("{BASE}{route}"), json!({method: operation(verb, route)}));
            schemas.extend(verb.request.definitions.clone());
            schemas.extend(verb.response.definitions.clone());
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
            {"name": "change", "description": "Changes; logged and audited with name and reason"},
        ],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"admin": {"type": "http", "scheme": "bearer"}},
        },
    })
}

fn operation(verb: &Verb, route: &str) -> Value {
    let changes = verb.kind == EndpointKind::Command;
    let mut id = verb.name.to_owned();
    let mut body = verb.request.clone();
    let mut parameters = Vec::new();
    for field in &verb.fields {
        let in_path = route.contains(&format!("{{{}}}", field.name));
        if in_path || verb.one_of.contains(&field.name.as_str()) {
            body = body.without(&field.name);
        }
        if changes && !in_path {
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
            "schema": verb.request.schema.pointer(&format!("/properties/{}", field.name)),
        }));
    }
    let more = if changes { CHANGE_ERRORS.as_slice() } else { &[] };
    let errors = ERRORS.iter().chain(more);
    let error = json!({"$ref": "#/components/schemas/Error"});
    let mut responses: Map<String, Value> =
        errors.map(|(status, about)| ((*status).to_owned(), response(about, &error))).collect();
    responses.insert("200".to_owned(), response(verb.about, &verb.response.schema));
    let mut operation = json!({
        "operationId": id,
        "summary": verb.about,
        "tags": [if changes { "change" } else { "watch" }],
        "parameters": parameters,
        "responses": responses,
    });
    if let Some(operation) = operation.as_object_mut().filter(|_| changes) {
        operation.insert("security".to_owned(), json!([{"admin": []}]));
        let body = json!({"required": true, "content": {"application/json": {"schema": body.schema}}});
        operation.insert("requestBody".to_owned(), body);
    }
    operation
}

fn response(about: &str, schema: &Value) -> Value {
    json!({"description": about, "content": {"application/json": {"schema": schema}}})
}
