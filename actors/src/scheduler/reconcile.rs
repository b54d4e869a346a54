//! Reconciles the roster with the stored server records, which fleet scans and other instances also change. The
//! `Scheduler` does this before each recount (`recount.rs`).
//!
//! Servers that another instance has configured or forgotten leave the roster, and servers whose restart is
//! confirmed leave the queue. In the other direction, records learn about outstanding `once` steps. Each pass
//! depends only on current state, so it can be repeated at any time.

use quartermaster_proto::choria::Identity;

use super::{Departure, RosterEntry, Scheduler};
use crate::journal::{Clocks, LastCommand};

impl Scheduler {
    pub(super) fn reconcile(&mut self) {
        self.record_outstanding_steps();
        self.finish_confirmed_restarts();
        self.drop_superseded();
        self.drop_forgotten();
    }

    /// Copies which `once` steps are done or outstanding into the records that lack this, such as those of an earlier
    /// release. Only this instance's journal knows it otherwise.
    fn record_outstanding_steps(&self) {
        let store = &self.tracker().store;
        if !store.has_once_steps() {
            return;
        }

        let roster = self.roster();
        for (host, entry) in roster.entries().filter(|(_, entry)| entry.may_have_outstanding_steps()) {
            // The record has no `once` steps yet, and its latest change is not from another instance.
            if let Some(log) = &entry.steps
                && store.once_steps(host).is_none()
                && store.was_last_provisioned_here(host)
            {
                self.settings.attempts.copy_ledger_to_record(host, &log.ledger());
            }
        }
    }

    /// Dequeues the servers that only wait for an unanswered `restart` to be repeated, although they are in service.
    ///
    /// Such a server was confirmed before its attempt was interrupted. Its record doesn't change again, so no further
    /// confirmation would arrive to take it out of the queue.
    fn finish_confirmed_restarts(&self) {
        let store = &self.tracker().store;
        // Without the fleet connection, servers are confirmed by startup events, which can be forged.
        if !store.has_fleet_connection() {
            return;
        }

        let has_come_up =
            |host: &Identity| store.served_for(host).is_some() && store.was_last_provisioned_here(host);
        let confirmed: Vec<_> = self
            .roster()
            .entries()
            .filter(|(host, entry)| entry.waits_to_repeat_restart() && has_come_up(host))
            .map(|(host, _)| host.clone())
            .collect();

        let now = self.clocks().now;
        for host in confirmed {
            // Marks the server as in service, as if its `restart` had been answered now.
            self.roster().mark_in_service(&host, Departure::Told(LastCommand::Restart), now, now);
            self.save_server(&host);
        }
    }

    /// Removes the servers that wait here, but that another instance has configured since they were last seen. Also
    /// removes those that were forgotten while this instance was offline.
    fn drop_superseded(&mut self) {
        if !self.tracker().store.is_shared() {
            return;
        }

        let clocks = self.clocks();
        let superseded: Vec<_> = self
            .roster()
            .entries()
            .filter(|(host, entry)| self.is_superseded(host, entry, clocks))
            .map(|(host, _)| host.clone())
            .collect();

        for host in superseded {
            self.remove_unless_in_progress(&host);
        }
    }

    /// Whether the shared records have newer information that makes this entry of the roster obsolete.
    fn is_superseded(&self, host: &Identity, entry: &RosterEntry, clocks: Clocks) -> bool {
        let store = &self.tracker().store;
        // The server was told to restart, and this instance has no work left for it. Such a server was configured
        // or was in service, so it had a record. If that record is gone, an operator has forgotten the server.
        if entry.has_left_without_open_work() {
            return store.is_forgotten(host);
        }

        // The server is between attempts, or has not answered its running attempt yet.
        let is_waiting = entry.is_idle() || entry.awaits_first_answer();
        if !is_waiting {
            return false;
        }

        // When the server was last seen according to its record, if another instance has configured it. If this
        // instance has seen the server in provisioning mode after that, the server has returned and the entry stays.
        let Some(configured_ms) = store.configured_elsewhere(host) else { return false };
        let unseen_for = clocks.now.saturating_duration_since(entry.last_present());
        let Ok(unseen_ms) = i64::try_from(unseen_for.as_millis()) else { return true };

        let last_seen_ms = clocks.wall_ms - unseen_ms;
        configured_ms > last_seen_ms
    }

    /// Applies a `forget` command that only reached other instances. Discovery finds the server again if it is
    /// still in provisioning mode.
    fn drop_forgotten(&mut self) {
        let forgotten = self.tracker().store.take_forgotten();
        if forgotten.is_empty() {
            return;
        }

        // Instances that share the work claim each server before they provision it. Our list of claims also
        // remembers the servers of other instances in order to take them over, so these must leave it too.
        if let Some(claims) = &self.settings.attempts.claims {
            claims.forget(&|host| forgotten.contains(host));
        }
        for host in &forgotten {
            // The server stays if this instance still has to restart it, or to undo steps on other systems.
            // Outstanding steps don't keep it: they belong to its record, which is gone or has moved to another
            // name.
            let can_be_removed = self
                .roster()
                .get(host)
                .is_some_and(|entry| entry.has_no_unfinished_work() || entry.may_have_outstanding_steps());
            if can_be_removed {
                self.remove_unless_in_progress(host);
            }
        }
    }
}
