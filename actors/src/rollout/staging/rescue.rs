//! Counts a rescue against the revision that made it necessary, and keeps one reply from locking a server out
//! again and again.

use quartermaster_proto::choria::Identity;

use super::Staging;
use crate::rollout::records::RolloutState;
use crate::rollout::records::failure::{RecordFailure, RecordFailureKind};
use crate::rollout::records::record::{PlannedChange, RecordEvent, ServerRecord};
use crate::rollout::records::rescue::{RescueCause, ServerRescue};
use crate::rollout::records::results::ChangeResult;
use crate::snapshot::SealedSnapshot;

/// How long a reply is withheld, in milliseconds. The cause may lie elsewhere, and be repaired unnoticed.
const WITHHELD_FOR: i64 = 24 * 3_600_000;

#[derive(Debug, thiserror::Error)]
#[error(
    "it had to be rescued from this reply twice. Correct the rules or the helper, or if the cause lay \
     elsewhere, run `quartermaster resume --why REASON`"
)]
pub struct ReplyWithheld;

impl Staging {
    /// Finds out whether a server in provisioning mode was rescued, before it asks for a slot. `differs` says
    /// whether the second snapshot has another reply than the first, as after a correction in a table.
    pub fn examine_return(
        &self,
        host: &Identity,
        planned: &PlannedChange,
        differs: impl FnOnce(&SealedSnapshot, &SealedSnapshot) -> bool,
    ) -> Result<Option<ServerRescue>, ReplyWithheld> {
        let Some((cause, record)) = self.note_rescue(host) else { return Ok(None) };

        let has_same_revision = record.change.as_ref().is_some_and(|old| old.revision == planned.revision);
        if cause == RescueCause::Expired || !has_same_revision {
            return Ok(Some(ServerRescue { cause, is_repetition: false, is_counted: false }));
        }

        let snapshots = record.snapshot.as_ref().zip(planned.snapshot.as_ref());
        let is_repetition = !snapshots.is_some_and(|(old, new)| differs(old, new));

        let state = self.records.lock();
        if is_repetition && self.withholds_reply(&state, &record) {
            return Err(ReplyWithheld);
        }

        // After `resume` or good probes, earlier losses no longer count.
        let brake = state.records.brakes.get(&planned.revision);
        let is_lost_as_new = brake.is_some_and(|brake| brake.lost().any(|(lost, _)| lost == host));
        let is_lost_in_renewal = state.records.pace.results().get(host).is_some_and(ChangeResult::is_lost);
        Ok(Some(ServerRescue { cause, is_repetition, is_counted: is_lost_as_new || is_lost_in_renewal }))
    }

    /// Records and reports a rescue from a configuration once, however many cycles follow.
    fn note_rescue(&self, host: &Identity) -> Option<(RescueCause, ServerRecord)> {
        if !self.records.sees_servers() {
            return None;
        }

        let state = &mut *self.records.lock();
        let record = state.records.get(host)?;
        let cause = record.rescue_cause(state.census.silent.contains_key(host), self.records.now_ms())?;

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

    /// Whether the server must not get its last reply again.
    pub(super) fn withholds_reply(&self, state: &RolloutState, record: &ServerRecord) -> bool {
        let is_back = record.failure_kind == Some(RecordFailureKind::Rescued);
        let has_failed_twice = is_back && record.rescue().is_some_and(|rescue| rescue.is_repetition);

        let is_resumed = record.change.as_ref().is_some_and(|change| change.started < state.orders.resumed);
        let is_recent = self.records.now_ms().saturating_sub(record.since) < WITHHELD_FOR;

        self.settings.staging.has_brake() && has_failed_twice && is_recent && !is_resumed
    }
}
