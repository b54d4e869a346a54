//! Tests that an operator's pause lasts until it is ended, even if the process is killed. Servers in progress finish their cycles
//! and are never left between configure and restart.

use std::future::ready;

use bytes::Bytes;
use futures::StreamExt as _;
use quartermaster_emulator::emulate::{FaultPlan, Fleet};
use rustix::process::Signal;
use serde_json::json;

use crate::support::eventually;
use crate::support::site::{PATIENCE, Process, Site};

const STARTUP: &str = "choria.lifecycle.event.startup.provision_mode_server";

async fn told(site: &Site, what: &str) {
    let client = async_nats::connect(site.broker.url()).await.unwrap();
    let change = Bytes::from(json!({"who": "ann", "why": "switch"}).to_string());
    let answer = client.request(format!("quartermaster.{what}"), change).await.unwrap();
    assert!(
        answer.headers.as_ref().is_none_or(|headers| headers.get("Nats-Service-Error-Code").is_none()),
        "{answer:?}"
    );
}

fn gauge(process: &Process) -> u64 {
    process.metric("choria_provisioner_paused")
}

/// Starts three servers, and waits until the instance has received their startup events.
async fn newcomers(site: &Site, process: &Process) -> Fleet {
    let client = async_nats::connect(site.broker.url()).await.unwrap();
    let events = client.subscribe(STARTUP).await.unwrap();
    // After this round trip, the broker knows the subscription.
    client.request("nobody", Bytes::new()).await.unwrap_err();
    let late = site.servers("late", 3, |_| {}).await;
    let events = events.filter(|event| ready(String::from_utf8_lossy(&event.payload).contains("\"late")));
    assert_eq!(tokio::time::timeout(PATIENCE, events.take(3).count()).await, Ok(3));
    // Events are handled in order, and an invalid one is counted even during a pause.
    client.publish(STARTUP, "invalid".into()).await.unwrap();
    eventually("the events have arrived", || process.metric("quartermaster_rejected_events_total") == 1)
        .await;
    late
}

#[tokio::test]
async fn a_pause_outlives_a_kill_and_so_does_its_end() {
    let site = Site::new();
    site.yaml(&format!("state_dir: {}", site.path("state").display()));
    let mut process = site.run();
    process.ready().await;
    let fleet = site
        .servers("web", 10, |settings| settings.faults = FaultPlan::parse("late:700ms=all").unwrap())
        .await;
    eventually("ten are in flight", || process.fleet("provisioning") == 10).await;
    told(&site, "pause").await;
    process.signal(Signal::KILL);
    process.wait(PATIENCE).await;

    let mut process = site.run();
    process.ready().await;
    let state = process.status()["run_state"].clone();
    assert_eq!((&state["paused"]["who"], &state["paused"]["why"]), (&json!("ann"), &json!("switch")));
    assert_eq!(gauge(&process), 1);
    // Servers are only briefly between configure and restart, and no new cycles start.
    let halfway = || {
        let servers = fleet.report().servers;
        servers.values().filter(|server| server.record.configures > 0 && server.record.restarts == 0).count()
    };
    eventually("nobody is left halfway", || halfway() == 0 && process.fleet("provisioning") == 0).await;
    let done = fleet.stats().provisioned;
    let late = newcomers(&site, &process).await;
    let waiting = || process.get("/api/v1/hosts?text=late&state=waiting").unwrap().1;
    eventually("the newcomers are listed", || waiting().contains(r#""total":3"#)).await;
    assert_eq!((late.stats().configures, fleet.stats().provisioned), (0, done));

    told(&site, "resume").await;
    late.wait_until(PATIENCE, |stats| stats.provisioned == 3).await.unwrap();
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == 10).await.unwrap();
    process.signal(Signal::KILL);
    process.wait(PATIENCE).await;
    let mut process = site.run();
    process.ready().await;
    assert_eq!((process.status()["run_state"]["paused"].clone(), gauge(&process)), (json!(null), 0));
}
