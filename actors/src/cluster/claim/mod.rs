//! Claims let the instances of a cluster provision servers at the same time, while no server is provisioned by two
//! of them. An instance *claims* a host with a compare-and-set on the host's key in a JetStream bucket whose values
//! expire.
//!
//! [`ClaimHandle`] sits between discovery and the scheduler, and passes on the hosts that `assignments.rs` gives to
//! this instance. Each attempt then takes its claim through the handle.
//!
//! A `Claim` is the guard that one attempt holds. A `Lease` (`lease.rs`) writes the host's key, and outlives the
//! attempt, so that the host's next attempt knows the key's revision. The actor in `keeper.rs` renews the leases of
//! running attempts.
//!
//! An attempt whose claim was not renewed in time, for example because the process was frozen, stops at its next
//! safe point and sends its host nothing more.

mod assignments;
mod keeper;
mod lease;
#[cfg(test)]
mod tests;

pub(crate) use keeper::ClaimKeeper;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::supervise::{ChildSpec, RestartPolicy, SendRefused, Slot};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_providers::steps::Boxed;
use tokio::sync::watch;
use tokio::time::Instant;

use self::assignments::{Assignments, ClaimAssignment, Claimable};
use self::keeper::{ClaimEnded, LeaveCluster};
use self::lease::{ClaimState, ClaimWritten, Lease};
use crate::broker::{BucketSpec, LinkHandle};
use crate::control::RunStateReceiver;
use crate::discovery::{SeenHost, SeenPort};
use crate::host::{ClaimEnd, ClaimPort, ClaimedHost, Commitment};
use crate::metrics::Recorder;
use crate::model::PeerDeadlines;
use crate::scheduler::SchedulerHandle;

/// Maximum number of open requests to the actor. Only a shutdown sends any.
const MAX_ASKS: usize = 16;
/// Delay between two attempts to claim a host while the bucket can't be written.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct ClaimSettings {
    /// The name of this instance.
    pub identity: String,
    pub bucket: BucketSpec,
    /// The connection to the broker that has the bucket.
    pub link: LinkHandle,
    /// Whether the instance may work on hosts.
    pub run_state: RunStateReceiver,
    /// Receives the hosts that this instance should provision.
    pub scheduler: SchedulerHandle,
    /// How many hosts the scheduler provisions at once.
    pub in_flight: usize,
    /// How many hosts per second to take from instances that haven't started with them.
    pub help: usize,
    /// Maximum number of remembered hosts of other instances.
    pub most: usize,
    /// The discovery interval.
    pub interval: Duration,
    /// Timeout of one request to the broker.
    pub limit: Duration,
    pub recorder: Recorder,
}

/// A handle to the claims. Stays valid when their actor is restarted.
#[derive(Clone)]
pub struct ClaimHandle {
    shared: Arc<ClaimShared>,
}

/// The exclusive right to provision one host. Dropping it, even after a panic, releases the claim.
struct Claim {
    lease: Arc<Lease>,
    /// Distinguishes this provisioning attempt from later ones of the same host, which share the lease.
    attempt_number: u64,
    shared: Arc<ClaimShared>,
    ended: AtomicBool,
}

impl ClaimHandle {
    /// Creates a handle. Its owner has to supervise [`ClaimHandle::child`].
    pub fn new(settings: ClaimSettings) -> Self {
        let process_id = hex::encode(rand::random::<[u8; 8]>());
        let assignments = Assignments::new(&settings.identity, &process_id, settings.most, settings.interval);
        let shared = ClaimShared {
            settings,
            process_id,
            slot: Slot::new("claim", MAX_ASKS),
            ttl: watch::Sender::new(None),
            published: watch::Sender::default(),
            assignments: Mutex::new(assignments),
            peer_deadlines: PeerDeadlines::default(),
            leases: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// The actor that keeps the claims.
    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<ClaimKeeper> {
        let shared = Arc::clone(&self.shared);
        ChildSpec::new(shared.slot.clone(), policy, move |notice| {
            ClaimKeeper::new(Arc::clone(&shared), notice)
        })
    }

    /// The current state of the claims. Never waits for the actor.
    pub fn snapshot(&self) -> ClaimSnapshot {
        self.shared.published.borrow().clone()
    }

    /// The instances that have taken part within the last day, and no longer do.
    pub fn missing(&self) -> Vec<String> {
        self.shared.peer_deadlines.missing(Instant::now())
    }

    /// Announces in the bucket that this instance is leaving, so that the others take its hosts at once.
    pub async fn leave(&self, limit: Duration) -> bool {
        self.shared.slot.ask(LeaveCluster, limit).await.is_ok()
    }

    /// Claims the host, and retries for as long as the bucket can't be written.
    ///
    /// Returns `None` if another instance has claimed the host. `resumed` says that the attempt continues one from
    /// before a restart. `commitment` tells, as the attempt proceeds, whether the host may be configured already.
    async fn claim(self, host: Identity, resumed: bool, commitment: Commitment) -> Option<Claim> {
        let mut bucket_ttl = self.shared.ttl.subscribe();
        loop {
            // The TTL is set once the bucket is ready.
            let ready = *bucket_ttl.wait_for(Option::is_some).await.ok()?;
            let ttl = ready?;

            let claimable = self.shared.assignments().claimable(&host, resumed, Instant::now());
            let Claimable::After(after) = claimable else {
                self.note_contention(&host);
                return None;
            };

            // The guard exists before the write, so that it also releases a claim whose write was
            // interrupted.
            let lease = self.shared.begin_attempt(&host);
            let claim = Claim {
                attempt_number: lease.next_attempt_number(),
                lease,
                shared: Arc::clone(&self.shared),
                ended: AtomicBool::new(false),
            };

            match claim.lease.claim(&self.shared, after, resumed, commitment.clone(), ttl).await {
                ClaimWritten::Yes => return Some(claim),
                ClaimWritten::Refused(record, seq) => {
                    // The key is not ours, so dropping the guard must not write to it.
                    claim.ended.store(true, Ordering::SeqCst);
                    self.shared.end_attempt(&claim.lease);

                    if let Some(record) = record {
                        self.shared.assignments().update(&host, &record, seq, Instant::now());
                    }
                    self.note_contention(&host);
                    return None;
                }
                ClaimWritten::Failed(why) => {
                    tracing::debug!(component = "claim", host = %host, "could not claim the server: {why}");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Remembers a host that another instance has claimed, in case that instance doesn't finish it.
    fn note_contention(&self, host: &Identity) {
        self.shared.settings.recorder.claim_contended(host.as_str());
        self.shared.assignments().remember(host, Instant::now());
    }
}

impl SeenPort for ClaimHandle {
    /// Handles a discovered host: passes it to the scheduler if it is assigned to this instance, otherwise remembers
    /// it.
    fn noticed(&self, seen: SeenHost) -> Result<(), SendRefused> {
        let now = Instant::now();
        let assignment = match &seen {
            SeenHost::Answered(host) | SeenHost::Started(host, ..) => {
                let may_work = self.shared.may_work();
                let is_paused = self.shared.is_paused_by_operator();
                let mut assignments = self.shared.assignments();
                // If all instances are paused, each queues the host, so that operators see it waiting.
                let takes_hosts = may_work || (is_paused && assignments.is_alone(now));
                if takes_hosts { assignments.assign(host, now) } else { assignments.remember(host, now) }
            }
            SeenHost::Serves(host) => {
                // The host is in service, so there is nothing left to take over.
                self.shared.assignments().forget_remembered(host);
                ClaimAssignment::Ours
            }
            // All other messages are not about a newly discovered host, and always go to the scheduler.
            _ => ClaimAssignment::Ours,
        };

        match assignment {
            ClaimAssignment::Ours => return self.shared.settings.scheduler.noticed(seen),
            // There is no room to remember the host. The next discovery finds it again.
            ClaimAssignment::Full => self.shared.settings.recorder.sighting_dropped("queue"),
            ClaimAssignment::Theirs | ClaimAssignment::Done => {}
        }
        Ok(())
    }
}

impl ClaimPort for ClaimHandle {
    fn take(
        &self,
        host: Identity,
        resumed: bool,
        commitment: Commitment,
    ) -> Boxed<Option<Arc<dyn ClaimedHost>>> {
        let handle = self.clone();
        Box::pin(async move {
            let claim = handle.claim(host, resumed, commitment).await?;
            Some(Arc::new(claim) as Arc<dyn ClaimedHost>)
        })
    }

    fn forget(&self, select: &dyn Fn(&Identity) -> bool) {
        self.shared.assignments().forget_all_remembered(select);
    }
}

impl Claim {
    /// Has the actor write the final state to the bucket. Only the first call counts.
    fn finish(&self, state: ClaimState) {
        let had_ended = self.ended.swap(true, Ordering::SeqCst);
        if had_ended {
            return;
        }

        self.shared.end_attempt(&self.lease);
        let ended = ClaimEnded { lease: Arc::clone(&self.lease), attempt_number: self.attempt_number, state };
        // If this fails, the claim expires.
        if let Err(refused) = self.shared.slot.try_send(ended) {
            tracing::debug!(component = "claim", "{refused}");
        }
    }
}

impl ClaimedHost for Claim {
    /// True while no other instance can claim the host: the claim has not expired, and no renewal has found it taken.
    fn holds(&self) -> bool {
        self.lease.holds()
    }

    fn has_expired(&self) -> bool {
        self.lease.has_expired()
    }

    /// Renews the claim at the broker, before the attempt changes the host. Returns false if the claim is lost.
    fn confirm(&self) -> Boxed<bool> {
        let lease = Arc::clone(&self.lease);
        let shared = Arc::clone(&self.shared);

        Box::pin(async move {
            let Some(ttl) = *shared.ttl.borrow() else { return false };
            lease.renew(&shared, ttl).await
        })
    }

    /// Releases the claim, and tells the other instances what they may do with the host.
    ///
    /// `Done` makes them drop the host, `Resting` makes them wait for our retry, and `Free` lets them claim it.
    fn end(&self, how: ClaimEnd) {
        // If the process was suspended, the attempt may end before the keeper has tried to renew its claim.
        if self.lease.has_expired() {
            let is_new_loss = self.lease.note_loss();
            if is_new_loss {
                self.shared.settings.recorder.claim_lost(self.lease.host.as_str());
            }
        }

        self.finish(match how {
            ClaimEnd::Done => ClaimState::Done,
            ClaimEnd::Again => ClaimState::Resting,
            ClaimEnd::Untouched => ClaimState::Free,
        });
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // A host that may be configured stays with this instance, which has to restart it. `Resting` keeps
        // other instances away until the key expires.
        let state = if self.lease.is_committed() { ClaimState::Resting } else { ClaimState::Free };
        self.finish(state);
    }
}

/// The state of the claims of this instance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClaimSnapshot {
    /// Number of claims whose attempt is running.
    pub held: usize,
    /// Remembered hosts that are assigned to other instances.
    pub kept: usize,
    /// All running instances, including this one.
    pub members: Vec<String>,
    /// Why claims don't work at present.
    pub trouble: Option<String>,
}

/// A host's lease, and when its latest attempt ended. `ended` is `None` while an attempt is running.
#[derive(Debug)]
struct HeldLease {
    lease: Arc<Lease>,
    ended: Option<Instant>,
}

/// What survives a restart of the actor. No lock is held across an await.
struct ClaimShared {
    settings: ClaimSettings,
    /// Identifies this process in the values it writes.
    process_id: String,
    /// The address of the actor, which stays valid when the actor restarts.
    slot: Slot<ClaimKeeper>,
    /// The TTL of the bucket. `None` until the bucket is open and its content was read.
    ttl: watch::Sender<Option<Duration>>,
    published: watch::Sender<ClaimSnapshot>,
    assignments: Mutex<Assignments>,
    /// By when each other instance has to write its key again, or else counts as missing.
    peer_deadlines: PeerDeadlines,
    leases: Mutex<HashMap<Identity, HeldLease>>,
}

impl ClaimShared {
    /// Whether the bucket is ready and this instance is neither paused nor stopping.
    fn may_work(&self) -> bool {
        self.ttl.borrow().is_some() && self.settings.run_state.borrow().admits()
    }

    fn is_paused_by_operator(&self) -> bool {
        let state = self.settings.run_state.borrow();
        state.is_paused() && state.lists_servers()
    }

    fn assignments(&self) -> MutexGuard<'_, Assignments> {
        // A panic can't leave the assignments in a harmful state: in the worst case, another instance takes a
        // host.
        self.assignments.lock()
    }

    fn leases(&self) -> MutexGuard<'_, HashMap<Identity, HeldLease>> {
        self.leases.lock()
    }

    /// Returns the host's lease for a new attempt, and marks it as in use so that it is renewed.
    fn begin_attempt(&self, host: &Identity) -> Arc<Lease> {
        let mut leases = self.leases();
        let held = leases
            .entry(host.clone())
            .or_insert_with(|| HeldLease { lease: Arc::new(Lease::new(host)), ended: None });
        held.ended = None;
        Arc::clone(&held.lease)
    }

    /// Records the end of a lease's attempt, after which the lease is not renewed.
    fn end_attempt(&self, lease: &Arc<Lease>) {
        if let Some(held) = self.leases().get_mut(&lease.host)
            && Arc::ptr_eq(&held.lease, lease)
        {
            held.ended = Some(Instant::now());
        }
    }

    /// Returns the leases to renew. Forgets those whose attempt ended at least two TTLs ago. Until then their value
    /// may be in the bucket, and the host's next attempt needs the revision of that write.
    fn leases_to_renew(&self, ttl: Duration) -> Vec<Arc<Lease>> {
        let mut leases = self.leases();
        leases.retain(|_, held| held.ended.is_none_or(|ended| ended.elapsed() < 2 * ttl));

        let due = leases.values().filter(|held| held.ended.is_none() && held.lease.is_due(ttl));
        due.map(|held| Arc::clone(&held.lease)).collect()
    }
}
