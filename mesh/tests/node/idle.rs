//! Counts the traffic of a mesh in which little or nothing changes. The numbers are the broker's.

use std::time::Duration;

use async_nats::HeaderMap;
use quartermaster_mesh_proto::key::CONFIG;
use serde_json::Value;
use tokio::time::sleep;

use crate::support::Fleet;

/// Messages and bytes from the programs of `web1`, and to them.
async fn traffic(fleet: &Fleet) -> [u64; 4] {
    let page = fleet.mesh.broker_page("/connz").await;
    let all = page["connections"].as_array().unwrap().iter();
    let own = all.filter(|one| one["name"].as_str().is_some_and(|name| name.contains("web1")));

    ["in_msgs", "in_bytes", "out_msgs", "out_bytes"]
        .map(|counter| own.clone().map(|one| one[counter].as_u64().unwrap()).sum())
}

#[tokio::test]
async fn idle_machine_sends_one_small_message_slow() {
    let fleet = Fleet::with_app(1, Value::Null).await;
    for number in 0..12 {
        let folder = fleet.mesh.dir.join(format!("m{number}"));
        std::fs::create_dir_all(folder.join("templates")).unwrap();
        std::fs::write(folder.join("templates/t"), "text").unwrap();
        let file = format!(r#"{{"path":"/etc/m{number}","template":"t","owner-at-runtime":"owned"}}"#);
        std::fs::write(folder.join("module.json"), format!(r#"{{"files":[{file}]}}"#)).unwrap();
        fleet
            .run(&format!(
                "assign @web m{number} --module m{number}/module.json --templates m{number}/templates"
            ))
            .await;
    }
    let _machine = fleet.machines("web1", "first good").await;
    Fleet::until(true, async || fleet.run("status").await.starts_with('✓')).await;

    // Each span is longer than the time between two polls. The first may have the end of the start.
    let mut spans = Vec::new();
    for _ in 0..3 {
        let before = traffic(&fleet).await;
        sleep(Duration::from_secs(35)).await;
        let after = traffic(&fleet).await;
        let [sent, sent_bytes, received, received_bytes] = [0, 1, 2, 3].map(|at| after[at] - before[at]);

        // `serve` asks at most every two seconds.
        let only_answers =
            (1..=18).contains(&sent) && sent_bytes == sent * r#"{"unchanged":true}"#.len() as u64;
        if only_answers && received_bytes < 100 * received {
            return;
        }
        spans.push([sent, sent_bytes, received, received_bytes]);
    }
    panic!("{spans:?}");
}

#[tokio::test]
async fn serve_reads_only_the_machines_that_have_changed_slow() {
    // The module's entries have 2 MB.
    let mut fleet = Fleet::with_app(100, Value::Null).await;
    fleet.run(&format!("config set @web app large {}", "x".repeat(20_000))).await;
    let sent = async |fleet: &Fleet| fleet.mesh.broker_page("/varz").await["out_bytes"].as_u64().unwrap();

    // After its start, it compares everything.
    fleet.mesh.kill("serve").await;
    let before = sent(&fleet).await;
    fleet.mesh.restart("serve", "serve --state-dir serve").await.unwrap();
    Fleet::until(true, async || sent(&fleet).await - before > 2_000_000).await;
    sleep(Duration::from_secs(5)).await;

    let before = sent(&fleet).await;
    fleet.run("config set web1 app title second").await;
    sleep(Duration::from_secs(10)).await;
    let bytes = sent(&fleet).await - before;
    assert!(bytes < 1_000_000, "{bytes}");

    // A command with an old state writes to another machine.
    let mesh = fleet.broker().service().connect(false).await.unwrap().mesh;
    let jetstream = async_nats::jetstream::new(mesh.client().clone());
    let config = jetstream.get_stream(format!("KV_{CONFIG}")).await.unwrap();
    let subject = format!("$KV.{CONFIG}.web2.app.title");
    let entry = async || config.get_last_raw_message_by_subject(&subject).await.unwrap();

    let mut headers = HeaderMap::new();
    headers.insert("Mesh-Declared", entry().await.headers.get("Mesh-Declared").unwrap().as_str());
    jetstream.publish_with_headers(subject.clone(), headers, "1".into()).await.unwrap().await.unwrap();
    Fleet::until(true, async || entry().await.payload == r#""first""#).await;
}
