//! What a provisioning attempt knows about the renewal of its server.
//!
//! An attempt reads one [`RenewalStatus`] for each decision, so that all parts of the decision see the same record. It
//! keeps none across an `await`, because operators and other instances may change the record meanwhile.

use quartermaster_proto::choria::Identity;

use crate::renewal::schedule::RenewalSchedule;
use crate::servers::record::{ReprovisionRequest, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;
use crate::servers::time::UnixSeconds;

/// The renewal of a server that we have reprovisioned, and that has not been in service since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RenewalStatus {
    pub name: Identity,
    /// An operator has used `--force`, so the server even gets a configuration that would lock it out.
    pub is_forced: bool,
    /// The server has not been configured yet, and its credentials are about to expire.
    pub is_emergency: bool,
    /// The server has not been configured yet, and was not expected to get a usable configuration.
    pub is_failure_foreseen: bool,
    /// An operator's request allows the rules or the helper to shut the server down.
    pub may_shut_down: bool,
}

impl RenewalStatus {
    /// `None` unless the server is being renewed.
    fn of(
        name: &Identity,
        record: &ServerRecord,
        schedule: &RenewalSchedule,
        now: UnixSeconds,
    ) -> Option<Self> {
        let provisioning = record.provisioning.as_ref();
        // `--force` has to be valid when the renewal starts, and then lasts until its end: the server is out of
        // service, and a forced renewal can't be rolled back. The request leaves the record with `configure`.
        let is_forced = provisioning.is_some_and(|provisioning| {
            record
                .request
                .map_or(provisioning.is_forced, |request| request.forces(provisioning.started.seconds()))
        });

        record.is_in_renewal().then(|| Self {
            name: name.clone(),
            is_forced,
            is_emergency: record.is_reprovisioning() && schedule.is_about_to_expire(&record.credential, now),
            is_failure_foreseen: record.is_reprovisioning() && record.is_expected_to_stay_out(),
            may_shut_down: is_forced || record.request.is_some_and(ReprovisionRequest::allows_shutdown),
        })
    }

    /// An emergency renewal bypasses the limits of renewal, so the attempt has to protect the server.
    pub(crate) const fn is_unforced_emergency(&self) -> bool {
        self.is_emergency && !self.is_forced
    }
}

impl TrackerState {
    pub(crate) fn renewal_status(&self, host: &Identity, now: UnixSeconds) -> Option<RenewalStatus> {
        RenewalStatus::of(host, self.records.get(host)?, self.records.schedule(), now)
    }
}

impl ServerStore {
    /// `None` unless the server is being renewed.
    pub(crate) fn renewal_status(&self, host: &Identity) -> Option<RenewalStatus> {
        let now = self.now();
        self.lock().renewal_status(host, now)
    }

    /// The renewals under any of a server's names, in their order.
    pub(crate) fn renewal_statuses<'a>(
        &self,
        names: impl Iterator<Item = &'a Identity>,
    ) -> Vec<RenewalStatus> {
        let now = self.now();
        let state = self.lock();
        names.filter_map(|name| state.renewal_status(name, now)).collect()
    }
}
