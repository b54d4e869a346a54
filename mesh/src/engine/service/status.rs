//! What the engine shows of itself: Prometheus metrics, whose labels never contain module, file or unit names, and
//! the file for `quartermaster-mesh engine status`, which can't read the database while the engine runs.

use std::collections::BTreeMap;
use std::path::Path;

use prometheus::{Histogram, HistogramOpts, IntCounterVec, IntGauge, Opts, Registry};
use quartermaster_common::durable;
use quartermaster_mesh_proto::engine_socket::FileReply;
use quartermaster_mesh_proto::report::{Action, ProgramResult};
use serde::{Deserialize, Serialize};

use super::EngineError;
use crate::engine::database::EngineDatabase;
use crate::engine::module_plan::EnginePlans;
use crate::engine::removal::{RemovalOutcome, RemovedFile, UNKNOWN_ORIGINAL};

/// File name in the state directory.
const FILE: &str = "status.json";
/// Maximum number of removals in the status.
const MAX_REMOVALS: usize = 100;

/// The engine's status. Contains no file content and no hashes of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineStatus {
    pub node: String,
    /// All modules that are declared or still have files.
    pub modules: BTreeMap<String, ModuleFiles>,
    /// The latest removals as path, module and result, newest last.
    pub removed: Vec<(String, String, String)>,
    /// Database rows that this version can't read.
    #[serde(default)]
    pub unreadable: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleFiles {
    /// Revision of the plan in NATS; 0 if read from a directory.
    pub revision: u64,
    pub declared: bool,
    /// The plan can be read.
    pub readable: bool,
    pub files: Vec<String>,
    /// Number of programs that still have to be notified.
    #[serde(rename = "owed")]
    pub pending: usize,
}

impl EngineStatus {
    /// Reads the status from an engine's state directory.
    ///
    /// # Errors
    /// `EngineError::File`.
    pub fn read(state: &Path) -> Result<Self, EngineError> {
        let path = state.join(FILE);
        let file = |source| EngineError::File { path: path.display().to_string(), source };
        let text = std::fs::read(&path).map_err(file)?;
        serde_json::from_slice(&text).map_err(|error| file(error.into()))
    }

    /// Lists the modules again, from their plans and from the database.
    pub(super) fn refresh(&mut self, database: &EngineDatabase, plans: Option<&EnginePlans>) {
        self.unreadable = database.unreadable.iter().map(ToString::to_string).collect();

        self.modules.clear();
        for plan in plans.iter().flat_map(|plans| plans.iter()) {
            let module = self.modules.entry(plan.module.clone()).or_default();
            module.declared = true;
            module.readable = plan.files.is_some();
            module.revision = plan.revision;
        }

        for (path, record) in database.files() {
            self.modules.entry(record.module.clone()).or_default().files.push(path.to_string());
        }
        for module in database.modules_with_pending() {
            self.modules.entry(module.to_owned()).or_default().pending = database.pending_of(module).len();
        }

        // An unreadable row still counts, because its file isn't removed and its action isn't run.
        for row in &database.unreadable {
            let Some(module) = &row.module else { continue };
            let module = self.modules.entry(module.clone()).or_default();
            module.files.extend(row.file().map(str::to_owned));
            if row.is_pending() {
                module.pending += 1;
            }
        }
    }

    /// Lists what became of a file that a module no longer has.
    pub(super) fn add_removed(&mut self, file: &RemovedFile) {
        let how = match &file.result {
            Ok(RemovalOutcome::Removed) => "removed".to_owned(),
            Ok(RemovalOutcome::Restored) => "restored".to_owned(),
            Ok(RemovalOutcome::OriginalUnknown) => UNKNOWN_ORIGINAL.to_owned(),
            Ok(RemovalOutcome::Withdrawn) => "withdrawn".to_owned(),
            Ok(RemovalOutcome::StillPrivate) => {
                "withdrawn; its mode stays, because it has a copy of a value that may be secret".to_owned()
            }
            Ok(RemovalOutcome::Left) => "left to its program".to_owned(),
            Ok(RemovalOutcome::Kept) => "kept".to_owned(),
            Ok(RemovalOutcome::Absent) => return,
            Err(error) => format!("not removed: {error}"),
        };
        let entry = (file.path.clone(), file.module.clone(), how);

        // A failed removal is retried every minute. Don't repeat its entry.
        let last = self.removed.iter().rfind(|(path, ..)| *path == file.path);
        let is_repeated_failure = file.result.is_err() && last == Some(&entry);
        if !is_repeated_failure {
            self.removed.push(entry);
        }

        let surplus = self.removed.len().saturating_sub(MAX_REMOVALS);
        self.removed.drain(..surplus);
    }

    pub(super) fn write(&self, state: &Path) -> std::io::Result<()> {
        durable::replace(&state.join(FILE), &serde_json::to_vec(self)?)
    }
}

/// Label values for files.
const ACTIONS: [&str; 7] = ["written", "restored", "unchanged", "seeded", "kept", "removed", "refused"];
/// Label values for notified programs.
const RESULTS: [&str; 3] = ["done", "skipped", "failed"];
/// Histogram buckets for the duration of a request, in seconds.
const BUCKETS: [f64; 9] = [0.001, 0.002, 0.005, 0.01, 0.05, 0.1, 0.5, 2.0, 10.0];

/// The engine's metrics. Clones share the same values.
#[derive(Debug, Clone)]
pub struct EngineMetrics {
    files: IntCounterVec,
    programs: IntCounterVec,
    seconds: Histogram,
    modules: IntGauge,
    pending: IntGauge,
    unreadable: IntGauge,
    pub(super) connected: IntGauge,
}

impl EngineMetrics {
    /// Creates and registers all metrics, with every label value.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counters = |name: &str, help: &str, label: &str, values: &[&str]| {
            let counters = IntCounterVec::new(Opts::new(name, help), &[label])?;
            for value in values {
                counters.with_label_values(&[value]);
            }
            registry.register(Box::new(counters.clone()))?;
            Ok::<_, prometheus::Error>(counters)
        };
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };

        let files = "Files that the engine was asked to write";
        let programs = "Restarts, reloads and commands";
        let seconds = "Time to write a request's files, without restarts, reloads and commands";
        let seconds =
            HistogramOpts::new("quartermaster_engine_write_seconds", seconds).buckets(BUCKETS.to_vec());
        let seconds = Histogram::with_opts(seconds)?;
        registry.register(Box::new(seconds.clone()))?;

        Ok(Self {
            files: counters("quartermaster_engine_files_total", files, "action", &ACTIONS)?,
            programs: counters("quartermaster_engine_programs_total", programs, "result", &RESULTS)?,
            seconds,
            connected: gauge(
                "quartermaster_engine_connected",
                "1 while connected to a broker, or running without one",
            )?,
            modules: gauge(
                "quartermaster_engine_modules",
                "Modules that are declared or have files on this machine",
            )?,
            pending: gauge(
                "quartermaster_engine_programs_owed",
                "Outstanding restarts, reloads and commands. If it stays above 0 for minutes, a unit is failing",
            )?,
            unreadable: gauge(
                "quartermaster_engine_unreadable_rows",
                "Database rows that this version cannot read",
            )?,
        })
    }

    pub(super) fn wrote(&self, files: &[FileReply], seconds: f64) {
        for file in files {
            self.files.with_label_values(&[file.action.map_or("refused", Action::name)]).inc();
        }
        self.seconds.observe(seconds);
    }

    pub(super) fn notified(&self, result: ProgramResult) {
        let result = match result {
            ProgramResult::Done => "done",
            ProgramResult::Skipped => "skipped",
            ProgramResult::Failed => "failed",
        };
        self.programs.with_label_values(&[result]).inc();
    }

    pub(super) fn set_status(&self, status: &EngineStatus) {
        let set = |gauge: &IntGauge, count: usize| gauge.set(i64::try_from(count).unwrap_or(i64::MAX));

        set(&self.modules, status.modules.len());
        set(&self.pending, status.modules.values().map(|module| module.pending).sum());
        set(&self.unreadable, status.unreadable.len());
    }
}
