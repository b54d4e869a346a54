//! Prometheus metrics of the engine. Labels never contain module, file or unit names.

use prometheus::{Histogram, HistogramOpts, IntCounterVec, IntGauge, Opts, Registry};
use quartermaster_proto::mesh::fill::FileReply;
use quartermaster_proto::mesh::report::{Action, ProgramResult};

use super::status::EngineStatus;

/// Label values for files.
const ACTIONS: [&str; 6] = ["written", "restored", "unchanged", "seeded", "kept", "refused"];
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
    owed: IntGauge,
    unreadable: IntGauge,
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
        let files = "Requested files by what was done to them";
        let programs = "Restarts, reloads and commands after a change, by result";
        let seconds = "Seconds to write the files of a request, without restarts, reloads and commands";
        let seconds =
            HistogramOpts::new("quartermaster_engine_write_seconds", seconds).buckets(BUCKETS.to_vec());
        let seconds = Histogram::with_opts(seconds)?;
        registry.register(Box::new(seconds.clone()))?;
        Ok(Self {
            files: counters("quartermaster_engine_files_total", files, "action", &ACTIONS)?,
            programs: counters("quartermaster_engine_programs_total", programs, "result", &RESULTS)?,
            seconds,
            modules: gauge(
                "quartermaster_engine_modules",
                "Modules that are declared or have files on this machine",
            )?,
            owed: gauge(
                "quartermaster_engine_programs_owed",
                "Pending restarts, reloads and commands. More than 0 for minutes means that a unit fails",
            )?,
            unreadable: gauge(
                "quartermaster_engine_unreadable_rows",
                "Entries of the ledger that this version can't read",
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
        let owed: usize = status.modules.values().map(|module| module.owed).sum();
        for (gauge, count) in [
            (&self.modules, status.modules.len()),
            (&self.owed, owed),
            (&self.unreadable, status.unreadable.len()),
        ] {
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }
}
