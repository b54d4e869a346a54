//! Reads the rows that the journal doesn't keep in memory once they are written: facts, the details of servers, and
//! finished attempts. These rows are most of its size, and [`JournalHandle`] only needs them for one server at a time.
//! A row leaves memory only when its latest version is on disk.
//!
//! If the file has to be replaced, details and attempts are loaded into memory again, because their total size is
//! limited. Facts are copied from file to file (`facts.rs`).
//!
//! To *release* a row is to drop its text, and to keep only a note that the file has it.

use std::collections::HashSet;
use std::sync::Arc;

use quartermaster_common::text::chain;
use quartermaster_proto::choria::identity::Identity;
use redb::{Database, ReadOnlyTable, ReadableDatabase as _, ReadableTable as _, TableDefinition, TableError};
use serde::de::DeserializeOwned;

use super::JournalHandle;
use super::details::release_details;
use super::journal::{Journal, RowChange};
use super::store::{ATTEMPTS, FACTS, JournalFile, StoreError, VALUES};
use super::value::StoredValue;

/// Read access to the journal's file. It is cloned out of the journal's lock, so that a read doesn't hold that lock.
#[derive(Debug, Clone, Default)]
pub(super) enum JournalReader {
    /// There is no file, so every row counts as missing.
    #[default]
    None,
    /// The journal's file or, after a disk error, the one that was set aside.
    Open(Arc<Database>),
    /// The writer has closed the file, because it has stopped or is setting the file aside (renaming it). Reads fail.
    Closed,
}

impl JournalReader {
    pub(super) fn of(file: Option<&JournalFile>) -> Self {
        file.map_or(Self::None, |file| Self::Open(Arc::clone(&file.database)))
    }

    fn table<K: redb::Key, V: redb::Value>(
        &self,
        table: TableDefinition<'_, K, V>,
    ) -> Result<Option<ReadOnlyTable<K, V>>, redb::Error> {
        let database = match self {
            Self::None => return Ok(None),
            Self::Open(database) => database,
            Self::Closed => return Err(redb::Error::DatabaseClosed),
        };

        match database.begin_read()?.open_table(table) {
            // Some tables only exist after the first write.
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            table => Ok(Some(table?)),
        }
    }

    pub(super) fn facts(&self, host: &str) -> Result<Option<Arc<[u8]>>, redb::Error> {
        let Some(table) = self.table(FACTS)? else { return Ok(None) };
        Ok(table.get(host)?.map(|facts| facts.value().into()))
    }

    fn value(&self, key: &str) -> Result<Option<Arc<str>>, redb::Error> {
        let Some(table) = self.table(VALUES)? else { return Ok(None) };
        Ok(table.get(key)?.map(|text| text.value().into()))
    }

    fn attempt(&self, attempt_id: u64) -> Result<Option<Box<str>>, redb::Error> {
        let Some(table) = self.table(ATTEMPTS)? else { return Ok(None) };
        Ok(table.get(attempt_id)?.map(|row| row.value().1.into()))
    }
}

impl Journal {
    /// Frees the memory of the rows that `writes` have just put on disk. A row that has changed again in the meantime
    /// stays in memory, because the file lacks its latest version.
    pub(super) fn release_written_rows(&mut self, writes: &[RowChange]) {
        for write in writes {
            match write {
                RowChange::Facts { host, sealed } if self.unwritten_facts.get(host) == Some(sealed) => {
                    self.unwritten_facts.remove(host);
                }
                RowChange::Value { key, text: Some(text) } => {
                    let is_current = |value: &&mut StoredValue| matches!(&**value, StoredValue::Text(own) if Arc::ptr_eq(own, text));
                    // `release_details` only frees the details of servers. Other values stay in memory.
                    if let Some(value) = self.values.get_mut(key).filter(is_current) {
                        release_details(key, value);
                    }
                }
                RowChange::Attempt { attempt_id, text, .. }
                    if self.history.json_in_memory(*attempt_id) == Some(text) =>
                {
                    self.history.release(*attempt_id);
                }
                _ => {}
            }
        }
    }

    /// Frees the memory of the attempts and details that were loaded from the file at startup. `unwritten` are the
    /// changes made since loading, whose attempts must stay in memory because the file lacks them.
    pub(super) fn release_loaded_rows(&mut self, unwritten: &[RowChange]) {
        let new_attempts = unwritten.iter().filter_map(|write| match write {
            RowChange::Attempt { attempt_id, .. } => Some(*attempt_id),
            _ => None,
        });
        let new_attempts: HashSet<_> = new_attempts.collect();

        let loaded_ids: Vec<_> = self.history.all_in_memory().map(|(attempt_id, ..)| attempt_id).collect();
        for attempt_id in loaded_ids.into_iter().filter(|attempt_id| !new_attempts.contains(attempt_id)) {
            self.history.release(attempt_id);
        }
        for (key, value) in &mut self.values {
            release_details(key, value);
        }
    }

    /// Loads the details and attempts that only the old file has, so that they can be written to its replacement.
    /// Those that can't be read are dropped.
    pub(super) fn reload(&mut self, reader: &JournalReader) {
        self.history.reload(|attempt_id| reader.attempt(attempt_id).ok().flatten());
        self.values.retain(|key, value| {
            if !matches!(value, StoredValue::OnDisk { .. }) {
                return true;
            }
            let Ok(Some(text)) = reader.value(key) else { return false };
            *value = StoredValue::Text(text);
            true
        });
    }
}

impl JournalHandle {
    /// Reads a row for display to an operator. An error is logged, and the result is then `None`.
    fn read_row<T>(&self, read: impl FnOnce(&JournalReader) -> Result<Option<T>, redb::Error>) -> Option<T> {
        let reader = self.lock().reader.clone();
        let reader = match (reader, &self.directory) {
            // Open the journal, or else the last file that was set aside, for this one read.
            (JournalReader::Closed, Some(directory)) => directory.open_latest_read_only(),
            (reader, _) => reader,
        };

        read(&reader).unwrap_or_else(|error| {
            tracing::warn!("could not read the history in the journal: {}", chain(&StoreError::from(error)));
            None
        })
    }

    /// The saved value with this key, as JSON.
    pub(crate) fn text(&self, key: &str) -> Option<Arc<str>> {
        let value = self.lock().journal.values.get(key).cloned()?;
        value.text().or_else(|| self.read_row(|reader| reader.value(key)))
    }

    /// The finished attempts of a host, oldest first.
    pub(super) fn attempts<T: DeserializeOwned>(&self, host: &Identity) -> Vec<T> {
        let attempts = self.lock().journal.history.texts(host);
        let texts = attempts.into_iter().filter_map(|(attempt_id, text)| {
            text.or_else(|| self.read_row(|reader| reader.attempt(attempt_id)))
        });
        texts.filter_map(|text| serde_json::from_str(&text).ok()).collect()
    }
}
