//! How a child is started and when it is restarted.
//!
//! A child has at most one current instance, which others reach through its slot. Each start abandons the
//! previous one first. A thread can't be killed, so to *abandon* an instance means to take it out of the slot
//! and not wait for it. Every instance holds an `ExitNotice`, which tells the supervisor when it is dropped.

use std::sync::Arc;
use std::time::Duration;

use actix::fut::wrap_future;
use actix::{Actor, ActorContext as _, ActorFutureExt as _, Addr, AsyncContext as _, Context, Handler};
use futures::FutureExt as _;
use futures::future::{BoxFuture, LocalBoxFuture};

use super::{ExitNotice, Liveness, Ping, Slot, Stop};
use crate::backoff::Backoff;
use crate::threads::ActorThread;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PingOutcome {
    /// It answered and makes progress.
    Alive,
    /// It answered, but its own work makes no progress.
    Stalled(String),
    /// No answer within the timeout.
    Silent,
    /// The mailbox is closed. Normally the exit notice has arrived before.
    Gone,
}

/// The interface of a child of any actor type for its owner.
pub trait SupervisedChild: Send {
    fn name(&self) -> &'static str;
    /// The name of the child below which this one runs, if any. It ends when that one ends.
    fn runs_below(&self) -> Option<&'static str>;
    fn policy(&self) -> RestartPolicy;
    /// Starts a new instance. Abandons the old one, if any.
    fn start(&mut self, notice: ExitNotice);
    /// Pings the child. Returns `None` if it isn't running.
    fn ping(&self, limit: Duration) -> Option<BoxFuture<'static, PingOutcome>>;
    /// Asks the child to stop. The exit notice follows.
    fn ask_to_stop(&self);
    fn abandon(&mut self);
}

type Factory<A> = Arc<dyn Fn(ExitNotice) -> A + Send + Sync>;

/// A child: its factory, policy, slot and current instance. Each instance runs on its own thread.
pub struct ChildSpec<A: Actor<Context = Context<A>>> {
    slot: Slot<A>,
    policy: RestartPolicy,
    factory: Factory<A>,
    runs_below: Option<&'static str>,
    instance: Option<(Addr<A>, ActorThread)>,
}

impl<A: Actor<Context = Context<A>>> ChildSpec<A> {
    /// Creates a child without starting it. The factory runs on the child's thread for each new instance. It
    /// has to keep the notice in the actor.
    pub fn new(
        slot: Slot<A>,
        policy: RestartPolicy,
        factory: impl Fn(ExitNotice) -> A + Send + Sync + 'static,
    ) -> Self {
        Self { slot, policy, factory: Arc::new(factory), runs_below: None, instance: None }
    }

    /// Makes the child depend on the one with this name: it starts after it and ends with it.
    #[must_use]
    pub const fn below(mut self, owner: &'static str) -> Self {
        self.runs_below = Some(owner);
        self
    }

    /// Where others find the running actor.
    pub const fn slot(&self) -> &Slot<A> {
        &self.slot
    }

    fn end_instance(&mut self) {
        self.slot.clear();
        if let Some((_, thread)) = self.instance.take() {
            // A blocked thread ends when it wakes up. Until then it gets no messages.
            thread.stop();
        }
    }
}

impl<A: Actor<Context = Context<A>>> Drop for ChildSpec<A> {
    fn drop(&mut self) {
        self.end_instance();
    }
}

impl<A> SupervisedChild for ChildSpec<A>
where
    A: Actor<Context = Context<A>> + Handler<Ping> + Handler<Stop>,
{
    fn name(&self) -> &'static str {
        self.slot.name()
    }

    fn runs_below(&self) -> Option<&'static str> {
        self.runs_below
    }

    fn policy(&self) -> RestartPolicy {
        self.policy
    }

    fn start(&mut self, notice: ExitNotice) {
        self.end_instance();

        let (thread, factory) = (ActorThread::start(), Arc::clone(&self.factory));
        // If the factory panics, the notice is dropped and reports the end.
        let addr = thread.start_actor(move || factory(notice));

        self.slot.set(addr.clone());
        self.instance = Some((addr, thread));
    }

    fn ping(&self, limit: Duration) -> Option<BoxFuture<'static, PingOutcome>> {
        let addr = self.instance.as_ref().map(|(addr, _)| addr.clone())?;
        let ping = async move {
            match tokio::time::timeout(limit, addr.send(Ping)).await {
                Ok(Ok(Liveness::Alive)) => PingOutcome::Alive,
                Ok(Ok(Liveness::Stalled(why))) => PingOutcome::Stalled(why),
                Ok(Err(actix::MailboxError::Closed)) => PingOutcome::Gone,
                Ok(Err(actix::MailboxError::Timeout)) | Err(_) => PingOutcome::Silent,
            }
        };
        Some(ping.boxed())
    }

    fn ask_to_stop(&self) {
        if let Some((addr, _)) = &self.instance {
            addr.do_send(Stop);
        }
    }

    fn abandon(&mut self) {
        self.end_instance();
    }
}

/// Restarts without a limit. The delay doubles with each ending that isn't preceded by a *stable run*, one of
/// at least a minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartPolicy {
    /// The first delay.
    pub first: Duration,
    pub cap: Duration,
    /// After a stable run, restart without a delay. Only further restarts are delayed.
    pub at_once: bool,
}

impl RestartPolicy {
    /// Restarts after 250 ms, doubling up to 30 s.
    pub const fn standard() -> Self {
        Self { first: Duration::from_millis(250), cap: Duration::from_secs(30), at_once: false }
    }

    /// Restarts without a delay after a stable run.
    #[must_use]
    pub const fn at_once(mut self) -> Self {
        self.at_once = true;
        self
    }

    /// The delay of the next start, after this many endings without a stable run between them. `random` is
    /// uniform in `[0, 1)`; it shortens the delay by up to 50 %, so that children that ended together don't
    /// all restart at the same time.
    pub(super) fn delay(&self, endings: u32, random: f64) -> Duration {
        let delayed = if self.at_once { endings.saturating_sub(1) } else { endings };
        let Some(doublings) = delayed.checked_sub(1) else { return Duration::ZERO };
        let full = Backoff { first: self.first, cap: self.cap }.delay(doublings);
        full.mul_f64(0.5f64.mul_add(-random, 1.0))
    }
}

/// A task only receives pings and stops.
const MAILBOX: usize = 4;

/// Each task has an error type of its own. The supervisor reports the error's text, without its sources.
pub type TaskResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Creates a child that runs an async function. `run` is called for each start.
///
/// The task fails if its future returns an error or panics, and is replaced if its thread is blocked. The
/// future is dropped when the task is stopped.
pub fn task<F>(
    name: &'static str,
    policy: RestartPolicy,
    run: impl Fn() -> F + Send + Sync + 'static,
) -> ChildSpec<Task>
where
    F: Future<Output = TaskResult> + 'static,
{
    ChildSpec::new(Slot::new(name, 1), policy, move |notice| Task { work: Some(Box::pin(run())), notice })
}

/// The actor that runs a [`task`].
pub struct Task {
    /// `None` once it was started.
    work: Option<LocalBoxFuture<'static, TaskResult>>,
    notice: ExitNotice,
}

impl Actor for Task {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);
        let Some(work) = self.work.take() else { return };
        ctx.spawn(wrap_future::<_, Self>(work).map(|result, task, ctx| {
            if let Err(error) = result {
                task.notice.fail(error.to_string());
            }
            ctx.stop();
        }));
    }
}

crate::supervised!(Task);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_a_limit_and_are_shortened_at_random() {
        let policy = RestartPolicy::standard();
        let delays = [1, 2, 3, 7, 8, 200].map(|endings| policy.delay(endings, 0.0).as_millis());
        assert_eq!(delays, [250, 500, 1_000, 16_000, 30_000, 30_000]);
        assert_eq!(policy.delay(1, 0.5).as_micros(), 187_500);

        let delays = [1, 2, 3].map(|endings| policy.at_once().delay(endings, 0.0).as_millis());
        assert_eq!(delays, [0, 250, 500]);
    }
}
