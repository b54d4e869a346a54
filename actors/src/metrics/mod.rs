//! The log lines and Prometheus metrics of the provisioner. All other parts report their events here.
//!
//! A [`Recorder`] can be cloned and used anywhere. It has one method for each event, which both writes the log line
//! and updates the metrics. The methods are in the file of their subject, such as `servers.rs`. The metrics are
//! atomics, so recording never blocks, and nothing is lost when an actor restarts. The [`MetricsKeeper`] only renders
//! them.
//!
//! External text is escaped and truncated before it is logged, and the names of servers never become labels.

mod admission;
mod calls;
mod cluster;
mod instance;
mod keeper;
mod networks;
mod process;
mod providers;
mod servers;
mod tracker;

pub use keeper::{MetricsHandle, MetricsKeeper};

use std::sync::{Arc, Mutex};

use prometheus::core::Collector;
use prometheus::{
    Encoder as _, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, TextEncoder,
};
use quartermaster_kit::text::escape_bounded;
use quartermaster_providers::provider::{ProviderEvent, ProviderSink};

use self::admission::AdmissionMetrics;
use self::calls::CallMetrics;
use self::cluster::{ClaimMetrics, ElectionMetrics};
use self::instance::InstanceMetrics;
use self::networks::NetworkMetrics;
use self::providers::ProviderMetrics;
use self::servers::ServerMetrics;
use self::tracker::TrackerMetrics;
use crate::model::{Counts, TrackerView};

/// Maximum length of a server's name in the log, in characters. Valid names are shorter.
const MAX_NAME_CHARS: usize = 255;
/// Maximum length of errors and other external text in the log, in characters.
const MAX_TEXT_CHARS: usize = 1000;
/// Upper bounds of the histogram buckets, in seconds: calls take milliseconds, helpers seconds, queues
/// minutes.
const BUCKET_BOUNDS_SECONDS: [f64; 17] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0, 600.0,
];

/// Writes an event to the log. The arguments are `self, level, component, variables; "message"; fields`.
///
/// The component is a literal, or the name of the server that the event is about, as in the Choria Provisioner.
/// Messages that the Choria Provisioner also writes have exactly the same text. The listed variables are escaped and
/// truncated first, because they may come from other systems.
macro_rules! log_event {
    ($recorder:expr, $level:ident, $component:literal $(, $text:ident)*; $message:literal $(; $($fields:tt)+)?) => {{
        $(let $text = text($text);)*
        tracing::$level!(component = $component, $($($fields)+,)? $message);
        $recorder.keep_for_tests(|| format!($message));
    }};
    ($recorder:expr, $level:ident, $host:ident $(, $text:ident)*; $message:literal $(; $($fields:tt)+)?) => {{
        let $host = name($host);
        $(let $text = text($text);)*
        tracing::$level!(component = $host, $host, $($($fields)+,)? $message);
        $recorder.keep_for_tests(|| format!($message));
    }};
}
use log_event;

/// Defines a struct of metrics, and `new`, which creates them. Each field has the metric's help text as its
/// comment, its type, and a call of a method of [`MetricFactory`] without the help text.
macro_rules! metric_group {
    ($(#[$attribute:meta])* $group:ident {
        $($(#[doc = $help:literal])+ $field:ident: $type:ty = $create:ident($name:literal $(, $argument:expr)*),)+
    }) => {
        $(#[$attribute])*
        #[derive(Debug)]
        pub(super) struct $group { $($field: $type,)+ }

        impl $group {
            pub(super) fn new(factory: &MetricFactory<'_>) -> prometheus::Result<Self> {
                Ok(Self { $($field: factory.$create($name, concat!($($help),+).trim() $(, $argument)*)?,)+ })
            }
        }
    };
}
use metric_group;

/// Why the metrics could not be created or rendered.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    #[error("could not set up the metrics")]
    Setup(#[from] prometheus::Error),
    #[error("could not render the metrics")]
    Render(#[source] prometheus::Error),
}

/// The messages of the logged events, in order. Only tests keep them.
pub type EventLog = Arc<Mutex<Vec<String>>>;

/// Logs and counts events. Cheap to clone; never blocks and never fails. Texts from other systems may be
/// passed as they are: they are escaped and truncated before they are logged. Names of servers are logged,
/// but never used as labels.
#[derive(Debug, Clone)]
pub struct Recorder {
    metrics: Arc<Metrics>,
    log: Option<EventLog>,
}

/// All metrics. Those that the Choria Provisioner also has keep their names, labels and types; others start
/// with `quartermaster_`. All series with known labels exist from the start.
#[derive(Debug)]
struct Metrics {
    registry: Registry,
    servers: ServerMetrics,
    tracker: TrackerMetrics,
    networks: NetworkMetrics,
    admission: AdmissionMetrics,
    calls: CallMetrics,
    /// Provider steps by result. A step changes another system, such as DNS.
    steps: IntCounterVec,
    instance: InstanceMetrics,
    claims: ClaimMetrics,
    election: Option<ElectionMetrics>,
    providers: ProviderMetrics,
}

impl Recorder {
    /// Creates a recorder with this value of the label `site`.
    pub fn new(site: &str) -> Result<Self, MetricsError> {
        Ok(Self { metrics: Arc::new(Metrics::new(site, None)?), log: None })
    }

    /// Like [`Recorder::new`], with the metrics of a leader election in which this instance takes part as
    /// `identity`.
    pub fn in_election(site: &str, identity: &str) -> Result<Self, MetricsError> {
        Ok(Self { metrics: Arc::new(Metrics::new(site, Some(identity))?), log: None })
    }

    /// A recorder for tests that also keeps the messages.
    #[cfg(feature = "testing")]
    pub fn logged() -> Result<(Self, EventLog), MetricsError> {
        let log = EventLog::default();
        Ok((Self { log: Some(Arc::clone(&log)), ..Self::new("test")? }, log))
    }

    /// Adds a message to the [`EventLog`], if there is one.
    fn keep_for_tests(&self, message: impl FnOnce() -> String) {
        if let Some(Ok(mut log)) = self.log.as_deref().map(Mutex::lock) {
            log.push(message());
        }
    }

    /// Creates the metrics of a provider and returns the function that records its events. Fails if the name
    /// can't be used as a label value.
    pub fn provider_sink(&self, name: &str) -> Result<ProviderSink, MetricsError> {
        self.metrics.providers.create_series(name)?;

        let metrics = Arc::clone(&self.metrics);
        let name = name.to_owned();
        Ok(Arc::new(move |event: ProviderEvent| {
            metrics.providers.update(&name, &event);
            event.log(&name);
        }))
    }

    /// Renders all metrics in the Prometheus text format, sorted by name.
    pub fn render(&self) -> Result<Vec<u8>, MetricsError> {
        if let Some(election) = &self.metrics.election {
            election.update_leader_age();
        }

        let mut text = Vec::with_capacity(32 * 1024);
        let metrics = self.metrics.registry.gather();
        TextEncoder::new().encode(&metrics, &mut text).map_err(MetricsError::Render)?;
        Ok(text)
    }
}

impl Metrics {
    /// `election_identity` is `None` unless this instance takes part in an election.
    fn new(site: &str, election_identity: Option<&str>) -> prometheus::Result<Self> {
        let registry = Registry::new();
        let factory = MetricFactory { registry: &registry, site };
        process::register(&registry)?;

        // Counting an empty fleet creates the series of all states and reasons.
        let servers = ServerMetrics::new(&factory)?;
        servers.set_gauges(Counts::default());
        let tracker = TrackerMetrics::new(&factory)?;
        tracker.set_gauges(&TrackerView::default(), None, 0);
        tracker.set_forecast_gauges(&crate::model::RenewalForecast::default());

        Ok(Self {
            servers,
            tracker,
            networks: NetworkMetrics::new(&factory)?,
            admission: AdmissionMetrics::new(&factory)?,
            calls: CallMetrics::new(&factory)?,
            steps: providers::step_counters(&factory)?,
            instance: InstanceMetrics::new(&factory)?,
            claims: ClaimMetrics::new(&factory)?,
            election: election_identity
                .map(|identity| ElectionMetrics::new(&factory, identity))
                .transpose()?,
            providers: ProviderMetrics::new(&factory)?,
            registry,
        })
    }
}

/// Creates and registers metrics with the label `site`.
struct MetricFactory<'a> {
    registry: &'a Registry,
    site: &'a str,
}

impl MetricFactory<'_> {
    fn opts(&self, name: &str, help: &str) -> Opts {
        Opts::new(name, help).const_label("site", self.site)
    }

    fn histogram_opts(&self, name: &str, help: &str) -> HistogramOpts {
        HistogramOpts::from(self.opts(name, help)).buckets(BUCKET_BOUNDS_SECONDS.to_vec())
    }

    fn register<C: Collector + Clone + 'static>(&self, metric: C) -> prometheus::Result<C> {
        self.registry.register(Box::new(metric.clone()))?;
        Ok(metric)
    }

    fn counter(&self, name: &str, help: &str) -> prometheus::Result<IntCounter> {
        self.register(IntCounter::with_opts(self.opts(name, help))?)
    }

    fn gauge(&self, name: &str, help: &str) -> prometheus::Result<IntGauge> {
        self.register(IntGauge::with_opts(self.opts(name, help))?)
    }

    fn histogram(&self, name: &str, help: &str) -> prometheus::Result<Histogram> {
        self.register(Histogram::with_opts(self.histogram_opts(name, help))?)
    }

    /// Like [`Self::counter_family`], and creates the series with these values of the labels.
    fn counters<const LABELS: usize>(
        &self,
        name: &str,
        help: &str,
        labels: [&str; LABELS],
        series: impl IntoIterator<Item = [&'static str; LABELS]>,
    ) -> prometheus::Result<IntCounterVec> {
        let family = self.counter_family(name, help, &labels)?;
        for values in series {
            family.get_metric_with_label_values(&values)?;
        }
        Ok(family)
    }

    /// Counters with these labels. Their series are created when they are first used.
    fn counter_family(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<IntCounterVec> {
        self.register(IntCounterVec::new(self.opts(name, help), labels)?)
    }

    fn gauge_family(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<IntGaugeVec> {
        self.register(IntGaugeVec::new(self.opts(name, help), labels)?)
    }

    fn float_family(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<GaugeVec> {
        self.register(GaugeVec::new(self.opts(name, help), labels)?)
    }

    fn histogram_family(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<HistogramVec> {
        self.register(HistogramVec::new(self.histogram_opts(name, help), labels)?)
    }
}

fn set(gauge: &IntGauge, value: usize) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

/// A server's name for the log.
fn name(host: &str) -> String {
    escape_bounded(host, MAX_NAME_CHARS)
}

/// An error or other external text for the log.
fn text(text: &str) -> String {
    escape_bounded(text, MAX_TEXT_CHARS)
}
