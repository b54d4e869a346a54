//! Measures the provisioner while it works: response times of `/metrics` and of the control service, and
//! latencies from its histograms.
//!
//! `latest` is the sum over all instances, and is only replaced when all of them have answered. Latencies are
//! the difference between two such scrapes, so a partial sum would distort them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use async_nats::Client;
use futures::future::join_all;
use serde::Serialize;

use super::figures::ResponseTimes;
use crate::stage::Samples;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The control request that is measured: the status, which operators use most.
const STATUS_SUBJECT: &str = "quartermaster.status";

pub(super) struct Probe {
    port: u16,
    /// The ports of the other instances, whose samples are added.
    peers: Vec<u16>,
    control: Option<Client>,
    metrics_times: Vec<Option<Duration>>,
    control_times: Vec<Option<Duration>>,
    latest: Samples,
}

/// The control service starts later than the metrics.
async fn wait_for_control(client: &Client) -> bool {
    let end = Instant::now() + REQUEST_TIMEOUT;
    while client.request(STATUS_SUBJECT, "{}".into()).await.is_err() {
        if Instant::now() > end {
            return false;
        }
        tokio::time::sleep(CONNECT_TIMEOUT / 40).await;
    }
    true
}

impl Probe {
    /// The control service is only probed if `broker` is given and the service answers there.
    pub(super) async fn new(port: u16, peers: Vec<u16>, broker: Option<String>) -> Self {
        let mut probe = Self {
            port,
            peers,
            control: None,
            metrics_times: Vec::new(),
            control_times: Vec::new(),
            latest: Samples::default(),
        };
        if let Some(broker) = broker {
            let options = async_nats::ConnectOptions::new()
                .connection_timeout(CONNECT_TIMEOUT)
                .request_timeout(Some(REQUEST_TIMEOUT));
            if let Ok(Ok(client)) = tokio::time::timeout(CONNECT_TIMEOUT, options.connect(broker)).await
                && wait_for_control(&client).await
            {
                probe.control = Some(client);
            }
        }
        probe
    }

    pub(super) async fn sample(&mut self) {
        let begin = Instant::now();
        let samples = Samples::get(self.port).await;
        self.metrics_times.push(samples.as_ref().map(|_| begin.elapsed()));
        let peer_samples: Option<Vec<_>> =
            join_all(self.peers.iter().map(|port| Samples::get(*port))).await.into_iter().collect();
        if let Some((mut samples, peer_samples)) = samples.zip(peer_samples) {
            for other in peer_samples {
                samples.add(other);
            }
            self.latest = samples;
        }
        if let Some(control) = &self.control {
            let begin = Instant::now();
            let answered = control.request(STATUS_SUBJECT, "{}".into()).await.is_ok();
            self.control_times.push(answered.then(|| begin.elapsed()));
        }
    }

    /// The samples of the latest successful scrape.
    pub(super) fn latest(&self) -> &Samples {
        &self.latest
    }

    pub(super) fn clear_response_times(&mut self) {
        self.metrics_times.clear();
        self.control_times.clear();
    }

    pub(super) fn metrics_answer(&self) -> ResponseTimes {
        ResponseTimes::of(&self.metrics_times)
    }

    /// `None` if the control service is not probed.
    pub(super) fn control_answer(&self) -> Option<ResponseTimes> {
        self.control.as_ref().map(|_| ResponseTimes::of(&self.control_times))
    }
}

/// Latencies of one step, in milliseconds. Percentiles are `None` if the metric has no buckets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Latency {
    pub(super) count: u64,
    pub(super) mean_ms: f64,
    pub(super) p50_ms: Option<f64>,
    pub(super) p95_ms: Option<f64>,
    pub(super) p99_ms: Option<f64>,
}

/// One series. A bucket is its upper bound in seconds and the number of values up to it.
#[derive(Debug, Clone, Default, PartialEq)]
struct Histogram {
    sum: f64,
    count: f64,
    buckets: Vec<(f64, f64)>,
}

/// Latencies by step of provisioning, from Quartermaster's histograms or else from the summaries that the
/// Choria Provisioner exports too. Those label each request as `AGENT#ACTION`.
pub(super) fn step_latencies(before: &Samples, after: &Samples) -> BTreeMap<String, Latency> {
    let from_histograms = latencies(before, after, "quartermaster_step_seconds", "step");
    if !from_histograms.is_empty() {
        return from_histograms;
    }
    let mut from_summaries = latencies(before, after, "choria_provisioner_rpc_time", "rpc");
    from_summaries = from_summaries
        .into_iter()
        .map(|(name, latency)| (name.rsplit('#').next().unwrap_or(&name).to_owned(), latency))
        .collect();
    from_summaries.extend(
        latency(before, after, "choria_provisioner_helper_time")
            .map(|latency| ("helper".to_owned(), latency)),
    );
    from_summaries
}

/// The first series of a metric whose labels don't matter.
pub(super) fn latency(before: &Samples, after: &Samples, name: &str) -> Option<Latency> {
    latencies(before, after, name, "").into_values().next()
}

/// The latencies of what was observed between two scrapes, by the value of `label`.
fn latencies(before: &Samples, after: &Samples, name: &str, label: &str) -> BTreeMap<String, Latency> {
    let (before, after) = (histograms_by_label(before, name, label), histograms_by_label(after, name, label));
    let nothing = Histogram::default();
    let since = after.into_iter().map(|(key, after)| {
        let latency = after.since(before.get(&key).unwrap_or(&nothing)).latency();
        (key, latency)
    });
    since.filter(|(_, latency)| latency.count > 0).collect()
}

fn histograms_by_label(samples: &Samples, name: &str, label: &str) -> BTreeMap<String, Histogram> {
    let mut found: BTreeMap<String, Histogram> = BTreeMap::new();
    for sample in &samples.0 {
        let Some(kind) = sample.name.strip_prefix(name) else { continue };
        let key = if label.is_empty() { Some("") } else { sample.label(label) };
        let Some(key) = key else { continue };
        match kind {
            "_sum" => found.entry(key.to_owned()).or_default().sum += sample.value,
            "_count" => found.entry(key.to_owned()).or_default().count += sample.value,
            "_bucket" => {
                let bound =
                    sample.label("le").map_or(f64::INFINITY, |le| le.parse().unwrap_or(f64::INFINITY));
                found.entry(key.to_owned()).or_default().buckets.push((bound, sample.value));
            }
            _ => {}
        }
    }
    found
}

impl Histogram {
    fn since(&self, before: &Self) -> Self {
        let earlier = |bound: f64| {
            let same = |(known, _): &&(f64, f64)| known.total_cmp(&bound).is_eq();
            before.buckets.iter().find(same).map_or(0.0, |(_, count)| *count)
        };
        Self {
            sum: self.sum - before.sum,
            count: self.count - before.count,
            buckets: self.buckets.iter().map(|(bound, count)| (*bound, count - earlier(*bound))).collect(),
        }
    }

    fn latency(&self) -> Latency {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a counter, whole and not negative"
        )]
        let count = self.count.max(0.0) as u64;
        let quantile = |share| self.quantile(share).map(|seconds| seconds * 1000.0);
        Latency {
            count,
            mean_ms: self.sum * 1000.0 / self.count.max(1.0),
            p50_ms: quantile(0.5),
            p95_ms: quantile(0.95),
            p99_ms: quantile(0.99),
        }
    }

    /// Assumes that values are spread evenly within a bucket, like Prometheus.
    fn quantile(&self, share: f64) -> Option<f64> {
        let rank = share * self.count;
        let (mut lower, mut below) = (0.0, 0.0);
        for (bound, count) in &self.buckets {
            if *count >= rank {
                let within = (count - below).max(f64::MIN_POSITIVE);
                let upper = if bound.is_finite() { *bound } else { lower };
                return Some(lower + (upper - lower) * ((rank - below) / within).clamp(0.0, 1.0));
            }
            (lower, below) = (if bound.is_finite() { *bound } else { lower }, *count);
        }
        None
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const BEFORE: &str = "s_bucket{step=\"jwt\",le=\"0.01\"} 10\ns_bucket{step=\"jwt\",le=\"0.1\"} 10\ns_bucket{step=\"jwt\",le=\"+Inf\"} 10\ns_sum{step=\"jwt\"} 0.05\ns_count{step=\"jwt\"} 10\n";
    const AFTER: &str = "s_bucket{step=\"jwt\",le=\"0.01\"} 60\ns_bucket{step=\"jwt\",le=\"0.1\"} 110\ns_bucket{step=\"jwt\",le=\"+Inf\"} 110\ns_sum{step=\"jwt\"} 2.05\ns_count{step=\"jwt\"} 110\n";

    #[test]
    fn quantiles_are_of_what_came_in_between() {
        let found = latencies(&Samples::parse(BEFORE), &Samples::parse(AFTER), "s", "step");
        let jwt = found.get("jwt").copied().unwrap_or_default();
        assert_eq!(jwt.count, 100);
        assert!((jwt.mean_ms - 20.0).abs() < 1e-6, "{jwt:?}");
        assert!(jwt.p50_ms.is_some_and(|ms| (ms - 10.0).abs() < 1e-6), "{jwt:?}");
        assert!(jwt.p95_ms.is_some_and(|ms| (ms - 91.0).abs() < 1e-6), "{jwt:?}");
    }

    #[test]
    fn summaries_without_buckets_have_a_mean_alone() {
        let text = "choria_provisioner_rpc_time_sum{rpc=\"a#jwt\"} 1\nchoria_provisioner_rpc_time_count{rpc=\"a#jwt\"} 4\n";
        let found = step_latencies(&Samples::default(), &Samples::parse(text));
        let jwt = found.get("jwt").copied().unwrap_or_default();
        assert_eq!((jwt.count, jwt.p50_ms), (4, None));
        assert!((jwt.mean_ms - 250.0).abs() < 1e-6, "{jwt:?}");
    }
}
