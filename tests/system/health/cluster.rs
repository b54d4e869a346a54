//! Tests what the verdict says when a part of a cluster doesn't answer.

use std::time::Duration;

use super::{everywhere, on_the_web};
use crate::cluster::election::{ACCOUNTS, make_bucket};
use crate::cluster::shared::{share, site};
use crate::cluster::site::members;
use crate::support::site::Site;
use crate::support::{BrokerOptions, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dead_member_is_named() {
    let (site, dir) = site();
    let mut members = members(&site, &dir, 2, "cluster: {mode: shared, ttl: 6s}");
    share(&mut members).await;

    members[1].kill();
    everywhere(&site, members[0].process(), "p2.example.net is missing from the cluster").await;
    assert_eq!(members[0].command(&["status", "--fail-on", "missing"]).await.code, Some(1));

    members[1].start();
    everywhere(&site, members[0].process(), r"^\? no server has been discovered yet$").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dead_standby_is_named() {
    let site = Site::with(BrokerOptions::new().jetstream().extra(ACCOUNTS));
    make_bucket(&site.broker, Duration::from_secs(10), 1).await;
    let dir = tempfile::tempdir().unwrap();
    let mut members = members(&site, &dir, 2, "cluster: {mode: election}");

    members[0].start();
    members[0].becomes("leading").await;
    members[1].start();
    members[1].becomes("standby").await;
    eventually("it has tried to lead", || {
        members[1].process().status()["election"]["campaigns"].as_u64() > Some(1)
    })
    .await;

    members[1].kill();
    everywhere(&site, members[0].process(), "p2.example.net is missing from the cluster").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn stalled_broker_is_not_a_refusal() {
    let (site, dir) = site();
    let control = BrokerOptions::new().start();
    let yaml = format!("cluster: {{mode: shared}}\ncontrol: {{server: '{}'}}", control.url());
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;
    let process = members[0].process();
    on_the_web(process, r"^\? no server has been discovered yet$").await;

    control.freeze();
    on_the_web(process, "^✗ the broker is not delivering messages$").await;
    assert!(!process.status()["warnings"].to_string().contains("cannot query"));

    control.thaw();
    on_the_web(process, r"^\? no server has been discovered yet$").await;
}
