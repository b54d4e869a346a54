//! A running provisioner: its commands' JSON and exit codes, audit log, metrics, routes and NATS endpoints.

use regex::Regex;
use serde_json::{Value, json};

use super::facts::{Facts, Part};
use super::json::{Schemas, items, members, note_output};
use super::network::Port;
use super::site::{CommandFolder, FILES};

/// Routes that are not in the OpenAPI document.
const PAGES: &str = "/ /hosts /hosts/node1.example.net /login /logout /change /events/ /events/hosts /app.css /app.js \
                     /icon.svg /metrics /healthz /readyz";

/// Values of the filter `state`, including hidden ones.
const STATES: &str = "known waiting in_flight held cooling gave_up done provisioning restarting serving unconfirmed retrying \
                      deferred failed";

#[test]
fn instance_holds() {
    let (site, web, mut facts) = (CommandFolder::new(), Port::reserve(), Facts::of(Part::Instance));
    let plain = site.prepare(&format!("listen: {web}\nstate_dir: $T/state\nweb: {{anonymous_read: true}}\n"));
    let control = |arguments: &str| format!("quartermaster {arguments} --server nats://{}", site.broker);
    site.exit_code(&mut facts, "status, unknown flag", "quartermaster status --nothing");
    site.exit_code(&mut facts, "status, no broker", &control("status --timeout 1s"));
    site.start_broker("-c net/nats-server.conf");
    site.exit_code(&mut facts, "status, no instance", &control("status --timeout 2s"));

    site.start(&format!("quartermaster run {FILES}"));
    site.wait("the instance answers", || site.succeeds(&control("status")));
    site.start("quartermaster-lab emulate --network net/plain --servers 4 --restart-delay 100ms");
    let provisioned = Regex::new(r"(?m)^choria_provisioner_provisioned\S* 4$").unwrap();
    site.wait("four servers are provisioned", || provisioned.is_match(&web.body("/metrics")));

    // Some metrics exist only with an election.
    let (other, other_web) = (CommandFolder::new(), Port::reserve());
    other.write("p.yaml", &format!("{plain}listen: {other_web}\nleader_election: true\n"));
    let choria =
        site.read("net/plain/choria.cfg").replace(&site.broker.to_string(), &other.broker.to_string());
    other.write("net/plain/choria.cfg", &choria);
    other.write("nats.conf", &format!("listen: \"{}\"\n", other.broker));
    other.start_broker("-c nats.conf");
    other.start(&format!("quartermaster run {FILES}"));

    let patient = |arguments: &str| control(&format!("{arguments} --timeout 1m"));
    site.exit_code(&mut facts, "host, unknown host", &patient("host none.example.net"));
    for (command, arguments) in [("host", "none.example.net"), ("config", ""), ("pause", "--why test")] {
        note_output(&mut facts, command, &site.json(&patient(&format!("{command} {arguments}"))));
    }
    site.exit_code(&mut facts, "discover, refused", &patient("discover --why test"));
    note_api(&mut facts, &web);
    note_pages(&mut facts, &web);
    note_endpoints(&mut facts, &site.broker);
    note_states(&mut facts, &site.broker, &web);
    other.wait("the second instance listens", || other_web.status("/metrics") == Some(200));
    facts.collect(&[], |facts| {
        for entry in site.read("state/audit.log").lines().filter_map(|line| serde_json::from_str(line).ok()) {
            note_output(facts, "audit.log", &entry);
        }
        web.note_metrics(facts);
        other_web.note_metrics(facts);
    });
    facts.compare();
}

fn note_api(facts: &mut Facts, web: &Port) {
    let document: Value = serde_json::from_str(&web.body("/api/v1/openapi.json")).unwrap();
    let schemas = Schemas { list: "routes", document: &document };
    let placeholder = Regex::new(r"\{[^}]*\}").unwrap();
    for (path, methods) in members(&document["paths"]) {
        for (method, operation) in members(methods) {
            let route = format!("{} {}", method.to_uppercase(), placeholder.replace_all(path, "{}"));
            facts.note("routes", &route);
            for parameter in items(&operation["parameters"]).filter(|parameter| parameter["in"] == "query") {
                let query = format!("{route} ?{}", parameter["name"].as_str().unwrap());
                facts.note("routes", &query);
                schemas.note(facts, &query, &parameter["schema"]);
            }
            for (kind, body) in
                [("request", &operation["requestBody"]), ("response", &operation["responses"]["200"])]
            {
                schemas.note(
                    facts,
                    &format!("{route} {kind} "),
                    &body["content"]["application/json"]["schema"],
                );
            }
        }
    }
}

fn note_pages(facts: &mut Facts, web: &Port) {
    assert_eq!(web.status("/nothing"), Some(404));
    for path in PAGES.split_whitespace() {
        match web.status(path).unwrap() {
            404 => {}
            405 => facts.note("routes", format!("POST {path}")),
            _ => facts.note("routes", format!("GET {path}")),
        }
    }
    for path in ["/healthz", "/readyz"] {
        note_output(
            facts,
            &format!("GET {path}"),
            &serde_json::from_str(&web.body(path)).unwrap_or_default(),
        );
    }
}

fn note_endpoints(facts: &mut Facts, broker: &Port) {
    let service = broker.request("$SRV.INFO.quartermaster", "");
    for (name, _) in members(&service["metadata"]) {
        facts.note("nats", format!("service metadata {name}"));
    }
    for endpoint in items(&service["endpoints"]) {
        let subject = endpoint["subject"].as_str().unwrap();
        facts.note("nats", subject);
        for (name, value) in members(&endpoint["metadata"]) {
            let value = value.as_str().unwrap();
            if ["kind", "instance_subject"].contains(&name.as_str()) {
                facts.note("nats", format!("{subject} metadata {name} = {value}"));
            } else {
                facts.note("nats", format!("{subject} metadata {name}"));
            }
            if let Some(kind) = name.strip_suffix("_schema") {
                let document: Value = serde_json::from_str(value).unwrap();
                Schemas { list: "nats", document: &document }.note(
                    facts,
                    &format!("{subject} {kind} "),
                    &document,
                );
            }
        }
    }
}

fn note_states(facts: &mut Facts, broker: &Port, web: &Port) {
    let over_nats = |state: &str| {
        broker.request("quartermaster.hosts", &json!({"state": state}).to_string()).get("error").is_none()
    };
    let over_http = |state: &str| web.status(&format!("/api/v1/hosts?state={state}")) == Some(200);
    assert!(!over_nats("nothing") && !over_http("nothing"));
    for state in STATES.split_whitespace() {
        if over_nats(state) {
            facts.note("nats", format!("quartermaster.hosts request .state = {state}"));
        }
        if over_http(state) {
            facts.note("routes", format!("GET /api/v1/hosts ?state = {state}"));
        }
    }
}
