//! A step fails for a real server that was called back, which no rehearsal can foresee.
use std::fs;

use quartermaster_proto::choria::certificate::expiry_dates;
use quartermaster_proto::choria::token::parse_server;
use serde_json::json;

use super::rotation::network::{CERTIFICATES, Network, TOKENS};
use super::trust::vault;
use crate::support::{PATIENCE, eventually_blocking_within};

const CONFIG: &str = "provisioner/provisioner.yaml";
const REPROVISION: &str = "quartermaster reprovision web1.example.net --wait --reason test";

/// The server's token or certificate, and when that ends.
fn credential(network: &Network) -> (String, i64) {
    let read = |name| fs::read_to_string(network.folder.file(&format!("servers/web1.example.net/{name}")));
    if let Ok(token) = read("server.jwt") {
        let expires = parse_server(&token).unwrap().standard.exp.unwrap();
        return (token, expires);
    }

    let certificate = read("ssl/certificate.pem").unwrap();
    let expires = expiry_dates(&certificate).next().unwrap();
    (certificate, expires)
}

/// Provisions web1 with this script as a step before `configure`, and a step afterwards that counts its runs.
fn serve_with_steps(network: &mut Network, before: &str) {
    let step = |name: &str, script: &str| {
        let script = format!("cd '{}'; {script}", network.folder.file("").display());
        json!([{"name": name, "provider": "shell", "action": "run", "once": false, "attrs": {"command": ["/bin/sh", "-c", script]}}])
    };
    let steps = json!({"before": step("check", before), "after": step("count", "echo ran >> steps")});
    let added = format!("providers: {{shell: {{source: builtin/exec}}}}\nsteps: {steps}\n");
    fs::write(network.folder.file(CONFIG), network.folder.text(CONFIG) + &added).unwrap();
    network.restart_instance();
    network.serve(&["web1"]);
}

/// The credentials of the put-back may end up to `margin` seconds before the old ones.
fn is_rolled_back_and_renewed_later(mut network: Network, margin: i64) {
    serve_with_steps(&mut network, "test ! -e broken");
    let (old, old_end) = credential(&network);

    network.folder.run("touch broken; sleep 2");
    let said = network.folder.run(&format!("! {REPROVISION}"));
    assert!(said.contains("rolled back"), "{said}");
    network.answers("client", &["web1"]);
    let (again, end) = credential(&network);
    assert!(again != old && (old_end - margin..=old_end).contains(&end), "{end} instead of {old_end}");
    assert_eq!(network.folder.text("steps"), "ran\n");
    network.folder.run("! quartermaster status --fail-on bad");
    network.folder.comes_to_print("renewal", "quartermaster diff");

    network.folder.run(&format!("rm broken; {REPROVISION}"));
    network.answers("client", &["web1"]);
    assert!(credential(&network).1 > old_end);
    assert_eq!(network.folder.text("steps"), "ran\nran\n");
    network.folder.answer("status", |status| status["verdict"]["is_good"] == true);
}

#[test]
fn with_tokens() {
    is_rolled_back_and_renewed_later(Network::start(TOKENS, &[]), 0);
}

#[test]
#[ignore = "long: a third kind of signing key"]
fn with_the_local_ca() {
    is_rolled_back_and_renewed_later(Network::start(CERTIFICATES, &[]), 0);
}

#[test]
fn with_vault() {
    let network = vault::with_broker();
    vault::limit_signing(&network.folder, "allowed_parameters = { common_name = [], csr = [], ttl = [] }");
    is_rolled_back_and_renewed_later(network, 62);
}

#[test]
fn after_a_crash_during_a_step() {
    let mut network = Network::start(TOKENS, &[]);
    serve_with_steps(&mut network, "while [ -e slow ]; do touch waiting; sleep 0.2; done");
    let (old, old_end) = credential(&network);

    network.folder.run("touch slow; quartermaster reprovision web1.example.net --reason test");
    eventually_blocking_within(PATIENCE, "the step", || {
        network.folder.file("waiting").exists().then_some(())
    });
    network.switch_off("instance");
    network.folder.run("rm slow");
    network.restart_instance();

    network.answers("client", &["web1"]);
    let (again, same_end) = credential(&network);
    assert!(again != old && same_end == old_end, "{same_end} instead of {old_end}");
}
