//! Tests the canary rollout with emulated servers: a bad configuration reaches only a few of them.

use std::time::Duration;

use quartermaster_emulator::emulate::{Fleet, ServerPhase};

use crate::control::site::{by, client, good};
use crate::faults::stage::asked;
use crate::support::site::{Process, Site};
use crate::support::{eventually, eventually_within, replace, sized};

/// Time limit for a whole fleet. It only matters for failing tests.
pub const FLEET_PATIENCE: Duration = Duration::from_mins(9);
pub const FLEET_LOGIN: &str = "fleet: {collectives: [mcollective]}";
pub const DEAD_BROKER: &str = "broker=nats://dead.invalid:4222";

/// 100, or 1,000 in `make test-long`.
fn fleet_size() -> usize {
    2 * asked("QM_FAULT_SERVERS").unwrap_or(sized(50, 500))
}

/// A site whose helper runs `lines`, which may change the `$broker` that servers get.
fn site(max_unconfirmed: usize, lines: &str) -> Site {
    let site = Site::new();
    site.yaml(&format!(
        "{FLEET_LOGIN}\nstaging: {{confirm_within: 15s, max_unconfirmed: {max_unconfirmed}}}"
    ));
    site.yaml("retry: {first: 1s, cap: 2s}\nin_flight: 16");
    set_broker(&site, lines);
    site
}

/// Makes the helper run `lines`, which may change the `$broker` that servers get.
pub fn set_broker(site: &Site, lines: &str) {
    let broker = format!("127.0.0.1:{}", site.broker.port());
    replace(&site.files.helper, &broker, "$broker");
    site.helper_also(&format!("broker={broker}\n{lines}"));
}

/// Waits for an automatic pause and for the results of all configured servers. Returns the servers that stay away.
async fn paused(process: &Process, fleet: &Fleet, most_lost: usize) -> Vec<String> {
    eventually_within(FLEET_PATIENCE, "provisioning pauses", || {
        assert!(fleet.stats().vanished <= most_lost as u64, "{:?}", fleet.stats());
        process.log().contains("Pausing")
    })
    .await;
    eventually("all results are known", || process.status()["rollout"]["unconfirmed"] == 0).await;
    eventually("the metrics show the pause", || {
        process.metric_with("quartermaster_provisioning_paused", "cause=\"staging\"") == 1
    })
    .await;
    let mut servers = fleet.report().servers;
    servers
        .retain(|_, server| server.record.configures > 0 && server.record.phase != ServerPhase::Provisioned);
    let lost: Vec<String> = servers.into_keys().collect();
    assert!(lost.len() <= most_lost, "{lost:?}");
    let pause = &process.status()["run_state"]["paused"];
    assert_eq!(pause["who"], "staged provisioning");
    let why = pause["why"].as_str().unwrap();
    assert!(why.contains("revision") && lost.iter().any(|name| why.contains(name)), "{why}");
    let (_, page) = process.get("/").unwrap();
    assert!(page.contains("Out of service:") && page.contains(">Out of service</a>"), "{page}");
    eprintln!("{} of {} servers got the bad configuration: {why}", lost.len(), fleet.stats().servers);
    lost
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_bad_configuration_reaches_only_the_canary_servers_and_all_serve_after_the_fix() {
    let site = site(2000, DEAD_BROKER);
    let mut process = site.run();
    process.ready().await;
    let fleet = site.servers("web", fleet_size(), |_| ()).await;
    let lost = paused(&process, &fleet, 5).await;

    replace(&site.files.helper, DEAD_BROKER, "");
    for name in &lost {
        assert!(fleet.reset(name));
    }
    good(&client(&site).await, "quartermaster.resume", by("ann", "the helper is corrected")).await;
    let totals = fleet.wait_until_all_provisioned(FLEET_PATIENCE).await;
    let totals = totals.unwrap_or_else(|error| panic!("{error}\n{}", process.log()));
    assert_eq!(totals.configures, totals.servers + lost.len() as u64);
    eventually("all are confirmed", || process.fleet("serving") == totals.servers).await;
    quartermaster_test_support::wait::eventually_equals(totals.servers, || async {
        process.metric("quartermaster_hosts_confirmed_total")
    })
    .await;
    let status = process.status();
    assert!(
        status["run_state"]["paused"].is_null() && status["rollout"]["limit"].as_u64() > Some(5),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_helper_that_turns_to_a_dead_broker_costs_only_the_canaries() {
    let (half, limit) = (fleet_size() / 2, fleet_size() / 10);
    // The helper's file stays the same, so there is no new revision.
    let lines = format!("echo >> \"$0.runs\"\n[ $(wc -l < \"$0.runs\") -le {half} ] || {DEAD_BROKER}");
    let site = site(limit, &lines);
    let mut process = site.run();
    process.ready().await;
    let fleet = site.servers("web", fleet_size(), |_| ()).await;
    let lost = paused(&process, &fleet, limit).await;
    assert_eq!(lost.len(), 5, "{lost:?}");
}
