//! What lets the services carry many machines, and the repairs that must still happen.

use std::io::{Read as _, Write as _};

use async_nats::jetstream::{self, Context, stream};
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use quartermaster_mesh_proto::key::{CONFIG, NEEDS};
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

const ROLLOUTS: &str = "mesh-service_rollouts";

/// JetStream with the logins of `serve`: for the machines' account, and for the state's.
pub async fn accounts(team: &Team) -> [Context; 2] {
    let connections = team.broker().service().connect(false).await.unwrap();
    [connections.mesh, connections.state].map(|connection| jetstream::new(connection.client().clone()))
}

pub async fn bucket(account: &Context, name: &str) -> stream::Stream {
    account.get_stream(format!("KV_{name}")).await.unwrap()
}

async fn declared(machines: &str, policy: Value) -> Team {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", policy);
    team.write_site(machines, "first");
    team.ok("apply site").await;
    team
}

/// No machine runs, so no survey can notice the damage.
#[tokio::test]
async fn damaged_entries_are_repaired_slow() {
    let team = declared("web[1-2]", Value::Null).await;
    let [mesh, _] = accounts(&team).await;
    let config = bucket(&mesh, CONFIG).await;
    let subject = format!("$KV.{CONFIG}.web1.app.title");
    let is_right = async || {
        config
            .get_last_raw_message_by_subject(&subject)
            .await
            .is_ok_and(|entry| entry.payload == r#""first""#)
    };

    // The comparison that follows `apply` may repair the first.
    mesh.delete_stream(format!("KV_{CONFIG}")).await.unwrap();
    Fleet::until(true, &is_right).await;

    mesh.publish(subject.clone(), "1".into()).await.unwrap().await.unwrap();
    Fleet::until(true, &is_right).await;

    for _ in 0..2 {
        config.purge().filter(&subject).await.unwrap();
        Fleet::until(true, &is_right).await;
    }
}

#[tokio::test]
async fn full_bucket_is_shown_and_grows() {
    let mut team = declared("web1", Value::Null).await;
    let _machine = team.machines("web1", "first").await;
    let [mesh, _] = accounts(&team).await;
    let needs = async || bucket(&mesh, NEEDS).await.cached_info().clone();
    Fleet::until(1, async || needs().await.state.messages).await;

    team.kill("serve");
    let full = needs().await;
    let max_bytes = i64::try_from(full.state.bytes).unwrap() + 1;
    mesh.update_stream(stream::Config { max_bytes, ..full.config }).await.unwrap();
    team.fails("status --fail-on any", &format!("KV_{NEEDS} has used")).await;

    team.start("serve", "serve --state-dir serve");
    team.wait_for(Ready::Everything).await;
    assert!(needs().await.config.max_bytes > max_bytes);
}

#[tokio::test]
async fn survey_does_not_list_values() {
    let fleet = Fleet::with_app(1, Value::Null).await;
    let name = "x".repeat(100);
    for number in 0..10 {
        fleet.run(&format!("config set @web app {name}{number} 1")).await;
    }
    let _machine = fleet.machines("web1", "first good").await;
    Fleet::until(true, async || fleet.run("status").await.starts_with('✓')).await;

    let sent = async || {
        let page = fleet.mesh.broker_page("/connz").await;
        let all = page["connections"].as_array().unwrap().iter();
        let own = all.filter(|one| one["name"].as_str().is_some_and(|name| name.contains("web1")));
        own.map(|one| one["in_bytes"].as_u64().unwrap()).sum::<u64>()
    };

    // The names alone have 1,000 bytes. A survey of `serve` may come in between, and only adds to the count.
    Fleet::until(true, async || {
        let before = sent().await;
        let has_answered = fleet.run("status").await.starts_with('✓');
        has_answered && (1..1_000).contains(&(sent().await - before))
    })
    .await;
}

async fn progress_record(state: &Context) -> Value {
    let subject = format!("$KV.{ROLLOUTS}.progress.app");
    let entry = bucket(state, ROLLOUTS).await.get_last_raw_message_by_subject(&subject).await.unwrap();
    assert_eq!(entry.headers.get("Mesh-Format").unwrap().as_str(), "4");

    let mut text = String::new();
    GzDecoder::new(&entry.payload[..]).read_to_string(&mut text).unwrap();
    serde_json::from_str(&text).unwrap()
}

#[tokio::test]
async fn large_progress_survives_losses() {
    let mut team = declared("web[1-50]", json!({"min_healthy_time": "10m"})).await;
    let machine = team.machines("web1", "first").await;
    team.ok("config set @web app title second").await;
    Fleet::all_have(&machine, "second").await;

    let [_, state] = accounts(&team).await;
    assert_eq!(progress_record(&state).await["machines"].as_object().unwrap().len(), 1);

    // `serve` would record that the machine is gone, and could be killed before its copy has that record.
    team.kill("serve");

    // This operator has no copy, and no worker could find out again that an offline machine is changing.
    team.copy_keys("reader");
    drop(machine);
    let is_whole = async |team: &Team| {
        let shown = team.run("rollout status app --json --site reader").await.out;
        let machines = &serde_json::from_str::<Value>(&shown).unwrap_or_default()["machines"];
        machines["changing"] == json!(["web1"]) && machines["never-seen"].as_array().map(Vec::len) == Some(49)
    };

    for lost in ["progress.layer.>", "progress.>"] {
        team.kill("serve");
        let purged = bucket(&state, ROLLOUTS).await.purge().filter(format!("$KV.{ROLLOUTS}.{lost}")).await;
        assert!(purged.unwrap().purged > 0);
        assert!(!is_whole(&team).await);

        team.start("serve", "serve --state-dir serve");
        Fleet::until(true, async || is_whole(&team).await).await;
    }
}

#[tokio::test]
async fn stalled_rollout_is_a_problem() {
    let mut team = declared("web1", json!({"min_healthy_time": "10m"})).await;
    let machine = team.machines("web1", "first").await;
    team.ok("config set @web app title second").await;
    Fleet::all_have(&machine, "second").await;
    team.wait_for(Ready::Everything).await;

    // Two minutes pass without a worker.
    team.kill("serve");
    let [_, state] = accounts(&team).await;
    let mut record = progress_record(&state).await;
    record["moved"]["at"] = json!(record["moved"]["at"].as_i64().unwrap() - 120);
    let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(record.to_string().as_bytes()).unwrap();
    let sent = state.publish(format!("$KV.{ROLLOUTS}.progress.app"), packed.finish().unwrap().into());
    sent.await.unwrap().await.unwrap();

    team.fails("status --fail-on any", "the rollout of app has stalled").await;

    team.ok("rollout pause app").await;
    assert!(!team.ok("status").await.contains("stalled"));
}
