//! An async lock for each server, so that only one task at a time writes its record to the cluster's bucket.
//!
//! `ServerStore::write_record` takes the lock. Without it, the server's provisioning attempt and the background writer
//! would send the same compare-and-swap, and the loser would have to read the record again.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;

/// The records that are being written. Nothing is sent on the channels: each closes when its lock is released.
#[derive(Default)]
pub(super) struct RecordWriteLocks(Mutex<HashMap<Identity, watch::Sender<()>>>);

/// Releases the lock when it is dropped, even if the task is canceled.
pub(super) struct RecordWriteGuard<'a> {
    locks: &'a RecordWriteLocks,
    host: &'a Identity,
}

impl RecordWriteLocks {
    /// Waits until no other task writes this server's record.
    pub(crate) async fn take<'a>(&'a self, host: &'a Identity) -> RecordWriteGuard<'a> {
        loop {
            let mut other = match self.lock().entry(host.clone()) {
                Entry::Occupied(held) => held.get().subscribe(),
                Entry::Vacant(free) => {
                    free.insert(watch::Sender::new(()));
                    return RecordWriteGuard { locks: self, host };
                }
            };

            // This returns an error when the holder releases the lock, which closes the channel.
            let _ = other.changed().await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Identity, watch::Sender<()>>> {
        self.0.lock()
    }
}

impl Drop for RecordWriteGuard<'_> {
    fn drop(&mut self) {
        self.locks.lock().remove(self.host);
    }
}
