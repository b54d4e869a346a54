//! Decides whether a reprovisioned server may get the configuration that its cycle has produced.
//!
//! Only an emergency renewal can be refused here, because it has passed the failure limit. The server then waits in
//! provisioning mode, where a correction can reach it.

use quartermaster_proto::choria::Identity;

use super::Renewal;
use crate::rollout::state::diffs::ReplyDiff;
use crate::rollout::state::failure_limit::KnownBadChange;
use crate::rollout::state::record::RecordEvent;
use crate::snapshot::SentParts;

#[derive(Debug, thiserror::Error)]
pub enum ChangeRefusal {
    /// Each new change has its own slow start, also for servers that have been waiting in provisioning mode.
    #[error("the server waits until another server has come back with {0}")]
    SlowStart(ReplyDiff),
    #[error(transparent)]
    KnownBad(KnownBadChange),
}

impl Renewal {
    /// What `new` changes for a server. `None` unless it is being renewed.
    pub(crate) fn diff_of(&self, host: &Identity, new: impl FnOnce() -> SentParts) -> Option<ReplyDiff> {
        let (sealed, earlier, is_called) = {
            let records = &self.records.read().records;
            let record = records.get(host).filter(|record| record.is_in_renewal())?.before_cycle();
            (record.snapshot.clone(), record.change.as_ref()?.diff.clone(), record.is_called())
        };

        let old = sealed.and_then(|sealed| self.settings.rehearser.as_ref()?.keys().open(host, &sealed));
        // Without a snapshot, everything may be new.
        let diff = ReplyDiff::of(&old.unwrap_or_default().sent.changes_to(&new()));

        // If it has not served with the reply in its snapshot, it gets the same change again.
        if diff.is_empty() && !is_called { earlier } else { Some(diff) }
    }

    /// Fails if the server must not get this change now. Its record then says so.
    pub(crate) fn admit_change(
        &self,
        host: &Identity,
        change: &ReplyDiff,
        revision: &str,
    ) -> Result<(), ChangeRefusal> {
        let now = self.records.now();
        let state = &mut *self.records.change();
        let Some(record) = state.records.get(host).filter(|record| record.is_called()) else { return Ok(()) };

        let is_emergency = state.records.schedule().is_about_to_expire(&record.credential, now);
        let is_forced = record.request.is_some_and(|request| request.forces(now));
        if !is_emergency || is_forced || change.is_empty() {
            return Ok(());
        }

        let refusal = match state.renewal_tally().known_bad(change) {
            Some(known_bad) => ChangeRefusal::KnownBad(known_bad),
            None if state.has_room_for_change(revision, change) => return Ok(()),
            None => ChangeRefusal::SlowStart(change.clone()),
        };
        if !record.is_withheld() {
            self.records.apply(state, host, RecordEvent::Withheld(change.clone()));
        }
        Err(refusal)
    }
}
