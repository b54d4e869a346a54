//! How long a server that was called back stays out of service, and which replies it is spared.

use std::time::Duration;

use quartermaster_emulator::emulate::{FaultPlan, ServerPhase};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site, log};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::stage::Stage as _;

const UNPROVEN: Layout = Layout { rolls_back: true, ..PLAIN };
const PROVEN: Layout = Layout { has_admission: true, ..UNPROVEN };

/// Shell lines with which a program takes so long in simulated time.
const HANG: &str = "echo 'takes 480' >&2";
const TAKE_A_MINUTE: &str = "echo 'takes 60' >&2";
const NO_PORT: &str = "broker=nats://broker.example.net";

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns when the server is in provisioning mode.
async fn call(site: &Site, fleet: &Fleet, options: &str) {
    let resets = fleet.servers.record(WEB1).resets;
    site.order(&format!("reprovision {WEB1} {options}")).await;

    let has_returned = async || {
        let record = fleet.servers.record(WEB1);
        record.resets > resets && record.phase != ServerPhase::Restarting
    };
    until(SOON, "it has returned", has_returned).await;
}

async fn serve(site: &mut Site) -> Fleet {
    let fleet = site.serve(1).await;
    // So that new credentials would end later.
    sleep(SOON).await;
    fleet
}

/// Waits until it serves again, and returns whether its credentials are new.
async fn is_renewed(fleet: &Fleet, timeout: Duration) -> bool {
    let before = fleet.servers.record(WEB1);
    let serves = async || fleet.configures() > before.configures && fleet.serving() == 1;
    until(timeout, "it serves again", serves).await;
    fleet.servers.record(WEB1).expires > before.expires
}

async fn is_rolled_back_at_the_deadline(site: &Site, fleet: &Fleet, cause: &str) {
    call(site, fleet, "").await;
    sleep(seconds(80)).await;
    assert_eq!(fleet.serving(), 0);

    assert!(!is_renewed(fleet, SOON).await);
    let problem = async || site.host(0, WEB1).await["now"]["credential"]["problem"].to_string();
    until(SOON, cause, async || problem().await.contains(cause)).await;
}

#[test]
fn hanging_helper_is_given_up() {
    simulate(async {
        let mut site = Site::of(UNPROVEN);
        let fleet = serve(&mut site).await;

        site.set_helper_line(HANG);
        is_rolled_back_at_the_deadline(&site, &fleet, "the helper failed: still running after").await;
    });
}

/// A site whose step `slow` runs the file `step`.
fn site_with_step(place: &str) -> Site {
    let mut site = Site::of(UNPROVEN);
    site.files.write("step", "");

    let attrs = json!({"command": ["/bin/sh", site.files.path("step")]});
    let step = json!({"name": "slow", "provider": "run", "action": "run", "attrs": attrs, "once": false});
    site.files.settings["providers"] = json!({"run": {"source": "builtin/exec"}});
    site.files.settings["steps"] = json!({place: [step]});
    site
}

async fn slow_step_has_an_unknown_outcome(place: &str) {
    let mut site = site_with_step(place);
    let fleet = serve(&mut site).await;
    let expires = fleet.servers.record(WEB1).expires;

    site.files.write("step", HANG);
    is_rolled_back_at_the_deadline(&site, &fleet, "the outcome of step slow is unknown").await;
    assert_eq!(fleet.servers.record(WEB1).expires, expires);

    site.files.write("step", "");
    assert!(is_renewed(&fleet, LATER).await);
}

#[test]
fn slow_step_before_configure_is_given_up() {
    simulate(slow_step_has_an_unknown_outcome("before"));
}

#[test]
fn slow_step_after_configure_is_given_up() {
    simulate(slow_step_has_an_unknown_outcome("after"));
}

async fn slow_step_is_awaited(mut site: Site, options: &str) {
    let fleet = serve(&mut site).await;
    site.files.write("step", HANG);
    call(&site, &fleet, options).await;
    assert!(is_renewed(&fleet, LATER).await);
}

#[test]
fn slow_step_is_awaited_without_the_key() {
    simulate(async {
        let mut site = site_with_step("before");
        site.files.settings["renewal"]["put_back_within"] = Value::Null;
        slow_step_is_awaited(site, "").await;
    });
}

#[test]
fn slow_step_is_awaited_without_a_rollback_target() {
    simulate(async { slow_step_is_awaited(site_with_step("before"), "--force").await });
}

/// Machine and helper each stay below the deadline, and exceed it together.
async fn slow_machine_is_renewed(layout: Layout) -> bool {
    let mut site = Site::of(layout);
    site.files.settings["renewal"]["put_back_within"] = json!("70s");
    let fleet = serve(&mut site).await;

    let slow = "late:15s/jwt=all,late:15s/gen25519=all";
    fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse(slow).unwrap());
    site.set_helper_line(TAKE_A_MINUTE);
    call(&site, &fleet, "").await;
    is_renewed(&fleet, LATER).await
}

#[test]
fn slow_machine_does_not_get_past_the_helper() {
    simulate(async { assert!(slow_machine_is_renewed(UNPROVEN).await) });
}

#[test]
fn all_time_counts_for_a_proven_machine() {
    simulate(async { assert!(!slow_machine_is_renewed(PROVEN).await) });
}

#[test]
fn attempts_before_the_request_do_not_count() {
    simulate(async {
        let mut site = Site::of(PROVEN);
        let fleet = serve(&mut site).await;
        site.set_helper_line(TAKE_A_MINUTE);

        // The first provisioning, and then the first renewal too, began longer ago than `put_back_within`.
        for _ in 0..2 {
            sleep(seconds(120)).await;
            call(&site, &fleet, "").await;
            assert!(is_renewed(&fleet, LATER).await);
        }
    });
}

#[test]
fn attempts_since_the_request_count_after_a_restart() {
    simulate(async {
        let mut site = Site::of(PROVEN);
        let fleet = serve(&mut site).await;

        site.set_helper_line(HANG);
        call(&site, &fleet, "").await;
        sleep(seconds(60)).await;
        site.restart(0).await;

        // By itself, the second attempt would reach the deadline 90 seconds from now.
        sleep(seconds(20)).await;
        assert_eq!(fleet.serving(), 0);
        assert!(!is_renewed(&fleet, SOON).await);
    });
}

/// Sends SIGTERM to the instance that waits for the site, and demands that the server is put back before it ends.
async fn stop_rolls_back(site: &mut Site, fleet: &Fleet) {
    let calls_of_first = async || site.metric(0, "choria_provisioner_rpc_time_count", "#jwt").await;
    let earlier_calls = calls_of_first().await;
    call(site, fleet, "").await;
    sleep(seconds(10)).await;

    let working = usize::from(calls_of_first().await == earlier_calls);
    site.stage.instances[&working].terminate.notify_one();
    assert!(!is_renewed(fleet, SOON).await);
    until_equal(SOON, "successful exit", Some(true), async || site.stage.exited(working)).await;
    assert!(log(working).contains("still running when this instance stopped"));
}

#[test]
fn stop_gives_up_a_step_even_without_the_key() {
    simulate(async {
        let mut site = site_with_step("before");
        site.files.settings["renewal"]["put_back_within"] = Value::Null;
        let fleet = serve(&mut site).await;

        site.files.write("step", HANG);
        stop_rolls_back(&mut site, &fleet).await;
    });
}

#[test]
fn stop_rolls_back_first() {
    simulate(async {
        let mut site = Site::of(UNPROVEN);
        let fleet = serve(&mut site).await;

        site.set_helper_line(HANG);
        stop_rolls_back(&mut site, &fleet).await;
    });
}

async fn cluster_with_hanging_helper(mode: &'static str) -> (Site, Fleet) {
    let mut site = Site::of(Layout { mode, ..UNPROVEN });
    if mode == "shared" {
        site.share(2).await;
    } else {
        site.start(0).await;
        site.becomes(0, "leading").await;
        site.launch(1);
    }

    let fleet = site.servers("web", 1).await;
    site.counts(0, "serving", 1).await;
    sleep(SOON).await;
    site.set_helper_line(HANG);
    (site, fleet)
}

#[test]
fn stop_rolls_back_first_with_shared_work() {
    simulate(async {
        let (mut site, fleet) = cluster_with_hanging_helper("shared").await;
        stop_rolls_back(&mut site, &fleet).await;
    });
}

#[test]
fn leader_rolls_back_before_it_hands_over() {
    simulate(async {
        let (mut site, fleet) = cluster_with_hanging_helper("election").await;
        stop_rolls_back(&mut site, &fleet).await;
        site.shows(LATER, 1, "/ready/role", "leading").await;
    });
}

/// The site has neither `strict` nor `put_back`.
async fn call_for_unfit_reply(options: &str) -> (Site, Fleet) {
    let mut site = Site::of(Layout { has_certificates: true, ..PLAIN });
    let fleet = serve(&mut site).await;

    site.set_helper_line(NO_PORT);
    call(&site, &fleet, options).await;
    sleep(SOON).await;
    (site, fleet)
}

#[test]
fn reprovisioned_server_gets_no_unfit_reply() {
    simulate(async {
        let (site, fleet) = call_for_unfit_reply("").await;
        assert_eq!((fleet.configures(), fleet.count(ServerPhase::Provisioning)), (1, 1));
        assert!(site.host(0, WEB1).await.to_string().contains("needs a port"));

        site.set_helper_line("");
        assert!(is_renewed(&fleet, 2 * SOON).await);
    });
}

#[test]
fn forced_server_gets_an_unfit_reply() {
    simulate(async {
        let (site, fleet) = call_for_unfit_reply("--force").await;
        assert_eq!(fleet.configures(), 2);
        site.warns(SOON, 0, "needs a port").await;
    });
}
