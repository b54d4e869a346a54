//! Runs the operators' commands, judges their exit codes, and tells the model what they have acknowledged.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use serde_json::json;
use tokio::time::timeout;

use super::deck::{Edit, Manner, Order};
use super::model::{Change, Field};
use super::tally::Check;
use super::{MAX_PARALLEL, Month, OPERATORS, TIMEOUT};
use crate::support::Ran;

#[derive(Clone)]
pub struct Command {
    line: String,
    manner: Manner,
    words: Vec<(Field, String)>,
    group: Option<String>,
}

impl Command {
    /// A command that leaves the module as it is.
    pub const fn plain(line: String) -> Self {
        Self { line, manner: Manner::AtOnce, words: Vec::new(), group: None }
    }
}

pub struct Finished {
    command: Command,
    /// `None` if it was killed.
    ran: Option<Ran>,
    began: Instant,
    ended: Instant,
    rollbacks_before: usize,
}

impl Finished {
    fn code(&self) -> Option<i32> {
        self.ran.as_ref()?.code
    }

    fn says(&self, text: &str) -> bool {
        self.ran.as_ref().is_some_and(|ran| ran.out.contains(text) || ran.err.contains(text))
    }

    fn summary(&self) -> String {
        format!("{}: {:?}", self.command.line, self.ran)
    }
}

impl Month {
    /// Writes the files for the next change, and returns its command for the operator with the folder `site`.
    pub(super) fn prepare(&mut self, order: Order, site: &str) -> Command {
        self.number += 1;
        let good = format!("good{}", self.number);
        let word = if order.is_bad { format!("bad{}", self.number) } else { good.clone() };
        let options = match order.manner {
            Manner::Staged | Manner::Killed => format!("--site {site}"),
            Manner::Awaited => format!("--wait --site {site}"),
            Manner::AtOnce => format!("--now --site {site}"),
        };

        let (line, field) = match order.edit {
            Edit::Title => (format!("config set @all app title {word} {options}"), Field::Title),
            Edit::Secret => (format!("vault set own/app/key {options} < {word}"), Field::Secret),
            Edit::Folder => (format!("apply {word} {options}"), Field::Template),
            Edit::FolderAndSecret => {
                (format!("apply {word} --secret own/app/key={word}.key {options}"), Field::Template)
            }
        };
        let mut command =
            Command { line, manner: order.manner, words: vec![(field, word.clone())], group: None };

        if order.edit == Edit::FolderAndSecret {
            self.team.write(&format!("{word}.key"), &good);
            command.words.push((Field::Secret, good.clone()));
        }
        if field == Field::Template {
            self.write_folder(&word, &good);
            command.words.push((Field::Title, good));
            command.group = Some(format!("@{word}"));
        }
        command
    }

    /// The `word` is in the template, and is the name of the folder and of a new group.
    fn write_folder(&self, word: &str, title: &str) {
        let policy = json!({"max_parallel": MAX_PARALLEL, "min_healthy_time": "1s", "offline_timeout": "5s"});
        self.team.write_app(word, &format!("{word} ${{config:title}} ${{secret:key}}"), policy);

        let declaration = json!({
            "groups": {word: ["web1"]},
            "assignments": {"@all": ["app"]},
            "values": {"@all": {"app": {"title": title}}},
        });
        self.team.write(&format!("{word}/mesh.yaml"), declaration.to_string());
    }

    pub(super) fn new_group(&mut self, site: &str) -> Command {
        self.number += 1;
        let name = format!("group{}", self.number);
        Command {
            group: Some(format!("@{name}")),
            ..Command::plain(format!("group add {name} web1 --site {site}"))
        }
    }

    fn launch(&mut self, command: Command) -> impl Future<Output = Finished> + use<> {
        let limit = match command.manner {
            Manner::Killed => Duration::from_millis(self.random.random_range(50..600)),
            _ => TIMEOUT,
        };
        self.say(&format!("  $ {}", command.line));

        let rollbacks_before = self.reported_rollbacks();
        let began = Instant::now();
        let running = timeout(limit, self.team.run(&command.line));
        async move {
            let ran = running.await.ok();
            Finished { command, ran, began, ended: Instant::now(), rollbacks_before }
        }
    }

    /// Judges the exit code of a command, and adds its change to the model.
    fn record(&mut self, finished: &Finished) {
        let Finished { command, began, ended, .. } = finished;
        let summary = finished.summary();
        self.say(&format!("  after {:.1?}, {summary}", *ended - *began));

        let has_succeeded = finished.code() == Some(0);
        let was_healthy = self.healthy_since.is_some_and(|since| since <= *began);
        let is_undone = finished.says("): rolled-back") || finished.says("): replaced");
        match command.manner {
            Manner::Killed if finished.ran.is_none() => {}
            Manner::Awaited if is_undone => {
                self.tally.judge(Check::BadFails, finished.code() == Some(1), &summary);
            }
            _ if was_healthy => self.tally.judge(Check::Succeeds, has_succeeded, &summary),
            _ => {
                let has_reason = finished.says("error: ") || finished.says("refused: ");
                let has_failed_cleanly = finished.code() == Some(1) && has_reason;
                self.tally.judge(Check::EndsCleanly, has_succeeded || has_failed_cleanly, &summary);
            }
        }

        // `--wait` exits with 1 if another rollout replaces its own, but that one carries the change on.
        let is_carried_on = command.manner == Manner::Awaited && finished.says("): replaced");
        self.model.changes.push(Change {
            words: command.words.clone(),
            group: command.group.clone(),
            began: *began,
            acknowledged: (has_succeeded || is_carried_on).then_some(*ended),
            is_staged: is_carried_on || matches!(command.manner, Manner::Staged | Manner::Killed),
            has_no_copy: finished.says("`serve` does not respond"),
            rollbacks_before: finished.rollbacks_before,
        });
    }

    async fn run_once(&mut self, command: Command) -> Finished {
        let finished = self.launch(command).await;
        self.record(&finished);
        finished
    }

    /// Runs a command that later events depend on. It may only fail during an outage; then it is run once more after
    /// the outage, and must succeed.
    pub(super) async fn carry_out(&mut self, command: Command) {
        if self.run_once(command.clone()).await.code() != Some(0) {
            self.recover().await;
            self.run_once(command).await;
        }
    }

    /// Starts a change without waiting for its command.
    pub(super) fn start_change(&mut self, order: Order) {
        let site = self.operator();
        let command = self.prepare(order, site);
        let has_secret = matches!(order.edit, Edit::Secret | Edit::FolderAndSecret);
        self.secret_rollouts.may_be_running |= has_secret && order.manner != Manner::AtOnce;

        let running = self.launch(command);
        self.commands.spawn(running);
    }

    pub(super) fn race(&mut self) {
        for site in OPERATORS.repeat(2) {
            let command = self.new_group(site);
            let running = self.launch(command);
            self.commands.spawn(running);
        }
    }

    pub(super) fn record_ended_commands(&mut self) {
        while let Some(finished) = self.commands.try_join_next() {
            self.record(&finished.unwrap());
        }
    }

    /// Makes a change in a settled mesh, and follows it to its end.
    pub(super) async fn change_alone(&mut self, order: Order) {
        let site = self.operator();
        let command = self.prepare(order, site);
        let old = self.model.file.clone();
        let mut words = Field::ALL.map(|field| field.of(&old));
        for (field, word) in &command.words {
            words[*field as usize] = word;
        }
        let new = words.join(" ");

        let mut finished = self.run_once(command.clone()).await;
        if order.manner == Manner::Staged {
            self.look().await;
            let watch = Command::plain(format!("rollout status app --watch --site {site}"));
            finished = self.run_once(watch).await;
        }

        let files = self.machines.files();
        let evidence = format!("{}, with {files:?}", finished.summary());
        let (check, code, file) =
            if order.is_bad { (Check::BadFails, 1, &old) } else { (Check::Arrived, 0, &new) };
        self.tally.judge(check, finished.code() == Some(code) && files.iter().eq([file]), &evidence);

        if order.is_bad && order.edit == Edit::Folder {
            let again = self.launch(command).await;
            let is_refused = again.code() == Some(1) && again.says("apply --retry");
            self.tally.judge(Check::BadFails, is_refused, &again.summary());
        }
        if matches!(order.edit, Edit::Folder | Edit::FolderAndSecret) {
            self.judge_whole_revisions(&old, &new);
        }
    }
}
