//! The `Discoverer` actor, which finds servers in provisioning mode. It sends periodic discovery broadcasts, and
//! reads the lifecycle events that servers publish when they start.
//!
//! The actor only reports what it sees, through `SeenPort`. The `scheduler` module decides what to do. A report that
//! doesn't fit into the receiver's mailbox is dropped and counted, because the next discovery finds the server
//! again.
//!
//! `plan.rs` decides when to send a discovery, and `clock_check.rs` detects clock skew.

pub(crate) mod clock_check;
mod plan;
#[cfg(test)]
mod tests;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, SpawnHandle, WrapFuture};
use bytes::Bytes;
use quartermaster_common::supervise::{ExitNotice, SendRefused};
use quartermaster_common::text::chain;
use quartermaster_proto::choria::event;
use quartermaster_proto::choria::event::{Event, EventError, EventKind};
use quartermaster_proto::choria::identity::{Identity, IdentityError};
use quartermaster_providers::steps::Boxed;
use tokio::time::Instant;

use self::plan::{DiscoveryInput, DiscoveryPlan, Effect};
use crate::broker::LinkError;
use crate::broker::LinkHandle;
use crate::control::RunStateReceiver;
use crate::metrics::Recorder;
use crate::model::skew_table::ClockSkews;

/// The component name in events of ordinary servers.
const SERVER_COMPONENT: &str = "server";
/// Mailbox capacity for events and commands. Senders count rejected messages; the next discovery finds the
/// missed hosts.
const MAILBOX: usize = 16_384;

/// An observation about a server, for the `scheduler` module. The `Discoverer` reports the first three kinds, and the
/// modules `servers` and `claim` report the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeenHost {
    /// The host answered a discovery broadcast.
    Answered(Identity),
    /// The host started in provisioning mode. Contains a digest of the event's id and its timestamp, by which
    /// the scheduler recognizes a repeated or outdated event.
    Started(Identity, u64, i64),
    /// An event says that the host has started as an ordinary server.
    Serves(Identity),
    /// The host is confirmed to be in service.
    Confirmed(Identity),
    /// Another instance is provisioning the host, or will retry it.
    RetriedElsewhere(Identity),
    /// Another instance has stopped responding, so nobody reports the hosts that it would have retried.
    InstanceGone,
    /// Another instance has provisioned the host.
    Elsewhere(Identity),
    /// The host was sent a reprovision request.
    ReprovisionSent(Identity),
    /// The host was told to reprovision or to update itself, and has answered a ping in provisioning mode.
    Returned(Identity),
}

/// Receives observations about servers. The receiver is the scheduler, or in a cluster that shares the work, the actor
/// that decides which instance takes a server.
pub trait SeenPort: Send + Sync {
    /// Fails if the scheduler's mailbox is full.
    fn noticed(&self, seen: SeenHost) -> Result<(), SendRefused>;
}

/// Sends discovery broadcasts.
pub trait DiscoveryPort: Send + Sync {
    /// Sends one broadcast and calls `on_answer` for every host as soon as it answers. Returns the number of
    /// hosts.
    fn broadcast(&self, on_answer: Arc<dyn Fn(Identity) + Send + Sync>) -> Boxed<Result<usize, LinkError>>;
    /// Completes when a connection to the broker is established.
    fn connected(&self) -> Boxed<()>;
}

impl DiscoveryPort for LinkHandle {
    fn broadcast(&self, on_answer: Arc<dyn Fn(Identity) + Send + Sync>) -> Boxed<Result<usize, LinkError>> {
        let handle = self.clone();
        Box::pin(async move {
            let discovered = handle.discover(move |identity| {
                on_answer(identity);
                Ok(())
            });
            discovered.await.map(|discovered| discovered.found)
        })
    }

    fn connected(&self) -> Boxed<()> {
        let mut client = self.watch_client();
        Box::pin(async move {
            client.changed().await;
            // Returns `None` only if the link has ended for good, because the process is shutting down.
            client.session().await;
        })
    }
}

/// The settings of the discovery actor.
#[derive(Clone)]
pub struct DiscoverySettings {
    /// The time between two discoveries.
    pub interval: Duration,
    /// The component name in events of hosts in provisioning mode (`lifecycle_component`).
    pub component: String,
    pub link: Arc<dyn DiscoveryPort>,
    /// Receives the discovered hosts.
    pub seen: Arc<dyn SeenPort>,
    pub run_state: RunStateReceiver,
    /// Receives events for the log and the metrics.
    pub recorder: Recorder,
}

/// The actor that sends discovery broadcasts and reads lifecycle events.
pub struct Discoverer {
    settings: DiscoverySettings,
    plan: DiscoveryPlan,
    timer: Option<SpawnHandle>,
    /// The table of servers with clock skew, and the TTL of our pings in seconds. A server is listed if its clock is
    /// off by at least that TTL. `None` until `with_clock_check` enables the check.
    clock_check: Option<(Arc<ClockSkews>, u32)>,
    /// Tells the supervisor when this actor ends.
    _notice: ExitNotice,
}

impl Discoverer {
    pub fn new(settings: DiscoverySettings, notice: ExitNotice) -> Self {
        let plan = DiscoveryPlan::new(settings.interval, Instant::now().into_std());
        Self { settings, plan, timer: None, clock_check: None, _notice: notice }
    }

    /// Passes an input to the plan, and does what the plan decides.
    fn apply_input(&mut self, input: DiscoveryInput, ctx: &mut Context<Self>) {
        let is_paused = !self.settings.run_state.borrow().lists_servers();
        match self.plan.handle(input, is_paused, Instant::now().into_std()) {
            Effect::Start(cause) => self.start_discovery(cause, ctx),
            Effect::ReportPaused => self.settings.recorder.discovery_skipped(),
            Effect::Nothing => {}
        }

        self.set_timer(ctx);
    }

    fn set_timer(&mut self, ctx: &mut Context<Self>) {
        if let Some(old) = self.timer.take() {
            ctx.cancel_future(old);
        }

        let wait = self.plan.due().saturating_duration_since(Instant::now().into_std());
        self.timer = Some(ctx.run_later(wait, |me, ctx| me.apply_input(DiscoveryInput::Due, ctx)));
    }

    fn start_discovery(&self, cause: &'static str, ctx: &mut Context<Self>) {
        tracing::debug!(cause, "started a discovery");
        let began = Instant::now();

        let seen = Arc::clone(&self.settings.seen);
        let recorder = self.settings.recorder.clone();
        let on_answer = Arc::new(move |identity| {
            if seen.noticed(SeenHost::Answered(identity)).is_err() {
                recorder.sighting_dropped("discovery");
            }
        });

        let broadcast = self.settings.link.broadcast(on_answer).into_actor(self);
        ctx.spawn(broadcast.map(move |result, me, ctx| {
            let ok = result.is_ok();
            match result {
                Ok(found) => me.settings.recorder.discovery_ended(found, began.elapsed()),
                Err(error) => me.settings.recorder.discovery_failed(&chain(&error)),
            }
            me.apply_input(DiscoveryInput::Ended { ok }, ctx);
        }));
    }

    /// Starts a discovery whenever the run state changes and the instance may work, for example after a pause.
    fn watch_run_state(&self, ctx: &mut Context<Self>) {
        let mut run_state = self.settings.run_state.clone();
        let changed = async move { run_state.changed().await.is_ok() };
        ctx.spawn(changed.into_actor(self).map(|is_sender_alive, me, ctx| {
            if !is_sender_alive {
                return;
            }

            if me.settings.run_state.borrow_and_update().admits() {
                me.apply_input(DiscoveryInput::Requested("resumed"), ctx);
            }
            me.watch_run_state(ctx);
        }));
    }

    /// Starts a discovery after each new connection to the broker.
    fn watch_link(&self, ctx: &mut Context<Self>) {
        let connected = self.settings.link.connected().into_actor(self);
        ctx.spawn(connected.map(|(), me, ctx| {
            me.apply_input(DiscoveryInput::Requested("connected"), ctx);
            me.watch_link(ctx);
        }));
    }
}

impl Actor for Discoverer {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);
        self.watch_run_state(ctx);
        self.watch_link(ctx);
        self.apply_input(DiscoveryInput::Due, ctx);
    }
}

/// Requests a discovery, with the reason for the log.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct StartDiscovery(pub &'static str);

impl Handler<StartDiscovery> for Discoverer {
    type Result = ();

    fn handle(&mut self, StartDiscovery(cause): StartDiscovery, ctx: &mut Self::Context) {
        self.apply_input(DiscoveryInput::Requested(cause), ctx);
    }
}

/// A lifecycle event has arrived.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct EventArrived(pub Bytes);

impl Handler<EventArrived> for Discoverer {
    type Result = ();

    fn handle(&mut self, EventArrived(bytes): EventArrived, ctx: &mut Self::Context) {
        let (seen, event) = match read_event(&bytes, &self.settings.component) {
            Ok(Some(read)) => read,
            Ok(None) => return,
            Err(error) => return self.settings.recorder.event_rejected(&chain(&error)),
        };

        // Choria repeats one alive event with its first timestamp, so only a startup event shows the clock.
        if event.kind == EventKind::Startup
            && let SeenHost::Started(host, ..) | SeenHost::Serves(host) = &seen
        {
            self.check_clock(host, event.timestamp);
        }

        // The event may be forged, or others may have been lost, so the plan brings the next discovery
        // forward.
        if matches!(seen, SeenHost::Started(..)) {
            let is_due_sooner = self.plan.note_startup_event();
            if is_due_sooner {
                self.set_timer(ctx);
            }
        }

        if self.settings.seen.noticed(seen).is_err() {
            self.settings.recorder.sighting_dropped("events");
        }
    }
}

quartermaster_common::supervised!(Discoverer);

/// Why an event was rejected.
#[derive(Debug, thiserror::Error)]
enum EventRefused {
    /// It isn't a valid lifecycle event.
    #[error("could not read a lifecycle event")]
    Unreadable(#[from] EventError),
    /// The sender's name isn't a valid identity.
    #[error("a lifecycle event has an invalid identity")]
    Identity(#[from] IdentityError),
}

/// Reads a lifecycle event; `None` if it doesn't concern the scheduler. `component` is that of hosts in
/// provisioning mode.
fn read_event(bytes: &[u8], component: &str) -> Result<Option<(SeenHost, Event)>, EventRefused> {
    let event = event::decode(bytes)?;
    let is_in_provisioning_mode = event.component == component;

    let seen = match event.kind {
        EventKind::Startup if is_in_provisioning_mode => {
            let mut digest = DefaultHasher::new();
            event.id.hash(&mut digest);
            Some(SeenHost::Started(Identity::parse(&event.identity)?, digest.finish(), event.timestamp))
        }
        EventKind::Startup | EventKind::Alive
            if !is_in_provisioning_mode && event.component == SERVER_COMPONENT =>
        {
            Some(SeenHost::Serves(Identity::parse(&event.identity)?))
        }
        _ => None,
    };
    Ok(seen.map(|seen| (seen, event)))
}
