//! Completes the rule that a running server only leaves our reach if an operator says so, with what the records know.
//!
//! A configuration is a [`Departure`] if it leads to an unmonitored network, or if none of its brokers is declared or
//! used by a confirmed server. A preflight check only sees its own server, so its result is corrected here. A
//! provisioning attempt asks here about the real response, and then defers the server.

use std::collections::BTreeSet;

use quartermaster_proto::choria::Identity;

use super::Forecaster;
use super::port::PreflightInput;
use crate::model::network::{BROKERS, BrokerSettings, Departure, share_a_broker};
use crate::model::{PreflightReason, PreflightResult};
use crate::servers::record::RecordPhase;
use crate::servers::state::RolloutState;

/// The lists of undeclared brokers with which servers are in service. This reads all records.
fn confirmed_brokers(state: &RolloutState) -> BTreeSet<&str> {
    let serving = state.records.all().values().filter(|record| record.phase() == RecordPhase::Serving);
    serving.filter_map(|record| record.placement.undeclared_brokers.as_deref()).collect()
}

fn is_confirmed(brokers: &str, confirmed: &BTreeSet<&str>) -> bool {
    confirmed.iter().any(|known| share_a_broker(brokers, known))
}

impl Forecaster {
    /// Withdraws the problem of unknown brokers from each result for which a confirmed server uses one of them, or
    /// whose record was restored from a backup, so that the server's present brokers are not known.
    pub(super) fn accept_confirmed_brokers(&self, cases: &[PreflightInput], results: &mut [PreflightResult]) {
        if results.iter().all(|found| found.checks.unknown_brokers.is_none()) {
            return;
        }

        let state = self.records.lock();
        let confirmed = confirmed_brokers(&state);
        for (PreflightInput { host, .. }, found) in cases.iter().zip(results) {
            let Some(brokers) = found.checks.unknown_brokers.take() else { continue };
            let is_restored = state.records.get(host).is_some_and(|record| state.may_be_outdated(record));
            if is_restored || is_confirmed(&brokers, &confirmed) {
                *found = found.clone().without(PreflightReason::ReplyUnfit, host.as_str());
            }
        }
    }

    /// How a configuration with these settings would take this reprovisioned server out of our reach.
    pub(crate) fn departure(&self, host: &Identity, settings: BrokerSettings<'_>) -> Option<Departure> {
        let present = self.brokers_before_renewal(host);
        match self.settings.directory.departure(settings, present.as_deref())? {
            Departure::UnknownBrokers(brokers)
                if is_confirmed(&brokers, &confirmed_brokers(&self.records.lock())) =>
            {
                None
            }
            departure => Some(departure),
        }
    }

    /// The brokers with which the server was running when it was reprovisioned. `None` if they are not known.
    fn brokers_before_renewal(&self, host: &Identity) -> Option<String> {
        let record = {
            let state = self.records.lock();
            let record = state.records.get(host)?.before_attempt();
            (record.is_reprovisioning() && !state.may_be_outdated(record)).then(|| record.clone())?
        };

        // A renamed server's snapshot is encrypted for the name in `way_back`.
        let name = record.rollback_identity().unwrap_or(host);
        let snapshot =
            record.snapshot.as_ref().and_then(|sealed| self.preflight_checker()?.keys().open(name, sealed));
        let sent = snapshot.and_then(|snapshot| snapshot.sent.setting(BROKERS).map(str::to_owned));
        sent.or_else(|| record.placement.undeclared_brokers.clone())
    }
}
