//! What `diff` shows is what machines get. `patch` reads the diffs.

use std::collections::BTreeMap;
use std::fs;

use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::{assert_says, declare, file, module, warned};
use crate::support::{Fleet, Team};

const NODES: [&str; 3] = ["web1", "web2", "web3"];
const SECRET: &str = "correct-horse";

/// The files in `etc` of a folder, with the secret in place of its stand-in.
fn files(team: &Team, root: &str) -> BTreeMap<String, String> {
    let entries = fs::read_dir(team.at(root).join("etc")).into_iter().flatten().flatten();
    let read = |entry: fs::DirEntry| {
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        (entry.file_name().into_string().unwrap(), text.replace("<secret:key>", SECRET))
    };
    entries.map(read).collect()
}

/// Patches a folder for each machine, applies the site, and compares the two. Returns the text of `diff`.
async fn patch_and_apply(team: &Team) -> String {
    let text = team.ok("diff site --prune").await;
    let shown = team.json("diff site --prune").await;
    assert!(!format!("{text}{shown}").contains(SECRET));

    for change in shown["files"].as_array().unwrap().iter().filter(|change| change["action"] != "keep") {
        team.write("change.diff", change["diff"].as_str().unwrap());
        for node in change["machines"].as_array().unwrap() {
            team.sh(&format!(
                "mkdir -p patched/{node}; patch -d patched/{node} -p1 -sf -F0 --binary <change.diff"
            ));
        }
    }

    team.ok("apply site --prune").await;
    for node in NODES {
        let root = format!("machines/{node}/root");
        Fleet::until(files(team, &format!("patched/{node}")), async || files(team, &root)).await;
    }
    text
}

fn declare_values(team: &Team, modules: &str, values: &str) {
    let own = NODES.map(|node| format!("{node}: {{web: {{name: {node}}}}}")).join(", ");
    declare(
        team,
        &[
            "groups: {web: ['web[1-3]']}",
            &format!("assignments: {{'@web': [web], {modules}}}"),
            &format!("values: {{'@web': {{web: {{{values}}}}}, {own}}}"),
        ],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn patched_files_equal_those_of_machines() {
    require::programs(&["patch"]);
    let team = Team::running("").await;
    team.ok(&format!("vault set own/web/key < {SECRET}")).await;
    let _machines = team.machines_in("machines", "web[1-3]", "").await;

    let plan = json!({
        "secrets": [{"name": "key", "path": "/etc/key"}], "provides": ["http"],
        "collections": [{"collection": "jobs", "comment": "#"}],
    });
    let templates = [
        (
            "list",
            "{% for port in config.ports %}\n{{ port }}\n{% endfor %}\n{{ config.name }}\n{{ secret.key }}\n",
        ),
        ("jobs", "{{ machine.name }} {{ group_names }}\n{{ collected.jobs }}"),
        ("users", "users\n{% for one in consumers.http %}{{ one.consumer }}\n{% endfor %}"),
        ("long", "{% for at in range(5500) %}{{ at }} {{ config.ports[0] }}\n{% endfor %}end"),
        ("a text", "{{ config.text }}"),
    ];
    module(&team, "web", plan.clone(), &templates);
    let provision = json!({"provision": "http", "provider": "web", "credential": "none", "at": "web1"});
    let item = json!({"collection": "jobs", "template": "job"});
    module(&team, "cron", json!({"items": [item], "provisions": [provision]}), &[("job", "daily")]);
    declare_values(&team, "", r#"ports: [1, 2, 3], text: "a\r\n\n-- b\nü""#);
    patch_and_apply(&team).await;

    declare_values(&team, "web2: [cron]", r#"ports: [0, 1, 3, 4], text: "b\r\n\n-- b\nü\n""#);
    let shown = patch_and_apply(&team).await;
    assert_says(
        &shown,
        &["change /etc/list on web[1-3] ", "change /etc/jobs on web2 ", "change /etc/users on web1 "],
    );
    assert_eq!(files(&team, "machines/web2/root")["list"], format!("0\n1\n3\n4\nweb2\n{SECRET}\n"));
    team.ok("render site web2 --out rendered").await;
    assert_eq!(files(&team, "rendered"), files(&team, "machines/web2/root"));

    module(&team, "web", plan, &templates[..3]);
    declare_values(&team, "", "ports: [3]");
    assert_says(&patch_and_apply(&team).await, &["delete /etc/job on web2 "]);

    declare_values(&team, "wbe3: [cron], web9: [cron]", "ports: [3]");
    warned(
        &team,
        "diff site",
        &["no machine named wbe3 has joined; did you mean `web3`", "no machine named web9"],
    )
    .await;
}

#[tokio::test]
async fn new_content_or_mode_restarts() {
    let team = Team::running("").await;
    let write = |mode: &str, text: &str| {
        let files = [
            file("a", &json!({"on-change": {"restart": "a.service"}})),
            file("b", &json!({"on-change": {"restart": "b.service"}, "mode": mode})),
            file("c", &json!({"on-change": {"restart": "c.service"}, "owner-at-runtime": "seed"})),
        ];
        module(&team, "web", json!({"files": files}), &[("a", text), ("b", "same"), ("c", text)]);
    };
    declare_values(&team, "", "");
    write("0644", "old");
    team.ok("apply site").await;

    write("0600", "new");
    let shown = team.ok("diff site").await;
    assert_says(&shown, &["(web; mode 0644 → 0600)", "unless it exists, /etc/c"]);
    assert!(shown.ends_with("\n\nrestart a.service on web[1-3]\nrestart b.service on web[1-3]"), "{shown}");
    assert!(team.ok("diff site --machine web2").await.ends_with("b.service on web2"));
}

#[tokio::test]
async fn secret_of_another_group_is_named() {
    let team = Team::running("").await;
    module(&team, "web", json!({"secrets": [{"name": "key", "path": "/etc/key"}]}), &[]);
    declare(&team, &["groups: {prod: [web1], test: [web2]}", "assignments: {'@all': [web]}"]);
    team.write("key", SECRET);
    warned(&team, "apply site --secret own/web/key/@prod=key", &["has no secret own/web/key for web2:"])
        .await;
    team.ok("apply site --secret own/web/key=key").await;

    declare(&team, &["groups: {prod: [web1, web2]}", "assignments: {'@all': [web]}"]);
    warned(&team, "diff site", &["own/web/key/@prod replaces own/web/key on web2"]).await;
}

#[tokio::test]
async fn swap_files_are_no_change() {
    let team = Team::running("").await;
    module(&team, "web", Value::Null, &[("a", "a"), ("named~", "b")]);
    declare(&team, &["assignments: {web1: [web]}"]);
    team.ok("apply site").await;

    team.sh(
        "cd site/modules/web/templates; touch .a.swp .a.swo a~ '#a#' 4913 .DS_Store; ln -s user@host.1 '.#a'",
    );
    assert_eq!(team.ok("diff site --exit-code").await, "no changes");
}

#[tokio::test]
async fn change_of_write_mode_is_shown() {
    let team = Team::running("").await;
    let write = |mode: &str| {
        let entry = file("a", &json!({"on-change": {"restart": "a.service"}, "owner-at-runtime": mode}));
        module(&team, "web", json!({"files": [entry]}), &[("a", "same\n")]);
    };
    declare(&team, &["assignments: {web1: [web]}"]);
    write("seed");

    for (mode, says) in [("owned", "+same"), ("seed", "restore, if it was a seed file before, /etc/a")] {
        team.ok("apply site").await;
        write(mode);
        assert_says(&team.ok("diff site").await, &[says, "restart a.service on web1"]);
    }
    let shown = team.json("diff site").await["files"][0].take();
    assert_eq!(json!([shown["action"], shown["diff"], shown["exact"]]), json!(["revert", null, false]));
}
