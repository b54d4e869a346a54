//! Reads run records (`record.rs`) of earlier formats. Each line is a JSON object, whose field `t` is its kind.
//!
//! A record is append-only, so its old lines stay on the disk as they are and are converted while they are read. A line
//! `format` separates them from the lines that this version adds.
//!
//! Records of HCL scenarios are undone like any other. Their variables and outputs are not needed for that.
//!
//! `sent` precedes a call, and `ok` or `failed` follows it; a failure is `clean` if it certainly had no effect.
//! `undoing` starts the undo, whose lines have the `index` of the call among those that undo one step.

use std::path::Path;

use quartermaster_kit::provider::{Members, Value};

use super::StepsError;
use super::record::{RunHeader, SEALED};

/// What format 1 has in place of a secret that it didn't encrypt.
const MASKED: &str = "***";

/// The recorded file that defines the providers of a run. Fails if that is an HCL scenario.
pub(super) fn recorded_file<'h>(header: &'h RunHeader, record: &Path) -> Result<&'h Path, StepsError> {
    if header.scenario.is_none() {
        return Ok(Path::new(&header.file));
    }

    Err(StepsError::Input(format!(
        "cannot read the providers from {}, because HCL scenarios are no longer supported: define them under \
            `providers` in a YAML file, and run `quartermaster steps undo {} --file providers.yaml`",
        header.file,
        record.display()
    )))
}

/// Whether a scenario recorded this undo action although it could not evaluate all of its attributes. Without
/// them, the call could remove something else, so it must never be sent.
pub(super) fn is_incomplete_undo(action: &str) -> bool {
    action.ends_with(" (incomplete)")
}

/// The format of a record whose first line doesn't state it. Only format 1 calls that line `run`.
pub(crate) fn format_of(first: &Members) -> u64 {
    if first.get("t").and_then(Value::as_str) == Some("run") { 1 } else { 2 }
}

/// Converts a line to the current format. Returns `None` for a line that is only informative. What isn't
/// valid in its own format is passed on, so that the reader reports it.
pub(crate) fn line(format: u64, mut line: Members) -> Option<Members> {
    if format > 1 {
        return Some(line);
    }

    // Some releases appended lines of format 2 to a record of format 1 without a line `format`. So each
    // conversion must leave a line unchanged that is already in the new form.
    match line.get("t").and_then(Value::as_str).unwrap_or_default() {
        "unknown" | "outputs" => return None,
        "run" => {
            line.insert("t".to_owned(), "began".into());
        }
        "sent" => {
            line.remove("undo");
            insert_default(&mut line, "at_ms", 0_u64);
        }
        "ok" => {
            insert_default(&mut line, "ms", 0_u64);
            if let Some(outputs) = line.get_mut("outputs") {
                mark_masked_as_lost(outputs);
            }
            make_undo_a_list(&mut line);
        }
        "failed" => {
            rename(&mut line, "nothing_done", "clean");
            insert_default(&mut line, "clean", false);
            insert_default(&mut line, "error", "");
            make_undo_a_list(&mut line);
        }
        "undoing" => insert_default(&mut line, "why", ""),
        "undo_sent" => rename(&mut line, "call", "index"),
        "undone" => {
            rename(&mut line, "call", "index");
            insert_default(&mut line, "index", 0_u64);
        }
        "undo_failed" => {
            rename(&mut line, "call", "index");
            insert_default(&mut line, "error", "");
        }
        _ => {}
    }

    Some(line)
}

fn rename(line: &mut Members, old: &str, new: &str) {
    if let Some(value) = line.remove(old) {
        line.insert(new.to_owned(), value);
    }
}

fn insert_default(line: &mut Members, name: &str, value: impl Into<Value>) {
    line.entry(name.to_owned()).or_insert_with(|| value.into());
}

/// Makes `undo` a list. Format 1 has a list only for several calls, and no field for none.
fn make_undo_a_list(line: &mut Members) {
    let calls = match line.remove("undo") {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::List(calls)) => calls,
        Some(call) => vec![call],
    };
    line.insert("undo".to_owned(), calls.into());
}

/// Marks a value as lost if a part of it was masked, so that the mask is never used in place of the secret.
/// `SEALED` holds an encrypted value, and null there reads as one that can't be decrypted.
fn mark_masked_as_lost(value: &mut Value) {
    if value.to_json().contains(MASKED) {
        *value = Value::object([(SEALED, Value::Null)]);
    }
}
