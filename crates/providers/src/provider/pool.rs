//! The calls and processes of one provider: gives queued calls to processes, and starts, restarts and
//! replaces processes.
//!
//! Calls leave the queue in the order of their arrival. A call only returns to it, at its old place, if the
//! process surely didn't receive it. `Pool::update` works out from the present state which calls to hand out
//! and which processes to start, so it must run after each change.
//!
//! All processes must declare the same schema, so only one starts until that is known. A process that is
//! stuck on a call is *retired*: it gets no new calls and no longer counts against `size`, so its replacement
//! may start while its other calls finish. A reload (`reload.rs`) does the same to all busy processes.
//! An eager provider keeps all its processes running; a lazy one starts them as calls wait.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{LocalBoxFuture, select};
use quartermaster_common::text::counted;
use quartermaster_kit::provider::{HostCode, Schema};
use quartermaster_kit::time::rounded;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::call::{CallError, CallOutcome, ProgressSink, ProviderCall, ProviderReply};
use super::connection::{Connection, Phase};
use super::events::{CallEnded, Load, ProcessId, ProviderEvent};
use super::process::ProcessEnding;
use super::{ProviderParts, process, reload};
use crate::provider::StartMode;
use crate::provider::restart::Crashes;

/// A call whose caller waits for the answer.
pub(super) struct QueuedCall {
    pub call: Arc<ProviderCall>,
    pub progress: Option<ProgressSink>,
    /// The receiver is dropped if the caller stops waiting, which cancels the call.
    pub answer: oneshot::Sender<Result<ProviderReply, CallError>>,
    /// Cancelled if the caller cancels the call but still waits for its result.
    pub cancel: CancellationToken,
    pub queued_at: Instant,
    /// When the request was written.
    pub sent: Option<Instant>,
    /// Its place in the queue. A call that was not sent gets it back.
    number: u64,
}

pub(super) struct Pool {
    parts: Arc<ProviderParts>,
    state: RefCell<PoolState>,
    /// Runs futures in the context of the runner's actor.
    tasks: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
    /// Set once the provider is being shut down, to the deadline for open calls.
    closing: watch::Sender<Option<Instant>>,
}

#[derive(Default)]
struct PoolState {
    /// The schema of the first process. All later processes have to declare the same.
    schema: Option<Arc<Schema>>,
    queue: VecDeque<QueuedCall>,
    last_call_number: u64,
    /// Processes that were not dropped yet. One that has crashed stays here until its replacement may start.
    processes: Vec<Rc<Connection>>,
    /// How many processes may run, apart from retired ones.
    size: usize,
    last_process_number: ProcessId,
    crashes: Crashes,
    /// Until when the provider is disabled, and why.
    disabled: Option<(Instant, CallError)>,
    /// Callers that wait until a process is ready.
    start_waiters: Vec<oneshot::Sender<Result<Arc<Schema>, CallError>>>,
    /// Callers that wait until all processes have ended.
    close_waiters: Vec<oneshot::Sender<()>>,
    /// The number of reloads whose program is being checked. Calls wait meanwhile.
    pending_reloads: usize,
    load: Load,
}

impl QueuedCall {
    pub(super) fn new(
        call: ProviderCall,
        progress: Option<ProgressSink>,
        answer: oneshot::Sender<Result<ProviderReply, CallError>>,
        cancel: CancellationToken,
    ) -> Self {
        let queued_at = Instant::now();
        Self { call: Arc::new(call), progress, answer, cancel, queued_at, sent: None, number: 0 }
    }

    /// Waits until the caller cancels the call or stops waiting.
    pub(super) async fn cancelled(&mut self) {
        tokio::select! {
            () = self.answer.closed() => {}
            () = self.cancel.cancelled() => {}
        }
    }
}

impl Pool {
    pub(super) fn new(
        parts: Arc<ProviderParts>,
        tasks: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
    ) -> Self {
        // `at_once` is a number of concurrent calls. How many processes that takes is only known when the
        // first one has declared its limit.
        let size = if parts.settings.at_once.is_some() { 1 } else { parts.settings.instances.get() };
        let state = PoolState { size, ..PoolState::default() };
        Self { parts, state: RefCell::new(state), tasks, closing: watch::Sender::default() }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        // This only fails if the runner is ending, which drops all tasks.
        let _ = self.tasks.send(Box::pin(task));
    }

    pub(super) fn schema(&self) -> Option<Arc<Schema>> {
        self.state.borrow().schema.clone()
    }

    /// Waits until the provider is being shut down. Returns the deadline for open calls.
    pub(crate) async fn closing(&self) -> Instant {
        let closing = self.closing.subscribe().wait_for(Option::is_some).await.ok().and_then(|until| *until);
        closing.unwrap_or_else(Instant::now)
    }

    fn error(&self, code: HostCode, what: &str) -> CallError {
        let message = format!("provider `{}` {what}", self.parts.settings.name);
        CallError::host(CallOutcome::NotSent, code, message)
    }

    /// Why no calls are accepted at present.
    fn refusal_error(&self) -> Option<CallError> {
        if self.closing.borrow().is_some() {
            return Some(self.error(HostCode::Closed, "is being shut down"));
        }
        self.state.borrow().disabled.as_ref().map(|(_, error)| error.clone())
    }

    fn enable_if_due(&self) {
        let disabled = &mut self.state.borrow_mut().disabled;
        if disabled.take_if(|(until, _)| *until <= Instant::now()).is_some() {
            self.parts.snapshot().failure = None;
        }
    }

    /// Accepts a call, or refuses it at once.
    pub(super) fn enqueue(self: &Rc<Self>, mut call: QueuedCall) {
        self.enable_if_due();

        let queued = self.state.borrow().queue.len();
        let refusal_error = self.refusal_error().or_else(|| {
            let is_full = queued >= self.parts.settings.queue;
            is_full.then(|| {
                self.error(HostCode::Overloaded, &format!("is overloaded: {queued} calls are already queued"))
            })
        });
        if let Some(error) = refusal_error {
            return self.answer(call, Err(error));
        }

        let mut state = self.state.borrow_mut();
        state.last_call_number += 1;
        call.number = state.last_call_number;
        state.queue.push_back(call);
        drop(state);

        self.update();
    }

    /// Puts a call that was not sent back to its place in the queue.
    fn requeue(&self, call: QueuedCall) {
        if let Some(error) = self.refusal_error() {
            return self.answer(call, Err(error));
        }

        let queue = &mut self.state.borrow_mut().queue;
        let place = queue.partition_point(|queued| queued.number < call.number);
        queue.insert(place, call);
    }

    /// Removes cancelled calls from the queue.
    pub(crate) fn remove_cancelled(self: &Rc<Self>) {
        let is_cancelled = |call: &QueuedCall| call.answer.is_closed() || call.cancel.is_cancelled();
        let queue = std::mem::take(&mut self.state.borrow_mut().queue);
        let (cancelled, queue): (VecDeque<_>, _) = queue.into_iter().partition(is_cancelled);
        self.state.borrow_mut().queue = queue;

        for call in cancelled {
            self.answer(call, Err(CallError::cancelled()));
        }
        self.update();
    }

    /// Answers with the schema as soon as a process is ready.
    pub(super) fn start(self: &Rc<Self>, answer: oneshot::Sender<Result<Arc<Schema>, CallError>>) {
        self.enable_if_due();

        let refusal_error = self.refusal_error();
        let is_ready = self.count_in_phase(|phase| *phase == Phase::Ready) > 0;
        let known = self.schema().filter(|_| is_ready).map(Ok).or_else(|| refusal_error.map(Err));

        match known {
            Some(known) => {
                // The caller may be gone.
                let _ = answer.send(known);
            }
            None => self.state.borrow_mut().start_waiters.push(answer),
        }

        self.update();
    }

    /// Replaces all processes, and gives a disabled provider another chance. See [`reload::reload`].
    pub(super) fn reload(self: &Rc<Self>) {
        let mut state = self.state.borrow_mut();
        state.disabled = None;
        state.crashes = Crashes::default();
        // Without a working process, there is nothing to lose.
        let has_ready = state.processes.iter().any(|process| process.status().phase == Phase::Ready);
        let expected = state.schema.clone().filter(|_| has_ready);
        state.pending_reloads += 1;
        drop(state);
        self.parts.snapshot().failure = None;

        let pool = Rc::clone(self);
        self.spawn(async move {
            let checked = match expected {
                Some(schema) => reload::check_program(&pool.parts, &schema).await,
                None => Ok(()),
            };
            pool.finish_reload(checked);
        });
    }

    fn finish_reload(self: &Rc<Self>, checked: Result<(), CallError>) {
        let error = checked.err().map(|error| self.parts.masks.text_truncated(error.message()));

        let mut state = self.state.borrow_mut();
        state.pending_reloads -= 1;
        if let Some(error) = &error {
            let what = format!("the reload failed, so the existing processes keep running: {error}");
            self.parts.report(ProviderEvent::Warning(state.last_process_number, what));
        } else {
            for process in &state.processes {
                process.mark_outdated();
            }
        }
        drop(state);

        *self.parts.reload_error.lock() = error;
        self.update();
    }

    /// Ends all processes for good. Open calls may take as long as `drain`.
    pub(super) fn close(self: &Rc<Self>, drain: Duration, done: oneshot::Sender<()>) {
        if self.closing.borrow().is_none() {
            self.closing.send_replace(Some(Instant::now() + drain));
        }

        self.state.borrow_mut().close_waiters.push(done);
        self.refuse_waiting(&self.error(HostCode::Closed, "is being shut down"));
        self.update();
    }

    /// Gives queued calls to processes, starts processes that are needed, and publishes the load. To be
    /// called after each change.
    pub(super) fn update(self: &Rc<Self>) {
        self.enable_if_due();

        while let Some((process, call)) = self.next_call() {
            self.spawn(Rc::clone(self).run_call(process, call));
        }

        for _ in 0..self.processes_to_start() {
            let mut state = self.state.borrow_mut();
            state.last_process_number += 1;
            let process = Rc::new(Connection::new(state.last_process_number, Arc::clone(&self.parts)));
            state.processes.push(Rc::clone(&process));
            drop(state);
            self.spawn(Rc::clone(self).run(process));
        }

        self.publish_load();
    }

    /// Takes the first call from the queue if a process has room for it: the one with the fewest open calls.
    fn next_call(&self) -> Option<(Rc<Connection>, QueuedCall)> {
        let mut state = self.state.borrow_mut();
        let first = &state.queue.front().filter(|_| state.pending_reloads == 0)?.call;

        // An action that is declared exclusive runs alone, across all processes. Later calls wait behind it.
        let is_exclusive = state.schema.as_ref().is_some_and(|schema| first.is_exclusive(schema));
        let blocks_call = |process: &Rc<Connection>| {
            let status = process.status();
            status.open > 0 && (status.is_exclusive || is_exclusive)
        };
        if state.processes.iter().any(blocks_call) {
            return None;
        }

        let free = state.processes.iter().filter(|process| process.can_accept_call());
        let process = Rc::clone(free.min_by_key(|process| process.status().open)?);
        let call = state.queue.pop_front()?;

        process.update_status(|status| {
            status.open += 1;
            status.is_exclusive = is_exclusive;
        });
        Some((process, call))
    }

    async fn run_call(self: Rc<Self>, process: Rc<Connection>, mut call: QueuedCall) {
        let result = process::call(&process, &mut call, &self).await;
        process.update_status(|status| status.open -= 1);

        match result {
            Some(result) => {
                let result =
                    result.map_err(|error| process.mask_and_explain(error, call.call.about.as_deref()));
                self.answer(call, result);
            }
            // The process surely didn't receive the call, so another one can take it.
            None => self.requeue(call),
        }

        self.update();
    }

    fn answer(&self, call: QueuedCall, result: Result<ProviderReply, CallError>) {
        if call.answer.is_closed() {
            return;
        }

        let now = Instant::now();
        let sent = call.sent.unwrap_or(now);
        let schema = self.schema();
        // The action becomes a label of metrics, so only the schema's fixed names are reported.
        let is_declared = |action: &&str| schema.is_some_and(|schema| schema.actions.contains_key(*action));

        self.parts.report(ProviderEvent::Called(CallEnded {
            method: call.call.method(),
            action: call.call.action().filter(is_declared).unwrap_or_default().to_owned(),
            code: result.as_ref().map_or_else(|error| error.code().label(), |_| "ok"),
            waited: sent.saturating_duration_since(call.queued_at),
            took: now.saturating_duration_since(sent),
        }));

        // The caller may have left just now.
        let _ = call.answer.send(result);
    }

    fn count_in_phase(&self, phase: impl Fn(&Phase) -> bool) -> usize {
        self.state.borrow().processes.iter().filter(|process| phase(&process.status().phase)).count()
    }

    fn processes_to_start(&self) -> usize {
        if self.refusal_error().is_some() || self.state.borrow().pending_reloads > 0 {
            return 0;
        }

        let starting = self.count_in_phase(|phase| *phase == Phase::Starting);
        let occupied = self.count_in_phase(|phase| !matches!(phase, Phase::Retired(_)));
        let state = self.state.borrow();

        let needs_all = self.parts.settings.start == StartMode::Eager || !state.start_waiters.is_empty();
        let needed = if needs_all { state.size } else { state.queue.len() };
        // Start only one process until its schema is known; the others have to declare the same.
        let needed = if state.schema.is_none() { needed.min(1) } else { needed };

        needed.saturating_sub(starting).min(state.size.saturating_sub(occupied))
    }

    /// Runs a process, and waits before another one may take its place.
    async fn run(self: Rc<Self>, process: Rc<Connection>) {
        let ending = process::run(&process, &self).await;
        let delay = self.handle_ending(process.number, ending);

        // A crashed process holds its place during the delay. A retired one has already given it up.
        if process.retire_reason().is_none() && !delay.is_zero() {
            process.update_status(|status| status.phase = Phase::Ending);
            self.publish_load();
            let is_reloaded = process.wait_until(|status| status.is_outdated);
            let _ = timeout(delay, select(pin!(self.closing()), pin!(is_reloaded))).await;
        }

        self.state.borrow_mut().processes.retain(|other| other.number != process.number);
        self.update();
    }

    pub(super) fn mark_ready(self: &Rc<Self>, process: &Connection) {
        let Some(session) = process.session.get() else { return };
        let schema = &session.schema;

        process.update_status(|status| status.phase = Phase::Ready);

        let mut state = self.state.borrow_mut();
        if state.schema.is_none() {
            if let Some(calls) = self.parts.settings.at_once {
                state.size = state.size.max(calls.get().div_ceil(session.max_in_flight()));
            }
            state.schema = Some(Arc::clone(schema));
            *self.parts.schema.lock() = Some(Arc::clone(schema));
        }
        let starting = std::mem::take(&mut state.start_waiters);
        drop(state);

        process.parts.report(ProviderEvent::Ready(process.number));
        for answer in starting {
            // The caller may be gone.
            let _ = answer.send(Ok(Arc::clone(schema)));
        }

        self.update();
    }

    /// Handles the end of a process. Returns how long to wait before another one may take its place.
    fn handle_ending(&self, process: ProcessId, ending: ProcessEnding) -> Duration {
        let mut error = match ending {
            ProcessEnding::Replaced(why) => {
                self.parts.report(ProviderEvent::Replaced(process, self.parts.masks.text(&why)));
                return Duration::ZERO;
            }
            ProcessEnding::Failed(error) if self.closing.borrow().is_none() => error,
            ProcessEnding::Closed | ProcessEnding::Failed(_) => {
                self.parts.report(ProviderEvent::Ended(process));
                return Duration::ZERO;
            }
        };

        // A restart wouldn't cure an error such as an invalid schema or a wrong checksum.
        if error.is_permanent() {
            return self.disable(error);
        }

        let restart = &self.parts.settings.restart;
        let delay = self.state.borrow_mut().crashes.add(restart, Instant::now(), rand::random());
        match delay {
            Ok(delay) => {
                self.parts.report(ProviderEvent::Crashed(process, error.clone(), delay));
                // It never became ready. Don't make callers wait for the next one to fail in the same way.
                if error.outcome == CallOutcome::NotSent
                    && self.count_in_phase(|phase| *phase == Phase::Ready) == 0
                {
                    self.refuse_waiting(&error);
                }
                delay
            }
            // Too many crashes within the restart policy's window.
            Err(crashes) => {
                let crashes = counted(crashes, "crash", "crashes");
                let window = rounded(restart.window);
                error.error.message =
                    format!("{} (disabled after {crashes} within {window})", error.message());
                self.disable(error)
            }
        }
    }

    /// Refuses all calls for a while. Returns how long to wait before a process may start.
    fn disable(&self, mut error: CallError) -> Duration {
        // All later callers get this error, and what a process wrote during a call may be about another server.
        if error.outcome != CallOutcome::NotSent {
            error.stderr.clear();
        }

        let error = error.with_outcome(CallOutcome::NotSent);
        self.parts.report(ProviderEvent::Failed(error.clone()));
        self.parts.snapshot().failure = Some(error.error.to_string());

        self.refuse_waiting(&error);

        let window = self.parts.settings.restart.window;
        let mut state = self.state.borrow_mut();
        state.crashes = Crashes::default();
        state.disabled = Some((Instant::now() + window, error));

        // An eager provider starts again by itself when the wait ends. A lazy one needs no timer, because the
        // first call after the pause starts a process.
        if self.parts.settings.start == StartMode::Eager { window } else { Duration::ZERO }
    }

    /// Ends all waiting calls with this error.
    fn refuse_waiting(&self, error: &CallError) {
        let mut state = self.state.borrow_mut();
        let (queue, starting) = (std::mem::take(&mut state.queue), std::mem::take(&mut state.start_waiters));
        drop(state);

        for call in queue {
            self.answer(call, Err(error.clone()));
        }
        for answer in starting {
            // The caller may be gone.
            let _ = answer.send(Err(error.clone()));
        }
    }

    fn publish_load(&self) {
        let mut state = self.state.borrow_mut();
        let statuses = || state.processes.iter().map(|process| process.status());
        let load = Load {
            ready: statuses().filter(|status| status.phase == Phase::Ready).count(),
            queued: state.queue.len(),
            open: statuses().map(|status| status.open).sum(),
        };

        let is_new = load != state.load;
        state.load = load;

        let mut snapshot = self.parts.snapshot();
        (snapshot.ready, snapshot.queued, snapshot.open) = (load.ready, load.queued, load.open);
        snapshot.started = state.last_process_number;
        drop(snapshot);

        let is_closed = self.closing.borrow().is_some() && state.processes.is_empty();
        let closed = if is_closed { std::mem::take(&mut state.close_waiters) } else { Vec::new() };
        drop(state);

        if is_new {
            self.parts.report(ProviderEvent::Load(load));
        }
        for done in closed {
            // The caller may be gone.
            let _ = done.send(());
        }
    }
}
