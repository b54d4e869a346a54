//! Claims, or else the servers' own locks, give each server to exactly one instance.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::fleet::{Fleet, WEB1};
use super::site::{Site, log};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::stage::{Fault, Stage as _, identity};

fn assert_no_work_is_repeated(site: &Site, fleet: &Fleet) {
    let runs = site.helper_runs();
    assert_eq!(runs.len(), fleet.names.len());

    for (name, record) in fleet.names.iter().zip(fleet.records()) {
        assert_eq!(record.configures, 1, "{name}");
        assert!(runs.contains(name), "{name}");
    }
}

#[test]
fn three_instances_repeat_no_work() {
    simulate(async {
        let mut site = Site::shared(json!({"fleet": null, "in_flight": 24}));
        site.share(3).await;

        let fleet = site.servers("web", 120).await;
        fleet.serves(2 * SOON).await;

        assert_no_work_is_repeated(&site, &fleet);
        assert_eq!(fleet.lock_refusals(), 0);
        let shares = fleet.shares();
        assert_eq!(shares.len(), 3);
        assert!(shares.values().all(|share| (20..=60).contains(share)), "{shares:?}");
    });
}

/// The servers that are configured in a second, if instances with these numbers of workers share them.
async fn rate_of(workers: &[usize], servers: usize) -> f64 {
    let mut site = Site::shared(json!({"fleet": null}));
    for (instance, count) in workers.iter().enumerate() {
        site.files.settings["workers"] = json!(count);
        site.launch(instance);
    }
    site.all_know(workers.len()).await;

    let began = Instant::now();
    let fleet = site.servers("web", servers).await;
    while fleet.records().any(|record| record.configures == 0) {
        assert!(began.elapsed() < 2 * SOON, "{:?}", fleet.shares());
        sleep(Duration::from_millis(100)).await;
    }

    assert_no_work_is_repeated(&site, &fleet);
    f64::from(fleet.configures()) / began.elapsed().as_secs_f64()
}

/// The helper takes 200 ms, so no worker decides for more than five servers in a second.
const RATE_OF_WORKER: f64 = 5.0;

#[test]
fn three_instances_are_nearly_three_times_as_fast() {
    simulate(async {
        let rate = rate_of(&[1, 1, 1], 120).await;
        assert!(rate >= 2.7 * RATE_OF_WORKER, "{rate}");
    });
}

#[test]
fn instance_with_more_workers_takes_more_servers_slow() {
    simulate(async {
        let rate = rate_of(&[1, 3], 240).await;
        assert!(rate >= 3.6 * RATE_OF_WORKER, "{rate}");
    });
}

#[test]
fn locks_keep_independent_instances_apart() {
    simulate(async {
        let mut site = Site::new(json!({"fleet": null, "in_flight": 16}));
        site.start(0).await;
        site.start(1).await;

        let fleet =
            site.servers_with("web", 100, |settings| settings.reply_delay = Duration::from_millis(10)).await;
        fleet.serves(2 * SOON).await;

        assert_no_work_is_repeated(&site, &fleet);
        let shares = fleet.shares();
        assert_eq!(shares.len(), 2);
        assert!(shares.values().all(|share| *share >= 5), "{shares:?}");

        let refusals = u64::from(fleet.lock_refusals());
        assert!(refusals > 0, "they never met");
        let busy = async || site.total("quartermaster_cycle_ends_total", r#"cause="busy""#).await;
        until_equal(SOON, "counted refusals", refusals, busy).await;
        for instance in 0..2 {
            assert_eq!(site.metric(instance, "choria_provisioner_provision_errors", "").await, 0);
            assert_eq!(site.status(instance).await["fleet"]["failed_total"], 0);
        }
    });
}

/// Two instances and one server. Returns while the helper runs, with the instance that has the claim.
async fn while_the_helper_runs() -> (Site, Fleet, usize) {
    let mut site = Site::shared(json!({"fleet": null}));
    site.share(2).await;

    // Slow replies give the status time to show the claim.
    let fleet = site.servers_with("web", 1, |settings| settings.reply_delay = Duration::from_secs(1)).await;
    let helper_starts = async {
        while site.helper_runs().is_empty() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(SOON, helper_starts).await.expect("the helper has not run");

    let worker = usize::from(site.status(1).await["claims"]["held"] == 1);
    assert_eq!(site.status(worker).await["claims"]["held"], 1);
    assert_eq!(fleet.configures(), 0);
    (site, fleet, worker)
}

#[test]
fn server_of_dead_instance_is_taken_over() {
    simulate(async {
        let (mut site, fleet, worker) = while_the_helper_runs().await;

        site.kill(worker);
        fleet.serves(LATER).await;
        assert_eq!(fleet.shares(), [(identity(1 - worker), 1)].into());
    });
}

#[test]
fn instance_that_wakes_without_its_claim_sends_nothing() {
    simulate(async {
        let (mut site, fleet, worker) = while_the_helper_runs().await;
        site.stage.set(Fault::Frozen(worker), true);
        fleet.serves(LATER).await;

        let client = site.client();
        let mut requests = client.tap(&format!("*.node.{WEB1}"));
        site.stage.set(Fault::Frozen(worker), false);
        site.becomes(worker, "sharing").await;
        until(SOON, "the claim is known to be lost", async || {
            ["Lost the claim", "Interrupted", "interrupted"].iter().any(|text| log(worker).contains(text))
        })
        .await;

        sleep(SOON).await;
        assert_eq!(fleet.shares(), [(identity(1 - worker), 1)].into());
        assert_eq!(requests.arrived().len(), 0, "something was sent to the server");
    });
}

#[test]
fn stopped_instance_gives_its_servers_away_at_once() {
    simulate(async {
        let mut site = Site::shared(json!({"fleet": null, "cluster": {"ttl": "1h"}}));
        site.share(2).await;

        site.stop(0).await;
        site.shows(SOON, 1, "/claims/members", [identity(1)]).await;

        let fleet = site.servers("web", 40).await;
        fleet.serves(SOON).await;
        assert_eq!(fleet.shares(), [(identity(1), 40)].into());
    });
}

/// The servers that an instance would take over once the other one's claim has ended.
async fn remembered(site: &Site) -> u64 {
    let statuses = [site.status(0).await, site.status(1).await];
    statuses.iter().map(|status| status["claims"]["elsewhere"].as_u64().unwrap()).sum()
}

#[test]
fn forgotten_server_is_not_taken_over() {
    simulate(async {
        let mut site =
            Site::shared(json!({"fleet": null, "cluster": {"ttl": "10m"}, "retry": {"first": "10m"}}));
        site.set_helper_line("exit 1");
        site.share(2).await;
        let fleet = site.servers_with("web", 3, |settings| settings.powered_off = true).await;

        for (name, selector) in fleet.names.iter().zip([WEB1, "web*", "--cause=helper"]) {
            fleet.power_on(name);
            site.counts(0, "retrying", 1).await;
            fleet.power_off(name);
            until(SOON, "the other instance remembers it", async || remembered(&site).await > 0).await;

            site.order(&format!("forget {selector}")).await;
            until(SOON, "no instance remembers it", async || remembered(&site).await == 0).await;
        }
    });
}
