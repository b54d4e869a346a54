//! Leader election, with which only one of several instances provisions servers. The daemon starts it through
//! [`ElectionHandle`]. As in Choria Provisioner, whose instances may take part in the same election, the leader is
//! the instance that keeps renewing a key in a JetStream bucket. An instance stops acting as the leader before its
//! key can expire, and a leader that loses its broker stops at its first failed renewal and drops its queue.
//!
//! A leader that shuts down tells the other Quartermaster instances the revision of its last write, so that one of
//! them can take over at once. If the leader dies, the others have to wait until its key expires; they try every
//! 2.5 to 7.5 s. Choria Provisioner waits for that expiry after a handover too, and for the expiry of a delete
//! marker.
//!
//! A missing bucket, or one whose values don't expire, is reported and tried again. A broker can take up to 69 s
//! after its start to create its streams.
//!
//! This file has the handle and what it reports. `plan.rs` has the state machine, and `elector.rs` runs it.

mod elector;
mod plan;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::supervise::{ChildSpec, RestartPolicy, Task, task};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::broker::{CasKey, LinkHandle};
use crate::control::{ControlHandle, LeadingUntil};
use crate::metrics::Recorder;
use crate::model::PeerDeadlines;

/// The longest value that the election bucket of a Choria broker accepts, in bytes.
const MAX_VALUE: usize = 1024;

/// An instance that was heard longer ago than this may have stopped since.
const JUST_HEARD: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct ElectorSettings {
    /// The key in the bucket that decides who leads.
    pub key: CasKey,
    /// The value we write: our identity.
    pub value: String,
    /// Timeout of one request to the broker.
    pub request_timeout: Duration,
    /// Factor for all delays between attempts; 1 outside of tests.
    pub delay_factor: f64,
    pub link: LinkHandle,
    /// The run state, which has to reflect whether this instance leads.
    pub control: ControlHandle,
    /// Until when this instance may act as the leader. Extended with every successful write.
    pub until: LeadingUntil,
    pub recorder: Recorder,
}

impl ElectorSettings {
    /// Settings for the same election that instances of the Choria Provisioner use.
    pub fn like_choria_provisioner(
        identity: &str,
        link: LinkHandle,
        control: ControlHandle,
        until: LeadingUntil,
        recorder: Recorder,
    ) -> Self {
        let key = CasKey {
            prefix: "choria.streams".to_owned(),
            bucket: "CHORIA_LEADER_ELECTION".to_owned(),
            key: "provisioner".to_owned(),
        };
        // A character has up to four bytes.
        let value = identity.chars().take(MAX_VALUE / 4).collect();

        Self {
            key,
            value,
            request_timeout: Duration::from_secs(5),
            delay_factor: 1.0,
            link,
            control,
            until,
            recorder,
        }
    }
}

/// What survives a restart of the task.
struct ElectionShared {
    settings: ElectorSettings,
    snapshot: watch::Sender<ElectionSnapshot>,
    /// By when each other instance has to be heard again, or else counts as missing.
    peer_deadlines: PeerDeadlines,
    /// When another instance last wrote the key, or tried to.
    other_heard: watch::Sender<Option<Instant>>,
    /// Tells the task to hand over. Has a receiver only while the task runs.
    leaving: watch::Sender<bool>,
    /// The task's answer: whether the other instances were notified.
    handed_over: watch::Sender<Option<bool>>,
}

/// A handle to the election. Stays valid when its task is restarted.
#[derive(Clone)]
pub struct ElectionHandle(Arc<ElectionShared>);

impl ElectionHandle {
    /// Creates a handle. Its owner has to supervise [`ElectionHandle::child`].
    pub fn new(settings: ElectorSettings) -> Self {
        Self(Arc::new(ElectionShared {
            settings,
            snapshot: watch::Sender::default(),
            peer_deadlines: PeerDeadlines::default(),
            other_heard: watch::Sender::new(None),
            leaving: watch::Sender::new(false),
            handed_over: watch::Sender::new(None),
        }))
    }

    /// The task that takes part in the election.
    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<Task> {
        let shared = Arc::clone(&self.0);
        task("election", policy, move || elector::take_part(Arc::clone(&shared)))
    }

    /// Gives up leadership, if held, and stops taking part. Returns false if the other instances could not be
    /// notified.
    pub async fn hand_over(&self, limit: Duration) -> bool {
        let requested = self.0.leaving.send(true);
        if requested.is_err() {
            // The task is not running.
            return false;
        }

        let mut handed_over = self.0.handed_over.subscribe();
        let answer = tokio::time::timeout(limit, handed_over.wait_for(Option::is_some)).await;
        matches!(answer, Ok(Ok(notified)) if *notified == Some(true))
    }

    /// Whether another instance is the leader, or has just tried to become it. An instance that is shutting down uses
    /// this to wait until another one can take over.
    pub fn has_successor(&self) -> bool {
        self.0.other_heard.borrow().is_some_and(|at| at.elapsed() < JUST_HEARD)
    }

    /// The instances that have taken part within the last day, and no longer do.
    pub fn missing(&self) -> Vec<String> {
        self.0.peer_deadlines.missing(Instant::now())
    }

    /// The current state of the election. Never waits for the task.
    pub fn snapshot(&self) -> ElectionSnapshot {
        self.0.snapshot.borrow().clone()
    }
}

/// The state of an instance in the election.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ElectionState {
    /// Tries to become the leader.
    #[default]
    Candidate,
    /// Has written the key once. The instance only leads after a second write, because the connection may be lost
    /// right after the first.
    Winning,
    /// Acts as the leader.
    Leader,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ElectionSnapshot {
    pub state: ElectionState,
    /// Number of attempts to become the leader since the task was started.
    pub campaigns: u64,
    /// The leader, if one was heard.
    pub leader: Option<KnownLeader>,
    /// Why the election doesn't work at present. `None` if another instance simply leads.
    pub trouble: Option<String>,
}

/// The last leader that was heard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownLeader {
    pub name: String,
    /// Whether this instance is the leader.
    pub own: bool,
    /// When we first saw a renewal by this leader. It may have led before that.
    pub since: Instant,
    /// The time of its last renewal.
    pub heard: Instant,
    /// The TTL of its key, which limits how long it leads after the last renewal.
    pub ttl: Duration,
}

impl KnownLeader {
    /// Whether that instance may still be the leader.
    pub fn is_current(&self, now: Instant) -> bool {
        now < self.heard + self.ttl
    }

    /// Whether another instance has become the leader since `before`.
    fn is_new(&self, before: Option<&Self>) -> bool {
        !self.own && before.is_none_or(|before| before.since != self.since)
    }

    /// Updates the known leader after a renewal by `name`.
    #[must_use]
    fn heard(known: Option<&Self>, name: &str, own: bool, ttl: Duration, now: Instant) -> Self {
        let since = match known {
            Some(known) if known.name == name && known.is_current(now) => known.since,
            _ => now,
        };

        Self { name: name.to_owned(), own, since, heard: now, ttl }
    }
}
