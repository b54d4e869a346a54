//! Tests the fleet login with real brokers and servers: confirmation, expiry dates, renewal and `reprovision`.
//!
//! Most credentials here last ten minutes and are renewed after a few percent of that, so none expires on a slow machine.
use std::thread::sleep;
use std::time::Duration;

use quartermaster_common::clock;
use quartermaster_proto::choria::certificate::expiry_dates;
use quartermaster_proto::choria::token::parse_server;
use serde_json::{Value, json};

use super::control::{answered, refused};
use super::networks::{issuer_settings, x509_settings};
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::site::Site;
use super::support::tap::Heard;
use super::support::{PATIENCE, eventually_blocking_within};

const WEB: &str = "web1.example.net";
const CALLERS: &str = "choria=quartermaster choria=provisioner.mcollective choria=operator";
const EARLY: &str = "renewal: {enabled: true, between: [1%, 2%]}";
const CONFIRMED: &str = r#"quartermaster_hosts_confirmed_total{site="lab"}"#;

/// A network for one server, whose credentials last `life` and whose policy lets `callers` call it back.
fn network(kind: Kind, life: &str, callers: &str) -> Network {
    let lab = lab();
    let network = Network::prepare(lab, kind, &[WEB]);
    let settings = if kind == Kind::Issuer { issuer_settings } else { x509_settings };
    let policy = format!("policy default deny\nallow\t{callers}\treprovision\t*\t*\n");
    let reply = json!({
        "configuration": settings(&network, &network.server(WEB)),
        "action_policies": {"choria_provision.policy": policy},
    });
    let (site, dir, program) =
        (Site::open(network.path()), network.path().display(), lab.program().display());
    if kind == Kind::Issuer {
        site.answer(WEB, &reply);
    } else {
        site.answer_by_script(
            WEB,
            &format!("'{program}' certify '{dir}' \"$1\" {life} <<'END'\n{reply}\nEND\n"),
        );
    }
    Provisioner::configure(&network, "base.yaml", |yaml| {
        format!("{yaml}server_jwt_validity: {life}\nstate_dir: {dir}/state\n")
    });
    std::fs::rename(network.file("base.yaml"), network.file("provisioner.yaml")).unwrap();
    network
}

/// The section `fleet`, with this token in an issuer network.
pub fn login(network: &Network, token: &str) -> String {
    let seed = network.file("fleet.seed");
    if seed.exists() {
        format!("fleet: {}\n", json!({"token_file": network.file(token), "seed_file": seed}))
    } else {
        "fleet: {collectives: [mcollective]}\n".to_owned()
    }
}

fn start(network: &Network, change: impl FnOnce(String) -> String) -> Provisioner {
    Provisioner::configure(network, "changed.yaml", change);
    Provisioner::start_with(network, "changed.yaml")
}

/// Starts the server and a provisioner with the fleet login and `lines`, and waits until the server is confirmed.
fn provision(network: &mut Network, lines: &str) -> Provisioner {
    network.start_server(WEB);
    let mut provisioner = start(network, |yaml| yaml + login(network, "fleet.jwt").as_str() + lines);
    provisioner.shows(CONFIRMED, 1.0);
    provisioner
}

pub fn renewals(result: &str) -> String {
    format!(r#"quartermaster_renewals_total{{result="{result}",site="lab"}}"#)
}

/// The expiry of the token or certificate in the `nth` configuration that was sent, in Unix seconds.
fn expiry(network: &Network, nth: usize) -> i64 {
    let sent = &network.tap().request(WEB, "configure", nth).json()["data"];
    let certificate = expiry_dates(sent["certificate"].as_str().unwrap()).next();
    certificate.or_else(|| parse_server(sent["server_jwt"].as_str()?).ok()?.standard.exp).unwrap()
}

/// Waits until `hosts` shows this field of the server's credential.
fn credential(network: &Network, field: &str) -> Value {
    eventually_blocking_within(PATIENCE, &format!("`{field}` of the credential"), || {
        let hosts = answered(network, &["hosts", "--expires-within", "30d"]);
        Some(hosts["hosts"][0]["credential"][field].clone()).filter(|value| !value.is_null())
    })
}

fn reprovision(network: &Network, arguments: &[&str]) -> Value {
    answered(network, &[&["reprovision", "--reason", "a test"], arguments].concat())["reprovision"].clone()
}

/// Checks that no call is sent until some seconds after `due`, in Unix seconds.
fn assert_not_called(network: &Network, due: i64) {
    sleep(Duration::from_secs((due - clock::now().seconds()).max(0).unsigned_abs() + 3));
    assert_eq!(calls(network).len(), 0);
}

/// The requests for `reprovision`, without the questions, whose token is a number.
fn calls(network: &Network) -> Vec<Heard> {
    let mut requests = network.tap().requests(WEB, "reprovision");
    requests.retain(|request| request.json()["data"]["token"] != 0);
    requests
}

/// Waits for the reply to the `nth` call. Status 4 answers a question.
fn answer_to_call(network: &Network, nth: usize) -> Heard {
    let call =
        eventually_blocking_within(2 * PATIENCE, "the call", || calls(network).into_iter().nth(nth - 1));
    network.tap().wait("the answer to the call", 1, |heard| {
        let is_later_reply = heard.subject.contains(".reply.") && heard.at_ms >= call.at_ms;
        is_later_reply && heard.json()["action"] == "reprovision" && heard.json()["statuscode"] != 4
    })
}

/// Lets the server be renewed `times` times. Returns for how many milliseconds it was out of service each time.
fn renew(kind: Kind, life: &str, renewal: &str, times: u8) -> Vec<i64> {
    let mut network = network(kind, life, CALLERS);
    let mut provisioner = provision(&mut network, renewal);
    let mut gaps = Vec::new();
    for nth in 1..=usize::from(times) {
        let reply = answer_to_call(&network, nth);
        assert_eq!(reply.json()["statuscode"], 0, "{}", reply.payload);
        let back_ms = network.tap().startup(WEB, "server", nth + 1).at_ms;
        assert!(back_ms / 1000 < expiry(&network, nth), "credential {nth} expired before it was replaced");
        assert!(expiry(&network, nth) < expiry(&network, nth + 1));
        // The server keeps working for the seconds that its reply names.
        let message = reply.json()["data"]["message"].to_string();
        let delay: i64 = message.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap();
        gaps.push(back_ms - reply.at_ms - delay * 1000);
    }
    provisioner.shows(&renewals("renewed"), times.into());
    assert_never_failed(&network);
    eprintln!("{kind:?}: out of service for {gaps:?} ms");
    gaps
}

fn assert_never_failed(network: &Network) {
    let status = answered(network, &["status"]);
    assert_eq!(status["fleet"]["failed"], 0, "{status}");
}

#[test]
fn a_token_is_renewed() {
    renew(Kind::Issuer, "10m", EARLY, 1);
}

#[test]
fn a_certificate_is_renewed() {
    renew(Kind::X509, "10m", EARLY, 1);
}

#[test]
#[ignore = "long: waits for three renewals of credentials that last minutes"]
fn three_renewals_leave_no_gap_above_20_seconds() {
    std::thread::scope(|scope| {
        for kind in [Kind::Issuer, Kind::X509] {
            scope.spawn(move || {
                let gaps = renew(kind, "140s", "renewal: {enabled: true}", 3);
                assert!(gaps.iter().all(|gap| *gap <= 20_000), "{kind:?}: {gaps:?}");
            });
        }
    });
}

/// Lets `file` expire after `life`. Neither renewal nor the command may call the server, and both give `reason`.
fn is_left_out(kind: Kind, file: &str, life: u64, lines: &str, reason: &str) {
    let mut network = network(kind, "10m", CALLERS);
    network.expire(file, &format!("{life}s"));
    let _provisioner = provision(&mut network, lines);
    let problem = credential(&network, "problem");
    assert!(problem.as_str().unwrap().contains(reason), "{problem}");
    let plan = &refused(&network, &["reprovision", "--reason", "a test", WEB])["reprovision"];
    assert_eq!(
        plan["left_out"],
        json!([{"reason": problem, "hosts": 1, "examples": [WEB], "is_queued": false}])
    );
    assert_eq!(plan["hosts"], 0);
    assert_not_called(&network, credential(&network, "renews").as_i64().unwrap());
}

#[test]
fn no_call_is_sent_if_provisioning_jwt_is_about_to_expire() {
    let lines = format!("{EARLY}\nstaging: {{confirm_within: 10m}}");
    for kind in [Kind::Issuer, Kind::X509] {
        is_left_out(
            kind,
            &format!("servers/{WEB}/provisioning.jwt"),
            300,
            &lines,
            "provisioning.jwt has expired",
        );
    }
}

#[test]
#[ignore = "long: waits until provisioning.jwt has expired"]
fn no_call_is_sent_if_provisioning_jwt_has_expired() {
    let lines = "renewal: {enabled: true, between: [15%, 16%]}";
    for kind in [Kind::Issuer, Kind::X509] {
        is_left_out(
            kind,
            &format!("servers/{WEB}/provisioning.jwt"),
            80,
            lines,
            "provisioning.jwt has expired",
        );
    }
}

#[test]
fn no_call_is_sent_if_the_signer_or_the_ca_expires_first() {
    is_left_out(Kind::Issuer, "signer.jwt", 300, EARLY, "jwt_signing_token");
    is_left_out(Kind::X509, "ca.pem", 300, EARLY, "the CA expires");
}

/// With this provisioning token, the server is only called by force, and then refuses with `reason`.
fn refuses(callers: &str, token: &str, reason: &str) {
    for kind in [Kind::Issuer, Kind::X509] {
        let mut network = network(kind, "10m", callers);
        provision(&mut network, "").stop();
        let configuration = network.server(WEB).text("server.conf");
        let mut provisioner = start(&network, |yaml| {
            yaml.replace("s3cret", token) + login(&network, "fleet.jwt").as_str() + EARLY
        });
        let problem = credential(&network, "problem");
        // Either the preflight check or the authorization check finds the refusal first.
        let refusals = ["would refuse reprovision requests", "would refuse a reprovision request"];
        assert!(refusals.iter().any(|words| problem.as_str().unwrap().contains(words)), "{problem}");
        assert_not_called(&network, credential(&network, "renews").as_i64().unwrap());

        let forced = refused(&network, &["reprovision", "--reason", "a test", WEB, "--force", "--wait"]);
        assert_eq!(forced["reprovision"]["hosts"], 1);
        provisioner.shows(&renewals("refused"), 1.0);
        let reply = answer_to_call(&network, 1);
        assert!(reply.payload.contains(reason), "{}", reply.payload);
        assert_eq!(network.server(WEB).text("server.conf"), configuration);
        wait_until_slots_are_free(&network);
    }
}

fn wait_until_slots_are_free(network: &Network) {
    eventually_blocking_within(PATIENCE, "free slots", || {
        (answered(network, &["status"])["rollout"]["unconfirmed"] == 0).then_some(())
    });
}

#[test]
fn a_wrong_caller_is_refused() {
    refuses("choria=operator", "s3cret", "not authorized");
}

#[test]
fn a_wrong_token_is_refused() {
    refuses(CALLERS, "another", "Incorrect provision token");
}

#[test]
fn a_server_of_another_provisioner_is_discovered_and_reprovisioned_but_not_in_a_dry_run() {
    let mut network = network(Kind::Issuer, "10m", CALLERS);
    provision(&mut network, "").stop();
    std::fs::remove_dir_all(network.file("state")).unwrap();
    let mut provisioner = start(&network, |yaml| yaml + login(&network, "fleet.jwt").as_str());
    provisioner.says(&["The control service listens"]);
    assert_eq!(credential(&network, "expires"), expiry(&network, 1));
    assert_eq!(answered(&network, &["hosts", "--expires-within", "1m"])["hosts"], json!([]));

    assert_eq!(reprovision(&network, &["--expires-within", "7d", "--dry-run"])["hosts"], 1);
    assert_not_called(&network, 0);
    assert_eq!(reprovision(&network, &["--expires-within", "7d"])["hosts"], 1);
    provisioner.shows(&renewals("renewed"), 1.0);
    assert_eq!(credential(&network, "expires"), expiry(&network, 2));
}

fn is_reprovisioned_by_somebody_else(has_login: bool) {
    let mut network = network(Kind::Issuer, "10m", CALLERS);
    network.start_server(WEB);
    // By default, a server without a host key would be pending.
    let with_fleet = |yaml: String| yaml + login(&network, "fleet.jwt").as_str() + "duplicates: allow\n";
    let mut provisioner = start(&network, |yaml| if has_login { with_fleet(yaml) } else { yaml });
    network.tap().startup(WEB, "server", 1);
    // An earlier return could be the result of a bad configuration.
    sleep(Duration::from_secs(20));
    let called =
        network.client("choria", "req choria_provision reprovision token=s3cret --discovery-timeout=10");
    assert!(called.status.success(), "{called:?}");
    network.tap().startup(WEB, "server", 2);
    provisioner.shows(r#"quartermaster_unexpected_returns_total{site="lab"}"#, 1.0);
    assert_never_failed(&network);
}

#[test]
fn a_call_by_somebody_else_is_no_failure() {
    is_reprovisioned_by_somebody_else(true);
}

#[test]
fn a_call_by_somebody_else_is_no_failure_without_the_fleet_login() {
    is_reprovisioned_by_somebody_else(false);
}

#[test]
fn an_existing_governor_needs_only_the_permissions_streams_user_and_governor() {
    let mut network = network(Kind::Issuer, "10m", CALLERS);
    let shared = |token| {
        let login = login(&network, token);
        move |yaml: String| yaml + login.as_str() + "staging: {shared: true}"
    };
    // The first login creates the governor and the bucket.
    Provisioner::configure(&network, "admin.yaml", shared("fleet-admin.jwt"));
    let mut check = std::process::Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    check.args(["check", "--connect", "--config"]).arg(network.file("admin.yaml"));
    check.arg("--choria-config").arg(network.file("choria.cfg")).env("SSL_CERT_FILE", "/dev/null");
    // The broker accepts clients before it has enabled JetStream.
    quartermaster_test_support::wait::eventually_blocking("the check passes", || {
        let checked = check.output().unwrap();
        println!("{checked:?}");
        checked.status.success()
    });

    let mut provisioner = start(&network, shared("fleet-cluster.jwt"));
    network.start_server(WEB);
    provisioner.shows(CONFIRMED, 1.0);
    network.tap().wait("its slot", 1, |heard| heard.subject == "choria.governor.quartermaster");
    assert_eq!(reprovision(&network, &[WEB])["hosts"], 1);
    provisioner.shows(&renewals("renewed"), 1.0);
    wait_until_slots_are_free(&network);
    let log = std::fs::read_to_string(network.file("broker.log")).unwrap();
    // Every connection tries once whether it may send a message to itself.
    assert!(log.lines().all(|line| !line.contains("Violation") || line.contains(".echo")), "{log}");
}
