use std::sync::Arc;

use bytes::Bytes;
use quartermaster_actors::service::{EndpointKind, EndpointReply, EndpointRequest};
use quartermaster_common::supervise::{Supervisor, SupervisorSettings};
use serde_json::Value;

use super::*;
use crate::api::tests::parts;

/// A responder with an operator whose actors aren't running.
fn responder() -> ControlResponder {
    let supervisor = Supervisor::launch(SupervisorSettings::default(), Vec::new(), Arc::new(|_| {}));
    let responder = ControlResponder::new("prov1.example.net");
    responder.open(Arc::new(parts(supervisor)));
    responder
}

async fn ask(
    responder: &ControlResponder,
    endpoint: &'static str,
    payload: &str,
    most: usize,
) -> Result<Value, ErrorBody> {
    let request =
        EndpointRequest { is_for_all: false, endpoint, payload: Bytes::from(payload.to_owned()), most };
    match (responder.handler())(request).await {
        EndpointReply::Answer(body) => Ok(serde_json::from_slice(&body).unwrap()),
        EndpointReply::Fault { status, text, body } => {
            let reply: ErrorReply = serde_json::from_slice(&body).unwrap();
            assert_eq!(reply.instance, "prov1.example.net");
            assert_eq!(
                (reply.error.status, format!("{}: {}", reply.error.code, reply.error.message)),
                (status, text)
            );
            Err(reply.error)
        }
    }
}

/// Sends a request and expects an error with this position, whose message contains `words`.
async fn check(endpoint: &'static str, payload: &str, at: &str, words: &str) {
    let error = ask(&responder(), endpoint, payload, 1 << 20).await.unwrap_err();
    assert_eq!(
        (error.code.as_str(), error.status, error.at.as_deref()),
        ("bad_input", 400, Some(at)),
        "{error:?}"
    );
    assert!(error.message.contains(words), "{error:?}");
}

/// Endpoint, request, position of the error, and a part of its message.
#[rustfmt::skip]
const REFUSED: &[(&str, &str, &str, &str)] = &[
    ("pause", "who=ann", "", "not a JSON object"),
    ("pause", "[1]", "", "is a list"),
    ("pause", "{\"who\":", "", "EOF"),
    ("pause", "", "/who", "missing"),
    ("drain", "{\"who\":\"ann\"}", "/why", "missing"),
    ("flip", "{\"who\":\"ann\",\"why\":\" \"}", "/why", "is required"),
    ("resume", "{\"who\":1,\"why\":\"x\"}", "/who", "is a number"),
    ("pause", "{\"who\":\"a\",\"why\":\"b\",\"whi\":\"c\"}", "/whi", "did you mean `why`"),
    ("status", "{\"a/b\":1}", "/a~1b", "this request has no fields"),
    ("retry", "{\"who\":\"a\",\"why\":\"b\"}", "/name", "missing"),
    ("retry", "{\"who\":\"a\",\"why\":\"b\",\"name\":\"c\",\"cause\":\"jwt\"}", "/cause", "either"),
    ("retry", "{\"who\":\"a\",\"why\":\"b\",\"cause\":\"a b\"}", "/cause", "no such cause"),
    ("host", "{\"name\":\"a b\"}", "/name", "0x20"),
    ("hosts", "{\"state\":\"waitin\"}", "/state", "waiting"),
    ("hosts", "{\"most\":0}", "/most", "from 1 to 1000"),
    ("hosts", "{\"most\":1001}", "/most", "from 1 to 1000"),
    ("hosts", "{\"most\":1.5}", "/most", "whole number"),
    ("hosts", "{\"after\":1}", "/after", "a number"),
    ("hosts", "{\"select\":[\"role=db\"]}", "/select", "not a selector"),
    ("reprovision", "{\"who\":\"a\",\"why\":\"b\",\"select\":[]}", "/names", "exactly one"),
    ("reprovision", "{\"who\":\"a\",\"why\":\"b\",\"select\":[\"\"]}", "/select", "not a selector"),
    ("reprovision", "{\"who\":\"a\",\"why\":\"b\",\"select\":[\"network=a\"],\"cancel\":true}", "/select", "takes no selectors"),
];

#[actix::test]
async fn what_is_wrong_with_a_request_is_said_with_its_place() {
    for (endpoint, payload, at, words) in REFUSED {
        check(endpoint, payload, at, words).await;
    }
    check("pause", &"x".repeat(70_000), "", "65536").await;
}

#[actix::test]
async fn an_answer_larger_than_the_broker_takes_is_a_fault_that_says_so() {
    let error = ask(&responder(), "status", "", 10).await.unwrap_err();
    assert_eq!((error.code.as_str(), error.status), ("too_large", 413));
}

#[actix::test]
async fn actors_that_are_down_are_unavailable_and_the_rest_is_answered() {
    let responder = responder();
    // A request waits for an actor that is being restarted.
    tokio::time::pause();
    let retry = "{\"name\":\"web1.example.net\",\"who\":\"ann\",\"why\":\"x\"}";
    for (endpoint, payload) in [("retry", retry), ("hosts", "{}")] {
        let error = ask(&responder, endpoint, payload, 1 << 20).await.unwrap_err();
        assert_eq!((error.code.as_str(), error.status), ("unavailable", 503), "{endpoint}");
    }
    let ping = ask(&responder, "ping", " ", 1 << 20).await.unwrap();
    assert_eq!(ping["role"], "leading");
    assert_eq!(ask(&responder, "config", "{}", 1 << 20).await.unwrap()["config"]["workers"], 2);
}

#[actix::test]
async fn before_it_is_open_a_responder_is_busy() {
    assert_eq!(
        ask(&ControlResponder::new("prov1.example.net"), "ping", "", 1 << 20).await.unwrap_err().code,
        "busy"
    );
}

#[test]
fn every_endpoint_is_published_with_schemas_that_are_complete_in_themselves() {
    let endpoints = endpoints("qm", "prov1.example.net");
    assert_eq!(
        endpoints.len(),
        crate::api::OPERATIONS.iter().filter(|operation| operation.is_endpoint).count()
    );
    for endpoint in endpoints {
        let name = endpoint.name;
        assert_eq!(endpoint.metadata["instance_subject"], format!("qm.{name}.prov1.example.net"));
        for key in ["request_schema", "response_schema", "error_schema"] {
            let schema: Value = serde_json::from_str(&endpoint.metadata[key]).unwrap();
            // A type composed of several types has the schemas of all of them in `allOf`.
            let parts = schema["allOf"].as_array().cloned().unwrap_or_else(|| vec![schema.clone()]);
            assert!(parts.iter().any(|part| part["type"] == "object"), "{name} {key}");
            for reference in references(&schema) {
                let defined = reference.strip_prefix('#').and_then(|path| schema.pointer(path));
                assert!(defined.is_some(), "{name} {key}: {reference}");
            }
        }
        let changes = ![
            "ping",
            "status",
            "hosts",
            "admin_hosts",
            "admin_diff",
            "host",
            "config",
            "invitations",
            "removed",
            "diff",
            "snapshots",
            "progress",
            "keys",
            "holders",
        ]
        .contains(&name);
        assert_eq!(endpoint.kind == EndpointKind::Command, changes, "{name}");
    }
}

fn references(value: &Value) -> Vec<String> {
    match value {
        Value::Object(object) => object
            .iter()
            .flat_map(|(key, value)| match value {
                Value::String(text) if key == "$ref" => vec![text.clone()],
                other => references(other),
            })
            .collect(),
        Value::Array(items) => items.iter().flat_map(references).collect(),
        _ => Vec::new(),
    }
}
