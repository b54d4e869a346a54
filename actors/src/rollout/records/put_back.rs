//! Whether a called server may be put back, as far as its record can tell. `host/put_back.rs` checks the rest.

use quartermaster_proto::choria::Identity;

use super::Records;
use crate::rollout::state::RolloutState;
use crate::rollout::state::credential::token_id;
use crate::rollout::state::put_back::PutBack;
use crate::rollout::state::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::rollout::time::UnixSeconds;
use crate::snapshot::SealedSnapshot;

/// The snapshot of the cycle whose reply a server held when it was called.
pub struct WayBack {
    /// The name under which it is sealed. A renamed server may return under its other one.
    pub name: Identity,
    pub snapshot: SealedSnapshot,
    /// A reply from before this time has been through a restore.
    pub restored: UnixSeconds,
}

impl RolloutState {
    /// Whether a server that has just answered with this token is known to have what its record says.
    pub fn holds_its_reply(&self, host: &Identity, record: &ServerRecord, token: Option<&str>) -> bool {
        let has_its_token = record.credential.token_id.is_none_or(|id| token.map(token_id) == Some(id));
        let is_settled =
            matches!(record.phase(), RecordPhase::Serving | RecordPhase::Absent) && !record.is_retired();

        is_settled && has_its_token && !self.is_cloned(host) && !self.may_be_outdated(record)
    }

    /// Whether several machines are known to have this server's name.
    pub fn is_cloned(&self, host: &Identity) -> bool {
        self.census.cloned.contains(host) || self.census.cloned.contains(&self.records.running_name(host))
    }
}

impl Records {
    /// `renewal.put_back`.
    pub fn puts_back(&self) -> bool {
        self.read().records.schedule().puts_back()
    }

    /// Whether this server's new reply is to be stored. That of a clone is not, or its original could get it.
    pub fn keeps_reply(&self, host: &Identity) -> bool {
        let state = self.read();
        state.records.schedule().puts_back() && !state.is_cloned(host)
    }

    /// `None` unless we have called the server, and it has not been given anything else since.
    pub fn way_back(&self, host: &Identity) -> Option<WayBack> {
        let now = self.now();
        let state = self.read();
        let schedule = state.records.schedule();
        let record = state.records.get(host)?.before_cycle();

        // The second holds if an instance has ended while it was putting the server back.
        let is_away = record.is_called() || (record.is_put_back() && record.phase().is_under_way());
        if !schedule.puts_back() || !is_away || schedule.is_about_to_expire(&record.credential, now) {
            return None;
        }

        Some(WayBack {
            name: record.way_back()?.clone(),
            snapshot: record.snapshot.clone()?,
            restored: state.orders().restored.seconds(),
        })
    }

    /// Keeps a server from being put back after its present call.
    pub fn close_way_back(&self, host: &Identity) {
        let state = &mut *self.change();
        let host = state.records.recorded_name(host).clone();
        if state.records.get(&host).is_some_and(|record| record.before_cycle().way_back().is_some()) {
            self.apply(state, &host, RecordEvent::WayBackClosed);
        }
    }

    /// What the record of this server is to say once it is put back.
    pub fn next_put_back(&self, host: &Identity, cause: String) -> PutBack {
        let digest = self.digest();
        let state = self.read();
        let revision = state.records.brakes().latest(&digest);

        let earlier = state.records.get(host).and_then(|record| record.before_cycle().put_back.as_ref());
        let times = earlier.map_or(0, |earlier| earlier.failures(state.site_changes(&revision))) + 1;
        PutBack { cause, at: self.now_ms(), revision, times }
    }

    pub fn is_put_back(&self, host: &Identity) -> bool {
        self.read().records.get(host).is_some_and(ServerRecord::is_put_back)
    }
}
