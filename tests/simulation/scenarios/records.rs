//! The records that instances share in JetStream: expiry dates, and the orders of operators.

use std::time::Duration;

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::WEB1;
use super::site::{Site, log};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::stage::{Fault, Stage as _, identity};

const ORDERS: &str = "$KV.QUARTERMASTER_FLEET.orders";
const RENEWALS: &str = "quartermaster_renewals_total";

#[test]
fn two_instances_renew_all_servers() {
    simulate(async {
        let renewal = json!({"enabled": true, "between": ["1%", "2%"], "rate": 600});
        let settings = json!({"in_flight": 16, "server_jwt_validity": "200m", "renewal": renewal});
        let mut site = Site::shared(settings).with_journals();
        site.share(2).await;

        let fleet = site.servers("web", 20).await;
        until(LATER, "all are configured again", async || {
            fleet.records().all(|record| record.configures >= 2)
        })
        .await;
        until(SOON, "the renewals are confirmed", async || site.total(RENEWALS, "renewed").await >= 20).await;

        assert_eq!(site.total(RENEWALS, "lost").await, 0);
        assert_eq!(site.total(RENEWALS, "refused").await, 0);
        assert_eq!(site.total("quartermaster_unexpected_returns_total", "").await, 0);
        for (name, record) in fleet.names.iter().zip(fleet.records()) {
            // 1% of the validity is two minutes, so a quicker repetition means that it was called back twice.
            let times: Vec<_> = record.configured.iter().map(|configured| configured.at_ms).collect();
            assert!(times.windows(2).all(|pair| pair[1] - pair[0] > 60_000), "{name}: {times:?}");
        }
        for instance in 0..2 {
            site.shows(SOON, instance, "/rollout/credentials/known", 20).await;
        }
    });
}

#[test]
fn orders_of_newer_format_are_left_alone() {
    orders_are_left_alone("format", json!(3), "the stored value has format 3");
}

#[test]
fn unreadable_orders_are_left_alone() {
    orders_are_left_alone("pause", json!(["a later form"]), "key orders: the stored value is invalid");
}

#[test]
fn unreadable_record_stays_until_it_is_forgotten() {
    for record in [json!({"format": 2, "version": 1, "phase": "a later one"}), json!({"format": 3})] {
        simulate(async move {
            let mut site = Site::shared(json!({}));
            site.share(1).await;
            let subject = format!("$KV.QUARTERMASTER_FLEET.credential.{WEB1}");
            site.client().request(&subject, record).await;
            site.warns(SOON, 0, "the record of web1.example.net in JetStream cannot be read").await;

            let fleet = site.servers("web", 2).await;
            sleep(Duration::from_mins(2)).await;
            assert_eq!(fleet.configures(), 0);

            site.order(&format!("forget {WEB1}")).await;
            fleet.serves(LATER).await;
            assert!(!site.status(0).await.to_string().contains("cannot be read"));
        });
    }
}

fn orders_are_left_alone(member: &'static str, value: Value, error: &'static str) {
    simulate(async move {
        let mut site = Site::new(json!({"staging": {"shared": true}}));
        let client = site.client();
        let mut writes = client.tap(ORDERS);
        site.start(0).await;
        site.order("resume").await;
        let mut orders: Value = serde_json::from_slice(&writes.receive().await.payload).unwrap();
        assert_eq!(orders["format"], 2);

        orders[member] = value;
        let stored = client.request(ORDERS, orders).await;
        until(SOON, "the log says why servers wait", async || log(0).contains(error)).await;
        let fleet = site.servers("web", 1).await;
        until(SOON, "the server waits", async || site.host(0, WEB1).await.to_string().contains("staging"))
            .await;

        sleep(SOON).await;
        let last = client
            .request("$JS.API.STREAM.MSG.GET.KV_QUARTERMASTER_FLEET", json!({"last_by_subj": ORDERS}))
            .await;
        assert_eq!(last["message"]["seq"], stored["seq"]);
        assert_eq!(fleet.configures(), 0);
    });
}

#[test]
fn pause_reaches_an_instance_with_a_new_disk() {
    simulate(async {
        let mut site = Site::shared(json!({})).with_journals();
        site.share(1).await;
        assert_eq!(site.command("pause --reason 'change freeze'").await.code, 0);
        site.kill(0);

        let fleet = site.servers("web", 3).await;
        site.launch(1);
        site.becomes(1, "paused").await;
        assert_eq!(site.status(1).await["run_state"]["paused"]["why"], "change freeze");
        assert_eq!(fleet.configures(), 0);

        site.order("resume").await;
        fleet.serves(Duration::from_mins(2)).await;
    });
}

#[test]
fn pause_that_ends_on_one_instance_first_leaves_the_canary_limit_on() {
    simulate(async {
        let mut site = Site::shared(json!({}));
        site.share(2).await;
        let faults = FaultPlan::parse("no_return=all").unwrap();
        let fleet = site.servers_with("web", 12, |settings| settings.faults = faults).await;
        site.shows(LATER, 0, "/ready/role", "paused").await;

        site.order("pause").await;
        site.order(&format!("resume --instance {}", identity(0))).await;
        sleep(SOON).await;
        site.order("resume").await;
        sleep(SOON).await;
        assert_eq!(fleet.configures(), 5);

        site.order("resume").await;
        until(LATER, "the brake is released", async || fleet.configures() > 5).await;
    });
}

#[test]
fn lost_buckets_are_written_back() {
    simulate(async {
        let mut site = Site::shared(json!({})).with_journals();
        site.share(1).await;
        let fleet = site.servers("web", 3).await;
        site.counts(0, "serving", 3).await;
        sleep(SOON).await;
        let snapshots = async |site: &Site| {
            let records = site.client().records("credential.>").await;
            records.into_values().filter_map(|record| record.get("snapshot").cloned()).collect::<Vec<_>>()
        };
        let before = snapshots(&site).await;
        assert_eq!(before.len(), 3);

        // Running servers would show their tokens to a census, which makes new records.
        for name in &fleet.names {
            fleet.power_off(name);
        }
        site.stage.set(Fault::BrokerDown(0), true);
        site.stage.wipe_broker(0);
        site.stage.set(Fault::BrokerDown(0), false);
        sleep(SOON).await;
        assert_eq!(snapshots(&site).await, before);

        site.servers("db", 2).await.serves(Duration::from_mins(2)).await;
        site.start(1).await;
        site.shows(SOON, 1, "/rollout/credentials/known", 5).await;
    });
}

#[test]
fn forgotten_servers_leave_no_keys() {
    simulate(async {
        let mut site = Site::new(json!({"staging": {"shared": true}}));
        site.start(0).await;
        let fleet = site.servers("web", 2).await;
        site.counts(0, "serving", 2).await;

        fleet.power_off(WEB1);
        site.order(&format!("forget {WEB1}")).await;

        let client = site.client();
        let keys = async || client.records("credential.>").await.into_keys().collect();
        until_equal(3 * LATER, "keys", vec!["credential.web2.example.net".to_owned()], keys).await;
    });
}
