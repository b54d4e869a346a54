//! Tests the sample helpers and the replies shown in docs/helpers.md: real servers must accept them and run in normal mode. Each sample also
//! goes through a renewal.
use std::path::{Path, PathBuf};
use std::process::Command;

use quartermaster_test_support::require;
use serde_json::Value;

use super::control::answered;
use super::renewal::{login, renewals};
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::site::Site;
use super::support::{PATIENCE, eventually_blocking_within};

const SIMPLE: &str = "simple.example.net";
const DECIDE: &str = "decide.example.net";
const SIGNED: &str = "signed.example.net";
const RUBY: &str = "ruby.example.net";
const GO: &str = "go.example.net";
const PROVIDER: &str = "provider.example.net";
const DOCUMENTED: &str = "documented.example.net";

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// The command line of a sample helper, with the helper's input as stdin.
fn sample(path: &str, arguments: &str) -> String {
    format!("'{}' {arguments} < \"$1\"", repository("examples/helpers").join(path).display())
}

fn broker(network: &Network, kind: Kind) -> String {
    // Servers check this name against the certificate.
    let host = if kind == Kind::Plain { "127.0.0.1" } else { "localhost" };
    format!("nats://{host}:{}", network.port())
}

/// The reply in docs/helpers.md for this kind of network, with the names and files of a real server. Its certificates are
/// shortened like in the guide.
fn documented(network: &Network, kind: Kind) -> String {
    let guide = std::fs::read_to_string(repository("docs/helpers.md")).unwrap();
    let answers = guide.split("```json reply\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let mut answers = answers.filter(|text| {
        let answer: Value = serde_json::from_str(text).unwrap();
        let configuration = &answer["configuration"];
        let is_for = match (&answer["certificate"], configuration["plugin.security.provider"].as_str()) {
            (Value::String(_), _) => Kind::X509,
            (_, Some("choria")) => Kind::Issuer,
            _ => Kind::Plain,
        };
        configuration.is_object() && is_for == kind
    });
    let answer = answers.next().expect("an answer for this kind of network");
    assert!(answers.next().is_none(), "an answer that no server was given");
    let issuer = std::fs::read_to_string(network.file("issuer.public")).unwrap_or_default();
    answer
        .replace("web1.example.net", DOCUMENTED)
        .replace("choria=quartermaster.mcollective", "choria=provisioner.mcollective")
        .replace("nats://broker.example.net:4222", &broker(network, kind))
        .replace("/etc/choria", network.server(DOCUMENTED).folder().to_str().unwrap())
        .replace("1454a451cdefe5937da64a79faffa6e54f3c083ae78f72bb7f39a7aa37975c8b", &issuer)
}

/// Lets each server be decided by its command, and waits until all of them run in normal mode.
fn serve(network: &mut Network, site: &Site, commands: &[(&'static str, String)]) {
    start(network, site, commands);
    back_in_service(network, "provisioner.yaml", commands.iter().map(|(server, _)| *server));
}

/// Provisions with `strict`, and with certificates from Quartermaster where the reply has none. Then renews these servers.
fn serve_and_renew(
    network: &Network,
    change: impl FnOnce(String) -> String,
    renewed: &[&str],
) -> Provisioner {
    let signs = "certificates: {names: ['*.example.net'], ca: {certificate: ca.pem, key: ca.key}}\n";
    let signs = if network.file("ca.key").exists() { signs } else { "" };
    // A server whose credentials end with their signer is not called back.
    network.expire(if signs.is_empty() { "signer.jwt" } else { "ca.pem" }, "30000h");
    let more = format!("strict: true\nhelper_dry_run: true\n{signs}{}", login(network, "fleet.jwt"));
    Provisioner::configure(network, "renewing.yaml", |yaml| change(yaml) + &more);
    let mut provisioner = Provisioner::start_with(network, "renewing.yaml");
    let count = f64::from(u8::try_from(renewed.len()).unwrap());
    provisioner.shows(r#"quartermaster_hosts_confirmed_total{site="lab"}"#, count);
    for server in renewed {
        provisioner.says(&["Confirmed", server]);
    }
    let checked = finished_dry_run(network, renewed);
    let first = &checked["reprovision"]["rehearsal"][0];
    assert!(first["result"] == "same" && first["hosts"] == renewed.len(), "{checked}");
    answered(network, &[&["reprovision", "--reason", "a test"], renewed].concat());
    provisioner.shows(&renewals("renewed"), count);
    for server in renewed {
        network.tap().startup(server, "server", 2);
    }
    provisioner
}

/// A dry run waits only about a second for its preflight checks, which then continue in the background. Returns the
/// first answer that has a result for every server, whatever that result is.
fn finished_dry_run(network: &Network, servers: &[&str]) -> Value {
    eventually_blocking_within(PATIENCE, "a preflight check of each server", || {
        let answer = answered(network, &[&["reprovision", "--dry-run"], servers].concat());
        let groups = answer["reprovision"]["rehearsal"].as_array().unwrap();
        groups.iter().all(|group| group["reason"] != "not_rehearsed").then_some(answer)
    })
}

fn start(network: &mut Network, site: &Site, commands: &[(&'static str, String)]) {
    for (server, command) in commands {
        site.answer_by_script(server, command);
        network.start_server(server);
    }
}

fn back_in_service(network: &mut Network, yaml: &str, servers: impl Iterator<Item = &'static str>) {
    let provisioner = Provisioner::start_with(network, yaml);
    for server in servers {
        // The broker only accepts this event from a valid server.
        network.tap().startup(server, "server", 1);
        assert!(network.process(server).ended().is_none(), "{server} ended");
    }
    provisioner.stop();
}

#[test]
fn helpers_for_plain_networks_bring_servers_back() {
    let lab = lab();
    require::programs(&["jq", "python3"]);
    let kind = Kind::Plain;
    let mut network = Network::prepare(lab, kind, &[SIMPLE, DECIDE, PROVIDER, DOCUMENTED]);
    let site = Site::open(network.path());
    let brokers = broker(&network, kind);
    let inventory =
        serde_json::json!({"version": "", "brokers": brokers, "servers": {DECIDE: {"state": "active"}}});
    std::fs::write(network.file("site.json"), inventory.to_string()).unwrap();
    std::fs::write(network.file("documented.json"), documented(&network, kind)).unwrap();
    let commands = [
        (SIMPLE, sample("shell/simple.sh", &brokers)),
        (DECIDE, sample("python/decide.py", &format!("--site '{}'", network.file("site.json").display()))),
        (DOCUMENTED, format!("cat '{}'", network.file("documented.json").display())),
    ];
    serve(&mut network, &site, &commands);

    network.start_server(PROVIDER);
    Provisioner::configure(&network, "provider.yaml", |yaml| {
        let lines = yaml.lines().filter(|line| !line.starts_with("helper:"));
        let program = repository("examples/providers/python/provision.py");
        let provider = format!(
            "helper_protocol: provider\nproviders:\n  helper:\n    source: exec:{}\n    config: {{ brokers: '{brokers}' }}",
            program.display()
        );
        lines.chain([provider.as_str(), ""]).collect::<Vec<_>>().join("\n")
    });
    back_in_service(&mut network, "provider.yaml", [PROVIDER].into_iter());
}

#[test]
fn helpers_for_x509_networks_bring_servers_back() {
    let lab = lab();
    require::programs(&["jq", "python3"]);
    let kind = Kind::X509;
    let mut network = Network::prepare(lab, kind, &[SIGNED, SIMPLE, DECIDE, DOCUMENTED]);
    let site = Site::open(network.path());
    let (folder, brokers) = (network.path().display(), broker(&network, kind));
    let sign = sample("python/x509.py", &format!("--ca '{folder}' --domain example.net --brokers {brokers}"));
    // The guide has no certificate for this server's key.
    let certified =
        format!("jq --slurpfile shown '{folder}/documented.json' '$shown[0] + {{certificate, ca}}'");
    std::fs::write(network.file("documented.json"), documented(&network, kind)).unwrap();
    let inventory =
        serde_json::json!({"version": "", "brokers": brokers, "servers": {DECIDE: {"state": "active"}}});
    std::fs::write(network.file("site.json"), inventory.to_string()).unwrap();
    let commands = [
        (SIGNED, sign.clone()),
        (SIMPLE, sample("shell/simple.sh", &brokers)),
        (DECIDE, sample("python/decide.py", &format!("--site '{folder}/site.json'"))),
        (DOCUMENTED, format!("{sign} | {certified}")),
    ];
    start(&mut network, &site, &commands);
    serve_and_renew(&network, |yaml| yaml, &[SIGNED, SIMPLE, DECIDE, DOCUMENTED]).stop();
}

#[test]
fn helpers_that_are_providers_allow_renewal() {
    let lab = lab();
    require::programs(&["python3"]);
    let rust = Path::new(env!("CARGO_BIN_EXE_quartermaster")).with_file_name("examples/provision-provider");
    for program in [repository("examples/providers/python/provision.py"), rust] {
        let mut network = Network::prepare(lab, Kind::X509, &[PROVIDER]);
        network.start_server(PROVIDER);
        let brokers = broker(&network, Kind::X509);
        let provider = serde_json::json!({"helper": {"source": format!("exec:{}", program.display()), "config": {"brokers": brokers}}});
        let change = |yaml: String| {
            let lines: Vec<_> = yaml.lines().filter(|line| !line.starts_with("helper:")).collect();
            format!("{}\nhelper_protocol: provider\nproviders: {provider}\n", lines.join("\n"))
        };
        serve_and_renew(&network, change, &[PROVIDER]).stop();
    }
}

#[test]
fn helpers_for_issuer_networks_bring_servers_back() {
    let lab = lab();
    require::programs(&["ruby"]);
    let kind = Kind::Issuer;
    let mut network = Network::prepare(lab, kind, &[RUBY, GO, DOCUMENTED]);
    let site = Site::open(network.path());
    let issuer = std::fs::read_to_string(network.file("issuer.public")).unwrap();
    let arguments = format!("--brokers {} --issuer {issuer}", broker(&network, kind));
    let program = network.file("issuer-helper");
    let mut build = Command::new("go");
    build.args(["build", "-gcflags=all=-dwarf=false", "-buildvcs=false", "-o"]).arg(&program).arg(".");
    assert!(build.current_dir(repository("examples/helpers/go")).status().unwrap().success());
    std::fs::write(network.file("documented.json"), documented(&network, kind)).unwrap();
    let commands = [
        (RUBY, sample("ruby/issuer.rb", &arguments)),
        (GO, format!("'{}' {arguments} < \"$1\"", program.display())),
        (DOCUMENTED, format!("cat '{}'", network.file("documented.json").display())),
    ];
    start(&mut network, &site, &commands);
    serve_and_renew(&network, |yaml| yaml, &[RUBY, GO, DOCUMENTED]).stop();

    // A server only reads this policy if its `rpcauthprovider` says so.
    let rego = network.server(RUBY).text("policies/rego/rpcutil.rego");
    let parsed = crate::dropin::ask_go("inserted", &serde_json::json!([{"kind": "rego", "text": rego}]));
    assert!(parsed[0]["value"].is_array(), "{parsed:?}");
}
