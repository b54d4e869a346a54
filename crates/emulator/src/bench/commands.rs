//! Times the commands and pages of operators after a run, for the table `commands`.

use std::process::Stdio;

use tokio::process::Command;
use tokio::time::Instant;

use super::figures::Spread;
use super::files::set_key;
use super::measure::{BenchNetwork, BenchRun};
use super::progress::FleetOutput;
use crate::stage::{LabError, http_get};

/// How often each is timed. The median counts.
const REPEATS: usize = 3;
/// Stands for the name of a server.
const NAME: &str = "NAME";
const SERVER: &str = "node1.example.net";
/// The rules in use, and a setting that changes every server.
const CANDIDATE: &str = "candidate.yaml";

/// Arguments of `quartermaster`, or the path of a page. Changes come last, because they cause work for the instance.
const TIMED: [&str; 25] = [
    "status",
    "host NAME",
    "hosts",
    "hosts --limit 0 --json",
    "hosts --state serving",
    "hosts --expires-within 1000d",
    "config",
    "invitations",
    "removed",
    "check",
    "helper test --identity NAME",
    "diff NAME",
    "diff",
    "diff --rules candidate.yaml",
    "hosts --outdated",
    "reprovision --all --dry-run --reason benchmark",
    "backup state.tar.gz",
    "/",
    "/hosts",
    "/hosts/NAME",
    "/outdated",
    "/metrics",
    "discover --reason benchmark",
    "pause --reason benchmark",
    "resume --reason benchmark",
];

/// The seconds that each command or page took. `None` if it failed, as when an older build lacks it.
pub(crate) type CommandTimes = Vec<(&'static str, Option<f64>)>;

impl BenchRun<'_> {
    pub(super) fn open_pages(&self, setup: &BenchNetwork) -> Result<(), LabError> {
        // An older build may not know the key. Its pages then count as failed unless they are open by default.
        if !self.setting.times_commands || self.programs.has_init {
            return Ok(());
        }
        set_key(&setup.network.config, "web", &serde_json::json!({"anonymous_read": true}))
    }

    pub(super) async fn time_commands(
        &self,
        setup: &BenchNetwork,
        fleet: &mut FleetOutput,
    ) -> Result<Option<CommandTimes>, LabError> {
        if !self.setting.times_commands {
            return Ok(None);
        }
        fleet.keep_running_during(self.time_all(setup)).await.map(Some)
    }

    async fn time_all(&self, setup: &BenchNetwork) -> Result<CommandTimes, LabError> {
        // Some commands refuse to answer until the first preflight checks of all servers are done.
        self.median_time(setup, "diff").await;

        let rules = std::fs::read_to_string(&setup.network.helper).map_err(LabError::setup("the rules"))?;
        std::fs::write(self.dir.join(CANDIDATE), super::diff::changed_rules(&rules))
            .map_err(LabError::setup("the rules"))?;

        let mut times = Vec::new();
        for what in TIMED {
            times.push((what, self.median_time(setup, &what.replace(NAME, SERVER)).await));
        }
        Ok(times)
    }

    async fn median_time(&self, setup: &BenchNetwork, what: &str) -> Option<f64> {
        let mut seconds = Vec::new();
        for _ in 0..REPEATS {
            let began = Instant::now();
            if what.starts_with('/') {
                http_get(setup.metrics_port, what).await.ok()?;
            } else {
                let mut command = Command::new(&self.programs.provisioner);
                command.args(what.split(' ')).arg("--config").arg(&setup.network.config);
                command.current_dir(self.dir).stdin(Stdio::null()).kill_on_drop(true);
                command.output().await.ok().filter(|output| output.status.success())?;
            }
            seconds.push(began.elapsed().as_secs_f64());
        }
        Some(Spread::of(seconds).median)
    }
}
