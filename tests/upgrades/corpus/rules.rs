//! What `helper test` would send to each server of a case.
//!
//! A case has `rules.yaml`, its tables, and `servers`: on each line a name, and optionally facts as JSON. `network`
//! selects a test network other than `issuer`, and `more.yaml` is appended to its configuration, which ends
//! with the keys of `features`.

use serde_json::{Value, json};

use super::{Case, Corpus, PROVISIONER, portable};
use crate::interface::{CommandFolder, items, members};

#[test]
fn rules_keep_their_meaning() {
    for corpus in Corpus::of_each_release("rules") {
        let site = CommandFolder::new();
        site.prepare("");

        let found = portable(&site, &corpus.each(|case| decisions(&site, case)));
        assert!(found.to_string().contains("#configure"), "no case configures a server: {found}");
        corpus.compare(&found);
    }
}

fn decisions(site: &CommandFolder, case: &Case) -> Value {
    case.write(site);
    let network = case.files.get("network").map_or("issuer", |name| name.trim());
    let prepared = site.read(&format!("net/{network}/provisioner.yaml"));
    let mut lines: Vec<_> = prepared.lines().filter(|line| !line.starts_with("helper:")).collect();
    lines.insert(0, "rules: rules.yaml");
    lines.extend(case.files.get("more.yaml").map(String::as_str));
    let config = format!("{}/provisioner.yaml", case.name);
    site.write(&config, &lines.join("\n"));

    let files = format!("--config {config} --choria-config net/{network}/choria.cfg");
    let mut results = json!({});
    for line in case.files["servers"].lines() {
        let (name, facts) = line.split_once(' ').unwrap_or((line, "{}"));
        site.write("input.json", &input(name, &serde_json::from_str(facts).unwrap()).to_string());

        let output =
            site.run(&format!("{PROVISIONER} helper test {files} --server input.json --show-secrets --json"));
        results[name] = if output.status.success() {
            decision(&serde_json::from_slice(&output.stdout).unwrap())
        } else {
            json!({"exit": output.status.code()})
        };
    }
    results
}

fn input(name: &str, facts: &Value) -> Value {
    let inventory = json!({"version": "0.29.4", "agents": ["rpcutil"], "upgradable": true, "facts": facts});
    let key = "9eaee1123cef2d9f370e0a95ebed6786c644bf199fe32c84959e5ed44ece1700";
    json!({
        "identity": name,
        "inventory": inventory.to_string(),
        "ed25519_pubkey": {"directory": "/etc/choria", "public_key": key, "signature": ""},
        "jwt": {"purpose": "choria_provisioning", "ou": "choria", "extensions": {"rack": "r1"}},
        "machine": {"key": "SHA256:test", "labels": {"role": "web"}},
    })
}

fn decision(report: &Value) -> Value {
    // One more setting, policy or permission is a change too, so they are compared as lists.
    let listed = |map: &Value| -> Vec<String> {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        members(map).map(|(key, value)| format!("{key} = {}", text(value))).collect()
    };

    let sent = &report["requests"][0]["arguments"];
    let mut result = json!({
        "decision": report["decision"],
        "matches": items(&report["rules"]).map(|rule| &rule["matches"]).collect::<Vec<_>>(),
        "requests": items(&report["requests"]).map(|request| &request["to"]).collect::<Vec<_>>(),
    });
    if let Some(version) = sent.get("version") {
        result["version"] = version.clone();
    }
    if let Some(config) = sent["config"].as_str() {
        result["configuration"] = listed(&serde_json::from_str(config).unwrap()).into();
        result["policies"] =
            [listed(&sent["action_policies"]), listed(&sent["opa_policies"])].concat().into();
        result["revision"] = report["stdout"]["revision"].clone();
        result["token"] = report["server_token"].clone();
        result["token"]["permissions"] = listed(&report["server_token"]["permissions"]).into();
    }
    result
}
