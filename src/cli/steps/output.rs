//! What `quartermaster steps` shows, as text or JSON: the plan before any step runs, and what happens during
//! a run.
//!
//! A run reports [`RunEvent`]s to its [`RunOutput`], which masks secrets and prints.

use std::fmt::Write as _;

use quartermaster_common::child::printable;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_kit::provider::{Progress, UndoRequest, Value};
use quartermaster_providers::provider::CallError;
use quartermaster_providers::steps::{Ledger, LedgerRecord, PartialValue, StepEntry, UnresolvedStep};

use super::record::RunSecrets;
use super::undo::NOTHING_TO_UNDO;
use crate::cli::check::steps::PlannedStep;
use crate::cli::provider::explained;

/// The steps as text, in order, with their attributes and how they are undone.
pub(crate) fn to_text(steps: &[PlannedStep<'_>]) -> String {
    let mut out = String::new();
    for (number, step) in (1..).zip(steps) {
        let config = step.config;
        let condition = match (step.runs, &config.when) {
            (Some(false), _) => ", skipped".to_owned(),
            (None, Some(when)) => format!(", if {}", when.to_json()),
            _ => String::new(),
        };
        // Writing to a string can't fail.
        let _ = writeln!(out, "{number}. {}: {} {}{condition}", config.name, config.provider, config.action);
        if step.runs == Some(false) {
            continue;
        }

        let width = step.attrs.keys().map(|name| name.chars().count()).max().unwrap_or_default();
        for (name, value) in &step.attrs {
            let (_, value) = displayed_attribute(step, name, value);
            let _ = writeln!(out, "   {name:width$} = {}", value.to_json());
        }

        let undo = match (config.undo, step.action.returns_undo) {
            (UndoRequest::Never, _) => "never undone",
            (_, Some(true)) => "can be undone by the provider",
            (_, Some(false)) => "cannot be undone",
            (_, None) => "can be undone only if the provider returns an undo action",
        };
        let _ = writeln!(out, "   {undo}");
    }
    out
}

/// The steps as one JSON object.
pub(crate) fn to_json(steps: &[PlannedStep<'_>]) -> String {
    let steps = steps.iter().map(|step| {
        let attrs = step
            .attrs
            .iter()
            .map(|(name, value)| (name, Value::object([displayed_attribute(step, name, value)])));
        Value::object([
            ("step", step.config.name.as_str().into()),
            ("provider", step.config.provider.as_str().into()),
            ("action", step.config.action.as_str().into()),
            ("runs", step.runs.map_or(Value::Null, Value::from)),
            ("attrs", attrs.collect()),
        ])
    });
    Value::object([("steps", steps.collect())]).to_json()
}

/// What the plan shows for an attribute, with its label in JSON: a mask, the value, or the expression if the
/// value isn't known yet.
fn displayed_attribute(step: &PlannedStep<'_>, name: &str, value: &PartialValue) -> (&'static str, Value) {
    match value {
        _ if step.action.attrs.get(name).is_some_and(|attr| attr.sensitive) => ("sensitive", "***".into()),
        PartialValue::Known(value) => ("value", value.clone()),
        _ => ("expression", step.config.attrs.get(name).cloned().unwrap_or_default()),
    }
}

#[derive(Debug)]
pub(super) enum RunEvent<'e> {
    /// An entry was written to the run record. `json` is its line with secrets masked.
    Recorded {
        record: &'e LedgerRecord,
        json: &'e str,
    },
    Progress {
        step: &'e str,
        progress: Progress,
    },
    /// A call has failed. Its record follows, unless the outcome is unknown.
    CallFailed(&'e CallError),
    NoUndoAction(&'e StepEntry),
    Unresolved(&'e UnresolvedStep),
    /// An undo has nothing to do, for this reason.
    NothingToUndo(&'e str),
    /// The run or the undo has ended. `json` is the last line of the record.
    End {
        status: &'e str,
        why: Option<&'e str>,
        json: &'e str,
    },
}

/// Shows what happens, as text or as JSON lines.
#[derive(Debug, Clone)]
pub(super) struct RunOutput {
    pub json: bool,
    pub secrets: RunSecrets,
}

impl RunOutput {
    pub(super) fn show(&self, event: RunEvent<'_>) {
        match event {
            RunEvent::Recorded { record, json, .. } => {
                if let Some(text) = describe(record) {
                    self.line(&text, json);
                }
            }
            RunEvent::Progress { step, progress } => self.progress(step, progress),
            RunEvent::CallFailed(error) => say(&format!("{}\n", self.secrets.mask(&explained(error)))),
            RunEvent::NoUndoAction(StepEntry { step, provider, .. }) => {
                let members = vec![("step", step.as_str().into()), ("provider", provider.as_str().into())];
                let text =
                    format!("cannot be undone: {step} (the provider `{provider}` returned no undo action)");
                self.note("permanent", members, &text);
            }
            RunEvent::Unresolved(left) => {
                let text = left.to_string();
                self.note("left", vec![("what", text.as_str().into())], &format!("left: {text}"));
            }
            RunEvent::NothingToUndo(why) => self.note("end", vec![("status", NOTHING_TO_UNDO.into())], why),
            RunEvent::End { status, why: None, json } => self.line(status, json),
            RunEvent::End { status, why: Some(why), json } => self.line(&format!("{status}: {why}"), json),
        }
    }

    /// Shows the steps that can't be undone, because their providers returned no undo.
    pub(crate) fn show_steps_without_undo(&self, ledger: &Ledger) {
        for entry in ledger.permanent() {
            self.show(RunEvent::NoUndoAction(entry));
        }
    }

    /// Shows a line. With `--json`, shows `json` instead.
    pub(super) fn line(&self, text: &str, json: &str) {
        let line = if self.json {
            json.to_owned()
        } else {
            let masked = self.secrets.mask(text);
            masked.lines().map(|line| printable(line.as_bytes())).collect::<Vec<_>>().join("\n")
        };

        // A writer can't be shared between threads, so each line gets a new one.
        Out::stdout().text(&format!("{line}\n"));
    }

    /// Shows a line that isn't part of the record.
    pub(super) fn note(&self, kind: &str, members: Vec<(&str, Value)>, text: &str) {
        let json: Value = [("t", kind.into())].into_iter().chain(members).collect();
        self.line(text, &self.secrets.mask_value(&json).to_json());
    }

    fn progress(&self, step: &str, progress: Progress) {
        let done = progress.done.map(Value::from);
        let total = progress.total.map(Value::from);
        let message = progress.message.unwrap_or_default();

        let count = match (&done, &total) {
            (Some(done), Some(total)) => format!(" {} of {}", done.to_json(), total.to_json()),
            (Some(done), None) => format!(" {}", done.to_json()),
            _ => String::new(),
        };
        let text = format!("progress {step}:{count} {message}");

        let members = vec![
            ("step", step.into()),
            ("done", done.unwrap_or_default()),
            ("total", total.unwrap_or_default()),
            ("message", message.into()),
        ];
        self.note("progress", members, &text);
    }
}

/// A record as text for people.
fn describe(record: &LedgerRecord) -> Option<String> {
    Some(match record {
        LedgerRecord::Sent { step, attempt: 1, .. } => format!("run {step}"),
        LedgerRecord::Sent { step, attempt, .. } => format!("run {step}, attempt {attempt}"),
        LedgerRecord::Ok { step, ms, .. } => format!("ok {step} ({ms} ms)"),
        LedgerRecord::Failed { step, error, .. } => format!("failed {step}: {error}"),
        LedgerRecord::Skipped { step, why: None } => format!("skipped {step}"),
        LedgerRecord::Skipped { step, why: Some(why) } => format!("skipped {step}: {why}"),
        LedgerRecord::NotSent { step, .. } => format!("not sent {step}"),
        LedgerRecord::Undoing { why } => format!("undoing: {why}"),
        LedgerRecord::UndoSent { step, .. } => format!("undo {step}"),
        LedgerRecord::Undone { step, .. } => format!("undone {step}"),
        LedgerRecord::UndoFailed { step, error, .. } => format!("not undone {step}: {error}"),
        LedgerRecord::Began { .. } | LedgerRecord::Decided => return None,
    })
}
