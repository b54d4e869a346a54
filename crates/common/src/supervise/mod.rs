//! Supervision of actors: ownership, restarts and monitoring.
//!
//! Every actor has one owner, which holds its factory and its [`RestartPolicy`] ([`ChildSpec`]). Everybody else holds
//! a [`Slot`], which stays valid when the actor is restarted. Each child has a field of type [`ExitNotice`] that
//! reports its end, even after a panic. A child that no longer answers a [`Ping`] is replaced. The [`Supervisor`]
//! owns the top-level actors of the process, and a [`Watchdog`] thread monitors the supervisor.
//!
//! Background work that answers no messages is a [`task()`]: an async function with a name and a restart
//! policy.
//!
//! Each run of a child has a `generation`. Only the first report of the end of the latest one counts, because a run
//! that was abandoned still sends its exit notice later.

mod child;
#[cfg(feature = "testing")]
mod endings;
mod handle;
mod messages;
mod slot;
mod watchdog;

pub(crate) use child::PingOutcome;
pub use child::{ChildSpec, RestartPolicy, SupervisedChild, Task, TaskResult, task};
#[cfg(feature = "testing")]
pub use endings::{Ending, Force, force, release_blocked_threads};
pub use handle::{ActorEnding, ChildSnapshot, ChildState, SupervisionSnapshot, SupervisorHandle};
pub use messages::{ChildExited, ChildId, ExitCause, ExitNotice, Liveness, Ping, Stop};
pub use slot::{AskError, SendRefused, Slot};
pub use watchdog::{Heartbeat, Watchdog};

use std::sync::Arc;
use std::time::Duration;

use actix::fut::wrap_future;
use actix::{
    Actor, ActorContext, ActorFutureExt, ActorStreamExt, AsyncContext, Context, Handler, Message,
    ResponseActFuture, WrapFuture, WrapStream,
};
use quartermaster_kit::time::rounded;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep};

use crate::threads::ActorThread;

/// A run of at least this length resets the backoff.
const STABLE_RUN: Duration = Duration::from_mins(1);

/// Called once for each ended child, on the supervisor's thread; must not block.
pub type Observer = Arc<dyn Fn(&ActorEnding) + Send + Sync>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupervisorSettings {
    /// Interval between pings of a child, and between heartbeats of the supervisor.
    pub ping_every: Duration,
    /// A child that doesn't answer a ping for this long counts as stuck.
    pub stuck_after: Duration,
    /// Maximum number of children restarting at the same time.
    pub restarts_at_once: usize,
}

impl Default for SupervisorSettings {
    fn default() -> Self {
        Self { ping_every: Duration::from_secs(2), stuck_after: Duration::from_secs(20), restarts_at_once: 4 }
    }
}

/// Supervises children: restarts them according to their policies and replaces stuck ones. Runs on its own
/// thread, so that no child can block it.
pub struct Supervisor {
    settings: SupervisorSettings,
    children: Vec<MonitoredChild>,
    /// Limits how many children restart at the same time, for example after a fault that ended many of them.
    restarts: Arc<Semaphore>,
    observer: Observer,
    publish: watch::Sender<SupervisionSnapshot>,
    heartbeat: Heartbeat,
    stopping: bool,
}

/// A child, and what the supervisor knows of it.
struct MonitoredChild {
    spec: Box<dyn SupervisedChild>,
    status: ChildSnapshot,
    /// Start of the latest instance.
    started: Instant,
    /// A stable run resets this count.
    endings_in_a_row: u32,
    awaits_ping: bool,
    /// The last ping found the mailbox closed.
    was_closed: bool,
    /// Held from a restart to the first answered ping.
    permit: Option<OwnedSemaphorePermit>,
}

impl MonitoredChild {
    fn new(spec: Box<dyn SupervisedChild>) -> Self {
        let status = ChildSnapshot {
            child: ChildId { name: spec.name(), generation: 0 },
            state: ChildState::OwnerDown,
            // One count for each `ExitCause`.
            endings: [0; 4],
            last_decision: String::new(),
        };
        let started = Instant::now();
        Self {
            spec,
            status,
            started,
            endings_in_a_row: 0,
            awaits_ping: false,
            was_closed: false,
            permit: None,
        }
    }

    const fn is_running(&self) -> bool {
        matches!(self.status.state, ChildState::Starting | ChildState::Running)
    }

    /// Cuts the instance off from messages and tells its thread to stop, without waiting: it may be blocked.
    fn abandon(&mut self, state: ChildState) {
        self.spec.abandon();
        self.status.state = state;
    }

    fn ping(&mut self, limit: Duration, ctx: &mut Context<Supervisor>) {
        if !self.awaits_ping
            && let Some(ping) = self.spec.ping(limit)
        {
            self.awaits_ping = true;
            let id = self.status.child;
            ctx.spawn(
                wrap_future(ping)
                    .map(move |outcome, me: &mut Supervisor, ctx| me.handle_ping_outcome(id, outcome, ctx)),
            );
        }
    }

    /// Records the end of the running instance. Returns the delay of the next start.
    fn record_end(&mut self, cause: ExitCause, detail: Option<String>) -> Duration {
        self.endings_in_a_row =
            if self.started.elapsed() >= STABLE_RUN { 1 } else { self.endings_in_a_row.saturating_add(1) };
        if let Some(count) = self.status.endings.get_mut(cause.index()) {
            *count = count.saturating_add(1);
        }

        let delay = self.spec.policy().delay(self.endings_in_a_row, rand::random());
        self.abandon(ChildState::Waiting { delay });
        self.permit = None;

        let detail = detail.map_or_default(|detail| format!(" ({detail})"));
        self.status.last_decision = if delay.is_zero() {
            format!("{cause} after a stable run: restarting immediately{detail}")
        } else {
            format!(
                "{cause}, {} in a row: restarting in {} ms{detail}",
                self.endings_in_a_row,
                delay.as_millis()
            )
        };
        delay
    }
}

impl Supervisor {
    /// Starts a supervisor on a new thread of the current actix system. It starts the children in the given order.
    pub fn launch(
        settings: SupervisorSettings,
        children: Vec<Box<dyn SupervisedChild>>,
        observer: Observer,
    ) -> SupervisorHandle {
        let (publish, mut snapshot) = watch::channel(SupervisionSnapshot::default());
        let heartbeat = Heartbeat::new();
        let supervisor = Self {
            settings,
            children: children.into_iter().map(MonitoredChild::new).collect(),
            restarts: Arc::new(Semaphore::new(settings.restarts_at_once)),
            observer,
            publish,
            heartbeat: heartbeat.clone(),
            stopping: false,
        };

        supervisor.publish();
        snapshot.mark_unchanged();

        let addr = ActorThread::start().start_actor(move || supervisor);
        SupervisorHandle { addr, snapshot, heartbeat }
    }

    fn publish(&self) {
        let children: Vec<_> = self.children.iter().map(|child| child.status.clone()).collect();
        self.publish.send_if_modified(|now| std::mem::replace(&mut now.children, children) != now.children);
    }

    fn child(&mut self, name: &str) -> Option<&mut MonitoredChild> {
        self.children.iter_mut().find(|child| child.spec.name() == name)
    }

    /// The child whose latest instance this is.
    fn instance(&mut self, id: ChildId) -> Option<&mut MonitoredChild> {
        self.children.iter_mut().find(|child| child.status.child == id)
    }

    /// The children directly below `owner`, or those at the top.
    fn names_below(&self, owner: Option<&str>) -> Vec<&'static str> {
        let below = self.children.iter().filter(|child| child.spec.runs_below() == owner);
        below.map(|child| child.spec.name()).collect()
    }

    /// Starts a child unless it is running, then the children below it.
    fn start_child(&mut self, name: &str, permit: Option<OwnedSemaphorePermit>, ctx: &mut Context<Self>) {
        let limit = self.settings.stuck_after;
        let Some(child) = self.child(name).filter(|child| !child.is_running()) else { return };

        child.status.child.generation += 1;
        child.status.state = ChildState::Starting;
        child.started = Instant::now();
        (child.awaits_ping, child.was_closed, child.permit) = (false, false, permit);

        child.spec.start(ExitNotice::new(child.status.child, ctx.address().recipient()));
        child.ping(limit, ctx);

        for below in self.names_below(Some(name)) {
            self.start_child(below, None, ctx);
        }
    }

    /// Ends all children below this one.
    fn cancel_below(&mut self, name: &str) {
        for below in self.names_below(Some(name)) {
            self.cancel_below(below);
            if let Some(child) = self.child(below) {
                child.abandon(ChildState::OwnerDown);
            }
        }
    }

    fn handle_ping_outcome(&mut self, id: ChildId, outcome: PingOutcome, ctx: &mut Context<Self>) {
        let limit = self.settings.stuck_after;
        let Some(child) = self.instance(id) else { return };

        child.awaits_ping = false;
        let was_closed = std::mem::replace(&mut child.was_closed, outcome == PingOutcome::Gone);

        let (cause, detail) = match outcome {
            PingOutcome::Alive => {
                if child.is_running() {
                    child.status.state = ChildState::Running;
                }
                child.permit = None;
                return self.publish();
            }
            // The exit notice usually arrives soon and contains the cause. Decide without it only if the next
            // ping fails too.
            PingOutcome::Gone if !was_closed => return,
            PingOutcome::Gone => {
                (ExitCause::Stopped, "the component's message queue was closed unexpectedly".to_owned())
            }
            PingOutcome::Silent => (ExitCause::Stuck, format!("no response within {}", rounded(limit))),
            PingOutcome::Stalled(why) => (ExitCause::Stuck, why),
        };

        self.handle_exit(id, cause, Some(detail), ctx);
    }

    fn handle_exit(
        &mut self,
        id: ChildId,
        cause: ExitCause,
        detail: Option<String>,
        ctx: &mut Context<Self>,
    ) {
        let stopping = self.stopping;
        let Some(child) = self.instance(id) else { return };

        if stopping {
            child.abandon(ChildState::Retired);
        } else if child.is_running() {
            // Only the first report counts. An instance that was given up still sends its exit notice later.
            let delay = child.record_end(cause, detail);
            let ending = ActorEnding { child: id, cause, decision: child.status.last_decision.clone() };
            self.cancel_below(id.name);
            (self.observer)(&ending);
            self.restart_later(id, delay, ctx);
        }

        self.publish();
    }

    fn restart_later(&self, id: ChildId, delay: Duration, ctx: &mut Context<Self>) {
        let restarts = Arc::clone(&self.restarts);
        let ready = async move {
            sleep(delay).await;
            restarts.acquire_owned().await.ok()
        };

        ctx.spawn(ready.into_actor(self).map(move |permit, me, ctx| {
            // During the delay, the child above this one may have ended, or have started it again.
            let state = me.instance(id).map(|child| child.status.state);
            if matches!(state, Some(ChildState::Waiting { .. })) && !me.stopping {
                me.start_child(id.name, permit, ctx);
                me.publish();
            }
        }));
    }

    /// Asks a child to stop and waits for its exit notice. Returns its name if it was abandoned after the
    /// timeout.
    fn stop_child(
        &mut self,
        name: &'static str,
        limit: Duration,
    ) -> ResponseActFuture<Self, Option<&'static str>> {
        match self.child(name) {
            Some(child) if child.is_running() => child.spec.ask_to_stop(),
            _ => self.retire(name),
        }

        let mut changes = self.publish.subscribe();
        let is_late = async move {
            let retired = changes
                .wait_for(|now| now.child(name).is_none_or(|child| child.state == ChildState::Retired));
            tokio::time::timeout(limit, retired).await.is_err()
        };

        Box::pin(is_late.into_actor(self).map(move |is_late, me, _| {
            me.retire(name);
            is_late.then_some(name)
        }))
    }

    fn retire(&mut self, name: &str) {
        if let Some(child) = self.child(name) {
            child.abandon(ChildState::Retired);
        }
        self.publish();
    }
}

impl Actor for Supervisor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.heartbeat.beat();
        for name in self.names_below(None) {
            self.start_child(name, None, ctx);
        }
        self.publish();

        ctx.run_interval(self.settings.ping_every, |me, ctx| {
            me.heartbeat.beat();
            for child in &mut me.children {
                child.ping(me.settings.stuck_after, ctx);
            }
        });
    }
}

impl Handler<ChildExited> for Supervisor {
    type Result = ();

    fn handle(&mut self, exited: ChildExited, ctx: &mut Self::Context) {
        self.handle_exit(exited.child, exited.cause, exited.detail, ctx);
    }
}

/// Asks the supervisor to stop all children, the last started first.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "Vec<&'static str>")]
struct StopAll {
    /// After this time, the child is abandoned.
    timeout_per_child: Duration,
}

impl Handler<StopAll> for Supervisor {
    type Result = ResponseActFuture<Self, Vec<&'static str>>;

    fn handle(&mut self, StopAll { timeout_per_child }: StopAll, _: &mut Self::Context) -> Self::Result {
        self.stopping = true;
        let names: Vec<_> = self.children.iter().rev().map(|child| child.spec.name()).collect();

        let stops = futures::stream::iter(names)
            .into_actor(self)
            .then(move |name, me, _| me.stop_child(name, timeout_per_child));
        Box::pin(stops.collect::<Vec<_>>().map(|abandoned, _, ctx| {
            ctx.stop();
            abandoned.into_iter().flatten().collect()
        }))
    }
}

crate::forced_endings!(Supervisor);
