//! The priority queue from which the roster takes the next server to provision.
//!
//! Servers are taken by `Priority`, and within a priority in the order of their arrival. A server that is known
//! only from its startup event moves up when it answers a discovery. So that a full queue starves nobody, one in
//! five turns goes to a retry, and two in five go to the first servers that answered the latest discovery. Urgent
//! servers (`Unfinished` and `Returned`) go before all of these, and use no turn.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use quartermaster_proto::choria::identity::Identity;

use super::MAX_DISCOVERY_TIME;

/// One in this many servers is a retry, if there are any.
const RETRY_EVERY: u32 = 5;

/// Why a server is waiting. Ordered by priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// An earlier attempt was interrupted between two steps.
    Unfinished,
    /// The server is being reprovisioned, or has updated itself.
    Returned,
    /// The server answered discovery.
    Answered,
    /// An earlier attempt failed or was interrupted.
    Retry,
    /// Only a startup event is known of the server.
    Announced,
    /// The machine was not admitted, and nothing is known to have changed.
    Pending,
}

/// A server's place in the queue: its priority, then a number that grows with each arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition(Priority, u64);

impl QueuePosition {
    pub(super) const fn is_pending(self) -> bool {
        matches!(self.0, Priority::Pending)
    }

    pub const fn priority(self) -> Priority {
        self.0
    }
}

/// The queue of waiting servers.
///
/// Anyone with a provisioning token can forge startup events and discovery replies for any number of servers.
/// Servers that answered discovery therefore go before those that only sent a startup event. In addition, two
/// of every five turns go to the servers that were first to answer the latest discovery: a real server
/// answers at once, before most of a flood arrives.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: BTreeMap<QueuePosition, Identity>,
    next_arrival: u64,
    /// Counts the calls of `take`, modulo `RETRY_EVERY`.
    turn: u32,
    discovery: LatestDiscovery,
}

#[derive(Debug, Default)]
struct LatestDiscovery {
    began: Option<Instant>,
    /// The arrival number at the start of this discovery. A server with a lower number was queued before it.
    first_arrival: u64,
    /// The servers that answered, in order.
    answers: VecDeque<QueuePosition>,
}

impl Queue {
    /// Adds a server behind all others with this priority.
    pub(super) fn push(&mut self, priority: Priority, identity: Identity) -> QueuePosition {
        let position = QueuePosition(priority, self.next_arrival);
        self.next_arrival += 1;

        self.waiting.insert(position, identity);
        if priority == Priority::Answered {
            self.discovery.answers.push_back(position);
        }
        position
    }

    /// Removes a server from the queue.
    pub(super) fn remove(&mut self, position: QueuePosition) {
        self.waiting.remove(&position);
    }

    /// Records a reply to discovery. `position` is the server's position, if it is already waiting.
    pub(crate) fn note_answer(&mut self, position: Option<QueuePosition>, now: Instant) {
        // Replies don't tell the queue to which discovery they belong. All replies to one discovery arrive within
        // `MAX_DISCOVERY_TIME`, so a later reply marks the start of the next discovery.
        let is_new_discovery = self
            .discovery
            .began
            .is_none_or(|began| now.saturating_duration_since(began) >= MAX_DISCOVERY_TIME);
        if is_new_discovery {
            self.discovery = LatestDiscovery {
                began: Some(now),
                first_arrival: self.next_arrival,
                answers: VecDeque::new(),
            };
        }

        self.discovery.answers.extend(position);
    }

    /// Removes and returns the next server with an interrupted attempt.
    pub(crate) fn take_unfinished(&mut self) -> Option<Identity> {
        self.waiting.remove(&self.first(Priority::Unfinished)?)
    }

    /// Removes and returns the next server that goes before all others.
    pub(crate) fn take_urgent(&mut self) -> Option<Identity> {
        self.take_unfinished().or_else(|| self.take_returned())
    }

    pub(crate) fn take_returned(&mut self) -> Option<Identity> {
        self.waiting.remove(&self.first(Priority::Returned)?)
    }

    /// Removes and returns the next server that isn't urgent.
    ///
    /// Servers known only from a startup event are skipped unless `include_announced` is true. Such events are easy to
    /// forge, so while many attempts get no reply, the roster passes false to keep lanes free for servers that have
    /// answered.
    pub(super) fn take(&mut self, include_announced: bool) -> Option<Identity> {
        self.turn = (self.turn + 1) % RETRY_EVERY;
        // Turn 0 goes to a retry, and turns 1 and 3 to the earliest answers to the latest discovery.
        let preferred = match self.turn {
            0 => self.first(Priority::Retry),
            turn if turn % 2 == 1 => self.take_first_answer(),
            _ => None,
        };

        let position = preferred
            .or_else(|| self.first(Priority::Answered))
            .or_else(|| self.first(Priority::Retry))
            .or_else(|| if include_announced { self.first(Priority::Announced) } else { None })
            .or_else(|| self.first(Priority::Pending))?;
        self.waiting.remove(&position)
    }

    /// The server to evict when the queue is full and a new server has answered discovery.
    ///
    /// That is the last pending server, or else the last one known only from a startup event, or else the last one
    /// that has waited since an earlier discovery.
    pub(crate) fn eviction_candidate(&self) -> Option<&Identity> {
        let last = |priority, below| {
            let positions = QueuePosition(priority, 0)..QueuePosition(priority, below);
            self.waiting.range(positions).next_back().map(|(_, identity)| identity)
        };

        last(Priority::Pending, u64::MAX)
            .or_else(|| last(Priority::Announced, u64::MAX))
            .or_else(|| last(Priority::Answered, self.discovery.first_arrival))
    }

    /// The server of each priority that has waited longest, except for the pending ones.
    pub(super) fn oldest(&self) -> impl Iterator<Item = &Identity> {
        let priorities = [
            Priority::Unfinished,
            Priority::Returned,
            Priority::Answered,
            Priority::Retry,
            Priority::Announced,
        ];
        priorities.into_iter().filter_map(|priority| self.waiting.get(&self.first(priority)?))
    }

    pub(super) fn not_urgent(&self) -> impl Iterator<Item = &Identity> {
        self.waiting.range(QueuePosition(Priority::Answered, 0)..).map(|(_, identity)| identity)
    }

    fn first(&self, priority: Priority) -> Option<QueuePosition> {
        self.waiting
            .range(QueuePosition(priority, 0)..=QueuePosition(priority, u64::MAX))
            .next()
            .map(|(position, _)| *position)
    }

    /// Takes the earliest answer to the latest discovery whose server is still waiting.
    fn take_first_answer(&mut self) -> Option<QueuePosition> {
        while let Some(position) = self.discovery.answers.pop_front() {
            if self.waiting.contains_key(&position) {
                return Some(position);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn id(name: &str) -> Identity {
        Identity::parse(name).unwrap()
    }

    /// Adds replies of new servers to a discovery.
    fn answer(queue: &mut Queue, names: impl Iterator<Item = String>, now: Instant) {
        for name in names {
            queue.note_answer(None, now);
            queue.push(Priority::Answered, id(&name));
        }
    }

    #[test]
    fn a_server_that_answers_at_once_is_soon_taken_however_many_wait() {
        let mut queue = Queue::default();
        let start = Instant::now();
        answer(&mut queue, (0..10_000).map(|n| format!("forged{n}")), start);
        let later = start + Duration::from_mins(1);
        answer(&mut queue, (10_000..10_010).map(|n| format!("forged{n}")), later);
        answer(&mut queue, ["web1".to_owned()].into_iter(), later);
        answer(&mut queue, (20_000..30_000).map(|n| format!("forged{n}")), later);
        let before = std::iter::from_fn(|| queue.take(true)).position(|taken| taken == id("web1")).unwrap();
        assert!(before <= 30, "{before} were taken before it");
    }

    #[test]
    fn one_that_only_announced_itself_makes_room_first_and_then_one_of_an_earlier_look() {
        let mut queue = Queue::default();
        let start = Instant::now();
        answer(&mut queue, ["old1", "old2"].into_iter().map(str::to_owned), start);
        queue.push(Priority::Announced, id("heard"));
        answer(&mut queue, ["new".to_owned()].into_iter(), start + Duration::from_mins(1));
        let mut gone = Vec::new();
        while let Some(eviction_candidate) = queue.eviction_candidate().cloned() {
            gone.push(eviction_candidate.to_string());
            queue.waiting.retain(|_, waiting| *waiting != eviction_candidate);
        }
        assert_eq!(gone, ["heard", "old2", "old1"]);
    }
}
