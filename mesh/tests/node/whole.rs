//! Every change reaches a machine as one revision. Also secrets for groups.

use std::fs;
use std::time::Duration;

use async_nats::HeaderMap;
use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_mesh_proto::accounts::kv_stream;
use quartermaster_mesh_proto::key::CONFIG;
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest};
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

const APPLY: &str = "apply site --secret own/app/cert=word --secret own/app/key=word";

/// One machine, whose file has a word from the template, two values and two secrets.
struct Reloading {
    team: Team,
    machine: Option<EmulatedMachines>,
    policy: Value,
}

fn whole(word: &str) -> String {
    [word; 5].join(" ")
}

impl Reloading {
    async fn start(policy: Value) -> Self {
        let team = Team::running("").await;
        let script =
            "#!/bin/sh\ncd \"${0%/*}/..\"\nread -r line < root/etc/app.conf\necho \"$line\" >> loaded\n";
        team.write("reload", script);
        team.sh("mkdir -p machines/web1/commands; install -m 755 reload machines/web1/commands");

        let mut site = Self { team, machine: None, policy };
        site.write("1");
        site.team.ok(APPLY).await;
        site.boot().await;
        site.loads(&whole("1")).await;
        site
    }

    async fn boot(&mut self) {
        self.machine = Some(self.team.machines_in("machines", "web1", "").await);
    }

    /// The engine repeats a reload at its next start unless it has recorded it as done. That happens after
    /// the script has written its line, and before the module counts as applied.
    async fn shut_down(&mut self) {
        self.team.wait_for(Ready::Everything).await;
        self.machine = None;
    }

    /// Writes a revision in which everything is this word.
    fn write(&self, word: &str) {
        let reload = json!({"command": [self.team.at("machines/web1/commands/reload")]});
        let file = json!({"path": "/etc/app.conf", "template": "t", "owner-at-runtime": "owned", "on-change": reload});
        let module =
            json!({"files": [file], "secrets": [{"name": "cert"}, {"name": "key"}], "rollout": self.policy});
        let mesh =
            json!({"assignments": {"web1": ["app"]}, "values": {"web1": {"app": {"a": word, "b": word}}}});
        let template = word.to_owned() + " ${config:a} ${config:b} ${secret:cert} ${secret:key}";

        self.team.write("site/modules/app/module.json", module.to_string());
        self.team.write("site/modules/app/templates/t", template);
        self.team.write("site/mesh.yaml", mesh.to_string());
        self.team.write("word", word);
    }

    /// The file at each reload.
    fn loaded(&self) -> Vec<String> {
        let log = fs::read_to_string(self.team.at("machines/web1/loaded")).unwrap_or_default();
        log.lines().map(str::to_owned).collect()
    }

    async fn loads(&self, content: &str) {
        Fleet::until(Some(content.to_owned()), async || self.loaded().pop()).await;
    }

    /// For a second after a reload, the client collects changes in any case.
    async fn rest() {
        tokio::time::sleep(Duration::from_millis(1_100)).await;
    }
}

async fn reloads_once(policy: Value, option: &str) {
    let site = Reloading::start(policy).await;

    Reloading::rest().await;
    site.write("2");
    site.team.ok(&format!("{APPLY}{option}")).await;
    site.loads(&whole("2")).await;

    Reloading::rest().await;
    site.team.write("word", "3");
    site.team.ok(&format!("vault set --file own/app/cert=word --file own/app/key=word{option}")).await;
    site.loads("2 2 2 3 3").await;

    assert_eq!(site.loaded(), ["1 1 1 1 1", "2 2 2 2 2", "2 2 2 3 3"]);
}

#[tokio::test]
async fn one_reload_without_policy() {
    reloads_once(Value::Null, "").await;
}

#[tokio::test]
async fn one_reload_with_now() {
    reloads_once(json!({}), " --now").await;
}

#[tokio::test]
async fn returning_machine_waits_for_a_late_value_slow() {
    let mut site = Reloading::start(Value::Null).await;
    let connections = site.team.broker().service().connect(false).await.unwrap();
    let jetstream = async_nats::jetstream::new(connections.mesh.client().clone());
    let subject = format!("$KV.{CONFIG}.web1.app.b");
    let values = jetstream.get_stream(kv_stream(CONFIG)).await.unwrap();
    let old = values.get_last_raw_message_by_subject(&subject).await.unwrap();

    // The bucket ends up as if the command had been killed before it wrote `b`.
    site.shut_down().await;
    site.write("2");
    site.team.ok(&format!("{APPLY} --now")).await;
    site.team.kill("serve");
    let mut headers = HeaderMap::new();
    headers.insert("Mesh-Declared", old.headers.get("Mesh-Declared").unwrap().as_str());
    jetstream.publish_with_headers(subject, headers, old.payload).await.unwrap().await.unwrap();

    site.boot().await;
    Fleet::until(true, async || {
        assert_eq!(site.loaded(), [whole("1")]);
        site.team.json("report").await.to_string().contains(r#""kind":"revision""#)
    })
    .await;

    site.team.start("serve", "serve --state-dir serve");
    site.loads(&whole("2")).await;
    assert_eq!(site.loaded(), ["1", "2"].map(whole));
}

async fn is_all_or_nothing(policy: Value) {
    let site = Reloading::start(policy).await;
    let team = &site.team;

    // This one ends between its request to the vault and the declaration, because a key is only too long
    // with the name of the group's member.
    site.write("2");
    let key = "k".repeat(1_010);
    team.write("site/mesh.yaml", format!("groups: {{g: [a-much-longer-name]}}\nassignments: {{web1: [app]}}\nvalues:\n  '@g':\n    app:\n      {key}: 1\n"));
    let versions = team.ok("vault list").await;
    team.fails(&format!("{APPLY} --prune"), "the maximum is").await;
    assert_eq!(team.ok("vault list").await, versions);
    let staged =
        team.broker().service().connect(false).await.unwrap().ask_vault(ServiceRequest::ListStaged).await;
    assert_eq!(staged.unwrap(), ServiceReply::Staged(Vec::new(), Vec::new()));

    // This one is killed as soon as it has declared the change.
    site.write("3");
    let head = || fs::read(team.at("mesh/copy/head.json")).unwrap();
    let before = head();
    let mut command = team.command(APPLY).spawn().unwrap();
    while head() == before && command.try_wait().unwrap().is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    command.kill().unwrap();
    command.wait().unwrap();

    site.loads(&whole("3")).await;
    assert_eq!(site.loaded(), ["1", "3"].map(whole));
}

#[tokio::test]
async fn interrupted_apply_without_policy() {
    is_all_or_nothing(Value::Null).await;
}

#[tokio::test]
async fn interrupted_apply_with_policy() {
    is_all_or_nothing(json!({"min_healthy_time": "0s"})).await;
}

#[tokio::test]
async fn restored_stores_block_nothing_slow() {
    let mut site = Reloading::start(Value::Null).await;
    site.team.kill("vault");
    site.team.kill("broker");
    site.team.sh("mkdir backup; cp -a mesh/vault/store mesh/broker backup");
    site.team.start_brokers();
    site.team.start("vault", "vault");
    site.team.wait_for(Ready::Everything).await;
    site.write("2");
    site.team.ok(APPLY).await;
    site.loads(&whole("2")).await;

    // Neither knows the second revision, and the client forgets its secrets.
    site.shut_down().await;
    site.team.kill("vault");
    site.team.kill("broker");
    site.team.sh("rm -r mesh/broker; cp -a backup/broker mesh; cp backup/store mesh/vault");
    site.team.start_brokers();
    site.team.start("vault", "vault");
    site.team.wait_for(Ready::Vault).await;
    site.boot().await;

    site.team.write("word", "3");
    site.team.ok("vault set --file own/app/cert=word --file own/app/key=word").await;
    site.loads("2 2 2 3 3").await;
    assert_eq!(site.loaded(), ["1 1 1 1 1", "2 2 2 2 2", "2 2 2 3 3"]);
}

/// Three machines with a secret. web1 and web2 are in `@prod`, and web1 also in `@canary`.
async fn grouped(team: &Team, policy: Value) -> EmulatedMachines {
    let groups = "groups: {prod: [web1, web2], canary: {machines: [web1], priority: 5}, web: ['web[1-3]']}";
    team.write("site/mesh.yaml", format!("{groups}\nassignments: {{'@web': [app]}}\n"));
    team.write_app("site", "${secret:key}", policy);
    team.write("word", "all");
    team.ok("apply site --secret own/app/key=word").await;
    team.machines("web[1-3]", "all").await
}

#[tokio::test]
async fn most_specific_secret_wins() {
    let team = Team::running("").await;
    let machines = grouped(&team, Value::Null).await;

    for (command, files) in [
        ("vault set own/app/key/@prod < prod", "prod prod all"),
        ("vault set own/app/key/@canary < canary", "canary prod all"),
        ("group add prod web3 --priority 9", "prod prod prod"),
        ("vault set own/app/key/web3 < own", "prod prod own"),
        ("group remove prod web2", "prod all own"),
        ("vault delete own/app/key/@prod", "canary all own"),
    ] {
        team.ok(command).await;
        Fleet::until((command, files.to_owned()), async || (command, machines.files().join(" "))).await;
    }
    team.wait_for(Ready::Everything).await;

    team.fails("vault set own/app/key/@all < x", "use own/app/key").await;
    let misspelled = team.run("vault set own/app/key/@prud < x").await;
    assert!(misspelled.err.contains("there is no group @prud"), "{misspelled:?}");
}

#[tokio::test]
async fn group_secret_is_rolled_out_slow() {
    let team = Team::running("").await;
    let policy = json!({"max_parallel": 1, "min_healthy_time": "0s"});
    let machines = grouped(&team, policy.clone()).await;
    assert_eq!(team.json("group add other web2").await["rollouts"], json!([]));

    team.fails("vault set own/app/key/@prod --wait < bad", "rolled-back").await;
    assert_eq!(machines.files(), ["all"; 3]);

    team.ok("vault set own/app/key/@prod --wait < prod").await;
    assert_eq!(machines.files(), ["prod", "prod", "all"]);
    assert_eq!(team.json("rollout status app").await["machines"], json!({"healthy": ["web1", "web2"]}));

    assert!(team.ok("group add prod web3 --wait").await.contains("rolling out to 1 machine"));
    assert_eq!(machines.files(), ["prod"; 3]);

    // The new groups are rolled back with the template, but are not to blame.
    team.write_app("site", "bad ${secret:key}", policy.clone());
    team.fails("apply site --no-prune --wait", "rolled-back").await;
    team.write_app("site", "${secret:key}", policy);
    team.ok("apply site --no-prune --wait").await;
    assert_eq!(machines.files(), ["prod", "prod", "all"]);
}
