//! Follows docs/production.md and docs/backup.md under systemd, with the package and a real Choria broker and
//! server. Also compares the ports and alerts that the guide names with the real ones.

use std::collections::BTreeSet;
use std::fs;

use quartermaster_test_support::manual::assert_shown;
use quartermaster_test_support::{repository, require};
use regex::Regex;

use super::machine::Machine;
use super::shipped::{BINARY, package, run, text_of};
use crate::support::free_port;

const GUIDE: &str = include_str!("../../../docs/production.md");
const BACKUP_GUIDE: &str = include_str!("../../../docs/backup.md");
const ALERTS: &str = include_str!("../../../monitoring/alerts.yaml");

/// The functions of `production.sh`.
const STEPS: [&str; 8] = [
    "start_services",
    "add_server",
    "set_up_alerts",
    "back_up",
    "renew_logins",
    "rotate_signer",
    "back_up_keys",
    "restore",
];

/// Brings the guide and Choria onto a machine, and returns a function that runs a step of `production.sh` there.
fn guide_on(machine: &Machine, ports: &str) -> impl Fn(&str) {
    let choria = machine.bring(require::fetched("choria"));
    let script = machine.bring(repository().join("tests/system/packaging/production.sh"));
    machine.must(&format!("mkdir -p /srv && ln -s {} /srv/docs", machine.bring(repository().join("docs"))));

    move |step| drop(machine.must(&format!("CHORIA={choria} {ports} bash {script} {step}")))
}

/// Moves the broker and the instance to an empty machine, while `old` remains the server web1. Returns the blocks
/// that were run there.
fn restore_onto_empty_machine(old: &Machine, ports: &str) -> String {
    let host_key = old.must("ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub | cut -d ' ' -f 2");
    let token = old.must("cat /etc/choria/server.jwt");
    old.must("systemctl stop quartermaster choria-broker");

    let new = Machine::boot();
    let follow = guide_on(&new, ports);
    for file in ["keys.tar.gz", "state.tar.gz", "removed.txt"] {
        new.bring_from(old, &format!("/srv/site/{file}"));
    }

    // The service's account has another number on the new machine.
    let id = old.must("id -u quartermaster");
    new.must(&format!("echo 'u other {}' | systemd-sysusers -", id.trim()));
    new.install();
    assert_ne!(new.must("id -u quartermaster"), id);

    follow("prepare_replacement");
    follow("restore");
    let host = new.must("quartermaster host web1.example.net");
    assert!(host.contains(&format!("is bound to the host key {}", host_key.trim())), "{host}");

    follow("finish_replacement");
    assert_ne!(old.must("cat /etc/choria/server.jwt"), token);
    new.must("cat /srv/followed")
}

#[test]
fn guide_works_as_printed_slow() {
    require::programs(&["/usr/bin/ssh-keygen", "/usr/bin/openssl", "/usr/bin/curl"]);
    let machine = Machine::boot();
    let ports = format!("BROKER={} WEB={}", free_port(), free_port());
    let follow = guide_on(&machine, &ports);

    let welcome = machine.must(&format!("dpkg --install --force-depends {}", machine.bring(package())));
    assert!(
        welcome.contains("quartermaster init --service") && welcome.contains("production.md"),
        "{welcome}"
    );

    for step in STEPS {
        follow(step);
    }

    for words in ["check --connect &&", "quartermaster host web1", "--fail-on", "init --renew"] {
        let printed = machine.must(&format!("cat '/srv/printed/{words}'"));
        assert_shown("production", words, &printed);
    }

    let followed = restore_onto_empty_machine(&machine, &ports) + &machine.must("cat /srv/followed");
    let followed: BTreeSet<_> = followed.lines().collect();

    // `tests/choria/backup.rs` restores a cluster.
    let (single_instance, _) = BACKUP_GUIDE.split_once("### Restore a cluster").unwrap();
    assert_eq!(
        followed.len(),
        [GUIDE, single_instance].concat().matches("```sh\n").count(),
        "a block of the guide was not run"
    );

    let farewell = machine.must("dpkg --purge quartermaster && test -s /etc/quartermaster/signer.seed");
    assert!(farewell.contains("the signer's key"), "{farewell}");
}

#[test]
fn ports_and_units_are_those_of_init() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap();
    let brokers = "a.example.net,b.example.net,c.example.net";
    let arguments = ["init", "--service", "--dir", path, "--broker", brokers, "--names", "*.example.net"];
    let next_steps = text_of(&run(BINARY, &arguments));

    let port = Regex::new(r#"(?:_port = |listen: "127\.0\.0\.1:)(\d+)"#).unwrap();
    let mut expected = Vec::new();
    for (file, unit) in [
        ("broker/a.example.net/broker.conf", "choria-broker"),
        ("provisioner/provisioner.yaml", "quartermaster"),
    ] {
        let is_enabled = |line: &str| line.contains("systemctl enable") && line.contains(unit);
        assert!(next_steps.lines().any(is_enabled), "{unit}: {next_steps}");

        let text = fs::read_to_string(folder.path().join(file)).unwrap();
        expected.extend(port.captures_iter(&text).map(|found| format!("| {} | `{unit}`", &found[1])));
    }

    let row = Regex::new(r"(?m)^\| \d+ \| `[a-z-]+`").unwrap();
    let listed: Vec<_> = row.find_iter(GUIDE).map(|found| found.as_str()).collect();
    assert_eq!(listed, expected);
}

#[test]
fn named_alerts_exist() {
    let alert = Regex::new(r"`(Quartermaster[A-Z]\w+)`").unwrap();
    assert!(alert.is_match(GUIDE));

    for paragraph in GUIDE.split("\n\n") {
        for found in alert.captures_iter(paragraph) {
            let name = &found[1];
            let rule = ALERTS.split("- alert: ").find(|rule| rule.lines().next() == Some(name)).expect(name);
            assert_eq!(rule.contains("severity: critical"), paragraph.contains("`critical`"), "{name}");
        }
    }

    let (_, scrape) = GUIDE.split_once("job_name: ").unwrap();
    let job = scrape.lines().next().unwrap();
    assert!(ALERTS.contains(&format!("up{{job=\"{job}\"}}")), "{job}");
}
