//! The settings with which an instance runs, including defaults, or the keys for which `check` refuses them.
//!
//! A case has `provisioner.yaml`, and its own `choria.cfg` or else that of the plain test network.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Case, Corpus, PROVISIONER, portable};
use crate::interface::{CommandFolder, items};

#[test]
fn configurations_keep_their_meaning() {
    for corpus in Corpus::of_each_release("configurations") {
        let site = CommandFolder::new();
        site.prepare("");
        site.start_broker("-c net/nats-server.conf --jetstream --store_dir $T/broker");
        corpus.compare(&portable(&site, &corpus.each(|case| settings(&site, case))));
    }
}

fn settings(site: &CommandFolder, case: &Case) -> Value {
    let name = &case.name;
    site.write(&format!("{name}/choria.cfg"), &site.read("net/plain/choria.cfg"));
    case.write(site);
    let files = format!("--config {name}/provisioner.yaml --choria-config {name}/choria.cfg");

    let report = site.json(&format!("quartermaster check {files}"));
    if report["ok"] != true {
        let errors = items(&report["faults"]).filter(|fault| fault["severity"] == "error");
        return json!({"refused": errors.map(|fault| fault["key"].as_str()).collect::<BTreeSet<_>>()});
    }

    site.start(&format!("{PROVISIONER} run {files}"));
    let mut reply = Value::Null;
    site.wait(&format!("the instance of {name} answers"), || {
        let output = site.run(&format!("quartermaster config --json --server nats://{}", site.broker));
        reply = serde_json::from_slice(&output.stdout).unwrap_or_default();
        output.status.success()
    });
    site.kill_last();

    reply["answers"][0]["config"].take()
}
