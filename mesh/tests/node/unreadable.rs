//! A mesh whose state other releases read and write too.

use std::io::Read as _;

use async_nats::HeaderMap;
use flate2::read::{GzDecoder, GzEncoder};
use quartermaster_mesh::operator::Site;
use quartermaster_mesh_proto::key::{DECLARED, MEMBERS};
use quartermaster_mesh_proto::plan::Digest;
use serde_json::{Value, json};

use crate::growth::{accounts, bucket};
use crate::support::Team;

const HEAD: &str = "state.of.the.mesh";
const REFUSAL: &str = "cannot read a plan of app";

/// The format and the value of an entry.
async fn get(team: &Team, name: &str, key: &str) -> (String, Vec<u8>) {
    let [_, state] = accounts(team).await;
    let subject = format!("$KV.{name}.{key}");
    let entry = bucket(&state, name).await.get_last_raw_message_by_subject(&subject).await.unwrap();
    (entry.headers.get("Mesh-Format").unwrap().to_string(), entry.payload.to_vec())
}

async fn put(team: &Team, name: &str, key: &str, format: &str, value: Vec<u8>) {
    let [_, state] = accounts(team).await;
    let mut headers = HeaderMap::new();
    headers.insert("Mesh-Format", format);
    state
        .publish_with_headers(format!("$KV.{name}.{key}"), headers, value.into())
        .await
        .unwrap()
        .await
        .unwrap();
}

async fn set_format(team: &Team, name: &str, key: &str, format: &str) {
    let (_, value) = get(team, name, key).await;
    put(team, name, key, format, value).await;
}

/// Declares the plans of `app` again, with a way of writing its file that no release knows.
async fn make_plans_unreadable(team: &Team) {
    let mut head: Value = serde_json::from_slice(&get(team, DECLARED, HEAD).await.1).unwrap();
    let mut declaration: Value = serde_json::from_str(head["declaration"]["text"].as_str().unwrap()).unwrap();
    let digest = &mut declaration["modules"]["app"]["sha256"];
    let key = |digest: &Value| format!("state.part.{}.0", digest.as_str().unwrap());

    let mut part = String::new();
    GzDecoder::new(&get(team, DECLARED, &key(digest)).await.1[..]).read_to_string(&mut part).unwrap();
    let mut packed = Vec::new();
    let part = part.replace("owned", "owned+later");
    GzEncoder::new(part.as_bytes(), flate2::Compression::fast()).read_to_end(&mut packed).unwrap();
    *digest = json!(Digest::of(&packed).to_string().trim_start_matches("sha256:"));
    put(team, DECLARED, &key(digest), "4", packed).await;

    declaration["number"] = json!(declaration["number"].as_u64().unwrap() + 1);
    let text = declaration.to_string();
    let signature =
        Site::open(&team.at("mesh")).unwrap().signer().unwrap().sign(0, "declare", text.as_bytes());
    head["declaration"] = json!({"text": text, "signature": signature});
    put(team, DECLARED, HEAD, "4", head.to_string().into()).await;
}

async fn declared() -> Team {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", json!({"max_parallel": 1}));
    team.write_site("web[1-3]", "first");
    team.ok("apply site").await;
    team
}

#[tokio::test]
async fn declaration_and_its_copy_state_their_format() {
    let team = declared().await;
    assert_eq!(get(&team, DECLARED, HEAD).await.0, "5");
    assert_eq!(std::fs::read_to_string(team.at("mesh/copy/format.json")).unwrap(), r#"{"format":5}"#);
}

#[tokio::test]
async fn unreadable_plan_can_only_be_removed_or_replaced() {
    let team = declared().await;
    team.ok("group add prod web1").await;
    make_plans_unreadable(&team).await;
    let before = get(&team, DECLARED, HEAD).await;

    for line in [
        "config set @web app title bad",
        "config set @web app title bad --now",
        "group remove prod web1",
        "group add web web4",
        "apply site",
        "export exported",
    ] {
        team.fails(line, REFUSAL).await;
    }
    assert_eq!(get(&team, DECLARED, HEAD).await, before);

    team.ok("group add db db1").await;
    team.ok("group remove web web3").await;
    // The test has kept the ID of the first plan's text.
    team.write_app("site", "${config:title}!", Value::Null);
    team.ok("apply site --now --no-prune").await;
    team.ok("config set @web app title second").await;
}

#[tokio::test]
async fn rollout_of_unreadable_plan_waits() {
    let mut team = declared().await;
    team.kill("serve");
    team.run("config set @web app title bad").await;
    make_plans_unreadable(&team).await;
    team.ok("group remove web web1 --now").await;
    assert_eq!(team.json("rollout status app").await["state"], "running");

    team.start("serve2", "serve --state-dir serve");

    assert!(team.logged("serve2", "a rollout cannot continue").await.contains(REFUSAL));
    let [mesh, _] = accounts(&team).await;
    let name = quartermaster_mesh_proto::key::CONFIG;
    let subject = format!("$KV.{name}.web3.app.title");
    let entry = bucket(&mesh, name).await.get_last_raw_message_by_subject(&subject).await.unwrap();
    assert_eq!(entry.payload, r#""first""#);
}

#[tokio::test]
async fn machine_is_removed_despite_newer_entries() {
    let team = declared().await;
    let _machines = team.machines("web[1-3]", "first").await;
    set_format(&team, DECLARED, HEAD, "99").await;
    set_format(&team, MEMBERS, "member.web1", "99").await;
    put(&team, MEMBERS, "unmerged.1", "99", b"{}".to_vec()).await;

    team.fails("group add db db1", "has format 99").await;
    team.ok("machine remove web1").await;

    team.write("mesh/copy/format.json", r#"{"format":99}"#);
    set_format(&team, MEMBERS, "access", "99").await;
    team.fails("machine remove web2", "access has format 99").await;

    for (name, may_log_in) in [("web1", false), ("web2", false), ("web3", true)] {
        assert_eq!(team.may_log_in(name, "machines").await, [may_log_in], "{name}");
    }
}
