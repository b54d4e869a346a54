//! The metrics of each broker network. The module `servers` reports them. Only the networks in the configuration become
//! labels.

use prometheus::IntGaugeVec;

use super::{MetricFactory, Recorder, metric_group, set};
use crate::model::network::NetworkFigures;

metric_group! {
    NetworkMetrics {
        /// 1 while a monitored network's fleet connection is up for all collectives
        connected: IntGaugeVec = gauge_family("quartermaster_network_connected", &["network"]),
        /// Servers in each broker network. `changing` means being provisioned or renewed
        hosts: IntGaugeVec = gauge_family("quartermaster_network_hosts", &["network", "state"]),
    }
}

impl Recorder {
    pub fn network_counted(&self, network: &str, figures: &NetworkFigures) {
        let metrics = &self.metrics.networks;
        if let Some(is_connected) = figures.is_connected {
            metrics.connected.with_label_values(&[network]).set(is_connected.into());
        }

        for (state, servers) in [
            ("serving", figures.serving),
            ("changing", figures.changing),
            ("unconfirmed", figures.unconfirmed),
            ("out_of_service", figures.out_of_service),
            ("absent", figures.absent),
        ] {
            set(&metrics.hosts.with_label_values(&[network, state]), servers);
        }
    }
}
