//! Secrets go where they are meant to, and a wrong change of one can be seen and reversed.

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

/// web1 and web2, whose file has the secret `own/app/key` with the value `first`.
async fn two_machines(team: &Team, policy: Value) -> EmulatedMachines {
    team.write_app("site", "${secret:key}", policy);
    team.write("site/mesh.yaml", "groups: {web: [web1, web2]}\nassignments: {'@web': [app]}\n");
    team.write("first", "first");
    team.ok("apply site --secret own/app/key=first").await;

    let machines = team.machines("web[1-2]", "first").await;
    team.wait_for(Ready::Everything).await;
    machines
}

#[tokio::test]
async fn socket_of_another_mesh_is_not_used() {
    let production = Team::running("").await;
    let mut staging = Team::running("").await;
    let socket = production.at("mesh/vault/admin.sock");

    // The staging site finds the production vault where it looks first.
    staging.copy_keys("keys");
    staging.sh(&format!("mkdir keys/vault; ln -s {} keys/vault/admin.sock", socket.display()));
    staging.ok("vault set own/app/key --site keys < staging").await;
    assert!(staging.ok("vault list").await.contains("own/app/key"));

    let named = format!("vault set own/app/key --socket {} < staging", socket.display());
    staging.fails(&named, "does not have the pin of the site").await;
    staging.fails("vault set own/app/key --site misspelled < staging", "misspelled").await;

    // A mesh with a fixed list of users has no other way to its vault.
    staging.ok("init --site fixed").await;
    staging.sh("cp -a keys/vault fixed");
    staging.fails("vault set own/app/key --site fixed < staging", "does not have the pin of the site").await;

    staging.kill("vault");
    assert_eq!(staging.run("vault set own/app/key --site keys < staging").await.code, Some(1));
    assert_eq!(production.json("vault list").await, json!([]));
}

#[tokio::test]
async fn socket_without_a_site_needs_serve_only_for_assigned_modules() {
    let mut team = Team::running("").await;
    let machines = two_machines(&team, Value::Null).await;
    let set = |name| format!("vault set {name} --site none --socket mesh/vault/admin.sock < second");

    team.ok(&set("own/app/key")).await;
    Fleet::all_have(&machines, "second").await;

    team.kill("serve");
    team.fails(&set("own/app/key"), "start or upgrade `serve`").await;
    team.ok(&set("own/other/key")).await;

    // Without a broker, nothing can be checked.
    team.kill("broker");
    team.kill("vault");
    team.start("alone", "vault");
    team.logged("alone", "the vault is listening").await;
    let ran = team.run(&set("own/app/key --now")).await;
    assert!(ran.code == Some(0) && ran.err.contains("could not check"), "{ran:?}");
}

#[tokio::test]
async fn empty_value_is_refused() {
    let team = Team::running("").await;
    let machines = two_machines(&team, Value::Null).await;
    let stored = team.ok("vault list").await;

    team.write("blank", " \r\n");
    for line in [
        "vault set own/app/key",
        "vault set own/app/key --now --keep-newline < \n",
        "vault set --file own/app/cert=first --file own/app/key=blank",
        "apply site --secret own/app/key=blank --trim",
    ] {
        team.fails(line, "the value for own/app/key is empty or only white space").await;
    }
    assert_eq!(team.ok("vault list").await, stored);
    assert_eq!(machines.count("first"), 2);
}

#[tokio::test]
async fn one_line_loses_its_newline() {
    let team = Team::running("").await;
    let machines = two_machines(&team, Value::Null).await;

    team.write("windows", "three\r\n");
    for (line, file) in [
        ("vault set own/app/key < one\n", "one"),
        ("vault set own/app/key --keep-newline < two\n", "two\n"),
        ("apply site --secret own/app/key=windows", "three"),
        ("apply site --secret own/app/key=windows --keep-newline", "three\r\n"),
        ("vault set own/app/key < several\nlines\n", "several\nlines\n"),
        ("vault set own/app/key < \u{1}binary\n", "\u{1}binary\n"),
        ("vault set --file own/app/key=windows", "three"),
    ] {
        team.ok(line).await;
        Fleet::all_have(&machines, file).await;
    }
}

#[tokio::test]
async fn undo_reverses_set_and_rotate() {
    let mut team = Team::running("").await;
    let machines = two_machines(&team, Value::Null).await;
    team.fails("vault undo own/app/key", "no previous value").await;

    team.ok("vault rotate own/app/key --wait").await;
    assert_eq!(machines.count("first"), 0);
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    // This operator has no working socket, and reaches the vault over the broker.
    team.copy_keys("other");
    team.write("other/vault/admin.sock", "");
    team.ok("vault undo own/app/key --site other --wait").await;
    assert_eq!(machines.count("first"), 2);

    // Repeating a wrong value doesn't displace the right one, and an undo can be undone.
    team.ok("vault set own/app/key < wrong").await;
    team.ok("vault set own/app/key < wrong").await;
    team.fails("vault undo own/app/key own/app/absent", "does not exist").await;
    for value in ["first", "wrong"] {
        team.ok("vault undo own/app/key --wait").await;
        assert_eq!(machines.count(value), 2);
    }
    assert_eq!(team.json("vault list").await.as_array().unwrap().len(), 1);

    // A deleted value is gone for good, and so is the one before it.
    team.ok("vault delete own/app/key").await;
    team.fails("vault undo own/app/key", "does not exist").await;
    team.ok("vault set own/app/key < new").await;
    team.fails("vault undo own/app/key", "no previous value").await;
}

#[tokio::test]
async fn undo_ends_a_running_rollout_and_starts_its_own() {
    let team = Team::running("").await;
    let machines = two_machines(&team, json!({"max_parallel": 1, "min_healthy_time": "1h"})).await;

    team.ok("vault set own/app/key --now < second").await;
    Fleet::all_have(&machines, "second").await;
    team.ok("vault set own/app/key < wrong").await;
    Fleet::until(1, async || machines.count("wrong")).await;

    assert!(team.ok("vault undo own/app/key").await.contains("stays as it was"));
    Fleet::all_have(&machines, "second").await;
    Fleet::until(json!("rolled-back"), async || {
        let shown = team.run("rollout status app --json").await.out;
        serde_json::from_str::<Value>(&shown).unwrap()["state"].take()
    })
    .await;
    team.wait_for(Ready::Everything).await;

    team.ok("vault undo own/app/key").await;
    Fleet::until([1, 1], async || ["first", "second"].map(|value| machines.count(value))).await;
    team.ok("vault undo own/app/key --now").await;
    Fleet::all_have(&machines, "first").await;
}

#[tokio::test]
async fn status_fails_until_a_rolled_back_secret_is_settled() {
    let mut team = Team::running("").await;
    let machines = two_machines(&team, json!({"min_healthy_time": "0s"})).await;
    team.ok("vault set own/app/key --wait < second").await;
    team.fails("rollout undo app", "`quartermaster-mesh vault undo own/app/key`").await;

    for (settle, value) in [
        ("vault undo own/app/key", "second"),
        ("apply site --secret own/app/key=second", "second"),
        ("vault set own/app/key --wait < third", "third"),
    ] {
        team.write("second", "second");
        team.fails("vault set own/app/key --wait < bad", "rolled-back").await;
        team.fails("status --fail-on any", "the latest change of the secret own/app/key was rolled back")
            .await;

        team.start("vault", "vault");
        team.wait_for(Ready::Services).await;
        team.fails("status --fail-on failed", "vault undo own/app/key").await;
        assert_eq!(team.json("status").await["rolled_back_secrets"], json!(["own/app/key"]));

        team.ok(settle).await;
        team.wait_for(Ready::Everything).await;
        assert_eq!(machines.count(value), 2, "{settle}");
    }
}

#[tokio::test]
async fn newly_listed_group_secret_must_exist() {
    let mut team = Team::running("").await;
    let _machines = two_machines(&team, Value::Null).await;
    let declare = |team: &Team, staging: &str, secrets: &str| {
        let groups = format!("groups: {{web: [web1, web2], staging: [{staging}], canary: [web1]}}");
        let text = format!("{groups}\nassignments: {{'@all': [app], '@web': [app]}}\nsecrets: [{secrets}]\n");
        team.write("site/mesh.yaml", text);
    };
    let staging = "own/app/key/@staging";
    let both = "own/app/key/@staging, own/app/key/@canary";

    declare(&team, "stage1", staging);
    for line in ["diff site", "apply site"] {
        team.fails(
            line,
            "mesh.yaml:3: the vault has no secret own/app/key/@staging, so stage1 would get own/app/key",
        )
        .await;
    }
    assert!(!team.ok("group list").await.contains("staging"));
    team.ok("apply site --secret own/app/key/@staging=first").await;

    // The group's machines needn't be new.
    declare(&team, "stage1", both);
    team.fails("apply site", "the vault has no secret own/app/key/@canary").await;
    team.kill("vault");
    team.fails("apply site", "unknown whether it has the newly listed secret own/app/key/@canary").await;
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    team.ok("vault set own/app/key/@canary < canary").await;
    team.ok("apply site").await;

    // A secret that was listed before only blocks a change that gives further machines the wrong value.
    team.ok("vault delete own/app/key/@staging").await;
    let ran = team.run("apply site").await;
    assert!(
        ran.code == Some(0) && ran.err.contains("the vault has no secret own/app/key/@staging"),
        "{ran:?}"
    );
    declare(&team, "stage1, stage2", both);
    team.fails("apply site", "so stage2 would get own/app/key instead").await;
}

/// No `apply` has recorded what its directory lists, as after an upgrade.
#[tokio::test]
async fn first_apply_needs_every_listed_group_secret() {
    let team = Team::running("").await;
    team.write_app("site", "${secret:key}", Value::Null);
    for line in [
        "group add staging stage1",
        "group add canary web1",
        "assign @all app --module site/modules/app/module.json --templates site/modules/app/templates",
        "vault set own/app/key < production",
        "vault set own/app/key/@canary < canary",
    ] {
        team.ok(line).await;
    }

    team.write(
        "site/mesh.yaml",
        "groups: {staging: [stage1], canary: [web1]}\nassignments: {'@all': [app]}\n\
         secrets: [own/app/key/@canary, own/app/key/@staging]\n",
    );
    team.fails("apply site", "mesh.yaml:3: the vault has no secret own/app/key/@staging").await;
    team.ok("vault set own/app/key/@staging < staging").await;
    team.ok("apply site").await;
}

#[test]
fn manual_escapes_every_secret() {
    let manual = quartermaster_test_support::repository().join("docs/mesh");
    let mut examples = Vec::new();
    for page in std::fs::read_dir(manual).unwrap() {
        let text = std::fs::read_to_string(page.unwrap().path()).unwrap();
        for block in text.split("```").skip(1).step_by(2) {
            let uses = block.split("${secret:").skip(1).chain(block.split("{{ secret").skip(1));
            examples.extend(uses.map(|rest| rest.split('}').next().unwrap().to_owned()));
        }
    }
    assert!(examples.len() >= 2 && examples.iter().all(|example| example.contains('|')), "{examples:?}");
}
