//! The rules of the leader election, in which instances compete for one key in a bucket whose values expire.
//! This is a state machine without I/O: `elector.rs` makes the requests, and passes in results and the time.
//!
//! An instance leads after two successful writes in a row, until the first write that fails. Two writes are needed
//! because the connection may be lost right after the first.
//!
//! The leader renews its key by writing it again, which the other instances observe. Each write gets a revision
//! from the broker, and only succeeds if it names the key's current revision.
//!
//! Leadership also ends three quarters of the TTL after the last successful write was sent, so a frozen leader
//! stops before another can get the key. A suspended virtual machine whose clock stands still can't notice that.
//! Such a leader stops at its first renewal, within a second after it resumes. A write by anybody else, such as
//! `choria election evict`, blocks all instances, including the leader, until it expires.
//!
//! A candidate creates the key, which works once the last leader's value has expired. In two cases the candidate
//! replaces the last write instead, naming its revision, so that a write by anybody else in between leads to a
//! conflict:
//! - After a failure other than a conflict, the key may still hold the candidate's own write.
//! - When the value has expired, the broker may have put a delete marker in its place
//!   (`subject_delete_marker_ttl` of the stream). The marker blocks creation until it expires as well.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use quartermaster_kit::time::rounded;

use super::ElectionState;
use crate::broker::CasFault;

/// The accepted TTLs of the election bucket.
const VALID_TTLS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(1);

/// Report a key that nobody renews if it exists for this much longer than its TTL.
const OVERDUE: Duration = Duration::from_secs(30);

/// How long to wait before the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlanWait {
    /// The delay between the second successful write and acting as the leader.
    Settle,
    /// This entry of the link's table of retry delays, which grow up to 20 s, with jitter. An instance that holds the
    /// key waits for entry 0 between its writes.
    Backoff(usize),
    /// No wait, because the leader has offered to hand over.
    None,
}

/// An event for the plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PlanInput {
    /// The wait that the plan asked for is over.
    Due,
    /// The TTL of the bucket, or why it could not be read.
    Opened(Result<Duration, CasFault>),
    /// The revision of a write, or why it failed.
    Written(Result<u64, CasFault>),
}

/// A request to the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BucketRequest {
    /// Read the TTL of the bucket. The result is [`PlanInput::Opened`].
    Open,
    /// Write the key if its current revision is `after`. The result is [`PlanInput::Written`].
    Write {
        /// The expected revision; 0 if the key must not exist.
        after: u64,
    },
}

/// What to do next: either send a request or wait. Exactly one of `request` and `wake` is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PlanOutput {
    /// The request to send now.
    pub request: Option<BucketRequest>,
    /// The time until [`PlanInput::Due`].
    pub wake: Option<PlanWait>,
    /// Set if leadership has changed. Act on it at once.
    pub lead: Option<bool>,
}

/// The phases in the order in which an instance becomes the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ElectionPhase {
    /// The bucket was not opened yet, or was missing.
    Unopened,
    Candidate,
    /// The first write was successful, and the second is next.
    Won,
    /// The second write was successful, and `PlanWait::Settle` has to pass.
    Settling,
    Leading,
}

/// The election from the point of view of one instance.
#[derive(Debug)]
pub(super) struct ElectionPlan {
    phase: ElectionPhase,
    /// The revision that the next write replaces. If `None`, the key is created.
    seq: Option<u64>,
    /// Number of failures since the last successful write. It selects the backoff.
    failures: usize,
    campaigns: u64,
    ttl: Duration,
    /// When the latest write was sent.
    sent_at: Option<Instant>,
    /// When the last successful write was sent. A failure clears it.
    last_write: Option<Instant>,
    /// The revision of a stopping leader's last write. That write may be replaced without waiting for its expiry.
    offered: Option<u64>,
    /// When a leader's renewal was last heard, or else when the first conflict occurred. Our own write clears it.
    quiet_since: Option<Instant>,
    trouble: Option<String>,
}

impl ElectionPlan {
    /// Starts as a candidate that hasn't opened the bucket.
    pub(super) const fn new() -> Self {
        Self {
            phase: ElectionPhase::Unopened,
            seq: None,
            failures: 0,
            campaigns: 0,
            ttl: Duration::from_mins(1),
            sent_at: None,
            last_write: None,
            offered: None,
            quiet_since: None,
            trouble: None,
        }
    }

    pub(super) const fn state(&self) -> ElectionState {
        match self.phase {
            ElectionPhase::Unopened | ElectionPhase::Candidate => ElectionState::Candidate,
            ElectionPhase::Won | ElectionPhase::Settling => ElectionState::Winning,
            ElectionPhase::Leading => ElectionState::Leader,
        }
    }

    pub(super) fn leads(&self) -> bool {
        self.state() == ElectionState::Leader
    }

    /// Until when no other instance can get the key: three quarters of the TTL, counted from when the last
    /// write was sent.
    pub(crate) fn holds_until(&self) -> Option<Instant> {
        self.last_write.map(|at| at + self.ttl * 3 / 4)
    }

    /// Number of attempts to become the leader.
    pub(super) const fn campaigns(&self) -> u64 {
        self.campaigns
    }

    /// Why the last attempt failed. `None` if another instance simply leads.
    pub(super) fn trouble(&self) -> Option<&str> {
        self.trouble.as_deref()
    }

    pub(super) const fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Handles the announcement of a stopping leader. `seq` is the revision of its last write; whoever
    /// replaces it becomes the leader. Returns true if the next attempt should be made at once.
    pub(super) fn accept_offer(&mut self, seq: u64) -> bool {
        if self.holds_key() {
            return false;
        }

        self.offered = Some(seq);
        true
    }

    /// Notes that a leader has renewed the key, so that its value can't have expired for another TTL.
    pub(crate) const fn note_renewal(&mut self, now: Instant) {
        self.quiet_since = Some(now);
    }

    /// Gives up leadership. Returns the revision of the last write for the other instances, or `None` if the
    /// key isn't ours.
    pub(crate) fn resign(&mut self) -> Option<u64> {
        let last_revision = if self.holds_key() { self.seq } else { None };

        self.seq = None;
        self.phase = ElectionPhase::Candidate;
        self.last_write = None;

        last_revision
    }

    /// Handles an input and returns the next step.
    pub(super) fn handle(&mut self, input: PlanInput, now: Instant) -> PlanOutput {
        match input {
            PlanInput::Due => self.handle_due(now),
            PlanInput::Opened(Ok(ttl)) if !VALID_TTLS.contains(&ttl) => {
                let fault = format!(
                    "the election bucket has a TTL of {}, but the TTL must be between 1 s and 1 h",
                    rounded(ttl)
                );
                self.handle_failure(&CasFault::Other(fault), now)
            }
            PlanInput::Opened(Ok(ttl)) => {
                self.ttl = ttl;
                self.phase = ElectionPhase::Candidate;
                self.trouble = None;
                self.handle_due(now)
            }
            PlanInput::Written(Ok(seq)) => self.handle_written(seq, now),
            PlanInput::Opened(Err(fault)) | PlanInput::Written(Err(fault)) => {
                self.handle_failure(&fault, now)
            }
        }
    }

    /// Takes the next step after a wait: opens the bucket, writes the key, or begins to lead.
    fn handle_due(&mut self, now: Instant) -> PlanOutput {
        // If the process was suspended or the thread blocked, the last write may be so old that another
        // instance leads by now.
        if self.is_stale(now) {
            return self.handle_failure(&suspended(), now);
        }

        let after = match self.phase {
            ElectionPhase::Unopened => {
                return PlanOutput { request: Some(BucketRequest::Open), wake: None, lead: None };
            }
            ElectionPhase::Candidate => {
                self.campaigns += 1;
                self.offered.take().or(self.seq)
            }
            ElectionPhase::Settling => {
                self.phase = ElectionPhase::Leading;
                return PlanOutput { request: None, wake: Some(PlanWait::Backoff(0)), lead: Some(true) };
            }
            ElectionPhase::Won | ElectionPhase::Leading => self.seq,
        };

        self.sent_at = Some(now);
        let after = after.unwrap_or(0);
        PlanOutput { request: Some(BucketRequest::Write { after }), wake: None, lead: None }
    }

    fn handle_written(&mut self, seq: u64, now: Instant) -> PlanOutput {
        self.failures = 0;
        self.trouble = None;
        self.quiet_since = None;

        // Count from when the write was sent: the response may have been waiting while this process was suspended.
        self.last_write = Some(self.sent_at.unwrap_or(now));
        self.seq = Some(seq);
        self.phase = match self.phase {
            ElectionPhase::Unopened | ElectionPhase::Candidate => ElectionPhase::Won,
            ElectionPhase::Won | ElectionPhase::Settling => ElectionPhase::Settling,
            ElectionPhase::Leading => ElectionPhase::Leading,
        };

        if self.is_stale(now) {
            return self.handle_failure(&suspended(), now);
        }

        let wake =
            if self.phase == ElectionPhase::Settling { PlanWait::Settle } else { PlanWait::Backoff(0) };
        PlanOutput { request: None, wake: Some(wake), lead: None }
    }

    /// Ends any leadership and waits with backoff, or not at all if a stopping leader has offered the key.
    fn handle_failure(&mut self, fault: &CasFault, now: Instant) -> PlanOutput {
        let lead = if self.leads() { Some(false) } else { None };

        match fault {
            CasFault::Conflict { last } => self.handle_conflict(*last, now),
            // The write may have got lost on its way, so `seq` is kept for the next attempt.
            CasFault::Other(_) if self.phase != ElectionPhase::Unopened => {
                self.phase = ElectionPhase::Candidate;
                self.trouble = Some(fault.to_string());
            }
            CasFault::NoBucket { .. } | CasFault::Other(_) => {
                self.phase = ElectionPhase::Unopened;
                self.trouble = Some(fault.to_string());
            }
        }
        self.last_write = None;
        self.failures = self.failures.saturating_add(1);

        let wake = if self.offered.is_some() { PlanWait::None } else { PlanWait::Backoff(self.failures) };
        PlanOutput { request: None, wake: Some(wake), lead }
    }

    /// Handles a write that found another revision than it expected. The broker may say which one it found.
    fn handle_conflict(&mut self, last_revision: Option<u64>, now: Instant) {
        let quiet_since = *self.quiet_since.get_or_insert(now);
        let quiet = now.saturating_duration_since(quiet_since);

        // After more than a TTL of silence, the last leader's value should have expired. What blocks the key is then
        // a delete marker, so the next attempt replaces that revision. This is safe even if a leader is alive but
        // can't be heard: it renews the key before the next attempt, which then ends in another conflict.
        let has_expired = quiet > self.ttl;
        self.seq = if has_expired { last_revision } else { None };

        self.phase = ElectionPhase::Candidate;
        self.trouble = self.overdue(quiet);
    }

    /// Describes the problem if the key still exists although no leader was heard for `quiet`, which is
    /// longer than the TTL.
    fn overdue(&self, quiet: Duration) -> Option<String> {
        let tolerated = self.ttl + OVERDUE;
        if quiet <= tolerated {
            return None;
        }

        // The text must not change while the problem lasts, because each new text is logged.
        let tolerated = tolerated.as_secs();
        let ttl = self.ttl.as_secs();
        Some(format!(
            "no leader has been active for over {tolerated} s, but the last leader's key still exists although it \
             should expire after {ttl} s; check the election bucket on every broker"
        ))
    }

    /// Whether this instance has won the key, even if it doesn't act as the leader yet.
    fn holds_key(&self) -> bool {
        self.phase >= ElectionPhase::Won
    }

    /// Whether the last write is so old that the key may expire soon.
    fn is_stale(&self, now: Instant) -> bool {
        self.holds_key() && self.holds_until().is_some_and(|until| now >= until)
    }
}

fn suspended() -> CasFault {
    CasFault::Other("this instance was suspended or blocked for too long".to_owned())
}
