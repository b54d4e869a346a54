//! Joins the two sources of a server's state into the states and counts that operators see.
//!
//! The *roster* has the servers that are in provisioning mode or have recently left it. The *records* have
//! all servers from their `configure` on, and the instances of a cluster may share them. A count visits the
//! whole fleet, so it runs at intervals. Before each count, servers that other instances have configured or
//! forgotten are removed from the roster, and restarts that have worked are taken out of its queue.
//!
//! A server is *forgotten* when its record is deleted, as by the operator's command `forget`.

use std::sync::Arc;
use std::time::Duration;

use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};
use quartermaster_proto::choria::Identity;

use super::{Departure, FleetKeeper, Roster, RosterEntry, ServerState};
use crate::journal::{Clocks, LastCommand};
use crate::model::{Counts, HostState};

/// The shortest pause between two counts.
const RECOUNT_EVERY: Duration = Duration::from_millis(100);
/// In a large fleet, the pause between two counts is this many times as long as a count.
const RECOUNT_PAUSE_FACTOR: u32 = 40;

/// The last count of the whole fleet.
#[derive(Default)]
pub(super) struct Recount {
    /// Servers by the state that operators see.
    all: Counts,
    /// By the roster alone, at the time of the count.
    roster: Counts,
    /// By the records alone, if other instances share them.
    pub shared: Counts,
    /// Whether any server was seen after its restart.
    pub sees_restarts: bool,
}

impl Recount {
    /// Brings this count up to date with the roster's current counts, which are cheap to get.
    pub fn with(&self, current: Counts) -> Counts {
        // The roster calls all servers that have left provisioning mode restarting. That is only taken as
        // true for those that have left since the count.
        let newly_left = current.restarting.saturating_sub(self.roster.restarting);
        // The roster counts servers that were shut down as deferred (put off by the site's rules), even if
        // their records say absent (gone from service).
        let retired = self.roster.deferred.saturating_sub(self.all.deferred);

        Counts {
            restarting: self.all.restarting + newly_left,
            serving: self.all.serving,
            unconfirmed: self.all.unconfirmed,
            deferred: current.deferred.saturating_sub(retired),
            absent: self.all.absent,
            ..current
        }
    }
}

/// The state that operators see. A server that has left provisioning mode is *unconfirmed*, not known to be
/// running, unless its record knows better.
pub(super) fn shown_state(entry: &RosterEntry, record: impl FnOnce() -> Option<HostState>) -> HostState {
    // A machine that was refused its name stays pending while it is asked again.
    if entry.is_asked_again {
        return HostState::Pending;
    }

    match entry.state {
        // The server is running already, and the attempt to provision it only waits for a lost reply.
        ServerState::Provisioning { serves: true, .. } => match record() {
            Some(HostState::Serving) => HostState::Serving,
            _ => HostState::Provisioning,
        },
        // A server that we took out of service and then shut down is retired, and waits for nothing.
        ServerState::Left { how: Departure::Told(LastCommand::ShutDown), .. } => match record() {
            Some(HostState::Absent) => HostState::Absent,
            _ => HostState::Deferred,
        },
        state => state.name().or_else(record).unwrap_or(HostState::Unconfirmed),
    }
}

impl FleetKeeper {
    /// Calls `each` once for every server, with its state and the cause and reason of its failure.
    pub(super) fn for_each_host(&self, roster: &Roster, mut each: impl FnMut(&Identity, HostState, &[&str])) {
        // An entry is hidden if another instance has tried the server since, and lists it.
        let is_listed = |host: &Identity| roster.get(host).is_some_and(|entry| !entry.is_hidden);

        self.rollout().records.read_states(|records| {
            for (host, entry) in roster.entries().filter(|(_, entry)| !entry.is_hidden) {
                let state = shown_state(entry, || records.get(host));
                match entry.problem() {
                    Some(failure) => each(host, state, &[&*failure.cause, failure.reason().name()]),
                    None => each(host, state, &[]),
                }
            }

            // Records only stay up to date if we can ping running servers, or share them with others.
            if self.rollout().records.knows_fleet() {
                for (host, state) in records.iter().filter(|(host, _)| !is_listed(host)) {
                    each(host, state, &[]);
                }
            }
        });
    }

    /// Calls `each` for every record that other instances have too.
    pub(super) fn for_each_shared(&self, mut each: impl FnMut(&Identity, HostState)) {
        let records = &self.rollout().records;
        if !records.is_shared() {
            return;
        }

        records.read_states(|states| {
            for (host, state) in states.iter() {
                each(host, state);
            }
        });
    }

    /// Counts the fleet, and again when the roster or a record has changed.
    pub(super) fn keep_counting(&mut self, ctx: &mut Context<Self>) {
        let began = tokio::time::Instant::now();
        // Subscribe first, so that a change during the count causes another count.
        let mut record_changes = self.rollout().records.changes();

        self.finish_confirmed_restarts();
        self.drop_overtaken();
        self.drop_forgotten();
        self.recount();

        let pause = (began.elapsed() * RECOUNT_PAUSE_FACTOR).max(RECOUNT_EVERY);
        let roster_changes = Arc::clone(&self.needs_recount);
        let changed = async move {
            tokio::time::sleep(pause).await;
            tokio::select! {
                _ = record_changes.changed() => {}
                () = roster_changes.notified() => {}
            }
        };

        ctx.spawn(changed.into_actor(self).map(|(), me, ctx| me.keep_counting(ctx)));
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

        // Instances that share the work *claim* each server before they provision it. Our list of claims also
        // remembers the servers of other instances in order to take them over, so these must leave it too.
        if let Some(claims) = &self.settings.cycles.claims {
            claims.forget(&|host| forgotten.contains(host));
        }
        for host in &forgotten {
            // It stays if we still have to restart it, or to undo steps on other systems.
            let may_go = self.roster().get(host).is_some_and(RosterEntry::has_nothing_open);
            if may_go {
                self.provisioned_elsewhere(host);
            }
        }
    }

    fn recount(&mut self) {
        let mut all = Counts::default();
        let roster_counts = {
            let roster = self.roster();
            self.for_each_host(&roster, |_, state, _| *all.of_mut(state) += 1);
            roster.counts()
        };

        let mut shared = Counts::default();
        self.for_each_shared(|_, state| *shared.of_mut(state) += 1);

        let sees_restarts = self.rollout().records.sees_restarts();
        self.recount = Recount { all, roster: roster_counts, shared, sees_restarts };
        self.publish();
    }
}
