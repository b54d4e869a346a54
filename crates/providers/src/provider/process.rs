//! What happens to one process of a provider, from top to bottom: start, handshake, calls, end. The second
//! half of the file is what happens to one call on it.
//!
//! Errors say `NotSent` if no action can have run, and `Unknown` if one may have. If a call is given up and
//! no reply follows, only the end of the process can stop its action. So the process is retired: it gets no
//! new calls, and is killed once its other calls have ended. Output that breaks the protocol fails all its
//! calls and ends it.

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{
    Call, Cancel, ErrorCode, Extension, HostCode, ProviderError, Schema, encode_cancel,
};
use quartermaster_kit::time::{rounded, whole_ms};
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::call::{CallError, CallOutcome, ProviderReply};
use super::connection::{ANY_SIZE, Connection, FrameWritten, OpenCall, PendingReply, Phase};
use super::events::ProviderEvent;
use super::pool::{Pool, QueuedCall};
use super::program;
use super::session::ProviderSession;
use super::settings::{ProviderSettings, UndoForm};
use crate::provider::PingMode;

/// After a process has ended or closed its output, how long to wait for the rest of its output.
const LINGER: Duration = Duration::from_millis(500);
/// How long to wait for the exit status of a process that has closed its output. An exiting process closes
/// its pipes first.
const EXIT_LIMIT: Duration = Duration::from_secs(2);
/// Missed pings in a row after which a process counts as crashed.
const MAX_MISSED_PINGS: u32 = 3;
/// Progress reports extend a timeout to at most this multiple of it.
const MAX_EXTENSION: u32 = 3;

#[derive(Debug)]
pub(super) enum ProcessEnding {
    Closed,
    /// A call could not be cancelled, so the process had to be replaced.
    Replaced(String),
    /// It could not be started, ended by itself, or was killed because of a fault.
    Failed(CallError),
}

/// Starts a process, makes it available for calls, and ends it. Dropping the future kills the process group.
pub(crate) async fn run(process: &Rc<Connection>, pool: &Rc<Pool>) -> ProcessEnding {
    let _loaded = process.parts.code.load();
    let started = tokio::select! {
        started = program::start(&process.parts.settings, &process.parts.orphans) => started,
        _ = pool.closing() => return ProcessEnding::Closed,
    };
    let program::Process { stdin, stdout, stderr, exited, signal } = match started {
        Ok(started) => started,
        Err(error) => return ProcessEnding::Failed(process.mask_and_explain(error, None)),
    };
    *process.input.lock().await = Some(stdin);

    let streams = async {
        let exited = async {
            let exit_description = exited.await;
            process.update_status(|status| status.exited = Some(exit_description));
        };
        tokio::join!(process.read_stdout(stdout), process.log_stderr(stderr), exited);
        std::future::pending::<Infallible>().await
    };

    let life_cycle = async {
        let result = tokio::select! {
            biased;
            ending = wait_for_failure(process) => Err(ending),
            result = serve(process, pool) => result,
        };
        let ending = match result {
            Ok(()) => {
                shut_down(process, &signal).await;
                ProcessEnding::Closed
            }
            Err(ending) => ending,
        };

        process.stop_accepting_calls();
        signal(Signal::KILL);
        // The last lines on standard error may explain the end.
        let rest = process.wait_until(|status| status.exited.is_some() && status.stderr_closed);
        let _ = timeout(LINGER, rest).await;

        match ending {
            ProcessEnding::Failed(error) => ProcessEnding::Failed(process.mask_and_explain(error, None)),
            ending => ending,
        }
    };

    tokio::select! {
        ending = life_cycle => ending,
        never = streams => match never {},
    }
}

/// Completes the handshake and makes the process available for calls. Returns `Ok` if it has to be shut down.
async fn serve(process: &Rc<Connection>, pool: &Rc<Pool>) -> Result<(), ProcessEnding> {
    tokio::select! {
        result = handshake(process, pool.schema()) => result.map_err(ProcessEnding::Failed)?,
        _ = pool.closing() => return Err(ProcessEnding::Closed),
    }

    if process.status().is_outdated {
        return Ok(());
    }
    pool.mark_ready(process);

    let drained = async {
        let deadline = pool.closing().await;
        // Open calls may finish first.
        let _ = timeout_at(deadline, process.wait_until(|status| status.open == 0)).await;
    };
    let replaced = async {
        process.wait_until(|status| matches!(status.phase, Phase::Retired(_))).await;
        // Another process may start in its place.
        pool.update();
        process.wait_until(|status| status.open == 0).await;
    };

    tokio::select! {
        biased;
        () = process.wait_until(|status| status.is_outdated && status.open == 0) => Ok(()),
        () = drained => Ok(()),
        () = replaced => Err(ProcessEnding::Replaced(process.retire_reason().unwrap_or_default())),
        result = keep_alive(process, pool) => result.map_err(ProcessEnding::Failed),
    }
}

/// Asks for the schema (`describe`) and sends the configuration. `expected` is the schema of the provider's
/// first process. This one has to declare the same except for its version, because a call may go to any of them.
async fn handshake(process: &Connection, expected: Option<Arc<Schema>>) -> Result<(), CallError> {
    let settings = &process.parts.settings;
    let refused = |method: &str, mut error: ProviderError| {
        error.message = format!("provider `{}`, {method}: {}", settings.name, error.message);
        CallError::new(CallOutcome::NotSent, error)
    };

    let reply = process.ask(Call::Describe, settings.timeouts.describe).await?;
    let read = reply.describe().map_err(|error| refused("describe", error))?;
    process.warn(&read.warnings);
    let schema = Arc::new(read.value.with_any_encoding(settings.compat.any_encoding.unwrap_or_default()));

    if let Some(expected) = expected {
        require_same_schema(settings, &expected, &schema)?;
    } else if let Some(probed) = &settings.probed {
        // `probed` is what the program's subcommand `schema` has printed, if that was run.
        let differences = probed.differences(&schema).into_iter();
        process.warn(differences.map(|difference| {
            format!("the response to `describe` differs from the output of `schema`: {difference}")
        }));
    }

    let session = ProviderSession::negotiate(schema, Arc::clone(settings), process.parts.masks.clone())?;
    let session = process.session.get_or_init(|| session);

    let configure = |id| session.configure(id);
    let reply = process.request("configure", settings.timeouts.configure, configure).await?;
    reply.configure().map_err(|error| refused("configure", error))
}

/// Fails if the schemas differ in more than their version.
pub(super) fn require_same_schema(
    settings: &ProviderSettings,
    expected: &Schema,
    found: &Schema,
) -> Result<(), CallError> {
    let changes = Schema { version: found.version.clone(), ..expected.clone() }.differences(found);
    if changes.is_empty() {
        return Ok(());
    }
    let what = format!("the schema has changed since the provider was first started: {}", changes.join("; "));
    Err(settings.error(CallOutcome::NotSent, HostCode::SchemaChanged, &what))
}

/// Sends pings while no call is open. Returns `Ok` if the process was idle for too long.
async fn keep_alive(process: &Connection, pool: &Rc<Pool>) -> Result<(), CallError> {
    let settings = &process.parts.settings;
    // With `Probe`, the operator asks for pings although the provider doesn't declare them.
    let sends_pings = settings.compat.ping == PingMode::Probe || process.has(Extension::Ping);
    let mut missed = 0;

    loop {
        process.wait_until(|status| status.open == 0).await;
        let stop = settings.idle_stop.map(|idle| Instant::now() + idle);

        loop {
            let ping = sends_pings.then(|| process.last_frame.get() + settings.timeouts.ping_every);
            let next = async {
                match stop.into_iter().chain(ping).min() {
                    Some(next) => sleep_until(next).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = process.wait_until(|status| status.open > 0) => break,
                () = next => {}
            }

            if stop.is_some_and(|stop| stop <= Instant::now()) {
                return Ok(());
            }
            if ping.is_none_or(|ping| ping > Instant::now()) {
                continue;
            }

            process.update_status(|status| status.awaits_ping_reply = true);
            // Any reply, even an error, shows that the process is alive.
            let is_alive = process.ask(Call::Ping, settings.timeouts.ping).await.is_ok();
            process.update_status(|status| status.awaits_ping_reply = false);
            // A call may have waited for the reply.
            pool.update();

            missed = if is_alive { 0 } else { missed + 1 };
            process.last_frame.set(Instant::now());
            if missed == MAX_MISSED_PINGS {
                let what = format!("did not answer {MAX_MISSED_PINGS} pings in a row");
                fail_calls(process, HostCode::Timeout, &what);
                return Err(process.error(CallOutcome::Unknown, HostCode::Timeout, &what));
            }
        }
    }
}

/// Waits until the process has ended or can't be used any more. Then fails its calls and returns why.
async fn wait_for_failure(process: &Connection) -> ProcessEnding {
    process
        .wait_until(|status| {
            let is_unreachable = status.input_closed && status.open == 0;
            status.fault.is_some() || status.exited.is_some() || status.stdout_closed || is_unreachable
        })
        .await;
    process.stop_accepting_calls();

    // It may still answer, and its exit status and last lines tell more.
    let rest = process.wait_until(|status| {
        let is_over = status.exited.is_some() && status.stdout_closed && status.stderr_closed;
        status.fault.is_some() || is_over
    });
    let is_exiting = {
        let status = process.status();
        status.stdout_closed && status.exited.is_none()
    };
    let _ = timeout(if is_exiting { EXIT_LIMIT } else { LINGER }, rest).await;

    let (fault, exit_description) = {
        let status = process.status();
        let closed =
            if status.stdout_closed { "closed its standard output" } else { "closed its standard input" };
        (status.fault.clone(), status.exited.clone().unwrap_or_else(|| closed.to_owned()))
    };
    let is_starting = process.status().phase == Phase::Starting;

    if let Some(fault) = fault {
        process.parts.report(ProviderEvent::BadFrame(process.number));
        process.fail_calls(|_| fault.clone());
        let outcome = if is_starting { CallOutcome::NotSent } else { fault.outcome };
        return ProcessEnding::Failed(fault.with_outcome(outcome));
    }

    if is_starting {
        let method = if process.session.get().is_none() { "describe" } else { "configure" };
        let what = format!("{exit_description} before answering `{method}`");
        return ProcessEnding::Failed(process.error(CallOutcome::NotSent, HostCode::Exited, &what));
    }

    fail_calls(process, HostCode::Exited, &exit_description);
    // A retired process was to end anyway, so this doesn't count as a crash.
    match process.retire_reason() {
        Some(why) => ProcessEnding::Replaced(why),
        None => {
            ProcessEnding::Failed(process.error(CallOutcome::Unknown, HostCode::Exited, &exit_description))
        }
    }
}

/// Asks the process to end. Its input is closed after 3/5 of the time, it gets SIGTERM after 4/5, and the
/// rest is up to the caller.
async fn shut_down(process: &Connection, signal: &dyn Fn(Signal)) {
    process.stop_accepting_calls();
    let (start, shutdown_timeout) = (Instant::now(), process.parts.settings.timeouts.shutdown);

    let steps = async {
        let _ =
            timeout_at(start + shutdown_timeout * 3 / 5, process.ask(Call::Shutdown, shutdown_timeout)).await;
        process.close_input().await;
        sleep_until(start + shutdown_timeout * 4 / 5).await;
        signal(Signal::TERM);
        sleep_until(start + shutdown_timeout).await;
    };
    let ended = async {
        process.wait_until(|status| status.fault.is_some() || status.exited.is_some()).await;
        let rest = process.wait_until(|status| status.stdout_closed && status.stderr_closed);
        let _ = timeout(LINGER, rest).await;
    };

    tokio::select! {
        () = steps => {}
        () = ended => {}
    }

    fail_calls(process, HostCode::Closed, "was shut down");
}

/// Ends the open calls. Nobody knows what became of them.
fn fail_calls(process: &Connection, code: HostCode, what: &str) {
    process.fail_calls(|name| process.error(CallOutcome::Unknown, code, &format!("{what} during `{name}`")));
}

/// Makes a call and waits for its end. Returns `None` if the process surely didn't receive it, so that
/// another one can.
pub(crate) async fn call(
    process: &Rc<Connection>,
    queued: &mut QueuedCall,
    pool: &Pool,
) -> Option<Result<ProviderReply, CallError>> {
    let mut result = send(process, queued, pool).await?;

    // Some providers reject fields that they don't know.
    if let Err(error) = &mut result
        && process.parts.settings.compat.undo == UndoForm::Auto
        && queued.call.asks_for_undo()
        && error.outcome == CallOutcome::Failed
        && *error.code() == ErrorCode::InvalidRequest
    {
        error.error.message.push_str(
            "; if the provider cannot parse the field `undo`, make it accept an object, or set `compat.undo` to `never`",
        );
    }

    Some(result)
}

/// Sends a call once, and waits for its end.
async fn send(
    process: &Rc<Connection>,
    queued: &mut QueuedCall,
    pool: &Pool,
) -> Option<Result<ProviderReply, CallError>> {
    let timeouts = process.parts.settings.timeouts;
    let mut input = tokio::select! {
        biased;
        () = process.wait_until(|status| status.phase != Phase::Ready) => return None,
        () = queued.cancelled() => return Some(Err(CallError::cancelled())),
        input = process.input.lock() => input,
    };

    let session = process.session.get()?;
    let id = process.next_id();
    let frame = match queued.call.encode(id, session) {
        Ok(frame) => frame,
        Err(error) => return Some(Err(error)),
    };

    let deadline = Rc::new(Deadline::new(queued.call.effective_timeout(session)));
    let (reply, mut replied) = oneshot::channel();
    let open = OpenCall {
        call: Arc::clone(&queued.call),
        deadline: Rc::clone(&deadline),
        progress: queued.progress.clone(),
        reply,
    };
    process.expect_reply(id, PendingReply::Call(open));

    let written = process.write(&mut input, frame).await;
    drop(input);

    let lost = || process.error(CallOutcome::Unknown, HostCode::Exited, "exited without a response");
    let mut has_timed_out = false;
    // Unless this returns, the call is being given up. `grace` is how much longer its reply is awaited.
    let (why, grace) = match written {
        FrameWritten::Nothing => {
            process.forget_request(id);
            return None;
        }
        FrameWritten::Blocked => {
            (format!("was not read by the provider within {}", rounded(timeouts.write)), timeouts.abandon)
        }
        FrameWritten::Something => {
            queued.sent = Some(Instant::now());
            deadline.start();

            let (why, reason) = tokio::select! {
                biased;
                reply = &mut replied => return Some(reply.unwrap_or_else(|_| Err(lost()))),
                limit = deadline.wait_until_expired() => {
                    has_timed_out = true;
                    (format!("did not finish within {}", rounded(limit)), "timeout")
                }
                () = queued.cancelled() => ("was canceled, and the provider did not respond".to_owned(), "cancelled"),
            };

            if process.has(Extension::Cancel) && process.status().phase != Phase::Ending {
                let cancel = Cancel { id, reason: reason.to_owned(), grace_ms: whole_ms(timeouts.cancel) };
                let frame = encode_cancel(&cancel, &ANY_SIZE).unwrap_or_default();
                let process = Rc::clone(process);
                // Not within this future: a frame has to be written whole, even if the reply arrives
                // meanwhile.
                pool.spawn(async move {
                    let mut input = process.input.lock().await;
                    process.write(&mut input, frame).await;
                });
                (why, timeouts.cancel)
            } else {
                (why, timeouts.abandon)
            }
        }
    };

    let what = format!("`{}` {why}", queued.call.name());
    // A late reply still counts.
    if let Ok(reply) = timeout(grace, &mut replied).await {
        let mut reply = reply.unwrap_or_else(|_| Err(lost()));
        // The provider only knows that the call was cancelled.
        if has_timed_out
            && let Err(CallError { error, .. }) = &mut reply
            && error.code == ErrorCode::Cancelled
        {
            error.code = HostCode::Timeout.into();
            error.message = what;
        }
        return Some(reply);
    }

    // The action may still be running, and only the end of the process can stop it now.
    process.retire(&what);
    Some(Err(process.error(CallOutcome::Unknown, HostCode::Timeout, &what)))
}

/// The time limit of a call. It starts when the request was written, and progress reports extend it.
#[derive(Debug)]
pub(super) struct Deadline {
    limit: Option<Duration>,
    written: Cell<Option<Instant>>,
    until: Cell<Option<Instant>>,
}

impl Deadline {
    const fn new(limit: Option<Duration>) -> Self {
        Self { limit, written: Cell::new(None), until: Cell::new(None) }
    }

    fn start(&self) {
        let now = Instant::now();
        self.written.set(Some(now));
        self.until.set(self.limit.map(|limit| now + limit));
    }

    pub(super) fn extend(&self) {
        if let (Some(limit), Some(written)) = (self.limit, self.written.get()) {
            self.until.set(Some((Instant::now() + limit).min(written + limit * MAX_EXTENSION)));
        }
    }

    /// Waits until the time is over. Returns the limit.
    async fn wait_until_expired(&self) -> Duration {
        loop {
            match self.until.get() {
                Some(until) if until <= Instant::now() => return self.limit.unwrap_or_default(),
                Some(until) => sleep_until(until).await,
                None => std::future::pending().await,
            }
        }
    }
}
