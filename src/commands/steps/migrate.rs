//! Reads records of earlier formats.
//!
//! A record is only ever appended to, so its old lines stay on the disk as they are and are converted while they are read. A line
//! `format` separates them from the lines that this version adds.

use quartermaster_kit::provider::{Members, Value};

use super::record::SEALED;

/// What format 1 has in place of a secret that it didn't encrypt.
const MASKED: &str = "***";

/// The format of a record whose first line doesn't state it.
pub fn format_of(first: &Members) -> u64 {
    if first.get("t").and_then(Value::as_str) == Some("run") { 1 } else { 2 }
}

/// Converts a line to the current format. Returns `None` for a line that is only informative. What isn't valid in its own format
/// is passed on, so that the reader reports it.
pub fn line(format: u64, mut line: Members) -> Option<Members> {
    if format > 1 {
        return Some(line);
    }
    // Each conversion accepts its own result: versions that wrote format 2 without stating it also appended to these records.
    match line.get("t").and_then(Value::as_str).unwrap_or_default() {
        "unknown" | "outputs" => return None,
        "run" => {
            line.insert("t".to_owned(), "began".into());
            if let Some(Value::Object(variables)) = line.get_mut("vars") {
                variables.values_mut().for_each(lose_masked);
            }
        }
        "sent" => {
            line.remove("undo");
            or_default(&mut line, "at_ms", 0_u64);
        }
        "ok" => {
            or_default(&mut line, "ms", 0_u64);
            line.get_mut("outputs").into_iter().for_each(lose_masked);
            list_undo(&mut line);
        }
        "failed" => {
            rename(&mut line, "nothing_done", "clean");
            or_default(&mut line, "clean", false);
            or_default(&mut line, "error", "");
            list_undo(&mut line);
        }
        "undoing" => or_default(&mut line, "why", ""),
        "undo_sent" => rename(&mut line, "call", "index"),
        "undone" => {
            rename(&mut line, "call", "index");
            or_default(&mut line, "index", 0_u64);
        }
        "undo_failed" => {
            rename(&mut line, "call", "index");
            or_default(&mut line, "error", "");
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

fn or_default(line: &mut Members, name: &str, value: impl Into<Value>) {
    line.entry(name.to_owned()).or_insert_with(|| value.into());
}

/// Format 1 has a list only for several calls, and no member for none.
fn list_undo(line: &mut Members) {
    let calls = match line.remove("undo") {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::List(calls)) => calls,
        Some(call) => vec![call],
    };
    line.insert("undo".to_owned(), calls.into());
}

/// Marks a value as lost if a part of it was masked, so that the mask is never used in place of the secret.
fn lose_masked(value: &mut Value) {
    if value.to_json().contains(MASKED) {
        *value = Value::object([(SEALED, Value::Null)]);
    }
}
