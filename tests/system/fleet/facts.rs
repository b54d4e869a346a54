//! Tests a real broker whose bucket has no room for the facts of servers, or refuses them.

use async_nats::jetstream::{self, kv, stream};
use quartermaster_emulator::emulate::FaultPlan;

use super::canary::{FLEET_LOGIN, FLEET_PATIENCE};
use crate::cluster::shared::{share, site};
use crate::cluster::site::members;
use crate::support::eventually_within;

const SERVERS: usize = 30;
const WARNING: &str = "cannot be written to JetStream";

async fn provisioning_continues_with(limited: kv::Config, cause: &str) {
    let (site, dir) = site();
    let context = jetstream::new(async_nats::connect(site.broker.url()).await.unwrap());
    let config = kv::Config { bucket: "QUARTERMASTER_FLEET".to_owned(), history: 1, ..limited };
    let bucket = context.create_key_value(config).await.unwrap();

    let yaml = format!("cluster: {{mode: shared}}\nstate_dir: OWN.state\n{FLEET_LOGIN}");
    let mut members = members(&site, &dir, 1, &yaml);
    share(&mut members).await;
    let facts = FaultPlan::parse("facter=all").unwrap();
    let _fleet = site.servers("web", SERVERS, |settings| settings.faults = facts).await;

    let process = members[0].process();
    eventually_within(FLEET_PATIENCE, "all are in service, and status names the cause", || {
        let status = process.status();
        let health_summary = status["verdict"].to_string();
        status["fleet"]["serving"] == SERVERS
            && health_summary.contains(WARNING)
            && health_summary.contains(cause)
    })
    .await;

    let config = bucket.stream.cached_info().config.clone();
    context.update_stream(stream::Config { max_bytes: -1, max_message_size: -1, ..config }).await.unwrap();
    eventually_within(FLEET_PATIENCE, "the warning ends", || !process.status().to_string().contains(WARNING))
        .await;
    for number in 1..=SERVERS {
        assert!(bucket.get(format!("facts.web{number}.example.net")).await.unwrap().is_some(), "web{number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn full_bucket_keeps_room_for_records() {
    let limited = kv::Config { max_bytes: 150_000, ..kv::Config::default() };
    provisioning_continues_with(limited, "three quarters full").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn refused_facts_are_written_later() {
    let limited = kv::Config { max_value_size: 2600, ..kv::Config::default() };
    provisioning_continues_with(limited, "size exceeds maximum").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn facts_are_deleted_before_a_record_is_refused() {
    let (site, dir) = site();
    let context = jetstream::new(async_nats::connect(site.broker.url()).await.unwrap());
    let config = kv::Config { bucket: "QUARTERMASTER_FLEET".to_owned(), history: 1, ..kv::Config::default() };
    let mut bucket = context.create_key_value(kv::Config { max_bytes: 100_000, ..config }).await.unwrap();

    let yaml = format!("cluster: {{mode: shared}}\nstate_dir: OWN.state\n{FLEET_LOGIN}");
    let mut members = members(&site, &dir, 1, &yaml);
    share(&mut members).await;
    let process = members[0].process();
    let facts = FaultPlan::parse("facter=all").unwrap();
    let _web = site.servers("web", 8, |settings| settings.faults = facts).await;
    eventually_within(FLEET_PATIENCE, "all are in service", || process.status()["fleet"]["serving"] == 8)
        .await;

    // From now on, the bucket has no room for another record.
    let info = bucket.stream.info().await.unwrap().clone();
    let max_bytes = i64::try_from(info.state.bytes).unwrap() + 500;
    context.update_stream(stream::Config { max_bytes, ..info.config }).await.unwrap();

    let _db = site.servers("db", 4, |_| ()).await;
    eventually_within(FLEET_PATIENCE, "the new servers are in service", || {
        process.status()["fleet"]["serving"] == 12
    })
    .await;
}
