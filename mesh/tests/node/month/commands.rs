//! Runs the operators' commands, judges their exit codes, and tells the model what they have acknowledged.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use tokio::time::timeout;

use super::deck::{Edit, Manner, Order};
use super::model::{Change, Field};
use super::status::READER;
use super::tally::Check;
use super::{Month, OPERATORS, TIMEOUT};
use crate::support::Ran;

#[derive(Clone)]
pub struct Command {
    pub line: String,
    manner: Manner,
    pub words: Vec<(Field, String)>,
    group: Option<String>,
    /// The `diff` that shows its change.
    pub preview: Option<String>,
    /// It counts as hanging after this time.
    limit: Duration,
}

impl Command {
    /// A command that leaves the module as it is.
    pub const fn plain(line: String) -> Self {
        Self { line, manner: Manner::AtOnce, words: Vec::new(), group: None, preview: None, limit: TIMEOUT }
    }

    /// The same for a command with `--wait`, if machines may rightly take this much longer.
    pub fn patient(line: &str, delay: Duration) -> Self {
        let timeout = delay + TIMEOUT / 2;
        Self { limit: delay + TIMEOUT, ..Self::plain(format!("{line} --timeout {}s", timeout.as_secs())) }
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
    pub fn code(&self) -> Option<i32> {
        self.ran.as_ref()?.code
    }

    pub fn says(&self, text: &str) -> bool {
        self.ran.as_ref().is_some_and(|ran| ran.out.contains(text) || ran.err.contains(text))
    }

    pub fn summary(&self) -> String {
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

        // Each folder gives a file of a package back.
        let folder = format!(
            "{word} --restore{}",
            if order.edit == Edit::Pruned { " --prune" } else { " --no-prune" }
        );
        let (line, field) = match order.edit {
            Edit::Title => (format!("config set @all app title {word} {options}"), Field::Title),
            Edit::Secret => (format!("vault set own/app/key {options} < {word}"), Field::Secret),
            Edit::Folder | Edit::Pruned => (format!("apply {folder} {options}"), Field::Template),
            Edit::FolderAndSecret => {
                (format!("apply {folder} --secret own/app/key={word}.key {options}"), Field::Template)
            }
        };
        let mut command = Command {
            line,
            manner: order.manner,
            words: vec![(field, word.clone())],
            group: None,
            preview: None,
            limit: TIMEOUT,
        };

        if order.edit == Edit::FolderAndSecret {
            self.team.write(&format!("{word}.key"), &good);
            command.words.push((Field::Secret, good.clone()));
        }
        if field == Field::Template {
            self.write_folder(&word, &good, order.edit == Edit::Pruned);
            command.preview = Some(format!("diff {folder}"));
            command.words.push((Field::Title, good));
            command.group = Some(format!("@{word}"));
        }
        command
    }

    pub(super) fn new_group(&mut self, site: &str) -> Command {
        self.number += 1;
        let name = format!("group{}", self.number);
        Command {
            group: Some(format!("@{name}")),
            ..Command::plain(format!("group add {name} web1 --site {site}"))
        }
    }

    pub(super) fn launch(&mut self, command: Command) -> impl Future<Output = Finished> + use<> {
        let limit = match command.manner {
            Manner::Killed => Duration::from_millis(self.random.random_range(50..600)),
            _ => command.limit,
        };
        self.say(&format!("  $ {}", command.line));

        let rollbacks_before = self.reported_rollbacks();
        let began = Instant::now();
        let running = timeout(limit, self.team.run(&command.line));
        let diagnostics = ["rollout status app", "status"]
            .map(|line| self.team.command(&format!("{line} --site {READER}")));
        async move {
            let ran = running.await.ok();
            let hangs = ran.is_none() && command.manner != Manner::Killed;
            if hangs {
                for mut diagnostic in diagnostics {
                    eprintln!("while `{}` hangs: {:?}", command.line, diagnostic.output().map(Ran::from));
                }
            }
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

    pub(super) async fn run_once(&mut self, command: Command) -> Finished {
        let finished = self.launch(command).await;
        self.record(&finished);
        finished
    }

    /// Runs a command that later events depend on. It may only fail during an outage; then it is run once
    /// more after the outage, and must succeed.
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
}
