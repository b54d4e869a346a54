//! Steps with `once` in a cluster, where each instance has another journal.

use std::fs;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::Site;
use super::steps::{STEPS, done, renew, stuck_after_configure};
use super::wait::{LATER, SOON};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::steps::set_broken;
use crate::stage::Power;

/// Both steps have `once`, and the second reads an output of the first.
fn cluster() -> Site {
    let mut site = Site::of(Layout { mode: "shared", ..STEPS });
    site.files.settings["steps"]["before"][0]["once"] = json!(true);
    site.files.settings["steps"]["after"][0]["when"] = json!("${steps.records != null}");
    site
}

/// So that a repetition shows.
fn delete_result(site: &Site, step: &str) {
    fs::remove_file(site.files.path(&format!("steps/{step}/{WEB1}"))).unwrap();
}

/// It has started by itself while its second step was failing.
async fn serving_with_debt(site: &mut Site) -> Fleet {
    let fleet = stuck_after_configure(site).await;
    fleet.servers.switch(WEB1, Power::Cut(Some(SOON)));
    fleet.serves(LATER).await;
    sleep(SOON).await;
    fleet
}

async fn record(site: &Site, name: &str) -> Value {
    site.client().records("credential.>").await.remove(&format!("credential.{name}")).unwrap()
}

async fn change_record(site: &Site, name: &str, change: impl FnOnce(&mut Value)) {
    let mut record = record(site, name).await;
    record["version"] = json!(record["version"].as_i64().unwrap() + 1);
    change(&mut record);
    site.client().request(&format!("$KV.QUARTERMASTER_FLEET.credential.{name}"), record).await;
}

async fn shows_debt(site: &Site, instance: usize) {
    site.shows(2 * SOON, instance, "/overview/problems/0/reason", "step").await;
    assert_eq!(site.status(instance).await["verdict"]["is_bad"], true);
    assert_eq!(site.ask(instance, "hosts", json!({"cause": "step"})).await["total"], 1);
}

#[test]
fn failover_repeats_no_step_and_has_its_outputs() {
    simulate(async {
        let mut site = cluster();
        let fleet = stuck_after_configure(&mut site).await;
        site.kill(0);
        delete_result(&site, "records");
        set_broken(&site.files, false);

        site.start(1).await;

        fleet.serves(LATER).await;
        assert_eq!(done(&site), [false, true]);
    });
}

#[test]
fn debt_outlives_its_journal_and_counts_once() {
    simulate(async {
        let mut site = cluster();
        let _fleet = serving_with_debt(&mut site).await;
        site.lose_disk(0);
        delete_result(&site, "records");

        site.share(2).await;
        sleep(SOON).await;
        shows_debt(&site, 1).await;
        assert_eq!(site.status(1).await["overview"]["problems"][0]["hosts"], 1);

        set_broken(&site.files, false);
        renew(&site).await;
        assert_eq!(done(&site), [false, true]);
        site.shows(SOON, 1, "/overview/problems", json!([])).await;
    });
}

/// Records of 0.4.0 have no seal either.
#[test]
fn journal_gives_its_debt_to_a_record_without_a_seal() {
    simulate(async {
        let mut site = cluster();
        let _fleet = serving_with_debt(&mut site).await;
        site.kill(0);
        change_record(&site, WEB1, |record| record["sealed"] = Value::Null).await;

        site.start(0).await;
        sleep(SOON).await;
        site.lose_disk(0);

        site.start(0).await;
        shows_debt(&site, 0).await;
    });
}

#[test]
fn debt_that_another_writer_drops_is_stored_again() {
    simulate(async {
        let mut site = cluster();
        let _fleet = serving_with_debt(&mut site).await;
        site.lose_disk(0);
        site.start(0).await;
        shows_debt(&site, 0).await;

        change_record(&site, WEB1, |record| record["sealed"] = Value::Null).await;
        sleep(SOON).await;

        site.restart(0).await;
        shows_debt(&site, 0).await;
    });
}

#[test]
fn replayed_debt_starts_no_step() {
    simulate(async {
        let mut site = cluster();
        let _fleet = serving_with_debt(&mut site).await;
        let owing = record(&site, WEB1).await;
        let replay = |record: &mut Value| record["sealed"] = owing["sealed"].clone();
        set_broken(&site.files, false);
        site.shows(LATER, 0, "/overview/problems", json!([])).await;
        delete_result(&site, "entries");
        sleep(SOON).await;

        // Within one provisioning the seal opens, but the journal knows better.
        site.kill(0);
        change_record(&site, WEB1, replay).await;
        site.start(0).await;
        shows_debt(&site, 0).await;
        sleep(SOON).await;
        renew(&site).await;
        assert_eq!(done(&site), [true, false]);

        let _other = site.servers("db", 1).await;
        site.counts(0, "serving", 2).await;
        sleep(SOON).await;
        site.lose_disk(0);
        change_record(&site, WEB1, replay).await;
        change_record(&site, "db1.example.net", |record| {
            replay(record);
            record["issued"] = owing["issued"].clone();
        })
        .await;

        site.start(0).await;
        site.counts(0, "serving", 2).await;
        assert_eq!(site.status(0).await["overview"]["problems"], json!([]));
    });
}

#[test]
fn undone_step_is_run_again() {
    simulate(async {
        let mut site = cluster();
        let last = site.files.settings["steps"]["after"][0].take();
        site.files.settings["steps"] = json!({"before": [site.files.settings["steps"]["before"][0], last]});
        set_broken(&site.files, true);
        site.start(0).await;
        let fleet = site.servers("web", 1).await;
        site.counts(0, "retrying", 1).await;
        assert_eq!(done(&site), [false, false]);

        set_broken(&site.files, false);

        fleet.serves(LATER).await;
        assert_eq!(done(&site), [true, true]);
    });
}

#[test]
fn debt_keeps_no_reinstalled_server_out_of_service() {
    simulate(async {
        let mut site = cluster();
        let fleet = serving_with_debt(&mut site).await;
        site.lose_disk(0);
        site.start(0).await;

        fleet.servers.switch(WEB1, Power::Reset);
        site.order(&format!("accept {WEB1} --without-key")).await;

        fleet.serves_after(LATER, 2).await;
        site.counts(0, "serving", 1).await;
        shows_debt(&site, 0).await;
    });
}

#[test]
fn debt_under_another_key_is_reported_and_outlives_a_renewal() {
    simulate(async {
        let mut site = cluster();
        site.files.write("own.key", "the first made-up secret");
        site.files.settings["facts_key_file"] = json!(site.files.path("own.key"));
        let _fleet = serving_with_debt(&mut site).await;
        site.lose_disk(0);
        set_broken(&site.files, false);

        site.files.write("own.key", "the second made-up secret");
        site.start(0).await;
        sleep(2 * SOON).await;
        renew(&site).await;
        site.warns(SOON, 0, "has an outstanding step whose data is encrypted with a different key").await;
        assert_eq!(site.status(0).await["verdict"]["is_good"], false);
        assert_eq!(done(&site), [true, false]);

        site.files.write("own.key", "the first made-up secret");
        site.restart(0).await;
        shows_debt(&site, 0).await;
        sleep(2 * SOON).await;
        renew(&site).await;
        assert_eq!(done(&site), [true, true]);
    });
}
