//! Tests that the instances of a cluster don't repeat each other's work, or their own.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::{Client, Message, Subscriber};
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_proto::choria::envelope::open_request;
use quartermaster_testkit::wait::eventually_equals;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::staging::{FLEET_LOGIN, FLEET_PATIENCE};
use crate::cluster::shared::{share, site};
use crate::cluster::site::members;
use crate::control::site::{client, good};
use crate::support::link::settle;
use crate::support::{eventually, eventually_within};

const COUNT_SLOTS: &str = "$JS.API.STREAM.INFO.GOVERNOR_quartermaster";
const TAKE_SLOT: &str = "mcollective.governor.quartermaster";
const CENSUS: &str = "mcollective.broadcast.agent.discovery";

async fn tap(client: &Client, subject: &'static str) -> Subscriber {
    let messages = client.subscribe(subject).await.unwrap();
    settle(client).await;
    messages
}

fn arrived(tap: &mut Subscriber) -> Vec<Message> {
    std::iter::from_fn(|| tokio::task::unconstrained(tap.next()).now_or_never()?).collect()
}

fn sender(request: &Message) -> String {
    open_request(&request.payload).unwrap().request.sender
}

async fn slots_in_use(client: &Client) -> Value {
    good(client, COUNT_SLOTS, json!({})).await["state"]["messages"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn records_are_written_once() {
    let (site, _dir) = site();
    site.yaml(&format!("{FLEET_LOGIN}\nstaging: {{shared: true, canary: 500}}"));
    let mut process = site.run();
    process.ready().await;
    let client = client(&site).await;
    let mut writes = tap(&client, "$KV.QUARTERMASTER_FLEET.credential.>").await;

    let _fleet = site.servers("web", 40, |_| ()).await;
    eventually_within(FLEET_PATIENCE, "all serve", || process.fleet("serving") == 40).await;

    let mut versions = HashSet::new();
    for write in arrived(&mut writes) {
        assert!(versions.insert((write.subject.to_string(), write.payload)), "{} twice", write.subject);
    }
    assert!(versions.len() >= 40);

    // This includes the spare slots of the last block.
    eventually_equals(json!(0), || slots_in_use(&client)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn governor_is_only_asked_for_a_server() {
    let (site, _dir) = site();
    site.yaml(&format!("{FLEET_LOGIN}\nstaging: {{shared: true, canary: 1}}"));
    let mut process = site.run();
    process.ready().await;
    let client = client(&site).await;

    let mut counts = tap(&client, COUNT_SLOTS).await;
    let quiet = async { while timeout(Duration::from_secs(3), counts.next()).await.is_ok() {} };
    timeout(Duration::from_secs(30), quiet).await.expect("the governor is polled");

    // An instance has died with the only slot.
    eventually_equals(json!(0), || slots_in_use(&client)).await;
    good(&client, TAKE_SLOT, json!("orphan")).await;

    let fleet = site.servers("web", 1, |_| ()).await;
    fleet.wait_until(FLEET_PATIENCE, |stats| stats.configures == 1).await.unwrap();
    let governor = good(&client, COUNT_SLOTS, json!({})).await;
    assert!(governor["state"]["first_seq"].as_u64() > Some(1), "{governor}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn census_reaches_the_other_instance() {
    let (site, dir) = site();
    let yaml = format!("cluster: {{mode: shared, ttl: 5m}}\n{FLEET_LOGIN}\nstaging: {{confirm_within: 1h}}");
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;
    let fleet = site.servers("web", 3, |_| ()).await;
    for member in &mut members {
        eventually("all serve", || member.process().fleet("serving") == 3).await;
        eventually("its first census", || member.process().status()["outlook"]["has_census"] == true).await;
    }

    // The records show neither a silent server, nor one that runs although it was forgotten.
    let client = client(&site).await;
    let mut censuses = tap(&client, CENSUS).await;
    assert!(fleet.cut_power("web1.example.net", None));
    assert_eq!(members[0].command(&["forget", "web2.example.net", "--why", "a test"]).await.code, Some(0));
    members[0].kill();
    members[0].start();

    eventually_within(FLEET_PATIENCE, "the second instance knows both", || {
        let status = members[1].process().status();
        status["outlook"]["silent"] == 1 && status["fleet"]["serving"] == 3
    })
    .await;
    let senders: HashSet<_> = arrived(&mut censuses).iter().map(sender).collect();
    assert_eq!(senders, [members[0].identity.clone()].into());

    // Whoever becomes responsible asks the servers itself.
    members[0].process().signal(Signal::TERM);
    eventually("its own census", || arrived(&mut censuses).iter().any(|it| sender(it) == "p2.example.net"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn missing_report_leads_to_own_census() {
    let (site, dir) = site();
    let yaml = format!("cluster: {{mode: shared, ttl: 5m}}\n{FLEET_LOGIN}\nstaging: {{confirm_within: 1s}}");
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;
    let client = client(&site).await;
    let mut censuses = tap(&client, CENSUS).await;

    let mut senders = Vec::new();
    eventually_within(FLEET_PATIENCE, "three censuses in a row by the first instance", || {
        senders.extend(arrived(&mut censuses).iter().map(sender));
        senders.iter().rev().take_while(|sender| *sender == "p1.example.net").count() >= 3
    })
    .await;

    // It stays the responsible one until its key expires.
    members[0].kill();
    eventually("its own census", || arrived(&mut censuses).iter().any(|it| sender(it) == "p2.example.net"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_clusters_lengthen_reply_subjects() {
    for (cluster, tokens) in [("{}", 4), ("{mode: shared}", 5), ("{mode: shared, own_replies: false}", 4)] {
        let (site, _dir) = site();
        site.yaml(&format!("cluster: {cluster}\n{FLEET_LOGIN}"));
        let client = client(&site).await;
        let mut censuses = tap(&client, CENSUS).await;
        let _process = site.run();

        let census = timeout(FLEET_PATIENCE, censuses.next()).await.unwrap().unwrap();
        let subject = open_request(&census.payload).unwrap().reply_to;
        assert_eq!(subject.split('.').count(), tokens, "{cluster}: {subject}");
    }
}
