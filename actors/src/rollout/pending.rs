//! What admission means for the records and for renewal.

use quartermaster_proto::choria::Identity;

use super::record::{RecordEvent, RecordPhase, ServerRecord};
use super::{Rollout, RolloutState};
use crate::admission::Admissions;

/// The beginning of the failure of a server that is pending after its call.
const PENDING: &str = "it is pending: ";

fn is_pending(record: &ServerRecord) -> bool {
    record.phase() == RecordPhase::Returned
        && record.failure.as_ref().is_some_and(|why| why.starts_with(PENDING))
}

impl RolloutState {
    /// The servers that were called back and are not admitted.
    pub(super) fn pending_after_call(&self) -> impl Iterator<Item = (&Identity, &ServerRecord)> {
        self.records.awaited_records().filter(|(_, record)| is_pending(record))
    }

    /// A server because of which no other is called back, since the next one would most likely be pending too.
    pub(super) fn stops_renewal(&self) -> Option<&Identity> {
        let unheeded = self.pending_after_call().filter(|(_, record)| record.since >= self.orders.resumed);
        unheeded.map(|(host, _)| host).min()
    }
}

impl Rollout {
    /// `None` without a section `admission`.
    pub fn admissions(&self) -> Option<&Admissions> {
        self.settings.admissions.as_deref()
    }

    /// Whether we have called this server back, and it has not come into service since.
    pub(crate) fn is_called_back(&self, host: &Identity) -> bool {
        let has_failed = |record: &ServerRecord| record.is_in_renewal() && record.phase().is_stranded();
        self.expects(host) || self.lock().records.get(host).is_some_and(has_failed)
    }

    pub(super) fn is_bound(&self, host: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.binding(host).key.is_some())
    }

    /// Handles a machine that was not admitted. Unless its name was called back, it says nothing about that server.
    pub(super) fn machine_pending(&self, state: &mut RolloutState, host: &Identity, reason: &str) {
        state.doubted.remove(host);
        if state.records.get(host).is_some_and(|record| record.called_back && !is_pending(record)) {
            self.apply(state, host, RecordEvent::Returned(format!("{PENDING}{reason}")));
        }
    }

    /// Handles a machine in provisioning mode that may have its name.
    pub(crate) fn machine_admitted(&self, host: &Identity) {
        let state = &mut *self.lock();
        if state.doubted.remove(host) {
            self.lose_unapplied(state, host);
        }
    }

    /// Stores that a server is about to be called back, so that it is admitted when it returns.
    pub(super) async fn note_call(&self, host: &Identity, running: &Identity) -> Result<(), String> {
        let Some(admissions) = self.admissions() else { return Ok(()) };
        for name in std::iter::once(host).chain(Some(running).filter(|running| *running != host)) {
            admissions.note_call(name).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
