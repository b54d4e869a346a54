//! Tests how machines join a mesh, keep their logins valid and are removed.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use quartermaster_mesh_proto::accounts::Account;
use quartermaster_test_support::{repository, require};
use serde_json::{Value, json};

use crate::support::{Fleet, Program, eventually};

#[tokio::test]
async fn a_removed_machine_is_cut_off_and_returns_only_when_it_is_accepted() {
    let mut fleet = Fleet::with_app(2, Value::Null).await;
    let (web1, web2) =
        (fleet.machines("web1", "first good").await, fleet.machines("web2", "first good").await);
    for file in ["machine.nk", "provisioner-broker", "engine.creds"] {
        assert_eq!(fs::metadata(web1.directories[0].join(file)).unwrap().permissions().mode() & 0o777, 0o600);
    }
    fleet.run("remove web1").await;
    assert!(fleet.login("web1", "web1").await.is_err());
    Fleet::until((0, 2), async || (fleet.connections("web1").await, fleet.connections("web2").await)).await;
    Fleet::until(false, async || fleet.run("vault keys").await.contains("web1")).await;

    // The broker's configuration doesn't bring the old account back.
    fleet.mesh.restart("broker", "broker").await.unwrap();
    assert!(fleet.login("web1", "web1").await.is_err() && fleet.login("web2", "web2").await.is_ok());
    fleet.run("vault set own/app/password < better").await;
    Fleet::all_have(&web2, "first better").await;
    assert_eq!(web1.files(), ["first good"]);
    drop(web1);

    let join = format!("join --dir web1 --timeout 0 < {}", fleet.run("invite web1").await);
    Fleet::until(true, async || {
        fleet.mesh.run(&join).await.unwrap_err().to_string().contains("accept web1 --key U")
    })
    .await;
    assert!(fleet.run("machine list").await.contains("web1\tpending\t@web @all"));
    fleet.run("accept web1").await;
    fleet.run(&join).await;
    fleet.machines("web1", "first better").await;
}

#[tokio::test]
async fn a_second_key_waits_and_replaces_the_first_when_it_is_accepted() {
    let fleet = Fleet::start().await;
    let token = fleet.run("invite web1").await;
    fleet.run(&format!("join --dir old < {token}")).await;
    let join = format!("join --dir new --timeout 0 < {token}");
    fleet.fails(&join, "an operator must run").await;
    fleet
        .fails(
            &format!("accept web1 --key {}", fleet.broker().controller.public()),
            "no matching join request",
        )
        .await;
    assert!(fleet.login("web1", "old").await.is_ok());
    fleet.run("accept web1").await;
    fleet.run(&join).await;
    assert!(fleet.login("web1", "old").await.is_err() && fleet.login("web1", "new").await.is_ok());

    // Keys that the operator has made are revoked, too.
    fleet.run("machine add db1").await;
    fs::copy(
        fleet.broker().site.path_of(&Account::Client { node: "db1".to_owned() }),
        fleet.mesh.dir.join("old/provisioner-broker"),
    )
    .unwrap();
    assert!(fleet.login("db1", "old").await.is_ok());
    fleet.run("machine rotate db1").await;
    assert!(fleet.login("db1", "old").await.is_err());
}

#[tokio::test]
async fn an_invitation_is_only_valid_for_its_names_and_its_time() {
    let fleet = Fleet::start().await;
    let (token, expired) = (fleet.run("invite web[1-5]").await, fleet.run("invite web1 --valid-for 0").await);
    for (node, token, says) in [
        ("web6", &token[..], "only for web[1-5]"),
        ("*", &token, "may only contain"),
        ("web1", &expired, "has expired"),
        ("web1", &token[..100], "the invitation is incomplete or invalid"),
    ] {
        fleet.fails(&format!("join --dir machine --node {node} < {token}"), says).await;
    }
    assert_eq!(fleet.run("machine list --json").await, "[]");
}

/// The broker's clock can't be changed, so short logins stand for a jump of 30 days: all of them expire
/// before they can be renewed.
#[tokio::test]
async fn machines_renew_their_logins_even_after_they_expired_or_the_signing_keys_were_replaced() {
    let mut fleet = Fleet::with_app(2, Value::Null).await;
    fleet.mesh.restart("serve", "serve --login-lifetime 10").await.unwrap();
    let machines = fleet.machines("web[1-2]", "first good").await;
    eventually("a renewal", || machines.directories[0].join("engine/login.jwt").exists().then_some(())).await;
    fleet.mesh.kill("serve").await;
    Fleet::until(0, async || fleet.connections("web").await).await;
    fleet.assign("@web", "expired", Value::Null).await;
    fleet.mesh.restart("serve", "serve").await.unwrap();
    Fleet::all_have(&machines, "expired").await;

    // The renewed logins were saved.
    drop(machines);
    fleet.mesh.kill("serve").await;
    fleet.assign("@web", "restarted", Value::Null).await;
    let machines = fleet.machines("web[1-2]", "restarted").await;

    let stolen = fleet.broker().service();
    fleet.run("init --replace-service-keys").await;
    assert!(stolen.connect(false).await.is_err());
    Fleet::until(0, async || fleet.connections("web").await).await;
    fleet.mesh.restart("serve", "serve").await.unwrap();
    fleet.assign("@web", "replaced", Value::Null).await;
    Fleet::all_have(&machines, "replaced").await;
}

#[tokio::test]
async fn only_a_machine_with_a_provider_follows_all_assignments() {
    let fleet = Fleet::with_app(2, Value::Null).await;
    let machines = fleet.machines("web[1-2]", "first good").await;
    let assign = async |node: &str, name: &str, template: &str, mut module: Value| {
        module["files"] =
            json!([{"path": "/out", "template": "t", "owner-at-runtime": "owned", "mode": "0600"}]);
        fs::create_dir_all(fleet.mesh.dir.join(name)).unwrap();
        fs::write(fleet.mesh.dir.join(name).join("t"), template).unwrap();
        fs::write(fleet.mesh.dir.join("m.json"), module.to_string()).unwrap();
        fleet.run(&format!("assign {node} {name} --module m.json --templates {name}")).await;
    };
    assign("web1", "db", "${consumers:sql}", json!({"provides": ["sql"]})).await;
    assign(
        "web2",
        "shop",
        "${bound:sql:user}",
        json!({"provisions": [{"provision": "sql", "provider": "db", "credential": "pair"}]}),
    )
    .await;
    fleet.run("machine add web1 --provider db").await;
    fleet.run(r#"bind web2 shop sql {"state":"bound","user":"shop"}"#).await;
    for folder in &machines.directories {
        eventually("both sides know each other", || {
            fs::read_to_string(folder.join("root/out")).ok()?.find("shop")
        })
        .await;
    }
    let consumers = async || {
        let page = fleet.mesh.broker_page("/jsz?consumers=true").await;
        let list = |value: &Value, name: &str| value[name].as_array().cloned().unwrap_or_default();
        let streams =
            list(&page, "account_details").into_iter().flat_map(|account| list(&account, "stream_detail"));
        let consumers = streams.flat_map(|stream| list(&stream, "consumer_detail"));
        let mut names: Vec<_> = consumers
            .map(|one| format!("{} {}", one["name"], one["stream_name"]).replace('"', ""))
            .filter(|name| name.contains(":web"))
            .collect();
        names.sort();
        names
    };
    let expected = ["provisioner:web1 KV_mesh-controller_assignments"];
    Fleet::until(expected.map(String::from).to_vec(), consumers).await;
}

/// The tutorial's blocks of commands after the build, each with the output that is shown after it.
fn tutorial_steps() -> Vec<(String, String)> {
    let page = fs::read_to_string(repository().join("docs/mesh/tutorial.md")).unwrap();

    let mut steps: Vec<(String, String)> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        let (language, text) = block.split_once('\n').unwrap();
        if language == "sh" {
            steps.push((text.to_owned(), String::new()));
        } else {
            steps.last_mut().unwrap().1.push_str(text);
        }
    }
    steps.split_off(1)
}

/// In the output that the tutorial shows, `…` stands for any text in its line, or for any lines if it is alone.
fn line_pattern(line: &str) -> String {
    if line == "…" {
        return r"(?:.*\n)*".to_owned();
    }
    fancy_regex::escape(line).replace('…', ".*") + r"\n"
}

/// Runs the tutorial with another folder and port.
#[tokio::test]
async fn the_tutorial_works_as_written() {
    const END_OF_STEP: &str = "end-of-step\n";

    let nats = require::nats_server();
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("t").display().to_string();
    let port =
        (30_000..32_000).find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap();
    let here = |text: &str| text.replace("4222", &port.to_string()).replace("/tmp/mesh", &folder);

    let steps = tutorial_steps();
    let commands: Vec<_> = steps.iter().map(|(commands, _)| here(commands)).collect();
    let script = commands.join(&format!("echo {END_OF_STEP}"));

    let mut bash = Command::new("bash");
    let program = quartermaster_emulator::program("quartermaster-mesh").unwrap();
    let folders = [program.parent(), nats.parent()].map(|folder| folder.unwrap().display().to_string());
    bash.env("PATH", format!("{}:/usr/bin:/bin", folders.join(":")));
    bash.args(["-ec", &format!("trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n{script}")]);
    let mut tutorial = Program::start(bash, dir.path(), "tutorial");
    assert!(tutorial.ended().await.success());

    let log = tutorial.log();
    assert!(!log.to_lowercase().contains("warning"));
    assert_eq!(log.split(END_OF_STEP).count(), steps.len());
    for ((commands, shown), printed) in steps.iter().zip(log.split(END_OF_STEP)) {
        let pattern: String = here(shown).lines().map(line_pattern).collect();
        let is_shown = fancy_regex::Regex::new(&format!("^{pattern}$")).unwrap().is_match(printed).unwrap();
        assert!(is_shown, "{commands}\nprints:\n{printed}\nbut the tutorial shows:\n{shown}");
    }
}
