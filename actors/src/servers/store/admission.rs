//! Connects the servers' records with admission, for the fleet scan, renewal and `host/admission.rs`.
//!
//! With the section `admission`, each name is *bound* to the SSH host key of one machine, until an operator removes
//! the machine or gives the name to another key. Without that section, only the names of confirmed servers are
//! (`protection.rs`). Any machine can claim a name, so one that is not admitted never changes the record of a server
//! in service.

use std::collections::BTreeSet;

use quartermaster_proto::choria::Identity;

use super::ServerStore;
use crate::admission::Admissions;
use crate::broker::Addressee;
use crate::cluster::mirror::BucketError;
use crate::model::PendingMachine;
use crate::servers::failure::RecordFailure;
use crate::servers::networks::ScanCoverage;
use crate::servers::record::{RecordEvent, ServerRecord};
use crate::servers::state::TrackerState;

/// Why a reprovision request was not stored, and so must not be sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestNotStored {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("{0} was removed")]
    Removed(Identity),
}

impl ServerStore {
    pub fn admissions(&self) -> Option<&Admissions> {
        self.settings.admissions.as_deref()
    }

    /// Whether we have reprovisioned this server, and it is either still unconfigured or did not come back. An attempt
    /// passes this to admission, which then expects a machine in provisioning mode under the name.
    pub(crate) fn is_out_after_reprovision(&self, host: &Identity) -> bool {
        let has_failed =
            |record: &ServerRecord| record.is_in_renewal() && record.phase().is_stuck_out_of_service();
        self.expects_in_provisioning_mode(host) || self.lock().records.get(host).is_some_and(has_failed)
    }

    /// Whether the configuration has the section `admission`.
    pub(crate) fn has_admission_section(&self) -> bool {
        self.admissions().is_some_and(|admissions| !admissions.settings.is_implicit)
    }

    /// Whether the name under which this server runs is bound to a host key, or reserved for it.
    pub(crate) fn is_protected(&self, host: &Identity, record: &ServerRecord) -> bool {
        self.admissions()
            .is_some_and(|admissions| admissions.is_protected(record.serves_as.as_ref().unwrap_or(host)))
    }

    /// Whether the name is bound to a host key.
    pub(crate) fn is_bound(&self, host: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.binding(host).key.is_some())
    }

    /// Replaces the set of names to which several machines answer.
    ///
    /// Such a name is also *ambiguous* if it is not bound, because no host key then says which machine owns it.
    /// Renewal skips ambiguous names, so a name that is no longer ambiguous is scheduled again.
    pub(crate) fn note_clones(&self, state: &mut TrackerState, names: BTreeSet<Identity>) {
        let ambiguous: BTreeSet<_> = names.iter().filter(|name| !self.is_bound(name)).cloned().collect();
        state.fleet_scan.cloned = names;

        let earlier = std::mem::replace(&mut state.fleet_scan.ambiguous, ambiguous);
        let resolved: Vec<_> = earlier.difference(&state.fleet_scan.ambiguous).cloned().collect();
        for name in resolved {
            let host = state.records.recorded_name(&name).clone();
            state.reschedule_renewal(&host);
        }
    }

    /// Like [`Self::note_clones`] after a fleet scan, but keeps the clones in networks that the scan has not covered.
    pub(crate) fn note_scanned_clones(
        &self,
        state: &mut TrackerState,
        mut names: BTreeSet<Identity>,
        coverage: &ScanCoverage,
    ) {
        names.extend(state.names_outside_coverage(&state.fleet_scan.cloned, coverage));
        self.note_clones(state, names);
    }

    /// Whether an operator has removed the machine of this name, and the name has not been given to another since.
    pub(crate) fn is_removed(&self, name: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.is_removed(name))
    }

    /// Whether a machine has lost the name, through `remove` or to another key through `accept`, and no machine was
    /// admitted since. Only a former owner can be running under such a name.
    pub(crate) fn is_vacant(&self, name: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.is_vacant(name))
    }

    /// How requests distinguish the owner of this name from former owners: by a mark in its facts, and by the age of
    /// its token. `None` if the name has had no former owner.
    pub(crate) fn addressee(&self, name: &Identity) -> Option<Addressee> {
        self.admissions()?.addressee(name)
    }

    /// The names under which a removed or replaced machine was last seen running. Leaves out a name that an operator
    /// has given back to its machine since.
    pub(crate) fn names_with_running_former_owner(&self) -> Vec<Identity> {
        let seen = self.lock().fleet_scan.running_former_owners.clone();
        seen.into_iter().filter(|name| self.is_vacant(name) || self.addressee(name).is_some()).collect()
    }

    /// Forgets a server as the command `forget` does: in the roster, the records and the journal's history.
    pub(crate) fn erase(&self, host: &Identity) {
        self.lock_mut().note_forgotten(host);
        self.forget(host);
        self.settings.journal.forget(host);
    }

    /// Handles a machine that was not admitted. Any machine can claim a name, so the record only changes, to
    /// `Returned`, if we have reprovisioned the server of this name.
    pub(crate) fn machine_pending(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        machine: &PendingMachine,
    ) {
        // A machine that was refused doesn't show that the real server is still in provisioning mode.
        state.fleet_scan.awaiting_attestation.remove(host);

        let is_key_blocked = match (self.admissions(), &machine.key) {
            (Some(admissions), Some(key)) => admissions.is_key_blocked(key),
            _ => false,
        };
        // This may not be the machine that we reprovisioned: its key was removed, or a second machine is known to be
        // in provisioning mode under this name.
        if is_key_blocked || state.fleet_scan.tolerated_duplicates.contains(host) {
            return;
        }

        if state
            .records
            .get(host)
            .is_some_and(|record| record.is_reprovisioning() && !record.is_pending_admission())
        {
            self.apply(state, host, RecordEvent::Returned(RecordFailure::pending(&machine.reason)));
        }
    }

    /// Why the server must not be reprovisioned, if a removed machine could return in its place.
    ///
    /// That is possible if the name is not bound, and a machine that was removed from it still answers, or was revoked
    /// and may still have valid credentials.
    pub(crate) fn removal_obstacle(&self, running: &Identity) -> Option<String> {
        let both_answer = self.lock().fleet_scan.running_former_owners.contains(running);
        if !self.admissions()?.reprovision_may_admit_removed(running, both_answer) {
            return None;
        }

        Some(format!(
            "a removed machine with the same name could take this server's place during reprovisioning: install \
             quartermaster-evidence on the server, and run \
             `quartermaster accept {running} --key KEY --reason checked`"
        ))
    }

    /// Tells admission that a server is about to be reprovisioned, so that it is admitted when it returns.
    ///
    /// `running` is the name under which it answers, which differs from `host` if its configuration has renamed it.
    /// It may return under either name.
    pub(crate) async fn note_reprovision_request(
        &self,
        host: &Identity,
        running: &Identity,
    ) -> Result<(), RequestNotStored> {
        let Some(admissions) = self.admissions() else { return Ok(()) };

        // A server that was confirmed a moment ago must not get a protection later that lacks this request.
        self.protect_name(host).await?;

        // A reserved name only opens if the request goes to that name, whatever the record says.
        admissions.note_request_sent(running).await?;

        let new_name = (running != host).then_some(running);
        for name in std::iter::once(host).chain(new_name) {
            admissions.note_reprovision_request(name).await?;
            if admissions.is_removed(name) {
                return Err(RequestNotStored::Removed(name.clone()));
            }
        }
        Ok(())
    }
}
