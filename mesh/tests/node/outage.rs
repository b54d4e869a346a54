//! Tests a broker that is down for a while, and a lost bucket.

use std::fs;
use std::time::Duration;

use quartermaster_mesh_proto::key;
use serde_json::json;

use crate::support::{Site, eventually, never};

/// Number of consumers that deliver to the client, according to the broker.
async fn consumers(site: &Site) -> usize {
    let mut found = 0;
    for stream in [key::ASSIGNMENTS, key::REGISTRY, key::CONFIG, key::COLLECT] {
        let subject = format!("$JS.API.CONSUMER.NAMES.KV_{stream}");
        let reply = site.connection.client.request(subject, "".into()).await.unwrap();
        let names: serde_json::Value = serde_json::from_slice(&reply.payload).unwrap();
        found += names["consumers"].as_array().map_or(0, Vec::len);
    }
    found
}

/// Changed files are restored while the broker is down. Changes of values meanwhile are applied after its
/// return, and no consumers leak.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_survive_broker_outage_and_update_afterwards() {
    let mut site = Site::running(&["web1"], 60).await;
    site.config("web1", "forge", "a", "1").await;
    site.store("own/forge/pw", b"t50-secret");
    site.assign(&site.web1().module("forge").file("a", "${config:a} ${secret:pw}").secret("pw")).await;
    site.says("web1", "forge", "applied a=written").await;
    let before = consumers(&site).await;
    site.broker.kill();
    // An engine that starts now uses its last copy of the assignments.
    site.web1_mut().engine = None;
    site.web1_mut().start_engine().await;
    for round in 0..3 {
        fs::write(site.web1().path("a"), format!("edited {round}")).unwrap();
        site.web1().holds("a", "1 t50-secret").await;
    }
    // Pause the client until the new value is stored.
    let client = site.web1().client.as_ref().unwrap();
    client.signal(rustix::process::Signal::STOP);
    site.broker.start_again();
    site.config("web1", "forge", "a", "2").await;
    site.web1().client.as_ref().unwrap().signal(rustix::process::Signal::CONT);
    site.web1().holds("a", "2 t50-secret").await;
    for _ in 0..3 {
        let place = site.restart_broker_under_the_tap().await;
        site.tap
            .until(place, "the client is back", |heard| {
                (heard.subject == "prov.changed.web1.forge").then_some(())
            })
            .await;
    }
    site.config("web1", "forge", "a", "3").await;
    site.web1().holds("a", "3 t50-secret").await;
    // Consumers of previous connections disappear, at the latest after a time of inactivity.
    let now = consumers(&site).await;
    assert!(now <= before * 4, "{before} consumers before, {now} after four returns");
    let requests = site.tap.since(0, "mesh-vault.get.").len();
    assert_eq!(requests, 1, "what is held is not asked for again");
    site.check_secrets();
}

/// If a bucket is deleted and recreated empty, nothing is removed for ten minutes. Entries that come back in
/// that time were never gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_mirror_removes_nothing() {
    let mut site = Site::running(&["web1"], 1).await;
    let tell = json!({"on-change": {"command": [site.web1().teller("tell")]}});
    let module = site.web1().module("forge").file_with("a", "x", tell).item("c", "x");
    site.assign(&module).await;
    site.says("web1", "forge", "applied a=written").await;
    let (told, place) = (site.web1().told("tell"), site.tap.here());
    site.connection.delete_bucket(key::ASSIGNMENTS).await;
    site.connection.make_bucket(key::ASSIGNMENTS).await;
    eventually("it is said", || site.web1().log().contains("lost or restored").then_some(())).await;
    never(Duration::from_secs(2), || site.web1().read("a").is_none().then(|| "the file is gone".to_owned()))
        .await;
    site.web1_mut().restart_client();
    eventually("it is said again", || {
        (site.web1().log().matches("lost or restored").count() > 1).then_some(())
    })
    .await;
    assert!(
        !site.needs("web1", "forge").await.is_empty()
            || site.connection.get(key::APPLIED, "web1.forge").await.is_some()
    );
    assert!(site.connection.get(key::COLLECT, "web1.c.forge").await.is_some());
    site.assign(&module).await;
    site.is("web1", "forge", "applied").await;
    assert!(!site.published(place, "web1", "forge").contains(&"removed".to_owned()));
    assert_eq!(site.web1().told("tell"), told);
}
