//! Stores checkpoints in the database.
//!
//! A checkpoint has a module's files as they were while it had a revision that could not be written, for example
//! because a value was missing. They can't be rendered from that revision, so a rollback to it takes them from
//! here.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::engine_socket::{FileFailure, RevisionId};
use redb::{ReadTransaction, ReadableTable as _, TableDefinition};
use serde::{Deserialize, Serialize};

use super::{
    DatabaseBatch, DatabaseError, DatabaseStore, DisplacedFile, EngineDatabase, FileEntry, UnreadableRow,
};

/// The checkpoints of each module as a JSON list, by module.
pub(super) const CHECKPOINTS: TableDefinition<'_, &str, &str> = TableDefinition::new("checkpoints");

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub revision: RevisionId,
    /// The revisions that the module has had since. It is empty while this is the current one.
    pub later: Vec<RevisionId>,
    /// By path. A file is added just before a later revision changes it.
    pub files: BTreeMap<String, EarlierFile>,
}

/// The state of a path at the time of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum EarlierFile {
    /// The module had no file there, so a rollback removes what it has written since.
    Foreign,
    Saved {
        /// Its encrypted content, with the entry that the database had for it.
        file: Box<DisplacedFile>,
        /// Its SHA-256 before and after the last write, as long as only the engine has changed it. That of a
        /// missing file is empty. A rollback takes any other hash as a sign that somebody has edited it.
        unedited: [String; 2],
    },
    /// The module declared a directory there, or that the file is absent.
    Empty(Box<FileEntry>),
    /// It could not be saved.
    Lost(FileFailure),
}

impl Checkpoint {
    pub(crate) const fn is_current(&self) -> bool {
        self.later.is_empty()
    }
}

impl EngineDatabase {
    pub(crate) fn checkpoints(&self, module: &str) -> &[Checkpoint] {
        self.checkpoints.get(module).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn modules_with_checkpoints(&self) -> Vec<String> {
        self.checkpoints.keys().cloned().collect()
    }

    pub(super) fn read_checkpoints(&mut self, transaction: &ReadTransaction) -> Result<(), DatabaseError> {
        for row in transaction.open_table(CHECKPOINTS)?.iter()? {
            let (module, text) = row?;
            let key = module.value().to_owned();

            match serde_json::from_str(text.value()) {
                Ok(checkpoints) => {
                    self.checkpoints.insert(key, checkpoints);
                }
                Err(error) => self.unreadable.push(UnreadableRow {
                    table: "checkpoints",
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

impl DatabaseStore {
    /// Replaces all checkpoints of a module. Nothing is written if they are the same.
    pub(crate) fn set_checkpoints(
        &mut self,
        module: &str,
        all: Vec<Checkpoint>,
    ) -> Result<(), DatabaseError> {
        if self.database.checkpoints(module) == all {
            return Ok(());
        }

        self.write_batch(DatabaseBatch {
            checkpoints: Some((module.to_owned(), all)),
            ..DatabaseBatch::default()
        })
    }
}
