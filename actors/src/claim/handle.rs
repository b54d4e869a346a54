//! The public interface for claims.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quartermaster_proto::choria::identity::Identity;
use rand::RngExt as _;
use tokio::time::Instant;

use super::actor::{ClaimEnded, ClaimKeeper, LeaveCluster};
use super::assignments::{Assignments, ClaimAssignment, Claimable};
use super::lease::{ClaimWriter, ClaimWritten, SharedLease};
use super::record::RecordState;
use super::shared::{ClaimShared, ClaimSnapshot};
use crate::control::RunStateReceiver;
use crate::discovery::{SeenHost, SeenSink};
use crate::host::{Boxed, ClaimEnd, ClaimPort, ClaimedHost};
use crate::link::{BucketSpec, LinkHandle};
use crate::metrics::Recorder;
use crate::supervise::{ChildSpec, RestartPolicy, SendRefused, Slot};

/// Only a shutdown sends requests.
const MAX_ASKS: usize = 16;
/// Delay between two attempts to claim a host while the bucket can't be written.
const AGAIN: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct ClaimSettings {
    pub identity: String,
    pub bucket: BucketSpec,
    /// The connection to the broker that has the bucket.
    pub link: LinkHandle,
    /// Whether the instance may work on hosts.
    pub run_state: RunStateReceiver,
    /// Receives the hosts that this instance should provision.
    pub fleet: SeenSink,
    /// Returns how many more hosts the fleet can take.
    pub room: Arc<dyn Fn() -> usize + Send + Sync>,
    /// How many hosts per second to take from instances that haven't started with them.
    pub help: usize,
    /// Maximum number of remembered hosts of other instances.
    pub most: usize,
    /// The discovery interval.
    pub interval: Duration,
    /// Timeout of one request to the broker.
    pub limit: Duration,
    /// Receives events for the metrics.
    pub recorder: Recorder,
}

/// A handle to the claims. Stays valid when their actor is restarted.
#[derive(Clone)]
pub struct ClaimHandle {
    slot: Slot<ClaimKeeper>,
    settings: ClaimSettings,
    shared: Arc<ClaimShared>,
}

/// The exclusive right to provision one host. Dropping it, even after a panic, releases the claim.
pub struct Claim {
    lease: SharedLease,
    round: u64,
    shared: Arc<ClaimShared>,
    slot: Slot<ClaimKeeper>,
    ended: AtomicBool,
}

impl ClaimHandle {
    /// Creates a handle. Its owner has to supervise [`ClaimHandle::child`].
    pub fn new(settings: ClaimSettings) -> Self {
        let life = hex::encode(rand::rng().random::<[u8; 8]>());
        let assignments = Assignments::new(&settings.identity, &life, settings.most, settings.interval);
        let writer = ClaimWriter {
            link: settings.link.clone(),
            bucket: settings.bucket.name.clone(),
            by: settings.identity.clone(),
            life,
            limit: settings.limit,
        };
        let shared = Arc::new(ClaimShared::new(writer, assignments));
        Self { slot: Slot::new("claim", MAX_ASKS), settings, shared }
    }

    /// The actor that keeps the claims.
    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<ClaimKeeper> {
        let (settings, shared) = (self.settings.clone(), Arc::clone(&self.shared));
        ChildSpec::new(self.slot.clone(), policy, move |notice| {
            ClaimKeeper::new(settings.clone(), Arc::clone(&shared), notice)
        })
    }

    /// The current state of the claims. Never waits for the actor.
    pub fn snapshot(&self) -> ClaimSnapshot {
        self.shared.published.borrow().clone()
    }

    /// Handles a discovered host: passes it to the fleet if it is assigned to this instance, otherwise remembers it.
    pub fn notice(&self, seen: SeenHost) -> Result<(), SendRefused> {
        let now = Instant::now();
        let assignment = match &seen {
            SeenHost::Answered(host) | SeenHost::Started(host, ..) => {
                let may = self.shared.ttl.borrow().is_some() && self.settings.run_state.borrow().admits();
                let mut assignments = self.shared.assignments();
                if may { assignments.assign(host, now) } else { assignments.keep(host, now) }
            }
            SeenHost::Serves(host) => {
                self.shared.assignments().drop_kept(host);
                ClaimAssignment::Ours
            }
            SeenHost::Elsewhere(_) | SeenHost::CalledBack(_) => ClaimAssignment::Ours,
        };
        match assignment {
            ClaimAssignment::Ours => return (self.settings.fleet)(seen),
            ClaimAssignment::Full => self.settings.recorder.sighting_dropped("queue"),
            ClaimAssignment::Theirs | ClaimAssignment::Done => {}
        }
        Ok(())
    }

    /// Announces in the bucket that this instance is leaving, so that the others take its hosts at once.
    pub async fn leave(&self, limit: Duration) -> bool {
        self.slot.ask(LeaveCluster, limit).await.is_ok()
    }

    async fn claim(self, host: Identity, resumed: bool) -> Option<Claim> {
        let mut ttl = self.shared.ttl.subscribe();
        loop {
            let ttl = (*ttl.wait_for(Option::is_some).await.ok()?)?;
            let claimable = self.shared.assignments().claimable(&host, resumed, Instant::now());
            let Claimable::After(after) = claimable else { return self.contended(&host) };
            let lease = self.shared.begin(&host);
            let claim = Claim {
                round: lease.next_round(),
                lease,
                shared: Arc::clone(&self.shared),
                slot: self.slot.clone(),
                ended: AtomicBool::new(false),
            };
            match claim.lease.claim(&self.shared.writer, after, resumed, ttl).await {
                ClaimWritten::Yes => return Some(claim),
                ClaimWritten::Other(record, seq) => {
                    claim.ended.store(true, Ordering::SeqCst);
                    self.shared.end(&claim.lease, Instant::now());
                    if let Some(record) = record {
                        self.shared.assignments().update(&host, &record, seq, Instant::now());
                    }
                    return self.contended(&host);
                }
                ClaimWritten::Failed(why) => {
                    tracing::debug!(component = "claim", host = %host, "could not claim the server: {why}");
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }
    }

    fn contended(&self, host: &Identity) -> Option<Claim> {
        self.settings.recorder.claim_contended(host.as_str());
        self.shared.assignments().keep(host, Instant::now());
        None
    }
}

impl ClaimPort for ClaimHandle {
    fn take(&self, host: Identity, resumed: bool) -> Boxed<Option<Arc<dyn ClaimedHost>>> {
        let handle = self.clone();
        Box::pin(async move {
            let claim = handle.claim(host, resumed).await?;
            Some(Arc::new(claim) as Arc<dyn ClaimedHost>)
        })
    }
}

impl Claim {
    fn finish(&self, state: RecordState) {
        if self.ended.swap(true, Ordering::SeqCst) {
            return;
        }
        self.shared.end(&self.lease, Instant::now());
        // If this fails, the claim expires.
        if let Err(refused) =
            self.slot.try_send(ClaimEnded { lease: Arc::clone(&self.lease), round: self.round, state })
        {
            tracing::debug!(component = "claim", "{refused}");
        }
    }
}

impl ClaimedHost for Claim {
    fn holds(&self) -> bool {
        self.lease.holds()
    }

    fn has_expired(&self) -> bool {
        self.lease.has_expired()
    }

    fn confirm(&self) -> Boxed<bool> {
        let (lease, shared) = (Arc::clone(&self.lease), Arc::clone(&self.shared));
        Box::pin(async move {
            let Some(ttl) = *shared.ttl.borrow() else { return false };
            lease.commit();
            lease.renew(&shared.writer, ttl).await
        })
    }

    fn end(&self, how: ClaimEnd) {
        self.finish(match how {
            ClaimEnd::Done => RecordState::Done,
            ClaimEnd::Again => RecordState::Resting,
            ClaimEnd::Untouched => RecordState::Free,
        });
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.finish(if self.lease.is_committed() { RecordState::Resting } else { RecordState::Free });
    }
}
