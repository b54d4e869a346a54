//! Commands that only read change neither the broker nor the operator's folder.

use std::collections::BTreeMap;
use std::fs;

use futures::future::join_all;
use quartermaster_mesh::operator::{OwnBrokerSite, Site};
use serde_json::Value;

use crate::stored::sample;
use crate::support::{Ran, Team};

const READING: [&str; 14] = [
    "status",
    "report",
    "show",
    "show web1 app",
    "group list",
    "machine list",
    "config list",
    "config get @web app title",
    "config why web1 app title",
    "rollout status",
    "rollout status app",
    "diff site",
    "export site --members",
    "vault list",
];

/// The files of the operator's folder, and the messages of each stream as the broker counts them.
async fn stored(team: &Team) -> (String, BTreeMap<String, [u64; 2]>) {
    team.sh("find mesh -path mesh/broker -prune -o -type f -exec cksum {} + | sort > sums");
    let files = fs::read_to_string(team.at("sums")).unwrap();

    let broker = OwnBrokerSite::open(&Site::open(&team.at("mesh")).unwrap()).unwrap().unwrap();
    let connections = broker.service().connect(false).await.unwrap();
    let mut streams = BTreeMap::new();
    for (connection, name) in [
        (&connections.state, "KV_mesh-controller_declared"),
        (&connections.state, "KV_mesh-service_rollouts"),
        (&connections.state, "KV_mesh-service_members"),
        (&connections.mesh, "KV_mesh-controller_assignments"),
        (&connections.mesh, "KV_mesh-config_resolved"),
    ] {
        let stream = connection.jetstream().get_stream(name).await.unwrap();
        let state = &stream.cached_info().state;
        streams.insert(name.to_owned(), [state.last_sequence, state.messages]);
    }
    (files, streams)
}

async fn start_broker(team: &mut Team) {
    team.sh("rm -f broker1.log");
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;
}

async fn read_everything(team: &Team) -> BTreeMap<&'static str, Ran> {
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web[1-4]", "other");

    let before = stored(team).await;
    let results = join_all(READING.map(|line| team.run(line))).await;
    team.ok("needs").await;
    assert_eq!(stored(team).await, before);
    READING.into_iter().zip(results).collect()
}

#[tokio::test]
async fn old_format_is_not_converted() {
    let mut team = sample("0.2.0");
    start_broker(&mut team).await;

    for (line, ran) in read_everything(&team).await {
        assert!(ran.code == Some(1) && ran.err.contains("`quartermaster-mesh init`"), "{line}: {ran:?}");
    }
    team.ok("init").await;
    team.ok("report").await;
}

#[tokio::test]
async fn folder_gets_no_copy() {
    let mut team = sample("next");
    team.sh("rm -r mesh/copy");
    start_broker(&mut team).await;

    for (line, ran) in read_everything(&team).await {
        assert!(ran.code == Some(0) || line == "vault list", "{line}: {ran:?}");
    }
}

#[tokio::test]
async fn lost_state_is_not_written_back() {
    let mut team = sample("next");
    team.sh("rm -r mesh/broker; mkdir site; cp mesh/copy/members.jsonl site");
    start_broker(&mut team).await;

    let groups = team.run("group list").await;
    assert_eq!(groups.out, fs::read_to_string(team.at("seen/groups.txt")).unwrap());
    assert!(groups.err.contains("a local copy is shown"), "{groups:?}");

    let results = read_everything(&team).await;
    assert!(stored(&team).await.1.values().all(|counts| *counts == [0, 0]));
    assert_eq!(results["export site --members"].code, Some(0));
    let members = fs::read_to_string(team.at("site/members.jsonl")).unwrap();
    assert_eq!(members.matches("{\"member\":").count(), 4, "the export keeps what the broker has lost");
}

#[tokio::test]
async fn newer_service_keys_are_not_saved() {
    let mut team = Team::init(1, "").await;
    start_broker(&mut team).await;
    team.copy_keys("other");
    team.copy_keys("before");
    team.ok("init --replace-service-keys").await;

    team.ok("machine list --site other").await;
    team.sh("diff -r before other");
}
