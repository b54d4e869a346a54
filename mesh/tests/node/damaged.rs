//! The members and the other small stores: old formats open whole, and nothing acts on a file that is damaged
//! or has a newer format.

use std::fs;

use quartermaster_mesh::operator::Site;
use serde_json::Value;

use crate::stored::sample;
use crate::support::Team;

/// The members of the sample `next`, as `export` writes them in format 2.
const MEMBERS: &str = include_str!("../../../tests/upgrades/stored/next/members.jsonl");

/// The sample after a loss of everything but the keys. Returns it with its members in format 1.
async fn after_a_loss() -> (Team, String) {
    let mut team = sample("next");
    let members = fs::read_to_string(team.at("mesh/copy/members.jsonl")).unwrap();
    team.sh("rm -r mesh/broker mesh/copy mesh/site.json mesh/nats.conf");
    team.ok(&format!("init --broker {}", team.servers())).await;

    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web[1-4]", "first");
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;
    (team, members)
}

/// The sample's revocations end on 2027-01-03, and a restore drops those that have ended. This moves their
/// end to 2096 and signs them again. All other bytes stay.
fn with_lasting_revocations(team: &Team, members: &str) -> String {
    let controller = Site::open(&team.at("mesh")).unwrap().signer().unwrap();
    let extended = members.replace(":1798994871", ":4000000000");
    assert_ne!(extended, members);

    let line = extended.lines().find(|line| line.starts_with(r#"{"access":"#)).unwrap();
    let record: Value = serde_json::from_str(line).unwrap();
    let text = record["access"]["text"].as_str().unwrap();
    let signature = record["access"]["signature"].as_str().unwrap();
    extended.replace(signature, &controller.sign(0, "access", text.as_bytes()))
}

async fn check_restores(team: &Team, members: &str) {
    team.write("site/members.jsonl", with_lasting_revocations(team, members));
    team.ok("apply site").await;

    let listed = team.json("machine list").await;
    let states: Vec<_> = listed.as_array().unwrap().iter().map(|one| &one["state"]).collect();
    assert_eq!(states, ["joined", "joined", "joined", "removed"]);
    let settings: Value = serde_json::from_slice(&fs::read(team.at("mesh/site.json")).unwrap()).unwrap();
    assert_eq!(settings["broker"]["revoked"].as_object().unwrap().len(), 2);

    team.ok("export site --members").await;
    assert!(fs::read_to_string(team.at("site/members.jsonl")).unwrap().starts_with("{\"format\":2}\n"));
}

#[tokio::test]
async fn members_of_format_1_open_whole() {
    let (team, members) = after_a_loss().await;
    check_restores(&team, &members).await;
}

#[tokio::test]
async fn members_saved_on_windows_open_whole() {
    let (team, _) = after_a_loss().await;
    check_restores(&team, &format!("\u{feff}{}", MEMBERS.trim_end().replace('\n', "\r\n\r\n"))).await;
}

#[tokio::test]
async fn damaged_members_stop_commands() {
    let (team, _) = after_a_loss().await;
    for (text, says) in [
        (MEMBERS.replacen('\n', "\n<<<<<<< HEAD\n", 1), "line 2 is damaged"),
        (MEMBERS.replace("{\"access\"", "{\"other\""), "line 2 is damaged"),
        (MEMBERS.replace(r#"generation\":0"#, r#"generation\":1"#), "line 2 is damaged (invalid signature"),
        (MEMBERS.replace(r#""removed":""#, r#""removed":"x"#), "line 6 is damaged (invalid signature"),
        (MEMBERS[..MEMBERS.len() - 20].to_owned(), "line 6 is damaged"),
        (MEMBERS.replace("{\"format\":2}", "{\"format\":3,\"more\":1}"), "the file has format 3"),
    ] {
        team.write("site/members.jsonl", &text);
        for line in ["apply site", "diff site", "export site --members"] {
            team.fails(line, &format!("site/members.jsonl: {says}")).await;
        }
        assert_eq!(fs::read_to_string(team.at("site/members.jsonl")).unwrap(), text);
    }
    assert_eq!(team.ok("config list").await, "");
    assert_eq!(team.ok("machine list --json").await, "[]");
}

#[tokio::test]
async fn damaged_stores_stop_services() {
    let mut team = sample("next");
    let node = format!(
        "node --node web1 --server {} --creds machines/web1/provisioner-broker --state-dir client --allow-root",
        team.servers()
    );
    let newer = "{\"format\":9}\n";
    for (line, file, text, says) in [
        ("serve", "mesh/copy/members.jsonl", "{\n", "members.jsonl: line 1 is damaged"),
        ("serve", "mesh/copy/members.jsonl", newer, "has format 9"),
        ("serve", "mesh/copy/head.json", "{", "head.json is damaged"),
        ("serve", "mesh/copy/registry.json", "{", "registry.json is damaged"),
        ("serve", "mesh/copy/progress/1", "{", "progress/1 is damaged"),
        ("serve", "mesh/copy/format.json", newer, "has format 9"),
        ("serve", "mesh/service.json", newer, "has format 9"),
        ("vault", "mesh/vault/store.members.jsonl", "{\n", "members.jsonl: line 1 is damaged"),
        (&node, "client/pins.json", "{", "pins.json is damaged"),
        (&node, "client/pins.json", newer, "has format 9"),
    ] {
        team.write(file, text);
        team.start("service", line);
        let service = team.programs.get_mut("service").unwrap();
        assert_eq!(service.ended().await.code(), Some(78), "{file}");
        assert!(service.log().contains(says), "{file}");

        assert_eq!(fs::read_to_string(team.at(file)).unwrap(), text);
        team.sh(&format!("rm {file} service.log"));
    }
}

#[tokio::test]
async fn serve_survives_an_interrupted_append() {
    let mut team = sample("next");
    team.sh("printf '\\0\\0}}\\n{\"member\":{' >> mesh/copy/members.jsonl");
    team.start_brokers();
    team.start("serve", "serve");

    team.logged("serve", "was not written completely").await;
    team.logged("serve", "machines can join").await;
}

#[tokio::test]
async fn failed_export_keeps_the_members() {
    let (team, _) = after_a_loss().await;
    check_restores(&team, MEMBERS).await;
    let before = fs::read(team.at("site/members.jsonl")).unwrap();

    let mesh = env!("CARGO_BIN_EXE_quartermaster-mesh");
    team.sh(&format!(
        "trap '' XFSZ; ulimit -f 1; '{mesh}' export site --members --site mesh 2>&1 | grep 'too large'"
    ));
    assert_eq!(fs::read(team.at("site/members.jsonl")).unwrap(), before);
}
