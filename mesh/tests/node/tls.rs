//! A new mesh whose broker listens beyond loopback uses TLS, with a CA that `init` creates.

use std::fs;
use std::process::Command;

use quartermaster_common::clock::now;
use quartermaster_proto::choria::certificate::CertificateFacts;
use quartermaster_test_support::authority::Authority;
use quartermaster_test_support::date::clock_at;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::slow::rolling_upgrade::last_release;
use crate::support::{Fleet, Ready, Team, eventually, file_of};

const DAY: i64 = 86_400;
const TEN_YEARS: i64 = 3_653 * DAY;

/// Addresses that are not those of loopback, although Linux connects to them there.
fn remote(team: &Team) -> String {
    team.servers().replace("127.0.0.1", "0.0.0.0")
}

fn read(team: &Team, path: &str) -> String {
    fs::read_to_string(team.at(path)).unwrap()
}

async fn start_brokers(team: &mut Team) {
    team.sh(r#"sed -i 's/listen: "0.0.0.0/listen: "127.0.0.1/' mesh/nats*.conf"#);
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
}

/// Starts `serve` and the vault with only the files that the manual says to copy.
async fn start_services(team: &mut Team) {
    team.sh(
        "mkdir -p serve vault; cp mesh/service.json serve; cp mesh/accounts/mesh-vault mesh/vault/key vault",
    );
    let (servers, pin) = (remote(team), team.broker().controller.public());
    team.start("serve", "serve --site serve");
    team.start(
        "vault",
        &format!(
            "vault --server {servers} --pin {pin} --creds vault/mesh-vault --key-file vault/key \
             --store vault/store --socket vault/admin.sock --audit vault/audit"
        ),
    );
    team.logged("serve", "machines can join").await;
}

/// Creates a mesh this many seconds ago.
fn init_earlier(team: &Team, options: &str, seconds: i64) {
    let mut init = team.command(&format!("init {options} {}", remote(team)));
    init.env("LD_PRELOAD", clock_at(team.dir.path(), now().seconds() - seconds));
    assert!(init.output().unwrap().status.success());
}

/// The configuration of a broker that the mesh shares, with further lines.
fn write_shared_broker(team: &Team, more: &str) {
    let listen = format!("listen: \"{}\"\njetstream {{ store_dir: js }}", team.servers());
    team.write("mesh/nats.conf", format!("{listen}\ninclude \"broker.conf\"\n{more}\n"));
}

fn write_own_certificate(team: &Team, folder: &str) {
    let authority = Authority::new("own");
    let server = authority.server();
    team.write(&format!("{folder}/broker.crt"), server.certificate);
    team.write(&format!("{folder}/broker.key"), server.key);
    team.write("authority.pem", authority.pem());
}

#[tokio::test]
async fn cluster_works_with_the_copied_files_slow() {
    let mut team = Team::empty(3);
    team.ok(&format!("init --broker {}", remote(&team))).await;
    team.copy_keys("other");
    start_brokers(&mut team).await;
    start_services(&mut team).await;
    team.wait_for(Ready::Services).await;
    team.wait_for(Ready::Vault).await;

    team.write_app("site", "${config:title} ${secret:key}", Value::Null);
    team.write_site("web1", "first");
    team.write("secret", "one");
    team.ok("apply site --secret own/app/key=secret --site other").await;
    let machines = team.machines("web1", "first one").await;
    assert!(team.ok("status").await.contains("tls       ok"));
    assert_eq!(team.may_log_in("web1", "machines").await, [false; 3], "without the CA");

    // The machine's credentials are refused now, so it asks for new ones on another connection.
    team.ok("init --replace-service-keys").await;
    start_services(&mut team).await;
    team.ok("config set @web app title second --now").await;
    Fleet::all_have(&machines, "second one").await;

    let key = read(&team, "mesh/broker-ca.key");
    team.sh(&format!(
        "test \"$(grep -rlF -- '{}' .)\" = ./mesh/broker-ca.key; test $(stat -c %a mesh/broker-ca.key) = 600",
        key.lines().nth(2).unwrap()
    ));
    for file in ["mesh/broker-ca.crt", "mesh/broker.crt"] {
        let left = CertificateFacts::first(&read(&team, file)).unwrap().validity.end - now().seconds();
        assert!((3_652 * DAY..=TEN_YEARS).contains(&left), "{file}");
    }
}

#[tokio::test]
async fn choria_server_joins_with_the_printed_settings() {
    let mut team = Team::empty(1);
    let authority = Authority::new("choria");
    let server = authority.client("web1");
    team.write("choria.pem", authority.pem());
    team.write("choria/ssl/certificate.pem", server.certificate);
    team.write("choria/ssl/private.pem", server.key);
    team.ok(&format!("init --broker {} --ca choria.pem", remote(&team))).await;
    start_brokers(&mut team).await;
    start_services(&mut team).await;

    let settings: serde_json::Map<_, _> = serde_json::from_str(&team.ok("invite --choria").await).unwrap();
    let mut keys: Vec<_> = settings.keys().collect();
    keys.sort();
    assert_eq!(keys, ["plugin.mesh.ca", "plugin.mesh.login", "plugin.mesh.pin", "plugin.mesh.servers"]);
    let lines: Vec<_> =
        settings.iter().map(|(key, value)| format!("{key} = {}", value.as_str().unwrap())).collect();
    let join = "join --choria-config choria/server.conf --dir web1";
    team.write("choria/server.conf", lines.join("\n").replace("mesh.ca = M", "mesh.ca = "));
    team.fails(join, "plugin.mesh.ca: the certificate of the brokers' CA is incomplete").await;
    team.write("choria/server.conf", lines.join("\n"));
    team.ok(join).await;
}

#[tokio::test]
async fn fixed_users_get_the_ca_with_their_credentials() {
    let mut team = Team::empty(1);
    let servers = remote(&team);
    init_earlier(&team, "--server", TEN_YEARS - 30 * DAY);
    let pin = team.json("machine add web1").await["pin"].as_str().unwrap().to_owned();
    assert_eq!(read(&team, "mesh/accounts/toolrunner.web1").lines().count(), 1);

    // This broker has its files elsewhere.
    team.sh("mkdir tls; cp mesh/broker.crt mesh/broker.key tls; mv mesh/broker.key hidden.key");
    write_shared_broker(&team, "tls { cert_file: tls/broker.crt, key_file: tls/broker.key }");
    start_brokers(&mut team).await;
    team.sh("mv hidden.key mesh/broker.key");
    assert!(team.run("init").await.err.contains("renewed the brokers' certificate"));
    assert!(team.run("report").await.err.contains("renew it"));
    write_shared_broker(&team, "");
    team.programs["broker1"].signal(Signal::HUP);
    Fleet::until(false, async || team.run("report").await.err.contains("renew it")).await;
    assert!(
        async_nats::connect(team.servers())
            .await
            .is_err_and(|error| error.to_string().contains("uthorization"))
    );

    team.sh("mkdir -p web1/root; cp mesh/accounts/engine.web1 mesh/accounts/provisioner.web1 web1");
    let common = format!("--node web1 --socket web1.sock --server {servers} --pin {pin}");
    let (root, user) = (team.at("web1/root").display().to_string(), rustix::process::geteuid().as_raw());
    team.start(
        "node",
        &format!("node {common} --allow-root --state-dir web1/c --creds web1/provisioner.web1"),
    );
    team.start(
        "engine",
        &format!("engine {common} --state-dir web1/e --creds web1/engine.web1 --root {root} --prefix {root} --client {user}"),
    );
    team.write("app/t", "text");
    team.write(
        "app.json",
        json!({"files": [{"path": "/etc/app.conf", "template": "t", "owner-at-runtime": "owned"}]})
            .to_string(),
    );
    team.ok("assign web1 app --module app.json --templates app").await;
    eventually("the file is written", || (file_of(&team.at("web1")) == "text").then_some(())).await;
    assert!(!team.programs["node"].log().contains("does not use TLS"));
}

#[tokio::test]
async fn only_the_meshs_ca_is_trusted() {
    let mut team = Team::empty(1);
    team.ok(&format!("init --server {}", remote(&team))).await;
    let show = format!("show --server {}", team.servers());

    // The system trusts the CA of this certificate.
    write_own_certificate(&team, "own");
    write_shared_broker(&team, "tls { cert_file: own/broker.crt, key_file: own/broker.key }");
    start_brokers(&mut team).await;
    team.fails(&show, "invalid peer certificate").await;

    team.sh("sed -i '/tls/d' mesh/broker.conf");
    write_shared_broker(&team, "");
    start_brokers(&mut team).await;
    team.fails(&show, "could not connect").await;
}

#[tokio::test]
async fn status_reports_the_end_until_the_broker_has_reloaded() {
    let mut team = Team::empty(1);
    init_earlier(&team, "--broker", TEN_YEARS - 60 * DAY);
    team.copy_keys("other");
    start_brokers(&mut team).await;
    start_services(&mut team).await;

    let expires = format!("the certificate of the broker {} expires at", remote(&team));
    team.fails("status --fail-on services", &expires).await;
    team.ok("init --site other").await;
    team.fails("init --site other --broker new.example.net:1", "lacks broker-ca.key").await;
    team.ok("init").await;
    team.fails("status --fail-on any", &expires).await;

    team.programs["broker1"].signal(Signal::HUP);
    team.wait_for(Ready::Everything).await;
    let renewed = read(&team, "mesh/broker.crt");
    team.ok(&format!("init --broker {}", remote(&team))).await;
    assert_eq!(read(&team, "mesh/broker.crt"), renewed);
}

#[tokio::test]
async fn expired_ca_is_renewed_without_new_files_for_machines() {
    let mut team = Team::empty(1);
    init_earlier(&team, "--broker", TEN_YEARS + DAY);
    let invitation = team.ok("invite web1").await;

    // A new address is added to the certificate, and the command needs no broker.
    team.ok("init --broker new.example.net:1").await;
    team.ok(&format!("init --broker {}", remote(&team))).await;
    assert!(CertificateFacts::first(&read(&team, "mesh/broker.crt")).unwrap().has_name("new.example.net"));
    start_brokers(&mut team).await;
    start_services(&mut team).await;
    team.ok(&format!("join --dir web1 < {invitation}")).await;
}

#[tokio::test]
async fn own_certificates_get_no_ca() {
    let mut team = Team::empty(1);
    let has_ca = |team: &Team, site: &str| read(team, &format!("{site}/site.json")).contains("broker-ca");
    team.ok(&format!("init --site local --broker {}", team.servers())).await;
    team.ok(&format!("init --site named --broker tls://{}", remote(&team))).await;
    write_own_certificate(&team, "present");
    team.ok(&format!("init --site present --broker {}", remote(&team))).await;
    assert!(read(&team, "present/nats.conf").contains("broker.crt"));

    // A shared broker that has a certificate keeps it.
    team.ok("init").await;
    write_shared_broker(&team, "tls { cert_file: present/broker.crt, key_file: present/broker.key }");
    start_brokers(&mut team).await;
    team.run(&format!("init --server {}", remote(&team))).await;
    team.ok(&format!("init --server tls://{}", team.servers())).await;
    assert_eq!(["local", "named", "present", "mesh"].map(|site| has_ca(&team, site)), [false; 4]);

    team.sh("mv mesh shared");
    team.ok(&format!("init --broker {}", remote(&team))).await;
    team.sh("cp present/broker.crt present/broker.key mesh");
    team.fails("init", "was not issued by the mesh's CA").await;
    team.ok(&format!("init --broker tls://{}", team.servers())).await;
    start_brokers(&mut team).await;
    team.ok("init").await;
    assert_eq!(read(&team, "mesh/broker.crt"), read(&team, "present/broker.crt"));
}

#[tokio::test]
#[ignore = "long: builds the last release"]
async fn last_release_is_refused_and_keeps_its_own_mesh() {
    let mut team = Team::empty(1);
    let (old, new) = (last_release(), team.program.clone());
    team.ok(&format!("init --site fixed --server {}", remote(&team))).await;
    team.ok("machine add web1 --site fixed").await;
    team.ok(&format!("init --broker {}", remote(&team))).await;
    start_brokers(&mut team).await;
    let invitation = team.ok("invite web1").await;

    team.program.clone_from(&old);
    let node = format!(
        "node --node web1 --allow-root --state-dir web1 --socket web1.sock --server {}",
        team.servers()
    );
    let ran = team.run(&format!("{node} --creds fixed/accounts/provisioner.web1")).await;
    assert!(ran.code != Some(0) && ran.err.contains("credentials file"), "{}", ran.err);
    for line in ["serve", "vault", "init"] {
        let ran = team.run(line).await;
        assert!(ran.code != Some(0) && ran.err.contains("install the newer version"), "{line}: {}", ran.err);
    }
    team.fails(&format!("join --dir web1 --timeout 1s < {invitation}"), "invalid peer certificate").await;

    team.sh("mv mesh secure");
    team.ok(&format!("init --broker {}", remote(&team))).await;
    start_brokers(&mut team).await;
    team.program = new;
    team.ok(&format!("init --broker {}", remote(&team))).await;
    assert!(!team.at("mesh/broker.crt").exists());
    let status = Command::new(old).arg("status").arg("--site").arg(team.at("mesh")).output().unwrap();
    assert!(status.status.success(), "{status:?}");
}

#[tokio::test]
async fn stored_site_with_a_ca_opens() {
    let mut team = Team::empty(1);
    let sample = quartermaster_test_support::repository().join("tests/upgrades/stored/next/mesh-tls.tar.gz");
    team.sh(&format!("tar -xzf '{}' --no-same-owner; cp -a mesh before", sample.display()));
    assert!(team.ok("invite --choria").await.contains("plugin.mesh.ca"));

    team.ok(&format!("init --broker {}", remote(&team))).await;
    start_brokers(&mut team).await;
    team.start("serve", &format!("serve --site before --server {}", remote(&team)));
    team.logged("serve", "machines can join").await;
}

#[tokio::test]
async fn copied_keys_of_a_mesh_without_tls_get_no_ca() {
    let mut team = Team::empty(1);
    team.ok("init").await;
    write_shared_broker(&team, "");
    start_brokers(&mut team).await;
    team.ok(&format!("init --server {}", team.servers())).await;

    team.sh("rm mesh/site.json");
    team.ok(&format!("init --server {}", remote(&team))).await;
    assert!(!team.at("mesh/broker.crt").exists());
}
