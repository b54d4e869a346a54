//! The folders that the month applies, and the files that machines must have as a result.
//!
//! | module | what it does from one folder to the next |
//! |---|---|
//! | `app`, with a policy | renames a file, gives one file of a package back and takes another over |
//! | `left`, `right` | pass a file to each other |
//! | the *tenant* | has taken `/etc/motd` over. Only a folder that is applied with `--prune` renames or removes it |
//!
//! Machines have files before they join. A bad `apply` also adds a seed file and managed keys.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::disk::{Disk, File};
use super::model::{Field, is_bad};
use super::{MAX_PARALLEL, Month};

pub const APP: &str = "/etc/app.conf";
/// It has the word of its folder twice: from the template and from a value.
pub const MOVING: &str = "/etc/moving.conf";
pub const MOTD: &str = "/etc/motd";
const TAKEN_IN_TURN: [&str; 3] = ["/etc/package/a.conf", "/etc/package/b.conf", "/etc/package/c.conf"];
/// Only bad folders change these.
const TAKEN_BY_BAD: &str = "/etc/package/d.conf";
const EDITED_BY_BAD: &str = "/etc/package/e.ini";

/// What a machine has before it joins.
pub fn packaged(machine: &str) -> Disk {
    let paths = TAKEN_IN_TURN.into_iter().chain([TAKEN_BY_BAD, EDITED_BY_BAD, MOTD]);
    let file = |path: &str| File { content: format!("# {path}\n[main]\nword = {machine}\n"), mode: 0o640 };
    paths.map(|path| (path.to_owned(), file(path))).collect()
}

#[derive(Default)]
pub enum Tenant {
    #[default]
    Absent,
    /// Its name is also the content of its file.
    Named(String),
}

#[derive(Default)]
pub struct Layout {
    /// The position of each good folder among them, by its word.
    turns: BTreeMap<String, usize>,
    pub tenant: Tenant,
}

impl Layout {
    /// The files of `app` that contain only the word of the folder.
    fn plain_files(&self, word: &str) -> [String; 2] {
        let taken = self.turns.get(word).map_or(TAKEN_BY_BAD, |turn| TAKEN_IN_TURN[turn % 3]);
        [format!("/etc/{word}/new.conf"), taken.to_owned()]
    }

    /// All files of a machine with these contents of [`APP`] and [`MOVING`].
    pub fn expected(&self, machine: &str, app: &str, moving: &str) -> Disk {
        let written = |content: &str| File { content: content.to_owned(), mode: 0o600 };
        let mut disk = packaged(machine);

        let word = Field::Template.of(app);
        disk.insert(APP.to_owned(), written(app));
        disk.extend(self.plain_files(word).map(|path| (path, written(word))));

        for path in [MOVING, "/etc/left.conf", "/etc/right.conf"] {
            disk.insert(path.to_owned(), written(moving));
        }

        match &self.tenant {
            Tenant::Absent => {}
            Tenant::Named(word) => drop(disk.insert(MOTD.to_owned(), written(word))),
        }
        disk
    }
}

pub fn owned(path: &str, template: &str) -> Value {
    json!({"path": path, "template": template, "owner-at-runtime": "owned", "mode": "0600"})
}

pub fn policy(check: &str) -> Value {
    json!({"max_parallel": MAX_PARALLEL, "min_healthy_time": "1s", "offline_timeout": "5s", "check": [check]})
}

impl Month {
    /// The `word` is in the templates, and is the name of the folder and of a new group. A folder that
    /// `is_complete` has all that is to survive `--prune`.
    pub(super) fn write_folder(&mut self, word: &str, title: &str, is_complete: bool) {
        let mut modules = vec!["app"];
        let mut values = json!({"app": {"title": title}});
        let mut groups = json!({word: ["web1"]});

        // Modules without a policy are not rolled back, so a bad folder leaves them alone.
        if !is_bad(word) {
            let turn = self.layout.turns.len();
            self.layout.turns.insert(word.to_owned(), turn);
            for (place, module) in ["left", "right"].into_iter().enumerate() {
                self.write_neighbour(word, module, turn % 2 == place);
                values[module] = json!({"word": word});
                modules.push(module);
            }
        }
        self.write_app(word);

        if is_complete {
            for group in self.model.groups.iter().filter(|group| *group != "@all") {
                groups[&group[1..]] = json!(["web1"]);
            }
            groups["web"] = self.machines.places.keys().chain(&self.machines.removed).cloned().collect();

            if let Tenant::Named(name) = &self.layout.tenant {
                self.write_module(word, name, &json!({"files": [owned(MOTD, "word")]}), &[("word", name)]);
                modules.push(name);
            }
        }

        let declaration =
            json!({"groups": groups, "assignments": {"@all": modules}, "values": {"@all": values}});
        self.team.write(&format!("{word}/mesh.yaml"), declaration.to_string());
    }

    fn write_app(&self, word: &str) {
        let mut files = vec![owned(APP, "app")];
        files.extend(self.layout.plain_files(word).map(|path| owned(&path, "word")));
        if is_bad(word) {
            files.push(json!({"path": "/etc/seed.conf", "template": "word", "owner-at-runtime": "seed"}));
            files.push(json!({
                "path": EDITED_BY_BAD, "template": "keys", "owner-at-runtime": "managed", "managed": {"format": "ini"},
            }));
        }

        let plan = json!({"files": files, "secrets": [{"name": "key"}], "rollout": policy("app-healthy")});
        let app = format!("{word} ${{config:title}} ${{secret:key}}");
        let keys = format!("[main]\nword = {word}\nadded = {word}\n");
        self.write_module(word, "app", &plan, &[("app", &app), ("word", word), ("keys", &keys)]);
    }

    fn write_neighbour(&self, word: &str, module: &str, has_moving_file: bool) {
        let mut files = vec![owned(&format!("/etc/{module}.conf"), "pair")];
        if has_moving_file {
            files.push(owned(MOVING, "pair"));
        }

        let pair = format!("{word} ${{config:word}}");
        self.write_module(word, module, &json!({"files": files}), &[("pair", &pair)]);
    }

    pub(super) fn write_module(&self, folder: &str, module: &str, plan: &Value, templates: &[(&str, &str)]) {
        self.team.write(&format!("{folder}/modules/{module}/module.json"), plan.to_string());
        for (name, text) in templates {
            self.team.write(&format!("{folder}/modules/{module}/templates/{name}"), text);
        }
    }
}
