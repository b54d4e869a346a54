//! What admission means for the records and for renewal.

use quartermaster_proto::choria::Identity;

use super::failure::{RecordFailure, RecordFailureKind};
use super::record::{RecordEvent, RecordPhase, ServerRecord};
use super::{Records, RolloutState};
use crate::admission::Admissions;
use crate::link::Addressee;
use crate::model::PendingMachine;
use crate::rollout::servers::{PingResult, RunningServers};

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

    pub fn is_removed(&self, name: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.is_removed(name))
    }

    /// Whether only a machine that has lost this name can be running under it.
    pub fn is_vacant(&self, name: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.is_vacant(name))
    }

    pub fn addressee(&self, name: &Identity) -> Option<Addressee> {
        self.admissions()?.addressee(name)
    }

    /// Pings a running server. Machines that had its name before don't count, as far as they can be told from it.
    pub async fn ping(&self, servers: &dyn RunningServers, name: &Identity) -> PingResult {
        if self.is_removed(name) {
            return PingResult::Silent;
        }
        servers.ping_only(name, self.addressee(name).unwrap_or_default()).await
    }

    /// Forgets a server with its history, as the command `forget` does.
    pub fn erase(&self, host: &Identity) {
        self.lock().bucket.forgotten.insert(host.clone());
        self.forget(host);
        self.settings.journal.forget(host);
    }

    /// Handles a machine that was not admitted. Unless its name was called back, it says nothing about that server.
    pub fn machine_pending(&self, state: &mut RolloutState, host: &Identity, machine: &PendingMachine) {
        state.census.doubted.remove(host);

        let is_barred =
            self.admissions().zip(machine.key.as_ref()).is_some_and(|(all, key)| all.is_barred(key));
        if is_barred || state.census.contested.contains(host) {
            return;
        }

        if state.records.get(host).is_some_and(|record| record.called_back && !is_pending(record)) {
            self.apply(state, host, RecordEvent::Returned(RecordFailure::pending(&machine.reason)));
        }
    }

    /// Why the server must not be called, because a removed machine could come in its place.
    pub fn removal_obstacle(&self, running: &Identity) -> Option<String> {
        let both_answer = self.lock().census.ousted.contains(running);
        self.admissions()?.may_call_removed(running, both_answer).then(|| {
            format!(
                "a removed machine with its name could return in its place: give it the evidence script, and run \
                 `quartermaster accept {running} --key KEY --why checked`"
            )
        })
    }

    /// Stores that a server is about to be called back, so that it is admitted when it returns.
    pub async fn note_call(&self, host: &Identity, running: &Identity) -> Result<(), String> {
        let Some(admissions) = self.admissions() else { return Ok(()) };
        for name in std::iter::once(host).chain(Some(running).filter(|running| *running != host)) {
            admissions.note_call(name).await.map_err(|error| error.to_string())?;
            if admissions.is_removed(name) {
                return Err(format!("{name} was removed"));
            }
        }
        Ok(())
    }
}
