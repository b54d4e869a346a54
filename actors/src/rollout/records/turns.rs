//! Lets one task at a time write a server's record to the bucket that instances share.
//!
//! The server's cycle and the background writer would otherwise send the same compare-and-set, and the loser
//! would have to read the record again.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;

/// The records that are being written. Nothing is sent on the channels; each closes at the end of its turn.
#[derive(Default)]
pub struct WriteTurns(Mutex<HashMap<Identity, watch::Sender<()>>>);

/// Ends when it is dropped, also by a cycle that is cancelled.
pub struct WriteTurn<'a> {
    turns: &'a WriteTurns,
    host: &'a Identity,
}

impl WriteTurns {
    /// Waits until no other task writes this server's record.
    pub async fn take<'a>(&'a self, host: &'a Identity) -> WriteTurn<'a> {
        loop {
            let mut other = match self.lock().entry(host.clone()) {
                Entry::Occupied(turn) => turn.get().subscribe(),
                Entry::Vacant(free) => {
                    free.insert(watch::Sender::new(()));
                    return WriteTurn { turns: self, host };
                }
            };

            // This returns an error when the other turn ends and its channel closes.
            let _ = other.changed().await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Identity, watch::Sender<()>>> {
        self.0.lock()
    }
}

impl Drop for WriteTurn<'_> {
    fn drop(&mut self) {
        self.turns.lock().remove(self.host);
    }
}
