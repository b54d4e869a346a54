//! Stores the encrypted facts of servers in their own table of the journal's file. Facts belong to a server's
//! snapshot, but are too large to keep in memory for a whole fleet. The modules `snapshot` and `servers` read and
//! write them through [`JournalHandle`].
//!
//! Facts stay in memory only until they are on disk, or while there is no usable file. When the file is replaced,
//! only the facts of servers that still have a snapshot are copied.

use std::collections::HashSet;
use std::sync::Arc;

use quartermaster_common::text::chain;
use quartermaster_proto::choria::identity::Identity;
use redb::{ReadableTable as _, WriteTransaction};

use super::journal::{Journal, RowChange};
use super::reader::JournalReader;
use super::store::{FACTS, JournalFile, StoreError, VALUES};
use super::{JournalHandle, Seal};

/// The prefix of a snapshot's key among the journal's values. The server's name follows.
pub(crate) const SNAPSHOT: &str = "snapshot.";
/// The key of the journal value that lists the encryption keys of a cluster's snapshots.
pub(crate) const DEPLOYMENT_KEYS: &str = "site_keys";

/// Separates the facts from a snapshot of format 6, when an old journal is converted. The module `snapshot` supplies
/// the function, because it knows how snapshots are encrypted.
///
/// Takes the journal's key, the value of [`DEPLOYMENT_KEYS`], and the name and encrypted snapshot of a server.
/// Returns that snapshot without its facts, and the facts, both encrypted. `None` if the snapshot has no facts, or
/// can't be decrypted.
pub(super) type SplitSnapshot = fn(&Seal, Option<&str>, &Identity, &str) -> Option<(Arc<str>, Arc<[u8]>)>;

impl JournalReader {
    /// Copies facts from the old file, which `self` reads, to the new `file`, one server at a time. `rows` are the
    /// other contents of the new file, and show which servers still have a snapshot.
    pub(super) fn copy_facts(&self, file: &JournalFile, rows: &[RowChange]) -> Result<(), redb::Error> {
        let hosts = rows.iter().filter_map(|row| match row {
            RowChange::Value { key, .. } => key.strip_prefix(SNAPSHOT),
            _ => None,
        });

        let transaction = file.database.begin_write()?;
        let mut table = transaction.open_table(FACTS)?;
        let mut errors = HashSet::new();
        for host in hosts {
            match self.facts(host) {
                Ok(Some(facts)) => drop(table.insert(host, &*facts)?),
                Ok(None) => {}
                // A damaged old file must not prevent the new one.
                Err(error) => drop(errors.insert(chain(&StoreError::from(error)))),
            }
        }
        drop(table);
        transaction.commit()?;

        for error in errors {
            tracing::error!(
                "could not copy all stored facts to the new journal, so the facts of some servers are unknown: {error}"
            );
        }
        Ok(())
    }
}

impl Journal {
    /// Queues a write of the facts, or their deletion, and keeps the value in memory for readers until it is written.
    fn set_facts(&mut self, host: &Identity, sealed: Option<Arc<[u8]>>) {
        self.unwritten_facts.insert(host.clone(), sealed.clone());
        self.writes.push(RowChange::Facts { host: host.clone(), sealed });
    }
}

impl JournalHandle {
    /// The server's encrypted facts: a change that is not written yet, or else those in the file.
    pub(crate) fn facts(&self, host: &Identity) -> Result<Option<Arc<[u8]>>, StoreError> {
        let file = {
            let state = self.lock();
            if let Some(unwritten) = state.journal.unwritten_facts.get(host) {
                return Ok(unwritten.clone());
            }
            state.reader.clone()
        };
        Ok(file.facts(host.as_str())?)
    }

    /// Replaces the server's facts. An empty value deletes them.
    pub(crate) fn put_facts(&self, host: &Identity, sealed: Arc<[u8]>) {
        if sealed.is_empty() {
            self.delete_facts(host);
        } else {
            self.change(|journal| journal.set_facts(host, Some(sealed)));
        }
    }

    /// Deletes the server's facts. A journal without a state directory only has them in memory. Any other journal
    /// queues a deletion, unless the server is known to have no facts.
    pub(crate) fn delete_facts(&self, host: &Identity) {
        if self.directory.is_none() {
            self.lock().journal.unwritten_facts.remove(host);
        } else if !matches!(self.facts(host), Ok(None)) {
            self.change(|journal| journal.set_facts(host, None));
        }
    }
}

/// Moves the facts out of the snapshots and into their own table, when a journal file of format 6 is converted. Only
/// one server's facts are in memory at a time.
pub(super) fn split_snapshots(
    transaction: &WriteTransaction,
    seal: &Seal,
    split: SplitSnapshot,
) -> Result<(), redb::Error> {
    let mut values = transaction.open_table(VALUES)?;
    let mut facts = transaction.open_table(FACTS)?;
    let deployment_keys = values.get(DEPLOYMENT_KEYS)?.map(|keys| keys.value().to_owned());

    let mut hosts = Vec::new();
    for row in values.range(SNAPSHOT..)? {
        let (key, _) = row?;
        let Some(name) = key.value().strip_prefix(SNAPSHOT) else { break };
        hosts.extend(Identity::parse(name).ok());
    }

    for host in hosts {
        let key = format!("{SNAPSHOT}{host}");
        let parts = values
            .get(key.as_str())?
            .and_then(|whole| split(seal, deployment_keys.as_deref(), &host, whole.value()));
        if let Some((snapshot, sealed)) = parts {
            values.insert(key.as_str(), &*snapshot)?;
            facts.insert(host.as_str(), &*sealed)?;
        }
    }
    Ok(())
}
