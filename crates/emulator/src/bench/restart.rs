//! `--restart`: restarts the instance after a run, and measures it until it has scanned the fleet and has run the
//! preflight check of every server.
//!
//! The rules read a fact, so a server only counts as checked if its stored facts were read.

use std::time::Duration;

use serde::Serialize;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::figures::Consumption;
use super::files::replace_in;
use super::measure::{BenchRun, Children, STOP_GRACE};
use super::progress::FleetOutput;
use crate::emulate::NetworkFiles;
use crate::stage::{LabError, Usage};

const STATUS_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct RestartFigures {
    /// Servers whose preflight check has found that they would get the same configuration again.
    pub(crate) checked: u64,
    /// From the start of the process until all servers are checked, and the health summary is good.
    pub(crate) healthy_s: f64,
    pub(crate) provisioner: Consumption,
}

impl BenchRun<'_> {
    const fn restarts(&self) -> bool {
        self.setting.restart && self.other_provisioner.is_none()
    }

    /// Adds a setting that depends on a fact to the rules of `init`.
    pub(super) fn make_rules_read_facts(&self, network: &NetworkFiles) -> Result<(), LabError> {
        if !self.restarts() {
            return Ok(());
        }

        let section = "\nall:\n  configuration:\n";
        let setting = "    plugin.site.role: \"${server.facts.role}\"\n";
        replace_in(&network.helper, section, &[section, setting].concat())
    }

    /// With `--restart`: it is an error unless the new process becomes healthy.
    pub(super) async fn measure_restart(
        &self,
        network: &NetworkFiles,
        fleet: &mut FleetOutput,
        children: &mut Children,
    ) -> Result<Option<RestartFigures>, LabError> {
        if !self.restarts() || fleet.latest.totals.provisioned < self.setting.servers as u64 {
            return Ok(None);
        }

        fleet.keep_running_during(self.restart(network, children)).await.map(Some)
    }

    async fn restart(
        &self,
        network: &NetworkFiles,
        children: &mut Children,
    ) -> Result<RestartFigures, LabError> {
        self.view.say("restarting the instance");
        if let Some(running) = &mut children.provisioner {
            running.stop(STOP_GRACE).await;
        }

        let began = Instant::now();
        let command = self.quartermaster_command(&network.config, &network.choria_config);
        let provisioner = children.provisioner.insert(self.start("restarted", command, false)?);
        let mut status = Value::Null;
        while began.elapsed() < self.setting.timeout {
            tokio::select! {
                error = provisioner.exited() => return Err(error),
                () = sleep(STATUS_EVERY) => {}
            }

            let is_healthy;
            (is_healthy, status) = self.status(network).await?;
            let all_checked =
                checked_servers(&status).filter(|checked| *checked >= self.setting.servers as u64);
            if let Some(checked) = all_checked.filter(|_| is_healthy) {
                let usage = provisioner.usage().unwrap_or_default();
                return Ok(RestartFigures {
                    checked,
                    healthy_s: began.elapsed().as_secs_f64(),
                    provisioner: Consumption::between(Usage::default(), usage),
                });
            }
        }

        let log = ["warnings", "outlook"].iter().filter_map(|field| status.get(field)).map(Value::to_string);
        let what =
            "the restarted instance did not complete the preflight checks of all servers and become healthy";
        Err(LabError::TooLate { what, limit: self.setting.timeout, log: log.collect() })
    }

    /// Whether `quartermaster status` succeeds, and the instance's answer in what it prints.
    async fn status(&self, network: &NetworkFiles) -> Result<(bool, Value), LabError> {
        let mut command = Command::new(&self.programs.provisioner);
        command.args(["status", "--json", "--config"]).arg(&network.config).kill_on_drop(true);
        let output = command.output().await;
        let output = output.map_err(|source| LabError::Start { name: "status".to_owned(), source })?;

        let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Ok((output.status.success(), printed.pointer("/answers/0").cloned().unwrap_or_default()))
    }
}

/// `None` until a fleet scan has heard every server, and no preflight check is outstanding or inconclusive.
fn checked_servers(status: &Value) -> Option<u64> {
    let forecast = status.get("outlook")?;
    let count = |field: &str| forecast.get(field)?.as_u64();

    let is_scanned = forecast.get("has_census")?.as_bool()?;
    let has_no_gaps = ["silent", "unrehearsed", "unknown"].iter().all(|field| count(field) == Some(0));
    count("same").filter(|_| is_scanned && has_no_gaps)
}
