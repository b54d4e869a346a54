//! Provisions, renews and moves real servers in two Choria networks that have one issuer, but no connection.
//!
//! All servers are provisioned through the broker of the network `default`. The network `east` has another
//! collective, and Quartermaster uses another token there. A tap on each broker shows where requests go.
use std::process::{Command, Stdio};

use quartermaster_proto::choria::token::parse_server;
use serde_json::{Value, json};

use super::control::answered;
use super::networks::issuer_settings;
use super::renewal::renewals;
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::site::Site;
use super::support::tap::Tap;
use super::support::{PATIENCE, eventually_blocking_within};

const STAYS_EAST: &str = "web1.example.net";
const MOVES_EAST: &str = "web2.example.net";
const LEAVES_EAST: &str = "web3.example.net";
const SERVERS: [&str; 3] = [STAYS_EAST, MOVES_EAST, LEAVES_EAST];

/// How servers connect to one network, and who may reprovision them there.
struct Destination {
    url: String,
    collective: &'static str,
    caller: &'static str,
}

impl Destination {
    fn response(&self, network: &Network, name: &'static str) -> Value {
        let mut settings = issuer_settings(network, &network.server(name));
        settings["plugin.choria.middleware_hosts"] = json!(self.url);
        settings["collectives"] = json!(self.collective);

        let policy = format!("policy default deny\nallow\t{}\treprovision\t*\t*\n", self.caller);
        json!({"configuration": settings, "action_policies": {"choria_provision.policy": policy}})
    }
}

fn declare(network: &Network, east: &Destination) {
    let fleet = json!({
        "token_file": network.file("fleet.jwt"),
        "seed_file": network.file("fleet.seed"),
        "networks": {"east": {
            "server": east.url,
            "collectives": [east.collective],
            "token_file": network.file("operator.jwt"),
            "seed_file": network.file("fleet.seed"),
        }},
    });
    let state = network.file("state");
    Provisioner::configure(network, "networks.yaml", |yaml| {
        let renewal = "server_jwt_validity: 1h\nrenewal: {enabled: true}";
        format!("{yaml}state_dir: {}\n{renewal}\nfleet: {fleet}\n", state.display())
    });
}

/// Runs a command. Returns whether it has succeeded, and its output.
fn run(network: &Network, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    command.args(arguments).arg("--config").arg(network.file("networks.yaml"));
    command.arg("--choria-config").arg(network.file("choria.cfg")).current_dir(network.path()).env_clear();
    command.env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("HOME", network.path());
    command.envs([("USER", "root"), ("SSL_CERT_FILE", "/dev/null")]).stdin(Stdio::null());

    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn has_word(text: &str, word: &str) -> bool {
    text.split(|c: char| !c.is_alphanumeric()).any(|found| found == word)
}

/// Waits until the servers are in service in these networks, in the order of [`SERVERS`].
fn wait_until_listed(network: &Network, expected: [&str; 3]) {
    eventually_blocking_within(PATIENCE, &format!("servers in {expected:?}"), || {
        let list = answered(network, &["hosts"]);
        let is_listed = |(name, expected): (&str, &str)| {
            let mut hosts = list["hosts"].as_array().unwrap().iter();
            hosts.any(|host| {
                host["identity"] == name && host["state"] == "serving" && host["network"] == expected
            })
        };
        SERVERS.into_iter().zip(expected).all(is_listed).then_some(())
    });
}

/// When the token on the server's disk expires, in Unix seconds.
fn expiry(network: &Network, name: &'static str) -> i64 {
    parse_server(network.server(name).text("server.jwt").trim()).unwrap().standard.exp.unwrap()
}

/// The subjects and callers of the requests in which running servers were sent the provisioning token.
fn requests_with_token(tap: &Tap) -> Vec<String> {
    let heard =
        tap.all(|heard| !heard.subject.starts_with("provisioning.") && heard.payload.contains("s3cret"));
    let mut requests: Vec<_> =
        heard.iter().map(|heard| format!("{} by {}", heard.subject, heard.caller)).collect();
    requests.sort();
    requests.dedup();
    requests
}

#[test]
fn servers_are_provisioned_renewed_and_moved() {
    let mut network = Network::prepare(lab(), Kind::Issuer, &SERVERS);
    let broker = network.start_unconnected_broker("second");
    let url = format!("nats://localhost:{}", network.port());
    let default = Destination { url, collective: "choria", caller: "choria=quartermaster" };
    let east = Destination { url: broker.url.clone(), collective: "tokyo", caller: "choria=operator" };
    declare(&network, &east);

    let helper = Site::open(network.path());
    for (name, destination) in SERVERS.into_iter().zip([&east, &default, &east]) {
        helper.answer(name, &destination.response(&network, name));
        network.start_server(name);
    }
    let mut provisioner = Provisioner::start_with(&network, "networks.yaml");
    wait_until_listed(&network, ["east", "default", "east"]);
    for (name, tap) in SERVERS.into_iter().zip([&broker.tap, network.tap(), &broker.tap]) {
        tap.startup(name, "server", 1);
    }
    let first_expiries = SERVERS.map(|name| expiry(&network, name));

    helper.answer(MOVES_EAST, &east.response(&network, MOVES_EAST));
    helper.answer(LEAVES_EAST, &default.response(&network, LEAVES_EAST));
    answered(&network, &["reprovision", "--all", "--reason", "a test"]);
    provisioner.shows(&renewals("renewed"), 3.0);
    wait_until_listed(&network, ["east", "east", "default"]);

    broker.tap.startup(STAYS_EAST, "server", 2);
    broker.tap.startup(MOVES_EAST, "server", 1);
    network.tap().startup(LEAVES_EAST, "server", 1);
    for (name, first_expiry) in SERVERS.into_iter().zip(first_expiries) {
        assert!(expiry(&network, name) > first_expiry, "{name} has no new token");
    }

    assert_eq!(
        requests_with_token(network.tap()),
        [format!("choria.node.{MOVES_EAST} by {}", default.caller)]
    );
    assert_eq!(
        requests_with_token(&broker.tap),
        [STAYS_EAST, LEAVES_EAST].map(|name| format!("tokyo.node.{name} by {}", east.caller))
    );

    for command in [&["hosts"][..], &["host", MOVES_EAST], &["check", "--connect"]] {
        eventually_blocking_within(PATIENCE, &format!("{command:?} to succeed and name the network"), || {
            let (has_succeeded, output) = run(&network, command);
            eprintln!("{output}");
            (has_succeeded && has_word(&output, "east")).then_some(())
        });
    }

    drop(broker);
    eventually_blocking_within(PATIENCE, "the health summary to name the network", || {
        let (_, output) = run(&network, &["status", "--json"]);
        let summary = &serde_json::from_str::<Value>(&output).ok()?["verdict"];
        (summary["is_bad"] == true && has_word(summary["headline"].as_str()?, "east")).then_some(())
    });
}
