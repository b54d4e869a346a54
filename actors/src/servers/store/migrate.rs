//! Returns the digest that identifies the current revision: the version of the helper and configuration for which the
//! canary rollout and renewal count results.
//!
//! Upgrading Quartermaster must not start a new revision, because that would end an automatic pause. But earlier
//! releases computed the digest differently, and included keys that don't affect servers. So if the records use an
//! old-style digest of today's files, that digest stays in use. The journal stores this mapping, so that a later
//! change of such a key doesn't end a pause either.
//!
//! For example:
//!
//! 1. An earlier release pauses provisioning, and its records name the digest A.
//! 2. After the upgrade, the same files have the digest B (`own`). `earlier_digests` computes what earlier releases
//!    would return for them, and finds that A has a canary limit. So A is returned, and B → A is stored.
//! 3. An operator changes a key that only the old digest included. `earlier_digests` no longer yields A, but `own` is
//!    still B, and the stored mapping keeps A in use.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::ServerStore;
use crate::journal::JournalHandle;

/// The prefix of a journal key. The rest of the key is a new-style digest, and the value is the old-style digest of
/// the same files.
const CONTINUED: &str = "continued.";

/// Maps new-style digests to the old-style digests that stay in use for them.
pub(crate) struct EarlierRevisions {
    continued: Mutex<HashMap<String, String>>,
}

impl EarlierRevisions {
    pub(crate) fn new(journal: &JournalHandle) -> Self {
        Self { continued: Mutex::new(journal.values(CONTINUED).into_iter().collect()) }
    }
}

impl ServerStore {
    /// The current digest of helper and configuration. The caller must not hold the lock on the state.
    pub(crate) fn digest(&self) -> String {
        let own = self.settings.instance.digest();
        let Some(earlier) = self.continued_digest(&own) else { return own };

        // In a cluster, an instance of an earlier release may have started using the old digest after we lost servers
        // under the new one. Those losses must still count.
        let has_losses = self
            .lock()
            .records
            .canary_limits()
            .of_digest(&own)
            .any(|canary_limit| canary_limit.lost().next().is_some());
        if has_losses { own } else { earlier }
    }

    /// The old-style digest that stands for `own`, if a known revision uses it. The first match is stored.
    fn continued_digest(&self, own: &str) -> Option<String> {
        let continued = || self.earlier.continued.lock();
        if let Some(known) = continued().get(own) {
            return Some(known.clone());
        }

        let is_in_use =
            |digest: &String| self.lock().records.canary_limits().of_digest(digest).next().is_some();
        let earlier = (self.settings.earlier_digests)().into_iter().find(is_in_use)?;

        self.settings.journal.put(format!("{CONTINUED}{own}"), &earlier);
        continued().insert(own.to_owned(), earlier.clone());
        Some(earlier)
    }
}
