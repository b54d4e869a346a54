//! Joins the roster, which has the servers in provisioning mode, and the records, which have all servers after their `configure`.

use std::sync::Arc;
use std::time::Duration;

use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};
use quartermaster_proto::choria::Identity;

use super::{Departure, FleetKeeper, Roster, RosterEntry, ServerState};
use crate::journal::{Clocks, LastCommand};
use crate::model::{Counts, HostState};

const RECOUNT_EVERY: Duration = Duration::from_millis(100);
/// In a large fleet, the pause between two counts is this many times as long as a count.
const RECOUNT_SHARE: u32 = 40;

/// The last count of the whole fleet.
#[derive(Default)]
pub(super) struct Recount {
    all: Counts,
    /// The roster's own counts at that time.
    own: Counts,
    /// By the records alone, if other instances share them.
    pub shared: Counts,
    pub sees_restarts: bool,
}

impl Recount {
    /// The counts with those that the roster has now. Servers that have left it since the count are restarting.
    pub fn with(&self, own: Counts) -> Counts {
        let Counts { restarting, serving, unconfirmed, absent, .. } = self.all;
        let restarting = restarting + own.restarting.saturating_sub(self.own.restarting);
        let retired = self.own.deferred.saturating_sub(self.all.deferred);
        let deferred = own.deferred.saturating_sub(retired);
        Counts { restarting, serving, unconfirmed, deferred, absent, ..own }
    }
}

/// The state that operators see. A server that has left provisioning mode is unconfirmed unless its record knows better.
pub(super) fn shown_state(entry: &RosterEntry, record: impl FnOnce() -> Option<HostState>) -> HostState {
    match entry.state {
        _ if entry.is_asked_again => HostState::Pending,
        // The cycle only waits for a reply that was lost.
        ServerState::Provisioning { serves: true, .. } => {
            record().filter(|state| *state == HostState::Serving).unwrap_or(HostState::Provisioning)
        }
        // A server that was shut down after its call is retired, and waits for nothing.
        ServerState::Left { how: Departure::Told(LastCommand::ShutDown), .. } => {
            record().filter(|state| *state == HostState::Absent).unwrap_or(HostState::Deferred)
        }
        state => state.name().or_else(record).unwrap_or(HostState::Unconfirmed),
    }
}

impl FleetKeeper {
    /// Calls `each` once for every server, with its state and the cause and reason of its failure.
    pub(super) fn for_each_host(&self, roster: &Roster, mut each: impl FnMut(&Identity, HostState, &[&str])) {
        let is_listed = |host: &Identity| roster.get(host).is_some_and(|entry| !entry.is_hidden);
        self.rollout().records.read_states(|records| {
            for (host, entry) in roster.entries().filter(|(_, entry)| !entry.is_hidden) {
                let causes = entry.problem().map(|failure| [&*failure.cause, failure.reason().name()]);
                each(host, shown_state(entry, || records.get(host)), causes.as_slice().as_flattened());
            }
            if self.rollout().records.knows_fleet() {
                records
                    .iter()
                    .filter(|(host, _)| !is_listed(host))
                    .for_each(|(host, state)| each(host, state, &[]));
            }
        });
    }

    /// Calls `each` for every record that other instances have too.
    pub(super) fn for_each_shared(&self, mut each: impl FnMut(&Identity, HostState)) {
        if self.rollout().records.is_shared() {
            self.rollout()
                .records
                .read_states(|states| states.iter().for_each(|(host, state)| each(host, state)));
        }
    }

    /// Counts the fleet, and again when the roster or a record has changed.
    pub(super) fn keep_counting(&mut self, ctx: &mut Context<Self>) {
        let (began, mut records) = (std::time::Instant::now(), self.rollout().records.changes());
        self.drop_overtaken();
        self.drop_forgotten();
        self.recount();
        let pause = (began.elapsed() * RECOUNT_SHARE).max(RECOUNT_EVERY);
        let roster = Arc::clone(&self.needs_recount);
        let changed = async move {
            tokio::time::sleep(pause).await;
            tokio::select! {
                _ = records.changed() => {}
                () = roster.notified() => {}
            }
        };
        ctx.spawn(changed.into_actor(self).map(|(), me, ctx| me.keep_counting(ctx)));
    }

    /// Removes the servers that wait here, but that another instance has configured since they were last seen. Also
    /// removes those that were forgotten while this instance was away.
    fn drop_overtaken(&mut self) {
        if !self.rollout().records.is_shared() {
            return;
        }
        let Clocks { now, wall_ms } = self.clocks();
        let is_overtaken = |(host, entry): &(&Identity, &RosterEntry)| {
            if entry.is_only_history() {
                return self.rollout().records.is_forgotten(host);
            }
            let unseen = i64::try_from(now.saturating_duration_since(entry.history.last_seen).as_millis());
            (entry.is_idle() || entry.awaits_first_answer())
                && self.rollout().records.configured_elsewhere(host)
                    > unseen.ok().map(|unseen| wall_ms - unseen)
        };
        let overtaken: Vec<_> =
            self.roster().entries().filter(is_overtaken).map(|(host, _)| host.clone()).collect();
        for host in overtaken {
            self.provisioned_elsewhere(&host);
        }
    }

    /// Follows a `forget` that only reached other instances. Discovery finds a server again if it still waits.
    fn drop_forgotten(&mut self) {
        let forgotten = self.rollout().records.take_forgotten();
        if forgotten.is_empty() {
            return;
        }

        if let Some(claims) = &self.settings.cycles.claims {
            claims.forget(&|host| forgotten.contains(host));
        }
        for host in &forgotten {
            let may_go = self.roster().get(host).is_some_and(RosterEntry::has_nothing_open);
            if may_go {
                self.provisioned_elsewhere(host);
            }
        }
    }

    fn recount(&mut self) {
        let (mut all, mut shared) = (Counts::default(), Counts::default());
        let own = {
            let roster = self.roster();
            self.for_each_host(&roster, |_, state, _| *all.of_mut(state) += 1);
            roster.counts()
        };
        self.for_each_shared(|_, state| *shared.of_mut(state) += 1);
        self.recount = Recount { all, own, shared, sees_restarts: self.rollout().records.sees_restarts() };
        self.publish();
    }
}
