//! Names the current revision. One that an earlier release has begun keeps its name, and so its brakes.
//!
//! Earlier digests also cover keys that don't affect servers. So the journal notes which of them today's digest
//! continues, and a later change of such a key ends no pause.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::Records;
use crate::journal::JournalHandle;

/// The key of an earlier digest in the journal. Today's digest of the same files follows.
const CONTINUED: &str = "continued.";

pub(super) struct EarlierRevisions {
    continued: Mutex<HashMap<String, String>>,
}

impl EarlierRevisions {
    pub fn new(journal: &JournalHandle) -> Self {
        Self { continued: Mutex::new(journal.values(CONTINUED).into_iter().collect()) }
    }
}

impl Records {
    /// The current digest of helper and configuration. The caller must not hold the state.
    pub fn digest(&self) -> String {
        let own = self.settings.instance.digest();
        let Some(earlier) = self.continued_digest(&own) else { return own };

        // In a cluster, an older instance may have begun its revision after we have lost servers with ours.
        let has_losses =
            self.read().records.brakes().of_digest(&own).any(|brake| brake.lost().next().is_some());
        if has_losses { own } else { earlier }
    }

    fn continued_digest(&self, own: &str) -> Option<String> {
        let continued = || self.earlier.continued.lock();
        if let Some(known) = continued().get(own) {
            return Some(known.clone());
        }

        let is_in_use = |digest: &String| self.read().records.brakes().of_digest(digest).next().is_some();
        let earlier = (self.settings.earlier_digests)().into_iter().find(is_in_use)?;

        self.settings.journal.put(format!("{CONTINUED}{own}"), &earlier);
        continued().insert(own.to_owned(), earlier.clone());
        Some(earlier)
    }
}
