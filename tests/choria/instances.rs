//! Every instance can renew every server, with a shared login and with logins of their own.
use std::fs;

use quartermaster_proto::choria::network::{ClientRole, TokenTerms};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_test_support::broker::free_port;
use serde_json::{Value, json};

use super::first_server::five_commands;
use super::support::folder::{Folder, block};
use super::support::{PATIENCE, eventually_blocking_within};

const FIRST: &str = "provisioner/provisioner.yaml";
const SECOND: &str = "second/provisioner.yaml";

/// The files of `init`, and a copy for the instance `second`. Neither identity is in a certificate.
fn two_instances(options: &str) -> Folder {
    let folder = Folder::new();
    folder.run(&format!("{} {options}", five_commands()[0]));
    folder.change(
        FIRST,
        "strict: true",
        "strict: true\ncluster: {mode: shared, connection: fleet, ttl: 20s}",
    );
    folder.run(&format!(
        "sed -i /^identity/d provisioner/choria.cfg
         cp -r provisioner second
         sed -i 's,/provisioner/,/second/,; s/^listen:.*/listen: 127.0.0.1:{}/' {SECOND} second/choria.cfg
         echo identity = first >> provisioner/choria.cfg
         echo identity = second >> second/choria.cfg",
        free_port()
    ));
    folder
}

/// Gives the second instance a certificate with these names. The first one is the common name.
fn certify_second(folder: &Folder, names: &[&str]) {
    folder.run(&format!(
        "openssl req -x509 -key second/provisioner.key -out second/provisioner.pem -subj /CN={} \
         -config /dev/null -addext subjectAltName=DNS:{} -days 700 -CA offline/ca.pem -CAkey offline/ca.key",
        names[0],
        names.join(",DNS:")
    ));
}

fn list_callers(folder: &Folder, callers: &[&str]) {
    for file in [FIRST, SECOND] {
        folder.change(file, "\nfleet:\n", &format!("\nfleet:\n  callers: {}\n", json!(callers)));
    }
}

/// Starts the broker, web1, and last the first instance, which provisions web1.
fn serve(folder: &mut Folder) {
    let commands = five_commands();
    for index in [1, 3, 2, 4] {
        folder.follow(&commands[index]);
    }
}

fn stop_latest(folder: &mut Folder) {
    let mut instance = folder.processes.pop().unwrap();
    instance.terminate();
    assert!(instance.wait("the instance to stop", PATIENCE).success());
}

/// Lets this instance take the place of the latest one.
fn hand_over(folder: &mut Folder, config: &str) {
    stop_latest(folder);
    folder.start(&format!("quartermaster run --config {config}"));
    wait_for_verdict(folder, |verdict| verdict["is_good"] == true);
}

fn wait_for_verdict(folder: &Folder, is_expected: impl Fn(&Value) -> bool) {
    eventually_blocking_within(PATIENCE, "the verdict", || {
        let output = folder.attempt("quartermaster status --json").stdout;
        let status: Value = serde_json::from_slice(&output).ok()?;
        is_expected(&status["verdict"]).then_some(())
    });
}

/// `credential` is a file of the server.
fn second_renews(folder: &mut Folder, credential: &str) {
    let credential = format!("servers/web1.example.net/{credential}");
    let before = folder.text(&credential);

    hand_over(folder, SECOND);
    folder.answer("status", |status| status["outlook"]["same"] == 1);
    folder.run("quartermaster reprovision --all --wait --reason test");
    assert_ne!(folder.text(&credential), before);
}

/// Starts the second instance too early, and then follows the manual.
fn introduce_second(folder: &mut Folder, callers: [&str; 2]) {
    folder.start(&format!("quartermaster run --config {SECOND}"));
    wait_for_verdict(folder, |verdict| {
        let findings = verdict["findings"].to_string();
        verdict["is_bad"] == true && findings.contains(callers[1]) && findings.contains("fleet.callers")
    });
    stop_latest(folder);

    list_callers(folder, &callers);
    hand_over(folder, FIRST);
    folder.run(&block("clusters", "--outdated"));
}

#[test]
fn shared_certificate_renews() {
    let mut folder = two_instances("--certificates");
    // The second instance runs on the server's machine.
    folder.change("second/choria.cfg", "identity = second", "identity = web1.example.net");

    serve(&mut folder);
    second_renews(&mut folder, "ssl/certificate.pem");
}

fn replies_stay_apart(options: &str, broker_variables: &str) {
    quartermaster_test_support::require::programs(&["curl"]);
    let mut folder = two_instances(options);
    let commands = five_commands();
    let port = free_port();
    folder.run(&format!("echo plugin.choria.stats_port = {port} >> broker/broker.conf"));
    folder.start(&format!("env {broker_variables} {}", commands[1]));
    folder.start(&format!("quartermaster run --config {SECOND}"));
    for index in [3, 2, 4] {
        folder.follow(&commands[index]);
    }

    folder.comes_to_print("clusters", "quartermaster status");

    // Two instances with two logins each. Those of the client library don't end with `>`.
    let subjects = eventually_blocking_within(PATIENCE, "the subscriptions", || {
        let page = folder.run(&format!("curl -sf --noproxy '*' 'http://127.0.0.1:{port}/connz?subs=1'"));
        let is_for_replies = |text: &&str| text.contains(".reply.") && text.ends_with('>');
        let page = serde_json::from_str::<Value>(&page).unwrap().to_string();
        let subjects: Vec<_> = page.split('"').filter(is_for_replies).map(str::to_owned).collect();
        (subjects.len() >= 4).then_some(subjects)
    });

    for subject in &subjects {
        let covered = subjects.iter().filter(|other| other.starts_with(subject.trim_end_matches('>')));
        assert_eq!(covered.count(), 1, "{subjects:?}");
    }
}

#[test]
fn shared_certificate_keeps_replies_apart() {
    replies_stay_apart("--certificates", "");
}

#[test]
fn shared_token_keeps_replies_apart_in_fips_mode() {
    replies_stay_apart("", "GODEBUG=fips140=on");
}

#[test]
#[ignore = "long: the other kind of network"]
fn own_certificate_renews() {
    let mut folder = two_instances("--certificates");
    certify_second(&folder, &["second.mcollective"]);

    serve(&mut folder);
    introduce_second(&mut folder, ["choria=quartermaster.mcollective", "choria=second.mcollective"]);
    second_renews(&mut folder, "ssl/certificate.pem");
}

#[test]
fn own_token_renews() {
    let mut folder = two_instances("");
    let key = |file| SigningKey::from_text(&folder.text(file)).unwrap();
    let now = quartermaster_common::clock::now();
    let terms = TokenTerms { now, seconds: Some(700 * 86_400), random: Default::default() };
    let token =
        ClientRole::Fleet.token("second", &key("second/fleet.seed"), &key("offline/issuer.seed"), terms);
    fs::write(folder.file("second/fleet.jwt"), token.unwrap()).unwrap();

    serve(&mut folder);
    introduce_second(&mut folder, ["choria=quartermaster", "choria=second"]);
    second_renews(&mut folder, "server.jwt");
}

/// What `helper test` says of rules whose policy only allows `choria=allowed`.
fn refused_callers(folder: &Folder, variables: &str) -> String {
    let policies =
        json!({"choria_provision.policy": "policy default deny\nallow\tchoria=allowed\t*\t*\t*\n"});
    let rules = json!({"rules": [{"names": ["*.example.net"], "action_policies": policies}]});
    fs::write(folder.file("second/rules.yaml"), rules.to_string()).unwrap();

    let command = format!("quartermaster helper test --config {SECOND} --identity web1.example.net --json");
    let report = folder.run(&format!("env -u USER {variables} {command}"));
    let (_, rest) = report.split_once("allows `reprovision` for ").expect(&report);
    rest.split(',').next().unwrap().to_owned()
}

#[test]
fn caller_follows_certificate() {
    let folder = two_instances("--certificates");
    let cases: [(&[&str], &str, &str); 6] = [
        (&["shared.mcollective"], "", "choria=shared.mcollective"),
        (&["shared.mcollective"], "USER=service", "choria=shared.mcollective"),
        (&["host.example.net", "shared.choria"], "", "choria=shared.choria"),
        (&["shared.mcollective", "second"], "", "choria=second"),
        (&["any.privileged.mcollective"], "", "choria=second"),
        (&["a.choria", "b.choria"], "MCOLLECTIVE_CERTNAME=b.choria", "choria=b.choria"),
    ];
    for (names, variables, caller) in cases {
        certify_second(&folder, names);
        assert_eq!(refused_callers(&folder, variables), caller, "{names:?} {variables}");
    }
}

#[test]
fn check_finds_a_caller_outside_the_certificate() {
    let folder = two_instances("--certificates");
    let check = "quartermaster check --config second/provisioner.yaml";
    folder.run(check);

    let wrong_variable = folder.run(&format!("! MCOLLECTIVE_CERTNAME=other.mcollective {check}"));
    assert!(wrong_variable.contains("requests are signed as other.mcollective"), "{wrong_variable}");

    certify_second(&folder, &["second.example.net"]);
    let wrong_identity = folder.run(&format!("! {check}"));
    assert!(wrong_identity.contains("set `identity = second.example.net`"), "{wrong_identity}");
}

#[test]
fn helper_test_names_each_refused_caller() {
    let folder = two_instances("");
    list_callers(&folder, &["choria=third", "choria=allowed"]);
    assert_eq!(refused_callers(&folder, ""), "choria=quartermaster and choria=third");
}

#[test]
fn callers_must_be_ids() {
    let folder = two_instances("");
    let callers =
        ["choria=good.choria", "*", "second", "/choria=.*/", "choria=", "a=b c=d", "a=b\t*", "a=b\n"];
    list_callers(&folder, &callers);

    let check = String::from_utf8(folder.attempt("quartermaster check --json").stdout).unwrap();
    for index in 0..callers.len() {
        assert_eq!(check.contains(&format!("fleet.callers[{index}]")), index > 0, "{index}: {check}");
    }
}
