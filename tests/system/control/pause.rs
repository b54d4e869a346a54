//! Tests pause, resume and drain with servers in progress: a pause starts nothing and leaves nothing half done, a resume
//! continues, and a drain finishes what was started.

use std::fs;
use std::time::Duration;

use quartermaster_emulator::emulate::Fleet;
use rustix::process::Signal;
use serde_json::json;

use super::site::{Instance, by, client, good, heard};
use crate::support::eventually;
use crate::support::site::{PATIENCE, Site};

const ONE: &str = "prov1.example.net";

fn helpers_started(site: &Site) -> usize {
    fs::read_to_string(site.path("started")).map_or(0, |text| text.lines().count())
}

fn noting_helper(site: &Site, more: &str) {
    site.helper_also(&format!("echo $identity >> {}\n{more}", site.path("started").display()));
}

/// Whether a discovery has started and not ended. The instance must log at debug level.
fn is_discovering(instance: &Instance) -> bool {
    let log = instance.log();
    let (_, since) = log.rsplit_once("started a discovery").expect("a discovery was started");
    !since.contains("Discovered ") && !since.contains("Could not discover")
}

/// Checks that every configured server was also restarted, and none was configured twice.
fn assert_none_half_done(fleet: &Fleet) {
    for (name, server) in fleet.report().servers {
        assert_eq!(server.record.configures, server.record.restarts, "{name}: {server:?}");
        assert!(server.record.configures <= 1, "{name}: {server:?}");
    }
}

#[tokio::test]
async fn a_pause_begins_nothing_leaves_nobody_half_done_and_a_resume_goes_on_at_once() {
    let site = Site::new();
    site.yaml("workers: 4\nin_flight: 8\ninterval: 1h\nloglevel: debug");
    noting_helper(&site, "sleep 0.2");
    let client = client(&site).await;
    let mut instance = Instance::start(&site, ONE, "");
    instance.answers(&client).await;
    let looks = |instance: &Instance| instance.log().matches("Discovered ").count();
    eventually("it has looked", || looks(&instance) >= 1).await;

    let fleet = site.servers("web", 60, |_| ()).await;
    eventually("helpers run", || helpers_started(&site) >= 8).await;
    let paused = good(&client, "quartermaster.pause", by("ann", "a test")).await;
    assert!(paused["run_state"]["says"].as_str().unwrap().starts_with("paused by ann since "));
    let idle = async || {
        let status = good(&client, "quartermaster.status", json!({})).await;
        assert_eq!(status["ready"]["role"], "paused");
        assert_eq!(status["run_state"]["paused"]["who"], "ann");
        status["fleet"]["provisioning"] == 0
    };
    while !idle().await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    eventually("the discoveries from before the pause have ended", || !is_discovering(&instance)).await;

    // Helpers that were running at the pause have ended with their cycles, and no new ones have started.
    let started = helpers_started(&site);
    let provisioned = fleet.stats().provisioned;
    assert!(started < 60 && provisioned < 60, "{started} {provisioned}");
    // A server restarts a moment after it has replied.
    fleet.wait_until(PATIENCE, |stats| stats.restarts == stats.configures).await.unwrap();
    assert_none_half_done(&fleet);
    let more = site.servers("late", 5, |_| ()).await;
    let queued = async || good(&client, "quartermaster.status", json!({})).await["fleet"]["waiting"].clone();
    while queued().await.as_u64().unwrap() < 5 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(helpers_started(&site), started, "a paused instance starts no helper");
    assert_eq!(more.stats().configures, 0);
    let looked = looks(&instance);

    good(&client, "quartermaster.resume", by("ann", "a test")).await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    more.wait_until_all_provisioned(PATIENCE).await.unwrap();
    // The interval is an hour, so this discovery was started by the resume.
    eventually("it looked again", || looks(&instance) > looked).await;
    assert_eq!(fleet.report().duplicate_configures, 0);
    assert_none_half_done(&fleet);
    assert!(instance.exited().is_none());
}

#[tokio::test]
async fn the_gauge_is_one_while_paused_and_leadership_is_another_matter() {
    let site = Site::new();
    let client = client(&site).await;
    let mut process = site.run();
    process.ready().await;
    heard(&client).await;
    let gauge = || process.metric("choria_provisioner_paused");
    assert_eq!(gauge(), 0);
    let paused = good(&client, "quartermaster.pause", by("ann", "a test")).await;
    assert_eq!((gauge(), &paused["run_state"]["leading"]), (1, &json!(true)));
    assert_eq!(process.get("/readyz").unwrap().0, 200, "who is paused on purpose is ready");
    good(&client, "quartermaster.resume", by("ann", "a test")).await;
    assert_eq!(gauge(), 0);
}

#[tokio::test]
async fn a_drain_finishes_what_is_in_flight_begins_nothing_and_leaves_with_zero() {
    let site = Site::new();
    site.yaml("workers: 4\nin_flight: 4\nhelper_timeout: 1m");
    let go = site.path("go");
    noting_helper(&site, &format!("while [ ! -e {} ]; do sleep 0.1; done", go.display()));
    let client = client(&site).await;
    let mut instance = Instance::start(&site, ONE, "");
    instance.answers(&client).await;
    let fleet = site.servers("web", 20, |_| ()).await;
    eventually("four helpers run", || helpers_started(&site) == 4).await;
    let in_flight =
        async || good(&client, "quartermaster.status", json!({})).await["fleet"]["provisioning"].clone();
    quartermaster_test_support::wait::eventually_equals(json!(4), in_flight).await;
    let answer = good(&client, "quartermaster.drain", by("ann", "a new version")).await;
    assert_eq!((&answer["run_state"]["draining"], &answer["in_flight"]), (&json!(true), &json!(4)));
    let status = good(&client, "quartermaster.status", json!({})).await;
    assert_eq!(status["ready"]["role"], "draining");
    fs::write(go, "").unwrap();
    assert_eq!(instance.ended().await, Some(0), "{}", instance.log());
    assert_eq!(helpers_started(&site), 4, "{}", instance.log());
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == 4).await.unwrap();
    assert_none_half_done(&fleet);
}

#[tokio::test]
async fn a_pause_survives_the_death_of_the_process_with_who_why_and_since_when() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, ONE, "");
    instance.answers(&client).await;
    let before = good(&client, "quartermaster.pause", by("ann", "a test")).await["run_state"].clone();
    instance.signal(Signal::KILL);
    assert_eq!(instance.ended().await, None);
    let looks = |instance: &Instance| instance.log().matches("Discovered ").count();
    let before_its_death = looks(&instance);
    instance.again();
    instance.answers(&client).await;
    let status = good(&client, "quartermaster.status", json!({})).await;
    assert_eq!((&status["run_state"], &status["ready"]["role"]), (&before, &json!("paused")));
    eventually("it looks during the pause", || looks(&instance) > before_its_death).await;
    let during_the_pause = looks(&instance);
    good(&client, "quartermaster.resume", by("ann", "a test")).await;
    eventually("it looks at once", || looks(&instance) > during_the_pause).await;
}
