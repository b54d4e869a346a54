//! The sample steps and the manual's first example, with a real server that is renewed twice, or ten
//! times in `make test-long`.
use std::fs;

use quartermaster_test_support::sized;
use serde_json::{Value, json};

use super::rotation::network::{Network, TOKENS};
use super::support::folder::block;

const CONFIG: &str = "provisioner/provisioner.yaml";
const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples");

/// Sets `once: false`, so that each renewal runs all steps.
fn renew_repeatedly(steps: &str) -> Network {
    let mut network = Network::start(TOKENS, &[]);
    let lines = steps.replace("once: true", "once: false");
    let lines = lines.replace("HOME", network.folder.file("").to_str().unwrap());
    fs::write(network.folder.file(CONFIG), network.folder.text(CONFIG) + &lines).unwrap();
    network.restart_instance();
    network.serve(&["web1"]);

    for _ in 0..sized(2, 10) {
        network.folder.run("quartermaster reprovision web1.example.net --wait --reason test");
    }
    network.answers("client", &["web1"]);
    network
}

fn sample(name: &str) -> String {
    fs::read_to_string(format!("{EXAMPLES}/steps/{name}")).unwrap()
}

fn stored(network: &Network, file: &str) -> Value {
    serde_json::from_str(&network.folder.text(file)).unwrap()
}

#[test]
fn first_example_of_the_manual() {
    let steps =
        block("providers/index", "providers:").replace("/usr/share/doc/quartermaster/examples", EXAMPLES);
    let network = renew_repeatedly(&steps.replace("/var/lib/quartermaster", "HOME"));

    assert_eq!(stored(&network, "dns.json"), json!({"web1.example.net": 300}));
    assert_eq!(network.folder.text("built.txt"), "web1.example.net\n");
}

#[test]
fn records() {
    let steps =
        sample("records.yaml").replace("/tmp", "HOME").replace("exec:..", &format!("exec:{EXAMPLES}"));
    let steps = steps
        .replace("server.facts.hostname", "server.identity")
        .replace("server.facts.role", "server.version");

    let records = stored(&renew_repeatedly(&steps), "records.json");
    assert_eq!(records.as_object().unwrap().len(), 2, "{records}");
}

#[test]
fn registry() {
    let steps = sample("steps.yaml").replace("exec:", &format!("exec:{EXAMPLES}/steps/"));
    let network = renew_repeatedly(&steps.replace("/var/lib/registry", "HOME"));

    for file in ["dns.json", "ca.json", "cmdb.json"] {
        assert_eq!(stored(&network, file).as_object().unwrap().len(), 1, "{file}");
    }
}
