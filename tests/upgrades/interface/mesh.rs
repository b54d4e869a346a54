//! A mesh of one machine: its commands' JSON and exit codes, permissions, stores, audit log and metrics.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use serde_json::{Value, json};

use super::facts::{Facts, Part};
use super::json::{items, members, note_output};
use super::network::Port;
use super::site::CommandFolder;

const MESH: &str = "quartermaster-mesh";
const STORE: &str = "--store $T/store --key-file $T/key";
const ACCOUNTS: [&str; 7] = [
    "mesh-controller",
    "mesh-vault",
    "mesh-config",
    "provisioner.web1",
    "engine.web1",
    "toolrunner.web1",
    "provider.web1.db",
];

#[test]
fn mesh_holds() {
    let (site, mut facts) = (CommandFolder::new(), Facts::of(Part::Mesh));
    site.exit_code(&mut facts, "mesh show, no folder", &format!("{MESH} show"));
    let pin = site.json(&format!("{MESH} init"))["pin"].as_str().unwrap().to_owned();
    note_command(&site, &mut facts, "mesh machine add", "web1");
    for (situation, arguments) in [
        ("mesh show, no broker", &*format!("show --server {}", site.broker)),
        ("mesh check, no such file", "check none.json"),
        ("vault list, no vault", "vault list --socket v.sock"),
        ("node status, no client", "node status --state-dir client"),
        ("engine status, no engine", "engine status --state-dir engine"),
    ] {
        site.exit_code(&mut facts, situation, &format!("{MESH} {arguments}"));
    }
    for account in ACCOUNTS {
        note_permissions(&mut facts, account, None, &site.json(&format!("{MESH} accounts {account}")));
    }

    create_stores(&site, &mut facts);
    let (client, ports) = start_services(&site, &pin);
    site.exit_code(&mut facts, "vault set, refused", &format!("{MESH} vault set nonsense --socket v.sock"));
    assign_modules(&site, &mut facts);
    site.exit_code(&mut facts, "node, another client runs", &client);
    facts.collect(&["mesh unassign"], |facts| {
        for (command, arguments) in [
            ("mesh show", ""),
            ("mesh report", ""),
            ("mesh needs", ""),
            ("node status", "--state-dir client"),
            ("engine status", "--state-dir engine"),
            ("vault list", "--socket v.sock"),
        ] {
            note_command(&site, facts, command, arguments);
        }
        for entry in site.read("audit").lines().filter_map(|line| serde_json::from_str(line).ok()) {
            note_output(facts, "vault audit", &entry);
        }
        for port in &ports {
            port.note_metrics(facts);
        }
    });
    note_command(&site, &mut facts, "mesh unassign", "web1 a");
    facts.compare();
}

/// Records the JSON of a command. In the lists, the operator's commands start with `mesh`.
fn note_command(site: &CommandFolder, facts: &mut Facts, command: &str, arguments: &str) {
    let output = site.json(&format!("{MESH} {} {arguments}", command.trim_start_matches("mesh ")));
    note_output(facts, command, &output);
}

/// Records the subjects below the members `publish` and `subscribe`. `right` is the one that contains `value`.
fn note_permissions(facts: &mut Facts, account: &str, right: Option<&str>, value: &Value) {
    for (name, member) in members(value) {
        let inner = ["publish", "subscribe"].into_iter().find(|right| right == name);
        note_permissions(facts, account, inner.or(right), member);
    }
    for item in items(value) {
        note_permissions(facts, account, right, item);
    }
    if let (Some(right), Some(subject)) = (right, value.as_str()) {
        facts.note("nats", format!("mesh account {account} {right} {subject}"));
    }
}

fn create_stores(site: &CommandFolder, facts: &mut Facts) {
    let broker = &site.broker;
    site.write(
        "nats.conf",
        &format!(
            "listen: \"{broker}\"\njetstream {{ store_dir: \"$T/js\" }}\ninclude \"site/broker.conf\"\n"
        ),
    );
    site.start_broker("-c nats.conf");
    site.write("key", &"7".repeat(64));
    let box_key = site.stdout(&format!("{MESH} vault init {STORE}"));
    let created = site.json(&format!("{MESH} init --server {broker} --box-key {}", box_key.trim()));
    note_output(facts, "mesh init", &created);
    for store in items(&created["made"]) {
        facts.note("nats", format!("mesh store {}", store["name"].as_str().unwrap()));
    }
}

/// Starts vault, engine and client. Returns the command line of the client, and the ports of their metrics.
fn start_services(site: &CommandFolder, pin: &str) -> (String, [Port; 3]) {
    let login =
        |account: &str| format!("--server {} --creds $T/site/accounts/{account} --pin {pin}", site.broker);
    fs::create_dir(site.path("files")).unwrap();
    let user = fs::metadata(site.path("files")).unwrap().uid();
    let machine = "--node web1 --socket $T/e.sock";
    let vault = format!("{MESH} vault {STORE} --audit $T/audit --socket $T/v.sock {}", login("mesh-vault"));
    let engine = format!(
        "{MESH} engine {machine} --root $T/files --client {user} --state-dir $T/engine {}",
        login("engine.web1")
    );
    let client =
        format!("{MESH} node {machine} --allow-root --state-dir $T/client {}", login("provisioner.web1"));
    let ports = [&vault, &engine, &client].map(|line| {
        let port = Port::reserve();
        site.start(&format!("{line} --metrics {port}"));
        port
    });
    site.write("secret", "x");
    site.wait("the vault has a secret", || {
        let mut set = site.command(&format!("{MESH} vault set own/a/s --socket v.sock"));
        set.stdin(File::open(site.path("secret")).unwrap()).output().unwrap().status.success()
    });
    (client, ports)
}

/// Assigns the module `a`, which is applied, and `b`, which waits for a value.
fn assign_modules(site: &CommandFolder, facts: &mut Facts) {
    for module in ["a", "b"] {
        site.write(&format!("{module}/templates/t"), "${config:c}");
        let file =
            json!({"path": format!("$T/files/{module}"), "template": "t", "owner-at-runtime": "owned"});
        site.write(&format!("{module}/module.json"), &json!({"files": [file]}).to_string());
        let arguments = format!("web1 {module} --module {module}/module.json --templates {module}/templates");
        note_command(site, facts, "mesh assign", &arguments);
    }
    note_command(site, facts, "mesh publish", "a/templates");
    note_command(site, facts, "mesh check", "a/module.json --templates a/templates");
    note_command(site, facts, "mesh config set", "web1 a c 1");
    site.wait("one module is applied and one waits", || {
        let output = site.run(&format!("{MESH} report --json"));
        let reports: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let has = |module: &str, state: &str| {
            items(&reports).any(|it| it["module"] == module && it["state"] == state)
        };
        has("a", "applied") && has("b", "waiting")
    });
    site.wait("the engine and the client show their status", || {
        let shows =
            |line: &str| String::from_utf8_lossy(&site.run(&format!("{MESH} {line}")).stdout).into_owned();
        shows("engine status --state-dir engine").contains("files/a")
            && shows("node status --state-dir client").contains("applied")
    });
}
