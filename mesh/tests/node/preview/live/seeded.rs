//! Previews random changes, applies them, and compares the preview with what has happened on disk.
//!
//! `QM_LIVE_SEED` chooses other changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_test_support::files::write_program;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::{Entry, join, live, plant, plant_link, tree};
use crate::preview::{declare, file, module};
use crate::support::{Fleet, Team, sized};

/// Each module has directories of its own, because the modules of one change arrive in any order.
const MODULES: [&str; 2] = ["a", "b"];
const FILES: [&str; 4] = ["one", "two", "sub/three", "sub/deep/four"];
const TARGETS: [&str; 3] = ["../hostname", "./one", "/nowhere"];

type Tree = BTreeMap<String, Entry>;

struct Game {
    team: Team,
    random: StdRng,
    root: PathBuf,
    /// Appends its argument to the file `told`.
    tell: PathBuf,
    /// By path: the entry in its module's plan, and its template.
    declared: BTreeMap<String, (Value, String)>,
}

impl Game {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    fn text(&mut self) -> String {
        format!("[main]\n{} = {}\n", self.pick(&["x", "y"]), self.pick(&[1, 2]))
    }

    fn entry(&mut self, path: &str) -> (Value, String) {
        let mut text = self.text();
        let write = self.pick(&["owned", "owned", "owned", "seed", "managed", "absent", "link", "link"]);
        let mut entry = file(&path.replace('/', "-"), &json!({"path": path, "owner-at-runtime": write}));

        match write {
            "absent" => entry = json!({"path": path, "owner-at-runtime": write}),
            "link" => entry = json!({"path": path, "owner-at-runtime": write, "target": self.pick(&TARGETS)}),
            "managed" => {
                entry["managed"] = json!({"format": "ini"});
            }
            _ if self.random.random_bool(0.2) => text.push_str("key = {{ secret.key }}\n"),
            _ => text.push_str("port = {{ config.port }}\n"),
        }
        if !matches!(write, "absent" | "link") && !text.contains("secret") && self.random.random_bool(0.4) {
            entry["mode"] = self.pick(&["0644", "0755", "0640"]).into();
        }
        if write == "owned" && rustix::process::geteuid().is_root() && self.random.random_bool(0.2) {
            entry["owner"] = self.pick(&["0", "1"]).into();
        }
        if self.random.random_bool(0.6) {
            entry["on-change"] = json!({"command": [self.tell, path.replace('/', "-")]});
        }
        (entry, text)
    }

    /// Files appear at paths that no module declares. Others would be corrected at a time of the client's choice.
    fn plant_files(&mut self) {
        for path in MODULES.iter().flat_map(|name| FILES.map(|file| format!("/etc/{name}/{file}"))) {
            if !self.declared.contains_key(&path) && self.random.random_bool(0.25) {
                let (text, mode) = (self.text(), self.pick(&[0o644, 0o644, 0o664, 0o600]));
                if self.random.random_bool(0.2) {
                    let target = self.pick(&TARGETS);
                    plant_link(&self.team, "web1", &path, target);
                } else {
                    plant(&self.team, "web1", &path, text, mode);
                }
            }
        }
    }

    fn edit_site(&mut self) {
        let mut assigned = Vec::new();
        for name in MODULES {
            let own = format!("/etc/{name}/");
            if self.random.random_bool(0.15) {
                self.declared.retain(|path, _| !path.starts_with(&own));
                continue;
            }
            assigned.push(name);

            for path in FILES.map(|file| format!("{own}{file}")) {
                match self.pick(&["keep", "new", "new", "drop"]) {
                    "new" => {
                        let entry = self.entry(&path);
                        self.declared.insert(path, entry);
                    }
                    "drop" => drop(self.declared.remove(&path)),
                    _ => {}
                }
            }
            let path = format!("{own}sub");
            self.declared.remove(&path);
            if let Some(mode) = self.pick(&[None, None, Some("0755"), Some("0750")]) {
                let entry = json!({"path": path, "owner-at-runtime": "directory", "mode": mode});
                self.declared.insert(path, (entry, String::new()));
            }
            self.write_module(name, &own);
        }

        let port = self.pick(&[80, 80, 81]);
        let values: BTreeMap<_, _> = assigned.iter().map(|name| (name, json!({"port": port}))).collect();
        let site = json!({"groups": {"web": ["web1"]}, "assignments": {"web1": assigned}, "values": {"web1": values}});
        declare(&self.team, &[&site.to_string()]);
    }

    fn write_module(&self, name: &str, own: &str) {
        let entries: Vec<_> =
            self.declared.iter().filter(|(path, _)| path.starts_with(own)).map(|(_, one)| one).collect();
        let files: Vec<_> = entries.iter().map(|(entry, _)| entry).collect();
        let templates =
            entries.iter().filter_map(|(entry, text)| Some((entry["template"].as_str()?, text.as_str())));
        let templates: Vec<_> = templates.chain([("unused", "")]).collect();
        let plan =
            json!({"files": files, "secrets": [{"name": "key"}], "rollout": {"min_healthy_time": "0s"}});
        module(&self.team, name, plan, &templates);
    }

    fn told(&self) -> BTreeSet<String> {
        let text = fs::read_to_string(self.team.at("told")).unwrap_or_default();
        text.lines().map(|word| format!("run {} {word}", self.tell.display())).collect()
    }

    /// Previews and applies the site. Returns the preview.
    async fn play(&mut self, round: &str, choice: &str) -> Value {
        self.team.write("told", "");
        let before = tree(&self.root);
        let secrets = MODULES.iter().filter(|name| self.is_assigned(name));
        let secrets: String = secrets.flat_map(|name| [" --secret own/", name, "/key=key"]).collect();
        let shown = live(&self.team, &format!("--prune{choice}{secrets}")).await;
        assert_eq!([&shown["not_compared"], &shown["unanswered"]], [&json!([]); 2], "{round}");
        assert_eq!(tree(&self.root), before, "{round}");

        // `--wait` would give a removal that fails all of its time.
        let fails = shown["problems"] != json!([]);
        let wait = if fails { "" } else { " --wait" };
        println!("{round}: {shown}");
        self.team.ok(&format!("apply site --now --prune{choice}{wait}")).await;
        Fleet::until(Some(fails), async || self.has_failure().await).await;

        let changes = shown["files"].as_array().unwrap().iter();
        let changes: Vec<_> =
            changes.filter(|one| one["held_back"] == false && one["action"] != "leave").collect();
        let predicted: BTreeSet<_> = changes.iter().map(|one| predicted(one)).collect();
        let actions = shown["actions"].as_array().unwrap().iter();
        let actions: BTreeSet<_> = actions.map(|one| one["action"].as_str().unwrap().to_owned()).collect();
        Fleet::until((predicted, actions), async || (observed(&before, &tree(&self.root)), self.told()))
            .await;

        let after = tree(&self.root);
        for change in changes.into_iter().filter(|one| one["content"] == "shown") {
            let text = |tree: &Tree| {
                let entry = tree.get(change["path"].as_str().unwrap());
                String::from_utf8(entry.and_then(|entry| entry.content.clone()).unwrap_or_default()).unwrap()
            };
            let patch = diffy::Patch::from_str(change["diff"].as_str().unwrap()).unwrap();
            assert_eq!(diffy::apply(&text(&before), &patch).unwrap(), text(&after), "{round}: {change}");
        }
        shown
    }

    fn is_assigned(&self, name: &str) -> bool {
        let site: Value = serde_json::from_slice(&fs::read(self.team.at("site/mesh.yaml")).unwrap()).unwrap();
        site["assignments"]["web1"].as_array().unwrap().contains(&name.into())
    }

    /// Whether a module has failed; `None` while one is still under way.
    async fn has_failure(&self) -> Option<bool> {
        let status: Value = serde_json::from_str(&self.team.run("status --json").await.out).unwrap();
        let mut counts = status["modules"].as_object().unwrap().iter();
        let is_settled =
            counts.all(|(state, count)| matches!(state.as_str(), "applied" | "failed") || *count == 0);
        is_settled.then(|| status["modules"]["failed"] != 0)
    }
}

fn line(
    path: &str,
    is_directory: bool,
    modes: &[Option<String>; 2],
    targets: [Option<&str>; 2],
    is_chown: bool,
    is_rewritten: bool,
) -> String {
    format!(
        "{path}: directory {is_directory}, {modes:?}, {targets:?}, other owner {is_chown}, other content {is_rewritten}"
    )
}

fn predicted(change: &Value) -> String {
    let modes = ["before", "after"].map(|side| change[side]["mode"].as_str().map(str::to_owned));
    let is_chown = change["action"] == "change" && change["before"]["owner"] != change["after"]["owner"];
    line(
        change["path"].as_str().unwrap(),
        change["kind"] == "directory",
        &modes,
        ["before", "after"].map(|side| change[side]["target"].as_str()),
        is_chown,
        change["content"] != "same",
    )
}

fn observed(before: &Tree, after: &Tree) -> BTreeSet<String> {
    let changed = before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path));
    let describe = |path: &String| {
        let sides = [before.get(path), after.get(path)];
        let [old, new] = sides.map(|entry| entry.and_then(|entry| entry.content.as_ref()));
        let modes = sides.map(|entry| entry.map(|entry| format!("{:04o}", entry.mode)));
        let is_chown = matches!(sides, [Some(old), Some(new)] if old.owner != new.owner);
        let targets = sides.map(|entry| entry?.target.as_deref());
        line(path, old.or(new).is_none() && targets == [None; 2], &modes, targets, is_chown, old != new)
    };
    changed.map(describe).collect()
}

fn seed() -> u64 {
    std::env::var("QM_LIVE_SEED").map_or(4, |seed| seed.parse().unwrap())
}

fn tell_script(told: &Path) -> String {
    format!("#!/bin/sh\necho \"$1\" >> {}\n", told.display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn preview_equals_what_apply_does_slow() {
    let team = Team::running("").await;
    let _machines = join(&team, "web1", 1).await;
    let machine = fs::canonicalize(team.at("machines/web1")).unwrap();
    let tell = machine.join("commands/tell");
    write_program(&tell, tell_script(&team.at("told")));
    plant(&team, "web1", "/etc/hostname", "web1\n", 0o644);
    team.write("key", "word");
    for name in MODULES {
        team.ok(&format!("vault set own/{name}/key < word")).await;
    }

    let random = StdRng::seed_from_u64(seed());
    let mut game = Game { team, random, root: machine.join("root"), tell, declared: BTreeMap::new() };
    let mut seen = BTreeSet::new();
    let mut has_failed = false;
    for round in 0..sized(14, 80) {
        // A module that has failed is tried again by itself, so its files must stay as they are until it works.
        if !has_failed {
            game.plant_files();
        }
        game.edit_site();
        let choice = game.pick(&[" --restore", " --keep-files", if has_failed { " --restore" } else { "" }]);

        let shown = game.play(&format!("seed {}, round {round}", seed()), choice).await;
        has_failed = shown["problems"] != json!([]);
        let changes = shown["files"].as_array().unwrap().iter();
        seen.extend(
            changes.flat_map(|one| ["action", "content", "kind"].map(|field| one[field].to_string())),
        );
        seen.extend(has_failed.then(|| "problem".to_owned()));
    }

    for kind in [
        "create",
        "change",
        "delete",
        "leave",
        "shown",
        "same",
        "secret",
        "private",
        "directory",
        "link",
        "problem",
    ] {
        assert!(seed() != 4 || seen.iter().any(|one| one.contains(kind)), "no round had `{kind}`");
    }
}
