//! Staged provisioning limits the unconfirmed servers, also when instances die or JetStream is missing.

use std::time::Duration;

use async_nats::Message;
use quartermaster_emulator::emulate::{FaultPlan, ServerPhase};
use quartermaster_proto::choria::envelope::open_request;
use quartermaster_proto::choria::rpc;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::client::{CREDENTIALS, Client, TAKE_SLOT};
use super::fleet::Fleet;
use super::site::{Site, log};
use super::wait::{LATER, SOON, until};
use crate::model::launch::simulate;
use crate::stage::{Fault, Stage as _, identity};

/// The messages that instances send for a server, in their order: subject, and action if there is one.
const STEPS: [(&str, Option<&str>); 9] = [
    ("provisioning.node.>", Some("jwt")),
    ("provisioning.node.>", Some("gen25519")),
    ("provisioning.node.>", Some("inventory")),
    (TAKE_SLOT, None),
    (CREDENTIALS, None),
    ("provisioning.node.>", Some("configure")),
    ("provisioning.node.>", Some("restart")),
    ("mcollective.node.>", None),
    ("$JS.API.STREAM.MSG.DELETE.GOVERNOR_quartermaster", None),
];

fn action_of(message: &Message) -> Option<String> {
    let request = open_request(&message.payload).ok()?.request;
    Some(rpc::decode_request(&request.payload).ok()?.action)
}

/// Starts two servers for each step, and restarts the instance that takes the step. Then starts the rest.
async fn kill_at_every_step(site: &mut Site, fleet: &Fleet) {
    let client = site.client();
    let mut names = fleet.names.iter();

    for (subject, action) in STEPS {
        let mut messages = client.tap(subject);
        names.by_ref().take(2).for_each(|name| fleet.power_on(name));
        let sender = loop {
            let message = messages.receive().await;
            if action_of(&message).as_deref() == action {
                break open_request(&message.payload).ok().map(|open| open.request.sender);
            }
        };

        // Requests to JetStream don't name their sender, so both are killed.
        for instance in 0..2 {
            if sender.as_ref().is_none_or(|sender| *sender == identity(instance)) {
                site.kill(instance);
                site.launch(instance);
            }
        }
        site.becomes(0, "sharing").await;
        site.becomes(1, "sharing").await;
    }

    names.for_each(|name| fleet.power_on(name));
}

/// The most slots in use and the most unconfirmed servers, until all serve.
async fn peaks(client: &Client, fleet: &Fleet) -> (u64, usize) {
    let (mut slots, mut unconfirmed) = (0, 0);
    while fleet.serving() < fleet.names.len() {
        slots = slots.max(client.slots_in_use().await.unwrap_or(0));

        // Only the servers can tell whether one was configured without a slot.
        let configured = fleet.records().filter(|record| record.configures > 0).count();
        unconfirmed = unconfirmed.max(configured - fleet.serving());
        sleep(Duration::from_millis(50)).await;
    }
    (slots, unconfirmed)
}

#[test]
fn limit_holds_with_a_kill_at_every_step() {
    simulate(async {
        let settings = json!({"in_flight": 16, "staging": {"canary": 10, "max_unconfirmed": 10}});
        let mut site = Site::shared(settings).with_journals();
        site.share(2).await;
        let client = site.client();
        let fleet = site
            .servers_with("web", 40, |settings| {
                settings.powered_off = true;
                // The kill precedes the reply, and servers stay unconfirmed long enough to reach the limit.
                settings.reply_delay = Duration::from_millis(50);
                settings.restart_delay = Some(Duration::from_secs(3));
            })
            .await;

        let run = futures::future::join(kill_at_every_step(&mut site, &fleet), peaks(&client, &fleet));
        let ((), (slots, unconfirmed)) = timeout(LATER, run).await.expect("not all servers serve");

        assert!((0..2).all(|instance| !log(instance).contains("Pausing")));
        assert!((1..=10).contains(&slots), "{slots}");
        assert!(unconfirmed <= 10, "{unconfirmed}");
    });
}

fn restart_broker(site: &mut Site, has_jetstream: bool) {
    site.stage.set(Fault::BrokerDown(0), true);
    site.stage.brokers.lock().has_jetstream = has_jetstream;
    site.stage.set(Fault::BrokerDown(0), false);
}

#[test]
fn nothing_is_configured_while_jetstream_is_unavailable() {
    simulate(async {
        let mut site = Site::new(json!({"staging": {"shared": true}}));
        restart_broker(&mut site, false);
        site.launch(0);

        // JetStream is missing at the start, and then again after it has worked.
        for prefix in ["web", "db"] {
            until(SOON, "it is connected, and not ready for lack of JetStream", async || {
                let readiness = &site.status(0).await["ready"];
                let reasons = readiness["reasons"].to_string();
                readiness["ready"] == false
                    && reasons.contains("JetStream")
                    && !reasons.contains("not connected")
            })
            .await;

            let fleet = site.servers(prefix, 3).await;
            site.order("discover").await;
            until(SOON, "the servers are known", async || site.host(0, &fleet.names[0]).await.is_object())
                .await;
            sleep(Duration::from_mins(3)).await;
            assert_eq!(fleet.configures(), 0);
            assert!(log(0).contains("until JetStream can be used"));

            restart_broker(&mut site, true);
            fleet.serves(LATER).await;
            site.shows(SOON, 0, "/rollout/unconfirmed", 0).await;
            restart_broker(&mut site, false);
        }
    });
}

#[test]
fn next_leader_frees_the_slots() {
    simulate(async {
        // No slot times out during the test.
        let mut site =
            Site::new(json!({"cluster": {"mode": "election"}, "staging": {"confirm_within": "1h"}}));
        site.launch(0);
        site.shows(LATER, 0, "/ready/role", "leading").await;
        site.launch(1);
        site.becomes(1, "standby").await;

        let fleet = site
            .servers_with("web", 12, |settings| settings.restart_delay = Some(Duration::from_secs(3)))
            .await;
        fleet.reaches(SOON, ServerPhase::Restarting, 5).await;
        site.kill(0);

        fleet.serves(LATER).await;
        site.counts(1, "serving", 12).await;
        site.shows(SOON, 1, "/rollout/credentials/known", 12).await;
    });
}

#[test]
fn long_wait_for_the_canary_rollout_is_in_the_health_summary() {
    const NOTE: &str = "waiting for the canary rollout";
    simulate(async {
        let canary = json!({"canary": 1, "max_unconfirmed": 1, "confirm_within": "1m"});
        let mut site = Site::new(json!({"staging": canary}));
        site.start(0).await;

        // One server is confirmed every 40 seconds, so the third waits for 80.
        let restart = Some(Duration::from_secs(40));
        let fleet = site.servers_with("web", 4, |settings| settings.restart_delay = restart).await;
        fleet.reaches(SOON, ServerPhase::Restarting, 1).await;
        sleep(Duration::from_secs(30)).await;
        let early = site.command("status").await.out;
        assert!(!early.contains(NOTE), "{early}");

        sleep(Duration::from_secs(40)).await;
        let late = site.command("status").await.out;
        assert!(late.contains(&format!("2 servers have been {NOTE}")), "{late}");

        fleet.serves(LATER).await;
        let done = site.command("status").await.out;
        assert!(!done.contains(NOTE), "{done}");
    });
}

#[test]
fn without_fleet_canary_only_warns() {
    simulate(async {
        let mut site = Site::new(json!({"fleet": null}));
        site.start(0).await;

        site.servers_with("web", 2, |settings| settings.faults = FaultPlan::parse("relapse=all").unwrap())
            .await;
        site.warns(SOON, 0, "this would pause").await;

        site.servers("db", 20).await.serves(LATER).await;
        let run_state = &site.status(0).await["run_state"];
        assert!(run_state.is_object() && run_state["paused"].is_null(), "{run_state}");
    });
}
