//! Decides which instance of a cluster provisions which host. `ClaimHandle` and the actor in `keeper.rs` feed
//! [`Assignments`] with discovered hosts and with the values in the claims bucket, which has a key for each running
//! instance (a *member*) and for each claimed host. There is no I/O here, and time is an argument.
//!
//! Rendezvous hashing assigns each host to one member, which takes it at once. The other members remember the host,
//! and take it if the first hasn't started within `HEAD_START` and they have free capacity. They take only a
//! limited number per second, so that an instance that is slow for a moment doesn't lose all its work. Assignment
//! only spreads the work and avoids conflicts. The compare-and-set in `lease.rs` ensures that no host is
//! provisioned twice.
//!
//! A restarted instance takes its own claims back at once, unless the host may be configured already. Such a host
//! may be about to come up, so its claim has to expire first, except for a provisioning attempt that resumes the
//! interrupted one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use quartermaster_proto::choria::identity::Identity;
use tokio::time::Instant;

use super::lease::{ClaimRecord, ClaimState};

/// How long another instance has to start with its own hosts before an instance with free capacity takes
/// them.
const HEAD_START: Duration = Duration::from_secs(3);
/// How long a host that was told to restart may still answer discovery.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// The last known value of a host's key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct KnownHost {
    record: ClaimRecord,
    /// The revision of the value.
    seq: u64,
    /// When the value arrived. Its TTL is counted from then.
    heard: Instant,
}

/// A remembered host that is assigned to another instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Remembered {
    first_seen: Instant,
    last_seen: Instant,
}

/// What to do with a discovered host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimAssignment {
    /// Assigned to this instance: put it into the queue.
    Ours,
    /// Assigned to or claimed by another instance, and remembered in case that instance doesn't provision it.
    Theirs,
    /// Another instance has just finished provisioning the host.
    Done,
    /// Assigned to another instance, but there is no room to remember it. The next discovery finds it again.
    Full,
}

/// Whether a host may be claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claimable {
    /// Yes: the write must follow the one with this revision; 0 if the key should not exist.
    After(u64),
    /// No, another instance has claimed the host.
    Taken,
}

/// What one instance knows about the members of its cluster and their claims.
#[derive(Debug)]
pub(super) struct Assignments {
    /// The identity of this instance.
    identity: String,
    /// Identifies this process, and so tells its claims from those before a restart.
    process_id: String,
    /// How long a value stays in the bucket.
    ttl: Duration,
    max_remembered: usize,
    discovery_interval: Duration,
    hosts: HashMap<Identity, KnownHost>,
    /// The other instances that take part, and when each last wrote its member key.
    members: BTreeMap<String, Instant>,
    /// The hosts that this instance has discovered and leaves to others for now.
    remembered: HashMap<Identity, Remembered>,
    /// The hosts in `remembered` in a pseudorandom order that differs for each instance, so that two instances
    /// rarely try to take the same host.
    order: BTreeSet<(u64, Identity)>,
}

impl Assignments {
    /// The instance remembers at most `max_remembered` hosts of other instances, each for two discovery intervals after
    /// it was last discovered.
    pub(super) fn new(
        identity: &str,
        process_id: &str,
        max_remembered: usize,
        discovery_interval: Duration,
    ) -> Self {
        Self {
            identity: identity.to_owned(),
            process_id: process_id.to_owned(),
            ttl: Duration::from_mins(1),
            max_remembered,
            discovery_interval,
            hosts: HashMap::new(),
            members: BTreeMap::new(),
            remembered: HashMap::new(),
            order: BTreeSet::new(),
        }
    }

    pub(crate) const fn set_ttl(&mut self, ttl: Duration) {
        self.ttl = ttl;
    }

    /// Number of remembered hosts of other instances.
    pub(super) fn remembered(&self) -> usize {
        self.remembered.len()
    }

    /// All running instances, including this one.
    pub(super) fn members(&self, now: Instant) -> Vec<String> {
        let mut members: Vec<_> = self.live_members(now).map(str::to_owned).collect();
        if !members.contains(&self.identity) {
            members.push(self.identity.clone());
        }
        members.sort_unstable();
        members
    }

    /// Whether no other instance takes hosts.
    pub(super) fn is_alone(&self, now: Instant) -> bool {
        self.live_members(now).all(|name| name == self.identity)
    }

    /// The instances whose key has not expired.
    fn live_members(&self, now: Instant) -> impl Iterator<Item = &str> {
        let alive = move |heard: &Instant| now < *heard + self.ttl;
        self.members.iter().filter(move |(_, heard)| alive(heard)).map(|(name, _)| name.as_str())
    }

    /// Handles a host discovered in provisioning mode.
    pub(super) fn assign(&mut self, host: &Identity, now: Instant) -> ClaimAssignment {
        match self.foreign_claim(host, now) {
            Some((ClaimState::Done, heard)) if now < heard + RESTART_GRACE => ClaimAssignment::Done,
            None if self.is_assigned_here(host, now) => {
                self.forget_remembered(host);
                ClaimAssignment::Ours
            }
            Some(_) | None => self.remember(host, now),
        }
    }

    /// Remembers a host of another instance.
    pub(crate) fn remember(&mut self, host: &Identity, now: Instant) -> ClaimAssignment {
        if let Some(entry) = self.remembered.get_mut(host) {
            entry.last_seen = now;
            return ClaimAssignment::Theirs;
        }
        if self.remembered.len() >= self.max_remembered {
            return ClaimAssignment::Full;
        }

        self.remembered.insert(host.clone(), Remembered { first_seen: now, last_seen: now });
        self.order.insert((rendezvous_hash(&self.identity, host.as_str()), host.clone()));
        ClaimAssignment::Theirs
    }

    pub(crate) fn forget_remembered(&mut self, host: &Identity) {
        if self.remembered.remove(host).is_some() {
            self.order.remove(&(rendezvous_hash(&self.identity, host.as_str()), host.clone()));
        }
    }

    /// Forgets the selected hosts of other instances.
    pub(crate) fn forget_all_remembered(&mut self, select: &dyn Fn(&Identity) -> bool) {
        self.remembered.retain(|host, _| !select(host));
        self.order.retain(|(_, host)| !select(host));
    }

    /// Handles a new value of a host's key. Returns true if another instance has finished the host, so that
    /// this one should drop it.
    pub(super) fn update(&mut self, host: &Identity, record: &ClaimRecord, seq: u64, now: Instant) -> bool {
        let is_outdated =
            self.hosts.get(host).is_some_and(|known| known.seq >= seq && now < known.heard + self.ttl);
        if is_outdated {
            return false;
        }

        self.hosts.insert(host.clone(), KnownHost { record: record.clone(), seq, heard: now });

        let done = self.foreign_claim(host, now).is_some_and(|(state, _)| state == ClaimState::Done);
        if done {
            self.forget_remembered(host);
        }
        done
    }

    /// Handles a new value of another instance's key. `Unknown` is a state that a newer version has written;
    /// its instance counts as running.
    pub(crate) fn update_member(&mut self, name: &str, record: &ClaimRecord, now: Instant) {
        if matches!(record.state, ClaimState::Member | ClaimState::Unknown) {
            self.members.insert(name.to_owned(), now);
        } else {
            self.members.remove(name);
        }
    }

    /// Whether this instance may try to claim the host.
    ///
    /// `resumed` means that it continues an attempt from before its restart. The instance may then take its own claim
    /// back even if the host may be configured already.
    pub(crate) fn claimable(&self, host: &Identity, resumed: bool, now: Instant) -> Claimable {
        let known = self.hosts.get(host);
        let was_committed_here = known.is_some_and(|KnownHost { record, .. }| {
            record.by == self.identity && record.state == ClaimState::Committed
        });
        let resumes_own_claim = resumed && was_committed_here;
        if self.foreign_claim(host, now).is_some() && !resumes_own_claim {
            return Claimable::Taken;
        }

        let known = known.filter(|known| now < known.heard + self.ttl);
        Claimable::After(known.map_or(0, |known| known.seq))
    }

    /// Removes and returns up to `capacity` remembered hosts that nobody has claimed, for this instance to provision.
    ///
    /// A host may have become assigned to this instance, for example because a member has left. At most `max_foreign`
    /// hosts may still be assigned to others, so that an instance that is slow for a moment doesn't lose all its work.
    pub(crate) fn take_over(&mut self, capacity: usize, max_foreign: usize, now: Instant) -> Vec<Identity> {
        self.drop_expired(now);

        let mut taken = Vec::new();
        let mut foreign = 0;
        for (_, host) in &self.order {
            if taken.len() >= capacity {
                break;
            }
            if self.foreign_claim(host, now).is_some() {
                continue;
            }

            if self.is_assigned_here(host, now) {
                taken.push(host.clone());
            } else if foreign < max_foreign && self.is_head_start_over(host, now) {
                foreign += 1;
                taken.push(host.clone());
            }
        }

        for host in &taken {
            self.forget_remembered(host);
        }
        taken
    }

    /// Forgets the hosts that are no longer discovered, and the values that have expired in the bucket.
    fn drop_expired(&mut self, now: Instant) {
        for (host, _) in
            self.remembered.extract_if(|_, entry| now >= entry.last_seen + 2 * self.discovery_interval)
        {
            self.order.remove(&(rendezvous_hash(&self.identity, host.as_str()), host));
        }

        self.hosts.retain(|_, known| now < known.heard + self.ttl);
    }

    fn is_head_start_over(&self, host: &Identity, now: Instant) -> bool {
        self.remembered.get(host).is_some_and(|entry| now >= entry.first_seen + HEAD_START)
    }

    /// The state of another instance's unexpired claim on the host, and when its value arrived.
    ///
    /// A state that this instance set before a restart counts as foreign only if the host was finished or may have
    /// been configured: then the host gets the TTL of the claim to come up.
    fn foreign_claim(&self, host: &Identity, now: Instant) -> Option<(ClaimState, Instant)> {
        let KnownHost { record, heard, .. } = self.hosts.get(host)?;
        let is_foreign = match record.state {
            ClaimState::Free | ClaimState::Member => false,
            // `Unknown` is a state of a newer version, whose instance may be working on the host.
            ClaimState::Done | ClaimState::Committed | ClaimState::Unknown => {
                record.by != self.identity || record.process_id != self.process_id
            }
            // `Resting`: an attempt has failed, and the same instance will retry.
            ClaimState::Working | ClaimState::Resting => record.by != self.identity,
        };

        if is_foreign && now < *heard + self.ttl { Some((record.state, *heard)) } else { None }
    }

    /// Whether the host is assigned to this instance.
    fn is_assigned_here(&self, host: &Identity, now: Instant) -> bool {
        // If two weights are equal, the names decide.
        let own_rank = (rendezvous_hash(&self.identity, host.as_str()), self.identity.as_str());

        let mut others = self.live_members(now).filter(|name| *name != self.identity);
        others.all(|name| (rendezvous_hash(name, host.as_str()), name) < own_rank)
    }
}

/// The rendezvous hash of an instance and a host: the instance with the highest value gets the host. All
/// instances must compute the same value. FNV-1a with a final mix, so that similar names give very different
/// values.
fn rendezvous_hash(member: &str, host: &str) -> u64 {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0100_0000_01b3;

    let mut hash = FNV_OFFSET_BASIS;
    for byte in member.bytes().chain([0]).chain(host.bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
    }

    // The final mix is that of SplitMix64.
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}
