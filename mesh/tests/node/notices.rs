//! Machines that have joined follow their entries with notices and a cursor, and with consumers only if they
//! must.

use std::time::Duration;

use async_nats::jetstream::stream::Config;
use futures::StreamExt as _;
use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_mesh::broker::BrokerConnection;
use quartermaster_mesh_proto::key::{CONFIG, MACHINES, kv_subject};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{Fleet, Team};

/// A mesh whose machine `web1` has the title `first`, and a connection with the login of `serve`.
async fn running() -> (Team, EmulatedMachines, BrokerConnection) {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;

    let machine = team.machines("web1", "first").await;
    let connection = team.broker().service().connect(false).await.unwrap().mesh;
    (team, machine, connection)
}

async fn change(team: &Team, machine: &EmulatedMachines, title: &str) {
    team.ok(&format!("config set @web app title {title} --now")).await;
    Fleet::all_have(machine, title).await;
}

/// The consumers of the machines' stream, with the times of their creation.
async fn consumers(connection: &BrokerConnection) -> Vec<String> {
    let stream = connection.jetstream().get_stream(MACHINES).await.unwrap();
    stream
        .consumers()
        .map(Result::unwrap)
        .map(|info| format!("{} {}", info.name, info.created))
        .collect()
        .await
}

async fn settings(connection: &BrokerConnection) -> Config {
    connection.jetstream().get_stream(MACHINES).await.unwrap().cached_info().config.clone()
}

#[tokio::test]
async fn start_and_change_need_no_consumer() {
    let (team, machine, connection) = running().await;
    change(&team, &machine, "second").await;
    assert_eq!(consumers(&connection).await, [""; 0]);
}

#[tokio::test]
async fn archives_of_any_size_arrive() {
    let (team, machine, _) = running().await;

    // The first has several chunks, and the second is too large for one answer.
    for (title, parts) in [("second", 1), ("third", 16)] {
        for part in 0..parts {
            team.write(&format!("site/modules/app/templates/part{part}"), "x".repeat(300_000));
        }
        team.write_app("site", title, Value::Null);
        team.ok("apply site --now").await;
        Fleet::all_have(&machine, title).await;
    }
}

#[tokio::test]
async fn earlier_stream_gets_the_settings() {
    let (mut team, machine, connection) = running().await;
    let earlier = Config {
        max_messages_per_subject: 1,
        allow_direct: false,
        republish: None,
        ..settings(&connection).await
    };
    connection.jetstream().update_stream(earlier).await.unwrap();

    team.start("serve", "serve --state-dir serve");
    Fleet::until((2, true, true), async || {
        let config = settings(&connection).await;
        (
            config.max_messages_per_subject,
            config.allow_direct,
            config.republish.is_some_and(|to| to.headers_only),
        )
    })
    .await;
    change(&team, &machine, "second").await;
}

#[tokio::test]
async fn too_many_keys_need_a_consumer() {
    let (team, machine, connection) = running().await;
    for number in 0..1_025 {
        connection
            .client()
            .publish(kv_subject(CONFIG, &format!("web1.other.key{number}")), "1".into())
            .await
            .unwrap();
    }

    Fleet::until(1, async || consumers(&connection).await.len()).await;
    change(&team, &machine, "second").await;
}

#[tokio::test]
async fn new_stream_is_read_whole() {
    let (team, machine, connection) = running().await;
    for number in 0..30 {
        let subject = kv_subject(CONFIG, &format!("web1.other.key{}", number % 6));
        connection.jetstream().publish(subject, "1".into()).await.unwrap().await.unwrap();
    }
    change(&team, &machine, "second").await;

    // The next command creates it again, with lower sequence numbers.
    connection.jetstream().delete_stream(MACHINES).await.unwrap();
    change(&team, &machine, "third").await;
}

/// Stands in for `serve`. It loses the first read after a notice, and lets the next three see an earlier
/// state. Polls never see the change.
async fn relay_badly(connection: &BrokerConnection, mut requests: async_nats::Subscriber, earlier: u64) {
    let mut reads = 0;
    while let Some(message) = requests.next().await {
        let asked: Value = serde_json::from_slice(&message.payload).unwrap();
        let mut get = json!({"multi_last": [asked["filter"]], "seq": asked["from"]});
        if asked["filter"] == "mesh-machines.web1.>" {
            reads += u32::from(asked["from"] == 0);
            match reads {
                1 => continue,
                0..=4 => get["up_to_seq"] = earlier.into(),
                _ => {}
            }
        }

        let subject = format!("$JS.API.DIRECT.GET.{}", asked["stream"].as_str().unwrap());
        connection
            .client()
            .publish_with_reply(subject, message.reply.unwrap(), get.to_string().into())
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn lost_and_stale_answers_are_retried() {
    let (mut team, machine, connection) = running().await;
    let requests = connection.client().subscribe("mesh-service.read.>").await.unwrap();
    let earlier =
        connection.jetstream().get_stream(MACHINES).await.unwrap().cached_info().state.last_sequence;
    team.kill("serve");

    tokio::select! {
        () = relay_badly(&connection, requests, earlier) => panic!("the subscription has ended"),
        () = change(&team, &machine, "second") => {}
    }
    assert_eq!(consumers(&connection).await, [""; 0]);
}

#[tokio::test]
async fn poll_makes_up_for_lost_notices_slow() {
    let (team, machine, connection) = running().await;
    let mut silent = settings(&connection).await;
    silent.republish = None;
    connection.jetstream().update_stream(silent).await.unwrap();

    change(&team, &machine, "second").await;
    assert_eq!(consumers(&connection).await, [""; 0]);
}

#[tokio::test]
async fn consumers_last_only_while_serve_is_away_slow() {
    let (mut team, machine, connection) = running().await;
    team.kill("serve");
    change(&team, &machine, "second").await;
    assert_ne!(consumers(&connection).await, [""; 0]);

    team.start("serve", "serve --state-dir serve");
    let stream = connection.jetstream().get_stream(MACHINES).await.unwrap();
    Fleet::until(false, async || {
        stream.consumer_info("provisioner:web1").await.is_ok_and(|info| info.push_bound)
    })
    .await;
    change(&team, &machine, "third").await;
}

#[tokio::test]
async fn hanging_serve_is_bypassed_slow() {
    let (team, machine, _) = running().await;
    drop(machine);
    team.ok("config set @web app title second --now").await;
    let token = team.ok("invite web1").await;

    team.programs["serve"].signal(Signal::STOP);
    let machine = EmulatedMachines::start(&team.at("machines"), &token, &["web1".to_owned()]).unwrap();
    Fleet::all_have(&machine, "second").await;
}

#[tokio::test]
async fn stalled_broker_causes_no_consumers_slow() {
    let (team, machine, _) = running().await;
    team.programs["broker1"].signal(Signal::STOP);
    tokio::time::sleep(Duration::from_secs(20)).await;
    team.programs["broker1"].signal(Signal::CONT);

    change(&team, &machine, "second").await;
    let connection = team.broker().service().connect(false).await.unwrap().mesh;
    assert_eq!(consumers(&connection).await, [""; 0]);
}

#[tokio::test]
async fn bench_compares_two_sizes_slow() {
    let mut lab = tokio::process::Command::new(quartermaster_emulator::program("quartermaster-lab").unwrap());
    lab.args(
        "bench-mesh --grow-from 1 --machines 3 --modules 2 --values 2 --phases change,status,preview --json"
            .split(' '),
    );
    lab.args(["--time-limit", "90", "--nats-server"]).arg(quartermaster_test_support::require::nats_server());
    let output = lab.output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let rows: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let applied = rows.iter().filter(|row| row["what"] == "status: machines that are applied");
    let figures: Value = applied.map(|row| json!([row["measured"], row["growth"]])).collect();
    assert_eq!(figures, json!([[1.0, null], [3.0, 3.0]]));

    let previewed = rows.iter().filter(|row| row["what"] == "live preview: files that differ");
    assert_eq!(previewed.map(|row| row["measured"].clone()).collect::<Value>(), json!([2.0, 6.0]));
}
