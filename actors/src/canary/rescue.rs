//! Counts a rescued server as a failure of its configuration, and keeps that configuration from locking it out again
//! and again.
//!
//! A *rescue* is when a script on a locked-out server returns it to provisioning mode (docs/rescue.md). Each
//! provisioning attempt checks for one here, through `host/rescue.rs`, before it sends `configure`. The rescue counts
//! like a server that did not come back, so too many of them pause new machines or stop renewal until an operator
//! runs `resume`.
//!
//! A server doesn't report its rescue, so `rescue_cause` infers it from the record. The server is in provisioning
//! mode without our request, and either went missing right after its last configuration, or has expired credentials.
//! A manual reset looks the same.
//!
//! A configuration that has locked the same server out twice in a row is withheld for a day. The server's last
//! configuration is known from its snapshot, the encrypted copy of what it was sent.

use std::time::Duration;

use quartermaster_proto::choria::Identity;

use super::CanaryRollout;
use crate::canary::lockout::{RescueCause, ServerRescue};
use crate::servers::failure::{RecordFailure, RecordFailureKind};
use crate::servers::record::{PlannedProvisioning, RecordEvent, ServerRecord};
use crate::servers::state::TrackerState;
use crate::snapshot::SealedSnapshot;

/// How long a configuration is withheld. The cause may lie elsewhere, and be repaired without our noticing.
const WITHHELD_FOR: Duration = Duration::from_hours(24);

/// The planned configuration is not sent.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server went missing twice with this configuration, so it is not sent again. Correct the rules or the \
     helper or, to send it anyway, run `quartermaster resume --reason REASON`"
)]
pub(crate) struct ConfigurationWithheld;

impl CanaryRollout {
    /// Finds out whether a server in provisioning mode was rescued. Fails if the planned configuration has already
    /// locked it out twice.
    ///
    /// `differs` says whether two snapshots hold different configurations. That can happen within one revision, if an
    /// operator corrects the server's row in the inventory. If a snapshot is missing, the configuration counts as the
    /// same.
    pub(crate) fn check_for_rescue(
        &self,
        host: &Identity,
        planned: &PlannedProvisioning,
        differs: impl FnOnce(&SealedSnapshot, &SealedSnapshot) -> bool,
    ) -> Result<Option<ServerRescue>, ConfigurationWithheld> {
        let Some((cause, record)) = self.note_rescue(host) else { return Ok(None) };

        let has_same_revision =
            record.provisioning.as_ref().is_some_and(|old| old.revision == planned.revision);
        // The server was locked out by expired credentials or by another revision, so this revision is not to blame.
        if cause == RescueCause::Expired || !has_same_revision {
            return Ok(Some(ServerRescue { cause, is_repetition: false, still_counts_as_lost: false }));
        }

        let snapshots = record.snapshot.as_ref().zip(planned.snapshot.as_ref());
        let is_repetition = !snapshots.is_some_and(|(old, new)| differs(old, new));

        let state = self.store.lock();
        if is_repetition && self.withholds_configuration(&state, &record) {
            return Err(ConfigurationWithheld);
        }

        // The rescue keeps counting only while the lockout still counts against a limit: for a new server, the
        // revision's canary limit, and for a renewal, the failure limit. After `resume`, or after successful probes
        // have ended the pause, earlier losses no longer count.
        let canary_limit = state.records.canary_limits().get(&planned.revision);
        let is_lost_as_new =
            canary_limit.is_some_and(|canary_limit| canary_limit.lost().any(|(lost, _)| lost == host));
        let is_lost_in_renewal = state.uncleared_failure(&record).is_some();
        Ok(Some(ServerRescue {
            cause,
            is_repetition,
            still_counts_as_lost: is_lost_as_new || is_lost_in_renewal,
        }))
    }

    /// The cause of the server's rescue, if there was one, and its record. A rescue from a configuration is
    /// recorded and reported only once, however many attempts to provision follow.
    fn note_rescue(&self, host: &Identity) -> Option<(RescueCause, ServerRecord)> {
        // Without a fleet connection, we can't know that the server was out of service.
        if !self.store.has_fleet_connection() {
            return None;
        }

        let state = &mut *self.store.lock_mut();
        let record = state.records.get(host)?;
        let cause = record.rescue_cause(state.fleet_scan.silent.contains(host), self.store.now_ms())?;

        if cause == RescueCause::Configuration && record.failure_kind != Some(RecordFailureKind::Rescued) {
            self.report_rescue(host, cause);
            let failure = RecordFailure { kind: RecordFailureKind::Rescued, text: cause.note().to_owned() };
            self.store.apply(state, host, RecordEvent::Lost(failure));
        }
        Some((cause, state.records.get(host)?.clone()))
    }

    pub(super) fn report_rescue(&self, host: &Identity, cause: RescueCause) {
        self.settings.recorder.host_rescued(host.as_str(), cause.name(), cause.note());
    }

    /// Whether the server must not get its last configuration again, because it was already resent after one rescue and
    /// has led to another. Always false if the canary rollout is disabled or only warns.
    pub(super) fn withholds_configuration(&self, state: &TrackerState, record: &ServerRecord) -> bool {
        // `note_rescue` has recorded the present rescue as a failure. `record.rescue()` is the rescue before it, which
        // led to the server's last configuration.
        let is_back = record.failure_kind == Some(RecordFailureKind::Rescued);
        let has_failed_twice = is_back && record.rescue().is_some_and(|rescue| rescue.is_repetition);

        let is_resumed = record
            .provisioning
            .as_ref()
            .is_some_and(|provisioning| provisioning.started < state.orders().resumed_at);
        let is_recent = self.store.now_ms().since(record.phase_since) < WITHHELD_FOR;

        self.settings.canary.is_enabled() && has_failed_twice && is_recent && !is_resumed
    }
}
