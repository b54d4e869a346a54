//! Makes the roster follow the records: servers that other instances have configured or forgotten leave it, and
//! restarts that have worked leave its queue.

use quartermaster_proto::choria::Identity;

use super::{Departure, FleetKeeper, RosterEntry};
use crate::journal::{Clocks, LastCommand};

impl FleetKeeper {
    pub(super) fn reconcile(&mut self) {
        self.record_debts();
        self.finish_confirmed_restarts();
        self.drop_overtaken();
        self.drop_forgotten();
    }

    /// Gives the records the steps with `once` that only our journal knows.
    fn record_debts(&self) {
        let records = &self.rollout().records;
        if !records.has_once_steps() {
            return;
        }

        let roster = self.roster();
        for (host, entry) in roster.entries().filter(|(_, entry)| entry.may_owe_steps()) {
            if let Some(log) = &entry.steps
                && records.once_steps(host).is_none()
                && records.is_changed_here(host)
            {
                self.settings.cycles.note_ledger(host, &log.ledger());
            }
        }
    }

    /// Takes servers out of the queue that were seen serving before their cycle was interrupted. Their
    /// records don't change again, so no further confirmation arrives.
    fn finish_confirmed_restarts(&self) {
        let records = &self.rollout().records;
        // Without pings, a record may rest on a forged event.
        if !records.sees_servers() {
            return;
        }

        let has_come_up =
            |host: &Identity| records.served_for(host).is_some() && records.is_changed_here(host);
        let confirmed: Vec<_> = self
            .roster()
            .entries()
            .filter(|(host, entry)| entry.waits_to_repeat_restart() && has_come_up(host))
            .map(|(host, _)| host.clone())
            .collect();

        let now = self.clocks().now;
        for host in confirmed {
            self.roster().serve(&host, Departure::Told(LastCommand::Restart), now, now);
            self.save_server(&host);
        }
    }

    /// Removes the servers that wait here, but that another instance has configured since they were last
    /// seen. Also removes those that were forgotten while this instance was away.
    fn drop_overtaken(&mut self) {
        if !self.rollout().records.is_shared() {
            return;
        }

        let clocks = self.clocks();
        let overtaken: Vec<_> = self
            .roster()
            .entries()
            .filter(|(host, entry)| self.is_overtaken(host, entry, clocks))
            .map(|(host, _)| host.clone())
            .collect();

        for host in overtaken {
            self.provisioned_elsewhere(&host);
        }
    }

    /// Whether the shared records have newer information that makes this entry of the roster obsolete.
    fn is_overtaken(&self, host: &Identity, entry: &RosterEntry, clocks: Clocks) -> bool {
        let records = &self.rollout().records;
        // It was told to restart, and nothing is left to do for it here. Such a server was configured or has
        // served, so it had a record. If that is gone, it was forgotten.
        if entry.is_only_history() {
            return records.is_forgotten(host);
        }

        let is_waiting = entry.is_idle() || entry.awaits_first_answer();
        if !is_waiting {
            return false;
        }

        let Some(configured_ms) = records.configured_elsewhere(host) else { return false };
        let unseen_for = clocks.now.saturating_duration_since(entry.history.last_seen);
        let Ok(unseen_ms) = i64::try_from(unseen_for.as_millis()) else { return true };

        let last_seen_ms = clocks.wall_ms - unseen_ms;
        configured_ms > last_seen_ms
    }

    /// Follows a `forget` that only reached other instances. Discovery finds a server again if it still
    /// waits.
    fn drop_forgotten(&mut self) {
        let forgotten = self.rollout().records.take_forgotten();
        if forgotten.is_empty() {
            return;
        }

        // Instances that share the work claim each server before they provision it. Our list of claims also
        // remembers the servers of other instances in order to take them over, so these must leave it too.
        if let Some(claims) = &self.settings.cycles.claims {
            claims.forget(&|host| forgotten.contains(host));
        }
        for host in &forgotten {
            // It stays if we still have to restart it, or to undo steps on other systems. Its debts have gone
            // with its record, which may have moved to another name.
            let may_go = self
                .roster()
                .get(host)
                .is_some_and(|entry| entry.has_nothing_open() || entry.may_owe_steps());
            if may_go {
                self.provisioned_elsewhere(host);
            }
        }
    }
}
