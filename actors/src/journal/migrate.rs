//! Converts the journal from the formats of earlier releases, when it is opened at startup. A crash leaves either the
//! old journal or the complete new one.
//!
//! The table `ROSTER` has each server's state, `ATTEMPT_ENTRIES` the running provisioning attempts, `ATTEMPTS` the finished
//! ones, and `STEPS` their provider steps. `VALUES` has each server's record: its credentials, and whether it is
//! confirmed.
//!
//! Two releases wrote the format number 1: the first with rows of format 1, and the second with rows of format 2. A
//! file that both have used has rows of both formats, so each row is recognized by its shape. A row of neither
//! shape stays as it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use redb::{ReadableTable as _, WriteTransaction};
use serde::Deserialize;
use serde_json::{Value, json};

use super::facts::{SplitSnapshot, split_snapshots};
use super::state_dir::{FILE, StateDirectory};
use super::store::{
    ATTEMPT_ENTRIES, ATTEMPTS, FORMAT, META, ROSTER, STEPS, StoreError, UNREADABLE, VALUES, open_database,
};
use crate::model::reason::FailureReason;

/// Converts the journal in the state directory from `old_format` to the current one. After an error, the old
/// journal is unchanged.
///
/// `split` separates the facts from a server's *snapshot*, the encrypted copy of what it reported and was sent.
pub(super) fn convert(
    directory: &StateDirectory,
    old_format: u64,
    split: SplitSnapshot,
) -> Result<(), StoreError> {
    if old_format < 5 {
        directory.replace_by_copy(|path| convert_file(directory, path, old_format, split))?;
    } else {
        // From format 5 on, a journal stores the identity of its file (`origin.rs`). After a crash, a converted
        // copy would count as restored from a backup, so convert in place.
        convert_file(directory, &directory.path.join(FILE), old_format, split)?;
    }

    tracing::info!(path = %directory.path.display(), "converted the journal to format {FORMAT}");
    Ok(())
}

/// Converts a file in one transaction.
pub(super) fn convert_file(
    directory: &StateDirectory,
    path: &Path,
    old_format: u64,
    split: SplitSnapshot,
) -> Result<(), StoreError> {
    open_database(|builder| {
        let database = builder.open(path)?;
        let transaction = database.begin_write()?;

        if old_format == 1 {
            drop_overtaken_attempts(&transaction)?;
            convert_format_1_rows(&transaction)?;
        }
        // Format 3 has one record for each server, where format 2 had a second value while it was unconfirmed. The
        // merge also runs on files of format 3, where it changes nothing unless such a value is left.
        if old_format < 4 {
            merge_pending(&transaction)?;
        }
        // Format 4 adds which machine owns each name. That needs no conversion, but a version that would ignore the
        // ownership must not open the file.

        // Format 5 stores the reason of each failure. Its records also have new fields, but `servers` reads their
        // earlier forms, because a cluster's bucket has them too. What `admission` has added for removed and
        // short-lived machines changes none of its rows either.
        if old_format < 5 {
            add_reasons(&transaction)?;
        }
        // Format 6 needs no conversion either. It has the rows that 0.4.0 wrote under the number 5, and keeps out
        // version 0.3.0, which would drop their outstanding steps.
        //
        // Format 7 has the facts in a table of their own. Without `seal`, the journal's encryption key, the snapshots
        // can't be decrypted and stay as they are.
        if let Some(seal) = &directory.seal {
            split_snapshots(&transaction, seal, split)?;
        }

        transaction.open_table(META)?.insert("format", FORMAT)?;
        Ok(transaction.commit()?)
    })
}

/// Converts the rows of format 1 to format 2.
fn convert_format_1_rows(transaction: &WriteTransaction) -> Result<(), redb::Error> {
    convert_table(&mut transaction.open_table(ROSTER)?, convert_server)?;
    convert_table(&mut transaction.open_table(ATTEMPT_ENTRIES)?, convert_attempt_entry)?;
    convert_table(&mut transaction.open_table(STEPS)?, convert_step_record)?;

    let mut attempts = transaction.open_table(ATTEMPTS)?;
    let mut changed = Vec::new();
    for row in attempts.iter()? {
        let (attempt_id, value) = row?;
        let (host, text) = value.value();
        if let Some(text) = converted_text(text, convert_attempt) {
            changed.push((attempt_id.value(), host.to_owned(), text));
        }
    }

    for (attempt_id, host, text) in changed {
        attempts.insert(attempt_id, (host.as_str(), text.as_str()))?;
    }
    Ok(())
}

/// Merges the value `pending.HOST` of each unconfirmed server into its record, `credential.HOST`.
fn merge_pending(transaction: &WriteTransaction) -> Result<(), redb::Error> {
    let mut values = transaction.open_table(VALUES)?;
    let mut records = Vec::new();
    for row in values.range("pending."..)? {
        let (key, text) = row?;
        let Some(host) = key.value().strip_prefix("pending.") else { break };

        let known = values.get(format!("credential.{host}").as_str())?;
        let version = known.and_then(|known| parsed(known.value()).get("version")?.as_i64()).unwrap_or(0);
        if let Some(record) = converted_text(text.value(), |pending| pending_record(pending, version)) {
            records.push((host.to_owned(), record));
        }
    }

    for (host, record) in records {
        values.insert(format!("credential.{host}").as_str(), record.as_str())?;
        values.remove(format!("pending.{host}").as_str())?;
    }
    Ok(())
}

/// Turns the value of an unconfirmed server into a record. Its version has to exceed `replaced_version`.
fn pending_record(pending: &mut Value, replaced_version: i64) -> Option<()> {
    let mut record = pending.get("credential")?.as_object()?.clone();
    // The old version number also serves as the time at which the change began.
    let started = record.get("version")?.as_i64()?;
    let phase = match pending.get("phase")?.as_str()? {
        // `called` is the stored name of the phase `expected`: the server should enter provisioning mode.
        "returning" => "called",
        "undecided" => "returned",
        "lost" => "lost",
        _ => "restarting",
    };

    let change = json!({
        "started": started,
        "revision": pending.get("revision")?,
        "is_renewal": pending.get("is_renewal")?,
    });
    let added = json!({
        "version": started.max(replaced_version).saturating_add(1),
        "phase": phase,
        "since": started,
        "seen": started,
        "change": change,
        "token": pending.get("token"),
    });

    record.extend(added.as_object()?.clone());
    *pending = record.into();
    Some(())
}

/// Adds a `reason` to each server's last failure, which is in the server's own row and in the first row of its
/// running attempt.
fn add_reasons(transaction: &WriteTransaction) -> Result<(), redb::Error> {
    convert_table(&mut transaction.open_table(ROSTER)?, add_reason)?;
    convert_table(&mut transaction.open_table(ATTEMPT_ENTRIES)?, |row| {
        add_reason(row.pointer_mut("/started/server")?)
    })
}

fn add_reason(server: &mut Value) -> Option<()> {
    let failure = server.get_mut("failure")?.as_object_mut()?;
    let cause = failure.get("cause")?.as_str()?;
    // The rules or helper have only deferred this server, so there is no reason to store.
    if cause == "deferred" {
        return None;
    }

    // `cause` is a metric label. The reason, by which operators see servers grouped, is derived from it and from the
    // text of the error.
    let reason = FailureReason::of_old_message(cause, failure.get("error")?.as_str()?);
    failure.insert("reason".to_owned(), reason.name().into());
    Some(())
}

/// Changes a row to a later format. Returns `None` if the row has to stay as it is.
type Conversion = fn(&mut Value) -> Option<()>;

fn convert_table<K: redb::Key + 'static>(
    table: &mut redb::Table<'_, K, &'static str>,
    conversion: Conversion,
) -> Result<(), redb::Error> {
    let mut changed = Vec::new();
    for row in table.iter()? {
        let (key, text) = row?;
        if let Some(text) = converted_text(text.value(), conversion) {
            changed.push((K::as_bytes(&key.value()).as_ref().to_vec(), text));
        }
    }

    for (key, text) in &changed {
        table.insert(K::from_bytes(key), text.as_str())?;
    }
    Ok(())
}

/// The new text of a row; `None` if it stays as it is.
fn converted_text(text: &str, conversion: impl FnOnce(&mut Value) -> Option<()>) -> Option<String> {
    let old: Value = serde_json::from_str(text).ok()?;
    let mut new = old.clone();
    conversion(&mut new)?;
    (new != old).then(|| new.to_string())
}

/// Removes the attempts of format 1 whose server the second release has worked on since.
///
/// That release left them in the file, because it could not read them. Continuing one now would send an outdated
/// configuration. Their copies stay in the table `unreadable`.
fn drop_overtaken_attempts(transaction: &WriteTransaction) -> Result<(), redb::Error> {
    let mut open_attempts = transaction.open_table(ATTEMPT_ENTRIES)?;
    let roster = transaction.open_table(ROSTER)?;
    let copies = transaction.open_table(UNREADABLE)?;

    // Find each host's latest attempt, whether finished or running.
    let mut latest = BTreeMap::new();
    let mut note_attempt = |host: &str, attempt_id: u64| {
        let known = latest.entry(host.to_owned()).or_insert(attempt_id);
        *known = attempt_id.max(*known);
    };
    for row in transaction.open_table(ATTEMPTS)?.iter()? {
        let (attempt_id, value) = row?;
        let (host, _) = value.value();
        note_attempt(host, attempt_id.value());
    }

    let mut left_behind = Vec::new();
    for row in open_attempts.iter()? {
        let (key, text) = row?;
        let (attempt_id, number) = key.value();
        let entry = parsed(text.value());
        let Some(host) = entry.get("host").and_then(Value::as_str) else { continue };
        note_attempt(host, attempt_id);

        // Only format 1 has the field `began`. A copy shows that the second release has tried to read the row.
        let is_copied = copies.get(("cycles", format!("{attempt_id} {number}").as_str()))?.is_some();
        if is_copied && entry.get("began").is_some() {
            left_behind.push((attempt_id, host.to_owned()));
        }
    }

    let mut overtaken = BTreeSet::new();
    for (attempt_id, host) in left_behind {
        // Only format 2 has the field `state`.
        let is_saved_since =
            roster.get(host.as_str())?.is_some_and(|row| parsed(row.value()).get("state").is_some());
        if is_saved_since || latest.get(&host).is_some_and(|latest| *latest > attempt_id) {
            overtaken.insert(attempt_id);
        }
    }

    Ok(open_attempts.retain(|(attempt_id, _), _| !overtaken.contains(&attempt_id))?)
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

/// The state of a server in format 1.
///
/// `Held` follows a successful attempt, and `Cooling` is the delay before a retry.
#[derive(Debug, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
enum Format1State {
    Idle,
    Held { ending: Format1Result, since_ms: i64, began_ms: i64, confirmed: bool },
    Cooling { since_ms: i64, until_ms: i64, began_ms: i64 },
    GaveUp { since_ms: i64 },
}

/// How the successful attempt of a server in the state `Held` ended.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Format1Result {
    Provisioned,
    Updating,
    ShutDown,
    AlreadyServing,
}

fn convert_server(row: &mut Value) -> Option<()> {
    let deferred = row.pointer("/failure/cause").is_some_and(|cause| cause == "deferred");
    let row = row.as_object_mut()?;

    let state = match serde_json::from_value(row.remove("stand")?).ok()? {
        Format1State::Idle => json!({"name": "waiting"}),
        Format1State::Held { ending, since_ms, began_ms, confirmed } => {
            let serving = |by_event| json!({"name": "serving", "since_ms": since_ms, "by_event": by_event});
            let restarting = |command| json!({"name": "restarting", "command": command, "since_ms": since_ms, "began_ms": began_ms});
            match ending {
                Format1Result::Provisioned if confirmed => serving(true),
                Format1Result::AlreadyServing => serving(false),
                Format1Result::Provisioned => restarting("restart"),
                Format1Result::Updating => restarting("update"),
                Format1Result::ShutDown => restarting("shut_down"),
            }
        }
        Format1State::Cooling { since_ms, until_ms, began_ms } => json!({
            "name": "retrying", "since_ms": since_ms, "until_ms": until_ms, "began_ms": began_ms, "deferred": deferred,
        }),
        Format1State::GaveUp { since_ms } => json!({"name": "failed", "since_ms": since_ms}),
    };
    row.insert("state".to_owned(), state);

    if let Some(Value::Object(failure)) = row.get_mut("failure") {
        // Only the last failure is known to have this cause.
        let at_ms = failure.get("at_ms")?.clone();
        failure.insert("since_ms".to_owned(), at_ms);
        rename(failure.get_mut("cause"), &[UNDO_STEP_NAMES]);
    }
    Some(())
}

fn convert_attempt_entry(row: &mut Value) -> Option<()> {
    if row.get("entry")? != "began" {
        rename_steps(row);
        return Some(());
    }

    let mut started = row.get_mut("began")?.take();
    let fields = started.as_object_mut()?;
    let mut saved = fields.remove("standing")?;
    convert_server(&mut saved)?;
    fields.insert("server".to_owned(), saved);
    *row = json!({"entry": "started", "host": row.get("host")?, "started": started});
    Some(())
}

fn convert_attempt(row: &mut Value) -> Option<()> {
    rename(Some(row.get_mut("ending")?), &[("already_serving", "serving"), ("taken_back", "undone")]);
    rename(row.get_mut("cause"), &[UNDO_STEP_NAMES]);
    rename_steps(row);
    Some(())
}

/// The public part of a record is JSON in a string. The encrypted part is the same in both formats.
fn convert_step_record(row: &mut Value) -> Option<()> {
    let record = row.get_mut("record")?;
    let undoing = |record: &mut Value| {
        rename(Some(record.get_mut("t")?), &[("taking_back", "undoing")]);
        Some(())
    };
    *record = converted_text(record.as_str()?, undoing)?.into();
    Some(())
}

/// The old and the new name of the step that undoes provider steps, and of its cause.
const UNDO_STEP_NAMES: (&str, &str) = ("take_back", "undo");

fn rename_steps(row: &mut Value) {
    let Some(Value::Array(steps)) = row.get_mut("steps") else { return };
    for step in steps {
        rename(step.get_mut("step"), &[UNDO_STEP_NAMES]);
    }
}

fn rename(value: Option<&mut Value>, names: &[(&str, &str)]) {
    if let Some(value) = value
        && let Some((_, new)) = names.iter().find(|(old, _)| value == old)
    {
        *value = (*new).into();
    }
}
