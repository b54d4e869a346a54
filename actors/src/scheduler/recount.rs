//! Counts the servers by the state that operators see, for the `Scheduler`'s queries and metrics.
//!
//! A recount visits the whole fleet, so recounts are rate-limited. Counting changes nothing; `reconcile.rs` updates
//! the roster from the records.

use std::sync::Arc;
use std::time::Duration;

use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};

use super::Scheduler;
use crate::model::Counts;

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
        let shut_down_and_absent = self.roster.deferred.saturating_sub(self.all.deferred);

        Counts {
            // The states that depend on records come from the recount, and the others from the roster.
            restarting: self.all.restarting + newly_left,
            serving: self.all.serving,
            unconfirmed: self.all.unconfirmed,
            deferred: current.deferred.saturating_sub(shut_down_and_absent),
            absent: self.all.absent,
            ..current
        }
    }
}

impl Scheduler {
    /// Reconciles and recounts the fleet now, and again whenever the roster or a record has changed.
    pub(super) fn keep_recounting(&mut self, ctx: &mut Context<Self>) {
        let began = tokio::time::Instant::now();
        // Subscribe first, so that a change during the count causes another count.
        let mut record_changes = self.tracker().store.changes();

        self.reconcile();
        self.recount = self.count_fleet();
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

        ctx.spawn(changed.into_actor(self).map(|(), me, ctx| me.keep_recounting(ctx)));
    }

    fn count_fleet(&self) -> Recount {
        let (mut all, mut shared) = (Counts::default(), Counts::default());
        let roster_counts = {
            let roster = self.roster();
            self.read_fleet(&roster, |fleet| {
                for server in fleet.listed_servers() {
                    *all.of_mut(server.state) += 1;
                }
                for server in fleet.shared_servers() {
                    *shared.of_mut(server.state) += 1;
                }
            });
            roster.counts()
        };

        let sees_restarts = self.tracker().store.sees_restarts();
        Recount { all, roster: roster_counts, shared, sees_restarts }
    }
}
