//! Decides whether a reprovisioned server may receive its new configuration. The provisioning attempt asks through
//! `host/diff.rs` before it sends `configure`.
//!
//! Ordinary renewals are limited before the reprovision request is sent, and are never refused here. An emergency
//! renewal bypasses those limits, because the credentials are about to expire. So it must not receive a diff that has
//! already broken another server, and an untested diff goes to one server at a time (*slow start*). A refused server
//! waits in provisioning mode, where a corrected configuration can still reach it.

use quartermaster_proto::choria::Identity;

use super::Renewal;
use crate::renewal::diffs::ReplyDiff;
use crate::renewal::failure_limit::KnownBadDiff;
use crate::servers::record::{RecordEvent, ServerRecord};
use crate::snapshot::SentParts;

/// Why an emergency renewal doesn't send its new configuration now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiffRefusal {
    /// Each new diff has its own slow start, also for servers that have been waiting in provisioning mode.
    #[error("the server waits until another server has come back with {0}")]
    SlowStart(ReplyDiff),
    #[error(transparent)]
    KnownBad(KnownBadDiff),
}

impl Renewal {
    /// How the configuration `new` differs from the server's previous one. `None` unless the server is being renewed.
    pub(crate) fn diff_of(&self, host: &Identity, new: impl FnOnce() -> SentParts) -> Option<ReplyDiff> {
        let (sealed, earlier, is_reprovisioning) = {
            let records = &self.store.lock().records;
            let record = records.get(host).filter(|record| record.is_in_renewal())?.before_attempt();
            (record.snapshot.clone(), record.provisioning.as_ref()?.diff.clone(), record.is_reprovisioning())
        };

        let old = sealed.and_then(|sealed| self.store.snapshots().open(host, &sealed));
        // Without a snapshot, everything may be new.
        let diff = ReplyDiff::of(&old.unwrap_or_default().sent.changes_to(&new()));

        // The server was already configured in this renewal, and is back in provisioning mode without having been in
        // service. Its snapshot has the new configuration, so the diff is empty, but the server is in fact getting the
        // earlier diff again.
        if diff.is_empty() && !is_reprovisioning { earlier } else { Some(diff) }
    }

    /// Fails if the server must not get this diff now.
    ///
    /// A refusal is noted in the record, so that the waiting server doesn't count as a failed renewal.
    pub(crate) fn admit_change(
        &self,
        host: &Identity,
        diff: &ReplyDiff,
        revision: &str,
    ) -> Result<(), DiffRefusal> {
        let now = self.store.now();
        let state = &mut *self.store.lock_mut();
        let is_unforced_emergency =
            state.renewal_status(host, now).is_some_and(|renewal| renewal.is_unforced_emergency());
        if !is_unforced_emergency || diff.is_empty() {
            return Ok(());
        }

        let refusal = match state.renewal_tally().known_bad(diff) {
            Some(known_bad) => DiffRefusal::KnownBad(known_bad),
            None if state.has_room_for_diff(revision, diff) => return Ok(()),
            None => DiffRefusal::SlowStart(diff.clone()),
        };
        if !state.records.get(host).is_some_and(ServerRecord::is_withheld) {
            self.store.apply(state, host, RecordEvent::Withheld(diff.clone()));
        }
        Err(refusal)
    }
}
