//! What the records tell the fleet about single servers.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::sync::watch;

use super::Records;
use super::failure::{NOT_SEEN, RecordFailureKind};
use super::record::{RecordPhase, ServerRecord};
use crate::model::{CredentialView, HostState};
use crate::rollout::renewal::schedule::RenewalObstacle;

/// What the record of a server says. Times are Unix milliseconds.
#[derive(Debug, Clone)]
pub struct RecordView {
    pub state: HostState,
    pub since: i64,
    pub seen: i64,
    pub note: Option<String>,
    pub credential: Option<CredentialView>,
}

/// The states of all recorded servers at one moment.
pub struct RecordedStates<'a>(&'a BTreeMap<Identity, ServerRecord>);

impl RecordedStates<'_> {
    pub fn iter(&self) -> impl Iterator<Item = (&Identity, HostState)> {
        self.0.iter().map(|(host, record)| (host, record.phase().state()))
    }

    pub fn get(&self, host: &Identity) -> Option<HostState> {
        self.0.get(host).map(|record| record.phase().state())
    }
}

impl Records {
    /// Whether the records know more about running servers than this instance's own cycles have shown.
    pub fn knows_fleet(&self) -> bool {
        self.settings.servers.is_some() || self.settings.shared.is_some()
    }

    pub fn sees_servers(&self) -> bool {
        self.settings.servers.is_some()
    }

    pub fn is_shared(&self) -> bool {
        self.settings.shared.is_some()
    }

    /// If another instance has configured the server: when it was last seen, in Unix milliseconds.
    pub fn configured_elsewhere(&self, host: &Identity) -> Option<i64> {
        let state = self.lock();
        let record = state.records.get(host).filter(|record| !self.is_own(record) && !record.called_back)?;
        // While it restarts, it still answers in provisioning mode.
        (record.phase() != RecordPhase::Configuring).then_some(record.seen)
    }

    /// Whether neither the shared records nor the census know this server. If it was configured, it has been forgotten since.
    pub fn is_forgotten(&self, host: &Identity) -> bool {
        let state = self.lock();
        let knows_all = state.bucket.is_read && state.census.was_taken && !state.records.is_full();
        knows_all && state.records.get(host).is_none()
    }

    /// Whether servers can be seen after their restart: through the login `fleet`, or because an event has confirmed one.
    pub fn sees_restarts(&self) -> bool {
        self.sees_servers() || self.lock().census.has_seen_restart
    }

    /// Whether this instance has made the server's latest change, or none is known.
    pub fn is_changed_here(&self, host: &Identity) -> bool {
        self.lock().records.get(host).is_none_or(|record| record.change.is_none() || self.is_own(record))
    }

    pub fn state(&self, host: &Identity) -> Option<HostState> {
        self.lock().records.phase(host).map(RecordPhase::state)
    }

    /// The time since the server was confirmed, unless it was changed or lost after that.
    pub fn served_for(&self, host: &Identity) -> Option<Duration> {
        let state = self.lock();
        let record = state.records.get(host)?;
        let time =
            Duration::from_millis(u64::try_from(self.now_ms().saturating_sub(record.since)).unwrap_or(0));
        matches!(record.phase(), RecordPhase::Serving | RecordPhase::Absent).then_some(time)
    }

    /// Tells of changes of any record after this call.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// No record changes while `read` runs.
    pub fn read_states(&self, read: impl FnOnce(RecordedStates<'_>)) {
        read(RecordedStates(self.lock().records.all()));
    }

    pub fn has_unknown_expiry(&self, record: &ServerRecord) -> bool {
        self.settings.issues_credentials
            && self.sees_servers()
            && record.credential.issued == 0
            && record.phase() == RecordPhase::Serving
    }

    /// Whether its certificate has expired while it was absent. With an expired token, it would return by itself.
    pub fn is_locked_out(&self, record: &ServerRecord, now: i64) -> bool {
        let has_expired = record.credential.expires.is_some_and(|expires| expires <= now);
        let has_certificate = self.settings.token_validity.is_none();
        has_certificate && has_expired && record.phase() == RecordPhase::Absent && !record.is_retired()
    }

    pub fn record(&self, host: &Identity) -> Option<RecordView> {
        let (state, now) = (self.lock(), self.now());
        let (record, schedule) = (state.records.get(host)?, &state.records.schedule);
        let outlook = record.is_configured().then(|| state.outlook_of(host, record, now)).flatten();
        let would_fail =
            outlook.as_ref().filter(|found| found.would_fail()).map(|found| found.detail.clone());
        let credential = record.credential.expires.map(|expires| {
            let renews = schedule.renews(host, &record.credential);
            // What will prevent the renewal when it is due.
            let obstacle = renews.and_then(|at| schedule.obstacle(&record.credential, false, at.max(now)));
            let problem = match &record.failure {
                Some(why) if record.phase().is_stranded() => {
                    Some(format!("it is not serving since it was configured or called back: {why}"))
                }
                retired if record.is_retired() => retired.clone(),
                _ if self.is_locked_out(record, now) => {
                    Some("its certificate expired while it was absent, so it cannot connect again".to_owned())
                }
                _ if obstacle == Some(RenewalObstacle::ProvisioningExpired) => {
                    obstacle.map(|it| it.to_string())
                }
                failure => would_fail
                    .or_else(|| obstacle.map(|obstacle| obstacle.to_string()))
                    .or_else(|| failure.clone()),
            };
            CredentialView {
                issued: record.credential.issued,
                expires,
                renews,
                stranded: record.is_stranded(now),
                problem,
            }
        });
        let note = match (record.phase(), record.failure_kind) {
            (_, Some(RecordFailureKind::Retired)) => record.failure.as_deref(),
            (RecordPhase::Absent, _) => Some("it has not answered for long"),
            (RecordPhase::Called, _) if record.called_back => Some("called back into provisioning mode"),
            (RecordPhase::Called, _) => Some("updating itself; it will return with the new version"),
            (RecordPhase::Restarting, _) => Some("configured and restarting"),
            (RecordPhase::Lost, Some(RecordFailureKind::NoAnswer)) => Some(NOT_SEEN),
            (RecordPhase::Lost, Some(RecordFailureKind::NoReturn)) if record.called_back => {
                Some("not seen since it was called back: check its provisioning.jwt")
            }
            (RecordPhase::Lost, Some(RecordFailureKind::NoReturn)) => {
                Some("not seen since its update started")
            }
            (RecordPhase::Lost | RecordPhase::Returned, _) => record.failure.as_deref(),
            _ if self.has_unknown_expiry(record) => {
                Some("it is running, but the expiry of its credentials is unknown")
            }
            _ => record.rescue().map(|rescue| rescue.cause.note()),
        };
        let renamed = record.serves_as.as_ref().filter(|_| record.phase() == RecordPhase::Serving);
        let note = note.map(str::to_owned).or_else(|| renamed.map(|name| format!("it serves as {name}")));
        Some(RecordView {
            state: record.phase().state(),
            since: record.since,
            seen: record.seen,
            note,
            credential,
        })
    }
}
