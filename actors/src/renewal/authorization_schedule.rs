//! Schedules *authorization checks*, which ask a running server whether it would accept a reprovision request. The
//! loop in `authorization.rs` sends the checks, and stores the answers in the servers' records.
//!
//! The schedule is derived from those records. A server is checked soon after it is configured, then about daily, and
//! hourly while it doesn't accept. If any server has taken a check for a real request, all checks are suspended.
//!
//! A check is a `reprovision` request with invalid data. Choria authorizes a request before it decodes the data, so its
//! error shows whether we are authorized. Early releases of Choria decode nothing and would carry the request out,
//! which is why only some versions are checked.
//!
//! A server's *turn* is the time of its next check.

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
    /// `Allows`, `Refuses`, `Unclear` for silence or another reply, or `Obeyed` if the server took the check for a
    /// real request.
    pub says: AuthorizationAnswer,
    pub at: UnixSeconds,
    /// A digest of the client identity that sent the check.
    pub login: u64,
}

#[derive(Default)]
pub(crate) struct AuthorizationSchedule {
    /// A digest of our client identity. `None` if authorization checks are off.
    pub(crate) login: Option<u64>,
    /// When each server is checked next, ordered by time. `turn_of` is the reverse index.
    turns: BTreeSet<(UnixSeconds, Identity)>,
    turn_of: HashMap<Identity, UnixSeconds>,
    /// The servers with a check in progress.
    pub open: HashSet<Identity>,
    /// The servers that have taken a check for a real reprovision request.
    reprovisioned_by_check: BTreeSet<Identity>,
}

impl AuthorizationSchedule {
    /// The digest of our client identity. `None` if checks are off or suspended.
    pub(crate) fn checks_as(&self) -> Option<u64> {
        self.login.filter(|_| self.reprovisioned_by_check.is_empty())
    }

    /// A server that has taken a check for a real reprovision request, and so has suspended all checks.
    pub(crate) fn reprovisioned_by_check(&self) -> Option<&Identity> {
        self.reprovisioned_by_check.first()
    }

    /// The server's last answer, if it was given to our present client identity.
    pub(crate) fn answer(&self, record: &ServerRecord) -> Option<AuthorizationResult> {
        record.answer.filter(|answer| Some(answer.login) == self.checks_as())
    }

    /// Reschedules a server whose record has changed or was removed.
    pub(crate) fn note(&mut self, host: &Identity, record: Option<&ServerRecord>) {
        let Some(login) = self.login else { return };
        if record.is_some_and(ServerRecord::was_reprovisioned_by_check) {
            self.reprovisioned_by_check.insert(host.clone());
        } else {
            self.reprovisioned_by_check.remove(host);
        }

        self.remove(host);
        // The server is back from a renewal, which only succeeds after this check.
        if record.is_some_and(ServerRecord::awaits_check) {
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
        // The server's last change was requested with `quartermaster reprovision`, whose progress waits for the answer.
        let was_requested = record.change.as_ref().is_some_and(|change| change.request.is_some());

        let turn = match record.answer {
            // The answer was given to another client identity, and says nothing about the present one.
            Some(answer) if answer.login != login => SOON,
            Some(AuthorizationResult { says: AuthorizationAnswer::Allows, at, .. }) => at + own_interval(),
            Some(answer) => answer.at + RECHECK_INTERVAL,
            None if was_requested => URGENT,
            None => SOON,
        };
        self.insert(host, turn);
    }

    fn remove(&mut self, host: &Identity) -> bool {
        self.turn_of.remove(host).is_some_and(|turn| self.turns.remove(&(turn, host.clone())))
    }

    fn insert(&mut self, host: &Identity, turn: UnixSeconds) {
        self.turn_of.insert(host.clone(), turn);
        self.turns.insert((turn, host.clone()));
    }

    /// Moves a server's next check to this time. Does nothing if the server has no check scheduled.
    pub(crate) fn move_to(&mut self, host: &Identity, turn: UnixSeconds) {
        if self.remove(host) {
            self.insert(host, turn);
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
        self.open.contains(host) || self.turn_of.get(host).is_some_and(|turn| *turn <= URGENT)
    }

    /// The next server that is due for a check, and whether renewal or an operator waits for the answer.
    pub(crate) fn next(&self, now: UnixSeconds) -> Option<(Identity, bool)> {
        let mut due = self.turns.iter().take_while(|(turn, _)| *turn <= now);
        due.find(|(_, host)| !self.open.contains(host)).map(|(turn, host)| (host.clone(), *turn <= URGENT))
    }
}

impl ServerRecord {
    /// Whether the server has taken an authorization check for a real reprovision request.
    pub(crate) fn was_reprovisioned_by_check(&self) -> bool {
        self.answer.is_some_and(|answer| answer.says == AuthorizationAnswer::Obeyed)
    }
}
