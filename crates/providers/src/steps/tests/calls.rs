//! Tests of one call: its attempts, and how an unknown outcome is resolved.

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_kit::provider::{
    DoneState, ErrorCode, Executed, HostCode, Invocation, LookupResult, Members, ProviderError, UndoRequest,
};
use tokio::time::Instant;

use super::super::call::{CallEnd, PendingCall};
use super::super::*;
use super::world::{context, lost};
use crate::provider::{CallError, CallOutcome};

/// What the provider answers next.
enum Says {
    Executed(Result<Executed, CallError>),
    Found(Result<LookupResult, CallError>),
    Repeatable(Result<bool, CallError>),
}

/// A provider with prepared answers. Records what it is asked.
#[derive(Default)]
struct Script {
    says: Mutex<VecDeque<Says>>,
    asked: Mutex<Vec<String>>,
}

impl Script {
    fn next(&self, asked: String) -> Says {
        self.asked.lock().unwrap().push(asked);
        self.says.lock().unwrap().pop_front().expect("it is asked more than expected")
    }
}

impl StepPort for Script {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        let Says::Executed(answer) = self.next(format!("send {}", call.attempt)) else { panic!() };
        Box::pin(ready(answer))
    }

    fn lookup(&self, _: String, _: String) -> Boxed<Result<LookupResult, CallError>> {
        let Says::Found(found) = self.next("lookup".to_owned()) else { panic!() };
        Box::pin(ready(found))
    }

    fn repeatable(&self, _: String, _: String) -> Boxed<Result<bool, CallError>> {
        let Says::Repeatable(answer) = self.next("repeatable?".to_owned()) else { panic!() };
        Box::pin(ready(answer))
    }
}

/// Which call is made: a step, or its undo.
#[derive(Clone, Copy, PartialEq)]
enum Made {
    Step,
    Undo,
    /// A step of which only the outcome is found out.
    Settle,
}

/// Makes a call with two attempts. Returns what the provider was asked, and how the call ended.
async fn make(made: Made, is_outcome_unknown: bool, says: Vec<Says>) -> String {
    let script = Arc::new(Script { says: Mutex::new(says.into()), asked: Mutex::default() });
    let call = StepCall {
        step: "a".to_owned(),
        provider: "p".to_owned(),
        action: "make".to_owned(),
        attrs: Members::new(),
        undo: UndoRequest::Auto,
        is_undo: made == Made::Undo,
        key: "r/a".to_owned(),
        attempt: 0,
        timeout: None,
    };

    let undo_index = (made == Made::Undo).then_some(0);
    let tries = if made == Made::Settle { 0 } else { 2 };
    let mut pending = PendingCall {
        call,
        undo_index,
        tries,
        retry: StepRetry::DEFAULT,
        is_outcome_unknown,
        has_readable_attrs: true,
    };

    let clean = Arc::new(AtomicBool::new(false));
    let told = Arc::clone(&clean);
    let write: WriteRecord = Arc::new(move |record| {
        told.store(matches!(record, LedgerRecord::Failed { clean: true, .. }), Ordering::Relaxed);
        Box::pin(ready(()))
    });
    let context = StepContext { write, ..context(script.clone(), Ledger::default()) };

    let ended = match context.call(&mut pending).await.unwrap() {
        CallEnd::Done => "done".to_owned(),
        CallEnd::Failed(error) => {
            let word = if clean.load(Ordering::Relaxed) { "clean" } else { "failed" };
            format!("{word} {}", error.trim_end_matches(": x"))
        }
        CallEnd::Unknown { may_resolve_later, .. } => format!("unknown, later {may_resolve_later}"),
        CallEnd::Stopped => "stopped".to_owned(),
    };

    assert!(script.says.lock().unwrap().is_empty(), "it asks less than expected");
    let mut asked = std::mem::take(&mut *script.asked.lock().unwrap());
    asked.push(ended);
    asked.join(", ")
}

fn done() -> Says {
    Says::Executed(Ok(Executed::default()))
}

fn answered(code: ErrorCode) -> Says {
    Says::Executed(Err(CallError::answered(ProviderError::new(code, "x"))))
}

fn not_sent(code: HostCode) -> Says {
    Says::Executed(Err(CallError::host(CallOutcome::NotSent, code, "x")))
}

fn no_answer() -> Says {
    Says::Executed(Err(lost()))
}

fn no_lookup() -> Says {
    Says::Found(Err(CallError::refused(ErrorCode::UnknownMethod, "x")))
}

#[tokio::test(start_paused = true)]
async fn only_calls_without_an_effect_are_repeated() {
    use Made::{Step, Undo};
    let cases: Vec<(Made, Vec<Says>, &str)> = vec![
        (Step, vec![done()], "send 1, done"),
        (Step, vec![answered(ErrorCode::Unavailable), done()], "send 1, send 2, done"),
        (
            Step,
            vec![answered(ErrorCode::RateLimited), answered(ErrorCode::RateLimited)],
            "send 1, send 2, clean rate_limited",
        ),
        (Step, vec![not_sent(HostCode::Overloaded), done()], "send 1, send 2, done"),
        (Step, vec![not_sent(HostCode::ChecksumMismatch)], "send 1, clean host.checksum_mismatch"),
        (Step, vec![answered(ErrorCode::Conflict)], "send 1, clean conflict"),
        (Step, vec![answered(ErrorCode::ExecuteFailed)], "send 1, failed execute_failed"),
        (
            Undo,
            vec![answered(ErrorCode::ExecuteFailed), answered(ErrorCode::NotFound)],
            "send 1, send 2, done",
        ),
        (Undo, vec![answered(ErrorCode::Denied)], "send 1, failed denied"),
        (
            Undo,
            vec![answered(ErrorCode::InternalError), answered(ErrorCode::InternalError)],
            "send 1, send 2, failed internal_error",
        ),
    ];

    for (made, says, expected) in cases {
        assert_eq!(make(made, false, says).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_outcomes_are_looked_up_or_retried_if_idempotent() {
    use Made::{Settle, Step, Undo};

    let found = |found| Says::Found(Ok(found));
    let failed = |code| found(LookupResult::Failed(Box::new(ProviderError::new(code, "x"))));
    let down = || Says::Found(Err(CallError::host(CallOutcome::NotSent, HostCode::Closed, "x")));
    let safe = |safe| Says::Repeatable(Ok(safe));
    let cases: Vec<(Made, bool, Vec<Says>, &str)> = vec![
        (
            Step,
            false,
            vec![no_answer(), found(LookupResult::Done(Executed::default()))],
            "send 1, lookup, done",
        ),
        (Step, false, vec![no_answer(), found(LookupResult::Absent), done()], "send 1, lookup, send 2, done"),
        (
            Step,
            true,
            vec![found(LookupResult::Running), failed(ErrorCode::ExecuteFailed)],
            "lookup, lookup, failed execute_failed",
        ),
        (
            Settle,
            true,
            vec![found(LookupResult::Absent)],
            "lookup, clean unavailable: the provider did not receive the call",
        ),
        (Settle, true, vec![no_lookup(), safe(true), done()], "lookup, repeatable?, send 1, done"),
        (Settle, true, vec![no_lookup(), safe(false)], "lookup, repeatable?, unknown, later false"),
        (
            Settle,
            true,
            vec![down(), down(), down(), down()],
            "lookup, lookup, lookup, lookup, unknown, later true",
        ),
        (
            Step,
            true,
            vec![no_lookup(), Says::Repeatable(Err(lost()))],
            "lookup, repeatable?, unknown, later true",
        ),
        // The result of a repetition does not tell the outcome of the earlier attempt.
        (
            Step,
            true,
            vec![no_lookup(), safe(true), answered(ErrorCode::Unavailable)],
            "lookup, repeatable?, send 1, unknown, later true",
        ),
        (
            Step,
            true,
            vec![no_lookup(), safe(true), not_sent(HostCode::Closed)],
            "lookup, repeatable?, send 1, unknown, later true",
        ),
        (Undo, true, vec![no_lookup(), safe(false)], "lookup, repeatable?, unknown, later false"),
        (
            Undo,
            true,
            vec![no_lookup(), safe(true), answered(ErrorCode::NotFound)],
            "lookup, repeatable?, send 1, done",
        ),
    ];

    for (made, is_outcome_unknown, says, expected) in cases {
        assert_eq!(make(made, is_outcome_unknown, says).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_number_of_attempts_is_limited() {
    let mut says = Vec::new();
    for _ in 0..3 {
        says.extend([no_lookup(), Says::Repeatable(Ok(true)), no_answer()]);
    }
    says.extend([no_lookup(), Says::Repeatable(Ok(true))]);

    let made = make(Made::Settle, true, says).await;
    assert!(made.ends_with("send 3, lookup, repeatable?, unknown, later true"), "{made}");
}

#[tokio::test(start_paused = true)]
async fn the_state_and_undo_of_a_failure_are_used() {
    let failure = |state, undo: Option<Invocation>| {
        let mut error = ProviderError::new(ErrorCode::Unavailable, "x").with_state(state);
        error.more.undo = undo;
        error.more.retry_after = Some(Duration::from_secs(9));
        Says::Executed(Err(CallError::answered(error)))
    };

    let began = Instant::now();
    let again = make(Made::Step, false, vec![failure(DoneState::None, None), done()]).await;
    assert_eq!((again.as_str(), began.elapsed()), ("send 1, send 2, done", Duration::from_secs(9)));

    let partial = make(Made::Step, false, vec![failure(DoneState::Partial, None)]).await;
    assert_eq!(partial, "send 1, failed unavailable");

    let undo = Some(Invocation { action: "drop".to_owned(), attrs: BTreeMap::default() });
    let with_undo = make(Made::Step, false, vec![failure(DoneState::None, undo)]).await;
    assert_eq!(with_undo, "send 1, failed unavailable");
}
