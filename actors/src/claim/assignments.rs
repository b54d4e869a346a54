//! Decides which instance takes which host, based on the keys it has seen. Does no I/O: time is an argument.
//!
//! Rendezvous hashing assigns each host to one of the running instances, which takes it at once. The others remember the host and
//! take it if the first instance hasn't started after a while and they have free capacity. This only distributes the work evenly
//! and avoids conflicts. That no host is provisioned twice is ensured by the compare-and-set on its key.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use quartermaster_proto::choria::identity::Identity;
use tokio::time::Instant;

use super::lease::{ClaimRecord, RecordState};

/// How long another instance has to start with its own hosts before an instance with free capacity takes them.
const HEAD_START: Duration = Duration::from_secs(3);
/// How long a host that was told to restart may still answer discovery.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// The last known value of a host's key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct KnownHost {
    record: ClaimRecord,
    seq: u64,
    heard: Instant,
}

/// A remembered host that is assigned to another instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Remembered {
    since: Instant,
    seen: Instant,
}

/// What to do with a discovered host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimAssignment {
    /// Assigned to this instance: put it into the queue.
    Ours,
    /// Assigned to another instance; remembered.
    Theirs,
    /// Another instance has just finished it.
    Done,
    /// Assigned to another instance, but there is no room to remember it. The next discovery finds it again.
    Full,
}

/// Whether a host may be claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claimable {
    /// Yes: the write must follow the one with this revision; 0 if the key should not exist.
    After(u64),
    /// No, another instance has it.
    Taken,
}

/// The view of one instance.
#[derive(Debug)]
pub struct Assignments {
    own: String,
    life: String,
    ttl: Duration,
    most: usize,
    interval: Duration,
    hosts: HashMap<Identity, KnownHost>,
    members: BTreeMap<String, Instant>,
    kept: HashMap<Identity, Remembered>,
    /// The hosts in `kept` in a pseudorandom order that differs for each instance, so that two instances rarely try to take the
    /// same host.
    order: BTreeSet<(u64, Identity)>,
}

impl Assignments {
    /// Creates the assignments of the instance `own`. `life` identifies its process. Remembers at most `most` hosts of other instances,
    /// each for two `interval`s after it was last discovered.
    pub fn new(own: &str, life: &str, most: usize, interval: Duration) -> Self {
        Self {
            own: own.to_owned(),
            life: life.to_owned(),
            ttl: Duration::from_mins(1),
            most,
            interval,
            hosts: HashMap::new(),
            members: BTreeMap::new(),
            kept: HashMap::new(),
            order: BTreeSet::new(),
        }
    }

    /// Sets the TTL of the bucket.
    pub(crate) const fn set_ttl(&mut self, ttl: Duration) {
        self.ttl = ttl;
    }

    /// Number of remembered hosts of other instances.
    pub fn kept(&self) -> usize {
        self.kept.len()
    }

    /// All running instances, including this one.
    pub fn members(&self, now: Instant) -> Vec<String> {
        let mut members: Vec<_> = self.present(now).map(str::to_owned).collect();
        if !members.contains(&self.own) {
            members.push(self.own.clone());
        }
        members.sort_unstable();
        members
    }

    fn present(&self, now: Instant) -> impl Iterator<Item = &str> {
        let alive = move |heard: &Instant| now < *heard + self.ttl;
        self.members.iter().filter(move |(_, heard)| alive(heard)).map(|(name, _)| name.as_str())
    }

    /// Handles a host discovered in provisioning mode.
    pub fn assign(&mut self, host: &Identity, now: Instant) -> ClaimAssignment {
        match self.other(host, now) {
            Some((RecordState::Done, heard)) if now < heard + RESTART_GRACE => return ClaimAssignment::Done,
            None if self.is_first(host, now) => {
                self.drop_kept(host);
                return ClaimAssignment::Ours;
            }
            Some(_) | None => {}
        }
        self.keep(host, now)
    }

    /// Remembers a host of another instance.
    pub fn keep(&mut self, host: &Identity, now: Instant) -> ClaimAssignment {
        if let Some(kept) = self.kept.get_mut(host) {
            kept.seen = now;
            return ClaimAssignment::Theirs;
        }
        if self.kept.len() >= self.most {
            return ClaimAssignment::Full;
        }
        self.kept.insert(host.clone(), Remembered { since: now, seen: now });
        self.order.insert((weight(&self.own, host.as_str()), host.clone()));
        ClaimAssignment::Theirs
    }

    /// Forgets a host of another instance.
    pub(crate) fn drop_kept(&mut self, host: &Identity) {
        if self.kept.remove(host).is_some() {
            self.order.remove(&(weight(&self.own, host.as_str()), host.clone()));
        }
    }

    /// Forgets the selected hosts of other instances.
    pub(crate) fn drop_all_kept(&mut self, select: &dyn Fn(&Identity) -> bool) {
        self.kept.retain(|host, _| !select(host));
        self.order.retain(|(_, host)| !select(host));
    }

    /// Handles a new value of a host's key. Returns true if another instance has finished the host, so that this one should drop
    /// it.
    pub fn update(&mut self, host: &Identity, record: &ClaimRecord, seq: u64, now: Instant) -> bool {
        if self.hosts.get(host).is_some_and(|known| known.seq >= seq && now < known.heard + self.ttl) {
            return false;
        }
        self.hosts.insert(host.clone(), KnownHost { record: record.clone(), seq, heard: now });
        let done = self.other(host, now).is_some_and(|(state, _)| state == RecordState::Done);
        if done {
            self.drop_kept(host);
        }
        done
    }

    /// Handles a new value of another instance's key.
    pub fn update_member(&mut self, name: &str, record: &ClaimRecord, now: Instant) {
        if matches!(record.state, RecordState::Member | RecordState::Unknown) {
            self.members.insert(name.to_owned(), now);
        } else {
            self.members.remove(name);
        }
    }

    /// Whether this instance may try to claim the host. `resumed` means that its journal contains an unfinished cycle from before
    /// a restart.
    pub(crate) fn claimable(&self, host: &Identity, resumed: bool, now: Instant) -> Claimable {
        let known = self.hosts.get(host);
        let left = |KnownHost { record, .. }: &KnownHost| {
            record.by == self.own && record.state == RecordState::Committed
        };
        if self.other(host, now).is_some() && !(resumed && known.is_some_and(left)) {
            return Claimable::Taken;
        }
        let known = known.filter(|known| now < known.heard + self.ttl);
        Claimable::After(known.map_or(0, |known| known.seq))
    }

    /// Takes up to `room` remembered hosts. At most `help` of them may still be assigned to other instances, so that an instance
    /// that is slow for a moment doesn't lose all its work.
    pub(crate) fn take_over(&mut self, room: usize, mut help: usize, now: Instant) -> Vec<Identity> {
        for (host, _) in self.kept.extract_if(|_, kept| now >= kept.seen + 2 * self.interval) {
            self.order.remove(&(weight(&self.own, host.as_str()), host));
        }
        self.hosts.retain(|_, known| now < known.heard + self.ttl);

        let mut due = |host: &Identity| {
            if self.other(host, now).is_some() {
                return false;
            }
            if self.is_first(host, now) {
                return true;
            }
            let helps = help > 0 && self.kept.get(host).is_some_and(|kept| now >= kept.since + HEAD_START);
            help -= usize::from(helps);
            helps
        };
        let hosts = self.order.iter().map(|(_, host)| host);
        let taken: Vec<_> = hosts.filter(|host| due(host)).take(room).cloned().collect();
        for host in &taken {
            self.drop_kept(host);
        }
        taken
    }

    /// The state that another instance set for the host, and when. If this instance set it before a restart, it counts as
    /// another's only if the host was finished or may have been configured: then the host gets the TTL of the claim to come up.
    fn other(&self, host: &Identity, now: Instant) -> Option<(RecordState, Instant)> {
        let KnownHost { record, heard, .. } = self.hosts.get(host)?;
        let theirs = match record.state {
            RecordState::Free | RecordState::Member => false,
            RecordState::Done | RecordState::Committed | RecordState::Unknown => {
                (&record.by, &record.life) != (&self.own, &self.life)
            }
            RecordState::Working | RecordState::Resting => record.by != self.own,
        };
        (theirs && now < *heard + self.ttl).then_some((record.state, *heard))
    }

    /// Whether the host is assigned to this instance.
    fn is_first(&self, host: &Identity, now: Instant) -> bool {
        let own = weight(&self.own, host.as_str());
        let rivals = self.present(now).filter(|name| *name != self.own);
        rivals.map(|name| (weight(name, host.as_str()), name)).all(|rival| rival < (own, self.own.as_str()))
    }
}

/// The rendezvous hash of an instance and a host: the instance with the highest value gets the host. All instances must compute
/// the same value. FNV-1a with a final mix, so that similar names give very different values.
fn weight(member: &str, host: &str) -> u64 {
    let bytes = member.bytes().chain([0]).chain(host.bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}
