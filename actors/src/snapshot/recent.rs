//! An in-memory cache of the snapshots that are stored nowhere else, for example because provisioning has failed. The
//! module `servers` fills it, so that `quartermaster helper test` can try a helper with a server's real facts.
//!
//! Two generations of `MAX_BYTES` each bound the memory: when the newer one is full, it replaces the older one.

use std::collections::HashMap;

use quartermaster_proto::choria::Identity;

use super::SealedSnapshot;

/// Maximum size of each of the two generations, in bytes.
const MAX_BYTES: usize = 2 << 20;

#[derive(Default)]
pub(crate) struct RecentSnapshots {
    newer: HashMap<Identity, SealedSnapshot>,
    /// Dropped when `newer` is full.
    older: HashMap<Identity, SealedSnapshot>,
    newer_bytes: usize,
}

impl RecentSnapshots {
    pub(crate) fn insert(&mut self, host: &Identity, snapshot: SealedSnapshot) {
        self.remove(host);
        if self.newer_bytes + snapshot.size() > MAX_BYTES {
            self.older = std::mem::take(&mut self.newer);
            self.newer_bytes = 0;
        }

        self.newer_bytes += snapshot.size();
        self.newer.insert(host.clone(), snapshot);
    }

    pub(crate) fn remove(&mut self, host: &Identity) {
        self.older.remove(host);
        if let Some(old) = self.newer.remove(host) {
            self.newer_bytes -= old.size();
        }
    }

    pub(crate) fn get(&self, host: &Identity) -> Option<&SealedSnapshot> {
        self.newer.get(host).or_else(|| self.older.get(host))
    }
}
