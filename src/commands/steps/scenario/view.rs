//! The lines that `quartermaster apply` and `undo` print, as text or as JSON objects that begin with `event`.
//!
//! These commands for HCL scenarios get the same [`RunEvent`]s as `quartermaster steps`, but keep their own
//! wording and JSON members, on which scripts rely.

use std::fmt::Write as _;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_kit::provider::{Progress, Value};
use quartermaster_kit::time::whole_ms;
use quartermaster_providers::provider::CallError;
use quartermaster_providers::steps::{EntryState, Ledger, LedgerRecord, StepEntry};

use crate::commands::steps::output::{RunEvent, RunOutput, RunView};
use crate::commands::steps::undo::NOTHING_TO_UNDO;

/// Shown in place of a secret value.
pub(crate) const SENSITIVE: &str = "(sensitive)";
/// Each line has a status of `steps undo`, a tab, and the value that scripts expect from `undo --json` in its
/// place.
const UNDO_STATUSES: &str = include_str!("undo_statuses.tsv");

#[derive(Debug, Default)]
pub struct ScenarioView(Mutex<CurrentCall>);

/// What later lines need to know about the call in progress. There is only one at a time.
#[derive(Debug, Default)]
struct CurrentCall {
    /// When an undo was sent.
    began: Option<Instant>,
    /// The recorded error of its last attempt.
    failure: Option<String>,
    /// The last error, with the details and the standard error that the record lacks.
    error: Option<CallError>,
}

/// Shows an event with these members, or `text`.
pub(crate) fn emit(output: &RunOutput, event: &str, members: &[(&str, Value)], text: &str) {
    let mut json = format!("{{\"event\":\"{event}\"");
    for (name, value) in members {
        // Writing to a string can't fail.
        let _ = write!(json, ",\"{name}\":{}", output.secrets.mask_value(value).to_json());
    }
    output.line(text, &(json + "}"));
}

/// Shows an event about a step. Its text is the label, the action and `rest`.
pub(crate) fn emit_step(output: &RunOutput, event: &str, step: &str, members: &[(&str, Value)], rest: &str) {
    let label = if event == "undo_failed" { "not undone" } else { event };
    let mut all = vec![("step", Value::from(step))];
    all.extend_from_slice(members);
    emit(output, event, &all, &format!("{label} action.{step}{rest}"));
}

impl ScenarioView {
    fn call(&self) -> MutexGuard<'_, CurrentCall> {
        self.0.lock()
    }

    /// Shows that an action starts.
    pub fn begin(&self, output: &RunOutput, step: &str) {
        *self.call() = CurrentCall::default();
        emit_step(output, "run", step, &[], "");
    }

    /// Shows that an action has failed for good, with what its provider has said about it.
    pub fn failed(&self, output: &RunOutput, step: &str, error: &str) {
        let call = self.call().error.take();
        let detail = call.as_ref().and_then(|call| call.error.detail.as_ref());
        let error = detail.map_or_else(|| error.to_owned(), |detail| format!("{error}: {detail}"));
        let lines = call.map(|call| call.stderr).unwrap_or_default();

        let mut rest = format!(": {error}");
        for line in &lines {
            rest.push_str("\n  stderr: ");
            rest.push_str(line);
        }

        let stderr: Vec<Value> = lines.iter().map(|line| Value::from(line.as_str())).collect();
        emit_step(output, "failed", step, &[("error", error.into()), ("stderr", stderr.into())], &rest);
    }

    /// Shows a record that was written. A failed attempt is held back until it is known whether another
    /// follows.
    fn recorded(&self, output: &RunOutput, record: &LedgerRecord, ledger: &Ledger) {
        let mut call = self.call();
        match record {
            LedgerRecord::Failed { error, .. } => call.failure = Some(error.clone()),
            LedgerRecord::Sent { step, attempt: 2.., .. } => {
                if let Some(why) = call.failure.take() {
                    emit_step(output, "again", step, &[("why", why.as_str().into())], &format!(": {why}"));
                }
            }
            LedgerRecord::Ok { step, ms, .. } => {
                emit_step(output, "ok", step, &[("ms", (*ms).into())], &format!(" ({ms}ms)"));
            }
            // A step that is skipped with a reason had invalid attributes, and `apply` shows it as failed.
            LedgerRecord::Skipped { step, why: None } => emit_step(output, "skipped", step, &[], ""),
            LedgerRecord::Undoing { why } => {
                call.failure = None;
                emit(output, "undoing", &[("why", why.as_str().into())], &format!("undoing: {why}"));
            }
            LedgerRecord::UndoSent { step, index, .. } => {
                call.began = Some(Instant::now());
                let action =
                    ledger.entry(step).and_then(|entry| undo_action(entry, *index)).unwrap_or_default();
                emit_step(output, "undo", step, &[("action", action.into())], &format!(" by {action}"));
            }
            LedgerRecord::Undone { step, .. } => {
                let ms = call.began.take().map_or(0, |began| whole_ms(began.elapsed()));
                emit_step(output, "undone", step, &[("ms", ms.into())], &format!(" ({ms}ms)"));
            }
            LedgerRecord::UndoFailed { step, error, .. } => {
                emit_step(
                    output,
                    "undo_failed",
                    step,
                    &[("error", error.as_str().into())],
                    &format!(": {error}"),
                );
            }
            _ => {}
        }
    }
}

impl RunView for ScenarioView {
    fn show(&self, event: RunEvent<'_>, output: &RunOutput) {
        match event {
            RunEvent::Recorded { record, ledger, .. } => self.recorded(output, record, ledger),
            RunEvent::Progress { step, progress } => show_progress(output, step, progress),
            RunEvent::CallFailed(error) => self.call().error = Some(error.clone()),
            RunEvent::Permanent(StepEntry { step, provider, .. }) => {
                warn(
                    output,
                    &format!(
                        "action.{step} cannot be undone: the provider `{provider}` returned no undo action"
                    ),
                );
            }
            RunEvent::Warning(what) => warn(output, what),
            RunEvent::Left(left) => {
                emit(output, "left", &[("what", left.to_string().into())], &format!("left {left}"));
            }
            RunEvent::NothingToUndo(why) => end(output, NOTHING_TO_UNDO, why),
            RunEvent::End { status, why, .. } => {
                if let Some(why) = why {
                    warn(output, why);
                }
                end(output, status, status);
            }
        }
    }
}

/// Progress is only shown as JSON, with the members that the provider has sent.
fn show_progress(output: &RunOutput, step: &str, progress: Progress) {
    if !output.json {
        return;
    }

    let members = [
        ("done", progress.done.map(Value::from)),
        ("total", progress.total.map(Value::from)),
        ("message", progress.message.map(Value::from)),
    ];
    let members: Vec<_> = members.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    emit_step(output, "progress", step, &members, "");
}

fn warn(output: &RunOutput, what: &str) {
    emit(output, "warning", &[("what", what.into())], &format!("warning: {what}"));
}

/// Shows the last line of a command.
pub fn end(output: &RunOutput, status: &str, text: &str) {
    let expected = UNDO_STATUSES.lines().find_map(|line| line.strip_prefix(status)?.strip_prefix('\t'));
    emit(output, "end", &[("status", expected.unwrap_or(status).into())], text);
}

/// The action of a step's undo call with this index.
fn undo_action(entry: &StepEntry, index: usize) -> Option<&str> {
    match &entry.state {
        EntryState::Done(_, undos) | EntryState::Failed { undo: undos, .. } => {
            Some(&undos.as_ref()?.get(index)?.call.action)
        }
        EntryState::Sent => None,
    }
}
