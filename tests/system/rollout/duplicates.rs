//! Tests two machines with one name.

use quartermaster_lab::emulate::Fleet;
use serde_json::Value;

use super::running::{Running, WEB1};
use crate::support::eventually;
use crate::support::site::PATIENCE;

async fn with_clone(yaml: &str) -> (Running, Fleet) {
    let running = Running::start(1, yaml).await;
    let clone = running.site.servers("web", 1, |settings| settings.seed = 2).await;
    // A server that has just restarted may still answer in provisioning mode, so the clone is found by the next discovery.
    running.order(&["discover"]).await;
    (running, clone)
}

async fn waits(running: &mut Running) {
    eventually("the clone waits", || {
        let (_, host) = running.member.process().get(&format!("/api/v1/hosts/{WEB1}")).unwrap();
        serde_json::from_str::<Value>(&host).unwrap()["now"]["failure"]["cause"] == "duplicate"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn duplicate_waits_until_the_original_is_gone() {
    let (mut running, clone) = with_clone("duplicates: wait").await;
    waits(&mut running).await;
    let process = running.member.process();
    eventually("it is counted", || process.metric("quartermaster_duplicates_total") > 0).await;
    assert_eq!((process.metric("choria_provisioner_helper_time_count"), clone.stats().configures), (1, 0));
    assert!(running.fleet.cut_power(WEB1, None));
    clone.wait_until_all_provisioned(PATIENCE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reject_and_renewal_shut_the_duplicate_down() {
    for (command, configures) in [("reject", 1), ("reprovision", 2)] {
        let (mut running, clone) = with_clone("duplicates: wait").await;
        waits(&mut running).await;
        running.order(&[command, WEB1]).await;
        clone.wait_until(PATIENCE, |stats| stats.stopped == 1).await.unwrap();
        running
            .fleet
            .wait_until(PATIENCE, |stats| (stats.configures, stats.provisioned) == (configures, 1))
            .await
            .unwrap();
        eventually("the original is shown", || running.member.process().fleet("serving") == 1).await;
        assert_eq!(clone.stats().configures, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn shutdown_needs_no_command() {
    let (running, clone) = with_clone("duplicates: shutdown").await;
    clone.wait_until(PATIENCE, |stats| stats.stopped == 1).await.unwrap();
    assert_eq!((clone.stats().configures, running.fleet.stats().provisioned), (0, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn allowed_duplicate_is_reported() {
    let (mut running, clone) = with_clone("").await;
    clone.wait_until_all_provisioned(PATIENCE).await.unwrap();
    running.restart(false).await;
    running.warns("several running machines answer to one name, such as web1.example.net").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reject_ends_the_failure_before_the_next_retry() {
    let (mut running, clone) = with_clone("duplicates: wait\nretry: {first: 1h, cap: 1h}").await;
    waits(&mut running).await;
    eventually("it is counted", || running.member.process().fleet("serving") == 0).await;
    running.order(&["reject", WEB1]).await;
    eventually("the original is shown", || running.member.process().fleet("serving") == 1).await;
    assert_eq!((clone.stats().configures, running.fleet.stats().configures), (0, 1));
}
