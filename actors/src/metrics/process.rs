//! The metric of the build and the standard `process_*` metrics, which `metrics/mod.rs` registers once.
//!
//! The values are read from `/proc` at each scrape, and one that can't be read is omitted instead of being reported
//! as 0. The collector of the Prometheus library isn't used, because its CPU time has no fractions of seconds.

use prometheus::core::{Collector, Desc, Describer as _};
use prometheus::{Counter, Gauge, Opts, Registry};
use quartermaster_common::process_stat::ProcessStat;

/// Registers the metrics of the process and the build.
pub(super) fn register(registry: &Registry) -> prometheus::Result<()> {
    let build = Opts::new("quartermaster_build_info", "Always 1, with the running version");
    let build = Gauge::with_opts(build.const_label("version", env!("CARGO_PKG_VERSION")))?;
    build.set(1.0);

    registry.register(Box::new(build))?;
    registry.register(Box::new(ProcessCollector::new()?))
}

/// Reads the metrics from `/proc` at each scrape. Missing values are omitted.
#[derive(Debug)]
struct ProcessCollector {
    descs: Vec<Desc>,
}

/// Name, help text and reader of a metric.
type ProcessMetric = (&'static str, &'static str, fn() -> Option<f64>);

const METRICS: [ProcessMetric; 7] = [
    ("process_cpu_seconds_total", "User and system CPU time", cpu_seconds),
    ("process_resident_memory_bytes", "Resident memory", || status_bytes("VmRSS:")),
    ("process_virtual_memory_bytes", "Virtual memory", || status_bytes("VmSize:")),
    ("process_open_fds", "Open file descriptors", open_files),
    ("process_max_fds", "Limit of open file descriptors", max_files),
    ("process_start_time_seconds", "Start time in Unix seconds", start_time),
    ("process_threads", "Number of OS threads", || status_field(&read("/proc/self/status")?, "Threads:")),
];

impl ProcessCollector {
    fn new() -> prometheus::Result<Self> {
        let desc = |(name, help, _): &ProcessMetric| Opts::new(*name, *help).describe();
        Ok(Self { descs: METRICS.iter().map(desc).collect::<Result<_, _>>()? })
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<prometheus::proto::MetricFamily> {
        let family = |(name, help, read): &ProcessMetric| {
            let value = read()?;
            if name.ends_with("_total") {
                let counter = Counter::with_opts(Opts::new(*name, *help)).ok()?;
                counter.inc_by(value);
                Some(counter.collect())
            } else {
                let gauge = Gauge::with_opts(Opts::new(*name, *help)).ok()?;
                gauge.set(value);
                Some(gauge.collect())
            }
        };

        METRICS.iter().filter_map(family).flatten().collect()
    }
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn cpu_seconds() -> Option<f64> {
    Some(ProcessStat::read("self")?.cpu.as_secs_f64())
}

fn start_time() -> Option<f64> {
    let after_boot = ProcessStat::read("self")?.started.as_secs_f64();
    let boot_time = status_field(&read("/proc/stat")?, "btime")?;
    Some(boot_time + after_boot)
}

fn status_bytes(name: &str) -> Option<f64> {
    let kibibytes = status_field(&read("/proc/self/status")?, name)?;
    Some(kibibytes * 1024.0)
}

fn open_files() -> Option<f64> {
    // Don't count the directory that is being read.
    let open = std::fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1);
    u32::try_from(open).ok().map(f64::from)
}

fn max_files() -> Option<f64> {
    status_field(&read("/proc/self/limits")?, "Max open files")
}

/// The first number in the line that starts with `name`.
fn status_field(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_found_by_its_name_and_read_to_its_first_number() {
        assert_eq!(status_field("VmPeak: 9 kB\nVmRSS:\t   1234 kB\n", "VmRSS:"), Some(1234.0));
        assert_eq!(
            status_field("Max open files            1024     4096     files", "Max open files"),
            Some(1024.0)
        );
    }

    #[test]
    fn missing_or_strange_text_is_no_figure() {
        assert_eq!(status_field("VmRSS: much kB", "VmRSS:"), None);
    }

    #[test]
    fn this_process_has_every_figure() {
        let figures = ProcessCollector::new().unwrap().collect();
        assert_eq!(figures.len(), METRICS.len());
        assert!(figures.iter().all(|family| {
            let metric = &family.get_metric()[0];
            metric.get_gauge().get_value() + metric.get_counter().get_value() >= 0.0
        }));
    }
}
