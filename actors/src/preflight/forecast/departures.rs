//! Completes the rule that a running server only leaves our reach if an operator says so, with what the records know.
//!
//! A configuration is a [`Departure`] if it leads to an unmonitored network, or if none of its brokers is declared or
//! used by a confirmed server. Without a list of brokers, the SRV domain stands for them. A preflight check only sees
//! its own server, so its result is corrected here. A provisioning attempt asks here about the real response, and then
//! defers the server.

use std::collections::BTreeSet;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

use super::Forecaster;
use super::port::PreflightInput;
use crate::model::network::{BrokerSettings, Departure, PresentBrokers, share_a_broker};
use crate::model::{PreflightReason, PreflightResult};
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;

/// Maximum number of each kind of destination in a reply of the API, so that it fits into one NATS message.
// limit: `diff --rules`, `--table` or `--helper`: {} undeclared broker lists and as many SRV domains count as confirmed; a move to a further one is shown as failing
const MAX_REPORTED: usize = 100;

/// Where confirmed servers connect, as far as no declared network says so.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ConfirmedDestinations {
    /// Comma-separated lists.
    undeclared_brokers: BTreeSet<String>,
    /// See [`BrokerSettings::digest`].
    digests: BTreeSet<u64>,
}

impl ConfirmedDestinations {
    /// This reads all records.
    fn of(state: &TrackerState) -> Self {
        let serving = state.records.all().values().filter(|record| record.phase() == RecordPhase::Serving);
        let lists: BTreeSet<_> =
            serving.filter_map(|record| record.placement.undeclared_brokers.as_deref()).collect();
        Self {
            undeclared_brokers: lists.into_iter().map(str::to_owned).collect(),
            digests: state.records.confirmed_broker_digests().collect(),
        }
    }

    fn include(&self, departure: &Departure) -> bool {
        match departure {
            Departure::Unmonitored(_) => false,
            Departure::UnknownBrokers(new) => {
                self.undeclared_brokers.iter().any(|known| share_a_broker(new, known))
            }
            Departure::UnknownSrvDomain { digest, .. } | Departure::NoBrokers { digest } => {
                self.digests.contains(digest)
            }
        }
    }

    /// Withdraws the problem of unknown brokers from this result if a confirmed server uses one of them.
    pub fn correct(&self, host: &Identity, result: &mut PreflightResult) {
        withdraw_departure_if(host, result, |departure| self.include(departure));
    }
}

fn withdraw_departure_if(
    host: &Identity,
    result: &mut PreflightResult,
    is_acceptable: impl FnOnce(&Departure) -> bool,
) {
    if result.checks.departure.take().is_some_and(|departure| is_acceptable(&departure)) {
        *result = result.clone().without(PreflightReason::ReplyUnfit, host.as_str());
    }
}

impl Forecaster {
    /// For preflight checks that a command runs itself.
    pub fn confirmed_destinations(&self) -> ConfirmedDestinations {
        let ConfirmedDestinations { undeclared_brokers, digests } =
            ConfirmedDestinations::of(&self.store.lock());
        ConfirmedDestinations {
            undeclared_brokers: undeclared_brokers.into_iter().take(MAX_REPORTED).collect(),
            digests: digests.into_iter().take(MAX_REPORTED).collect(),
        }
    }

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
        let confirmed = ConfirmedDestinations::of(&state);
        for (PreflightInput { host, .. }, result) in inputs.iter().zip(results) {
            withdraw_departure_if(host, result, |departure| {
                let is_restored = !matches!(departure, Departure::Unmonitored(_))
                    && state.records.get(host).is_some_and(|record| state.may_be_outdated(record));
                is_restored || confirmed.include(departure)
            });
        }
    }

    /// How a configuration with these settings would take this reprovisioned server out of our reach.
    pub(crate) fn departure(&self, host: &Identity, settings: BrokerSettings<'_>) -> Option<Departure> {
        let record = self.record_before_renewal(host);
        let snapshot = record.as_ref().and_then(|record| {
            // A renamed server's snapshot is encrypted for the name with which it was reprovisioned.
            self.store.snapshots().open(record.rollback_identity().unwrap_or(host), record.snapshot.as_ref()?)
        });
        let undeclared = record.as_ref().and_then(|record| record.placement.undeclared_brokers.as_deref());
        let sent = snapshot.as_ref().map(|snapshot| snapshot.sent.present_brokers(settings));
        let present = match (sent, undeclared) {
            (Some(known @ PresentBrokers::Known(_)), _) => known,
            (_, brokers @ Some(_)) => BrokerSettings { brokers, srv_domain: None }.into(),
            (sent, None) => sent.unwrap_or(PresentBrokers::Unknown),
        };

        let departure = self.settings.directory.departure(settings, present)?;
        (!ConfirmedDestinations::of(&self.store.lock()).include(&departure)).then_some(departure)
    }

    /// The record with which the server was running when it was reprovisioned. `None` if it may be outdated.
    fn record_before_renewal(&self, host: &Identity) -> Option<ServerRecord> {
        let state = self.store.lock();
        let record = state.records.get(host)?.before_attempt();
        (record.is_reprovisioning() && !state.may_be_outdated(record)).then(|| record.clone())
    }
}
