//! Works out whether the configuration is still to blame for a *lost* new machine (configured, but never came up),
//! so that an automatic pause of the canary rollout can end without an operator.
//!
//! The background loop in `mod.rs` looks for two explanations, and stores them in the machine's record, where all
//! instances see them. Failed renewals are never cleared in this way.
//!
//! - `Corrected`: the machine's preflight check predicts other settings than those that it was sent, for example after
//!   an operator has fixed its broker in the inventory. The loss then no longer counts against the revision.
//! - `ReplyWorks`: another server is in service with the same configuration, so the machine itself may be at fault. The
//!   loss still counts, but if all losses are blameless, single probe servers may test whether the pause can end.
//!
//! `records.change()` takes the lock on the rollout's state. A record's `change` is the server's latest provisioning or
//! renewal, and its `insight` is the explanation. Only the *responsible* instance, which renews servers, adds one.

use quartermaster_proto::choria::Identity;

use super::Outlook;
use crate::journal::is_displayable_setting;
use crate::model::PartChange;
use crate::rollout::state::RolloutState;
use crate::rollout::state::record::{LossInsight, RecordEvent, RecordPhase, ServerRecord};
use crate::snapshot::SealedSnapshot;

/// Maximum number of lost servers, and of servers in service, whose snapshots are decrypted in one round.
const MAX_OPENED: usize = 256;

/// Whether a new machine was sent a configuration and has not come up, and that loss is not corrected.
fn is_uncorrected_loss_of_new_server(record: &ServerRecord) -> bool {
    record.phase() == RecordPhase::Lost
        && record.change.as_ref().is_some_and(|change| !change.is_renewal)
        && !record.is_reprovisioning()
        && record.corrected_at().is_none()
}

impl Outlook {
    /// Marks lost machines as corrected if they would now get other values for Choria's own settings, such as their
    /// brokers. Other settings don't count, because a helper may put a timestamp into one.
    pub(super) fn mark_corrected_losses(&self) {
        if !self.records.is_responsible() {
            return;
        }

        // Identifies the current helper and configuration. A revision begins with this, and the helper may add to it.
        let digest = self.records.digest();
        let state = &mut *self.records.change();

        let preflight_results = &state.records.preflight_results;
        let is_corrected = |(host, record): &(&Identity, &ServerRecord)| {
            // `current_at` is `None` for a stale preflight result.
            let found = preflight_results.get(host).filter(|_| preflight_results.current_at(host).is_some());
            let Some((found, change)) = found.filter(|found| !found.would_fail()).zip(record.change.as_ref())
            else {
                return false;
            };

            // `found.changes` are the parts of the configuration that would now differ, each with its new value in
            // `to`. The displayable settings are a fixed list of Choria's own, if their value holds no secret.
            let is_correction = |part: &PartChange| {
                is_displayable_setting(&part.name, part.to.as_deref().unwrap_or_default())
            };
            // Only losses under the current rules or helper are corrected. Losses of earlier revisions must count again
            // if operators revert to one of those.
            change.revision.starts_with(&digest) && found.changes.iter().any(is_correction)
        };

        let lost =
            state.records.awaited_records().filter(|(_, record)| is_uncorrected_loss_of_new_server(record));
        let corrected: Vec<_> = lost.filter(is_corrected).map(|(host, _)| host.clone()).collect();
        for host in corrected {
            let insight = LossInsight::Corrected(self.records.now_ms());
            self.records.apply(state, &host, RecordEvent::LossExplained(insight));
        }
    }

    /// Marks the lost machines whose configuration, apart from name and credentials, works on another server.
    pub(super) fn mark_blameless_losses(&self) {
        // The `rehearser` runs preflight checks, and has the keys of the snapshots.
        let Some(rehearser) = self.settings.rehearser.as_ref().filter(|_| self.records.is_responsible())
        else {
            return;
        };
        let (lost, serving) = snapshots_to_compare(&self.records.read());

        // The snapshots are decrypted without holding the lock.
        // A *shape* is the summary of what a server was sent, with its own name masked.
        let shape = |host: &Identity, sealed: &SealedSnapshot| {
            Some(rehearser.keys().open(host, sealed)?.sent.shape(host))
        };
        let working: Vec<_> = serving.iter().filter_map(|(host, sealed)| shape(host, sealed)).collect();

        for (host, sealed) in lost {
            let is_blameless = shape(&host, &sealed).is_some_and(|shape| working.contains(&shape));
            let state = &mut *self.records.change();
            // The lock was released, so the server may have come back or been configured again meanwhile.
            let is_unchanged = |record: &ServerRecord| {
                is_uncorrected_loss_of_new_server(record) && record.snapshot.as_ref() == Some(&sealed)
            };

            if is_blameless && state.records.get(&host).is_some_and(is_unchanged) {
                self.records.apply(state, &host, RecordEvent::LossExplained(LossInsight::ReplyWorks));
            }
        }
    }
}

type Snapshots = Vec<(Identity, SealedSnapshot)>;

/// Returns the snapshots of the unexplained losses that count against a canary limit, and those of servers in service
/// to compare them with.
///
/// Servers with similar names tend to get the same configuration, so the neighbors of the first lost name are chosen.
fn snapshots_to_compare(state: &RolloutState) -> (Snapshots, Snapshots) {
    let with_snapshot =
        |(host, record): (&Identity, &ServerRecord)| Some((host.clone(), record.snapshot.clone()?));

    let unexplained = state.records.awaited_records().filter(|(host, record)| {
        is_uncorrected_loss_of_new_server(record)
            && record.insight().is_none()
            && state.records.canary_limits().counts_loss(host)
    });
    let mut lost: Snapshots = unexplained.filter_map(with_snapshot).collect();
    lost.sort_by(|(one, _), (other, _)| one.cmp(other));
    lost.truncate(MAX_OPENED);
    let Some((first, _)) = lost.first() else { return (lost, Vec::new()) };

    // `is_silent`: it missed the last ping or fleet scan. `may_be_outdated`: its record is from a restored backup.
    let serves = |(host, record): &(&Identity, &ServerRecord)| {
        record.phase() == RecordPhase::Serving && !state.is_silent(host) && !state.may_be_outdated(record)
    };
    let unboxed = |(host, record)| (host, Box::as_ref(record));
    let earlier = state
        .records
        .all()
        .range::<Identity, _>(..first)
        .rev()
        .map(unboxed)
        .filter(serves)
        .take(MAX_OPENED / 2);
    let later =
        state.records.all().range::<Identity, _>(first..).map(unboxed).filter(serves).take(MAX_OPENED / 2);
    let serving = earlier.chain(later).filter_map(with_snapshot).collect();
    (lost, serving)
}
