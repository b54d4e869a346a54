//! Runs providers, which are long-running child processes that speak JSON Lines. Each provider has one actor, a
//! [`ProviderRunner`], which queues its calls and keeps its processes alive. Steps and long-running helpers make
//! their calls through a [`ProviderHandle`], which stays valid when the actor is restarted.
//!
//! `process.rs` has the life cycle of one process and one call, `pool.rs` manages the queue and the processes of a
//! provider, and `call.rs` defines the methods. [`probe()`] gets the schema of an executable. The messages are
//! defined in [`quartermaster_kit::provider`].

mod call;
pub(crate) mod confine;
mod connection;
pub(crate) mod environment;
mod events;
pub(crate) mod inspect;
mod loaded;
mod pool;
pub(crate) mod probe;
mod process;
pub(crate) mod program;
pub(crate) mod reload;
pub(crate) mod restart;
mod session;
pub(crate) mod settings;
pub(crate) mod timeouts;

#[cfg(test)]
mod tests;

pub use self::confine::ProviderConfine;
pub use self::environment::ProviderEnv;
pub use self::inspect::{changed_code, declared_schema};
pub use self::probe::{probe, probe_by_describe};
pub use self::program::command;
pub use self::reload::{reload, reload_error};
pub use self::settings::{ProviderCompat, ProviderSettings};
pub(crate) use call::ProgressSink;
pub use call::{CallError, CallOutcome, JsonAction, ProviderCall, ProviderReply, ProviderRequest};
pub use confine::MemorySize;
pub use environment::{Inherit, check_variables};
pub use events::{CallEnded, Load, LogLine, ProviderEvent, ProviderSink, TraceLine, TraceSink};
pub(crate) use events::{ProcessId, ProviderSnapshot};
pub use probe::Probed;
pub use program::{ProgramDigest, digest, has_schema_digest, schema_digest};
pub use session::absolute_path;
pub(crate) use session::absolute_paths;
pub use settings::{
    AllowedPrograms, HELPER_PROVIDER, HELPER_WINDOW, PinMode, PingMode, ProviderSource, SchemaProbe,
    StartMode, StrayStdout,
};

use std::fmt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::fut::wrap_future;
use actix::{Actor, AsyncContext as _, Context, Handler, Message};
use futures::future::LocalBoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::child::Orphans;
use quartermaster_common::supervise::{ChildSpec, ExitNotice, RestartPolicy, Slot};
use quartermaster_kit::provider::{Executed, HostCode, Members, Schema};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use self::loaded::LoadedCode;
use self::pool::{Pool, QueuedCall};
use self::session::Masks;

/// A handle to a provider. Cheap to clone; stays valid when the runner is restarted.
#[derive(Debug, Clone)]
pub struct ProviderHandle {
    /// Holds the address of the current runner, which changes when its supervisor restarts it.
    slot: Slot<ProviderRunner>,
    parts: Arc<ProviderParts>,
}

/// Tells the runner when the caller stops waiting.
struct CancelOnDrop<'a> {
    runner: &'a actix::Addr<ProviderRunner>,
    cancel: CancellationToken,
    is_finished: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.cancel.cancel();
            self.runner.do_send(RunnerCommand::CallCancelled);
        }
    }
}

impl ProviderHandle {
    /// Creates a handle. `position` is the runner's name in the supervision tree. The owner has to supervise
    /// [`ProviderHandle::child`].
    pub fn new(position: &'static str, parts: ProviderParts) -> Self {
        // The number limits the requests that are made through the slot, which only tests do.
        Self { slot: Slot::new(position, 16), parts: Arc::new(parts) }
    }

    /// Starts a provider without a supervisor on the current arbiter.
    pub fn start_alone(parts: ProviderParts) -> Self {
        let handle = Self::new("provider", parts);
        handle.slot.set(handle.runner().start());
        handle
    }

    pub const fn slot(&self) -> &Slot<ProviderRunner> {
        &self.slot
    }

    /// Creates a runner without a supervisor. It has to be put into the slot.
    pub fn runner(&self) -> ProviderRunner {
        ProviderRunner::new(Arc::clone(&self.parts), None)
    }

    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<ProviderRunner> {
        let parts = Arc::clone(&self.parts);
        ChildSpec::new(self.slot.clone(), policy, move |notice| {
            ProviderRunner::new(Arc::clone(&parts), Some(notice))
        })
    }

    pub fn name(&self) -> &str {
        &self.parts.settings.name
    }

    pub(crate) fn is_builtin(&self) -> bool {
        self.parts.settings.is_builtin()
    }

    pub(crate) fn starts_programs(&self) -> bool {
        matches!(self.parts.settings.source, ProviderSource::Builtin(builtin) if builtin.starts_programs())
    }

    /// The id that its processes get in `X_PROVIDER_RUN`.
    pub fn run_id(&self) -> &str {
        &self.parts.settings.run
    }

    /// The directory for relative paths in steps.
    pub fn folder(&self) -> &Path {
        &self.parts.settings.folder
    }

    /// Starts a process, completes the handshake and returns the schema.
    pub async fn start(&self) -> Result<Arc<Schema>, CallError> {
        let runner = self.slot.addr().ok_or_else(|| self.not_running())?;

        let (sender, receiver) = oneshot::channel();
        runner.do_send(RunnerCommand::Start(sender));
        let schema = self.slot.answer_of(&runner, receiver).await;
        schema.unwrap_or_else(|| Err(self.runner_failed(CallOutcome::NotSent)))
    }

    /// Makes a call and waits for its result. Dropping the future cancels the call.
    pub async fn call(
        &self,
        call: ProviderCall,
        progress: Option<ProgressSink>,
    ) -> Result<ProviderReply, CallError> {
        self.call_until(call, progress, std::future::pending()).await
    }

    /// Makes a call and waits for its result. If `cancelled` completes first, cancels the call and still
    /// waits for its result, since only that says what was done. This wait is limited by the `cancel` timeout
    /// if the provider supports cancelling, otherwise by `abandon`.
    pub(crate) async fn call_until(
        &self,
        call: ProviderCall,
        progress: Option<ProgressSink>,
        cancelled: impl Future<Output = ()>,
    ) -> Result<ProviderReply, CallError> {
        let runner = self.slot.addr().ok_or_else(|| self.not_running())?;

        let cancel = CancellationToken::new();
        let (answer, answered) = oneshot::channel();
        runner.do_send(RunnerCommand::Call(QueuedCall::new(call, progress, answer, cancel.clone())));

        let mut guard = CancelOnDrop { runner: &runner, cancel: cancel.clone(), is_finished: false };
        let mut answered = std::pin::pin!(self.slot.answer_of(&runner, answered));
        let result = tokio::select! {
            result = &mut answered => result,
            () = cancelled => {
                cancel.cancel();
                runner.do_send(RunnerCommand::CallCancelled);
                answered.await
            }
        };

        guard.is_finished = true;
        // Without a result the runner has died, perhaps after it sent the call.
        result.unwrap_or_else(|| Err(self.runner_failed(CallOutcome::Unknown)))
    }

    pub async fn execute(&self, action: &str, attrs: Members) -> Result<Executed, CallError> {
        let answer = self.call(ProviderCall::execute(action, attrs), None).await?;
        answer.executed().ok_or_else(|| self.runner_failed(CallOutcome::Unknown))
    }

    /// Ends all processes for good. Rejects queued calls at once; open calls have `drain` to finish.
    pub async fn close(&self, drain: Duration) {
        let Some(runner) = self.slot.addr() else { return };
        let (done, closed) = oneshot::channel();
        runner.do_send(RunnerCommand::Close { drain, done });
        // If the runner is gone, its processes are gone too.
        let _ = closed.await;
    }

    /// The current state of the runner. Doesn't ask the actor and never waits for it.
    pub fn snapshot(&self) -> ProviderSnapshot {
        self.parts.snapshot().clone()
    }

    fn not_running(&self) -> CallError {
        let message = format!(
            "provider `{}` is temporarily unavailable, because the internal component that \
            runs it is down",
            self.name()
        );
        CallError::host(CallOutcome::NotSent, HostCode::Closed, message)
    }

    fn runner_failed(&self, outcome: CallOutcome) -> CallError {
        let message = format!(
            "provider `{}`: the internal component that runs the provider failed during the \
            call",
            self.name()
        );
        CallError::host(outcome, HostCode::Exited, message)
    }
}

/// What survives a restart of the runner.
pub struct ProviderParts {
    settings: Arc<settings::ProviderSettings>,
    /// Cleans up the processes that the provider leaves behind.
    orphans: Orphans,
    /// The secrets to hide in logs, errors and traces.
    masks: Masks,
    event_sink: ProviderSink,
    trace: Option<TraceSink>,
    created: Instant,
    snapshot: Mutex<ProviderSnapshot>,
    /// A copy of the current runner's schema.
    schema: Mutex<Option<Arc<Schema>>>,
    code: LoadedCode,
    /// Why the latest reload has kept the old processes.
    reload_error: Mutex<Option<String>>,
}

impl fmt::Debug for ProviderParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProviderParts").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl settings::ProviderSettings {
    pub fn into_parts(self, event_sink: ProviderSink, orphans: Orphans) -> ProviderParts {
        ProviderParts {
            code: LoadedCode::new(&self.code),
            masks: Masks::of(&self.mask),
            settings: Arc::new(self),
            orphans,
            event_sink,
            trace: None,
            created: Instant::now(),
            snapshot: Mutex::default(),
            schema: Mutex::default(),
            reload_error: Mutex::default(),
        }
    }
}

impl ProviderParts {
    /// Adds a sink that receives every frame, that is, each line to or from a process.
    #[must_use]
    pub fn traced(mut self, trace: TraceSink) -> Self {
        self.trace = Some(trace);
        self
    }

    fn snapshot(&self) -> MutexGuard<'_, ProviderSnapshot> {
        self.snapshot.lock()
    }

    fn report(&self, event: ProviderEvent) {
        (self.event_sink)(event);
    }

    fn trace(&self, process: ProcessId, is_outgoing: bool, frame: &[u8]) {
        if let Some(trace) = &self.trace {
            let frame = self.masks.text(String::from_utf8_lossy(frame).trim_end());
            trace(TraceLine { at: self.created.elapsed(), process, ours: is_outgoing, frame });
        }
    }
}

/// The runner of one provider. Dropping it kills its processes, and waiting callers get an error.
pub struct ProviderRunner {
    pool: Rc<Pool>,
    parts: Arc<ProviderParts>,
    tasks: Option<mpsc::UnboundedReceiver<LocalBoxFuture<'static, ()>>>,
    _notice: Option<ExitNotice>,
}

impl ProviderRunner {
    /// Creates a runner. `notice` tells its owner when it ends.
    fn new(parts: Arc<ProviderParts>, notice: Option<ExitNotice>) -> Self {
        let (sender, tasks) = mpsc::unbounded_channel();
        let pool = Rc::new(Pool::new(Arc::clone(&parts), sender));
        Self { pool, parts, tasks: Some(tasks), _notice: notice }
    }
}

impl Actor for ProviderRunner {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        if let Some(tasks) = self.tasks.take() {
            // The futures belong to the actor: they are dropped with it, and a panic in one of them ends it.
            ctx.spawn(wrap_future(run_all(tasks)));
        }

        // Starts processes if they don't wait for the first call.
        self.pool.update();
    }
}

async fn run_all(mut tasks: mpsc::UnboundedReceiver<LocalBoxFuture<'static, ()>>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(task) = tasks.recv() => running.push(task),
            Some(()) = running.next() => {}
            else => return,
        }
    }
}

quartermaster_common::supervised!(ProviderRunner);

/// What a handle asks of the runner. `do_send` ignores the mailbox capacity; the queue of the pool limits the
/// calls.
#[derive(Message)]
#[rtype(result = "()")]
enum RunnerCommand {
    Call(QueuedCall),
    /// A caller has cancelled its call or doesn't wait for it any more.
    CallCancelled,
    /// Make sure that a process is ready, and return its schema.
    Start(oneshot::Sender<Result<Arc<Schema>, CallError>>),
    /// Replace all processes.
    Reload,
    /// End all processes. Open calls have `drain` to finish.
    Close {
        drain: Duration,
        done: oneshot::Sender<()>,
    },
}

impl Handler<RunnerCommand> for ProviderRunner {
    type Result = ();

    fn handle(&mut self, command: RunnerCommand, _: &mut Self::Context) {
        match command {
            RunnerCommand::Call(call) => self.pool.enqueue(call),
            RunnerCommand::CallCancelled => self.pool.remove_cancelled(),
            RunnerCommand::Start(answer) => self.pool.start(answer),
            RunnerCommand::Reload => self.pool.reload(),
            RunnerCommand::Close { drain, done } => self.pool.close(drain, done),
        }
    }
}

impl Drop for ProviderRunner {
    fn drop(&mut self) {
        let mut snapshot = self.parts.snapshot();
        (snapshot.ready, snapshot.queued, snapshot.open) = (0, 0, 0);
        drop(snapshot);
        *self.parts.schema.lock() = None;
        self.parts.report(ProviderEvent::Load(Load::default()));
    }
}
