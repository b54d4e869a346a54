//! Decides from a server's record whether a failed renewal may be rolled back, and finds the snapshot to roll back
//! to.
//!
//! A *rollback* sends a reprovisioned server its previous configuration again, when no usable new one can be produced.
//! `host/rollback.rs` asks here, checks the remaining conditions, and carries it out. A stored configuration may
//! contain secrets, so it is only offered for a server that we have reprovisioned ourselves, and is not stored for a
//! name that several machines share.

use quartermaster_proto::choria::Identity;

use crate::model::NetworkName;
use crate::renewal::rollback::Rollback;
use crate::servers::credential::token_id;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;
use crate::servers::time::UnixSeconds;
use crate::snapshot::SealedSnapshot;

/// What a rollback restores: the snapshot of the configuration that a server had when it was reprovisioned.
pub(crate) struct RollbackTarget {
    /// The server name for which the snapshot was encrypted. A renamed server may return under its other name.
    pub name: Identity,
    pub snapshot: SealedSnapshot,
    /// When the records were last restored from a backup. A snapshot from before that may be outdated.
    pub restored: UnixSeconds,
}

impl TrackerState {
    /// Whether a server that has just answered with this token is known to run the configuration in its record.
    pub(crate) fn runs_recorded_configuration(
        &self,
        host: &Identity,
        record: &ServerRecord,
        token: Option<&str>,
    ) -> bool {
        let has_its_token = record.credential.token_id.is_none_or(|id| token.map(token_id) == Some(id));
        let is_settled =
            matches!(record.phase(), RecordPhase::Serving | RecordPhase::Absent) && !record.is_retired();

        is_settled && has_its_token && !self.is_cloned(host) && !self.may_be_outdated(record)
    }

    /// Whether several machines are known to have this server's name.
    pub(crate) fn is_cloned(&self, host: &Identity) -> bool {
        self.fleet_scan.cloned.contains(host)
            || self.fleet_scan.cloned.contains(&self.records.running_name(host))
    }
}

impl ServerStore {
    /// Whether rollback is enabled (`renewal.put_back`).
    pub(crate) fn is_rollback_enabled(&self) -> bool {
        self.lock().records.schedule().is_rollback_enabled()
    }

    /// Whether to store this server's new configuration for a rollback. A clone's is not stored, because the original
    /// could receive it.
    pub(crate) fn stores_rollback_configuration(&self, host: &Identity) -> bool {
        let state = self.lock();
        state.records.schedule().is_rollback_enabled() && !state.is_cloned(host)
    }

    /// The rollback target of a server. `None` unless we have reprovisioned the server, it has not been given another
    /// configuration since, and its old credentials are not about to expire.
    pub(crate) fn rollback_target(&self, host: &Identity) -> Option<RollbackTarget> {
        let now = self.now();
        let state = self.lock();
        let schedule = state.records.schedule();
        let record = state.records.get(host)?.before_attempt();

        // Either the server got our reprovision request and has not been configured since, or a rollback has begun
        // and has no result yet. The second case occurs if an instance exited in the middle of a rollback.
        let is_out_of_service =
            record.is_reprovisioning() || (record.is_rolled_back() && record.phase().is_under_way());
        if !schedule.is_rollback_enabled()
            || !is_out_of_service
            || schedule.is_about_to_expire(&record.credential, now)
        {
            return None;
        }

        Some(RollbackTarget {
            name: record.rollback_identity()?.clone(),
            snapshot: record.snapshot.clone()?,
            restored: state.orders().restored_at.seconds(),
        })
    }

    /// Prevents a rollback of the server's current renewal.
    pub(crate) fn forbid_rollback(&self, host: &Identity) {
        let state = &mut *self.lock_mut();
        let host = state.records.recorded_name(host).clone();
        if state
            .records
            .get(&host)
            .is_some_and(|record| record.before_attempt().rollback_identity().is_some())
        {
            self.apply(state, &host, RecordEvent::RollbackRuledOut);
        }
    }

    /// The entry for this server's record after a rollback: its cause, and how many rollbacks it has had in a row.
    pub(crate) fn next_rollback(
        &self,
        host: &Identity,
        cause: String,
        unreachable_network: Option<NetworkName>,
    ) -> Rollback {
        let digest = self.digest();
        let state = self.lock();
        let revision = state.records.canary_limits().latest(&digest);

        let earlier = state.records.get(host).and_then(|record| record.before_attempt().rollback.as_ref());
        let times = earlier.map_or(0, |earlier| earlier.failures(state.retry_triggers(&revision))) + 1;
        Rollback { cause, at: self.now_ms(), revision, times, unreachable_network }
    }

    pub(crate) fn is_rolled_back(&self, host: &Identity) -> bool {
        self.lock().records.get(host).is_some_and(ServerRecord::is_rolled_back)
    }
}
