//! What a live preview tells the operator.

use std::fs;

use quartermaster_test_support::files::write_program;
use serde_json::{Value, json};

use super::{join, live, plant, rows, tree};
use crate::preview::{assert_says, declare, file, module};
use crate::support::{Fleet, Team};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn takeover_is_shown_for_each_kind_of_machine() {
    let team = Team::running("").await;
    let _machines = join(&team, "web[1-3]", 3).await;
    let off = team.machines_in("machines", "off1", "").await;
    Fleet::until(1, async || off.joined()).await;
    drop(off);

    // Each machine has its own directory of commands, and only web3 gets the one with the action.
    let ran = team.at("ran");
    let command = fs::canonicalize(team.at("machines/web3/commands")).unwrap().join("tell");
    write_program(&command, format!("#!/bin/sh\ntouch {}\n", ran.display()));
    let text = "port {{ config.port }}\nworkers {{ config.workers | default(2) }}\n";
    module(
        &team,
        "app",
        json!({"files": [file("app.conf", &json!({"mode": "0644"}))]}),
        &[("app.conf", text)],
    );
    let more =
        json!({"path": "/etc/new/deep/more", "on-change": {"command": [command]}, "validate": ["tell"]});
    module(&team, "more", json!({"files": [file("more", &more)]}), &[("more", "more\n")]);
    declare(
        &team,
        &[
            "groups: {web: ['web[1-3]', off1, new1]}",
            "assignments: {'@web': [app], web3: [more]}",
            "values: {'@web': {app: {port: 80}}}",
        ],
    );

    for node in ["web1", "web2", "web3"] {
        plant(&team, node, "/etc/app.conf", "port 80\nworkers 2\n", 0o644);
    }
    let same = "diff site --live --exit-code --machine web1 --machine web2";
    assert_eq!(team.ok(same).await, "no changes on web[1-2]");
    team.fails("diff site --live --exit-code --machine new1", "not joined: new1").await;
    team.fails("diff site --live --machine wbe1", "no machine wbe1 is declared").await;
    let off = async || rows(&live(&team, "--machine off1").await["unanswered"], &["state"]);
    Fleet::until(vec!["offline".to_owned()], off).await;
    team.fails("diff site --live --exit-code --machine off1", "offline: off1").await;

    for node in ["web1", "web2"] {
        plant(&team, node, "/etc/app.conf", "port 81\u{1b}[2J\nworkers 2\n", 0o664);
    }
    let watched =
        ["web1/root", "web3/root", "web1/client/templates"].map(|part| team.at(&format!("machines/{part}")));
    let before = watched.clone().map(|root| tree(&root));
    team.fails(same, "change /etc/app.conf").await;

    let owner = &live(&team, "--machine web3").await["files"][0]["after"];
    let owner = format!("{}:{}", owner["owner"].as_str().unwrap(), owner["group"].as_str().unwrap());
    team.sh(&format!("test $(id -un):$(id -gn) = {owner}"));
    let expected = format!(
        "change /etc/app.conf on web[1-2] (app; mode 0664 → 0644)
--- a/etc/app.conf
+++ b/etc/app.conf
@@ -1,2 +1,2 @@
-port 81\\u{{1b}}[2J
+port 80
 workers 2

create the directory /etc/new on web3 (more; {owner} 0755)

create the directory /etc/new/deep on web3 (more; {owner} 0755)

create /etc/new/deep/more on web3 (more; {owner} 0644)
--- /dev/null
+++ b/etc/new/deep/more
@@ -0,0 +1 @@
+more

run {} on web3

not joined: new1
offline: off1",
        command.display()
    );
    assert_eq!(team.ok("diff site --live").await, expected);

    // A real takeover would have saved the old file, with a new key.
    assert_eq!(watched.map(|root| tree(&root)), before);
    assert!(!team.at("machines/web1/engine/ledger.key").exists() && !ran.exists());

    // Modules that are already assigned are compared too.
    team.ok("apply site --now").await;
    Fleet::until(json!(["web1", "web2", "web3"]), async || live(&team, "").await["unchanged"].take()).await;
    Fleet::until(true, async || ran.exists()).await;
    assert!(team.at("machines/web1/engine/ledger.key").exists());

    declare(&team, &["groups: {web: ['web[1-3]']}"]);
    let removal = async |choice: &str| live(&team, format!("--prune --machine web1 {choice}").trim()).await;
    assert_says(&rows(&removal("").await["problems"], &["reason"])[0], &["--restore or --keep-files"]);
    let kept = removal("--keep-files").await;
    assert_eq!(rows(&kept["files"], &["action", "path"]), ["leave /etc/app.conf"]);
    assert_eq!(kept["unchanged"], json!(["web1"]));
    assert_says(
        &rows(&removal("--restore").await["files"], &["after/mode", "diff"])[0],
        &["0664", "+port 81"],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn problems_that_only_the_machine_knows_hold_its_files_back() {
    let team = Team::running("").await;
    let _machines = join(&team, "web1", 1).await;

    let cases = [
        ("user", json!({"owner": "no-such-user"}), "the user \"no-such-user\" does not exist"),
        (
            "validator",
            json!({"validate": ["no-such-check"]}),
            "validation with no-such-check is not possible",
        ),
        ("command", json!({"on-change": {"command": ["/bin/true"]}}), "not in the directory of allowed"),
        ("directory", json!({}), "directory is a directory"),
    ];
    for (name, more, _) in &cases {
        let other = format!("{name}-other");
        let files = [file(name, more), file(&other, &Value::Null)];
        module(&team, name, json!({"files": files}), &[(name, "new"), (&other, "new")]);
    }
    plant(&team, "web1", "/etc/directory/file", "", 0o644);
    module(&team, "waits", json!({}), &[("waits", "{{ config.unset }}")]);
    declare(&team, &["assignments: {web1: [user, validator, command, directory, waits]}"]);

    let shown = live(&team, "").await;
    let problems = rows(&shown["problems"], &["module", "reason"]);
    assert_eq!(problems.len(), cases.len(), "{problems:?}");
    for (name, _, says) in cases {
        assert!(
            problems.iter().any(|row| row.starts_with(name) && row.contains(says)),
            "{name}: {problems:?}"
        );
    }
    assert_eq!(
        rows(&shown["files"], &["path", "held_back"]),
        [
            "/etc/command false",
            "/etc/command-other false",
            "/etc/directory-other true",
            "/etc/user-other true",
            "/etc/validator-other true"
        ]
    );
    assert_eq!(rows(&shown["not_compared"], &["reason"]), ["the module would wait for config unset"]);
    team.fails("diff site --live --exit-code", "problem: /etc/user on web1 (user): the user").await;

    for name in ["a", "b", "c"] {
        team.write(
            &format!("site/modules/waits/templates/{name}"),
            rand::random_iter().take(1_000_000).collect::<Vec<u8>>(),
        );
    }
    team.fails(
        "diff site --live --exit-code",
        "not compared: web1: its new templates and its values do not fit",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn modules_that_feed_each_other_are_rendered_together() {
    let team = Team::running("").await;
    let _machines = join(&team, "web[1-2]", 2).await;

    let plan = json!({"provides": ["http"], "collections": [{"collection": "jobs", "comment": "#"}]});
    let users = "{% for one in consumers.http %}{{ one.consumer }}\n{% endfor %}";
    module(&team, "web", plan, &[("jobs", "{{ machine.name }}\n{{ collected.jobs }}"), ("users", users)]);
    let item = json!({"collection": "jobs", "template": "job"});
    module(&team, "cron", json!({"files": [], "items": [item]}), &[("job", "daily")]);
    let provision = json!({"provision": "http", "provider": "web", "credential": "none", "at": "web1"});
    module(&team, "user", json!({"files": [], "provisions": [provision]}), &[("unused", "")]);

    declare(&team, &["assignments: {web1: [web]}"]);
    team.ok("apply site --wait").await;
    assert_eq!(team.ok("diff site --live --exit-code").await, "no changes on web1");

    declare(&team, &["assignments: {web1: [web, cron], web2: [user]}"]);
    let shown = live(&team, "").await;
    assert_eq!(
        rows(&shown["files"], &["diff"]),
        ["--- a/etc/jobs\n+++ b/etc/jobs\n@@ -1 +1,3 @@\n web1\n+# cron\n+daily\n"]
    );
    assert_eq!(rows(&shown["not_compared"], &["machines", "path"]), ["[web1] /etc/users"]);
}
