//! Copies the journal of a running instance to a new file, for `quartermaster backup`.
//!
//! A [`JournalImage`] is the state at one moment: the rows in memory, and a read transaction for those that are only on
//! disk. Both are taken under the journal's lock, and a row only leaves memory once it is on disk, so together they are
//! complete. That also holds while the disk is full. Writing the copy holds no lock, and so delays no provisioning.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use quartermaster_proto::choria::identity::Identity;
use redb::backends::FileBackend;
use redb::{Database, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableError};

use super::JournalHandle;
use super::facts::SNAPSHOT;
use super::journal::RowChange;
use super::reader::JournalReader;
use super::state_dir::existing_key;
use super::store::{ATTEMPTS, FACTS, JournalFile, StoreError, VALUES, open_database};
use super::value::StoredValue;

/// How many rows of a copy are in memory before they are written.
const BATCH: usize = 512;

/// The file into which a journal is copied. It must be empty.
#[derive(Debug)]
pub struct EmptyFile(pub File);

/// The whole journal at one moment.
pub(crate) struct JournalImage {
    rows: Vec<RowChange>,
    /// These share their memory with the journal.
    values: BTreeMap<String, StoredValue>,
    attempts_on_disk: Vec<(u64, Identity)>,
    /// `None` if the instance has never had a file. The database must stay open for the transaction.
    disk: Option<(ReadTransaction, Arc<Database>)>,
}

/// A new journal that is being written.
pub(crate) struct JournalCopy {
    file: JournalFile,
    batch: Vec<RowChange>,
}

impl JournalHandle {
    pub(crate) fn image(&self) -> Result<JournalImage, StoreError> {
        let state = self.lock();
        let disk = match &state.reader {
            JournalReader::None => None,
            JournalReader::Open(database) => {
                Some((database.begin_read().map_err(redb::Error::from)?, Arc::clone(database)))
            }
            JournalReader::Closed => return Err(StoreError::Closed),
        };

        Ok(JournalImage {
            rows: state.journal.rows_except_values(),
            values: state.journal.values.clone(),
            attempts_on_disk: state.journal.history.all_on_disk(),
            disk,
        })
    }

    /// Whether the key file in the state directory still decrypts what this instance encrypts.
    pub(crate) fn has_saved_key(&self) -> bool {
        let saved = self.directory.as_ref().and_then(|directory| existing_key(&directory.path));
        let sample = self.seal().and_then(|seal| seal.encrypt("", ""));
        saved.zip(sample).is_some_and(|(saved, sample)| saved.decrypt("", &sample).is_some())
    }
}

impl JournalImage {
    /// Writes all rows. The caller can add more, and then has to call [`JournalCopy::finish`].
    pub(crate) fn write_to(self, EmptyFile(file): EmptyFile) -> Result<JournalCopy, StoreError> {
        let file = open_database(|builder| {
            JournalFile::from_database(builder.create_with_backend(FileBackend::new(file))?)
        })?;
        let mut copy = JournalCopy { file, batch: Vec::new() };

        // The rows in memory follow, because they replace older facts.
        if let Some((transaction, _)) = &self.disk {
            self.copy_rows_on_disk(transaction, &mut copy)?;
        }
        for (key, value) in self.values {
            if let Some(text) = value.text() {
                copy.add(RowChange::Value { key, text: Some(text) })?;
            }
        }
        for row in self.rows {
            copy.add(row)?;
        }
        Ok(copy)
    }

    fn copy_rows_on_disk(&self, disk: &ReadTransaction, copy: &mut JournalCopy) -> Result<(), redb::Error> {
        let attempts = disk.open_table(ATTEMPTS)?;
        for (attempt_id, host) in &self.attempts_on_disk {
            if let Some(row) = attempts.get(attempt_id)? {
                let text = row.value().1.to_owned();
                copy.add(RowChange::Attempt { attempt_id: *attempt_id, host: host.clone(), text })?;
            }
        }

        if let Some(values) = existing(disk.open_table(VALUES))? {
            let on_disk = self.values.iter().filter(|(_, value)| matches!(value, StoredValue::OnDisk { .. }));
            for (key, _) in on_disk {
                let text = values.get(key.as_str())?.map(|text| text.value().into());
                copy.add(RowChange::Value { key: key.clone(), text })?;
            }
        }

        let Some(facts) = existing(disk.open_table(FACTS))? else { return Ok(()) };
        for row in facts.iter()? {
            let (name, sealed) = row?;
            if let Ok(host) = Identity::parse(name.value()) {
                copy.add(RowChange::Facts { host, sealed: Some(sealed.value().into()) })?;
            }
        }
        Ok(())
    }
}

/// Some tables only exist after the first write.
fn existing<T>(table: Result<T, TableError>) -> Result<Option<T>, TableError> {
    match table {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        table => table.map(Some),
    }
}

impl JournalCopy {
    fn add(&mut self, row: RowChange) -> Result<(), redb::Error> {
        self.batch.push(row);
        if self.batch.len() < BATCH {
            return Ok(());
        }
        self.file.write(&std::mem::take(&mut self.batch))
    }

    pub(crate) fn put(&mut self, key: String, value: &impl serde::Serialize) -> Result<(), StoreError> {
        let text = serde_json::to_string(value).map_err(|error| StoreError::Io(error.into()))?;
        Ok(self.add(RowChange::Value { key, text: Some(text.into()) })?)
    }

    /// Replaces a server's snapshot, and its facts if there are any.
    pub(crate) fn put_snapshot(
        &mut self,
        host: &Identity,
        snapshot: &impl serde::Serialize,
        facts: Option<Arc<[u8]>>,
    ) -> Result<(), StoreError> {
        if facts.is_some() {
            self.add(RowChange::Facts { host: host.clone(), sealed: facts })?;
        }
        self.put(format!("{SNAPSHOT}{host}"), snapshot)
    }

    /// Writes the remaining rows, and closes the file.
    pub(crate) fn finish(self) -> Result<(), StoreError> {
        Ok(self.file.write(&self.batch)?)
    }
}
