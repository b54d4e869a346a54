//! The rows of the vault's store that let several secrets of a module change together.
//!
//! A *batch* is a set of secrets that an operator has set in one change. It can be *prepared* first, and
//! takes effect when the *declaration*, the signed description of the mesh, names it. `service/batches.rs`
//! carries out these steps with three rows for each module:
//!
//! - `prepared/<module>` has the values that wait for a declaration to name their batch.
//! - `changing/<module>` has a change while its values are written one by one, because an external store has
//!   no transactions. No secret of the module is sent until it is finished, if necessary after a restart.
//! - `batches/<module>` names the *active* batches, whose values machines get now: two during a rollout.

use std::collections::BTreeMap;

use quartermaster_kit::time::WallClock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{SecretValue, StorageError, Vault};
use crate::wire::message::encode;
use crate::wire::revision::{ActiveBatches, BatchId, MAX_BATCHES, ModuleBatches, module_of};

const PREPARED: &str = "prepared/";
const CHANGING: &str = "changing/";
const BATCHES: &str = "batches/";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct NewValue {
    pub name: String,
    pub value: SecretValue,
    /// Set if it is *staged*: kept beside the old value while a rollout hands it out machine by machine. Each
    /// machine switches to all values of this batch at once.
    pub staged_in: Option<BatchId>,
}

/// New values of one module that machines must get all together or not at all.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SecretChange {
    /// The account for the audit log.
    pub by: String,
    pub values: Vec<NewValue>,
    /// The active batches afterwards, and the prepared ones that the values come from.
    pub activation: Option<(ActiveBatches, Vec<BatchId>)>,
}

impl BatchId {
    /// A new ID. It has at most 53 bits, so that any JSON reader can represent it as the version of a staged
    /// value.
    pub fn random() -> Self {
        Self(rand::random_range(1..1 << 53))
    }
}

/// The prepared batches of a module with their values, the oldest first.
pub(super) type PreparedBatches = Vec<(BatchId, Vec<NewValue>)>;

impl Vault {
    /// Reads a row that holds JSON.
    pub(super) fn read_row<T: DeserializeOwned>(&self, row: &str) -> Result<Option<T>, StorageError> {
        let Some(text) = self.store.get(row)? else { return Ok(None) };

        // The parser's error is dropped, because it may quote a value.
        serde_json::from_slice(text.expose()).map_err(|_| StorageError::Newer(format!("the row of {row}")))
    }

    pub(super) fn write_row(
        &mut self,
        row: &str,
        content: &impl Serialize,
        now: WallClock,
    ) -> Result<(), StorageError> {
        self.store.put(row, &SecretValue::new(encode(content)), now, &[]).map(drop)
    }

    pub(super) fn batches(&self, module: &str) -> Result<ModuleBatches, StorageError> {
        Ok(self.read_row(&format!("{BATCHES}{module}"))?.unwrap_or_default())
    }

    pub(super) fn all_batches(&self) -> Result<BTreeMap<String, ModuleBatches>, StorageError> {
        let modules = self.store.list_below(BATCHES);
        modules.map(|(module, _)| Ok((module.to_owned(), self.batches(module)?))).collect()
    }

    pub(super) fn prepared(&self, module: &str) -> Result<PreparedBatches, StorageError> {
        Ok(self.read_row(&format!("{PREPARED}{module}"))?.unwrap_or_default())
    }

    fn write_batches(
        &mut self,
        module: &str,
        mut batches: ModuleBatches,
        prepared: &PreparedBatches,
        now: WallClock,
    ) -> Result<(), StorageError> {
        let row = format!("{PREPARED}{module}");
        if prepared.is_empty() {
            self.store.delete(&row, now, &[])?;
        } else {
            self.write_row(&row, prepared, now)?;
        }

        batches.prepared = prepared.iter().map(|(id, _)| *id).collect();
        self.write_row(&format!("{BATCHES}{module}"), &batches, now)
    }

    /// Adds a prepared batch. One that is never declared, because the operator's command was killed, stays
    /// until newer ones displace it.
    pub(super) fn prepare(
        &mut self,
        module: &str,
        batch: (BatchId, Vec<NewValue>),
        now: WallClock,
    ) -> Result<(), StorageError> {
        let mut prepared = self.prepared(module)?;
        prepared.push(batch);

        let excess = prepared.len().saturating_sub(MAX_BATCHES);
        prepared.drain(..excess);

        self.write_batches(module, self.batches(module)?, &prepared, now)
    }

    /// Drops the prepared values of a name, so that they can't overwrite a later change.
    pub(super) fn supersede(&mut self, name: &str, now: WallClock) -> Result<(), StorageError> {
        let module = module_of(name);
        let mut prepared = self.prepared(module)?;
        let is_prepared = prepared.iter().flat_map(|(_, values)| values).any(|value| value.name == name);
        if !is_prepared {
            return Ok(());
        }

        for (_, values) in &mut prepared {
            values.retain(|value| value.name != name);
        }
        self.write_row(&format!("{PREPARED}{module}"), &prepared, now)
    }

    /// Records the active batches of a module, and that the `applied` ones are no longer prepared.
    pub(super) fn note_activation(
        &mut self,
        module: &str,
        active: ActiveBatches,
        applied: &[BatchId],
        now: WallClock,
    ) -> Result<(), StorageError> {
        let mut prepared = self.prepared(module)?;
        prepared.retain(|(id, _)| !applied.contains(id));

        let mut batches = ModuleBatches { active, ..self.batches(module)? };
        // The latest go to the front, so that the oldest are forgotten.
        batches.applied.splice(..0, applied.iter().copied());
        batches.applied.truncate(MAX_BATCHES);
        self.write_batches(module, batches, &prepared, now)
    }

    /// Whether a change of this module's secrets must look at the rows of its batches first.
    pub(super) fn has_pending(&self, module: &str) -> bool {
        self.is_changing(module) || self.store.has(&format!("{PREPARED}{module}"))
    }

    pub(super) fn is_changing(&self, module: &str) -> bool {
        self.store.has(&changing_row(module))
    }

    pub(super) fn changing_modules(&self) -> Vec<String> {
        self.store.list_below(CHANGING).map(|(module, _)| module.to_owned()).collect()
    }
}

pub(super) fn changing_row(module: &str) -> String {
    format!("{CHANGING}{module}")
}
