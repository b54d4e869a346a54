//! Whether a called server may get the reply that its cycle has found. Without a dry run, or if the site has
//! changed since the call, that is the first look at its diff.

use quartermaster_proto::choria::Identity;

use super::Renewal;
use crate::rollout::state::diffs::{DiffStanding, HeldDiff, ReplyDiff};
use crate::rollout::state::record::RecordEvent;
use crate::snapshot::SentParts;

#[derive(Debug, thiserror::Error)]
pub enum DiffRefusal {
    #[error("no server has come up yet with {0}, and enough are trying it")]
    Full(ReplyDiff),
    #[error(transparent)]
    Held(HeldDiff),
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

        // If it has not served with the reply in its snapshot, that is still to blame when it gets it again.
        if diff.is_empty() && !is_called { earlier } else { Some(diff) }
    }

    /// Gives a called server one of the places of its diff. Its record says if there was none.
    pub(crate) fn admit_diff(
        &self,
        host: &Identity,
        diff: &ReplyDiff,
        revision: &str,
    ) -> Result<(), DiffRefusal> {
        let state = &mut *self.records.change();
        let Some(record) = state.records.get(host).filter(|record| record.is_called()) else { return Ok(()) };
        let Some(call) = &record.change else { return Ok(()) };

        let is_last_moment =
            state.records.schedule().is_about_to_expire(&record.credential, self.records.now());
        let standing = if diff.is_empty() {
            DiffStanding::Open
        } else {
            state.diff_tallies(revision, Some(host)).standing(diff)
        };
        let admitted = match standing {
            DiffStanding::Open => Ok(()),
            DiffStanding::Held(held) if held.was_confirmed && is_last_moment => Ok(()),
            DiffStanding::Held(held) => Err(DiffRefusal::Held(held)),
            DiffStanding::Full => Err(DiffRefusal::Full(diff.clone())),
        };

        let is_withheld = admitted.is_err();
        let has_same_diff = call.diff.as_ref().map_or(diff.is_empty(), |noted| noted == diff);
        if !has_same_diff || call.is_withheld != is_withheld {
            self.records.apply(state, host, RecordEvent::Decided { diff: diff.clone(), is_withheld });
        }
        admitted
    }
}
