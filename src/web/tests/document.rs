//! Compares the API with its OpenAPI document.

use std::collections::BTreeSet;

use serde_json::Value;

use super::schema::faults;
use super::support::*;
use crate::api::OPERATIONS;
use crate::web::api::routes;

const ORDER: &str = "{\"who\": \"kim\", \"why\": \"maintenance\"}";

/// Method and path of all operations in the document.
fn documented(document: &Value) -> BTreeSet<(String, String)> {
    let mut all = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for method in item.as_object().unwrap().keys().filter(|word| word.as_str() != "parameters") {
            all.insert((method.to_uppercase(), path.clone()));
        }
    }
    all
}

async fn document(site: &TestServer) -> Value {
    let answer =
        site.send("GET", "/api/v1/openapi.json", &[("Authorization", &format!("Bearer {READER}"))], "").await;
    assert_eq!((answer.status, answer.header("content-type")), (200, Some("application/json")));
    answer.json()
}

#[actix_web::test]
async fn the_document_names_every_route_and_no_other() {
    let site = TestServer::open().await;
    let document = document(&site).await;
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"), "{}", document["openapi"]);
    let served: BTreeSet<_> =
        routes().iter().map(|served| (served.method.to_string(), served.path.clone())).collect();
    assert_eq!(served, documented(&document));
    for (method, path) in served {
        let path = path.replace("{name}", "web-3.example.net").replace("{cause}", "helper");
        let status = site.ask(&method, &path).await.status;
        assert!(![404, 405].contains(&status), "{method} {path} is not served: {status}");
        let other = if method == "GET" { "POST" } else { "GET" };
        assert_eq!(site.ask(other, &path).await.status, 405, "{other} {path}");
    }
    for path in ["/api/v1", "/api/v1/", "/api/v1/hosts/", "/api/v1/actors", "/api/v2/status"] {
        assert_eq!(site.get(path).await.status, 404, "{path}");
    }
    site.close().await;
}

#[test]
fn manual_names_the_commands_without_a_route() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/api.md");
    let page = std::fs::read_to_string(path).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
    let (_, rest) = page.split_once("has a route, except").unwrap();
    let named: BTreeSet<_> = rest.split('.').next().unwrap().split('`').skip(1).step_by(2).collect();

    let commands = || OPERATIONS.iter().filter(|operation| operation.is_command);
    let without_route: BTreeSet<_> =
        commands().filter(|operation| operation.routes.is_empty()).map(|operation| operation.name).collect();
    assert_eq!(named, without_route);
    assert!(commands().all(|operation| operation.is_endpoint), "the NATS service has all of them");
}

#[actix_web::test]
async fn every_operation_says_what_it_is_and_what_it_needs() {
    let site = TestServer::open().await;
    let document = document(&site).await;
    for (method, path) in documented(&document) {
        let operation = &document["paths"][&path][method.to_lowercase()];
        assert!(operation["summary"].is_string() && operation["operationId"].is_string(), "{path}");
        let secured = operation["security"]
            .as_array()
            .is_some_and(|list| list.iter().any(|s| s.get("admin").is_some()));
        assert_eq!(secured, method == "POST", "{path}");
        let named = operation["parameters"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|p| p["name"] == "name" && p["in"] == "path");
        assert_eq!(named, path.contains("{name}"), "{path}");
    }
    assert_eq!(document["components"]["securitySchemes"]["admin"]["scheme"], "bearer");
    site.close().await;
}

#[actix_web::test]
async fn bodies_have_the_choices_that_paths_leave_open() {
    let site = TestServer::open().await;
    let document = document(&site).await;
    for (route, field, is_listed) in [
        ("/reprovision", "names", true),
        ("/reprovision", "cancel", true),
        ("/uninvite", "all", true),
        ("/invitations/{id}/uninvite", "all", false),
        ("/hosts/{name}/retry", "cause", false),
    ] {
        let body = &document["paths"][format!("/api/v1{route}")]["post"]["requestBody"];
        let fields = body["content"]["application/json"]["schema"]["properties"].as_object().unwrap();
        assert_eq!(fields.contains_key(field), is_listed, "{route}: {field}");
    }
    site.close().await;
}

/// A request and its expected status.
struct Asked {
    method: &'static str,
    /// The path as written in the document.
    template: &'static str,
    path: &'static str,
    token: Option<&'static str>,
    body: &'static str,
    status: u16,
}

const fn look(template: &'static str, path: &'static str, status: u16) -> Asked {
    Asked { method: "GET", template, path, token: Some(READER), body: "", status }
}

const fn change(
    template: &'static str,
    path: &'static str,
    token: Option<&'static str>,
    status: u16,
) -> Asked {
    Asked { method: "POST", template, path, token, body: ORDER, status }
}

#[actix_web::test]
async fn every_answer_is_what_the_document_says() {
    let site = TestServer::open_with(tokens(true, true), None).await;
    let document = document(&site).await;
    let (host, retry) = ("/api/v1/hosts/{name}", "/api/v1/hosts/{name}/retry");
    let (cause, helper) = ("/api/v1/failures/{cause}/retry", "/api/v1/failures/helper/retry");
    let (web3, forget) = ("/api/v1/hosts/web-3.example.net/retry", "/api/v1/hosts/{name}/forget");
    let mut asked = vec![
        look("/api/v1/status", "/api/v1/status", 200),
        look("/api/v1/overview", "/api/v1/overview", 200),
        look("/api/v1/hosts", "/api/v1/hosts", 200),
        look("/api/v1/hosts", "/api/v1/hosts?state=provisioning&text=node&most=3", 200),
        look("/api/v1/hosts", "/api/v1/hosts?after=node-100.example.net&most=1000", 200),
        look("/api/v1/hosts", "/api/v1/hosts?cause=helper", 200),
        look("/api/v1/hosts", "/api/v1/hosts?most=1001", 400),
        look("/api/v1/hosts", "/api/v1/hosts?most=0", 400),
        look("/api/v1/hosts", "/api/v1/hosts?colour=red", 400),
        look(host, "/api/v1/hosts/web-3.example.net", 200),
        look(host, "/api/v1/hosts/nobody", 404),
        look("/api/v1/openapi.json", "/api/v1/openapi.json", 200),
        change("/api/v1/pause", "/api/v1/pause", Some(ADMIN), 200),
        change("/api/v1/resume", "/api/v1/resume", Some(ADMIN), 200),
        change("/api/v1/discover", "/api/v1/discover", Some(ADMIN), 409),
        change(retry, web3, Some(ADMIN), 200),
        change(retry, web3, Some(READER), 403),
        change(retry, web3, None, 401),
        change(forget, "/api/v1/hosts/web-3.example.net/forget", Some(ADMIN), 200),
        change(cause, helper, Some(ADMIN), 200),
        change(cause, helper, Some(READER), 403),
        change("/api/v1/pause", "/api/v1/pause", None, 401),
        change("/api/v1/pause", "/api/v1/pause", Some("wrong"), 401),
        change("/api/v1/discover", "/api/v1/discover", Some(READER), 403),
    ];
    for path in ["/api/v1/status", "/api/v1/overview", "/api/v1/hosts"] {
        asked.push(Asked { token: None, ..look(path, path, 401) });
    }
    asked.push(Asked { body: "{}", ..change("/api/v1/resume", "/api/v1/resume", Some(ADMIN), 400) });
    for Asked { method, template, path, token, body, status } in asked {
        let token = token.map(|token| format!("Bearer {token}"));
        let headers: Vec<_> = token.iter().map(|token| ("Authorization", token.as_str())).collect();
        let answer = site.send(method, path, &headers, body).await;
        assert_eq!(answer.status, status, "{method} {path}: {}", answer.body);
        check(&document, method, template, &answer);
    }
    site.close().await;
}

#[actix_web::test]
async fn a_part_that_does_not_answer_is_a_documented_503() {
    let site = TestServer::open().await;
    let document = document(&site).await;
    *site.desk.is_silent.lock().unwrap() = true;
    let answer = site.get("/api/v1/overview").await;
    assert_eq!((answer.status, answer.json()["code"].as_str()), (503, Some("unavailable")));
    check(&document, "GET", "/api/v1/overview", &answer);
    site.close().await;
}

/// Checks that the document contains the status of the response, and that the body matches its schema.
fn check(document: &Value, method: &str, template: &str, answer: &Answer) {
    let operation = &document["paths"][template][method.to_lowercase()];
    let response = &operation["responses"][answer.status.to_string()];
    assert!(
        response.is_object(),
        "{method} {template} answers {}, which is not in the document",
        answer.status
    );
    assert_eq!(answer.header("content-type"), Some("application/json"), "{template}");
    let schema = &response["content"]["application/json"]["schema"];
    let faults = faults(document, schema, &answer.json());
    assert!(faults.is_empty(), "{method} {template} {}: {faults:#?}", answer.status);
}
