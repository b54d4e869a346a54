//! The `Scheduler` actor, which schedules provisioning attempts. It receives servers from `discovery`, starts one
//! [`HostProvisioner`] per attempt, and answers operators' queries through a `SchedulerHandle`.
//!
//! The [`Roster`] lists the servers in provisioning mode and makes the scheduling decisions, without I/O. The
//! [`Scheduler`] carries them out, and saves the roster in the journal. If instances elect a leader, only the leader
//! starts attempts. The roster lives outside the actor, so that it survives a panic. A scheduler that was stuck may
//! still run after it has been replaced, so only the latest scheduler may start attempts.
//!
//! From its `configure` on, a server's state is in its stored record (`crate::servers`). `summary.rs` joins the
//! roster and the records for operators.

mod attempts;
mod filter;
mod handle;
mod listing;
mod problems;
mod queries;
mod reconcile;
mod recount;
mod roster;
mod shutdowns;
mod sightings;
mod summary;
#[cfg(test)]
mod tests;
mod view;

pub use self::filter::HostQuery;
pub use self::roster::{RetryPolicy, RosterSettings};
pub use self::view::{FailureGroup, FleetOverview, HostPage, HostView};
pub use handle::SchedulerHandle;
pub(crate) use roster::{AfterAttempt, AttemptTurn, Departure, RosterEntry, RosterEvent, SightingOutcome};
pub use roster::{Confirmation, Roster, ServerState, Sighting};
pub use view::{
    Advice, BindingView, CANNOT_CONFIRM, FailureView, ForgetOutcome, OldestWaiting, Problem, RetriedHosts,
    SlowestStep,
};

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Actor, ActorFutureExt, Addr, AsyncContext, Context, SpawnHandle, WrapFuture};
use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::supervise::ExitNotice;
use quartermaster_proto::choria::identity::Identity;
use tokio::sync::{Notify, watch};

use self::attempts::HostThread;
use self::recount::Recount;
use self::roster::OpenReprovisions;
use crate::host::{AttemptContext, AttemptProgress, HostProvisioner, StopAttempt};
use crate::journal::{Clocks, RestoredState};
use crate::model::{AttemptOutcome, Counts};
use crate::servers::ServerTracker;

/// Mailbox capacity. Senders count the sightings that don't fit; the next discovery finds those servers
/// again.
const MAILBOX: usize = 65_536;
/// Default interval for checking that the attempts' actors respond.
pub const HOST_PING_EVERY: Duration = Duration::from_secs(10);
/// Maximum number of roster entries handled per timer event.
const TIMEOUT_BATCH: usize = 1000;
/// How long a standby keeps the servers that it has restored from its journal. This is longer than an
/// election takes with the settings of a Choria broker.
const STANDBY_MEMORY: Duration = Duration::from_secs(90);

/// Parameters of a [`Scheduler`].
#[derive(Clone)]
pub struct SchedulerSettings {
    /// What all attempts use. The scheduler uses the same journal, recorder, run state and clock.
    pub attempts: AttemptContext,
    /// Number of threads for the attempts' actors. With 0, they run on the scheduler's own thread, as tests with
    /// paused time require.
    pub threads: usize,
    /// Interval for checking that the attempts' actors respond.
    pub host_ping_every: Duration,
    /// The roster, stored outside the actor so that it survives a panic.
    pub roster: SharedRoster,
    /// Where the counters are published.
    pub publish: Arc<watch::Sender<SchedulerSnapshot>>,
}

/// The scheduler's counters, as last published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SchedulerSnapshot {
    /// Number of servers per state.
    pub counts: Counts,
    /// Number of servers per state according to the records alone, if other instances share the records. Unlike
    /// `counts`, this leaves out what only this instance's roster knows.
    pub shared: Counts,
    /// Attempts since the start of the process that configured and restarted their server.
    pub provisioned: u64,
    /// Failed attempts.
    pub failed: u64,
    /// Sightings dropped because the queue was full.
    pub turned_away: u64,
    /// True if any server was seen after its restart. If false, an unconfirmed server may well be running, because
    /// this instance may be unable to see running servers.
    pub sees_restarts: bool,
}

/// The roster, stored outside the actor. Only the current scheduler locks it, and only briefly.
#[derive(Debug, Clone)]
pub struct SharedRoster(Arc<Mutex<Roster>>);

impl roster::RosterSettings {
    /// Creates a roster from the contents of the journal, and completes the records from the rows of earlier
    /// releases.
    pub fn restore(self, found: RestoredState, tracker: &ServerTracker, wall_ms: i64) -> SharedRoster {
        let mut roster = Roster::new(self);
        let clocks = Clocks { now: now(), wall_ms };
        roster.count_attempts_from(found.next_attempt_id);

        for host in found.hosts {
            // Earlier releases stored in this row, and not in the record, whether the server is in service.
            tracker.store.complete(&host.host, host.server.state);
            roster.restore(host, clocks);
        }
        // Provider steps change other systems, such as DNS. They have to be undone even if nothing else is
        // known of their server.
        for (host, ledger) in found.hosts_with_only_steps {
            roster.restore_only_steps(host, ledger, clocks.now);
        }

        SharedRoster::new(roster)
    }
}

impl SharedRoster {
    pub fn new(roster: Roster) -> Self {
        Self(Arc::new(Mutex::new(roster)))
    }

    fn lock(&self) -> MutexGuard<'_, Roster> {
        // After a panic, the roster is still usable. At worst, a server is in a state that ends with a
        // timeout.
        self.0.lock()
    }
}

struct RunningAttempt {
    addr: Addr<HostProvisioner>,
    /// The number of the attempt's [`HostThread`], or 0 if the attempt runs on the scheduler's thread.
    thread: u64,
    missed_pings: u32,
    /// Shared with the attempt's actor, which notes its steps and failures there.
    progress: AttemptProgress,
    span: tracing::Span,
}

/// The actor that starts attempts as the roster decides, records their results and answers queries.
pub struct Scheduler {
    settings: SchedulerSettings,
    /// Which of the roster's successive schedulers this is. Only the latest may start attempts.
    generation: u64,
    /// The running attempts, by their unique number (`AttemptTurn::attempt_id`).
    running: HashMap<u64, RunningAttempt>,
    threads: Vec<HostThread>,
    /// Counts the attempts that were started, to assign them to `threads` in turn.
    next_thread: usize,
    /// The number of the newest thread. A blocked thread is replaced by one with a new number.
    threads_started: u64,
    /// The timer for the roster's earliest timeout, and when it fires.
    timer: Option<(Instant, SpawnHandle)>,
    /// Whether this instance was the leader when the scheduler last looked. Always true without an election.
    was_leading: bool,
    /// Whether the journal has room for the entries of new attempts.
    journal_has_room: watch::Receiver<bool>,
    /// The last count of all servers, including those that only have a record.
    recount: Recount,
    /// Signals that the roster has changed since the last count.
    needs_recount: Arc<Notify>,
    /// Tells the supervisor that the scheduler has ended, when it is dropped.
    _notice: ExitNotice,
}

impl Scheduler {
    pub fn new(settings: SchedulerSettings, notice: ExitNotice) -> Self {
        let was_leading = settings.attempts.run_state.borrow().leading;
        let journal_has_room = settings.attempts.journal.room();
        Self {
            settings,
            generation: 0,
            running: HashMap::new(),
            threads: Vec::new(),
            next_thread: 0,
            threads_started: 0,
            timer: None,
            was_leading,
            journal_has_room,
            recount: Recount::default(),
            needs_recount: Arc::default(),
            _notice: notice,
        }
    }

    fn roster(&self) -> MutexGuard<'_, Roster> {
        self.settings.roster.lock()
    }

    fn tracker(&self) -> &ServerTracker {
        &self.settings.attempts.tracker
    }

    /// Takes the next server whose attempt may start from the queue.
    fn take_next_turn(&self, now: Instant) -> Option<AttemptTurn> {
        let state = self.settings.attempts.run_state.borrow();
        let mut roster = self.roster();

        // A scheduler that was stuck may still handle a message after it has been replaced.
        if roster.scheduler_generation() != self.generation {
            return None;
        }
        // This instance is the leader, if there is an election, and is neither paused by an operator nor stopping.
        if state.admits() {
            return roster.start_next(now);
        }

        // A pause must not leave a server between `configure` and its restart, so such attempts still start.
        // `may_finish_attempts` ignores a pause, but is false on a standby and while the instance stops or drains.
        if state.may_finish_attempts()
            && let Some(turn) = roster.start_unfinished(now)
        {
            return Some(turn);
        }
        // Servers that have returned to provisioning mode at our request are out of service, so they are provisioned
        // during a pause too.
        if state.has_reprovisions && state.may_start_helpers() {
            return roster.start_returned(now);
        }
        None
    }

    /// Starts all attempts that may start, publishes the counters and sets the timer. Must be called after every
    /// change of the roster.
    fn roster_changed(&mut self, ctx: &mut Context<Self>) {
        let now = now();
        while *self.journal_has_room.borrow() {
            let Some(turn) = self.take_next_turn(now) else { break };
            self.start_attempt(turn, ctx);
        }

        self.record_events();
        self.record_finished_steps();
        self.publish();
        self.needs_recount.notify_one();
        self.set_timer(ctx);
    }

    /// Reports state changes that happened outside of an attempt to the journal and the log.
    fn record_events(&self) {
        let (events, removed) = {
            let mut roster = self.roster();
            let mut removed = roster.take_removed();
            // A server may have been added again since its removal.
            removed.retain(|host| roster.get(host).is_none());
            (roster.take_events(), removed)
        };

        for event in events {
            let (RosterEvent::Released(host) | RosterEvent::AgedOut(host)) = &event;
            self.save_server(host);
            if matches!(event, RosterEvent::AgedOut(_)) {
                self.settings.attempts.recorder.host_aged_out(host.as_str());
            }
        }

        // Without a fleet connection or shared records, we learn nothing more about these servers. Only then are their
        // records deleted, except those whose credentials have an expiry date.
        for host in removed {
            self.tracker().store.release(&host);
        }
    }

    fn publish(&self) {
        let counts = self.recount.adjusted_by_roster(self.roster().counts());
        let sees_restarts = self.recount.sees_restarts;

        let changed = self.settings.publish.send_if_modified(|snapshot| {
            let changed = snapshot.counts != counts || snapshot.sees_restarts != sees_restarts;
            snapshot.counts = counts;
            snapshot.sees_restarts = sees_restarts;
            snapshot.shared = self.recount.shared;
            changed
        });

        if changed {
            self.settings.attempts.recorder.fleet_counted(counts);
        }
    }

    fn set_timer(&mut self, ctx: &mut Context<Self>) {
        let due = self.roster().next_due();
        if self.timer.as_ref().map(|(when, _)| *when) == due {
            return;
        }

        if let Some((_, timer)) = self.timer.take() {
            ctx.cancel_future(timer);
        }

        if let Some(when) = due {
            let wait = when.saturating_duration_since(now());
            let timer = ctx.run_later(wait, |me, ctx| {
                me.timer = None;
                me.roster().handle_timeouts(now(), TIMEOUT_BATCH);
                me.roster_changed(ctx);
            });
            self.timer = Some((when, timer));
        }
    }

    fn clocks(&self) -> Clocks {
        Clocks { now: now(), wall_ms: (self.settings.attempts.wall_ms)() }
    }

    /// Writes the current state of a server to the journal.
    fn save_server(&self, identity: &Identity) {
        // First record which provider steps are finished. Otherwise the journal could contain steps without
        // their server.
        self.record_finished_steps();
        // `None` deletes the server's row.
        let server = self.roster().saved(identity, self.clocks());
        self.settings.attempts.journal.change(|journal| journal.save(identity.clone(), server));
    }

    /// Starts waiting attempts when this instance may work again or the journal has room again. Empties the queue
    /// when this instance loses leadership.
    fn watch_run_state_and_journal(&self, ctx: &mut Context<Self>) {
        let mut run_state = self.settings.attempts.run_state.clone();
        let mut journal_has_room = self.journal_has_room.clone();
        let changed = async move {
            let changed = tokio::select! {
                changed = run_state.changed() => changed,
                changed = journal_has_room.changed() => changed,
            };
            changed.is_ok()
        };

        ctx.spawn(changed.into_actor(self).map(|are_senders_alive, me, ctx| {
            if !are_senders_alive {
                return;
            }

            me.journal_has_room.mark_unchanged();
            let leading = me.settings.attempts.run_state.borrow_and_update().leading;
            if me.was_leading && !leading {
                me.forget_idle();
            }
            me.was_leading = leading;

            me.roster_changed(ctx);
            me.watch_run_state_and_journal(ctx);
        }));
    }

    /// Ends all attempts at their next safe point. Those between `configure` and the restart run to their end.
    fn end_attempts(&self) {
        for running in self.running.values() {
            running.addr.do_send(StopAttempt);
        }
    }

    /// Takes over the roster, and records the attempts of an earlier scheduler as interrupted.
    fn take_over_roster(&mut self) {
        let store = Arc::clone(&self.tracker().store);
        self.roster().reprovisions = OpenReprovisions::new(move |host| store.time_since_reprovision(host));

        let lost = {
            let mut roster = self.settings.roster.lock();
            let lost = roster.recover(now());
            self.generation = roster.scheduler_generation();
            lost
        };
        if !lost.is_empty() {
            tracing::warn!(
                component = "fleet",
                hosts = lost.len(),
                "provisioning was interrupted by an internal error, and is being restarted"
            );
        }

        let clocks = self.clocks();
        for (attempt_id, identity) in lost {
            self.report_to_tracker(&identity, &AttemptOutcome::Interrupted);
            let server = self.roster().saved(&identity, clocks);
            let journal = &self.settings.attempts.journal;
            journal.change(|journal| journal.lose_attempt(identity, attempt_id, server, clocks.wall_ms));
        }
    }
}

impl Actor for Scheduler {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);
        self.threads = (1..).take(self.settings.threads).map(HostThread::start).collect();
        self.threads_started = self.threads.last().map_or(0, |thread| thread.number);
        self.take_over_roster();

        ctx.run_later(self.settings.host_ping_every, Self::ping_attempts);
        ctx.run_interval(self.settings.host_ping_every, Self::drop_vanished_while_paused);
        self.keep_recounting(ctx);

        // The servers that a standby has restored from its journal are only useful if it becomes the leader soon.
        ctx.run_later(STANDBY_MEMORY, |me, ctx| {
            if !me.was_leading {
                me.forget_idle();
                me.roster_changed(ctx);
            }
        });

        self.watch_run_state_and_journal(ctx);
        self.roster_changed(ctx);
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        self.end_attempts();

        // An attempt that has configured its server must still restart it, so its thread outlives the scheduler.
        let every = self.settings.host_ping_every;
        for thread in self.threads.drain(..) {
            let attempts = self.running.values().filter(|running| running.thread == thread.number);
            thread.stop_after(attempts.map(|running| running.addr.clone()).collect(), every);
        }
    }
}

/// Makes the actors of up to `most` attempts end abnormally. Returns their number.
#[cfg(feature = "testing")]
#[derive(Debug, actix::Message)]
#[rtype(result = "usize")]
pub struct ForceHosts {
    pub ending: quartermaster_common::supervise::Ending,
    pub most: usize,
}

#[cfg(feature = "testing")]
impl actix::Handler<ForceHosts> for Scheduler {
    type Result = usize;

    fn handle(&mut self, force: ForceHosts, _: &mut Self::Context) -> usize {
        let forced: Vec<_> = self.running.values().take(force.most).collect();
        for running in &forced {
            running.addr.do_send(quartermaster_common::supervise::Force(force.ending));
        }
        forced.len()
    }
}

quartermaster_common::supervised!(Scheduler);

/// The time on tokio's clock, which tests can pause.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
