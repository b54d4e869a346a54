//! Completes the rule that a running server only leaves our reach if an operator says so, with what the records know.
//!
//! A configuration is a [`Departure`] if it leads to an unmonitored network, or if none of its brokers is declared or
//! used by a confirmed server. Without a list of brokers, the SRV domain stands for them. A preflight check only sees
//! its own server, so its result is corrected here. A provisioning attempt asks here about the real response, and then
//! defers the server.

use std::collections::BTreeSet;

use quartermaster_proto::choria::Identity;

use super::Forecaster;
use super::port::PreflightInput;
use crate::model::network::{BrokerSettings, Departure, share_a_broker};
use crate::model::{PreflightReason, PreflightResult};
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;

/// The lists of undeclared brokers with which servers are in service. This reads all records.
fn confirmed_brokers(state: &TrackerState) -> BTreeSet<&str> {
    let serving = state.records.all().values().filter(|record| record.phase() == RecordPhase::Serving);
    serving.filter_map(|record| record.placement.undeclared_brokers.as_deref()).collect()
}

/// Whether a confirmed server is where this departure leads.
fn is_confirmed(departure: &Departure, state: &TrackerState, brokers: &BTreeSet<&str>) -> bool {
    match departure {
        Departure::Unmonitored(_) => false,
        Departure::UnknownBrokers(new) => brokers.iter().any(|known| share_a_broker(new, known)),
        Departure::UnknownSrvDomain { digest, .. } | Departure::NoBrokers { digest } => {
            !state.records.are_brokers_untried(Some(*digest))
        }
    }
}

impl Forecaster {
    /// Withdraws the problem of unknown brokers from each result for which a confirmed server uses one of them, or
    /// whose record was restored from a backup, so that the server's present brokers are not known.
    pub(super) fn accept_confirmed_brokers(
        &self,
        inputs: &[PreflightInput],
        results: &mut [PreflightResult],
    ) {
        if results.iter().all(|result| result.checks.departure.is_none()) {
            return;
        }

        let state = self.store.lock();
        let confirmed = confirmed_brokers(&state);
        for (PreflightInput { host, .. }, result) in inputs.iter().zip(results) {
            let Some(departure) = result.checks.departure.take() else { continue };
            let is_restored = !matches!(departure, Departure::Unmonitored(_))
                && state.records.get(host).is_some_and(|record| state.may_be_outdated(record));
            if is_restored || is_confirmed(&departure, &state, &confirmed) {
                *result = result.clone().without(PreflightReason::ReplyUnfit, host.as_str());
            }
        }
    }

    /// How a configuration with these settings would take this reprovisioned server out of our reach.
    pub(crate) fn departure(&self, host: &Identity, settings: BrokerSettings<'_>) -> Option<Departure> {
        let record = self.record_before_renewal(host);
        let snapshot = record.as_ref().and_then(|record| {
            // A renamed server's snapshot is encrypted for the name with which it was reprovisioned.
            self.store.snapshots().open(record.rollback_identity().unwrap_or(host), record.snapshot.as_ref()?)
        });
        let mut present = snapshot.as_ref().map_or_default(|snapshot| snapshot.sent.broker_settings());
        present.brokers =
            present.brokers.or_else(|| record.as_ref()?.placement.undeclared_brokers.as_deref());

        let departure = self.settings.directory.departure(settings, present)?;
        let state = self.store.lock();
        (!is_confirmed(&departure, &state, &confirmed_brokers(&state))).then_some(departure)
    }

    /// The record with which the server was running when it was reprovisioned. `None` if it may be outdated.
    fn record_before_renewal(&self, host: &Identity) -> Option<ServerRecord> {
        let state = self.store.lock();
        let record = state.records.get(host)?.before_attempt();
        (record.is_reprovisioning() && !state.may_be_outdated(record)).then(|| record.clone())
    }
}
