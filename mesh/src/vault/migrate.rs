//! Converts the rows in which the vault's store had changes of secrets up to format 3.
//!
//! They become one record for each module, in one transaction. They are recognised by their names, because
//! the store's version may have been raised by a command that doesn't read them.

use std::collections::BTreeMap;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::revision::{ModuleBatches, SecretBatchId, module_of};

use super::record::{ModuleChanges, PreviousValues, StagedChange, StagedState, WriteIntent};
use super::staging::{STAGED, record_row, staged_row};
use super::{SecretStore, SecretValue, StorageError};

/// Prefixes of rows, each followed by the name of a module.
const BATCHES: &str = "batches/";
const PREPARED: &str = "prepared/";
const CHANGING: &str = "changing/";
/// Followed by a secret. It has a change number of the staged value, and its batch at that time.
const STAGED_IN: &str = "staged-in/";

pub(super) fn convert_changes(store: &mut SecretStore) -> Result<(), StorageError> {
    let mut records = BTreeMap::<String, ModuleChanges>::new();

    for (module, _) in store.list_below(BATCHES) {
        let batches: ModuleBatches = store.get_json(&format!("{BATCHES}{module}"))?.unwrap_or_default();
        let record = records.entry(module.to_owned()).or_default();
        record.active = batches.active;
        record.applied = batches.applied;
    }

    for (module, _) in store.list_below(PREPARED) {
        let prepared = store.get_json(&format!("{PREPARED}{module}"))?.unwrap_or_default();
        records.entry(module.to_owned()).or_default().prepared = prepared;
    }

    for (module, _) in store.list_below(CHANGING) {
        let changing = store.get_json::<(WriteIntent, PreviousValues)>(&format!("{CHANGING}{module}"))?;
        let writing = changing.map(|(intent, previous)| WriteIntent { previous, ..intent });
        records.entry(module.to_owned()).or_default().writing = writing;
    }

    let unconverted = store.list_below(STAGED).filter(|(name, _)| !store.has(&record_row(module_of(name))));
    for (name, _) in unconverted {
        let version = staged_version(store, name)?;
        let staged = StagedChange { version, is_deletion: false, standing: StagedState::Released };
        records.entry(module_of(name).to_owned()).or_default().staged.insert(name.to_owned(), staged);
    }

    let mut rows = Vec::new();
    for (module, record) in &records {
        rows.push((record_row(module), Some(SecretValue::new(encode(record)))));
    }
    for prefix in [BATCHES, PREPARED, CHANGING, STAGED_IN] {
        rows.extend(store.list_below(prefix).map(|(rest, _)| (format!("{prefix}{rest}"), None)));
    }

    // The number of the last change must stay in the past, or the store wouldn't be recognised as a backup.
    if !rows.is_empty() {
        store.change_all(&rows, WallClock::from_seconds(0), &[])?;
    }
    Ok(())
}

/// The batch of a staged value, or else the number of its change. Running rollouts know it by this.
fn staged_version(store: &SecretStore, name: &str) -> Result<u64, StorageError> {
    let change = store.highest_version_of(&[staged_row(name)]);

    Ok(match store.get_json::<(u64, SecretBatchId)>(&format!("{STAGED_IN}{name}"))? {
        Some((noted, batch)) if noted == change => batch.0,
        _ => change,
    })
}
