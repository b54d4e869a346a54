//! Stores what the engine must know about a module's current change after a crash: how to undo it, whether
//! it is a rollback, and which of its files wait for their programs to be notified.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::engine_socket::RevisionId;
use quartermaster_mesh_proto::plan::OnChange;
use redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{DatabaseBatch, DatabaseError, DatabaseStore, EngineDatabase, UnreadableRow, json};
use crate::engine::disk::{FileAttributes, FilePath};

/// A [`ChangeRecord`] as JSON, by module. Most modules have no row.
pub(super) const CHANGES: TableDefinition<'_, &str, &str> = TableDefinition::new("changes");

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChangeRecord {
    /// The files that are being changed, in that order. The rest of the database knows nothing of this yet.
    pub steps: Vec<UndoStep>,
    /// The backups of a change that is complete, until they are deleted.
    pub obsolete: Vec<FilePath>,
    /// The module's revision, if a rollback has brought it back.
    pub rolled_back_to: Option<RevisionId>,
    /// The files of a rollback have yet to be written.
    pub is_rollback_due: bool,
    /// By path.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unnotified: BTreeMap<String, UnnotifiedFile>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub started: Vec<StartedCommand>,
}

/// A pending `on-change` command that has been started, and has not failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartedCommand {
    pub words: Vec<String>,
    /// The number of the pending action.
    pub number: u64,
    pub starts: u32,
}

/// A file that has changed, and whose program has not been notified successfully.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnnotifiedFile {
    /// The action that the plan had for it. When the plan gets another one, that replaces `actions`.
    pub planned: Option<OnChange>,
    /// After a rollback, these include the action of the plan that was rolled back.
    pub actions: BTreeSet<OnChange>,
}

/// How to undo the change of one file, whether or not it has happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UndoStep {
    pub path: FilePath,
    /// Where the old file is kept; `None` if there was none.
    pub backup: Option<FilePath>,
    /// SHA-256 of the new file; `None` if the file is deleted.
    pub sha256: Option<String>,
    /// The file is the engine's alone, so no edit of another program has to be preserved.
    pub is_owned: bool,
    /// The path is a declared directory, and not a file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_directory: bool,
    /// The old attributes of that directory, or of the old file's directory if that has to make room for a
    /// file.
    #[serde(rename = "old_folder")]
    pub old_directory: Option<FileAttributes>,
    /// The directories that are created for the new file, deepest first.
    #[serde(rename = "new_folders")]
    pub new_directories: Vec<FilePath>,
}

impl EngineDatabase {
    pub(crate) fn change_of(&self, module: &str) -> ChangeRecord {
        self.changes.get(module).cloned().unwrap_or_default()
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = (&String, &ChangeRecord)> {
        self.changes.iter()
    }

    pub(super) fn apply_change(&mut self, module: String, record: ChangeRecord) {
        if record == ChangeRecord::default() {
            self.changes.remove(&module);
        } else {
            self.changes.insert(module, record);
        }
    }

    pub(super) fn read_changes(&mut self, transaction: &ReadTransaction) -> Result<(), DatabaseError> {
        for row in transaction.open_table(CHANGES)?.iter()? {
            let (module, text) = row?;
            let key = module.value().to_owned();

            match serde_json::from_str(text.value()) {
                Ok(record) => self.apply_change(key, record),
                Err(error) => self.unreadable.push(UnreadableRow {
                    table: "changes",
                    key,
                    module: None,
                    text: text.value().to_owned(),
                    why: error.to_string(),
                }),
            }
        }
        Ok(())
    }
}

impl DatabaseBatch {
    /// Sets the record of a module, unless the database already has it.
    pub(crate) fn set_change(&mut self, database: &EngineDatabase, module: &str, record: ChangeRecord) {
        if database.change_of(module) != record {
            self.change = Some((module.to_owned(), record));
        }
    }
}

impl DatabaseStore {
    pub(crate) fn edit_change(
        &mut self,
        module: &str,
        edit: impl FnOnce(&mut ChangeRecord),
    ) -> Result<(), DatabaseError> {
        let mut record = self.database.change_of(module);
        edit(&mut record);

        let mut batch = DatabaseBatch::default();
        batch.set_change(&self.database, module, record);
        self.write_batch(batch)
    }
}

pub(super) fn write_change(
    transaction: &WriteTransaction,
    module: &str,
    record: &ChangeRecord,
) -> Result<(), DatabaseError> {
    let mut table = transaction.open_table(CHANGES)?;
    if *record == ChangeRecord::default() {
        table.remove(module)?;
    } else {
        table.insert(module, json(record)?.as_str())?;
    }

    Ok(())
}
