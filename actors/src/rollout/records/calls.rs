//! What the servers' records say about calls and about the operators' requests for them.
//!
//! A request, which `quartermaster reprovision` makes, stays in the server's record until the server is
//! configured or the request is cancelled. `renewal` decides when each call is made.
//!
//! A server needs a valid provisioning.jwt to return after a call. That token counts as unknown if the record
//! doesn't have its expiry.

use quartermaster_proto::choria::Identity;

use super::Records;
use super::store::REQUESTED;
use crate::discovery::SeenHost;
use crate::model::RenewalResult;
use crate::rollout::state::RolloutState;
use crate::rollout::state::record::{CallRequest, RecordEvent, RecordPhase, ServerRecord};
use crate::rollout::time::UnixSeconds;

impl Records {
    /// Whether the server of this name was called back, and has not been configured since.
    pub fn expects(&self, host: &Identity) -> bool {
        let records = &self.read().records;
        let is_expected = |record: &ServerRecord| {
            // A cycle of another process may have ended before it has configured anything.
            let record = if record.is_in_cycle() { record } else { record.before_cycle() };
            record.is_called() && record.phase() != RecordPhase::Serving
        };
        [records.recorded_name(host), host].into_iter().filter_map(|name| records.get(name)).any(is_expected)
    }

    /// Handles a machine in provisioning mode, and returns whether it is expected. A server whose configuration
    /// gave it another name returns under that one, so its record moves.
    pub fn note_arrival(&self, host: &Identity) -> bool {
        {
            let state = &mut *self.change();
            let recorded = state.records.recorded_name(host).clone();
            self.move_record(state, &recorded, host);
        }
        self.expects(host)
    }

    /// Continues the record of a server that was called back under another name than the one with which it
    /// has returned.
    pub fn move_record(&self, state: &mut RolloutState, from: &Identity, to: &Identity) {
        let Some(record) = state.records.get(from) else { return };
        if !record.is_called() || from == to {
            return;
        }

        // It has to win against a record that the new name already has.
        let min_version = state.records.get(to).map_or(0, |old| old.version + 1);
        let mut record = record.clone();
        record.serves_as = None;
        record.version = record.version.max(min_version);

        self.replace(state, from, None);
        self.replace(state, to, Some(record));
        // This takes the old name out of the list of servers in provisioning mode.
        self.tell_fleet(SeenHost::Elsewhere(from.clone()));
    }

    /// Handles a server that was not changed by the attempt to call it back. It *rests*: the next attempt
    /// waits for as long as there is between two counts of the running servers.
    pub fn call_failed(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        result: RenewalResult,
        reason: &str,
    ) {
        self.settings.recorder.renewal_ended(host.as_str(), result, reason);
        state.records.note_failed_call(host, reason);
        state.rest(host, self.now(), self.census_interval());
    }

    /// Handles a server that has refused or ignored its call.
    pub fn call_refused(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        result: RenewalResult,
        reason: &str,
    ) {
        if state.records.phase(host) != Some(RecordPhase::Expected) {
            return;
        }

        self.apply(state, host, RecordEvent::Unchanged);
        // Only a refusal is stored, because a call that had no effect may have been lost on its way.
        if result == RenewalResult::Refused {
            self.apply(state, host, RecordEvent::Refused(reason.to_owned()));
        }

        // Besides the rest below, the scheduled renewal of its credentials moves to a later time.
        state.postpone(host, self.now());
        self.call_failed(state, host, result, reason);
    }

    /// Whether the server was called back although that was expected to fail, and no operator has forced it.
    pub fn is_failure_foreseen(&self, host: &Identity) -> bool {
        let is_forced =
            |record: &ServerRecord| record.request.is_some_and(|request| request.forces(self.now()));
        self.read()
            .records
            .get(host)
            .is_some_and(|record| record.is_called() && record.is_foreseen() && !is_forced(record))
    }

    /// Whether we have taken the server out of service, and no operator has forced that.
    pub fn is_in_unforced_renewal(&self, host: &Identity) -> bool {
        // The request stays in the record until the server is configured. After that, its change knows.
        let is_forced = |record: &ServerRecord| match (record.request, &record.change) {
            (Some(request), Some(call)) => request.forces(call.started.seconds()),
            (None, Some(change)) => change.is_forced,
            (_, None) => false,
        };
        self.read().records.get(host).is_some_and(|record| record.is_in_renewal() && !is_forced(record))
    }

    /// Stores a request in a server's record, which is created if necessary.
    pub fn request(&self, state: &mut RolloutState, host: &Identity, request: CallRequest) {
        if self.is_removed(host) {
            return;
        }

        if state.records.get(host).is_none() {
            state.set_record(host, Some(ServerRecord::sighted(self.now_ms())));
        }
        self.apply(state, host, RecordEvent::Requested(request));
    }

    /// Moves the requests that earlier releases kept beside the records into them. The records must have been
    /// read.
    pub fn convert_requests(&self, state: &mut RolloutState) {
        for (host, since) in self.by_host::<UnixSeconds>(REQUESTED) {
            // A request is met if the server has got credentials since, or is being changed right now.
            let is_met =
                |record: &ServerRecord| record.credential.issued > since || record.phase().is_under_way();
            if !state.records.get(&host).is_some_and(is_met) {
                let request = CallRequest { at: since.millis(), ..CallRequest::default() };
                self.request(state, &host, request);
            }
            self.settings.journal.delete(&format!("{REQUESTED}{host}"));
        }
    }

    /// Drops all requests. Returns false if no server was still waiting for its call.
    pub fn cancel_requests(&self) -> bool {
        let is_responsible = self.is_responsible();
        let state = &mut *self.change();

        // These servers were already called. If that has no effect, it must not be repeated. Only the
        // responsible instance makes calls, so these records are left to it.
        if is_responsible {
            let called: Vec<_> = state
                .records
                .awaited_records()
                .filter(|(_, record)| record.is_called() && record.request.is_some())
                .map(|(host, _)| host.clone())
                .collect();
            for host in &called {
                self.apply(state, host, RecordEvent::Cancelled);
            }
        }

        let dropped = self.drop_requests(state, |_, _| true);
        dropped > 0
    }

    /// Drops the requests for all servers with an unknown provisioning.jwt if one of them was lost after its
    /// call. It may have had no valid one, and then the others probably have none either.
    pub fn cancel_if_unknown(&self, state: &mut RolloutState, lost: &Identity) {
        if state.has_unknown_token(lost) && state.records.get(lost).is_some_and(ServerRecord::is_called) {
            let others = self.drop_requests(state, RolloutState::has_unknown_token);
            self.settings.recorder.probe_lost(lost.as_str(), others);
        }
    }

    /// Drops the requests of the selected servers that have not been called yet, and returns their number.
    fn drop_requests(
        &self,
        state: &mut RolloutState,
        select: impl Fn(&RolloutState, &Identity) -> bool,
    ) -> usize {
        let hosts: Vec<_> =
            state.records.requested().iter().filter(|host| select(state, host)).cloned().collect();
        for host in &hosts {
            self.apply(state, host, RecordEvent::Cancelled);
        }
        hosts.len()
    }
}
