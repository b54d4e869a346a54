//! Writes the state of a running instance to a new journal, for `quartermaster backup`.
//!
//! A cluster keeps its records, snapshots and facts in JetStream, encrypted with a key from the configuration. The copy
//! gets them in the form that a single instance stores: in the journal, and encrypted with the journal's key. So a backup
//! needs no other key, and an instance that starts with it fills the bucket like one that joins a cluster.

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;

use super::ServerStore;
use super::bucket::RecordsLoading;
use super::persist::ORDERS;
use crate::journal::{EmptyFile, JournalCopy, StoreError};
use crate::servers::record::ServerRecord;
use crate::servers::replication::RECORD;
use crate::snapshot::SealedFacts;
use crate::snapshot::store::FactsUnreadable;

/// How many servers' facts are requested from JetStream at once.
const MAX_READS: usize = 16;

/// Why a backup would be incomplete.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(
        "journal.key in `state_dir` is not the key that this instance uses, so a backup could not be decrypted: \
         restore that file, or restart the instance"
    )]
    Key,
    #[error("this instance is {0}")]
    Loading(#[from] RecordsLoading),
    #[error("could not copy the journal to the backup's directory")]
    Journal(#[from] StoreError),
    #[error(transparent)]
    Facts(#[from] FactsUnreadable),
}

impl ServerStore {
    /// Writes the present state to `file`. Returns the number of records in a cluster's bucket that this release can't
    /// read, and that the copy therefore lacks.
    ///
    /// This blocks on the disk, so it needs a thread of its own.
    pub async fn back_up(&self, file: EmptyFile) -> Result<usize, BackupError> {
        let journal = &self.settings.journal;
        if !journal.has_saved_key() {
            return Err(BackupError::Key);
        }
        self.wait_until_read().await?;

        // A record, its snapshot and its facts change together under this lock.
        let (image, orders, shared_records, unreadable) = {
            let state = self.lock();
            let records =
                state.records.all().iter().filter(|(_, record)| self.is_shared() && record.is_stored());
            let records: Vec<_> =
                records.map(|(host, record)| (host.clone(), ServerRecord::clone(record))).collect();
            (journal.image()?, state.orders().clone(), records, state.bucket.unreadable.len())
        };

        let mut copy = image.write_to(file)?;
        copy.put(ORDERS.to_owned(), &orders)?;

        let with_facts = async |(host, record): (Identity, ServerRecord)| {
            let facts = match record.snapshot.clone() {
                Some(snapshot) => self.snapshots().with_facts(&host, snapshot).await?.take_facts(),
                None => None,
            };
            Ok::<_, FactsUnreadable>((host, record, facts))
        };
        let mut loaded = futures::stream::iter(shared_records).map(with_facts).buffered(MAX_READS);
        while let Some(server) = loaded.next().await {
            let (host, record, facts) = server?;
            self.add_shared_record(&mut copy, &host, record, facts)?;
        }

        copy.finish()?;
        Ok(unreadable)
    }

    /// Parts that none of our keys decrypts are copied as they are.
    fn add_shared_record(
        &self,
        copy: &mut JournalCopy,
        host: &Identity,
        mut record: ServerRecord,
        facts: Option<SealedFacts>,
    ) -> Result<(), StoreError> {
        if let Some(snapshot) = record.snapshot.take() {
            let converted = self.keys().and_then(|keys| keys.with_own_key(host, &snapshot));
            copy.put_snapshot(host, &converted.unwrap_or(snapshot), facts)?;
        }
        copy.put(format!("{RECORD}{host}"), &self.sealed_with_own_key(host, record))
    }
}
