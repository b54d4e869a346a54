//! Follows docs/production.md under systemd, with the package and a real Choria broker and server. Also
//! compares the ports and alerts that it names with the real ones.

use std::fs;

use quartermaster_testkit::internal::assert_shown;
use quartermaster_testkit::{repository, require};
use regex::Regex;

use super::machine::Machine;
use super::shipped::{BINARY, package, run, text_of};
use crate::support::free_port;

const GUIDE: &str = include_str!("../../../docs/production.md");
const ALERTS: &str = include_str!("../../../monitoring/alerts.yaml");

/// The functions of `production.sh`.
const STEPS: [&str; 7] =
    ["start_services", "add_server", "set_up_alerts", "back_up", "renew_logins", "rotate_signer", "restore"];

#[test]
fn guide_works_as_printed_slow() {
    require::programs(&["/usr/bin/ssh-keygen", "/usr/bin/openssl", "/usr/bin/curl"]);
    let machine = Machine::boot();
    let choria = machine.bring(require::fetched("choria"));
    let script = machine.bring(repository().join("tests/system/packaging/production.sh"));
    machine.must(&format!("mkdir -p /srv && ln -s {} /srv/docs", machine.bring(repository().join("docs"))));

    let welcome = machine.must(&format!("dpkg --install --force-depends {}", machine.bring(package())));
    assert!(
        welcome.contains("quartermaster init --service") && welcome.contains("production.md"),
        "{welcome}"
    );

    let settings = format!("CHORIA={choria} BROKER={} WEB={}", free_port(), free_port());
    for step in STEPS {
        machine.must(&format!("{settings} bash {script} {step}"));
    }

    for words in ["check --connect &&", "quartermaster host web1", "--fail-on", "init --renew"] {
        let printed = machine.must(&format!("cat '/srv/printed/{words}'"));
        assert_shown("production", words, &printed);
    }

    // `tests/choria/backup.rs` restores a cluster.
    let (single_instance, _) = GUIDE.split_once("### Restore a cluster").unwrap();
    let followed = machine.must("cat /srv/followed").matches("production").count();
    assert_eq!(followed, single_instance.matches("```sh\n").count(), "a block of the guide was not run");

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
