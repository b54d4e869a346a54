//! Lets the mesh settle, and compares it and the history of its files with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest};
use serde_json::Value;

use super::commands::Command;
use super::deck::MachineEvent;
use super::files::Histories;
use super::model::{Field, is_bad, number_in};
use super::status::items;
use super::tally::Check;
use super::{MAX_PARALLEL, Month};
use crate::support::ask_vault;

impl Month {
    /// Grows whenever a `serve` reports a rollback. Whether an outage makes a good rollout fail depends on
    /// timing, so the model can't know.
    pub(super) fn reported_rollbacks(&self) -> usize {
        let read = |name| std::fs::read_to_string(self.team.at(name)).unwrap();
        let logs = ["serve1.log", "serve2.log"].map(read).concat();
        logs.matches("a rollout is rolling-back").count()
            + logs.matches("a machine failed in a rollout").count()
    }

    /// Waits without any command that changes a machine, and judges all that has happened since the last
    /// time.
    pub(super) async fn settle(&mut self) {
        self.recover().await;
        let began = Instant::now();
        while let Some(reason) = self.unsettled().await {
            self.look().await;
            self.keep_waiting(began, &reason).await;
        }

        let files = self.machines.files();
        self.tally.judge(Check::Settles, files.len() == 1, &format!("`status` is content with {files:?}"));
        let file = files.into_iter().next().unwrap();
        self.say(&format!("all have {file}"));

        let has_paused =
            self.team.programs["vault"].log().contains("this standby vault has become the active vault");
        assert!(!has_paused, "the only vault has waited as a standby");

        self.model.rollbacks = self.reported_rollbacks();
        let histories = self.files.take();
        let groups = self.judge_groups().await;
        self.judge_file(&file);
        let unstaged = self.judge_disks(&file);
        self.judge_moves();
        self.judge_claims();
        self.judge_spread(&histories);
        self.judge_direction(&histories);
        self.judge_leaks(&histories);
        self.judge_members().await;

        self.model.file = file;
        self.model.unstaged = unstaged;
        self.model.groups = groups;
        self.model.changes.clear();
        self.machines.events.clear();
    }

    /// Says what is still going on.
    async fn unsettled(&mut self) -> Option<String> {
        self.assert_running();
        self.record_ended_commands();
        if !self.commands.is_empty() {
            return Some("a command is still running".to_owned());
        }

        // `status` doesn't show a secret whose rollout hasn't begun, such as that of an interrupted `apply`.
        let staged = ask_vault(&self.team.broker(), ServiceRequest::ListStaged).await;
        let has_no_staged = matches!(&staged, Some(ServiceReply::Staged(secrets, _)) if secrets.is_empty());

        let status = self.next_status().await;
        if has_no_staged && items(&status["rollouts"]).next().is_none() {
            self.accept_rollbacks(&status).await;
        }

        let verdict = format!("all {} machines are in the declared state", self.machines.places.len());
        let is_settled = has_no_staged && status["verdict"] == verdict;
        (!is_settled).then(|| format!("{:?}, {staged:?}, {status}", self.machines.files()))
    }

    /// `status` fails after the rollback of a secret, until an operator says that the old value may stay.
    async fn accept_rollbacks(&mut self, status: &Value) {
        for name in status["rolled_back_secrets"].as_array().into_iter().flatten() {
            let is_possible = self.model.may_have_rolled_back_secret(self.reported_rollbacks());
            self.tally.judge(Check::RolledBack, is_possible, &status.to_string());
            self.carry_out(Command::plain(format!("vault undo {}", name.as_str().unwrap()))).await;
        }
    }

    pub(super) async fn list(&self, line: &str) -> Value {
        let ran = self.query(line).await;
        assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
        serde_json::from_str(&ran.out).unwrap()
    }

    fn judge_file(&self, file: &str) {
        for (field, check) in Field::ALL.into_iter().zip([Check::Template, Check::Title, Check::Secret]) {
            let allowed = self.model.final_words(field);
            let word = field.of(file);
            let is_allowed = allowed.contains(word);

            // A success only counts if a mesh that had done nothing would have failed.
            let had_to_change = !allowed.contains(field.of(&self.model.file));
            if had_to_change || !is_allowed {
                self.tally.judge(check, is_allowed, &format!("all have {word} instead of {allowed:?}"));
            }
        }
    }

    /// Returns the groups that exist.
    async fn judge_groups(&self) -> BTreeSet<String> {
        let listed = self.list("group list").await;
        let groups: BTreeSet<_> =
            items(&listed).map(|row| row["group"].as_str().unwrap().to_owned()).collect();

        let lost = &self.model.required_groups() - &groups;
        self.tally.judge(Check::Groups, lost.is_empty(), &format!("{lost:?} were acknowledged and are gone"));
        groups
    }

    /// No machine has had a mixture of two revisions.
    pub(super) fn judge_whole_revisions(&self, old: &str, new: &str) {
        for (folder, history) in self.files.histories().iter().filter(|(_, history)| history.len() > 1) {
            let is_whole = history.iter().all(|file| file == old || file == new);
            self.tally.judge(Check::Whole, is_whole, &format!("{}: {history:?}", folder.display()));
        }
    }

    /// No bad change has reached more machines than the policy allows.
    fn judge_spread(&self, histories: &Histories) {
        let mut reached: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (folder, history) in histories {
            let name = folder.file_name().unwrap().to_str().unwrap();
            // A machine that is removed gives up its place in the rollout.
            if self.machines.events.get(name) == Some(&MachineEvent::Steal) {
                continue;
            }
            for word in history[1..].iter().flat_map(|file| file.split(' ')).filter(|word| is_bad(word)) {
                reached.entry(word).or_default().insert(name);
            }
        }

        for (word, names) in reached {
            self.tally.judge(
                Check::Contained,
                names.len() <= MAX_PARALLEL,
                &format!("{word} has reached {names:?}"),
            );
        }
    }

    /// No machine has lost its file, or got something older than what all had when the mesh last settled.
    fn judge_direction(&self, histories: &Histories) {
        let is_allowed = |field: Field, file: &str| self.model.passing(field).contains(field.of(file));

        for (folder, history) in histories {
            for file in &history[1..] {
                let holds = Field::ALL.into_iter().all(|field| is_allowed(field, file));
                self.tally.judge(Check::NoWayBack, holds, &format!("{}: {history:?}", folder.display()));
            }
        }
    }

    fn judge_leaks(&self, histories: &Histories) {
        let words = self.model.changes.iter().flat_map(|change| &change.words);
        let newest = words.map(|(_, word)| number_in(word)).max().unwrap_or_default();

        for outcast in self.machines.outcasts.iter().filter(|outcast| outcast.last_change < newest) {
            let history = &histories[&outcast.machine.directories[0]];
            let mut words = history.iter().flat_map(|file| file.split_whitespace());
            let holds = words.all(|word| number_in(word) <= outcast.last_change);
            let evidence =
                format!("{} was revoked after change {}: {history:?}", outcast.name, outcast.last_change);
            self.tally.judge(Check::NothingLeaks, holds, &evidence);
        }
    }

    async fn judge_members(&self) {
        let joined = self.machines.places.keys().map(|name| (name.as_str(), "joined"));
        let removed = self.machines.removed.iter().map(|name| (name.as_str(), "removed"));
        let expected: BTreeMap<_, _> = joined.chain(removed).collect();

        let listed = self.list("machine list").await;
        let states: BTreeMap<_, _> = items(&listed)
            .map(|row| (row["node"].as_str().unwrap(), row["state"].as_str().unwrap()))
            .collect();
        self.tally.judge(Check::Members, states == expected, &format!("{states:?} instead of {expected:?}"));

        // Otherwise a broker that refuses everybody would pass.
        let (name, place) = self.machines.places.first_key_value().unwrap();
        assert_eq!(self.team.may_log_in(name, place).await, [true; 3], "{name} is a member");
        self.judge_locked_out().await;
    }

    /// Brokers that have lost their data know no revocation until `serve` has told them; see SECURITY.md.
    pub(super) async fn judge_locked_out(&self) {
        for outcast in &self.machines.outcasts {
            let logins = self.team.may_log_in(&outcast.name, &outcast.place).await;
            let evidence = format!("the revoked key of {} logs in to the brokers: {logins:?}", outcast.name);
            self.tally.judge(Check::LockedOut, logins == [false; 3], &evidence);
        }
    }
}
