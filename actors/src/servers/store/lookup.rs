//! Read-only queries on the records. Nothing in this file changes one.
//!
//! The main user is the scheduler, which itself only knows servers in provisioning mode. From here it gets what
//! operators see of each server: its state, a note that explains the state, and the dates of its credentials.
//! Provisioning attempts also ask about a server's history here.

use std::time::Duration;

use quartermaster_proto::choria::Identity;

use super::ServerStore;
use crate::model::{CredentialView, HostState};
use crate::servers::failure::{NOT_SEEN, RecordFailureKind};
use crate::servers::out_of_service::OutOfService;
use crate::servers::record::{LossCause, RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixSeconds;

/// What the record of a server says. Times are Unix milliseconds.
#[derive(Debug, Clone)]
pub(crate) struct RecordView {
    pub state: HostState,
    /// When the record's phase began.
    pub since: i64,
    /// When the server last answered.
    pub seen: i64,
    pub note: Option<String>,
    /// A `once` step that is still outstanding, although the server is in service.
    pub outstanding_step: Option<String>,
    pub credential: Option<CredentialView>,
}

impl ServerStore {
    /// Whether the records have another source than this instance's own attempts: the fleet connection, or the other
    /// instances of a cluster.
    pub(crate) fn has_fleet_connection_or_bucket(&self) -> bool {
        self.settings.servers.is_some() || self.settings.shared.is_some()
    }

    /// Whether this instance has a fleet connection, with which it reaches running servers.
    pub fn has_fleet_connection(&self) -> bool {
        self.settings.servers.is_some()
    }

    /// Whether the records are in a cluster's bucket.
    pub fn is_shared(&self) -> bool {
        self.settings.shared.is_some()
    }

    /// Whether other instances provision the same fleet.
    pub(crate) fn has_peers(&self) -> bool {
        self.is_shared() || self.settings.is_partial
    }

    /// When the server was last seen, in Unix milliseconds, if another instance has configured it.
    ///
    /// The caller compares that with its own last sighting, to tell whether the server still waits to be provisioned.
    /// `None` for a server that was sent a reprovision request, because that server needs a new attempt.
    pub(crate) fn configured_elsewhere(&self, host: &Identity) -> Option<i64> {
        let state = self.lock();
        let record = state
            .records
            .get(host)
            .filter(|record| !self.is_own_provisioning(record) && !record.is_reprovisioning())?;
        // Until the server restarts, it still answers in provisioning mode, so it doesn't count as gone yet.
        (record.phase() != RecordPhase::Configuring).then_some(record.last_seen.0)
    }

    /// Whether neither the shared records nor the fleet scan know this server. If it was ever configured, an operator
    /// has forgotten it since.
    pub(crate) fn is_forgotten(&self, host: &Identity) -> bool {
        let state = self.lock();
        // A missing record only means something once the bucket has been read and a fleet scan has run, and while the
        // table has room for more records.
        let knows_all =
            state.bucket.is_read() && state.fleet_scan.has_completed_own_scan() && !state.records.is_full();
        knows_all && state.records.get(host).is_none()
    }

    /// Whether servers can be seen after their restart: through the fleet connection, or because a startup event has
    /// confirmed one before.
    pub(crate) fn sees_restarts(&self) -> bool {
        self.has_fleet_connection() || self.lock().fleet_scan.has_seen_restart
    }

    /// Whether this instance has started the server's latest provisioning, or none is known.
    pub(crate) fn was_last_provisioned_here(&self, host: &Identity) -> bool {
        self.lock()
            .records
            .get(host)
            .is_none_or(|record| record.provisioning.is_none() || self.is_own_provisioning(record))
    }

    pub fn state(&self, host: &Identity) -> Option<HostState> {
        self.lock().records.phase(host).map(RecordPhase::state)
    }

    /// The time since the server was seen to come up, unless it was changed or lost after that.
    pub(crate) fn served_for(&self, host: &Identity) -> Option<Duration> {
        let state = self.lock();
        let record = state.records.get(host)?;
        if !matches!(record.phase(), RecordPhase::Serving | RecordPhase::Absent) {
            return None;
        }

        Some(self.now_ms().since(record.phase_since))
    }

    /// The time since a server in renewal was sent its reprovision request. `None` for other servers, and if it was
    /// lost after its restart.
    ///
    /// The roster retries a server sooner, and never gives up on it, while this is `Some`.
    pub(crate) fn time_since_reprovision(&self, host: &Identity) -> Option<Duration> {
        let state = self.lock();
        let record = state.records.get(host).filter(|record| record.is_in_renewal())?;
        // A lost server was not restarted if it has not been configured since the request, or if it is known that it
        // was never told to restart.
        let last = record.before_attempt();
        let was_restarted = !last.is_reprovisioning() && last.loss_cause() != Some(LossCause::NotRestarted);
        if was_restarted && last.phase() == RecordPhase::Lost {
            return None;
        }

        let requested_at =
            record.provisioning.as_ref().map_or(record.phase_since, |provisioning| provisioning.started);
        Some(self.now_ms().since(requested_at))
    }

    /// Whether a machine has ever been in service under this name.
    pub(crate) fn has_served(&self, host: &Identity) -> bool {
        let records = &self.lock().records;
        [records.recorded_name(host), host]
            .into_iter()
            .filter_map(|name| records.get(name))
            .any(ServerRecord::has_served)
    }

    /// Whether the server is running with credentials whose dates we have never seen, or that it may have replaced.
    pub(crate) fn has_unknown_expiry(&self, state: &TrackerState, record: &ServerRecord) -> bool {
        self.settings.issues_credentials
            && self.has_fleet_connection()
            && (record.credential.issued.is_unset() || state.may_be_outdated(record))
            && record.phase() == RecordPhase::Serving
    }

    /// Whether the server is out of service after a change of ours, or its credentials are known to have expired.
    pub(crate) fn is_stuck_out_of_service(
        state: &TrackerState,
        record: &ServerRecord,
        now: UnixSeconds,
    ) -> bool {
        record.is_stuck_out_of_service(now) && !state.may_be_outdated(record)
    }

    /// What operators see of a server's record.
    pub(crate) fn record(&self, host: &Identity) -> Option<RecordView> {
        let state = self.lock();
        let now = self.now_ms();
        let record = state.records.get(host)?;

        let schedule = state.records.schedule();
        let expires = record.credential.expires.filter(|_| !state.may_be_outdated(record));
        let credential = expires.map(|expires| {
            // Renewals may have to wait for `renewal.window`.
            let in_window =
                |due| schedule.wait_for_window(&record.credential, due, now.seconds()).unwrap_or(due);
            CredentialView {
                issued: record.credential.issued.0,
                expires: expires.0,
                renews: schedule
                    .renews(host, &record.credential)
                    .filter(|_| !record.is_unmonitored())
                    .map(|due| in_window(due).0),
                stranded: record.is_stuck_out_of_service(now.seconds()),
                problem: state.assess(host, record, now).problem().map(|problem| problem.message_for(host)),
            }
        });

        Some(RecordView {
            state: record.phase().state(),
            since: record.phase_since.0,
            seen: record.last_seen.0,
            outstanding_step: self.outstanding_step(&state, host).cloned(),
            note: self.state_note(&state, host, record),
            credential,
        })
    }

    /// The names that `select` accepts, among the recorded names and those under which renamed servers run.
    pub(crate) fn names(&self, select: impl Fn(&Identity) -> bool) -> Vec<Identity> {
        let state = self.lock();
        let records = state.records.all().iter();
        let names = records.flat_map(|(host, record)| std::iter::once(host).chain(&record.serves_as));
        names.filter(|name| select(name)).cloned().collect()
    }

    /// Extends a machine's note if it has the host key of a reprovisioned server that did not come back under its own
    /// name.
    pub(crate) fn with_missing_server(&self, host: &Identity, note: Option<String>) -> Option<String> {
        let missing = self.lock().note_on_new_name(host);
        match (note, missing) {
            (Some(note), Some(missing)) => Some(format!("{note}; {missing}")),
            (note, missing) => note.or(missing),
        }
    }

    /// Explains a state that follows from the server's network.
    fn network_note(&self, record: &ServerRecord) -> Option<String> {
        let placement = &record.placement;
        // The server was sent brokers that belong to no declared network, and has not answered since.
        if let Some(brokers) = &placement.undeclared_brokers
            && record.failure_kind == Some(RecordFailureKind::NoAnswer)
        {
            return Some(format!("no answer since its restart with the unknown broker {brokers}"));
        }

        let network = placement.network.as_ref()?;
        if record.was_sent_to_unmonitored_network() {
            return Some(format!("the server's network `{network}` is not monitored"));
        }
        let is_waiting = record.phase().is_under_way() && self.is_network_unreachable(record);
        is_waiting.then(|| {
            format!(
                "the server cannot be confirmed as in service while its network `{network}` is \
            unreachable"
            )
        })
    }

    /// Explains the server's state to operators.
    fn state_note(&self, state: &TrackerState, host: &Identity, record: &ServerRecord) -> Option<String> {
        if let Some(note) = state.note_on_old_name(host) {
            return Some(note);
        }
        if let Some(note) = self.network_note(record) {
            return Some(note);
        }
        if record.phase() == RecordPhase::Serving && state.fleet_scan.silent.contains(host) {
            return Some("the server did not answer the last fleet scan or ping".to_owned());
        }

        let note = match (record.phase(), record.failure_kind) {
            _ if record.only_tracks_once_steps() => {
                Some("provisioning was interrupted after some provider steps had run")
            }
            // The rules or the helper have shut the server down after a reprovision request.
            (_, Some(RecordFailureKind::Retired)) => record.failure.as_deref(),
            (RecordPhase::Absent, _) => Some("the server has not responded for a long time"),
            (RecordPhase::Expected, _) if record.is_reprovisioning() => Some(
                "sent back to provisioning mode by a \
                reprovision request",
            ),
            (RecordPhase::Expected, _) => {
                Some("upgrading Choria; the server will return with the new version")
            }
            (RecordPhase::Restarting, _) => Some("configured and restarting"),
            (RecordPhase::Lost, Some(RecordFailureKind::NoAnswer)) => Some(NOT_SEEN),
            (RecordPhase::Lost, Some(RecordFailureKind::NoReturn))
                if record.out_of_service != OutOfService::Updating =>
            {
                Some("not seen since the reprovision request: check the server's provisioning.jwt")
            }
            (RecordPhase::Lost, Some(RecordFailureKind::NoReturn)) => {
                Some("not seen since its Choria upgrade started")
            }
            (RecordPhase::Lost | RecordPhase::Returned, _) => record.failure.as_deref(),
            _ if record.is_rolled_back() => return record.rollback_message(),
            _ if self.has_unknown_expiry(state, record) => {
                Some("the server is running, but the expiry of its credentials is unknown")
            }
            (RecordPhase::Serving, _) if let Some(rescue) = record.rescue() => {
                Some(rescue.cause.recovery_note())
            }
            _ => record.rescue().map(|rescue| rescue.cause.note()),
        };

        match (note, &record.serves_as) {
            (Some(note), _) => Some(note.to_owned()),
            (None, Some(name)) if record.phase() == RecordPhase::Serving => {
                Some(format!("in service under the identity {name}"))
            }
            (None, _) => None,
        }
    }
}
