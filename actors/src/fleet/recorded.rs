//! Joins the roster, which has the servers in provisioning mode, and the records, which have all servers after their `configure`.

use std::time::Duration;

use actix::{AsyncContext as _, Context};
use quartermaster_proto::choria::Identity;

use super::{FleetKeeper, Roster, RosterEntry, ServerState};
use crate::host::StopCycle;
use crate::journal::Clocks;
use crate::model::{Counts, HostState};
use crate::rollout::Rollout;

const RECOUNT_EVERY: Duration = Duration::from_millis(100);
/// In a large fleet, the pause between two counts is this many times as long as a count.
const RECOUNT_SHARE: u32 = 20;

pub(super) struct Recount {
    /// The generation of the records and the roster's own counts at that time.
    of: (u64, Counts),
    counts: Counts,
    /// By the records alone, if other instances share them.
    pub shared: Counts,
}

impl FleetKeeper {
    /// `None` if they know no more than the roster.
    pub(super) fn records(&self) -> Option<&Rollout> {
        self.settings.cycles.rollout.as_deref().filter(|rollout| rollout.knows_fleet())
    }

    /// Whether a server's record, if it has one, knows better than this entry.
    pub(super) fn yields_to_record(&self, entry: &RosterEntry) -> bool {
        (matches!(entry.state.name(), HostState::Restarting | HostState::Serving | HostState::Unconfirmed)
            || matches!(entry.state, ServerState::Provisioning { serves: true, .. }))
            && self.records().is_some_and(Rollout::sees_servers)
    }

    /// Calls `each` once for every server, with its state and the cause of its failure.
    pub(super) fn for_each_host(
        &self,
        roster: &Roster,
        mut each: impl FnMut(&Identity, HostState, Option<&str>),
    ) {
        let records = self.records();
        for (host, entry) in roster.entries() {
            if !(self.yields_to_record(entry) && records.is_some_and(|records| records.knows(host))) {
                each(host, entry.state.name(), entry.failing().map(|failure| &*failure.cause));
            }
        }
        let Some(records) = records else { return };
        records.for_each_state(|host, state| {
            if roster.get(host).is_none_or(|entry| self.yields_to_record(entry)) {
                each(host, state, None);
            }
        });
    }

    /// Calls `each` for every record that other instances have too.
    pub(super) fn for_each_shared(&self, each: impl FnMut(&Identity, HostState)) {
        if let Some(records) = self.records().filter(|records| records.is_shared()) {
            records.for_each_state(each);
        }
    }

    pub(super) fn keep_counting(&mut self, ctx: &mut Context<Self>) {
        let began = std::time::Instant::now();
        self.drop_overtaken();
        self.recount();
        ctx.run_later((began.elapsed() * RECOUNT_SHARE).max(RECOUNT_EVERY), Self::keep_counting);
    }

    /// Removes the servers that wait here, but that another instance has configured since they were last seen.
    fn drop_overtaken(&mut self) {
        let Some(records) = self.records().filter(|records| records.is_shared()) else { return };
        let Clocks { now, wall_ms } = self.clocks();
        let is_overtaken = |(host, entry): &(&Identity, &RosterEntry)| {
            let unseen = i64::try_from(now.saturating_duration_since(entry.history.last_seen).as_millis());
            entry.is_idle() && records.configured_elsewhere(host) > unseen.ok().map(|unseen| wall_ms - unseen)
        };
        let overtaken: Vec<_> =
            self.roster().entries().filter(is_overtaken).map(|(host, _)| host.clone()).collect();
        for host in overtaken {
            self.provisioned_elsewhere(&host);
        }
    }

    /// Whether a server that has been confirmed is still in the queue or in a cycle.
    pub(super) fn waits_in_vain(&self, identity: &Identity) -> bool {
        let state = self.roster().get(identity).map(|entry| entry.state.name());
        matches!(state, Some(HostState::Waiting | HostState::Provisioning))
            && self
                .records()
                .and_then(|records| records.record(identity))
                .is_some_and(|record| record.state == HostState::Serving)
    }

    pub(super) fn provisioned_elsewhere(&mut self, identity: &Identity) {
        if self.roster().get(identity).is_none() {
            return;
        }
        let ended = self.roster().provisioned_elsewhere(identity);
        if let Some((cycle, running)) = ended.and_then(|cycle| self.running.remove_entry(&cycle)) {
            running.addr.do_send(StopCycle);
            self.settings.cycles.journal.change(|journal| journal.drop_vanished(identity.clone(), cycle));
        }
        self.save_server(identity);
    }

    fn recount(&mut self) {
        let Some(records) = self.records() else { return };
        let roster = self.roster();
        let of = (records.generation(), roster.counts());
        if self.recount.as_ref().is_some_and(|last| last.of == of) {
            return;
        }
        let mut counts = Counts::default();
        self.for_each_host(&roster, |_, state, _| *counts.of_mut(state) += 1);
        drop(roster);
        let mut shared = Counts::default();
        self.for_each_shared(|_, state| *shared.of_mut(state) += 1);
        self.recount = Some(Recount { of, counts, shared });
        self.publish();
    }

    pub(super) fn counts(&self, roster: &Roster) -> Counts {
        let Some(last) = &self.recount else { return roster.counts() };
        let Counts { restarting, serving, unconfirmed, absent, .. } = last.counts;
        Counts { restarting, serving, unconfirmed, absent, ..roster.counts() }
    }
}
