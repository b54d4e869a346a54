//! The table of open requests. Decides what an arriving reply means. The current time is a parameter.
//!
//! A reply is accepted if its hash is valid and its request id, sender and agent match the request. An invalid reply
//! never ends a call, so an attacker cannot make a call fail by sending garbage before the host replies. It only
//! shortens the deadline, so that a call to a broken host ends early.
//!
//! Answered requests are remembered for a while: a second reply with a different payload sets the cycle's
//! [`ConflictFlag`]. A reply that arrives after its request timed out is recorded in the same flag. The host may have
//! executed that request after later ones, because a suspended broker can deliver queued messages when it resumes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use quartermaster_proto::choria::{Generation, Identity, envelope};

use super::broker::printable;
use super::messages::{AgentReply, ConflictFlag, LinkError, WeakConflictFlag};
use crate::text::chain;

/// Maximum number of replies per request that are decoded. A host sends one; many more are an attack.
pub const MAX_EXAMINED: u8 = 16;

/// Number of ended requests to check for removal whenever a request is answered.
const SWEEP: usize = 4;

/// An open request and the caller that waits for it.
#[derive(Debug)]
pub struct Expected<T> {
    pub identity: Identity,
    pub agent: &'static str,
    pub action: &'static str,
    /// Set if two different replies arrive.
    pub conflict: ConflictFlag,
    /// Identifies the waiting caller.
    pub waiter: T,
}

#[derive(Debug, PartialEq, Eq)]
pub enum ReplyVerdict<T> {
    /// A valid reply. Pass it to the caller.
    Answered { waiter: T, answer: AgentReply },
    Rejected {
        identity: Identity,
        /// What is wrong, truncated and escaped.
        reason: String,
    },
    /// A copy of the accepted reply.
    Repeated,
    /// Differs from the accepted reply. The cycle's flag is set.
    Conflict { identity: Identity, agent: &'static str, action: &'static str },
    /// Ignored because too many replies to this request have arrived.
    Excess,
    /// No request is waiting for it, or the request has already timed out.
    Late,
}

struct WaitingCall<T> {
    expected: Expected<T>,
    key: (Instant, u64),
    sent: Instant,
    examined: u8,
    invalid: Option<String>,
    /// The connection over which the request was sent is lost.
    cut_off: bool,
}

/// A request that was answered or timed out, kept to recognize further replies.
struct EndedCall {
    identity: Identity,
    agent: &'static str,
    action: &'static str,
    conflict: WeakConflictFlag,
    /// SHA-256 of the accepted payload; `None` if the request timed out.
    digest: Option<Vec<u8>>,
    until: Instant,
    examined: u8,
}

enum TableEntry<T> {
    Waiting(WaitingCall<T>),
    Ended(EndedCall),
}

/// The table. `T` identifies a waiting caller.
pub struct PendingRequests<T> {
    generation: Generation,
    invalid_grace: Duration,
    memory: Duration,
    capacity: usize,
    entries: HashMap<String, TableEntry<T>>,
    deadlines: BTreeMap<(Instant, u64), String>,
    ended: VecDeque<String>,
    serial: u64,
}

impl<T> PendingRequests<T> {
    /// Creates a table for at most `capacity` open requests and as many ended ones. `invalid_grace` is how long a call
    /// continues after an invalid reply; `memory` is how long an ended request is remembered.
    pub fn new(generation: Generation, capacity: usize, invalid_grace: Duration, memory: Duration) -> Self {
        Self {
            generation,
            invalid_grace,
            memory,
            capacity,
            entries: HashMap::new(),
            deadlines: BTreeMap::new(),
            ended: VecDeque::new(),
            serial: 0,
        }
    }

    /// Number of open requests.
    pub fn waiting(&self) -> usize {
        self.deadlines.len()
    }

    /// Number of ended requests in the table.
    #[cfg(test)]
    pub fn remembered(&self) -> usize {
        self.ended.len()
    }

    /// Adds a request that is about to be sent. Returns it as an error if the table is full.
    pub fn register(
        &mut self,
        id: &str,
        expected: Expected<T>,
        now: Instant,
        deadline: Duration,
    ) -> Result<(), Expected<T>> {
        if self.deadlines.len() >= self.capacity || self.entries.contains_key(id) {
            return Err(expected);
        }
        self.serial += 1;
        let key = (now + deadline, self.serial);
        self.deadlines.insert(key, id.to_owned());
        let waiting = WaitingCall { expected, key, sent: now, examined: 0, invalid: None, cut_off: false };
        self.entries.insert(id.to_owned(), TableEntry::Waiting(waiting));
        Ok(())
    }

    /// Removes a request that could not be sent.
    pub fn withdraw(&mut self, id: &str) {
        if let Some(TableEntry::Waiting(waiting)) = self.entries.get(id) {
            self.deadlines.remove(&waiting.key);
            self.entries.remove(id);
        }
    }

    /// The flag of the cycle that sent this request; `None` if the cycle has ended.
    pub fn cycle_of(&self, id: &str) -> Option<ConflictFlag> {
        match self.entries.get(id)? {
            TableEntry::Waiting(waiting) => Some(waiting.expected.conflict.clone()),
            TableEntry::Ended(ended) => ended.conflict.upgrade(),
        }
    }

    /// Handles the reply `bytes` to the request `id`.
    pub fn handle(&mut self, id: &str, bytes: &[u8], now: Instant) -> ReplyVerdict<T> {
        match self.entries.get_mut(id) {
            None => ReplyVerdict::Late,
            Some(TableEntry::Ended(ended)) => {
                let heard = again(ended, id, self.generation, bytes, now);
                if matches!(heard, ReplyVerdict::Late) {
                    self.entries.remove(id);
                }
                heard
            }
            Some(TableEntry::Waiting(waiting)) => {
                if waiting.examined >= MAX_EXAMINED {
                    return ReplyVerdict::Excess;
                }
                waiting.examined += 1;
                let expected = &waiting.expected;
                match check_reply(bytes, self.generation, id, &expected.identity, expected.agent) {
                    Ok(open) => self.answer(id, open, now),
                    Err(reason) => {
                        let identity = expected.identity.clone();
                        let sooner = now + self.invalid_grace;
                        if waiting.invalid.is_none() && sooner < waiting.key.0 {
                            self.deadlines.remove(&waiting.key);
                            waiting.key.0 = sooner;
                            self.deadlines.insert(waiting.key, id.to_owned());
                        }
                        waiting.invalid = Some(reason.clone());
                        ReplyVerdict::Rejected { identity, reason }
                    }
                }
            }
        }
    }

    fn answer(&mut self, id: &str, open: envelope::OpenReply, now: Instant) -> ReplyVerdict<T> {
        let (payload, token) = (open.reply.payload, open.token);
        let Some(TableEntry::Waiting(waiting)) = self.entries.remove(id) else { return ReplyVerdict::Late };
        self.deadlines.remove(&waiting.key);
        self.forget(SWEEP, now);
        self.remember(id, &waiting, Some(digest(&payload)), now);
        let took = now.saturating_duration_since(waiting.sent);
        ReplyVerdict::Answered {
            waiter: waiting.expected.waiter,
            answer: AgentReply { payload, token, took },
        }
    }

    fn remember(&mut self, id: &str, waiting: &WaitingCall<T>, digest: Option<Vec<u8>>, now: Instant) {
        if self.ended.len() >= self.capacity {
            return;
        }
        let ended = EndedCall {
            identity: waiting.expected.identity.clone(),
            agent: waiting.expected.agent,
            action: waiting.expected.action,
            conflict: waiting.expected.conflict.downgrade(),
            digest,
            until: now + self.memory,
            examined: waiting.examined,
        };
        self.entries.insert(id.to_owned(), TableEntry::Ended(ended));
        self.ended.push_back(id.to_owned());
    }

    /// Removes and returns the calls whose deadline has expired, with their errors. Also removes some ended requests
    /// that are no longer needed.
    pub fn expire(&mut self, now: Instant) -> Vec<(T, LinkError)> {
        let mut ended = Vec::new();
        while let Some(first) = self.deadlines.first_entry() {
            if first.key().0 > now {
                break;
            }
            let id = first.remove();
            if let Some(TableEntry::Waiting(mut waiting)) = self.entries.remove(&id) {
                self.remember(&id, &waiting, None, now);
                let error = match waiting.invalid.take() {
                    Some(reason) => LinkError::Malformed { reason },
                    None if waiting.cut_off => LinkError::ConnectionLost,
                    None => LinkError::TimedOut { after: now.saturating_duration_since(waiting.sent) },
                };
                ended.push((waiting.expected.waiter, error));
            }
        }
        self.forget(256, now);
        ended
    }

    /// Handles a lost connection: replies to open requests may still arrive over the next connection, but the requests
    /// expire after `grace` at the latest.
    pub fn shorten_deadlines(&mut self, grace: Duration, now: Instant) {
        let end = now + grace;
        for id in self.deadlines.values() {
            if let Some(TableEntry::Waiting(waiting)) = self.entries.get_mut(id) {
                waiting.cut_off = true;
            }
        }
        let later = self.deadlines.split_off(&(end, 0));
        for (old, id) in later {
            let key = (end, old.1);
            if let Some(TableEntry::Waiting(waiting)) = self.entries.get_mut(&id) {
                waiting.key = key;
            }
            self.deadlines.insert(key, id);
        }
    }

    /// Empties the table and returns all waiting callers.
    pub fn clear(&mut self) -> Vec<T> {
        self.deadlines.clear();
        self.ended.clear();
        let waiting = self.entries.drain().filter_map(|(_, entry)| match entry {
            TableEntry::Waiting(waiting) => Some(waiting.expected.waiter),
            TableEntry::Ended(_) => None,
        });
        waiting.collect()
    }

    /// When [`PendingRequests::expire`] must be called next.
    pub fn next_due(&self) -> Option<Instant> {
        self.deadlines.first_key_value().map(|(key, _)| key.0)
    }

    /// Checks the `count` ended requests that were checked least recently, and removes those that are no longer needed.
    fn forget(&mut self, count: usize, now: Instant) {
        for _ in 0..count.min(self.ended.len()) {
            let Some(id) = self.ended.pop_front() else { return };
            let keep = match self.entries.get(&id) {
                Some(TableEntry::Ended(ended)) => ended.until > now && ended.conflict.upgrade().is_some(),
                _ => continue,
            };
            if keep {
                self.ended.push_back(id);
            } else {
                self.entries.remove(&id);
            }
        }
    }
}

fn again<T>(
    ended: &mut EndedCall,
    id: &str,
    generation: Generation,
    bytes: &[u8],
    now: Instant,
) -> ReplyVerdict<T> {
    let Some(flag) = ended.conflict.upgrade().filter(|_| ended.until > now) else {
        return ReplyVerdict::Late;
    };
    if ended.examined >= MAX_EXAMINED {
        return ReplyVerdict::Excess;
    }
    ended.examined += 1;
    match (check_reply(bytes, generation, id, &ended.identity, ended.agent), &ended.digest) {
        (Err(reason), _) => ReplyVerdict::Rejected { identity: ended.identity.clone(), reason },
        (Ok(_), None) => {
            flag.note_late(ended.action);
            ReplyVerdict::Late
        }
        (Ok(open), Some(known)) if digest(&open.reply.payload) == *known => ReplyVerdict::Repeated,
        (Ok(_), Some(_)) => {
            flag.raise();
            ReplyVerdict::Conflict {
                identity: ended.identity.clone(),
                agent: ended.agent,
                action: ended.action,
            }
        }
    }
}

fn digest(payload: &[u8]) -> Vec<u8> {
    aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, payload).as_ref().to_vec()
}

/// Returns a valid reply, or what is wrong with it.
fn check_reply(
    bytes: &[u8],
    generation: Generation,
    id: &str,
    identity: &Identity,
    agent: &str,
) -> Result<envelope::OpenReply, String> {
    let open = envelope::open_reply(bytes).map_err(|error| chain(&error))?;
    if open.generation != generation {
        return Err("it uses the wrong protocol version".to_owned());
    }
    if open.reply.request != id {
        return Err("it belongs to another request".to_owned());
    }
    for sender in [&open.reply.sender, &open.transport_sender] {
        if sender != identity.as_str() {
            return Err(format!("its sender is `{}`", printable(sender)));
        }
    }
    if open.reply.agent != agent {
        return Err(format!("it comes from agent `{}`", printable(&open.reply.agent)));
    }
    Ok(open)
}
