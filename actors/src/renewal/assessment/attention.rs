//! Collects the servers whose stored record shows that they need attention, for the one count in the headline of
//! the health summary. A server with several problems counts once.
//!
//! The conditions here are those under which `src/api/health` reports a problem and not only a note. Servers whose
//! provisioning fails are known to the scheduler instead, which reports how many of them are in this set too.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_proto::choria::Identity;

use crate::model::RecordedAttention;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixSeconds;

#[derive(Default)]
pub(crate) struct AttentionSet {
    hosts: BTreeSet<Identity>,
    /// Servers whose renewal would gain no time. They only count once any renewal is overdue.
    gaining_no_time: Vec<Identity>,
    has_overdue: bool,
}

impl AttentionSet {
    pub(crate) fn add(&mut self, host: &Identity) {
        self.hosts.insert(host.clone());
    }

    pub(super) fn add_gaining_no_time(&mut self, host: &Identity) {
        self.gaining_no_time.push(host.clone());
    }

    /// Adds the server if it is out of service, has a clone, or is not renewed in time.
    pub(super) fn examine(
        &mut self,
        state: &TrackerState,
        host: &Identity,
        record: &ServerRecord,
        now: UnixSeconds,
    ) {
        if record.is_unmonitored() || state.may_be_outdated(record) {
            return;
        }

        let schedule = state.records.schedule();
        let credential = &record.credential;
        let is_out_of_service = record.is_stuck_out_of_service(now) || state.is_locked_out(record, now);
        let is_running = !is_out_of_service && record.phase() != RecordPhase::Absent;
        let is_to_be_renewed = is_running && credential.expires.is_some();
        let is_overdue = is_to_be_renewed && schedule.is_overdue(host, credential, now);
        let has_unknown_jwt = is_to_be_renewed
            && schedule.renews_automatically()
            && credential.provisioning_jwt_expires.is_none();

        self.has_overdue |= is_overdue;
        if is_out_of_service || is_overdue || has_unknown_jwt || state.fleet_scan.cloned.contains(host) {
            self.add(host);
        }
    }

    pub(super) fn finish(mut self, state: &TrackerState) -> RecordedAttention {
        if self.has_overdue {
            self.hosts.extend(self.gaining_no_time);
        }

        let is_not_responding = |host: &&Identity| match state.records.phase(host) {
            Some(RecordPhase::Absent) => true,
            Some(RecordPhase::Serving) => state.fleet_scan.silent.contains(host),
            _ => false,
        };
        RecordedAttention {
            hosts: self.hosts.len(),
            not_responding: self.hosts.iter().filter(is_not_responding).count(),
            names: Arc::new(self.hosts),
        }
    }
}
