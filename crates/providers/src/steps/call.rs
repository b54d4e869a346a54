//! One call of a step to its provider, with its attempts, and the interface through which it is made.
//!
//! A record is written before and after each attempt, so that the call can be finished after a crash. A later
//! provisioning attempt can take the log of these records over, and the call then ends at its next write. All
//! attempts use the same key.
//!
//! An unknown outcome is looked up by the call's key. If the provider doesn't support that, the call is repeated if
//! the action is idempotent; otherwise an operator must check it.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{
    CallContext, ErrorCode, Execute, Executed, HostCode, LookupResult, Members, ProviderError, UndoRequest,
};
use quartermaster_kit::text::escape_bounded;
use quartermaster_kit::time::whole_ms;
use tokio::time::Instant;

use super::StepContext;
use super::record::LedgerRecord;
use super::retry::StepRetry;
use crate::provider::{
    CallError, CallOutcome, ProgressSink, ProviderCall, ProviderHandle, ProviderReply, ProviderRequest,
    absolute_paths,
};

const LOOKUP_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of lookups of a step that is still running. After that, it is left for a later provisioning
/// attempt.
const MAX_LOOKUPS: u32 = 30;
/// Maximum number of failed lookups. After that, the step is left for a later provisioning attempt.
const LOOKUP_TRIES: u32 = 4;
/// Maximum number of repetitions of an idempotent action to find out its outcome.
const MAX_REPEATS: u32 = 3;
/// Maximum length of a recorded error, in characters.
const MAX_REASON: usize = 300;

/// A call to make, or to finish after an interruption.
#[derive(Debug)]
pub(super) struct PendingCall {
    /// `attempt` counts the attempts so far, including those before an interruption.
    pub call: StepCall,
    /// Position among the undo calls of the step; `None` for the step itself.
    pub undo_index: Option<usize>,
    /// Maximum number of attempts from now on. With 0, only the outcome of an earlier attempt is found out.
    pub tries: u32,
    pub retry: StepRetry,
    /// The last attempt was sent, but its outcome is unknown.
    pub is_outcome_unknown: bool,
    /// False if its attributes can't be read from the stored records, so that the call can't be repeated.
    pub has_readable_attrs: bool,
}

/// How a call ended. Its record has been written, unless the outcome is unknown.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CallEnd {
    Done,
    /// The error contains no secrets.
    Failed(String),
    /// It is unknown whether the call was executed.
    Unknown {
        why: String,
        /// If false, only an operator can find out the outcome.
        may_resolve_later: bool,
    },
    /// No further attempt may start.
    Stopped,
}

/// What is known about an attempt without an answer.
enum LookupOutcome {
    Answer(Result<Executed, CallError>),
    /// Nothing, but the call can be repeated.
    Repeat,
    End(CallEnd),
}

impl PendingCall {
    fn sent_record(&self, at_ms: i64) -> LedgerRecord {
        let StepCall { step, provider, action, key, attempt, attrs, .. } = self.call.clone();
        match self.undo_index {
            Some(index) => LedgerRecord::UndoSent { step, index, attempt },
            None => LedgerRecord::Sent { step, provider, action, key, attempt, at_ms, attrs: Some(attrs) },
        }
    }

    fn done_record(&self, done: Executed, ms: u64) -> LedgerRecord {
        let step = self.call.step.clone();
        if let Some(index) = self.undo_index {
            return LedgerRecord::Undone { step, index };
        }
        let undo = Some(done.undo.into_iter().collect());
        LedgerRecord::Ok { step, ms, outputs: Some(done.outputs), undo }
    }

    fn failed_record(&self, error: &ProviderError, clean: bool) -> LedgerRecord {
        let (step, message) = (self.call.step.clone(), error_for_record(&error.to_string()));
        if let Some(index) = self.undo_index {
            return LedgerRecord::UndoFailed { step, index, error: message };
        }
        let undo = Some(error.more.undo.clone().into_iter().collect());
        LedgerRecord::Failed { step, error: message, clean, undo }
    }

    /// Whether this error of a repeated call also tells the outcome of the attempt before. A temporary error
    /// doesn't, unless the provider says how much was done. For an undo any answer will do, because a failed
    /// undo stays due.
    fn is_settled_by(&self, error: &CallError) -> bool {
        let is_final = !error.code().may_retry() || error.error.more.state.is_some();
        error.outcome == CallOutcome::Failed && (self.undo_index.is_some() || is_final)
    }
}

impl StepContext {
    /// Makes a call, and repeats it while it certainly had no effect. Returns `None` if the log has another owner
    /// now.
    pub(super) async fn call(&self, pending: &mut PendingCall) -> Option<CallEnd> {
        let is_undo = pending.undo_index.is_some();
        // `repeats` counts the attempts that only serve to learn an unknown outcome.
        let (mut attempts_made, mut repeats, mut last_error) = (0, 0, String::new());
        let mut sent = None;

        loop {
            // With no earlier attempt in doubt, `Repeat` simply makes the next one, or the first.
            let known = if pending.is_outcome_unknown {
                self.look_up(pending, repeats).await
            } else {
                LookupOutcome::Repeat
            };
            let answer = match known {
                LookupOutcome::Answer(answer) => {
                    pending.is_outcome_unknown = false;
                    answer
                }
                LookupOutcome::End(CallEnd::Unknown { why, may_resolve_later }) => {
                    return Some(unknown_outcome(&last_error, why, may_resolve_later));
                }
                LookupOutcome::End(end) => return Some(end),
                LookupOutcome::Repeat => {
                    repeats += u32::from(pending.is_outcome_unknown);
                    attempts_made += 1;
                    pending.call.attempt = pending.call.attempt.saturating_add(1);

                    if !self.write(pending.sent_record((self.wall_ms)())).await {
                        return None;
                    }
                    // Check again after the write, because the disk may be slow.
                    if (self.stops)() {
                        return self.abort_before_send(pending).await;
                    }

                    sent = Some(Instant::now());
                    self.mask_error(self.port.execute(pending.call.clone()).await)
                }
            };

            let error = match answer {
                Err(error) if error.outcome == CallOutcome::Unknown => {
                    pending.is_outcome_unknown = true;
                    last_error = error.to_string();
                    continue;
                }
                Err(error) if pending.is_outcome_unknown && !pending.is_settled_by(&error) => {
                    return Some(unknown_outcome(
                        &last_error,
                        format!("the retry also failed: {error}"),
                        true,
                    ));
                }
                // Only the provider's reply to this undo says that there is nothing to undo.
                Err(error)
                    if !(is_undo && error.outcome == CallOutcome::Failed && error.code().is_undone()) =>
                {
                    error
                }
                // Done, or there was nothing to undo.
                done => {
                    let ms = sent.map_or(0, |sent: Instant| whole_ms(sent.elapsed()));
                    let record = pending.done_record(done.unwrap_or_default(), ms);
                    return self.write(record).await.then_some(CallEnd::Done);
                }
            };

            pending.is_outcome_unknown = false;
            let was_sent = error.outcome == CallOutcome::Failed;
            let error = error.error;
            // `clean`: it certainly had no effect. Only then may a step that reached the provider be retried.
            // Undos and unsent calls are retried unless the refusal is permanent.
            let clean = !was_sent || (!is_undo && pending.retry.had_no_effect(&error));
            let may_retry = if was_sent && !is_undo {
                clean && pending.retry.covers(&error.code)
            } else {
                !is_permanent_refusal(&error.code)
            };

            if !self.write(pending.failed_record(&error, clean)).await {
                return None;
            }

            if !may_retry || attempts_made >= pending.tries {
                return Some(CallEnd::Failed(error_for_record(&error.to_string())));
            }
            if !self.wait(error.more.retry_after.unwrap_or_else(|| pending.retry.delay(attempts_made))).await
            {
                return Some(CallEnd::Stopped);
            }
        }
    }

    /// Ends a call whose attempt is recorded but may not be sent. An unknown outcome of an earlier attempt
    /// stays unknown.
    async fn abort_before_send(&self, pending: &PendingCall) -> Option<CallEnd> {
        let record = LedgerRecord::NotSent { step: pending.call.step.clone(), index: pending.undo_index };
        (pending.is_outcome_unknown || self.write(record).await).then_some(CallEnd::Stopped)
    }

    /// Finds out the outcome of a call without an answer.
    async fn look_up(&self, pending: &PendingCall, repeats: u32) -> LookupOutcome {
        let unknown_outcome =
            |why: String, may_resolve_later| LookupOutcome::End(CallEnd::Unknown { why, may_resolve_later });
        let StepCall { provider, action, key, .. } = &pending.call;
        let (mut running, mut failed) = (0, 0);
        loop {
            let delay = match self.mask_error(self.port.lookup(provider.clone(), key.clone()).await) {
                Ok(LookupResult::Done(done)) => return LookupOutcome::Answer(Ok(done)),
                Ok(LookupResult::Failed(error)) => {
                    return LookupOutcome::Answer(Err(CallError::answered(*error)));
                }
                Ok(LookupResult::Absent) => {
                    let what = "the provider did not receive the call";
                    return LookupOutcome::Answer(Err(CallError::refused(ErrorCode::Unavailable, what)));
                }
                Ok(LookupResult::Running) => {
                    running += 1;
                    if running == MAX_LOOKUPS {
                        return unknown_outcome(
                            "the provider reports that the call is still running".to_owned(),
                            true,
                        );
                    }
                    LOOKUP_DELAY
                }
                // The provider has no lookup. What remains is to repeat the call, if that is safe.
                Err(error) if *error.code() == ErrorCode::UnknownMethod => break,
                Err(error) => {
                    failed += 1;
                    if failed == LOOKUP_TRIES {
                        return unknown_outcome(
                            format!("the provider could not report the state of the call: {error}"),
                            true,
                        );
                    }
                    LOOKUP_DELAY.saturating_mul(failed)
                }
            };

            if !self.wait(delay).await {
                return LookupOutcome::End(CallEnd::Stopped);
            }
        }

        let is_safe = if pending.has_readable_attrs {
            self.mask_error(self.port.repeatable(provider.clone(), action.clone()).await)
        } else {
            Ok(false)
        };

        match is_safe {
            Ok(true) if repeats == MAX_REPEATS => {
                unknown_outcome("the outcome is still unknown after several retries".to_owned(), true)
            }
            Ok(true) if (self.stops)() => LookupOutcome::End(CallEnd::Stopped),
            Ok(true) => LookupOutcome::Repeat,
            Ok(false) => {
                let why = "the provider does not support `lookup`, and the action is not idempotent, so it is \
                    not safe to retry";
                unknown_outcome(why.to_owned(), false)
            }
            Err(error) => unknown_outcome(format!("the provider is not available: {error}"), true),
        }
    }

    fn mask_error<T>(&self, answer: Result<T, CallError>) -> Result<T, CallError> {
        answer.map_err(|error| error.with_texts(&*self.mask))
    }
}

fn unknown_outcome(last_error: &str, why: String, may_resolve_later: bool) -> CallEnd {
    let why = if last_error.is_empty() { why } else { format!("{last_error}; {why}") };
    CallEnd::Unknown { why: error_for_record(&why), may_resolve_later }
}

pub(crate) fn error_for_record(text: &str) -> String {
    escape_bounded(text, MAX_REASON)
}

/// True if a retry would be refused too, until the configuration or the provider changes.
const fn is_permanent_refusal(code: &ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::InvalidRequest
            | ErrorCode::UnknownMethod
            | ErrorCode::UnknownAction
            | ErrorCode::ValidationFailed
            | ErrorCode::Denied
            | ErrorCode::Host(
                HostCode::BadSchema
                    | HostCode::UnsupportedProtocol
                    | HostCode::ChecksumMismatch
                    | HostCode::SchemaChanged
                    | HostCode::FrameTooLarge
            )
    )
}

/// A boxed future that is not `Send`.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepCall {
    pub step: String,
    /// The provider's name in the configuration.
    pub provider: String,
    pub action: String,
    /// May contain secrets.
    pub attrs: Members,
    /// Whether the response should contain an undo.
    pub undo: UndoRequest,
    /// True if this call undoes an earlier one.
    pub is_undo: bool,
    /// Identifies the call. All attempts use the same key.
    pub key: String,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// `None` uses the timeout of the action or the provider.
    pub timeout: Option<Duration>,
}

/// How steps reach their providers.
pub trait StepPort: Send + Sync {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>>;
    /// Like [`Self::execute`], for a step of this server. The provider's log lines then name the server, and an
    /// error has the last of them.
    fn execute_for(&self, _server: &str, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        self.execute(call)
    }
    /// Looks up the outcome of the call with this key.
    fn lookup(&self, provider: String, key: String) -> Boxed<Result<LookupResult, CallError>>;
    /// Asks whether an action is idempotent, so that it can be repeated with the same attributes.
    fn repeatable(&self, provider: String, action: String) -> Boxed<Result<bool, CallError>>;
    /// Whether the provider is part of Quartermaster, so that we know how its attributes are read.
    fn is_builtin(&self, _provider: &str) -> bool {
        false
    }
}

/// The providers by their names in the configuration.
#[derive(Debug, Clone, Default)]
pub struct Providers {
    handles: BTreeMap<String, ProviderHandle>,
}

impl Providers {
    pub fn new(handles: impl IntoIterator<Item = ProviderHandle>) -> Self {
        Self { handles: handles.into_iter().map(|handle| (handle.name().to_owned(), handle)).collect() }
    }

    fn get(&self, name: &str) -> Result<ProviderHandle, CallError> {
        self.handles.get(name).cloned().ok_or_else(|| {
            let message = format!("the provider `{name}` no longer exists");
            CallError::host(CallOutcome::NotSent, HostCode::Closed, message)
        })
    }

    /// Executes a call. If `cancelled` completes first, cancels it; its answer then says what was done.
    pub fn execute_until(
        &self,
        call: StepCall,
        progress: Option<ProgressSink>,
        cancelled: impl Future<Output = ()> + 'static,
    ) -> Boxed<Result<Executed, CallError>> {
        self.execute_about(None, call, progress, cancelled)
    }

    fn execute_about(
        &self,
        about: Option<Arc<str>>,
        call: StepCall,
        progress: Option<ProgressSink>,
        cancelled: impl Future<Output = ()> + 'static,
    ) -> Boxed<Result<Executed, CallError>> {
        let handle = self.get(&call.provider);
        Box::pin(async move {
            let handle = handle?;
            let StepCall { step, action, mut attrs, undo, key, attempt, timeout, is_undo, .. } = call;

            // Undo calls come from the provider itself, so their paths are already absolute.
            if !is_undo && let Some(declared) = handle.start().await?.actions.get(&action) {
                absolute_paths(&declared.attrs, &mut attrs, handle.folder());
            }

            // A key begins with the id of the run: `RUN/STEP`.
            let run = key.split('/').next().unwrap_or_default().to_owned();
            let context = CallContext { run, step, attempt, key, deadline_ms: None, traceparent: None };
            let context = if handle.is_builtin() {
                // A builtin only needs the name of the server, for its log.
                about.as_deref().map(|server| CallContext { run: server.to_owned(), ..context })
            } else {
                Some(context)
            };
            let request = ProviderRequest::Execute(Execute { action, attrs, undo, context });
            let call = ProviderCall { request, timeout, about };

            let reply = handle.call_until(call, progress, cancelled).await?;
            reply.executed().ok_or_else(|| unexpected_reply(CallOutcome::Unknown))
        })
    }
}

impl StepPort for Providers {
    fn is_builtin(&self, provider: &str) -> bool {
        self.handles.get(provider).is_some_and(ProviderHandle::is_builtin)
    }

    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        self.execute_until(call, None, std::future::pending())
    }

    fn execute_for(&self, server: &str, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        let is_exec = self.handles.get(&call.provider).is_some_and(ProviderHandle::starts_programs);
        let result = self.execute_about(Some(server.into()), call, None, std::future::pending());

        Box::pin(async move {
            result.await.map_err(|mut error| {
                // The log of `builtin/exec` may arrive after its reply, whose detail has the same lines.
                if let Some(lines) = error.error.detail.take_if(|_| is_exec) {
                    error.stderr = lines.lines().map(str::to_owned).collect();
                }
                error
            })
        })
    }

    fn lookup(&self, provider: String, key: String) -> Boxed<Result<LookupResult, CallError>> {
        let handle = self.get(&provider);
        Box::pin(async move {
            match handle?.call(ProviderCall::new(ProviderRequest::Lookup(key)), None).await? {
                ProviderReply::Found(found) => Ok(found),
                _ => Err(unexpected_reply(CallOutcome::NotSent)),
            }
        })
    }

    fn repeatable(&self, provider: String, action: String) -> Boxed<Result<bool, CallError>> {
        let handle = self.get(&provider);
        Box::pin(async move {
            let schema = handle?.start().await?;
            Ok(schema.actions.get(&action).is_some_and(|action| action.idempotent))
        })
    }
}

fn unexpected_reply(outcome: CallOutcome) -> CallError {
    CallError::refused(
        ErrorCode::InternalError,
        "internal error: the provider's response belongs to another request",
    )
    .with_outcome(outcome)
}
