//! Joins the two sources of a server's state into the states and counts that operators see. The `Scheduler` uses
//! the result for queries and metrics.
//!
//! The roster has the servers that are in provisioning mode or have recently left it. The stored records have all
//! servers from their `configure` on, and the instances of a cluster may share them. Each server is counted once.
//!
//! A recount visits the whole fleet, so recounts are rate-limited. Counting changes nothing; `reconcile.rs` updates
//! the roster from the records.

use std::sync::Arc;
use std::time::Duration;

use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};
use quartermaster_proto::choria::Identity;

use super::{Departure, Roster, RosterEntry, Scheduler, ServerState};
use crate::journal::LastCommand;
use crate::model::reason::FailureReason;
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
    /// The roster's own counts at the time of the recount.
    roster: Counts,
    /// Servers by the state in their records, if other instances share the records.
    pub shared: Counts,
    /// Whether any server was seen after its restart.
    pub sees_restarts: bool,
}

impl Recount {
    /// Estimates the counts between two recounts, from the last recount and the roster's `current` counts, which are
    /// cheap to get.
    pub(crate) fn adjusted_by_roster(&self, current: Counts) -> Counts {
        // The roster counts all servers that have left provisioning mode as restarting, even those that are in
        // service. The recount has their real states, so only the increase since the recount is added as restarting.
        let newly_left = current.restarting.saturating_sub(self.roster.restarting);
        // The roster counts servers that were shut down as deferred. The recount has counted those with an absent
        // record as absent instead (see `shown_state`), so the difference is their number.
        let retired = self.roster.deferred.saturating_sub(self.all.deferred);

        Counts {
            // The states that depend on records come from the recount, and the others from the roster.
            restarting: self.all.restarting + newly_left,
            serving: self.all.serving,
            unconfirmed: self.all.unconfirmed,
            deferred: current.deferred.saturating_sub(retired),
            absent: self.all.absent,
            ..current
        }
    }
}

/// The state that operators see. A server that has left provisioning mode has the state of its record, or is
/// unconfirmed if it has no record.
pub(super) fn shown_state(entry: &RosterEntry, record: Option<HostState>) -> HostState {
    // A machine that was not admitted stays pending while it is being rechecked.
    if entry.is_rechecking {
        return HostState::Pending;
    }

    match entry.state {
        // `serves`: the server has left provisioning mode during its attempt, which only waits for a lost reply.
        ServerState::Provisioning { serves: true, .. } => match record {
            Some(HostState::Serving) => HostState::Serving,
            _ => HostState::Provisioning,
        },
        // A server that was shut down is shown as deferred. If we had reprovisioned it first, it is *retired* and its
        // record says absent, which is shown instead.
        ServerState::Left { how: Departure::Told(LastCommand::ShutDown), .. } => match record {
            Some(HostState::Absent) => HostState::Absent,
            _ => HostState::Deferred,
        },
        // `name` is `None` for a server that has left provisioning mode.
        state => state.name().or(record).unwrap_or(HostState::Unconfirmed),
    }
}

/// A server as this instance counts it.
pub(super) struct CountedHost<'a> {
    pub name: &'a Identity,
    pub state: HostState,
    /// The state according to the server's record alone.
    pub recorded: Option<HostState>,
    /// `None` if only the record lists the server.
    pub entry: Option<&'a RosterEntry>,
    /// The cause and the reason of the server's failure.
    pub problem: Option<(&'a str, FailureReason)>,
    /// The record places the server in a network that is not monitored.
    is_unmonitored: bool,
}

impl CountedHost<'_> {
    /// The reason for which the state alone needs attention. A server in an unmonitored network is expected to stay
    /// unconfirmed.
    pub(crate) fn reason_of_state(&self) -> Option<FailureReason> {
        let is_expected = self.is_unmonitored && self.state == HostState::Unconfirmed;
        FailureReason::of_state(self.state).filter(|_| !is_expected)
    }
}

impl Scheduler {
    /// Calls `each` once for every server, with its state and the cause and reason of its failure.
    pub(super) fn for_each_host(&self, roster: &Roster, mut each: impl FnMut(&Identity, HostState, &[&str])) {
        self.for_each_counted(roster, |host| match host.problem {
            Some((cause, reason)) => each(host.name, host.state, &[cause, reason.name()]),
            None => each(host.name, host.state, &[]),
        });
    }

    /// Calls `each` once for every server: first for those that the roster lists, and then for those that only have a
    /// record.
    pub(super) fn for_each_counted(&self, roster: &Roster, mut each: impl FnMut(CountedHost<'_>)) {
        // An entry is hidden if another instance has tried the server since, and lists it.
        let is_listed = |host: &Identity| roster.get(host).is_some_and(|entry| !entry.is_hidden);

        // The sorted names of the servers that still have a `once` provider step to do.
        let with_outstanding_steps = self.rollout().records.with_outstanding_steps();
        let outstanding_step_failure = |name: &Identity| {
            with_outstanding_steps
                .binary_search(name)
                .is_ok()
                .then_some((FailureReason::Step.name(), FailureReason::Step))
        };

        self.rollout().records.read_states(|records| {
            for (name, entry) in roster.entries().filter(|(_, entry)| !entry.is_hidden) {
                let recorded = records.get(name);
                let problem = entry
                    .problem()
                    .map(|failure| (&*failure.cause, failure.reason()))
                    .or_else(|| outstanding_step_failure(name));
                each(CountedHost {
                    name,
                    state: shown_state(entry, recorded),
                    recorded,
                    entry: Some(entry),
                    problem,
                    is_unmonitored: recorded == Some(HostState::Unconfirmed) && records.is_unmonitored(name),
                });
            }

            // Records only stay up to date if we can ping running servers, or share them with others.
            if self.rollout().records.knows_fleet() {
                for (name, state) in records.iter().filter(|(name, _)| !is_listed(name)) {
                    each(CountedHost {
                        name,
                        state,
                        recorded: Some(state),
                        entry: None,
                        problem: outstanding_step_failure(name),
                        is_unmonitored: state == HostState::Unconfirmed && records.is_unmonitored(name),
                    });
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

    /// Reconciles and recounts the fleet now, and again whenever the roster or a record has changed.
    pub(super) fn follow_records(&mut self, ctx: &mut Context<Self>) {
        let began = tokio::time::Instant::now();
        // Subscribe first, so that a change during the count causes another count.
        let mut record_changes = self.rollout().records.changes();

        self.reconcile();
        self.recount = self.count();
        self.publish();

        let pause = (began.elapsed() * RECOUNT_PAUSE_FACTOR).max(RECOUNT_EVERY);
        let roster_changes = Arc::clone(&self.needs_recount);
        let changed = async move {
            tokio::time::sleep(pause).await;
            tokio::select! {
                _ = record_changes.changed() => {}
                () = roster_changes.notified() => {}
            }
        };

        ctx.spawn(changed.into_actor(self).map(|(), me, ctx| me.follow_records(ctx)));
    }

    fn count(&self) -> Recount {
        let mut all = Counts::default();
        let roster_counts = {
            let roster = self.roster();
            self.for_each_host(&roster, |_, state, _| *all.of_mut(state) += 1);
            roster.counts()
        };

        let mut shared = Counts::default();
        self.for_each_shared(|_, state| *shared.of_mut(state) += 1);

        let sees_restarts = self.rollout().records.sees_restarts();
        Recount { all, roster: roster_counts, shared, sees_restarts }
    }
}
