//! When each server is next asked whether it would obey a call. The answers are in the records.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::internal::CallAnswer;
use serde::{Deserialize, Serialize};

use super::record::{RecordPhase, ServerRecord};
use crate::digest::short_digest;
use crate::rollout::time::UnixSeconds;

/// Each server has its own interval within this spread, so that those of one rush drift apart.
const MIN_INTERVAL: Duration = Duration::from_hours(20);
const SPREAD: Duration = Duration::from_hours(8);
/// The interval for a server that has not agreed.
const IN_DOUBT: Duration = Duration::from_hours(1);

/// The turn of a question for which renewal waits, of one for which an operator waits, and of a first one.
const AFTER_RENEWAL: UnixSeconds = UnixSeconds(-1);
const URGENT: UnixSeconds = UnixSeconds(0);
const SOON: UnixSeconds = UnixSeconds(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerAnswer {
    pub says: CallAnswer,
    pub at: UnixSeconds,
    /// A digest of the login that has asked.
    pub login: u64,
}

#[derive(Default)]
pub struct QuestionSchedule {
    /// A digest of our login. `None` if this site doesn't ask.
    pub(super) login: Option<u64>,
    turns: BTreeSet<(UnixSeconds, Identity)>,
    turn_of: HashMap<Identity, UnixSeconds>,
    /// The servers that are being asked.
    pub open: HashSet<Identity>,
    obeyed: BTreeSet<Identity>,
}

impl QuestionSchedule {
    /// Our login, unless nobody is asked.
    pub fn asks_as(&self) -> Option<u64> {
        self.login.filter(|_| self.obeyed.is_empty())
    }

    /// A server that has taken the question for a call.
    pub fn obeyed(&self) -> Option<&Identity> {
        self.obeyed.first()
    }

    /// What the server has said to our present login.
    pub fn answer(&self, record: &ServerRecord) -> Option<ServerAnswer> {
        record.answer.filter(|answer| Some(answer.login) == self.asks_as())
    }

    /// Follows a new record.
    pub fn note(&mut self, host: &Identity, record: Option<&ServerRecord>) {
        let Some(login) = self.login else { return };
        if record.is_some_and(ServerRecord::has_obeyed_question) {
            self.obeyed.insert(host.clone());
        } else {
            self.obeyed.remove(host);
        }

        self.remove(host);
        if record.is_some_and(ServerRecord::awaits_check) {
            return self.insert(host, AFTER_RENEWAL);
        }

        // Only a snapshot has the server's version.
        let Some(record) =
            record.filter(|record| record.phase() == RecordPhase::Serving && record.snapshot.is_some())
        else {
            return;
        };
        let own_interval =
            || MIN_INTERVAL + Duration::from_secs(short_digest(host.as_str().as_bytes()) % SPREAD.as_secs());
        let was_requested = record.change.as_ref().is_some_and(|change| change.request.is_some());

        let turn = match record.answer {
            Some(answer) if answer.login != login => SOON,
            Some(ServerAnswer { says: CallAnswer::Allows, at, .. }) => at + own_interval(),
            Some(answer) => answer.at + IN_DOUBT,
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

    /// Does nothing for a server that has no turn.
    pub fn move_to(&mut self, host: &Identity, turn: UnixSeconds) {
        if self.remove(host) {
            self.insert(host, turn);
        }
    }

    pub fn request(&mut self, host: &Identity, is_urgent: bool) {
        if !self.is_awaited(host) {
            self.move_to(host, if is_urgent { URGENT } else { SOON });
        }
    }

    /// Whether the server's answer will be known in a moment.
    pub fn is_awaited(&self, host: &Identity) -> bool {
        self.open.contains(host) || self.turn_of.get(host).is_some_and(|turn| *turn <= URGENT)
    }

    /// The server whose turn it is, and whether renewal or an operator waits for it.
    pub fn next(&self, now: UnixSeconds) -> Option<(Identity, bool)> {
        let mut due = self.turns.iter().take_while(|(turn, _)| *turn <= now);
        due.find(|(_, host)| !self.open.contains(host)).map(|(turn, host)| (host.clone(), *turn <= URGENT))
    }
}

impl ServerRecord {
    pub fn has_obeyed_question(&self) -> bool {
        self.answer.is_some_and(|answer| answer.says == CallAnswer::Obeyed)
    }
}
