//! State shared between the claim actor and its handles. It survives a restart of the actor. No lock is held across an await.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quartermaster_proto::choria::identity::Identity;
use tokio::sync::watch;
use tokio::time::Instant;

use super::assignments::Assignments;
use super::lease::{ClaimWriter, Lease, SharedLease};

/// The state of the claims of this instance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClaimSnapshot {
    pub held: usize,
    /// Remembered hosts that are assigned to other instances.
    pub kept: usize,
    /// All running instances, including this one.
    pub members: Vec<String>,
    /// Why claims don't work at present.
    pub trouble: Option<String>,
}

/// A claim, and when its cycle ended.
#[derive(Debug)]
struct Held {
    lease: SharedLease,
    ended: Option<Instant>,
}

pub(super) struct ClaimShared {
    pub writer: ClaimWriter,
    /// The TTL of the bucket. `None` until the bucket is open and its content was read.
    pub ttl: watch::Sender<Option<Duration>>,
    pub published: watch::Sender<ClaimSnapshot>,
    assignments: Mutex<Assignments>,
    leases: Mutex<HashMap<Identity, Held>>,
}

impl ClaimShared {
    pub(super) fn new(writer: ClaimWriter, assignments: Assignments) -> Self {
        Self {
            writer,
            ttl: watch::Sender::new(None),
            published: watch::Sender::new(ClaimSnapshot::default()),
            assignments: Mutex::new(assignments),
            leases: Mutex::default(),
        }
    }

    pub(super) fn assignments(&self) -> MutexGuard<'_, Assignments> {
        // A panic can't leave the assignments in a harmful state: in the worst case, another instance takes a host.
        self.assignments.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn leases(&self) -> MutexGuard<'_, HashMap<Identity, Held>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the claim for a new cycle of the host.
    pub(super) fn begin(&self, host: &Identity) -> SharedLease {
        let mut leases = self.leases();
        let held = leases
            .entry(host.clone())
            .or_insert_with(|| Held { lease: Arc::new(Lease::new(host, &self.writer)), ended: None });
        held.ended = None;
        Arc::clone(&held.lease)
    }

    /// Records the end of a claim's cycle.
    pub(super) fn end(&self, lease: &SharedLease, now: Instant) {
        if let Some(held) = self.leases().get_mut(&lease.host)
            && Arc::ptr_eq(&held.lease, lease)
        {
            held.ended = Some(now);
        }
    }

    /// Returns the claims to renew. Forgets those whose cycle ended at least two TTLs ago.
    pub(super) fn due(&self, ttl: Duration, now: Instant) -> Vec<SharedLease> {
        let mut leases = self.leases();
        leases.retain(|_, held| held.ended.is_none_or(|ended| now < ended + 2 * ttl));
        let due = leases.values().filter(|held| held.ended.is_none() && held.lease.is_due(ttl));
        due.map(|held| Arc::clone(&held.lease)).collect()
    }

    pub(super) fn held(&self) -> usize {
        self.leases().values().filter(|held| held.ended.is_none()).count()
    }
}
