//! Changes that reach a file without naming its new content: what has hidden it goes, or an item changes.

use std::fs;
use std::time::Duration;

use quartermaster_test_support::files::write_with_mode;
use serde_json::json;

use super::commands::Command;
use super::deck::{Edit, Indirect, Manner, Order};
use super::files::FileWatcher;
use super::layout::{owned, policy};
use super::model::Field;
use super::tally::Check;
use super::{MAX_PARALLEL, Month};

const RULES: &str = "/etc/rules.conf";
/// How long a client that has started after the loss of the brokers' stores fills no collection.
const ITEMS_MAY_BE_LOST: Duration = Duration::from_mins(10);

impl Month {
    pub(super) async fn change_indirectly(&mut self, kind: Indirect, is_bad: bool) {
        self.say(&format!("alone: {kind:?}, bad: {is_bad}"));
        let before = self.disks();
        match kind {
            Indirect::Item => self.change_item(is_bad).await,
            _ => self.uncover(kind, is_bad).await,
        }

        if is_bad {
            self.judge_rollback(&before);
        }
        self.settle().await;
    }

    async fn run_at_once(&mut self, line: &str) {
        let (words, input) = line.split_once(" < ").unwrap_or((line, ""));
        self.carry_out(Command::plain(format!("{words} --now < {input}"))).await;
    }

    /// Hides a new title or secret behind the present one of the group `cover`, and then takes that away.
    async fn uncover(&mut self, kind: Indirect, is_bad: bool) {
        let is_secret = kind == Indirect::DeleteSecret;
        let edit = if is_secret { Edit::Secret } else { Edit::Title };
        let order = Order { edit, manner: Manner::Awaited, is_bad };
        let set = |is_for_group: bool, word: &str| match (is_secret, is_for_group) {
            (true, true) => format!("vault set own/app/key/@cover < {word}"),
            (true, false) => format!("vault set own/app/key < {word}"),
            (false, true) => format!("config set @cover app title {word}"),
            (false, false) => format!("config set @all app title {word}"),
        };
        let unset =
            if is_secret { "vault delete own/app/key/@cover" } else { "config unset @cover app title" };
        let members = self.machines.places.keys().cloned().collect::<Vec<_>>().join(" ");

        let site = self.operator();
        let mut command = self.prepare(order, site);
        let (field, new): (Field, String) = command.words[0].clone();
        let old = field.of(&self.model.file).to_owned();
        self.run_at_once(&format!("group add cover {members}")).await;
        self.run_at_once(&set(true, &old)).await;
        // A machine that had missed the group's value would get the hidden one.
        self.settle().await;
        self.run_at_once(&set(false, &new)).await;

        let leave = format!("group remove cover {members}");
        let uncover = if kind == Indirect::LeaveGroup { &leave } else { unset };
        command.line = format!("{uncover} --wait --site {site}");
        self.follow(order, command, site).await;

        if is_bad {
            self.run_at_once(&set(false, &old)).await;
            self.settle().await;
        }
        if is_bad || kind == Indirect::LeaveGroup {
            self.run_at_once(unset).await;
        }
        if kind == Indirect::LeaveGroup {
            self.run_at_once(&format!("group add cover {members}")).await;
        }
    }

    /// The module `port` has no files and no policy. Both belong to `wall`, which collects its item.
    async fn change_item(&mut self, is_bad: bool) {
        self.write_item_folder();
        let line = "apply items --no-prune --wait";
        let apply = if self.model.last_loss.is_some() {
            Command::patient(line, ITEMS_MAY_BE_LOST)
        } else {
            Command::plain(line.to_owned())
        };
        self.carry_out(apply).await;

        let watcher = FileWatcher::start(RULES);
        for machine in self.machines.running.values() {
            watcher.watch(&machine.directories[0]);
        }
        let (word, last, code) = if is_bad { ("bad", "first", 1) } else { ("second", "second", 0) };
        let command = Command::plain(format!("config set @all port number {word} --wait"));
        let finished = self.launch(command).await;

        let histories = watcher.take();
        let evidence = format!("{}, with {histories:?}", finished.summary());
        let all_have_last = histories.values().all(|history| history.last().unwrap().contains(last));
        let check = if is_bad { Check::BadFails } else { Check::Arrived };
        self.tally.judge(check, finished.code() == Some(code) && all_have_last, &evidence);

        if is_bad {
            let reached = histories.values().filter(|history| history.len() > 1).count();
            self.tally.judge(Check::Contained, reached <= MAX_PARALLEL, &evidence);
        }
        for module in ["wall", "port"] {
            self.carry_out(Command::plain(format!("unassign @all {module} --wait"))).await;
        }
    }

    fn write_item_folder(&self) {
        for machine in self.machines.running.values() {
            let check = machine.directories[0].join("commands/wall-healthy");
            if !fs::exists(&check).unwrap() {
                let script = format!("#!/bin/sh\n! grep -q bad \"${{0%/*}}/../root{RULES}\"\n");
                write_with_mode(&check, script, 0o755);
            }
        }

        let wall = json!({
            "collections": [{"collection": "rules", "comment": "#"}],
            "files": [owned(RULES, "rules")], "rollout": policy("wall-healthy"),
        });
        self.write_module("items", "wall", &wall, &[("rules", "${collected:rules}")]);

        let port = json!({"items": [{"collection": "rules", "template": "rule"}]});
        self.write_module("items", "port", &port, &[("rule", "allow ${config:number}\n")]);

        let declaration = json!({"assignments": {"@all": ["port", "wall"]}, "values": {"@all": {"port": {"number": "first"}}}});
        self.team.write("items/mesh.yaml", declaration.to_string());
    }
}
