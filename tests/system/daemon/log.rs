//! Tests the log of a running provisioner: all lines about a cycle contain its host and attempt, and log rotation of any kind
//! loses no lines.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quartermaster_emulator::emulate::{FaultPlan, Fleet, PrepareSettings};
use quartermaster_test_support::require;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::site::Site;
use crate::support::{BrokerOptions, Daemon, append, eventually, replace};

/// The log file, in the site's folder.
const LOG: &str = "q.log";

/// A site that retries failed servers every second.
fn retrying_site() -> Site {
    let site = Site::prepared(BrokerOptions::new().start(), PrepareSettings::default());
    site.yaml("listen: 127.0.0.1:0");
    append(&site.files.config, "retry:\n  first: 1s\n  cap: 1s\n");
    site
}

async fn faulty_servers(site: &Site, count: usize, faults: &str) -> Fleet {
    site.servers("node", count, |settings| {
        settings.restart_delay = Some(Duration::from_millis(50));
        settings.faults = FaultPlan::parse(faults).unwrap();
    })
    .await
}

/// Log lines about a host before or after its cycle, which have no attempt.
const BETWEEN_ATTEMPTS: [&str; 4] = ["Adding ", "Forgetting ", "Confirmed ", "was not seen as a server "];

#[actix::test]
async fn attempt_lines_have_host_and_attempt() {
    let site = retrying_site();
    replace(&site.files.helper, "printf", "echo a word >&2\nprintf");
    let mut daemon = Daemon::start(&site.files);
    daemon.listens().await;
    // One server replies wrongly and needs a second attempt.
    let fleet = faulty_servers(&site, 6, "jwt_alg_none=@node3.example.net").await;
    let line_of = |daemon: &Daemon, words: &str| {
        daemon.lines().into_iter().find(|line| line["msg"].as_str().unwrap().contains(words))
    };
    for words in ["Provisioned node1.example.net", "Could not provision node3.example.net"] {
        eventually(words, || line_of(&daemon, words).is_some()).await;
    }
    eventually("the second attempt", || {
        let again = daemon.lines().into_iter().filter(|line| line["msg"] == "Provisioning node3.example.net");
        again.filter_map(|line| line["attempt"].as_u64()).max() >= Some(2)
    })
    .await;
    // The stop would wait for cycles whose servers are gone.
    eventually("the others are provisioned", || fleet.stats().provisioned == 5).await;
    daemon.signal(Signal::TERM);
    assert_eq!(daemon.ended().await.code(), Some(0));
    let lines = daemon.lines();
    let of_hosts: Vec<&Value> = lines
        .iter()
        .filter(|line| line.get("host").is_some())
        .filter(|line| !BETWEEN_ATTEMPTS.iter().any(|words| line["msg"].as_str().unwrap().starts_with(words)))
        .collect();
    for line in &of_hosts {
        assert!(line["attempt"].as_u64() >= Some(1), "without an attempt: {line}");
        assert!(line["host"].as_str().unwrap().ends_with(".example.net"), "{line}");
    }
    let said = |words: &str, step: Option<&str>| {
        let found = of_hosts.iter().find(|line| line["msg"].as_str().unwrap().contains(words));
        let found = found.unwrap_or_else(|| panic!("nobody said {words:?}"));
        assert_eq!(found.get("step").and_then(Value::as_str), step, "{found}");
    };
    said("Called choria_provision#jwt on", Some("jwt"));
    said("Called choria_provision#configure on", Some("configure"));
    said("Helper output: a word", Some("helper"));
    said("The helper answered", Some("helper"));
    said("Provisioned node1.example.net", None);
    said("Could not provision node3.example.net", None);
}

/// A provisioner that continuously writes log lines.
async fn logging(site: &Site) -> (Daemon, Fleet) {
    site.yaml(&format!("logfile: {}", site.path(LOG).display()));
    let daemon = Daemon::start_with(&site.files, &["--debug"], &[]);
    eventually("it logs", || std::fs::read_to_string(site.path(LOG)).is_ok_and(|log| log.contains("is up")))
        .await;
    // Fails once a second, so there is always something to log.
    let fleet = faulty_servers(site, 3, "jwt_alg_none=1").await;
    eventually("servers fail", || read(&site.path(LOG)).contains("Could not provision")).await;
    (daemon, fleet)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Checks that the file contains only complete lines, each a JSON object.
fn assert_whole(path: &Path) {
    for line in read(path).lines() {
        assert!(serde_json::from_str::<Value>(line).is_ok(), "{}: {line:?}", path.display());
    }
}

async fn ends_well(mut daemon: Daemon, fleet: Fleet) {
    daemon.assert_alive();
    fleet.stop().await;
    daemon.signal(Signal::TERM);
    assert_eq!(daemon.ended().await.code(), Some(0));
}

#[actix::test]
async fn sighup_reopens_moved_log() {
    let site = retrying_site();
    let (daemon, fleet) = logging(&site).await;
    let moved = site.path("q.log.1");
    std::fs::rename(site.path(LOG), &moved).unwrap();
    daemon.signal(Signal::HUP);
    eventually("it says so in the new file", || read(&site.path(LOG)).contains("Reopened the log file"))
        .await;
    let length = read(&moved).len();
    eventually("work goes on in the new file", || read(&site.path(LOG)).contains("Could not provision"))
        .await;
    assert_eq!(read(&moved).len(), length, "and no longer in the old one");
    ends_well(daemon, fleet).await;
    assert_whole(&moved);
    assert_whole(&site.path(LOG));
}

#[actix::test]
async fn moved_log_reopens_without_signal() {
    let site = retrying_site();
    let (daemon, fleet) = logging(&site).await;
    let moved = site.path("q.log.1");
    std::fs::rename(site.path(LOG), &moved).unwrap();
    eventually("work goes on in a new file", || read(&site.path(LOG)).contains("Could not provision")).await;
    ends_well(daemon, fleet).await;
    assert!(read(&site.path(LOG)).contains("stopped"));
    assert_whole(&moved);
    assert_whole(&site.path(LOG));
}

/// Runs Debian's logrotate with this rotation method.
fn logrotate(site: &Site, way: &str) {
    let program = require::debian_tool("logrotate", "logrotate", &["libpopt0"]);
    let rules = site.path("rules");
    // Without `su`, logrotate refuses a directory that everybody may write to. The owner is the current user.
    let owner = Command::new("sh").args(["-c", "echo $(id -un) $(id -gn)"]).output().unwrap();
    let owner = String::from_utf8(owner.stdout).unwrap();
    let text = format!("{} {{\n  su {owner}\n  rotate 3\n  {way}\n}}\n", site.path(LOG).display());
    std::fs::write(&rules, text).unwrap();
    let rotated = Command::new(program)
        .arg("--force")
        .arg("--state")
        .arg(site.path("rotate.state"))
        .arg(&rules)
        .output()
        .unwrap();
    assert!(rotated.status.success(), "{}", String::from_utf8_lossy(&rotated.stderr));
}

#[actix::test]
async fn log_survives_logrotate_copytruncate() {
    let site = retrying_site();
    let (daemon, fleet) = logging(&site).await;
    let () = logrotate(&site, "copytruncate");
    let copy = site.path("q.log.1");
    assert!(read(&copy).contains("is up"));
    eventually("work goes on in the emptied file", || read(&site.path(LOG)).contains("Could not provision"))
        .await;
    assert!(!read(&site.path(LOG)).contains('\0'), "from its begin, without a hole");
    ends_well(daemon, fleet).await;
    assert_whole(&site.path(LOG));
}

#[actix::test]
async fn log_survives_logrotate_create() {
    let site = retrying_site();
    let (daemon, fleet) = logging(&site).await;
    let () = logrotate(&site, "create 0640");
    eventually("work goes on in the new file", || read(&site.path(LOG)).contains("Could not provision"))
        .await;
    ends_well(daemon, fleet).await;
    assert!(read(&site.path("q.log.1")).contains("is up"));
    assert_whole(&site.path(LOG));
}
