//! Counts a rescue against the revision that made it necessary, and keeps one reply from locking a server out
//! again and again.
//!
//! If too many servers are lost, the revision's brake pauses new machines, and the failure limit stops
//! renewal, until an operator runs `resume`. A server's last reply is known from the snapshot in its record.

use std::time::Duration;

use quartermaster_proto::choria::Identity;

use super::Staging;
use crate::rollout::state::RolloutState;
use crate::rollout::state::failure::{RecordFailure, RecordFailureKind};
use crate::rollout::state::record::{PlannedChange, RecordEvent, ServerRecord};
use crate::rollout::state::rescue::{RescueCause, ServerRescue};
use crate::snapshot::SealedSnapshot;

/// How long a reply is withheld. The cause may lie elsewhere, and be repaired unnoticed.
const WITHHELD_FOR: Duration = Duration::from_hours(24);

#[derive(Debug, thiserror::Error)]
#[error(
    "this configuration has locked the server out twice, and the rescue script had to recover it. Correct the \
     rules or the helper or, if the cause was elsewhere, run `quartermaster resume --reason REASON`"
)]
pub struct ReplyWithheld;

impl Staging {
    /// Finds out whether a server in provisioning mode was rescued, before it is configured. `differs` says
    /// whether the second snapshot has another reply than the first. That happens within one revision if the
    /// table is corrected in which the rules look servers up.
    ///
    /// In the result, `is_repetition` says that the server gets the same reply again. With `is_counted`, it
    /// counts as lost until it serves, so that its return alone doesn't end a pause.
    pub fn examine_return(
        &self,
        host: &Identity,
        planned: &PlannedChange,
        differs: impl FnOnce(&SealedSnapshot, &SealedSnapshot) -> bool,
    ) -> Result<Option<ServerRescue>, ReplyWithheld> {
        let Some((cause, record)) = self.note_rescue(host) else { return Ok(None) };

        let has_same_revision = record.change.as_ref().is_some_and(|old| old.revision == planned.revision);
        // In both cases, the revision that the server gets now is not to blame.
        if cause == RescueCause::Expired || !has_same_revision {
            return Ok(Some(ServerRescue { cause, is_repetition: false, is_counted: false }));
        }

        let snapshots = record.snapshot.as_ref().zip(planned.snapshot.as_ref());
        let is_repetition = !snapshots.is_some_and(|(old, new)| differs(old, new));

        let state = self.records.read();
        if is_repetition && self.withholds_reply(&state, &record) {
            return Err(ReplyWithheld);
        }

        // After `resume`, or after trial servers have ended the pause, earlier losses no longer count.
        let brake = state.records.brakes().get(&planned.revision);
        let is_lost_as_new = brake.is_some_and(|brake| brake.lost().any(|(lost, _)| lost == host));
        let is_lost_in_renewal = state.uncleared_failure(&record).is_some();
        Ok(Some(ServerRescue { cause, is_repetition, is_counted: is_lost_as_new || is_lost_in_renewal }))
    }

    /// The cause of the server's rescue, if there was one, and its record. A rescue from a configuration is
    /// recorded and reported only once, however many attempts to provision follow.
    fn note_rescue(&self, host: &Identity) -> Option<(RescueCause, ServerRecord)> {
        // Without pings of running servers, we can't know that it didn't serve.
        if !self.records.sees_servers() {
            return None;
        }

        let state = &mut *self.records.change();
        let record = state.records.get(host)?;
        let cause = record.rescue_cause(state.census.silent.contains(host), self.records.now_ms())?;

        if cause == RescueCause::Configuration && record.failure_kind != Some(RecordFailureKind::Rescued) {
            self.report_rescue(host, cause);
            let failure = RecordFailure { kind: RecordFailureKind::Rescued, text: cause.note().to_owned() };
            self.records.apply(state, host, RecordEvent::Lost(failure));
        }
        Some((cause, state.records.get(host)?.clone()))
    }

    pub(super) fn report_rescue(&self, host: &Identity, cause: RescueCause) {
        self.settings.recorder.host_rescued(host.as_str(), cause.name(), cause.note());
    }

    /// Whether the server must not get its last reply again: that reply was already a repetition after a
    /// rescue, and has led to another. Nothing is withheld if the settings allow no pauses (`has_brake`).
    pub(super) fn withholds_reply(&self, state: &RolloutState, record: &ServerRecord) -> bool {
        let is_back = record.failure_kind == Some(RecordFailureKind::Rescued);
        let has_failed_twice = is_back && record.rescue().is_some_and(|rescue| rescue.is_repetition);

        let is_resumed = record.change.as_ref().is_some_and(|change| change.started < state.orders().resumed);
        let is_recent = self.records.now_ms().since(record.since) < WITHHELD_FOR;

        self.settings.staging.has_brake() && has_failed_twice && is_recent && !is_resumed
    }
}
