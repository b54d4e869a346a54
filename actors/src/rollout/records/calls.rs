//! What the records say about calls and about the operators' requests for them.

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::record::{CallRequest, RecordEvent, RecordPhase, ServerRecord};
use super::store::REQUESTED;
use super::{Records, RolloutState};
use crate::discovery::SeenHost;
use crate::model::RenewalResult;

impl Records {
    pub fn expects(&self, host: &Identity) -> bool {
        let state = &mut *self.lock();
        // A server that the helper has renamed returns under its new name.
        let recorded = state.records.recorded_name(host).clone();
        self.move_record(state, &recorded, host);
        state
            .records
            .get(host)
            .is_some_and(|record| record.called_back && record.phase() != RecordPhase::Serving)
    }

    /// Continues the record of a server that was called back under another name than the one with which it has returned.
    pub fn move_record(&self, state: &mut RolloutState, from: &Identity, to: &Identity) {
        if let Some(mut record) =
            state.records.get(from).filter(|record| record.called_back && from != to).cloned()
        {
            record.serves_as = None;
            record.version = record.version.max(state.records.get(to).map_or(0, |old| old.version + 1));
            self.replace(state, from, None);
            self.replace(state, to, Some(record));
            self.tell_fleet(SeenHost::Elsewhere(from.clone()));
        }
    }

    /// Handles a server that was not changed by the attempt to call it back.
    pub fn call_failed(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        result: RenewalResult,
        reason: &str,
    ) {
        self.settings.recorder.renewal_ended(host.as_str(), result, reason);
        state.records.note(host, None, Some(reason));
        if state.records.get(host).is_some() {
            state.renewal.resting.insert(host.clone(), Instant::now() + self.census_interval());
        }
    }

    /// Handles a server that has refused or ignored its call.
    pub fn call_refused(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        result: RenewalResult,
        reason: &str,
    ) {
        if state.records.phase(host) != Some(RecordPhase::Called) {
            return;
        }
        self.apply(state, host, RecordEvent::Unchanged);
        // A call that had no effect may have been lost on its way.
        if result == RenewalResult::Refused {
            self.apply(state, host, RecordEvent::Refused(reason.to_owned()));
        }

        state.records.postpone(host, self.now());
        self.call_failed(state, host, result, reason);
    }

    /// Whether the server was called back although that was expected to fail.
    pub fn is_failure_foreseen(&self, host: &Identity) -> bool {
        self.lock().records.get(host).is_some_and(|record| record.called_back && record.is_foreseen())
    }

    pub fn request(&self, state: &mut RolloutState, host: &Identity, request: CallRequest) {
        if self.is_removed(host) {
            return;
        }
        if state.records.get(host).is_none() {
            state.records.set(host, Some(ServerRecord::sighted(self.now_ms())));
        }
        self.apply(state, host, RecordEvent::Requested(request));
    }

    /// Moves the requests that earlier releases kept beside the records into them. The records must have been read.
    pub fn convert_requests(&self, state: &mut RolloutState) {
        for (host, since) in self.by_host::<i64>(REQUESTED) {
            let is_met =
                |record: &ServerRecord| record.credential.issued > since || record.phase().is_pending();
            if !state.records.get(&host).is_some_and(is_met) {
                self.request(
                    state,
                    &host,
                    CallRequest { at: since.saturating_mul(1000), ..CallRequest::default() },
                );
            }
            self.settings.journal.delete(&format!("{REQUESTED}{host}"));
        }
    }

    pub fn cancel_requests(&self) -> bool {
        let is_responsible = self.is_responsible();
        let state = &mut *self.lock();

        // If their call has no effect, it must not be repeated.
        let called = state
            .records
            .awaited_records()
            .filter(|(_, record)| record.called_back && record.request.is_some());
        let called: Vec<_> = called.map(|(host, _)| host.clone()).collect();
        if is_responsible {
            for host in &called {
                self.apply(state, host, RecordEvent::Cancelled);
            }
        }

        self.drop_requests(state, |_, _| true) > 0
    }

    /// A lost server whose provisioning.jwt is unknown may not have a valid one, and then the others of its kind have none either.
    pub fn cancel_if_unknown(&self, state: &mut RolloutState, lost: &Identity) {
        if state.has_unknown_token(lost) && state.records.get(lost).is_some_and(|record| record.called_back) {
            let others = self.drop_requests(state, RolloutState::has_unknown_token);
            self.settings.recorder.probe_lost(lost.as_str(), others);
        }
    }

    fn drop_requests(
        &self,
        state: &mut RolloutState,
        select: impl Fn(&RolloutState, &Identity) -> bool,
    ) -> usize {
        let hosts: Vec<_> =
            state.records.requested.iter().filter(|host| select(state, host)).cloned().collect();
        for host in &hosts {
            self.apply(state, host, RecordEvent::Cancelled);
        }
        hosts.len()
    }
}
