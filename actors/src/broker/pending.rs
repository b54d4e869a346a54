//! The table of open requests, with which `incarnation.rs` matches replies to calls. It does no I/O, and the current
//! time is a parameter.
//!
//! A reply is accepted if its hash is valid and its request id, sender and agent match the request. An invalid
//! reply never ends a call, so an attacker cannot make a call fail by sending garbage before the host replies. An
//! invalid reply only shortens the deadline, so that a call to a broken host ends early.
//!
//! Answered requests are remembered for a while: a second reply with a different payload means a cloned machine or
//! a forgery, and sets the [`ConflictFlag`] of the provisioning attempt that sent the request. A reply that arrives
//! after its request timed out is recorded in the same flag. The host may have executed that request after later
//! ones, because a suspended broker can deliver queued messages when it resumes.
//!
//! The caller owns the flag, and an ended request only has a weak reference to it, so requests are forgotten early when
//! their attempt ends. The flag also says which of several machines with the same name is meant (`addressee`).

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use quartermaster_common::text::chain;
use quartermaster_proto::choria::{Generation, Identity, envelope};

use super::messages::{AgentReply, ConflictFlag, LinkError, WeakConflictFlag};
use super::signed::request_id;
use crate::broker::transport::printable;

/// Maximum number of replies per request that are decoded. A host sends one; many more are an attack.
pub(crate) const MAX_DECODED_REPLIES: u8 = 16;

/// Number of ended requests to check for removal whenever a request is answered.
const SWEEP_ON_ANSWER: usize = 4;
/// Number of ended requests to check for removal in each call of [`PendingRequests::expire`].
const SWEEP_ON_EXPIRY: usize = 256;

/// An open request and the caller that waits for it.
#[derive(Debug)]
pub(super) struct ExpectedReply<T> {
    pub identity: Identity,
    pub agent: &'static str,
    pub action: &'static str,
    /// Set if two different replies arrive.
    pub conflict: ConflictFlag,
    /// Identifies the waiting caller.
    pub waiter: T,
}

/// What an arriving reply means.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReplyOutcome<T> {
    /// A valid reply. Pass it to the caller.
    Answered { waiter: T, answer: AgentReply },
    /// An invalid reply. A caller that waits keeps waiting.
    Rejected {
        identity: Identity,
        /// What is wrong, truncated and escaped.
        reason: String,
    },
    /// A copy of the accepted reply, or an expected one from another machine with the name.
    Repeated,
    /// Differs from the accepted reply. The attempt's flag is set.
    Conflict { identity: Identity, agent: &'static str, action: &'static str },
    /// Ignored because too many replies to this request have arrived.
    Excess,
    /// No request is waiting for it, or the request has already timed out.
    Late,
}

/// Orders the open requests by when they expire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CallDeadline {
    at: Instant,
    /// Tells requests apart that expire at the same time.
    serial: u64,
}

struct WaitingCall<T> {
    expected: ExpectedReply<T>,
    /// The key of this call in `deadlines`.
    deadline: CallDeadline,
    sent: Instant,
    decoded_replies: u8,
    last_invalid_reason: Option<String>,
    /// The connection over which the request was sent is lost.
    is_connection_lost: bool,
}

/// A request that was answered or timed out, kept to recognize further replies.
struct EndedCall {
    identity: Identity,
    agent: &'static str,
    action: &'static str,
    conflict: WeakConflictFlag,
    /// SHA-256 of the accepted payload; `None` if the request timed out.
    digest: Option<Vec<u8>>,
    /// When the request is removed from the table.
    until: Instant,
    decoded_replies: u8,
}

/// The table. `T` identifies a waiting caller. The `id` of a call is the last token of its reply subject.
pub(super) struct PendingRequests<T> {
    /// The version of Choria's protocol that replies must use.
    generation: Generation,
    invalid_grace: Duration,
    retention: Duration,
    capacity: usize,
    waiting: HashMap<String, WaitingCall<T>>,
    deadlines: BTreeMap<CallDeadline, String>,
    ended: HashMap<String, EndedCall>,
    /// The ids of ended requests, least recently checked first.
    sweep_queue: VecDeque<String>,
    serial: u64,
}

impl<T> PendingRequests<T> {
    /// Creates a table for at most `capacity` open requests and as many ended ones. `invalid_grace` is how
    /// long a call continues after an invalid reply; `retention` is how long an ended request is remembered.
    pub(super) fn new(
        generation: Generation,
        capacity: usize,
        invalid_grace: Duration,
        retention: Duration,
    ) -> Self {
        Self {
            generation,
            invalid_grace,
            retention,
            capacity,
            waiting: HashMap::new(),
            deadlines: BTreeMap::new(),
            ended: HashMap::new(),
            sweep_queue: VecDeque::new(),
            serial: 0,
        }
    }

    /// Number of open requests.
    pub(super) fn waiting(&self) -> usize {
        self.deadlines.len()
    }

    /// Number of ended requests in the table.
    #[cfg(test)]
    pub(super) fn remembered(&self) -> usize {
        self.sweep_queue.len()
    }

    /// Adds a request that is about to be sent. Returns it as an error if the table is full or has this id.
    pub(super) fn register(
        &mut self,
        id: &str,
        expected: ExpectedReply<T>,
        now: Instant,
        timeout: Duration,
    ) -> Result<(), ExpectedReply<T>> {
        let is_known = self.waiting.contains_key(id) || self.ended.contains_key(id);
        if is_known || self.waiting.len() >= self.capacity {
            return Err(expected);
        }

        self.serial += 1;
        let deadline = CallDeadline { at: now + timeout, serial: self.serial };
        self.deadlines.insert(deadline, id.to_owned());

        let waiting = WaitingCall {
            expected,
            deadline,
            sent: now,
            decoded_replies: 0,
            last_invalid_reason: None,
            is_connection_lost: false,
        };
        self.waiting.insert(id.to_owned(), waiting);
        Ok(())
    }

    /// Removes a request that could not be sent.
    pub(crate) fn withdraw(&mut self, id: &str) {
        if let Some(waiting) = self.waiting.remove(id) {
            self.deadlines.remove(&waiting.deadline);
        }
    }

    /// The flag of the attempt that sent this request; `None` if the attempt has ended.
    pub(crate) fn conflict_flag_of(&self, id: &str) -> Option<ConflictFlag> {
        match self.waiting.get(id) {
            Some(waiting) => Some(waiting.expected.conflict.clone()),
            None => self.ended.get(id)?.conflict.upgrade(),
        }
    }

    /// Handles the reply `bytes` to the request `id`.
    pub(super) fn handle(&mut self, id: &str, bytes: &[u8], now: Instant) -> ReplyOutcome<T> {
        if let Some(ended) = self.ended.get_mut(id) {
            let outcome = ended.handle(id, self.generation, bytes, now);
            // The late reply is noted, or no longer matters. `sweep_ended` drops the id from `sweep_queue` later.
            if matches!(outcome, ReplyOutcome::Late) {
                self.ended.remove(id);
            }
            return outcome;
        }

        let Some(waiting) = self.waiting.get_mut(id) else { return ReplyOutcome::Late };
        if waiting.decoded_replies >= MAX_DECODED_REPLIES {
            return ReplyOutcome::Excess;
        }
        waiting.decoded_replies += 1;

        let ExpectedReply { identity, agent, conflict, .. } = &waiting.expected;
        let reason = match check_reply(bytes, self.generation, id, identity, agent) {
            // If the reply is signed with a token from before the addressed machine's, the sender is a replaced machine
            // that still runs under this name. The call keeps waiting for the right one.
            Ok(open) if conflict.addressee().ignores(open.token.as_deref()) => return ReplyOutcome::Repeated,
            Ok(open) => return self.complete_call(id, open, now),
            Err(reason) => reason,
        };

        // The first invalid reply shortens the deadline, but leaves the real host time to reply.
        let sooner = now + self.invalid_grace;
        if waiting.last_invalid_reason.is_none() && sooner < waiting.deadline.at {
            self.deadlines.remove(&waiting.deadline);
            waiting.deadline.at = sooner;
            self.deadlines.insert(waiting.deadline, id.to_owned());
        }
        waiting.last_invalid_reason = Some(reason.clone());

        ReplyOutcome::Rejected { identity: identity.clone(), reason }
    }

    /// Ends a call with its valid reply.
    fn complete_call(&mut self, id: &str, open: envelope::OpenReply, now: Instant) -> ReplyOutcome<T> {
        let Some(waiting) = self.waiting.remove(id) else { return ReplyOutcome::Late };
        self.deadlines.remove(&waiting.deadline);

        self.sweep_ended(SWEEP_ON_ANSWER, now);
        self.remember_ended(id, &waiting, Some(digest(&open.reply.payload)), now);

        let answer = AgentReply {
            payload: open.reply.payload,
            token: open.token,
            time: open.reply.time,
            took: now.saturating_duration_since(waiting.sent),
        };
        ReplyOutcome::Answered { waiter: waiting.expected.waiter, answer }
    }

    /// Keeps an ended request, if there is room, so that further replies to it are recognized.
    fn remember_ended(&mut self, id: &str, waiting: &WaitingCall<T>, digest: Option<Vec<u8>>, now: Instant) {
        if self.sweep_queue.len() >= self.capacity {
            return;
        }

        let ended = EndedCall {
            identity: waiting.expected.identity.clone(),
            agent: waiting.expected.agent,
            action: waiting.expected.action,
            conflict: waiting.expected.conflict.downgrade(),
            digest,
            until: now + self.retention,
            decoded_replies: waiting.decoded_replies,
        };
        self.ended.insert(id.to_owned(), ended);
        self.sweep_queue.push_back(id.to_owned());
    }

    /// Removes and returns the calls whose deadline has expired, with their errors. Also removes some ended
    /// requests that are no longer needed.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<(T, LinkError)> {
        let mut ended = Vec::new();
        while let Some(first) = self.deadlines.first_entry() {
            if now < first.key().at {
                break;
            }

            let id = first.remove();
            let Some(waiting) = self.waiting.remove(&id) else { continue };
            self.remember_ended(&id, &waiting, None, now);

            let error = match waiting.last_invalid_reason {
                Some(reason) => LinkError::Malformed { reason },
                None if waiting.is_connection_lost => LinkError::ConnectionLost,
                None => LinkError::TimedOut { after: now.saturating_duration_since(waiting.sent) },
            };
            ended.push((waiting.expected.waiter, error));
        }

        self.sweep_ended(SWEEP_ON_EXPIRY, now);
        ended
    }

    /// Handles a lost connection: replies to open requests may still arrive over the next connection, but the
    /// requests expire after `grace` at the latest.
    pub(crate) fn shorten_deadlines(&mut self, grace: Duration, now: Instant) {
        self.deadlines.clear();
        for (id, waiting) in &mut self.waiting {
            waiting.is_connection_lost = true;
            waiting.deadline.at = waiting.deadline.at.min(now + grace);
            self.deadlines.insert(waiting.deadline, id.clone());
        }
    }

    /// Empties the table and returns all waiting callers.
    pub(super) fn clear(&mut self) -> Vec<T> {
        self.deadlines.clear();
        self.sweep_queue.clear();
        self.ended.clear();
        self.waiting.drain().map(|(_, waiting)| waiting.expected.waiter).collect()
    }

    /// When [`PendingRequests::expire`] must be called next.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.deadlines.first_key_value().map(|(deadline, _)| deadline.at)
    }

    /// Checks the `count` ended requests that were checked least recently, and removes those that are no
    /// longer needed.
    fn sweep_ended(&mut self, count: usize, now: Instant) {
        for _ in 0..count.min(self.sweep_queue.len()) {
            let Some(id) = self.sweep_queue.pop_front() else { return };
            let is_needed = self.ended.get(&id).is_some_and(|ended| ended.live_flag(now).is_some());
            if is_needed {
                self.sweep_queue.push_back(id);
            } else {
                self.ended.remove(&id);
            }
        }
    }
}

impl EndedCall {
    /// The flag of the provisioning attempt that sent the request; `None` if further replies no longer matter.
    fn live_flag(&self, now: Instant) -> Option<ConflictFlag> {
        if now < self.until { self.conflict.upgrade() } else { None }
    }

    /// Handles a further reply.
    fn handle<T>(&mut self, id: &str, generation: Generation, bytes: &[u8], now: Instant) -> ReplyOutcome<T> {
        let Some(flag) = self.live_flag(now) else {
            return ReplyOutcome::Late;
        };
        if self.decoded_replies >= MAX_DECODED_REPLIES {
            return ReplyOutcome::Excess;
        }
        self.decoded_replies += 1;

        let payload = match check_reply(bytes, generation, id, &self.identity, self.agent) {
            Ok(open) => open.reply.payload,
            Err(reason) => return ReplyOutcome::Rejected { identity: self.identity.clone(), reason },
        };
        // The request had timed out, but the host has executed it. A late `gen25519`, for example, replaces the key
        // that the attempt got from its retry.
        let Some(accepted) = &self.digest else {
            flag.note_late(self.action);
            return ReplyOutcome::Late;
        };
        if digest(&payload) == *accepted {
            return ReplyOutcome::Repeated;
        }

        // A caller that expects several machines to answer has a flag that collects their replies. For other callers,
        // the second reply is a conflict.
        let is_collected = flag.collect(payload);
        if is_collected {
            return ReplyOutcome::Repeated;
        }

        flag.raise();
        ReplyOutcome::Conflict { identity: self.identity.clone(), agent: self.agent, action: self.action }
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
        return Err("the reply uses the wrong protocol version".to_owned());
    }
    // Calls to several hosts may share one signed request, whose ID is then only a part of `id`.
    if open.reply.request != request_id(id) {
        return Err("the reply belongs to another request".to_owned());
    }
    for sender in [&open.reply.sender, &open.transport_sender] {
        if sender != identity.as_str() {
            return Err(format!("its sender is `{}`", printable(sender)));
        }
    }
    if open.reply.agent != agent {
        return Err(format!("the reply comes from agent `{}`", printable(&open.reply.agent)));
    }

    Ok(open)
}
