//! Tests the control service with the official `nats` command line: discovery, statistics and requests.

use std::process::Stdio;

use quartermaster_test_support::require;

use super::site::{Instance, client};
use crate::support::site::Site;

#[tokio::test]
#[ignore = "long: builds the nats command line with Go"]
async fn nats_micro_and_nats_req_work() {
    let nats = &require::fetched("nats-cli");
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, "prov1.example.net", "");
    instance.answers(&client).await;
    let url = site.broker.url();
    let home = site.path("home");
    std::fs::create_dir_all(&home).unwrap();
    let run = async |arguments: &[&str]| {
        let mut command = tokio::process::Command::new(nats);
        command.args(["--server", &url]).args(arguments).env("HOME", &home).stdin(Stdio::null());
        let run = command.kill_on_drop(true).output().await.unwrap();
        let text =
            [run.stdout, run.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
        assert!(run.status.success(), "{arguments:?}: {text}");
        text
    };
    let listed = run(&["micro", "ls"]).await;
    assert!(listed.contains("quartermaster") && listed.contains(env!("CARGO_PKG_VERSION")), "{listed}");
    let info = run(&["micro", "info", "quartermaster"]).await;
    for words in ["site: emulated", "instance: prov1.example.net", "quartermaster.pause", "response_schema"] {
        assert!(info.contains(words), "{words}: {info}");
    }
    let asked = run(&["req", "quartermaster.pause", r#"{"who": "ann", "why": "a test"}"#]).await;
    assert!(asked.contains("paused by ann since "), "{asked}");
    let refused = run(&["req", "quartermaster.pause", "{}"]).await;
    assert!(refused.contains("Nats-Service-Error-Code: 400"), "{refused}");
    let stats = run(&["micro", "stats", "quartermaster"]).await;
    assert!(stats.contains("forget") && stats.contains("Errors"), "{stats}");
}
