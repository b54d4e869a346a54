//! What admission means for the servers' records, and for renewal.
//!
//! With a section `admission`, a name is bound to the key of one machine, until an operator removes it or
//! gives it to another key. Without that section, no name is bound or removed.

use std::collections::BTreeSet;

use quartermaster_proto::choria::Identity;

use super::Records;
use crate::admission::Admissions;
use crate::link::Addressee;
use crate::model::PendingMachine;
use crate::rollout::state::RolloutState;
use crate::rollout::state::failure::RecordFailure;
use crate::rollout::state::networks::ScanCoverage;
use crate::rollout::state::record::{RecordEvent, ServerRecord};

impl Records {
    pub fn admissions(&self) -> Option<&Admissions> {
        self.settings.admissions.as_deref()
    }

    /// Whether we have called this server back, and it has not come into service since.
    pub fn is_called_back(&self, host: &Identity) -> bool {
        // It was configured after its call, but has not come up.
        let has_failed = |record: &ServerRecord| record.is_in_renewal() && record.phase().is_stranded();
        self.expects(host) || self.read().records.get(host).is_some_and(has_failed)
    }

    pub fn is_bound(&self, host: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.binding(host).key.is_some())
    }

    /// Notes the names to which several machines answer. Admission tells apart those of a bound name.
    pub fn note_clones(&self, state: &mut RolloutState, names: BTreeSet<Identity>) {
        let ambiguous: BTreeSet<_> = names.iter().filter(|name| !self.is_bound(name)).cloned().collect();
        state.census.cloned = names;

        let earlier = std::mem::replace(&mut state.census.ambiguous, ambiguous);
        let resolved: Vec<_> = earlier.difference(&state.census.ambiguous).cloned().collect();
        for name in resolved {
            let host = state.records.recorded_name(&name).clone();
            state.plan_again(&host);
        }
    }

    /// The same after a fleet scan, which says nothing about the clones in networks that it has not covered.
    pub fn note_scanned_clones(
        &self,
        state: &mut RolloutState,
        mut names: BTreeSet<Identity>,
        coverage: &ScanCoverage,
    ) {
        names.extend(state.uncovered(&state.census.cloned, coverage));
        self.note_clones(state, names);
    }

    pub fn is_removed(&self, name: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.is_removed(name))
    }

    /// Whether only a machine that has lost this name can be running under it.
    pub fn is_vacant(&self, name: &Identity) -> bool {
        self.admissions().is_some_and(|admissions| admissions.is_vacant(name))
    }

    /// What tells the owner of this name from machines that had it before.
    pub fn addressee(&self, name: &Identity) -> Option<Addressee> {
        self.admissions()?.addressee(name)
    }

    /// Forgets a server with its history, as the command `forget` does.
    pub fn erase(&self, host: &Identity) {
        self.change().note_forgotten(host);
        self.forget(host);
        self.settings.journal.forget(host);
    }

    /// Handles a machine that was not admitted. If the server of this name was called back, its record notes
    /// that it has returned and is pending. Otherwise the record stays, since any machine can claim a name.
    pub fn machine_pending(&self, state: &mut RolloutState, host: &Identity, machine: &PendingMachine) {
        // `doubted` has the names that answered in provisioning mode after their restart, until the machine
        // shows its key. One that was turned away is no sign that the server has stayed in that mode.
        state.census.doubted.remove(host);

        let is_barred = match (self.admissions(), &machine.key) {
            (Some(admissions), Some(key)) => admissions.is_barred(key),
            _ => false,
        };
        // It may not be the machine that we have called: its key was removed, or a second machine is known to
        // wait under this name.
        if is_barred || state.census.contested.contains(host) {
            return;
        }

        if state.records.get(host).is_some_and(|record| record.is_called() && !record.is_refused_its_name()) {
            self.apply(state, host, RecordEvent::Returned(RecordFailure::pending(&machine.reason)));
        }
    }

    /// Why the server must not be called, because a removed machine could come in its place.
    pub fn removal_obstacle(&self, running: &Identity) -> Option<String> {
        // `ousted` has the names under which a removed or replaced machine was found still running.
        let both_answer = self.read().census.ousted.contains(running);
        if !self.admissions()?.may_call_removed(running, both_answer) {
            return None;
        }

        Some(format!(
            "a removed machine with the same name could take this server's place during reprovisioning: install \
             quartermaster-evidence on the server, and run \
             `quartermaster accept {running} --key KEY --reason checked`"
        ))
    }

    /// Stores that a server is about to be called back, so that it is admitted when it returns. `running` is
    /// the name under which it serves, which differs from `host` if its configuration has renamed it. It may
    /// return under either.
    pub async fn note_call(&self, host: &Identity, running: &Identity) -> Result<(), String> {
        let Some(admissions) = self.admissions() else { return Ok(()) };

        let new_name = (running != host).then_some(running);
        for name in std::iter::once(host).chain(new_name) {
            admissions.note_call(name).await.map_err(|error| error.to_string())?;
            if admissions.is_removed(name) {
                return Err(format!("{name} was removed"));
            }
        }
        Ok(())
    }
}
