//! What admission means for the records and for renewal.

use quartermaster_proto::choria::Identity;

use super::failure::{RecordFailure, RecordFailureKind};
use super::record::{RecordEvent, RecordPhase, ServerRecord};
use super::{Records, RolloutState};
use crate::admission::Admissions;

fn is_pending(record: &ServerRecord) -> bool {
    record.phase() == RecordPhase::Returned && record.failure_kind == Some(RecordFailureKind::Pending)
}

impl RolloutState {
    /// The servers that were called back and are not admitted.
    pub fn pending_after_call(&self) -> impl Iterator<Item = (&Identity, &ServerRecord)> {
        self.records.awaited_records().filter(|(_, record)| is_pending(record))
    }

    /// A server because of which no other is called back, since the next one would most likely be pending too.
    pub fn stops_renewal(&self) -> Option<&Identity> {
        let unheeded = self
            .pending_after_call()
            .filter(|(_, record)| record.since >= self.orders.resumed && !record.is_foreseen());
        unheeded.map(|(host, _)| host).min()
    }
}

impl Records {
    pub fn admissions(&self) -> Option<&Admissions> {
        self.settings.admissions.as_deref()
    }

    /// Whether we have called this server back, and it has not come into service since.
    pub fn is_called_back(&self, host: &Identity) -> bool {
        let has_failed = |record: &ServerRecord| record.is_in_renewal() && record.phase().is_stranded();
        self.expects(host) || self.lock().records.get(host).is_some_and(has_failed)
    }

    pub fn is_bound(&self, host: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.binding(host).key.is_some())
    }

    /// Handles a machine that was not admitted. Unless its name was called back, it says nothing about that server.
    pub fn machine_pending(&self, state: &mut RolloutState, host: &Identity, reason: &str) {
        state.census.doubted.remove(host);
        if state.records.get(host).is_some_and(|record| record.called_back && !is_pending(record)) {
            self.apply(state, host, RecordEvent::Returned(RecordFailure::pending(reason)));
        }
    }

    /// Stores that a server is about to be called back, so that it is admitted when it returns.
    pub async fn note_call(&self, host: &Identity, running: &Identity) -> Result<(), String> {
        let Some(admissions) = self.admissions() else { return Ok(()) };
        for name in std::iter::once(host).chain(Some(running).filter(|running| *running != host)) {
            admissions.note_call(name).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
