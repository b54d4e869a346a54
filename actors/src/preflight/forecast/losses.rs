//! Works out whether the configuration is to blame for a *lost* new machine (configured, but never came up), so that an
//! automatic pause of the canary rollout can end without an operator.
//!
//! If another server is in service with the same configuration, the machine itself may be at fault. The background loop
//! in `mod.rs` stores that as `ConfigurationWorksElsewhere` in the machine's record, where all instances see it. The
//! loss still counts, but if all losses are blameless, single probe servers may test whether the pause can end.
//!
//! Only the responsible instance, which renews servers, adds an explanation to a record.

use quartermaster_proto::choria::Identity;

use super::Forecaster;
use crate::servers::record::{LossCause, RecordEvent, RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;
use crate::snapshot::SealedSnapshot;

/// Maximum number of lost servers, and of servers in service, whose snapshots are decrypted in one round.
const MAX_OPENED: usize = 256;

/// Whether a new machine was sent a configuration and has not come up.
fn is_lost_new_server(record: &ServerRecord) -> bool {
    record.phase() == RecordPhase::Lost
        && record.provisioning.as_ref().is_some_and(|provisioning| !provisioning.is_renewal)
        && !record.is_reprovisioning()
}

impl Forecaster {
    /// Marks the lost machines whose configuration, apart from name and credentials, works on another server.
    pub(super) fn mark_blameless_losses(&self) {
        if !self.store.is_responsible() {
            return;
        }
        let (lost, serving) = snapshots_to_compare(&self.store.lock());

        // The snapshots are decrypted without holding the lock.
        let masked = |host: &Identity, sealed: &SealedSnapshot| {
            Some(self.store.snapshots().open(host, sealed)?.sent.with_name_masked(host))
        };
        let working: Vec<_> = serving.iter().filter_map(|(host, sealed)| masked(host, sealed)).collect();

        for (host, sealed) in lost {
            let is_blameless = masked(&host, &sealed).is_some_and(|masked| working.contains(&masked));
            let state = &mut *self.store.lock_mut();
            // The lock was released, so the server may have come back or been configured again meanwhile.
            let is_unchanged = |record: &ServerRecord| {
                is_lost_new_server(record) && record.snapshot.as_ref() == Some(&sealed)
            };

            if is_blameless && state.records.get(&host).is_some_and(is_unchanged) {
                self.store.apply(
                    state,
                    &host,
                    RecordEvent::LossExplained(LossCause::ConfigurationWorksElsewhere),
                );
            }
        }
    }
}

type Snapshots = Vec<(Identity, SealedSnapshot)>;

/// Returns the snapshots of the unexplained losses that count against a canary limit, and those of servers in service
/// to compare them with.
///
/// Servers with similar names tend to get the same configuration, so the neighbors of the first lost name are chosen.
fn snapshots_to_compare(state: &TrackerState) -> (Snapshots, Snapshots) {
    let with_snapshot =
        |(host, record): (&Identity, &ServerRecord)| Some((host.clone(), record.snapshot.clone()?));

    let unexplained = state.records.awaited_records().filter(|(host, record)| {
        is_lost_new_server(record)
            && record.loss_cause().is_none()
            && state.records.canary_limits().counts_loss(host)
    });
    let mut lost: Snapshots = unexplained.filter_map(with_snapshot).collect();
    lost.sort_by(|(one, _), (other, _)| one.cmp(other));
    lost.truncate(MAX_OPENED);
    let Some((first, _)) = lost.first() else { return (lost, Vec::new()) };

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
