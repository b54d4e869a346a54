//! Runs the README's own commands against the Choria broker and real servers.
use std::fs;
use std::path::Path;
use std::process::Command;

use quartermaster_testkit::require;

use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;

const SERVERS: [&str; 2] = ["web1.example.net", "db1.example.net"];
const STRANGER: &str = "web1.example.org";

/// `quartermaster` with the files in the current directory, and a `systemctl` that only notes what it was asked.
const PRELUDE: &str = r#"
quartermaster() { "$PROGRAM" "$@" --config provisioner.yaml --choria-config choria.cfg; }
systemctl() { echo "$*" > systemctl.log; }
"#;

fn repository(file: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap()
}

/// Puts the package's two files into the network's directory, which stands for /etc/quartermaster.
fn install(network: &Network) {
    let yaml = repository("packaging/provisioner.yaml")
        .replace("127.0.0.1:8322", &format!("127.0.0.1:{}", network.monitor_port()))
        .replace("/var/log/quartermaster/quartermaster.log", "stdout");
    fs::write(network.file("provisioner.yaml"), yaml).unwrap();
    fs::write(network.file("choria.cfg"), repository("packaging/choria.cfg")).unwrap();
}

/// The commands, with the replacements that the README asks for.
fn commands(network: &Network) -> String {
    let readme = repository("README.md");
    let (_, section) = readme.split_once("## Start with your own helper").unwrap();
    let (commands, _) = section.split_once("```sh\n").unwrap().1.split_once("```").unwrap();
    commands
        .replace("/etc/quartermaster", network.path().to_str().unwrap())
        .replace("broker.example.net:4222", &format!("localhost:{}", network.port()))
        .replace("ISSUER_PUBLIC_KEY", &fs::read_to_string(network.file("issuer.public")).unwrap())
        .replace("PROVISIONING_TOKEN", "s3cret")
        .replace("BROKER_PASSWORD", "provSecret")
}

#[test]
fn readme_helper_brings_servers_into_service() {
    let lab = lab();
    require::programs(&["python3"]);
    let mut network = Network::prepare(lab, Kind::Issuer, &[SERVERS[0], SERVERS[1], STRANGER]);
    install(&network);
    let run = Command::new("sh")
        .args(["-ec", &format!("{PRELUDE}{}", commands(&network))])
        .env("PROGRAM", env!("CARGO_BIN_EXE_quartermaster"))
        .current_dir(network.path())
        .output()
        .unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&[run.stdout, run.stderr].concat()));
    assert_eq!(fs::read_to_string(network.file("systemctl.log")).unwrap(), "enable --now quartermaster\n");

    for server in SERVERS.into_iter().chain([STRANGER]) {
        network.start_server(server);
    }
    let mut provisioner = Provisioner::start(&network);
    for server in SERVERS {
        // The broker only accepts this event from a server with a valid token.
        network.tap().startup(server, "server", 1);
        assert!(network.process(server).ended().is_none(), "{server} ended");
    }
    provisioner.says(&[STRANGER, "this name is not in our domain"]);
    assert!(network.tap().requests(STRANGER, "configure").is_empty());
    provisioner.stop();
}
