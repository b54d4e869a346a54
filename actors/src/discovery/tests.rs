//! Tests the schedule of discovery broadcasts, and the parsing of lifecycle events.

use std::time::{Duration, Instant};

use super::plan::{DiscoveryInput, DiscoveryPlan, Effect};
use super::{SeenHost, read_event};

const INTERVAL: Duration = Duration::from_mins(1);

fn plan() -> (DiscoveryPlan, Instant) {
    let now = Instant::now();
    (DiscoveryPlan::new(INTERVAL, now), now)
}

#[test]
fn discovery_runs_at_once_and_then_at_each_interval() {
    let (mut plan, now) = plan();
    assert_eq!(plan.handle(DiscoveryInput::Due, false, now), Effect::Start("interval"));
    assert_eq!(plan.handle(DiscoveryInput::Ended { ok: true }, false, now), Effect::Nothing);
    assert_eq!(plan.due(), now + INTERVAL);
    assert_eq!(plan.handle(DiscoveryInput::Due, false, now + INTERVAL / 2), Effect::Nothing);
    assert_eq!(plan.handle(DiscoveryInput::Due, false, now + INTERVAL), Effect::Start("interval"));
}

#[test]
fn requests_during_a_discovery_cause_one_more() {
    let (mut plan, now) = plan();
    plan.handle(DiscoveryInput::Due, false, now);
    for _ in 0..100 {
        assert_eq!(plan.handle(DiscoveryInput::Requested("asked"), false, now), Effect::Nothing);
    }
    assert_eq!(plan.handle(DiscoveryInput::Ended { ok: true }, false, now), Effect::Start("asked"));
    assert_eq!(plan.handle(DiscoveryInput::Ended { ok: true }, false, now), Effect::Nothing);
}

#[test]
fn a_pause_skips_discoveries_until_the_instance_resumes() {
    let (mut plan, now) = plan();
    assert_eq!(plan.handle(DiscoveryInput::Due, true, now), Effect::ReportPaused);
    assert_eq!(plan.handle(DiscoveryInput::Requested("resumed"), false, now), Effect::Start("resumed"));
}

#[test]
fn a_failed_discovery_is_retried_sooner() {
    let (mut plan, mut now) = plan();
    let mut waits = Vec::new();
    for _ in 0..8 {
        assert_eq!(plan.handle(DiscoveryInput::Due, false, now), Effect::Start("interval"));
        plan.handle(DiscoveryInput::Ended { ok: false }, false, now);
        waits.push((plan.due() - now).as_secs());
        now = plan.due();
    }
    assert_eq!(waits, [2, 4, 8, 16, 32, 60, 60, 60]);
}

fn inner(component: &str, identity: &str) -> String {
    format!(
        r#"{{"protocol":"io.choria.lifecycle.v1.startup","id":"87d5bb6a-b086-4c76-a58e-052c5c8b2d19","identity":"{identity}","component":"{component}","timestamp":1795976737,"version":"0.29.4"}}"#
    )
}

fn check(bytes: &str, expected: &str) {
    let got =
        match read_event(bytes.as_bytes(), "provision_mode_server").map(|read| read.map(|(seen, _)| seen)) {
            Ok(Some(SeenHost::Started(identity, _, stamp))) => format!("wants {identity} {stamp}"),
            Ok(Some(SeenHost::Serves(identity))) => format!("serves {identity}"),
            Ok(Some(seen)) => format!("{seen:?}"),
            Ok(None) => "other".to_owned(),
            Err(error) => format!("refused: {error}"),
        };
    assert_eq!(got, expected);
}

#[test]
fn startup_events_of_hosts_in_provisioning_mode_are_read() {
    check(&inner("provision_mode_server", "web1.example.net"), "wants web1.example.net 1795976737");
}

#[test]
fn events_of_ordinary_servers_are_read() {
    check(&inner("server", "web1.example.net"), "serves web1.example.net");
}

#[test]
fn events_of_other_components_are_ignored() {
    check(&inner("provisioner", "p.example.net"), "other");
}

#[test]
fn invalid_events_are_rejected() {
    check("not json", "refused: could not read a lifecycle event");
}

#[test]
fn unsafe_identities_are_rejected() {
    for bad in ["a\\nb", "a b", "a.*", ">", "", "a..b", "a\\u0000"] {
        check(&inner("provision_mode_server", bad), "refused: a lifecycle event has an invalid identity");
    }
}
