//! The Prometheus metrics of the client: the states of its modules, its requests to the vault for secrets, and its
//! requests to the engine. No label names a node, a module or a value.

use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};
use quartermaster_mesh_proto::report::Action;

use super::status::{ModuleState, Statuses};
use crate::client::engine::EngineReply;
use crate::client::vault::VaultReply;

/// Upper bounds of the histogram buckets for the time that the engine takes to answer a write, in seconds.
const RENDER_BUCKETS: [f64; 10] = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.5, 2.0, 10.0];

/// The metrics of the client. Clones share them.
#[derive(Debug, Clone)]
pub struct NodeMetrics {
    modules: IntGaugeVec,
    restored: IntCounter,
    asks: IntCounterVec,
    render: Histogram,
    pub(super) connected: IntGauge,
}

impl NodeMetrics {
    /// Creates the metrics with all their labels, so that they are exported from the start. Doesn't fail in
    /// practice, because all names are valid.
    pub fn new() -> Result<Self, prometheus::Error> {
        let modules =
            IntGaugeVec::new(Opts::new("quartermaster_node_modules", "This machine's modules"), &["state"])?;
        let restored =
            IntCounter::new("quartermaster_node_restored_total", "Files restored after configuration drift")?;
        let asks = IntCounterVec::new(
            Opts::new("quartermaster_node_vault_asks_total", "Requests for secrets"),
            &["outcome"],
        )?;
        let render = Histogram::with_opts(
            HistogramOpts::new(
                "quartermaster_node_fill_seconds",
                "Time from rendering a module until the engine responds",
            )
            .buckets(RENDER_BUCKETS.to_vec()),
        )?;

        for state in ModuleState::ALL {
            modules.with_label_values(&[state.name()]).set(0);
        }
        for outcome in ["value", "absent", "refused", "no-answer"] {
            asks.with_label_values(&[outcome]);
        }

        let connected = IntGauge::new("quartermaster_node_connected", "1 while connected to a broker")?;
        Ok(Self { modules, restored, asks, render, connected })
    }

    /// Registers the metrics. Fails if they are already registered.
    pub fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        registry.register(Box::new(self.modules.clone()))?;
        registry.register(Box::new(self.restored.clone()))?;
        registry.register(Box::new(self.connected.clone()))?;
        registry.register(Box::new(self.asks.clone()))?;
        registry.register(Box::new(self.render.clone()))
    }

    /// Updates the number of modules in each state. Called before the metrics are exported.
    pub(super) fn count_modules(&self, statuses: &Statuses) {
        let counts = statuses.counts();
        for state in ModuleState::ALL {
            let count = counts.get(&state).copied().unwrap_or_default();
            self.modules.with_label_values(&[state.name()]).set(count);
        }
    }

    /// Counts a request to the vault by its outcome.
    pub(in crate::client) fn asked(&self, answer: &VaultReply) {
        let outcome = match answer {
            VaultReply::Value(..) => "value",
            VaultReply::Absent => "absent",
            VaultReply::Refused(_) | VaultReply::Unproven(_) => "refused",
            VaultReply::NoReply => "no-answer",
        };
        self.asks.with_label_values(&[outcome]).inc();
    }

    /// Records a write request that the engine has processed in this time.
    pub(in crate::client) fn written(&self, answer: &EngineReply, seconds: f64) {
        if let EngineReply::Written(written) = answer {
            let restored = written.files.iter().filter(|file| file.action == Some(Action::Restored)).count();
            self.restored.inc_by(u64::try_from(restored).unwrap_or_default());
            self.render.observe(seconds);
        }
    }
}
