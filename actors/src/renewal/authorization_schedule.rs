//! Schedules *authorization checks*, which ask a running server whether it would accept a reprovision request. The
//! loop in `authorization.rs` sends the checks, and stores the answers in the servers' records.
//!
//! The schedule is derived from those records. A server is checked soon after it is configured, then about daily, and
//! hourly while it doesn't accept. If any server has mistaken a check for a real request, all checks are suspended.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;
use serde::{Deserialize, Serialize};

use crate::digest::short_digest;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::time::UnixSeconds;

/// Each server has its own interval within this spread, so that servers that were provisioned together drift apart.
const MIN_INTERVAL: Duration = Duration::from_hours(20);
const SPREAD: Duration = Duration::from_hours(8);
/// The interval for a server whose last answer was not an acceptance.
const RECHECK_INTERVAL: Duration = Duration::from_hours(1);

/// Times in the past, which serve as priorities: for a check that a renewal waits for, one that an operator waits
/// for, and a server's first one.
const AFTER_RENEWAL: UnixSeconds = UnixSeconds(-1);
const URGENT: UnixSeconds = UnixSeconds(0);
const SOON: UnixSeconds = UnixSeconds(1);

/// The result of an authorization check, as the server's record stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuthorizationResult {
    pub says: AuthorizationAnswer,
    pub at: UnixSeconds,
    /// A digest of the client identity that sent the check.
    #[serde(rename = "login")]
    pub client_identity: u64,
}

#[derive(Default)]
pub(crate) struct AuthorizationSchedule {
    /// A digest of our client identity. `None` if authorization checks are off.
    pub(crate) client_identity: Option<u64>,
    /// When each server is checked next, ordered by time. `next_check_of` is the reverse index.
    by_time: BTreeSet<(UnixSeconds, Identity)>,
    next_check_of: HashMap<Identity, UnixSeconds>,
    /// The servers with a check in progress.
    pub open: HashSet<Identity>,
    /// The servers that have mistaken a check for a real reprovision request.
    reprovisioned_by_check: BTreeSet<Identity>,
}

impl AuthorizationSchedule {
    /// The digest of our client identity. `None` if checks are off or suspended.
    pub(crate) fn active_client_identity(&self) -> Option<u64> {
        self.client_identity.filter(|_| self.reprovisioned_by_check.is_empty())
    }

    /// A server that has mistaken a check for a real reprovision request, and so has suspended all checks.
    pub(crate) fn reprovisioned_by_check(&self) -> Option<&Identity> {
        self.reprovisioned_by_check.first()
    }

    /// The server's last answer, if it was given to our present client identity.
    pub(crate) fn answer(&self, record: &ServerRecord) -> Option<AuthorizationResult> {
        record
            .authorization_result
            .filter(|answer| Some(answer.client_identity) == self.active_client_identity())
    }

    /// Reschedules a server whose record has changed or was removed.
    pub(crate) fn note(&mut self, host: &Identity, record: Option<&ServerRecord>) {
        let Some(client_identity) = self.client_identity else { return };
        if record.is_some_and(ServerRecord::was_reprovisioned_by_check) {
            self.reprovisioned_by_check.insert(host.clone());
        } else {
            self.reprovisioned_by_check.remove(host);
        }

        self.remove(host);
        if record.is_some_and(ServerRecord::awaits_authorization_check) {
            return self.insert(host, AFTER_RENEWAL);
        }

        // Whether a server can be checked depends on its version of Choria, which only its snapshot has.
        let Some(record) =
            record.filter(|record| record.phase() == RecordPhase::Serving && record.snapshot.is_some())
        else {
            return;
        };
        let own_interval =
            || MIN_INTERVAL + Duration::from_secs(short_digest(host.as_str().as_bytes()) % SPREAD.as_secs());
        // The server's last renewal was requested with `quartermaster reprovision`, whose progress waits for the
        // answer.
        let was_requested =
            record.provisioning.as_ref().is_some_and(|provisioning| provisioning.request.is_some());

        let check_at = match record.authorization_result {
            // The answer was given to another client identity, and says nothing about the present one.
            Some(answer) if answer.client_identity != client_identity => SOON,
            Some(AuthorizationResult { says: AuthorizationAnswer::Allows, at, .. }) => at + own_interval(),
            Some(answer) => answer.at + RECHECK_INTERVAL,
            None if was_requested => URGENT,
            None => SOON,
        };
        self.insert(host, check_at);
    }

    fn remove(&mut self, host: &Identity) -> bool {
        self.next_check_of.remove(host).is_some_and(|check_at| self.by_time.remove(&(check_at, host.clone())))
    }

    fn insert(&mut self, host: &Identity, check_at: UnixSeconds) {
        self.next_check_of.insert(host.clone(), check_at);
        self.by_time.insert((check_at, host.clone()));
    }

    /// Moves a server's next check to this time. Does nothing if the server has no check scheduled.
    pub(crate) fn move_to(&mut self, host: &Identity, check_at: UnixSeconds) {
        if self.remove(host) {
            self.insert(host, check_at);
        }
    }

    /// Brings a server's check forward. `is_urgent` means that an operator waits for the answer.
    pub(crate) fn request(&mut self, host: &Identity, is_urgent: bool) {
        if !self.is_awaited(host) {
            self.move_to(host, if is_urgent { URGENT } else { SOON });
        }
    }

    /// Whether the server's answer will be known in a moment.
    pub(crate) fn is_awaited(&self, host: &Identity) -> bool {
        self.open.contains(host) || self.next_check_of.get(host).is_some_and(|check_at| *check_at <= URGENT)
    }

    /// The next server that is due for a check, and whether renewal or an operator waits for the answer.
    pub(crate) fn next(&self, now: UnixSeconds) -> Option<(Identity, bool)> {
        let mut due = self.by_time.iter().take_while(|(check_at, _)| *check_at <= now);
        due.find(|(_, host)| !self.open.contains(host))
            .map(|(check_at, host)| (host.clone(), *check_at <= URGENT))
    }
}

impl ServerRecord {
    /// Whether the server has taken an authorization check for a real reprovision request.
    pub(crate) fn was_reprovisioned_by_check(&self) -> bool {
        self.authorization_result.is_some_and(|answer| answer.says == AuthorizationAnswer::Obeyed)
    }
}
