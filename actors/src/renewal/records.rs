//! Reads and writes the parts of the records that concern reprovisioning: operators' requests, servers that are
//! expected in provisioning mode, and requests that have failed.
//!
//! `renewal` decides when each server is reprovisioned, and provisioning attempts ask here whether a server is
//! expected. A request from `quartermaster reprovision` stays in the server's record until the server is configured
//! or the request is canceled, so it survives a restart or a failover.
//!
//! Two kinds of request occur here. An *operator's request* (`record.request`) asks us to reprovision a server. A
//! *reprovision request* is the RPC that we then send, as we do for a scheduled renewal.

use quartermaster_proto::choria::Identity;

use crate::discovery::SeenHost;
use crate::model::RenewalResult;
use crate::servers::record::{RecordEvent, RecordPhase, ReprovisionRequest, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;
use crate::servers::store::persist::REQUESTED;
use crate::servers::time::UnixSeconds;

impl ServerStore {
    /// Whether the server of this name was sent a reprovision request, and has not been configured since.
    pub(crate) fn expects_in_provisioning_mode(&self, host: &Identity) -> bool {
        let records = &self.lock().records;
        let is_expected = |record: &ServerRecord| {
            // If an attempt of this process is configuring the server, the server is no longer expected. An attempt of
            // another process may have exited before it configured anything, so in that case the record from before the
            // attempt counts.
            let record = if record.is_in_attempt() { record } else { record.before_attempt() };
            record.is_reprovisioning() && record.phase() != RecordPhase::Serving
        };
        [records.recorded_name(host), host].into_iter().filter_map(|name| records.get(name)).any(is_expected)
    }

    /// Handles a machine in provisioning mode, and returns whether we have reprovisioned it. A server that its
    /// configuration has renamed returns under the new name, so its record moves there.
    pub(crate) fn note_arrival(&self, host: &Identity) -> bool {
        {
            let state = &mut *self.lock_mut();
            let recorded = state.records.recorded_name(host).clone();
            self.move_record(state, &recorded, host);
        }
        self.expects_in_provisioning_mode(host)
    }

    /// Moves the record of a reprovisioned server to another of its names. Does nothing for other servers.
    pub(crate) fn move_record(&self, state: &mut TrackerState, from: &Identity, to: &Identity) {
        let Some(record) = state.records.get(from) else { return };
        if !record.is_reprovisioning() || from == to {
            return;
        }

        // The moved record needs a higher version than any record that the new name already has.
        let min_version = state.records.get(to).map_or(0, |old| old.version + 1);
        let mut record = record.clone();
        record.serves_as = None;
        record.version = record.version.max(min_version);

        self.replace(state, from, None);
        self.replace(state, to, Some(record));
        // This takes the old name out of the list of servers in provisioning mode.
        self.tell_scheduler(SeenHost::Elsewhere(from.clone()));
    }

    /// Reports that a server could not be reprovisioned and is unchanged. The next try waits for one fleet scan
    /// interval.
    pub(crate) fn reprovision_failed(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        result: RenewalResult,
        reason: &str,
    ) {
        self.settings.recorder.renewal_ended(host.as_str(), result, reason);
        state.records.note_failed_reprovision(host, reason);
        state.back_off(host, self.now(), self.scan_interval());
    }

    /// Handles a server that has refused or ignored its reprovision request, and reverts its record.
    pub(crate) fn reprovision_refused(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        result: RenewalResult,
        reason: &str,
    ) {
        if state.records.phase(host) != Some(RecordPhase::Expected) {
            return;
        }

        self.apply(state, host, RecordEvent::HadNoEffect);
        // Only a refusal is stored, because a request that had no effect may have been lost in transit.
        if result == RenewalResult::Refused {
            self.apply(state, host, RecordEvent::Refused(reason.to_owned()));
        }

        // Besides the backoff that the next line starts, the scheduled renewal moves to a later time.
        state.postpone(host, self.now());
        self.reprovision_failed(state, host, result, reason);
    }

    /// Stores an operator's reprovision request in a server's record, which is created if necessary.
    pub(crate) fn store_request(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        request: ReprovisionRequest,
    ) {
        if self.is_removed(host) {
            return;
        }

        if state.records.get(host).is_none() {
            state.set_record(host, Some(ServerRecord::seen_running(self.now_ms())));
        }
        self.apply(state, host, RecordEvent::Requested(request));
    }

    /// Migrates the requests that earlier releases stored under separate keys into the records. The records must have
    /// been loaded.
    pub(crate) fn migrate_legacy_requests(&self, state: &mut TrackerState) {
        for (host, since) in self.journal_values_by_host::<UnixSeconds>(REQUESTED) {
            // A request is met if the server has got credentials since, or is being changed right now.
            let is_met =
                |record: &ServerRecord| record.credential.issued > since || record.phase().is_under_way();
            if !state.records.get(&host).is_some_and(is_met) {
                let request = ReprovisionRequest { at: since.millis(), ..ReprovisionRequest::default() };
                self.store_request(state, &host, request);
            }
            self.settings.journal.delete(&format!("{REQUESTED}{host}"));
        }
    }

    /// Cancels all reprovision requests of operators. Returns how many were still waiting to be sent.
    pub fn cancel_requests(&self) -> usize {
        let is_responsible = self.is_responsible();
        let state = &mut *self.lock_mut();

        // These servers have already been sent their request. If it has no effect, it must not be repeated. Only the
        // responsible instance sends requests, so only that instance changes these records.
        if is_responsible {
            let reprovisioned: Vec<_> = state
                .records
                .awaited_records()
                .filter(|(_, record)| record.is_reprovisioning() && record.request.is_some())
                .map(|(host, _)| host.clone())
                .collect();
            for host in &reprovisioned {
                self.apply(state, host, RecordEvent::RequestCancelled);
            }
        }

        self.drop_requests(state, |_, _| true)
    }

    /// If the `lost` server was reprovisioned with an unknown provisioning.jwt, cancels the requests for all other
    /// such servers.
    ///
    /// The lost server may have had no valid token, and then the others probably have none either.
    pub(crate) fn cancel_requests_with_unknown_jwt(&self, state: &mut TrackerState, lost: &Identity) {
        if state.has_unknown_jwt_expiry(lost)
            && state.records.get(lost).is_some_and(ServerRecord::is_reprovisioning)
        {
            let others = self.drop_requests(state, TrackerState::has_unknown_jwt_expiry);
            self.settings.recorder.probe_did_not_return(lost.as_str(), others);
        }
    }

    /// Cancels the unsent requests of the selected servers, and returns their number.
    fn drop_requests(
        &self,
        state: &mut TrackerState,
        select: impl Fn(&TrackerState, &Identity) -> bool,
    ) -> usize {
        let hosts: Vec<_> =
            state.records.requested().iter().filter(|host| select(state, host)).cloned().collect();
        for host in &hosts {
            self.apply(state, host, RecordEvent::RequestCancelled);
        }
        hosts.len()
    }
}
