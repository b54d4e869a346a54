//! `--soak`: provisions waves of servers for some time and checks that the provisioner doesn't leak memory,
//! descriptors or threads.

use std::time::Duration;

use quartermaster_common::cli::table;
use serde::Serialize;
use tokio::time::Instant;

use super::BenchSetting;
use super::files::set_key;
use super::measure::{BenchRun, Children, STOP_GRACE};
use super::report::{MachineInfo, Versions, number, row};
use crate::stage::{LabError, ProvisioningProgress, Usage};

/// A wave starts later if the previous one is not provisioned yet.
const WAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Names repeat after this many waves. By then the provisioner has forgotten the first servers with these
/// names.
const WAVES_PER_NAME_CYCLE: u64 = 12;
/// How often the provisioner is sampled.
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// Some servers disappear for a moment, reply twice, or run out of disk space once.
const FAULTS: &str = "vanish:2s/inventory=0.03,duplicate=0.1,abort_configure:1=0.05";
/// The limits apply to the second half of the run.
const MAX_MEMORY_GROWTH_SHARE: f64 = 0.10;
const MAX_MEMORY_GROWTH_KIB: f64 = 8.0 * 1024.0;
const MAX_DESCRIPTOR_GROWTH: f64 = 16.0;
const MAX_THREAD_GROWTH: f64 = 4.0;

/// The median of a figure early and late in the run. The first quarter is left out, because growth at the
/// start is not a leak.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(super) struct Trend {
    /// In the second quarter.
    pub(super) early: f64,
    /// In the last quarter.
    pub(super) late: f64,
}

impl Trend {
    /// `samples` are in the order they were taken.
    fn of(samples: &[f64]) -> Self {
        let quarter = samples.len() / 4;
        let median = |from: usize, to: usize| {
            let mut part: Vec<f64> = samples.iter().take(to).skip(from).copied().collect();
            part.sort_by(f64::total_cmp);
            part.get(part.len() / 2).copied().unwrap_or(0.0)
        };
        Self { early: median(quarter, 2 * quarter), late: median(3 * quarter, samples.len()) }
    }

    fn grew_at_most(self, slack: f64) -> bool {
        self.late <= self.early + slack
    }
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Soak {
    pub(super) machine: MachineInfo,
    pub(super) versions: Versions,
    /// `servers` is the size of one wave.
    pub(super) setting: BenchSetting,
    pub(super) seconds: f64,
    pub(super) waves: u64,
    /// Waves that were not completely provisioned in time.
    pub(super) unfinished: u64,
    pub(super) provisioned: u64,
    pub(super) memory_kib: Trend,
    /// The provisioner's open descriptors, including the pipes of helpers.
    pub(super) descriptors: Trend,
    pub(super) threads: Trend,
    /// Memory, descriptors and threads have all stayed within their limits.
    pub(super) flat: bool,
}

impl Soak {
    pub(super) fn text(&self) -> String {
        let mut table = table(&["provisioner", "second quarter", "last quarter"]);
        let mut add = |name, trend: Trend| row(&mut table, name, &[trend.early, trend.late].map(number));
        add("memory, KiB", self.memory_kib);
        add("file descriptors", self.descriptors);
        add("threads", self.threads);

        let grown = grown_resources(self.memory_kib, self.descriptors, self.threads);
        let conclusion = if self.flat { "resource usage is stable".to_owned() } else { grown.join(", ") };
        format!(
            "{}\n{} servers in {} waves over {:.0} s, {} waves did not finish in time\n{table}\n{conclusion}",
            self.machine.line(),
            self.provisioned,
            self.waves,
            self.seconds,
            self.unfinished,
        )
    }

    pub(super) const fn is_good(&self) -> bool {
        self.flat && self.unfinished == 0
    }
}

/// A phrase for each resource that has grown by more than is allowed.
fn grown_resources(memory_kib: Trend, descriptors: Trend, threads: Trend) -> Vec<&'static str> {
    let mut grown = Vec::new();
    if !memory_kib.grew_at_most((memory_kib.early * MAX_MEMORY_GROWTH_SHARE).max(MAX_MEMORY_GROWTH_KIB)) {
        grown.push("memory usage is growing");
    }
    if !descriptors.grew_at_most(MAX_DESCRIPTOR_GROWTH) {
        grown.push("the number of file descriptors is growing");
    }
    if !threads.grew_at_most(MAX_THREAD_GROWTH) {
        grown.push("the number of threads is growing");
    }
    grown
}

#[derive(Default)]
struct ResourceSamples {
    memory: Vec<f64>,
    descriptors: Vec<f64>,
    threads: Vec<f64>,
}

impl ResourceSamples {
    fn add(&mut self, usage: Usage) {
        self.memory.push(usage.rss_kib.unwrap_or(0) as f64);
        self.descriptors.push(usage.descriptors.unwrap_or(0) as f64);
        self.threads.push(usage.threads as f64);
    }
}

impl BenchRun<'_> {
    /// Provisions waves of servers for `length`. The started processes are in `children` and keep running.
    pub(super) async fn soak(
        &mut self,
        length: Duration,
        machine: MachineInfo,
        versions: Versions,
        children: &mut Children,
    ) -> Result<Soak, LabError> {
        let setup = self.set_up_network(children).await?;
        let network = &setup.network;
        // Failed servers are retried quickly, so that a wave ends in time.
        set_key(&network.config, "retry", &serde_json::json!({"first": "1s", "cap": "5s"}))?;
        self.start_provisioner(&setup, children).await?;
        let begin = Instant::now();
        let mut samples = ResourceSamples::default();
        let (mut waves, mut unfinished) = (0, 0);
        while begin.elapsed() < length {
            let started = Instant::now();
            let name = format!("wave{}-{{}}.example.net", waves % WAVES_PER_NAME_CYCLE);
            let mut command = self.fleet_command(network, self.setting.servers, &name);
            command.args([
                "--until-done",
                "--fault",
                FAULTS,
                "--restart-delay",
                "500ms",
                "--seed",
                &waves.to_string(),
            ]);
            children.fleet = Some(self.start("fleet", command, false)?);
            let ended = sample_until_exit(children, &mut samples, self.setting.timeout).await?;
            waves += 1;
            unfinished += u64::from(!ended);
            if let Some(mut fleet) = children.fleet.take() {
                fleet.stop(STOP_GRACE).await;
            }
            while started.elapsed() < WAVE_INTERVAL && begin.elapsed() < length {
                tokio::time::sleep(SAMPLE_EVERY).await;
                sample(children, &mut samples).await?;
            }
            // Here the progress bar counts seconds instead of servers.
            self.view.show(ProvisioningProgress {
                provisioned: begin.elapsed().as_secs().min(length.as_secs()),
                ..ProvisioningProgress::default()
            });
        }
        let memory_kib = Trend::of(&samples.memory);
        let (descriptors, threads) = (Trend::of(&samples.descriptors), Trend::of(&samples.threads));
        let flat = grown_resources(memory_kib, descriptors, threads).is_empty();
        Ok(Soak {
            machine,
            versions,
            setting: self.setting.clone(),
            seconds: begin.elapsed().as_secs_f64(),
            waves,
            unfinished,
            provisioned: (waves - unfinished) * self.setting.servers as u64,
            memory_kib,
            descriptors,
            threads,
            flat,
        })
    }
}

async fn sample(children: &mut Children, samples: &mut ResourceSamples) -> Result<(), LabError> {
    let Some(provisioner) = &mut children.provisioner else { return Ok(()) };
    if let Some(usage) = provisioner.usage() {
        samples.add(usage);
        return Ok(());
    }
    Err(provisioner.exited().await)
}

/// Samples until the fleet has ended. Returns false if it hasn't within the limit.
async fn sample_until_exit(
    children: &mut Children,
    samples: &mut ResourceSamples,
    limit: Duration,
) -> Result<bool, LabError> {
    let end = Instant::now() + limit;
    loop {
        sample(children, samples).await?;
        let Some(fleet) = &mut children.fleet else { return Ok(true) };
        if tokio::time::timeout(SAMPLE_EVERY, fleet.exited()).await.is_ok() {
            return Ok(true);
        }
        if Instant::now() > end {
            return Ok(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_course_compares_the_second_quarter_with_the_last() {
        let rising: Vec<f64> = (0..100).map(f64::from).collect();
        let course = Trend::of(&rising);
        assert_eq!(course, Trend { early: 37.0, late: 87.0 });
        assert!(!course.grew_at_most(49.0) && course.grew_at_most(50.0));
        // Growth only at the start doesn't count.
        let mut settled = vec![9.0; 100];
        settled.splice(0..20, (0..20).map(|_| 1.0));
        assert!(Trend::of(&settled).grew_at_most(0.0));
    }

    #[test]
    fn verdict_names_what_has_grown() {
        let rising = Trend { early: 10.0, late: 100.0 };
        let soak = Soak {
            machine: MachineInfo::default(),
            versions: Versions::default(),
            setting: BenchSetting::default(),
            seconds: 1.0,
            waves: 1,
            unfinished: 0,
            provisioned: 1,
            memory_kib: Trend::default(),
            descriptors: rising,
            threads: rising,
            flat: false,
        };
        assert_eq!(
            soak.text().lines().last(),
            Some("the number of file descriptors is growing, the number of threads is growing")
        );
    }

    #[test]
    fn too_few_looks_are_no_growth() {
        assert!(Trend::of(&[]).grew_at_most(0.0));
        assert!(Trend::of(&[3.0]).grew_at_most(5.0));
    }
}
