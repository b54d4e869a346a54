//! Validation, and files that leave a module: by a rollback, a removal, or a move to another module.

mod linked;
mod removals;
mod symbolic_links;
mod vetoes;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Fleet, Program, Team, eventually};

const APPLY: &str = "apply site --prune --wait";

/// A mesh with one machine, which has the file `main` from a package.
struct OneMachineMesh(Team);

impl OneMachineMesh {
    async fn new() -> Self {
        let mut site = Self(Team::running("").await);
        site.0.write("web1/root/etc/main", "packaged\n");
        site.command("reload", "echo $(cat *) >> ../../reloads");
        site.command("healthy", "! grep -r bad . >&2");
        site.command("valid", r#"! grep -H typo "$1" >&2"#);

        let token = site.0.ok("invite web1").await;
        site.0.ok(&format!("join --dir web1 < {token}")).await;
        site.0.write("token", token);
        site.start();
        site
    }

    fn start(&mut self) {
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec "$0" join --dir web1 --run < token"#]).arg(&self.0.program);
        self.0.programs.insert("web1".to_owned(), Program::start(command, self.0.dir.path(), "web1"));
    }

    fn command(&self, name: &str, script: &str) {
        let path = format!("web1/commands/{name}");
        self.0.write(&path, format!("#!/bin/sh\ncd \"${{0%/*}}/../root/etc\"\n{script}\n"));
        self.0.sh(&format!("chmod +x {path}"));
    }

    /// Writes a module with these names and templates of files, and the other members of `plan`.
    fn module(&self, module: &str, files: &[(&str, &str)], mut plan: Value) {
        let reload = fs::canonicalize(self.0.at("web1/commands/reload")).unwrap();
        let entry = |(name, template): &(&str, &str)| {
            self.0.write(&format!("site/modules/{module}/templates/{name}"), format!("{template}\n"));
            json!({
                "path": format!("/etc/{name}"), "template": name, "owner-at-runtime": "owned",
                "validate": ["valid", "%s"], "on-change": {"command": [reload]},
            })
        };
        plan["files"] = files.iter().map(entry).collect();
        self.0.write(&format!("site/modules/{module}/module.json"), plan.to_string());
    }

    /// Adds an entry to the files of `web`.
    fn add_entry(&self, entry: Value) {
        let path = "site/modules/web/module.json";
        let mut plan: Value = serde_json::from_slice(&fs::read(self.0.at(path)).unwrap()).unwrap();
        plan["files"].as_array_mut().unwrap().push(entry);
        self.0.write(path, plan.to_string());
    }

    fn assign(&self, modules: &str) {
        self.0.write("site/mesh.yaml", format!("assignments: {{web1: [{modules}]}}\n"));
    }

    /// The contents of all files, including hidden ones, in the order of their names.
    fn files(&self) -> String {
        let entries = fs::read_dir(self.0.at("web1/root/etc")).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        let texts: String = paths.iter().map(|path| fs::read_to_string(path).unwrap_or_default()).collect();
        texts.trim().replace('\n', " ")
    }

    /// What the program saw at each reload.
    fn reloads(&self) -> Vec<String> {
        fs::read_to_string(self.0.at("web1/reloads")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    async fn reloaded(&self, expected: &[&str]) {
        eventually("the program is reloaded", || (self.reloads().len() >= expected.len()).then_some(()))
            .await;
        assert_eq!(self.reloads(), expected);
    }

    async fn report_with(&self, text: &str) -> String {
        let find = || {
            let report = String::from_utf8(self.0.command("report --json").output().unwrap().stdout).unwrap();
            report.contains(text).then_some(report)
        };
        eventually(text, find).await
    }
}

fn staged() -> Value {
    json!({"rollout": {"min_healthy_time": "200ms", "check": ["healthy"]}})
}

#[tokio::test]
async fn invalid_file_is_never_live() {
    let site = OneMachineMesh::new().await;
    let plan = || json!({"secrets": [{"name": "pw"}]});
    site.0.ok("vault set own/web/pw < canary-77").await;
    site.module("web", &[("a", "one"), ("main", "typo ${secret:pw}")], plan());
    site.command("valid", r#"! grep typo "$1" >&2 || { echo "$1:1: syntax error" >&2; exit 3; }"#);
    site.assign("web");

    site.0.ok("apply site --now").await;
    let report = site.report_with("/etc/main:1: syntax error").await;
    assert!(report.contains("exit status: 3: *** "), "{report}");
    assert_eq!(fs::read_to_string(site.0.at("web1/root/etc/main")).unwrap(), "packaged\n");
    assert!(!site.0.at("web1/root/etc/a").exists());
    // The periodic write may be validating the files again.
    eventually("no temporary file is left", || site.files() == "packaged").await;

    site.module("web", &[("a", "one"), ("main", "${secret:pw}")], plan());
    site.0.ok(APPLY).await;
    site.reloaded(&["one canary-77"]).await;

    site.command("reload", "echo cannot use $(cat main) after canary-77 >&2; exit 1");
    site.0.ok("vault set own/web/pw --now < sparrow-88").await;
    site.report_with("cannot use *** after ***").await;

    // By its next attempt, no file has the secret with which the program still runs.
    site.command("reload", "echo still using canary-77 >&2; exit 1");
    site.0.ok("vault set own/web/pw --now < thrush-99").await;
    let report = site.report_with("still using").await;
    assert!(report.contains("still using ***"), "{report}");
    let log = site.0.programs["web1"].log();
    assert!(!log.contains("canary") && !log.contains("sparrow"), "{log}");
}

/// `--wait` gives a machine that lacks its templates 15 seconds, and then only warns.
#[tokio::test]
async fn wait_outlasts_a_validator_slow() {
    let site = OneMachineMesh::new().await;
    let assign = "assign web1 web --module site/modules/web/module.json --templates site/modules/web/templates --now --wait";
    site.module("web", &[("a", "one")], json!({}));
    site.0.ok(assign).await;
    site.has_files("one packaged").await;

    site.command("valid", "sleep 18; exit 1");
    site.module("web", &[("a", "two")], json!({}));
    site.0.fails(assign, "validation with valid failed").await;
}

#[tokio::test]
async fn killed_background_process_is_reported() {
    const KILLED: &str = "the command left `sleep` running in the background, which the engine killed";

    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "${config:word}")], json!({}));
    site.0.write("site/mesh.yaml", "assignments: {web1: [web]}\nvalues: {web1: {web: {word: one}}}\n");
    site.0.ok(APPLY).await;

    // The validator's verdict holds, so only the log has the warning.
    let leave_process = "sleep 60 >/dev/null 2>&1 & until grep -qx sleep /proc/$!/comm; do :; done";
    site.command("valid", leave_process);
    site.0.ok("config set web1 web word two --now --wait").await;
    let log = site.0.programs["web1"].log();
    assert!(log.lines().any(|line| line.contains("commands/valid") && line.contains(KILLED)), "{log}");

    site.command("reload", leave_process);
    let run = |line: &str| {
        let output = site.0.command(line).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let waited = run("config set web1 web word three --now --wait");
    // An input that arrives after an action is debounced for a second, and the module is behind meanwhile.
    let settled = || Some(run("status --fail-on failed")).filter(|(_, shown)| !shown.contains("behind"));
    let status = eventually("the client has processed all inputs", settled).await;

    for (code, shown) in [waited, status] {
        assert!(shown.contains(&format!("commands/reload: {KILLED}")), "{shown}");
        assert!(shown.contains("systemd unit"), "{shown}");
        assert_eq!(code, Some(1), "{shown}");
    }
}

#[tokio::test]
async fn rollback_restores_and_reloads_once() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("b", "two")], staged());
    site.assign("web");
    site.0.ok(APPLY).await;

    site.module("web", &[("a", "three"), ("c", "four"), ("main", "bad")], staged());
    site.0.fails(APPLY, "./main:bad").await;
    site.reloaded(&["one two packaged", "three four bad", "one two packaged"]).await;
}

#[tokio::test]
async fn unassign_restores_only_if_asked() {
    let mut site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("main", "ours")], json!({}));
    site.assign("web");
    site.0.ok(APPLY).await;

    site.0.kill("web1");
    site.0.ok("unassign web1 web --restore").await;
    site.start();
    site.reloaded(&["one ours", "packaged"]).await;

    site.0.ok(APPLY).await;
    site.0.ok("unassign web1 web").await;
    site.report_with("/etc/main (existed before), /etc/a").await;
    site.0.ok("unassign web1 web --keep-files --wait").await;
    assert_eq!(site.files(), "one ours");
    assert_eq!(site.reloads(), ["one ours", "packaged", "one ours"]);
}

#[tokio::test]
async fn leaving_a_group_can_bring_the_originals_back() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("main", "ours")], json!({}));
    let members = |names: &str| {
        site.0
            .write("site/mesh.yaml", format!("groups: {{web: [{names}]}}\nassignments: {{'@web': [web]}}\n"));
    };
    members("spare, web1");
    site.0.ok(APPLY).await;

    members("spare");
    let shown = site.0.json("diff site --restore").await;
    let action = |file: &Value| format!("{} {}", file["path"], file["action"]);
    let actions: Vec<_> = shown["files"].as_array().unwrap().iter().map(action).collect();
    assert_eq!(actions, [r#""/etc/a" "restore""#, r#""/etc/main" "restore""#]);

    site.0.ok("apply site --restore --wait").await;
    site.reloaded(&["one ours", "packaged"]).await;
}

#[tokio::test]
async fn original_outlives_a_removal_without_a_choice_slow() {
    let mut site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("main", "ours")], json!({}));

    for (removal, restore) in [
        ("unassign web1 web", "unassign web1 web --restore"),
        ("apply site --prune", "apply site --prune --restore"),
    ] {
        site.assign("web");
        site.0.ok(APPLY).await;
        site.assign("");
        site.0.ok(removal).await;
        site.report_with("existed before").await;
        assert_eq!(site.files(), "one ours");

        site.0.kill("web1");
        site.start();
        site.0.ok(restore).await;
        eventually("the original is back", || site.files() == "packaged").await;
    }

    // Another module that takes the path inherits the original.
    site.assign("web");
    site.0.ok(APPLY).await;
    site.0.fails("unassign web1 web --wait", "existed before").await;
    site.module("heir", &[("main", "theirs")], json!({}));
    site.assign("heir");
    site.0.ok(APPLY).await;
    site.0.ok("unassign web1 heir --restore --wait").await;
    assert_eq!(site.files(), "packaged");
}

#[tokio::test]
async fn validator_sees_the_real_name_and_its_neighbours() {
    let site = OneMachineMesh::new().await;
    site.command("valid", r#"echo "${1##*/}" $(cat "$1" "${1%/*}/main" "${1%/*}"/a/b/*) > ../../validated"#);
    site.0.write("web1/root/etc/a/b/included", "old\n");
    site.0.write("web1/root/etc/a/b/other", "other\n");
    site.module("web", &[("a/b/included", "new"), ("z.service", "one")], json!({}));
    site.assign("web");

    site.0.ok(APPLY).await;
    assert_eq!(
        fs::read_to_string(site.0.at("web1/validated")).unwrap(),
        "z.service one packaged new other\n"
    );
}

#[tokio::test]
async fn check_fails_for_a_misspelled_safeguard() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "${secret:pw}")], json!({"secrets": [{"name": "pw"}]}));
    site.assign("web");
    site.0.ok("check site --strict").await;
    site.0.write("pw", "word\n");
    site.0.ok("apply site --secret own/web/pw=pw --trim --wait").await;
    assert_eq!(fs::read_to_string(site.0.at("web1/root/etc/a")).unwrap(), "word\n");

    site.0.sh("sed -i s/validate/validat/ site/modules/web/module.json");
    for path in ["site", "site/modules/web"] {
        site.0.fails(&format!("check {path}"), "validat").await;
    }
}

/// It waits for the engine's time limit for a command, which is a minute.
#[tokio::test]
async fn hanging_program_fails_only_its_own_module_slow() {
    let site = OneMachineMesh::new().await;
    site.module("db", &[("a", "${config:word}")], json!({}));
    site.module("web", &[("b", "${config:word}")], staged());
    site.0.sh("sed -i s,commands/reload,commands/restart, site/modules/db/module.json");
    site.command("restart", "grep -q one a || { touch ../../hangs; sleep 200; }");
    let values = "values: {web1: {db: {word: one}, web: {word: one}}}";
    site.0.write("site/mesh.yaml", format!("assignments: {{web1: [db, web]}}\n{values}\n"));
    site.0.ok(APPLY).await;

    site.0.ok("config set web1 db word two --now").await;
    eventually("the program hangs", || site.0.at("web1/hangs").exists()).await;
    site.0.ok("config set web1 web word two --wait").await;
    assert_ne!(site.0.states().await[0], "failed", "the rollout has waited for the other module");

    tokio::time::sleep(std::time::Duration::from_secs(50)).await;
    Fleet::until(vec!["failed".to_owned(), "applied".to_owned()], async || site.0.states().await).await;
}

#[tokio::test]
async fn rename_touches_no_file() {
    let site = OneMachineMesh::new().await;
    let mut versions = Vec::new();
    for name in ["middle", "zebra", "alpha"] {
        site.module(name, &[("main", "ours")], json!({}));
        site.assign(name);
        site.0.ok(APPLY).await;

        let file = fs::metadata(site.0.at("web1/root/etc/main")).unwrap();
        versions.push((file.ino(), file.ctime(), file.ctime_nsec()));
    }
    assert_eq!(versions, [versions[0]; 3]);

    site.assign("");
    site.0.ok("apply site --prune --restore --wait").await;
    site.reloaded(&["ours", "packaged"]).await;
}

#[tokio::test]
async fn failed_move_keeps_the_file() {
    let site = OneMachineMesh::new().await;
    site.module("old", &[("main", "ours")], json!({}));
    site.module("new", &[("a", "one")], staged());
    site.assign("old, new");
    site.0.ok(APPLY).await;
    site.0.write("web1/reloads", "");

    site.module("new", &[("a", "one"), ("main", "bad")], staged());
    site.assign("new");
    site.0.fails(APPLY, "rolled").await;
    site.reloaded(&["one bad", "one ours"]).await;

    site.module("new", &[("a", "one"), ("main", "good")], staged());
    site.0.ok(APPLY).await;
    site.reloaded(&["one bad", "one ours", "one good"]).await;
}

#[tokio::test]
async fn failed_removal_is_reported() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("b", "two")], json!({}));
    site.assign("web");
    site.0.ok(APPLY).await;

    site.0.sh("cd web1/root/etc; ln -s main link; mv link b");
    site.module("web", &[("a", "one")], json!({}));
    site.0.ok("apply site --now").await;
    site.report_with("no longer in the module's plan, but could not be removed: b is a symbolic link").await;

    site.0.ok("unassign web1 web").await;
    site.report_with("/etc/b could not be removed").await;
}

#[tokio::test]
async fn misspelled_action_ends_with_its_rollback() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one")], staged());
    site.assign("web");
    site.0.ok(APPLY).await;

    site.module("web", &[("a", "two"), ("main", "ours")], staged());
    site.0.sh("sed -i s,commands/reload,commands/relaod,g site/modules/web/module.json");
    site.0.fails(APPLY, "relaod").await;

    // A slow machine counts as offline. Its first answer decides, because the engine's next retry would
    // hide an action that the rollback has left pending.
    Fleet::until(true, async || {
        let states = site.0.states().await;
        assert!(states == ["applied"] || states == ["offline"], "{states:?}");
        states == ["applied"]
    })
    .await;
    assert_eq!(site.files(), "one packaged");
}

#[tokio::test]
async fn rollback_to_waiting_revision_restores_originals() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("main", "${config:word}")], staged());
    site.assign("web");
    site.0.ok("apply site").await;
    site.0.ok("rollout status web --watch").await;
    site.report_with("word").await;

    site.0.fails("config set web1 web word bad --wait", "rolled").await;
    site.reloaded(&["one bad", "packaged"]).await;

    // The same inputs without a rollback leave the files alone.
    site.0.ok("config set web1 web word good --wait").await;
    site.0.ok("config unset web1 web word --now").await;
    // The stored report may still be that of the first rollback, so the machine itself is asked.
    Fleet::until(vec!["waiting".to_owned()], async || site.0.states().await).await;
    site.report_with("word").await;
    site.0.fails("config set web1 web word bad --wait", "rolled").await;
    site.reloaded(&["one bad", "packaged", "one good", "one bad", "one good"]).await;
}

#[tokio::test]
async fn undo_to_unwritten_revision_restores_earlier_files_slow() {
    for (template, reported) in [("${config:word}", "word"), ("typo", "typo")] {
        let mut site = OneMachineMesh::new().await;
        site.module("web", &[("a", "one"), ("b", "two")], staged());
        site.assign("web");
        site.0.ok(APPLY).await;
        site.module("web", &[("a", template)], staged());
        site.0.ok("apply site --now").await;
        site.report_with(reported).await;

        site.module("web", &[("a", "three"), ("c", "four"), ("main", "ours")], staged());
        site.0.ok(APPLY).await;
        site.0.kill("web1");
        site.0.ok("rollout undo web").await;
        site.start();
        site.reloaded(&["one two packaged", "three four ours", "one two packaged"]).await;
    }
}

#[tokio::test]
async fn large_original_returns_slow() {
    let site = OneMachineMesh::new().await;
    site.command("reload", "true");
    site.0.sh("seq 1200000 > original; cp original web1/root/etc/main; chmod 640 web1/root/etc/main");
    assert!(fs::metadata(site.0.at("original")).unwrap().len() > 8 << 20);
    site.module("web", &[("main", "ours")], json!({}));
    site.assign("web");
    site.0.ok(APPLY).await;
    assert_eq!(site.files(), "ours");
    site.0.sh("! grep -rq 1199999 web1/engine");

    site.0.ok("unassign web1 web --restore --wait").await;
    site.0.sh("cmp original web1/root/etc/main");
    assert_eq!(fs::metadata(site.0.at("web1/root/etc/main")).unwrap().mode() & 0o777, 0o640);
    assert_eq!(fs::read_dir(site.0.at("web1/engine/ledger.large")).unwrap().count(), 0);
}
