//! The connection to one process of a provider: writes one request at a time and matches the replies to them.
//!
//! It carries the calls that we make for callers, and our own requests: the handshake, pings and the
//! shutdown. `pending` has those that await a reply. A request is entered there before it is written, so that
//! its reply always finds it. Only the holder of the lock on `input` writes, and a frame that can't be
//! written whole closes the input, because no other frame could follow it. A process that has left
//! `Phase::Ready` gets no more calls.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{
    Body, Call, CallId, EncodedFrame, Extension, Frame, FrameError, HostCode, Limits, Lines, Overlong,
    Progress, Reply, Request, Warning, decode, encode,
};
use quartermaster_kit::time::rounded;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::ProviderParts;
use super::call::{CallError, CallOutcome, ProgressSink, ProviderCall, ProviderReply};
use super::events::{LogLine, ProcessId, ProviderEvent, Stderr, read_log};
use super::process::Deadline;
use super::session::ProviderSession;
use crate::provider::StrayStdout;

/// Maximum number of bytes read from a pipe at once.
const CHUNK: usize = 64 * 1024;
/// Maximum number of distinct warnings logged per process. Each is logged once.
const MAX_WARNINGS: usize = 32;

/// For frames without values from users, which are always sent.
pub(crate) const ANY_SIZE: Limits = Limits { max_bytes: usize::MAX, ..Limits::PROVIDER };

/// What is known about a process. [`Connection::wait_until`] waits for a change.
#[derive(Debug, Default)]
pub(super) struct ConnectionStatus {
    pub phase: Phase,
    /// Calls given to the process that have not ended.
    pub open: usize,
    /// The open call may not run beside another one.
    pub is_exclusive: bool,
    /// The provider counts an unanswered ping as a call.
    pub awaits_ping_reply: bool,
    /// A new process replaces this one when its open calls have ended.
    pub is_outdated: bool,
    /// It broke the protocol, so its output can't be trusted any more.
    pub fault: Option<CallError>,
    /// It no longer reads its input. It may still answer calls that it has received.
    pub input_closed: bool,
    pub stdout_closed: bool,
    pub stderr_closed: bool,
    /// How it ended, such as `exited with status 3`.
    pub exited: Option<String>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Starting,
    /// Accepts calls.
    Ready,
    /// Gets no new calls, because one could not be cancelled or the provider is reloaded. Contains the reason.
    /// Another process takes its place.
    Retired(String),
    /// Gets no new calls, because it is being shut down or has ended.
    Ending,
}

/// A request without a reply so far. The receiver of the reply is gone if nobody waits for it any more.
pub(super) enum PendingReply {
    Request(oneshot::Sender<Body>),
    Call(OpenCall),
}

pub(super) struct OpenCall {
    pub call: Arc<ProviderCall>,
    pub deadline: Rc<Deadline>,
    pub progress: Option<ProgressSink>,
    pub reply: oneshot::Sender<Result<ProviderReply, CallError>>,
}

/// How far a frame was written.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FrameWritten {
    Nothing,
    /// Completely, or until the process closed its input.
    Something,
    /// The process didn't read it in time. Its input was closed.
    Blocked,
}

/// The standard input of a process. `None` once it is closed.
pub(super) type Input = Option<Box<dyn AsyncWrite + Unpin>>;

pub(super) struct Connection {
    pub number: ProcessId,
    /// What all processes of the provider share: settings, secrets to mask, and the receivers of events.
    pub parts: Arc<ProviderParts>,
    status: watch::Sender<ConnectionStatus>,
    /// The schema and the agreed extensions. Set after `describe`, the first request of the handshake.
    pub session: OnceCell<ProviderSession>,
    /// The id of the last request. Ids count from 1.
    last_id: Cell<i64>,
    /// Whoever holds the lock may write one frame.
    pub input: Mutex<Input>,
    closing_input: CancellationToken,
    /// `None` once all calls were failed. Later output is ignored.
    pending: RefCell<Option<BTreeMap<CallId, PendingReply>>>,
    /// When it last sent a valid frame.
    pub last_frame: Cell<Instant>,
    warnings: RefCell<BTreeSet<String>>,
    stderr: RefCell<Stderr>,
}

impl Connection {
    pub(super) fn new(number: ProcessId, parts: Arc<ProviderParts>) -> Self {
        let stderr = Stderr::new(&parts.settings.name, parts.masks.clone());
        Self {
            number,
            parts,
            status: watch::Sender::default(),
            session: OnceCell::new(),
            last_id: Cell::new(0),
            input: Mutex::new(None),
            closing_input: CancellationToken::new(),
            pending: RefCell::new(Some(BTreeMap::new())),
            last_frame: Cell::new(Instant::now()),
            warnings: RefCell::default(),
            stderr: RefCell::new(stderr),
        }
    }

    /// Reads the status. The result must not be held while the status changes.
    pub(super) fn status(&self) -> watch::Ref<'_, ConnectionStatus> {
        self.status.borrow()
    }

    pub(super) fn update_status(&self, change: impl FnOnce(&mut ConnectionStatus)) {
        self.status.send_modify(change);
    }

    pub(super) async fn wait_until(&self, condition: impl FnMut(&ConnectionStatus) -> bool) {
        // This can't fail, because we own the sender.
        let _ = self.status.subscribe().wait_for(condition).await;
    }

    pub(super) fn has(&self, extension: Extension) -> bool {
        self.session.get().is_some_and(|session| session.has(extension))
    }

    pub(super) fn can_accept_call(&self) -> bool {
        let status = self.status();
        let max_in_flight = self.session.get().map_or(0, ProviderSession::max_in_flight);
        status.phase == Phase::Ready && status.open + usize::from(status.awaits_ping_reply) < max_in_flight
    }

    pub(super) fn error(&self, outcome: CallOutcome, code: HostCode, what: &str) -> CallError {
        self.parts.settings.error(outcome, code, what)
    }

    /// Logs each distinct warning once, up to `MAX_WARNINGS`.
    pub(super) fn warn(&self, warnings: impl IntoIterator<Item = impl ToString>) {
        for warning in warnings {
            let text = warning.to_string();
            let mut logged = self.warnings.borrow_mut();
            if logged.len() < MAX_WARNINGS && logged.insert(text.clone()) {
                self.parts.report(ProviderEvent::Warning(self.number, self.parts.masks.text(&text)));
            }
        }
    }

    /// Masks secrets in an error, and adds the last lines on standard error if they may explain it. The error of
    /// a call that is `about` a server only gets the lines about that server.
    pub(super) fn mask_and_explain(&self, error: CallError, about: Option<&str>) -> CallError {
        let masks = &self.parts.masks;
        let mut error = error.with_texts(|text| masks.text_truncated(text));
        for diagnostic in &mut error.error.more.diagnostics {
            diagnostic.message = masks.text_truncated(&diagnostic.message);
        }

        let is_explained_by_log = matches!(
            error.host_code(),
            Some(
                HostCode::Exited
                    | HostCode::Timeout
                    | HostCode::BadSchema
                    | HostCode::UnsupportedProtocol
                    | HostCode::BadFrame
                    | HostCode::FrameTooLarge
            )
        );
        if is_explained_by_log || about.is_some() || error.outcome == CallOutcome::NotSent {
            error.stderr = self.stderr.borrow().last_lines(about);
        }

        error
    }

    /// Sends a request of the host itself and waits for its reply. The limit starts when the request was
    /// written.
    pub(super) async fn request(
        &self,
        method: &str,
        limit: Duration,
        frame: impl FnOnce(CallId) -> Result<EncodedFrame, CallError>,
    ) -> Result<Body, CallError> {
        let mut input = self.input.lock().await;
        let id = self.next_id();
        let frame = frame(id)?;

        let (reply, replied) = oneshot::channel();
        self.expect_reply(id, PendingReply::Request(reply));
        let written = self.write(&mut input, frame).await;
        drop(input);

        // The outcome describes a caller's call, and a request of the host has sent none.
        let timed_out = |what: &str| self.error(CallOutcome::NotSent, HostCode::Timeout, what);
        if written == FrameWritten::Blocked {
            return Err(timed_out(&self.blocked_write_message()));
        }

        let reply = timeout(limit, replied).await.ok().and_then(Result::ok);
        reply.ok_or_else(|| {
            let advice = self.parts.settings.timeout_advice(method);
            timed_out(&format!("did not answer `{method}` within {}{advice}", rounded(limit)))
        })
    }

    /// Like [`Self::request`], for methods without parameters.
    pub(super) async fn ask(&self, call: Call, limit: Duration) -> Result<Body, CallError> {
        let method = call.method();
        self.request(method, limit, |id| Ok(encode(&Request { id, call }, &ANY_SIZE).unwrap_or_default()))
            .await
    }

    /// Gives the process no new calls, so that it can be replaced.
    pub(super) fn retire(&self, why: &str) {
        self.leave_ready(Phase::Retired(why.to_owned()));
    }

    /// Lets the process finish its open calls and shut down. An idle one ends before its replacement starts.
    pub(crate) fn mark_outdated(&self) {
        let is_idle = self.status().open == 0;
        self.leave_ready(if is_idle {
            Phase::Ending
        } else {
            Phase::Retired("the provider is being reloaded".to_owned())
        });
        self.update_status(|status| status.is_outdated = true);
    }

    pub(crate) fn retire_reason(&self) -> Option<String> {
        match &self.status().phase {
            Phase::Retired(why) => Some(why.clone()),
            Phase::Starting | Phase::Ready | Phase::Ending => None,
        }
    }

    pub(crate) fn stop_accepting_calls(&self) {
        self.leave_ready(Phase::Ending);
    }

    fn leave_ready(&self, next: Phase) {
        self.update_status(|status| {
            if status.phase == Phase::Ready {
                status.phase = next;
            }
        });
    }

    /// Ends all open calls with this error; `error` gets the name of each. Later output is ignored.
    pub(crate) fn fail_calls(&self, error: impl Fn(&str) -> CallError) {
        for pending in self.pending.take().into_iter().flat_map(BTreeMap::into_values) {
            if let PendingReply::Call(open) = pending {
                // This fails if the caller has stopped waiting.
                let _ = open.reply.send(Err(error(open.call.name())));
            }
        }
    }

    pub(super) fn next_id(&self) -> CallId {
        self.last_id.set(self.last_id.get() + 1);
        CallId(self.last_id.get())
    }

    /// Remembers a request. Call this before writing it.
    pub(crate) fn expect_reply(&self, id: CallId, pending: PendingReply) {
        if let PendingReply::Call(open) = &pending
            && let Some(about) = &open.call.about
        {
            self.stderr.borrow_mut().forget_lines_about(about);
        }

        if let Some(all) = self.pending.borrow_mut().as_mut() {
            all.insert(id, pending);
        }
    }

    pub(super) fn forget_request(&self, id: CallId) {
        if let Some(pending) = self.pending.borrow_mut().as_mut() {
            pending.remove(&id);
        }
    }

    fn blocked_write_message(&self) -> String {
        format!("did not read its standard input for {}", rounded(self.parts.settings.timeouts.write))
    }

    /// Closes the standard input, even in the middle of a frame.
    pub(crate) async fn close_input(&self) {
        self.closing_input.cancel();
        *self.input.lock().await = None;
    }

    /// Writes a frame. If that fails, closes the input, since no other frame can follow.
    pub(super) async fn write(&self, input: &mut Input, frame: EncodedFrame) -> FrameWritten {
        let Some(pipe) = input else { return FrameWritten::Nothing };

        self.attribute_log();
        self.parts.trace(self.number, true, &frame);
        self.parts.report(ProviderEvent::Transferred(0, frame.len() as u64));

        let mut rest = frame.as_slice();
        let writing = async {
            while !rest.is_empty() {
                match pipe.write(rest).await {
                    Ok(count) if count > 0 => rest = rest.get(count..).unwrap_or_default(),
                    _ => return false,
                }
            }
            true
        };
        let written = tokio::select! {
            written = timeout(self.parts.settings.timeouts.write, writing) => written,
            () = self.closing_input.cancelled() => Ok(false),
        };

        if written == Ok(true) {
            return FrameWritten::Something;
        }

        let wrote_nothing = rest.len() == frame.len();
        *input = None;
        if written.is_err() {
            self.retire(&self.blocked_write_message());
            return FrameWritten::Blocked;
        }

        self.stop_accepting_calls();
        self.update_status(|status| status.input_closed = true);
        if wrote_nothing { FrameWritten::Nothing } else { FrameWritten::Something }
    }

    /// Attributes the next lines on standard error to the open call, if there is exactly one.
    fn attribute_log(&self) {
        let pending = self.pending.borrow();
        let mut calls = pending.iter().flat_map(BTreeMap::values).filter_map(|pending| match pending {
            PendingReply::Call(open) if !open.reply.is_closed() => Some(&open.call),
            _ => None,
        });
        let only_call = calls.next().filter(|_| calls.next().is_none());
        self.stderr.borrow_mut().attribute_to(only_call.and_then(|call| call.about.clone()));
    }

    /// Reads standard output until it ends or breaks the protocol.
    pub(super) async fn read_stdout(&self, mut stdout: impl AsyncRead + Unpin) {
        let mut lines = Lines::new(self.parts.settings.max_frame_bytes, Overlong::Refuse);
        let mut chunk = vec![0; CHUNK];

        while let Ok(read @ 1..) = stdout.read(&mut chunk).await {
            lines.push(chunk.get(..read).unwrap_or_default());
            // Let standard error be read first, so that lines written before a reply are attributed to its
            // call.
            tokio::task::yield_now().await;

            while let Some(line) = lines.next_line() {
                let result = line.map_err(|_| {
                    let limit = self.parts.settings.max_frame_bytes;
                    let what = format!("wrote a line of more than {limit} bytes (`max_frame_bytes`)");
                    self.error(CallOutcome::Unknown, HostCode::FrameTooLarge, &what)
                });
                let result = result.and_then(|line| self.handle_line(&line));
                if let Err(fault) = result {
                    return self.update_status(|status| status.fault = Some(fault));
                }
            }
        }

        // Output after the last newline counts if it is a complete frame. Otherwise, the process died while
        // writing.
        if let Some(Ok(rest)) = lines.finish()
            && decode(&rest, &self.parts.settings.limits()).is_ok()
            && let Err(fault) = self.handle_line(&rest)
        {
            self.update_status(|status| status.fault = Some(fault));
        }

        self.update_status(|status| status.stdout_closed = true);
    }

    fn handle_line(&self, line: &[u8]) -> Result<(), CallError> {
        if self.pending.borrow().is_none() {
            return Ok(());
        }

        let result = self.handle_frame(line);
        // Trace only now: reading the frame has registered the secrets that must be masked.
        self.parts.trace(self.number, false, line);
        self.parts.report(ProviderEvent::Transferred(line.len() as u64, 0));
        result
    }

    fn handle_frame(&self, line: &[u8]) -> Result<(), CallError> {
        let settings = &self.parts.settings;
        let logs_stray = settings.compat.stray_stdout == StrayStdout::Log;
        let decoded = match decode(line, &settings.limits()) {
            Ok(decoded) => decoded,
            Err(error) if error.is_stray() && logs_stray => {
                let what = format!(
                    "wrote a line to standard output that is not a protocol message: {}",
                    self.parts.masks.excerpt(line)
                );
                self.parts.report(ProviderEvent::BadFrame(self.number));
                self.parts.report(ProviderEvent::Warning(self.number, what));
                return Ok(());
            }
            Err(error) => return Err(self.bad_frame(&error, line)),
        };

        self.warn(&decoded.warnings);
        match decoded.value {
            Frame::Blank => return Ok(()),
            Frame::Reply(reply) => self.handle_reply(reply, line)?,
            Frame::Progress(progress) => self.handle_progress(progress),
            // A notification with an unknown method. `decoded.warnings` has reported it.
            Frame::Dropped => {}
        }

        self.last_frame.set(Instant::now());
        Ok(())
    }

    fn bad_frame(&self, error: &FrameError, line: &[u8]) -> CallError {
        let mut fault = self.error(CallOutcome::Unknown, error.code(), &error.to_string());
        fault.error.detail = Some(self.parts.masks.excerpt(line));
        fault
    }

    fn handle_reply(&self, Reply { id, body }: Reply, line: &[u8]) -> Result<(), CallError> {
        let pending = self.pending.borrow_mut().as_mut().and_then(|pending| pending.remove(&id));
        match (pending, self.session.get()) {
            (Some(PendingReply::Request(reply)), _) => {
                if reply.send(body).is_err() {
                    self.parts.report(ProviderEvent::LateAnswer(self.number));
                }
            }
            (Some(PendingReply::Call(open)), _) if open.reply.is_closed() => {
                self.parts.report(ProviderEvent::LateAnswer(self.number));
            }
            (Some(PendingReply::Call(open)), Some(session)) => {
                let mut warnings = Vec::new();
                let result = open.call.read_reply(body, session, &mut warnings);
                self.warn(warnings);

                // `read_reply` only gives this outcome if the reply doesn't fit the request, which breaks the
                // protocol.
                if let Err(error) = &result
                    && error.outcome == CallOutcome::Unknown
                {
                    let name = open.call.name();
                    let what = format!("sent an invalid response to `{name}`: {}", error.message());
                    // This call fails together with all others.
                    if let Some(all) = self.pending.borrow_mut().as_mut() {
                        all.insert(id, PendingReply::Call(open));
                    }
                    return Err(self.bad_frame(&FrameError::BadResult(what), line));
                }

                // The caller may have left just now.
                let _ = open.reply.send(result);
            }
            // We have issued this id, but no longer expect a reply to it.
            _ if (1..=self.last_id.get()).contains(&id.0) => {
                self.warn([format!("answered call {id} twice; the second response was ignored")]);
            }
            _ => return Err(self.bad_frame(&FrameError::NotIssued { id }, line)),
        }
        Ok(())
    }

    fn handle_progress(&self, progress: Progress) {
        if !self.has(Extension::Progress) {
            return self.warn([Warning::Dropped { method: "`x/progress`".to_owned() }]);
        }

        let pending = self.pending.borrow();
        if let Some(PendingReply::Call(open)) = pending.as_ref().and_then(|pending| pending.get(&progress.id))
        {
            open.deadline.extend();
            if let Some(sink) = &open.progress {
                // Drop it if the channel is full: the next progress report supersedes it.
                let _ = sink.try_send(progress);
            }
        }
    }

    pub(super) async fn log_stderr(&self, stderr: impl AsyncRead + Unpin) {
        let say = |line: LogLine| self.parts.report(ProviderEvent::Log(self.number, line));
        read_log(stderr, &self.stderr, say).await;
        self.update_status(|status| status.stderr_closed = true);
    }
}
