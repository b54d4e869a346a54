//! `--renew`: reprovisions the servers of a run, first one and then all.
//!
//! With `renewal.ask_servers`, each server that has come into service gets an authorization check. Each part of the
//! measurement waits for these checks, so that their cost is not attributed to the next part.

use std::time::Duration;

use serde::Serialize;
use tokio::process::Command;
use tokio::time::{Instant, timeout};

use super::files::replace_in;
use super::measure::{BenchRun, Children};
use super::progress::FleetOutput;
use crate::emulate::{NetworkFiles, ProgressLine};
use crate::stage::LabError;

/// The highest `renewal.rate`, in servers per minute.
const MAX_RENEWAL_RATE: u32 = 6000;
/// A failure limit that leaves room for all servers that are in progress at that rate.
const MAX_FAILURES: u32 = 2000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
#[expect(clippy::struct_field_names, reason = "they are members of the JSON output")]
pub(crate) struct RenewalFigures {
    /// How long `reprovision --wait` took for one server.
    pub(crate) one_s: f64,
    /// The part of `one_s` in which the server waited before its two restarts.
    pub(crate) own_delay_s: f64,
    /// How long `reprovision --wait` took for all servers.
    pub(crate) all_s: f64,
    /// The CPU time of the instances and their helpers for all servers.
    pub(crate) cpu_s: f64,
    /// From the end of a server's process until it is back in service.
    pub(crate) median_outage_s: f64,
    pub(crate) longest_outage_s: f64,
}

impl BenchRun<'_> {
    /// Adds to the section `renewal` that `init` has written.
    pub(super) fn configure_renewal(&self, network: &NetworkFiles) -> Result<(), LabError> {
        if !self.renews() {
            return Ok(());
        }

        let start = format!(
            "\nrenewal: {{rate: {MAX_RENEWAL_RATE}, max_failures: {MAX_FAILURES}, ask_servers: {}, ",
            !self.setting.skips_authorization_checks
        );
        replace_in(&network.config, "\nrenewal: {", &start)
    }

    /// Other provisioners can't renew.
    pub(super) const fn renews(&self) -> bool {
        self.setting.renew && self.other_provisioner.is_none()
    }

    /// With `--renew`: it is an error unless all servers are renewed.
    pub(super) async fn measure_renewal(
        &self,
        network: &NetworkFiles,
        fleet: &mut FleetOutput,
        children: &Children,
    ) -> Result<Option<RenewalFigures>, LabError> {
        let servers = self.setting.servers as u64;
        if !self.renews() || fleet.latest.totals.provisioned < servers {
            return Ok(None);
        }

        let measurement = async {
            self.wait_for_configures(servers, fleet).await?;

            let delayed_before = fleet.latest.times.restart_delays_ms;
            let one = self.reprovision("node1.example.net", network, fleet).await?;
            self.wait_for_configures(servers + 1, fleet).await?;
            let own_delay = fleet.latest.times.restart_delays_ms.saturating_sub(delayed_before);

            let used_before = children.cpu_time();
            let all = self.reprovision("node*", network, fleet).await?;
            self.wait_for_configures(2 * servers + 1, fleet).await?;

            let seconds = |millis: u64| Duration::from_millis(millis).as_secs_f64();
            Ok(Some(RenewalFigures {
                one_s: one.as_secs_f64(),
                own_delay_s: seconds(own_delay),
                all_s: all.as_secs_f64(),
                cpu_s: children.cpu_time().saturating_sub(used_before).as_secs_f64(),
                median_outage_s: fleet.latest.times.median_outage_ms.map_or(f64::NAN, seconds),
                longest_outage_s: fleet.latest.times.longest_outage_ms.map_or(f64::NAN, seconds),
            }))
        };

        let limit = self.setting.timeout;
        timeout(limit, measurement).await.unwrap_or_else(|_| {
            let log = children.provisioner.as_ref().map(|provisioner| provisioner.tail(20));
            Err(LabError::TooLate {
                what: "the servers were not renewed",
                limit,
                log: log.unwrap_or_default(),
            })
        })
    }

    /// Waits until the servers have been configured this often, are back in service, and have had their authorization
    /// checks.
    async fn wait_for_configures(&self, count: u64, fleet: &mut FleetOutput) -> Result<(), LabError> {
        let is_done = |ProgressLine { totals, times, .. }: &ProgressLine| {
            let are_checked = self.setting.skips_authorization_checks || times.asked >= count;
            totals.configures >= count && totals.provisioned == totals.servers && are_checked
        };

        while !is_done(&fleet.latest) {
            if !fleet.next().await {
                return Err(fleet_has_ended());
            }
        }
        Ok(())
    }

    /// Returns the time from the start of `reprovision --wait` to its end.
    async fn reprovision(
        &self,
        names: &str,
        network: &NetworkFiles,
        fleet: &mut FleetOutput,
    ) -> Result<Duration, LabError> {
        self.view.say(&format!("$ quartermaster reprovision '{names}' --wait"));
        let mut command = Command::new(&self.programs.provisioner);
        command
            .args(["reprovision", names, "--wait", "--reason", "benchmark", "--config"])
            .arg(&network.config);
        command.kill_on_drop(true);

        // The fleet stands still if nobody reads its output.
        let read_all = async { while fleet.next().await {} };
        let began = Instant::now();
        let output = tokio::select! {
            output = command.output() => output,
            () = read_all => return Err(fleet_has_ended()),
        };
        let took = began.elapsed();

        let output = output.map_err(|source| LabError::Start { name: "reprovision".to_owned(), source })?;
        if !output.status.success() {
            let log = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
            let how = format!("`quartermaster reprovision` ended with {}", output.status);
            return Err(LabError::Ended { how, log: log.into() });
        }
        Ok(took)
    }
}

fn fleet_has_ended() -> LabError {
    LabError::Ended { how: "the emulator exited during the renewals".to_owned(), log: Vec::new() }
}
