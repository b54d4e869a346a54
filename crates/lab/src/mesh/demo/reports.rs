//! Collects and shows the reports of the demo's machines, so that its steps can wait for them.
//!
//! `reports` only grows, so its length marks a position from which a later step can search. A module's state
//! is that of its latest report. Reports are only collected while `collect_until` runs, and those of `app` are left
//! out.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::Subscriber;
use futures::StreamExt as _;
use quartermaster_mesh::broker::BrokerConnection;
use quartermaster_mesh::cli::summarize;
use quartermaster_mesh_proto::report::{Action, FileReport, MissingReason, Outcome, ProgramResult, Report};
use tokio::time::Instant;

use crate::mesh::cli::ProgressLog;
use quartermaster_emulator::stage::LabError;

/// How often a condition is checked without a new report, because it may also depend on files.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct ReportLog {
    log: ProgressLog,
    messages: Subscriber,
    reports: Vec<Report>,
}

impl ReportLog {
    pub(super) async fn subscribe(connection: &BrokerConnection, log: ProgressLog) -> Result<Self, LabError> {
        let messages = connection.client().subscribe("prov.applied.>").await.map_err(std::io::Error::other);
        let messages = messages.map_err(LabError::setup("the subscription to the machines' reports"))?;
        // After this, no report is missed.
        let _ = connection.client().flush().await;
        Ok(Self { log, messages, reports: Vec::new() })
    }

    /// Collects reports until the condition is met. Returns false if it isn't within the time limit.
    pub(super) async fn collect_until(
        &mut self,
        limit: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> bool {
        let end = Instant::now() + limit;
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        while !condition(self) {
            tokio::select! {
                () = tokio::time::sleep_until(end) => return condition(self),
                _ = ticks.tick() => {}
                message = self.messages.next() => {
                    let Some(message) = message else { return condition(self) };
                    // The rollout of `app` has its own output.
                    if let Ok(report) = Report::read(&message.payload) && report.module != "app" {
                        let (state, what) = (report.outcome.as_str(), summarize(&report));
                        self.log.say(&format!("{} {}: {state} {what}", report.node, report.module));
                        self.reports.push(report);
                    }
                }
            }
        }
        true
    }

    /// Number of reports so far, used as a position for later calls.
    pub(super) fn count(&self) -> usize {
        self.reports.len()
    }

    fn latest(&self, module: &str) -> Option<&Report> {
        self.reports.iter().rev().find(|report| report.module == module)
    }

    /// True if the module's latest report says that it is applied.
    pub(super) fn is_applied(&self, module: &str) -> bool {
        self.latest(module).is_some_and(|report| matches!(report.outcome, Outcome::Applied { .. }))
    }

    /// Kind and name of what the module's latest report says is missing. Values that the machine has not
    /// loaded yet are ignored, because they may exist.
    pub(super) fn missing_values(&self, module: &str) -> Vec<(&str, &str)> {
        match self.latest(module).map(|report| &report.outcome) {
            Some(Outcome::Waiting { waiting }) => {
                let certainly_missing = waiting.iter().filter(|one| one.why != MissingReason::NotLoaded);
                certainly_missing.map(|one| (one.kind.as_str(), one.name.as_str())).collect()
            }
            _ => Vec::new(),
        }
    }

    /// How often the module's programs were notified successfully, in reports after position `from`.
    pub(super) fn programs_notified(&self, module: &str, from: usize) -> usize {
        let reports = self.reports.iter().skip(from).filter(|report| report.module == module);
        let programs = reports.filter_map(|report| match &report.outcome {
            Outcome::Applied { programs, .. } => Some(programs),
            _ => None,
        });
        programs.flatten().filter(|program| program.result == ProgramResult::Done).count()
    }

    /// True if this action was done to the file, in reports after position `from`.
    pub(super) fn was_done(&self, path: &str, action: Action, from: usize) -> bool {
        self.reports
            .iter()
            .skip(from)
            .flat_map(files_of)
            .any(|file| file.path == path && file.action == action)
    }

    /// All files of a module by path, with the last action other than "unchanged" and the latest digest.
    pub(super) fn files(&self, module: &str) -> BTreeMap<String, (Action, String)> {
        let mut files: BTreeMap<String, (Action, String)> = BTreeMap::new();
        for file in self.reports.iter().filter(|report| report.module == module).flat_map(files_of) {
            let entry = files.entry(file.path.clone()).or_insert((file.action, String::new()));
            // `Kept` is no change either: it is reported for an existing file that is only written once.
            if !matches!(file.action, Action::Unchanged | Action::Kept) {
                entry.0 = file.action;
            }
            file.digest.clone_into(&mut entry.1);
        }
        files
    }
}

fn files_of(report: &Report) -> &[FileReport] {
    match &report.outcome {
        Outcome::Applied { files, .. } => files,
        _ => &[],
    }
}
