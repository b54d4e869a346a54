//! Replaces the keys of networks with real brokers and servers.
mod by_hand;
mod cluster;
pub mod network;

use quartermaster_test_support::broker::free_port;
use serde_json::json;

use self::network::{CERTIFICATES, Network, TOKENS};
use crate::support::{PATIENCE, eventually_blocking_within};

fn signer(kind: &str) {
    let mut network = Network::start(kind, &["web1", "web2"]);
    network.switch_off("web2");

    network.folder.prints("rotation", "rotate signer");
    network.is_held_by(&["web2"]);
    network.folder.comes_to_print("rotation", "rotate status");
    assert!(network.is_signed_by("web1", "provisioner") && !network.is_signed_by("web1", "old/provisioner"));

    network.rotate("rollback");
    network.reaches("end");
    assert!(network.is_signed_by("web1", "old/provisioner"));

    // The command and the instance are both killed on the way.
    network.restart("command", "quartermaster rotate signer --wait");
    network.logs("command", "Reprovisioning ");
    network.switch_off("command");
    network.is_held_by(&["web2"]);
    network.restart_instance();
    network.boot("web2");
    network.reaches("end");

    for server in ["web1", "web2"] {
        assert!(
            network.is_signed_by(server, "provisioner") && !network.is_signed_by(server, "old/provisioner")
        );
    }
    network.answers("client", &["web1", "web2"]);
}

#[test]
fn signer_with_tokens() {
    signer(TOKENS);
}

#[test]
#[ignore = "long: the other kind of network"]
fn signer_with_certificates() {
    signer(CERTIFICATES);
}

fn token(kind: &str) {
    let mut network = Network::start(kind, &["web1", "web2"]);
    network.switch_off("web2");

    network.rotate("token");
    network.is_held_by(&["instance", "web1", "web2"]);
    network.restart_instance();

    // web1 still runs with the old token, and web2 starts with the new one.
    network.deliver("web1");
    network.is_held_by(&["web2"]);
    network.deliver("web2");
    network.boot("web2");
    network.reaches("retire");

    network.is_held_by(&["instance"]);
    network.restart_instance();
    network.reaches("end");
    network.answers("client", &["web1", "web2"]);

    network.folder.run("scp old/image/provisioning.jwt web3:/etc/choria/");
    network.boot("web3");
    network.folder.answer("host web3.example.net", |host| host["now"]["failure"]["reason"] == "wrong_token");

    // This one accepts the new token, but shows the old file.
    network.folder.run("quartermaster pause --reason test");
    network.deliver("web4");
    network.boot("web4");
    network.logs("web4", "provisioning.node.web4");
    network
        .folder
        .run("scp old/image/provisioning.jwt web4:/etc/choria/; quartermaster resume --reason test");
    network.logs("instance", "matches neither `token` nor `previous_token`");
}

#[test]
fn token_with_tokens() {
    token(TOKENS);
}

#[test]
#[ignore = "long: the other kind of network"]
fn token_with_certificates() {
    token(CERTIFICATES);
}

#[test]
#[ignore = "long: several rotations"]
fn token_is_forced_and_rolled_back() {
    let mut network = Network::start(TOKENS, &["web1"]);
    network.rotate("token");
    network.restart_instance();

    // It has the new file, and no record says so.
    network.switch_off("web1");
    network.deliver("web1");
    network.is_held_by(&["web1"]);
    let said = network.rotate("continue --force");
    assert!(said.contains("web1.example.net") && said.contains("locked out"), "{said}");
    network.restart_instance();

    network.rotate("rollback");
    network.restart_instance();
    network.is_held_by(&["web1"]);
    network.boot("web1");
    network.answers("client", &["web1"]);
    network.deliver("web1");
    network.reaches("retire");
    network.restart_instance();
    network.reaches("end");

    let token = |folder: &str| network.claims(&format!("{folder}/provisioning.jwt"))["cht"].clone();
    assert_eq!(token("servers/web1.example.net"), token("old/image"));
    network.folder.run("quartermaster reprovision --all --wait --reason test --timeout 20s");
}

#[test]
fn deferred_machine_is_behind() {
    let mut network = Network::start(TOKENS, &[]);
    network.folder.change("provisioner/rules.yaml", "*.example.net", "db*");
    network.deliver("web1");
    network.rotate("token");
    network.restart_instance();

    network.boot("web1");
    network.folder.answer("host web1.example.net", |host| host["now"]["state"] == "deferred");
    network.is_held_by(&["web1"]);

    network.deliver("web1");
    network.boot("web1");
    network.reaches("retire");
}

#[test]
fn ca_with_tokens() {
    let mut network = Network::start(TOKENS, &["web1", "web2"]);
    network.switch_off("web2");

    network.rotate("ca");
    network.reaches("switch");
    network.is_held_by(&["broker"]);
    network.restart_broker();
    network.reaches("retire");
    network.reaches("end");

    network.boot("web2");
    network.answers("client", &["web1", "web2"]);
    assert_eq!(network.handshake("offline/ca.pem"), "accepted");
    assert_eq!(network.handshake("old/offline/ca.pem"), "CERTIFICATE_VERIFY_FAILED");
    network.folder.run("cmp offline/ca.pem provisioner/ca.pem; cmp offline/ca.pem client/ca.pem");
}

#[test]
fn ca_with_certificates() {
    let old_login = "client/ca.pem old/client/admin.pem old/client/admin.key";
    let mut network = Network::start(CERTIFICATES, &["web1", "web2"]);
    network.switch_off("web2");

    network.rotate("ca");
    network.is_held_by(&["broker"]);
    network.restart_broker();
    network.reaches("reissue");

    network.is_held_by(&["web2"]);
    network.boot("web2");
    network.reaches("switch");
    network.is_held_by(&["broker"]);
    network.restart_broker();
    network.reaches("retire");

    assert_eq!(network.handshake(old_login), "accepted");
    network.is_held_by(&["broker", "web1", "web2"]);
    network.restart_broker();
    network.reaches("end");

    network.answers("client", &["web1", "web2"]);
    assert_eq!(network.handshake(old_login), "TLSV1_ALERT_UNKNOWN_CA");
    network.folder.run("cmp offline/ca.pem servers/web2.example.net/ssl/ca.pem");
    for key in ["offline/ca.key", "provisioner/signer.key", "provisioner/provisioner.key", "client/admin.key"]
    {
        let found = network.folder.run(&format!("grep -rlF -e \"$(sed -n 3p old/{key})\" ."));
        assert_eq!(found, format!("./old/{key}\n"));
    }
}

#[test]
fn ca_waits_for_the_brokers_of_further_networks() {
    let mut network = Network::start(CERTIFICATES, &[]);
    let port = free_port();
    // This broker has its own copy of the first one's files.
    let start_east = |network: &mut Network| {
        network.switch_off("east");
        network.folder.run(&format!(
            "rm -rf east; cp -rp broker east
             sed -i -e 's#/broker/#/east/#' -e '/network.stream/d' -e '/client_port/d' east/broker.conf
             echo plugin.choria.network.client_port = {port} >> east/broker.conf"
        ));
        network.restart("east", "choria broker run --config east/broker.conf");
    };
    start_east(&mut network);

    let networks = format!(
        "fleet:\n  networks:\n    east: {{server: 'localhost:{port}'}}\n    \
         customer: {{server: 'localhost:{}', monitored: false}}",
        free_port()
    );
    network.folder.change("provisioner/provisioner.yaml", "\nfleet:", &format!("\n{networks}"));
    network.restart_instance();

    network.rotate("ca");
    for (phase, lack) in
        [("reissue", "does not accept the new CA"), ("retire", "has no certificate from the new CA")]
    {
        network.restart_broker();
        network.is_held_by(&["broker"]);
        let why = network.json("status")["behind"][0]["why"].to_string();
        assert!(why.contains(lack) && why.contains("`east`"), "{why}");

        start_east(&mut network);
        network.reaches(phase);
        if phase == "reissue" {
            network.reaches("switch");
        }
    }
}

#[test]
fn ca_waits_for_a_broker_that_only_fleet_server_names() {
    let mut network = Network::start(CERTIFICATES, &[]);
    let (own, stopped) =
        (network.folder.run("sed -n 's/.*client_port *= *//p' broker/broker.conf"), free_port());
    let fleet = format!("\nfleet:\n  server: 'localhost:{},localhost:{stopped}'", own.trim());
    network.folder.change("provisioner/provisioner.yaml", "\nfleet:", &fleet);
    network.restart_instance();

    network.rotate("ca");
    network.restart_broker();
    network.is_held_by(&["broker"]);
    assert_eq!(network.json("status")["behind"][0]["name"], format!("localhost:{stopped}"));
}

#[test]
fn rotation_passes_its_failure_limit_on() {
    let network = Network::start(TOKENS, &["web1"]);
    assert_eq!(network.json("signer --max-failures 17 --wait=3m")["ok"], true);
    network.logs("instance", "max failures 17");
    assert!(!network.is_signed_by("web1", "old/provisioner"));
}

/// Takes these phases, and restarts the broker in those that change its files.
fn follow(network: &mut Network, phases: &[&str]) {
    for next in phases {
        if network.json("status")["phase"] != "reissue" {
            network.restart_broker();
        }
        network.reaches(next);
    }
}

fn has_old_ca(network: &Network, servers: &[&str]) {
    network.answers("client", servers);
    assert!(network.is_signed_by("web1", "old/provisioner"));
    network.folder.run(
        "diff -r offline old/offline; cmp offline/ca.pem broker/ca.pem
         cmp offline/ca.pem servers/web1.example.net/ssl/ca.pem",
    );
}

#[test]
#[ignore = "long: several rotations"]
fn ca_is_rolled_back_early() {
    let mut network = Network::start(CERTIFICATES, &["web1"]);
    for phases in [&[][..], &["reissue"], &["reissue", "switch"]] {
        network.rotate("ca");
        follow(&mut network, phases);

        network.rotate("rollback");
        network.reaches("retire");
        follow(&mut network, &["end"]);
        has_old_ca(&network, &["web1"]);
    }
}

#[test]
fn force_ends_no_phase_while_no_server_answers() {
    let mut network = Network::start(CERTIFICATES, &["web1", "web2"]);
    network.rotate("ca");
    follow(&mut network, &["reissue", "switch", "retire"]);
    network.switch_off("web2");
    network.restart_broker();
    network.is_held_by(&["web2"]);

    network.switch_off("web1");
    let said = network.folder.run("quartermaster rotate continue --force 2>&1 || echo refused");
    assert!(["web1.example.net", "--force=all", "refused"].iter().all(|part| said.contains(part)), "{said}");
}

#[test]
fn ca_is_forced_and_rolled_back() {
    let mut network = Network::start(CERTIFICATES, &["web1", "web2"]);
    network.switch_off("web2");
    network.rotate("ca");
    follow(&mut network, &["reissue"]);

    network.is_held_by(&["web2"]);
    let said = network.rotate("continue --force");
    assert!(
        said.contains("web2.example.net") && said.contains("locked out") && !said.contains("web1"),
        "{said}"
    );
    follow(&mut network, &["retire"]);

    // Now web1 has only the new root, and web2 only the old one.
    network.restart_broker();
    network.answers("client", &["web1"]);
    network.folder.answer("reprovision web1.example.net --reason test", |report| report["changed"] == true);
    eventually_blocking_within(PATIENCE, "web1 to drop the old root", || {
        (network.json("status")["behind"] == json!([])).then_some(())
    });
    network.boot("web2");
    network.logs("web2", "unknown authority");

    network.rotate("rollback");
    follow(&mut network, &["reissue", "switch", "retire", "end"]);
    has_old_ca(&network, &["web1", "web2"]);
}
