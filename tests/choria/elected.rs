//! Tests the leader election on a real Choria broker, together with the Choria Provisioner's election code.
use std::fs;
use std::time::Duration;

use serde_json::json;

use super::networks::issuer_settings;
use super::support::eventually_blocking_within;
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::process::Process;
use super::support::provisioner::Provisioner;
use super::support::site::Site;

/// The TTL of the key in the test's broker, the longest wait of a Choria Provisioner (30 s), and time for a busy machine.
const FAILOVER: Duration = Duration::from_secs(8 + 30 + 30);

#[test]
fn a_member_of_an_election_wins_the_real_brokers_bucket_and_then_provisions() {
    let lab = lab();
    let name = "web1.example.net";
    let mut network = Network::prepare(lab, Kind::Issuer, &[name]);
    let site = Site::open(network.path());
    site.answer(name, &json!({"configuration": issuer_settings(&network, &network.server(name))}));
    network.start_server(name);

    Provisioner::configure(&network, "elected.yaml", |yaml| yaml + "leader_election: true\n");
    let mut provisioner = Provisioner::start_with(&network, "elected.yaml");
    provisioner.says(&["Became leader after winning election"]);
    network.tap().startup(name, "server", 1);
    let lines = provisioner.output();
    let (won, worked) = (lines.find("Became leader"), lines.find("Provisioning web1"));
    assert!(won < worked, "it worked before it had won:\n{lines}");
    assert!(!lines.contains("Lost leadership"), "{lines}");
    provisioner.stop();
}

fn wait_for_word(member: &Process, word: &str) {
    let says = || member.output().lines().any(|line| line == word).then_some(());
    eventually_blocking_within(FAILOVER, &format!("a member with the peer's library to have {word}"), says);
}

fn wait_for_lead(provisioner: &mut Provisioner) {
    provisioner.says(&["Became leader after winning election"]);
}

#[test]
fn leadership_goes_from_the_peers_library_to_ours_and_on_to_ours_and_back() {
    let lab = lab();
    let name = "web1.example.net";
    let mut network = Network::prepare(lab, Kind::Issuer, &[name]);
    let site = Site::open(network.path());
    site.answer(name, &json!({"configuration": issuer_settings(&network, &network.server(name))}));
    let choria = fs::read_to_string(network.file("choria.cfg")).unwrap();
    for number in ["1", "2"] {
        let identity = format!("identity = ours{number}.example.net");
        fs::write(
            network.file(&format!("choria{number}.cfg")),
            choria.replace("identity = provisioner_signer", &identity),
        )
        .unwrap();
        let off = format!("monitor_port: {}", network.monitor_port());
        let port = if number == "1" { off.clone() } else { "monitor_port: 0".to_owned() };
        Provisioner::configure(&network, &format!("elected{number}.yaml"), |yaml| {
            yaml.replace(&off, &port) + "leader_election: true\n"
        });
    }

    // The Choria Provisioner leads. Ours waits and reports who the leader is.
    let peer = network.start_candidate("peer1.example.net");
    wait_for_word(&peer, "won");
    let mut first = Provisioner::start_with_both(&network, "elected1.yaml", "choria1.cfg");
    first.says(&["Another instance is the leader", "peer1.example.net"]);
    network.start_server(name);
    assert_eq!(site.received(name), [""; 0]);
    assert!(!first.output().contains("Became leader"));

    // The Choria Provisioner is killed. Ours takes over when the key has expired, and works.
    drop(peer);
    wait_for_lead(&mut first);
    network.tap().startup(name, "server", 1);

    // Ours is stopped properly, with one candidate of each kind waiting. Our second instance doesn't have to wait until the key
    // expires.
    let mut second = Provisioner::start_with_both(&network, "elected2.yaml", "choria2.cfg");
    let peer = network.start_candidate("peer2.example.net");
    second.says(&["Another instance is the leader", "ours1.example.net"]);
    first.stop();
    second.says(&["the leader is stopping and hands over leadership", "ours1.example.net"]);
    wait_for_lead(&mut second);
    assert!(!peer.output().contains("won"));

    // Ours is killed. The Choria Provisioner takes over when the key has expired.
    drop(second);
    wait_for_word(&peer, "won");
}
