//! Tests what the verdict says about servers, and how it is shown.

use std::path::Path;
use std::process::Command;

use quartermaster_actors::journal::{HistoryLimits, JournalHandle};
use quartermaster_emulator::emulate::FaultPlan;
use quartermaster_test_support::terminal::on_terminal;

use super::{everywhere, on_the_web, run, start};
use crate::control::site::BINARY;
use crate::fleet::canary::FLEET_LOGIN;
use crate::support::site::Site;
use crate::support::{BrokerOptions, eventually};

const RENEWAL: &str = "renewal: {enabled: true}";

fn write_rules(site: &Site, rule: &str) {
    std::fs::write(site.path("rules.new"), format!("rules: [{rule}]")).unwrap();
    std::fs::rename(site.path("rules.new"), site.path("rules.yaml")).unwrap();
}

pub(super) fn site_with_rules() -> Site {
    let site = Site::new();
    write_rules(&site, "{names: ['web*']}");
    site.yaml(&format!(
        "{FLEET_LOGIN}\n{RENEWAL}\nhelper: null\nrules: {}\nstate_dir: {}",
        site.path("rules.yaml").display(),
        site.path("state").display()
    ));
    site
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unmatched_server_is_not_good() {
    let site = site_with_rules();
    let process = start(&site).await;
    on_the_web(&process, r"^\? no server has been discovered yet$").await;

    let _fleet = site.servers("db", 1, |_| ()).await;
    everywhere(&site, &process, "^✗ 1 server is deferred, and no server is in service: db1.* no rule").await;

    for (options, code) in [
        ("", 0),
        (" --fail-on any", 1),
        (" --fail-on bad", 1),
        (" --fail-on outdated,deferred", 1),
        (" --fail-on outdated,failing", 0),
    ] {
        let ran = run(&site, &format!("status --json{options}")).await;
        assert_eq!(ran.code, Some(code), "{options}");
        assert_eq!(ran.code, Some(code));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn health_summary_follows_the_rules() {
    let site = site_with_rules();
    let process = start(&site).await;
    let _fleet = site.servers("web", 2, |_| ()).await;
    everywhere(&site, &process, "^✓ Healthy: 2 servers in service, all ready for renewal$").await;

    write_rules(&site, "{names: ['web*'], configuration: {loglevel: debug}}");
    on_the_web(&process, "^✓ 2 servers in service, all ready for renewal; 2 outdated$").await;
    assert_eq!(run(&site, "status --fail-on outdated").await.code, Some(1));

    write_rules(&site, "{defer: not in the inventory}");
    everywhere(&site, &process, "^✗ 2 servers cannot be renewed: provisioning would be deferred").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn facts_are_only_stored_in_the_snapshot() {
    let site = site_with_rules();
    site.yaml(&format!("state_dir: {}", site.path("state").display()));
    let mut process = start(&site).await;
    let facts = r#"{"rack": "row-seventeen", "db_password": "hunter2"}"#;
    let _fleet = site.servers("web", 1, |settings| settings.facts = facts.to_owned()).await;
    on_the_web(&process, "^✓ (Healthy: )?1 server in service").await;
    process.signal(rustix::process::Signal::TERM);
    process.wait(crate::support::site::PATIENCE).await;

    let stored = stored_text(&site.path("state"));
    assert!(stored.contains("web1.example.net") && !stored.contains("row-seventeen"));
    assert_eq!(rack_in_journal(&site.path("state")), "row-seventeen");

    let (_, report) = start(&site).await.get("/api/v1/hosts/web1.example.net").unwrap();
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    let shown = &report["details"]["facts"];
    assert_eq!([&shown["rack"], &shown["db_password"]], ["row-seventeen", "[redacted]"]);
}

/// Snapshots are encrypted, and everything else in the journal is not.
fn stored_text(state_dir: &Path) -> String {
    let files = std::fs::read_dir(state_dir).unwrap();
    let stored: Vec<u8> =
        files.filter_map(|file| std::fs::read(file.unwrap().path()).ok()).flatten().collect();
    String::from_utf8_lossy(&stored).into_owned()
}

/// Reads the fact as another program would, from the journal alone.
fn rack_in_journal(state_dir: &Path) -> String {
    let now_ms = quartermaster_common::clock::now().nanos() / 1_000_000;
    let (journal, _) = JournalHandle::open(state_dir, HistoryLimits::default(), now_ms).unwrap();
    journal.details(&"web1.example.net".parse().unwrap()).unwrap().facts["rack"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn journal_of_a_cluster_has_the_facts() {
    let site = Site::with(BrokerOptions::new().jetstream());
    write_rules(&site, "{names: ['web*']}");
    let [rules, state] = ["rules.yaml", "state"].map(|name| site.path(name).display().to_string());
    std::fs::write(site.path("facts.key"), "a secret that all instances have").unwrap();
    site.yaml(&format!(
        "{FLEET_LOGIN}\nhelper: null\nrules: {rules}\nstate_dir: {state}\ncluster: {{mode: shared}}\n\
         facts_key_file: {}",
        site.path("facts.key").display()
    ));
    let mut process = start(&site).await;
    let facts = r#"{"rack": "row-seventeen"}"#;
    let _fleet = site.servers("web", 1, |settings| settings.facts = facts.to_owned()).await;
    on_the_web(&process, "1 server in service").await;
    process.signal(rustix::process::Signal::TERM);
    process.wait(crate::support::site::PATIENCE).await;

    let stored = stored_text(&site.path("state"));
    assert!(stored.contains("web1.example.net") && !stored.contains("row-seventeen"));
    assert_eq!(rack_in_journal(&site.path("state")), "row-seventeen");

    // The record comes from the bucket now, and the journal takes its snapshot.
    let process = start(&site).await;
    on_the_web(&process, "1 server in service").await;
    let (_, report) = process.get("/api/v1/hosts/web1.example.net").unwrap();
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert_eq!(report["details"]["facts"]["rack"], "row-seventeen");
    assert!(!stored_text(&site.path("state")).contains("row-seventeen"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn changed_token_shows() {
    let site = Site::new();
    site.yaml(&format!("{FLEET_LOGIN}\n{RENEWAL}\nstate_dir: {}", site.path("state").display()));
    let mut process = start(&site).await;
    let _fleet = site.servers("web", 2, |_| ()).await;
    on_the_web(&process, "^✓ 2 servers in service; renewal readiness unknown for 2 servers$").await;

    process.signal(rustix::process::Signal::TERM);
    process.wait(crate::support::site::PATIENCE).await;
    site.yaml("token: another");
    on_the_web(&start(&site).await, "^✗ 2 servers cannot be renewed: .*token").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn broken_rule_is_shown_once() {
    let site = site_with_rules();
    site.yaml("retry: {first: 10m}");
    let process = start(&site).await;
    let _fleet = site.servers("web", 2, |_| ()).await;
    on_the_web(&process, "^✓ (Healthy: )?2 servers in service").await;
    let screen = |command: &str| {
        let program = format!("stty rows 24; exec \"$0\" {command} --server {}", site.broker.url());
        on_terminal(Command::new("sh").args(["-c", &program, BINARY]).env("NO_COLOR", "1"), 80)
    };

    write_rules(&site, "{configuration: {a: '${server.facts.missing}'}}");
    on_the_web(&process, "^✗ 2 servers cannot be renewed: the rules fail$").await;
    let _new = site.servers("new", 1, |_| ()).await;
    eventually("the new one fails", || process.fleet("retrying") == 1).await;
    run(&site, "retry new1.example.net --reason again").await;
    let unwrapped = |command| screen(command).split_whitespace().collect::<Vec<_>>().join(" ");
    eventually("it fails again", || unwrapped("host new1.example.net").contains("; 2 unsuccessful attempts"))
        .await;

    let status = screen("status");
    assert_eq!(status.matches("`server.facts.missing`").count(), 1, "{status}");
    assert!(screen("hosts").contains("`server.facts.missing`"));
    let history = screen("host new1.example.net");
    assert!(history.contains("\nattempt 2 (") && history.matches("\nattempt 1 (").count() == 1, "{history}");
    assert!(history.contains("the rules failed: rule 1") && !history.contains("helper failed"), "{history}");
    let log = process.log();
    assert!(log.contains("The rules failed: rule 1") && !log.contains("helper failed"), "{log}");
}

#[tokio::test]
async fn no_answer_is_a_bad_health_summary() {
    let ran = run(&Site::new(), "status --json").await;

    assert_eq!(ran.code, Some(1));
    assert_eq!(ran.json()["verdict"]["is_good"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn screen_fits_80_by_24() {
    let site = Site::new();
    site.yaml("retry: {first: 10m}");
    site.helper_also("echo no record in the asset database >&2; exit 3");
    let process = start(&site).await;
    let faults =
        "wrong_token=@web1.example.net,jwt_expired=@web2.example.net,signature_wrong=@web3.example.net";
    let _fleet = site.servers("web", 5, |settings| settings.faults = FaultPlan::parse(faults).unwrap()).await;
    eventually("all fail", || process.fleet("retrying") == 5).await;
    run(&site, &format!("pause --reason {}", "x".repeat(900))).await;

    let program = format!("stty rows 24; exec \"$0\" status --server {}", site.broker.url());
    let status = on_terminal(Command::new("sh").args(["-c", &program, BINARY]).env("NO_COLOR", "1"), 80);
    for screen in [status, first_screen_of_watch(&site).await] {
        let rows: usize = screen.lines().map(|line| line.chars().count().div_ceil(80).max(1)).sum();
        assert!(rows < 24, "{screen}");
        assert!(screen.starts_with("✗ provisioning is paused") && screen.contains(" more: "), "{screen}");
    }
}

async fn first_screen_of_watch(site: &Site) -> String {
    let shown = site.path("screen");
    let line = format!("stty cols 80 rows 24; exec \"$PROGRAM\" watch --server {}", site.broker.url());

    let mut script = tokio::process::Command::new("script");
    script.args(["-qc", &line, "/dev/null"]).envs([
        ("PROGRAM", BINARY),
        ("NO_COLOR", "1"),
        ("SHELL", "/bin/sh"),
    ]);
    script.stdin(std::process::Stdio::null()).stdout(std::fs::File::create(&shown).unwrap());
    let _watch = script.kill_on_drop(true).spawn().unwrap();

    eventually("a screen is complete", || {
        let text = std::fs::read_to_string(&shown).ok()?;
        let (screen, _) = text.split_once("Press Ctrl-C to exit")?;
        Some(screen.rsplit_once("\x1b[J")?.1.to_owned())
    })
    .await
}
