//! The metrics and log lines of RPC calls to servers, and of runs of the helper or the rules. Provisioning attempts
//! and the helper runner report them.
//!
//! Each duration is recorded twice: in a histogram, and in a summary with the name that it has in the Choria
//! Provisioner, so that existing dashboards keep working. Only the actions in `CALLS` have series.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus::core::{Collector, Desc, Describer as _};
use prometheus::proto::{Metric, MetricFamily, MetricType, Summary};
use prometheus::{Histogram, IntCounter, Opts};

use super::{MetricFactory, Recorder, log_event, name, text};
use crate::model::CALLS;

/// The series of one remote action, or of the helper.
#[derive(Debug)]
struct StepMetrics {
    time: TimeSummary,
    seconds: Histogram,
    errors: IntCounter,
}

impl StepMetrics {
    fn observe(&self, took: Duration, has_failed: bool) {
        self.time.observe(took);
        self.seconds.observe(took.as_secs_f64());
        if has_failed {
            self.errors.inc();
        }
    }
}

#[derive(Debug)]
pub(super) struct CallMetrics {
    /// In the order of [`CALLS`].
    actions: Vec<StepMetrics>,
    helper: StepMetrics,
    helper_wait: Histogram,
}

impl CallMetrics {
    pub(super) fn new(factory: &MetricFactory<'_>) -> prometheus::Result<Self> {
        let help = "Duration of each try of a provisioning step";
        let seconds = factory.histogram_family("quartermaster_step_seconds", help, &["step"])?;

        let help = "Failed tries of RPC calls";
        let errors = factory.counter_family("choria_provisioner_rpc_errors", help, &["rpc"])?;

        let help = "Seconds per try of an RPC call";
        let time = factory.opts("choria_provisioner_rpc_time", help);

        let mut actions = Vec::new();
        for call in CALLS {
            let rpc = format!("{}#{}", call.agent, call.name);
            actions.push(StepMetrics {
                time: TimeSummary::new(factory, &time.clone().const_label("rpc", &rpc))?,
                seconds: seconds.get_metric_with_label_values(&[call.name])?,
                errors: errors.get_metric_with_label_values(&[rpc])?,
            });
        }

        let help = "Seconds per helper run, including timeouts";
        let helper = StepMetrics {
            time: TimeSummary::new(factory, &factory.opts("choria_provisioner_helper_time", help))?,
            seconds: seconds.get_metric_with_label_values(&["helper"])?,
            errors: factory.counter("choria_provisioner_helper_errors", "Failed helper runs")?,
        };

        let help = "Time spent waiting for a free helper worker. If it grows although the helper has not \
            become slower, raise `workers`";
        Ok(Self {
            actions,
            helper,
            helper_wait: factory.histogram("quartermaster_helper_wait_seconds", help)?,
        })
    }
}

impl Recorder {
    /// One try of a call to a server has ended; `error` is `None` if the server answered.
    pub fn call_ended(&self, host: &str, agent: &str, action: &str, took: Duration, error: Option<&str>) {
        let mut known = CALLS.iter().zip(&self.metrics.calls.actions);
        if let Some((_, metrics)) = known.find(|(call, _)| call.agent == agent && call.name == action) {
            metrics.observe(took, error.is_some());
        }

        let took_ms = took.as_millis();
        if let Some(error) = error {
            log_event!(self, warn, host, error; "Calling {agent}#{action} on {host} failed: {error}"; took_ms);
        } else {
            log_event!(self, debug, host; "Called {agent}#{action} on {host}"; took_ms);
        }
    }

    /// A helper run has ended after the time `took`, which includes the start of the process. Before that, it had
    /// `waited` in the queue. `error` is `None` if the helper returned a valid response.
    pub fn helper_ended(&self, host: &str, took: Duration, waited: Duration, error: Option<&str>) {
        self.observe_helper_run(took, waited, error.is_some());

        let took_ms = took.as_millis();
        if let Some(error) = error {
            log_event!(self, error, host, error; "The helper failed: {error}"; took_ms);
        } else {
            log_event!(self, debug, host; "The helper answered"; took_ms);
        }
    }

    /// Like [`Self::helper_ended`], for rules. They count in the helper's metrics.
    pub(crate) fn rules_ended(&self, host: &str, took: Duration, waited: Duration, error: Option<&str>) {
        self.observe_helper_run(took, waited, error.is_some());

        let took_ms = took.as_millis();
        if let Some(error) = error {
            log_event!(self, error, host, error; "The rules failed: {error}"; took_ms);
        } else {
            log_event!(self, debug, host; "The rules have decided"; took_ms);
        }
    }

    fn observe_helper_run(&self, took: Duration, waited: Duration, has_failed: bool) {
        self.metrics.calls.helper.observe(took, has_failed);
        self.metrics.calls.helper_wait.observe(waited.as_secs_f64());
    }

    /// The helper wrote a line to standard error.
    pub fn helper_wrote_to_stderr(&self, host: &str, line: &str) {
        log_event!(self, info, host, line; "Helper output: {line}");
    }
}

/// A summary without quantiles, like those of the Choria Provisioner. The Prometheus library doesn't have
/// this type.
#[derive(Debug, Clone)]
struct TimeSummary {
    desc: Desc,
    count: Arc<AtomicU64>,
    nanos: Arc<AtomicU64>,
}

impl TimeSummary {
    fn new(factory: &MetricFactory<'_>, opts: &Opts) -> prometheus::Result<Self> {
        factory.register(Self { desc: opts.describe()?, count: Arc::default(), nanos: Arc::default() })
    }

    fn observe(&self, took: Duration) {
        self.nanos.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
    }
}

impl Collector for TimeSummary {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.desc]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut summary = Summary::default();
        summary.set_sample_count(self.count.load(Ordering::Relaxed));
        summary.set_sample_sum(Duration::from_nanos(self.nanos.load(Ordering::Relaxed)).as_secs_f64());

        let mut metric = Metric::from_label(self.desc.const_label_pairs.clone());
        metric.set_summary(summary);

        let mut family = MetricFamily::default();
        family.set_name(self.desc.fq_name.clone());
        family.set_help(self.desc.help.clone());
        family.set_field_type(MetricType::SUMMARY);
        family.set_metric(vec![metric]);
        vec![family]
    }
}
