//! Limits how many new machines the rules or the helper may shut down, so that a mistake such as a truncated inventory
//! doesn't stop them all. Somebody has to log in to start Choria on each again.
//!
//! A provisioning attempt asks here before it sends `shutdown`, and defers its machine if the shutdown is *withheld*. A
//! deferred machine gets no credentials either. `resume` allows the shutdowns that are withheld at that moment.
//!
//! An instance keeps its count in the journal, so that no restart or `forget` resets it. A cluster also counts the
//! shutdowns of all instances in one value of its bucket, which an instance updates before each shutdown. That value
//! also has what `resume` has allowed, because a machine's next attempt may run on another instance.
//!
//! All times are in Unix milliseconds, and each entry lasts for a day.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

use crate::cluster::mirror::BucketError;
use crate::cluster::stored::{decode, encode};
use crate::digest::short_digest;
use crate::journal::JournalHandle;
use crate::model::shutdowns::RECENT_MS;
use crate::servers::ServerTracker;

const SHUTDOWNS_KEY: &str = "shutdowns";
/// Maximum number of withheld shutdowns that are remembered. That is as many machines as can wait for provisioning.
const MAX_WITHHELD: usize = 50_000;
/// This many fit into a value of the bucket. Further machines are only allowed on the instance that withheld them.
const MAX_SHARED_ALLOWED: usize = 1000;

/// The shutdowns that count toward the limit.
#[derive(Debug, Default, Serialize, Deserialize)]
struct GrantedShutdowns {
    at: BTreeMap<Identity, i64>,
}

impl GrantedShutdowns {
    fn contain(&self, host: &Identity, now_ms: i64) -> bool {
        self.at.get(host).is_some_and(|at_ms| is_recent(*at_ms, now_ms))
    }

    /// A name counts once, however often its machine is started again.
    fn have_room(&self, host: &Identity, limit: usize, now_ms: i64) -> bool {
        let recent = self.at.values().filter(|at_ms| is_recent(**at_ms, now_ms));
        self.contain(host, now_ms) || recent.take(limit).count() < limit
    }

    /// The latest `limit` of these shutdowns. Earlier ones don't change whether there is room for another.
    fn latest(all: impl Iterator<Item = (Identity, i64)>, limit: usize) -> Self {
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|(_, at_ms)| Reverse(*at_ms));

        let mut at = BTreeMap::new();
        for (host, at_ms) in all {
            if at.len() < limit {
                at.entry(host).or_insert(at_ms);
            }
        }
        Self { at }
    }
}

/// The value in a cluster's bucket.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct SharedShutdowns {
    granted: GrantedShutdowns,
    /// By the digest of the name, so that the size of the value doesn't depend on the names.
    allowed: BTreeMap<u64, i64>,
}

impl SharedShutdowns {
    /// Adds a shutdown, unless there is no room for it. `own` restores what the bucket may have lost.
    fn grant(&mut self, host: &Identity, own: &ShutdownLimit, limit: usize, now_ms: i64) -> bool {
        let allowed_at = self.allowed.remove(&short_digest(host.as_str().as_bytes()));
        let is_allowed =
            allowed_at.is_some_and(|at_ms| is_recent(at_ms, now_ms)) || own.is_allowed(host, now_ms);

        let stored = std::mem::take(&mut self.granted.at);
        let all = GrantedShutdowns::latest(stored.into_iter().chain(own.granted.at.clone()), limit);
        let is_granted = is_allowed || all.have_room(host, limit, now_ms);

        let added = is_granted.then(|| (host.clone(), now_ms));
        self.granted = GrantedShutdowns::latest(all.at.into_iter().chain(added), limit);
        is_granted
    }

    fn allow(&mut self, hosts: &[Identity], now_ms: i64) {
        self.allowed.retain(|_, at_ms| is_recent(*at_ms, now_ms));

        let room = MAX_SHARED_ALLOWED.saturating_sub(self.allowed.len());
        let digests = hosts.iter().take(room).map(|host| short_digest(host.as_str().as_bytes()));
        self.allowed.extend(digests.map(|digest| (digest, now_ms)));
    }
}

const fn is_recent(at_ms: i64, now_ms: i64) -> bool {
    now_ms.saturating_sub(at_ms) < RECENT_MS
}

#[derive(Debug, Default)]
pub(crate) struct ShutdownLimit {
    granted: GrantedShutdowns,
    /// The machines that are deferred instead, with their latest attempt.
    withheld: BTreeMap<Identity, i64>,
    /// The shutdowns that an operator has allowed, and that have not been granted yet.
    allowed: BTreeMap<Identity, i64>,
}

impl ShutdownLimit {
    pub(crate) fn from_journal(journal: &JournalHandle) -> Self {
        let granted = journal.values(SHUTDOWNS_KEY).pop().map_or_default(|(_, granted)| granted);
        Self { granted, ..Self::default() }
    }

    /// Whether an operator has allowed this shutdown, or it counts already.
    fn is_allowed(&self, host: &Identity, now_ms: i64) -> bool {
        self.allowed.get(host).is_some_and(|at_ms| is_recent(*at_ms, now_ms))
            || self.granted.contain(host, now_ms)
    }

    fn has_room(&self, host: &Identity, limit: usize, now_ms: i64) -> bool {
        self.is_allowed(host, now_ms) || self.granted.have_room(host, limit, now_ms)
    }

    fn note(&mut self, host: &Identity, is_granted: bool, now_ms: i64) {
        if is_granted {
            self.allowed.remove(host);
            self.withheld.remove(host);
            self.granted.at.retain(|_, at_ms| is_recent(*at_ms, now_ms));
            self.granted.at.insert(host.clone(), now_ms);
        } else {
            self.withheld.insert(host.clone(), now_ms);
            if self.withheld.len() > MAX_WITHHELD {
                self.withheld.pop_first();
            }
        }
    }

    /// Returns the machines whose shutdown was withheld.
    fn allow_withheld(&mut self, now_ms: i64) -> Vec<Identity> {
        let mut withheld = std::mem::take(&mut self.withheld);
        withheld.retain(|_, at_ms| is_recent(*at_ms, now_ms));

        self.allowed.retain(|_, at_ms| is_recent(*at_ms, now_ms));
        self.allowed.extend(withheld.keys().map(|host| (host.clone(), now_ms)));
        withheld.into_keys().collect()
    }
}

/// Why a machine is deferred although the rules or the helper want to shut it down.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ShutdownRefusal {
    #[error("not shut down, because the limit of {0} in 24 hours (`staging.canary`) is reached")]
    LimitReached(usize),
    #[error("not shut down, because the cluster's shutdowns can't be counted ({0})")]
    NotCounted(BucketError),
    #[error("not shut down, because that needs a reprovision request with the server's exact name")]
    NotRequested,
}

impl ServerTracker {
    /// Counts the shutdown of a new machine.
    ///
    /// Without the fleet connection there is no limit, like there is no canary rollout.
    pub(crate) async fn grant_shutdown(&self, host: &Identity) -> Result<(), ShutdownRefusal> {
        if !self.store.has_fleet_connection() {
            return Ok(());
        }

        let (limit, now_ms) = (self.settings.canary.initial_limit, self.store.now_ms().0);
        let mut in_cluster = None;
        let stored = self
            .update_shared_shutdowns(|shared| {
                *in_cluster.insert(shared.grant(host, &self.shutdown_limit.lock(), limit, now_ms))
            })
            .await;

        let mut own = self.shutdown_limit.lock();
        let is_granted = match stored {
            Ok(()) => in_cluster.unwrap_or_else(|| own.has_room(host, limit, now_ms)),
            // An operator's decision doesn't depend on the bucket.
            Err(_) => own.is_allowed(host, now_ms),
        };
        own.note(host, is_granted, now_ms);
        if is_granted {
            // The attempt flushes the journal when it records its intent to send `shutdown`.
            let latest = GrantedShutdowns::latest(own.granted.at.clone().into_iter(), limit);
            self.settings.journal.put(SHUTDOWNS_KEY.to_owned(), &latest);
        }

        match stored {
            _ if is_granted => Ok(()),
            Ok(()) => Err(ShutdownRefusal::LimitReached(limit)),
            Err(error) => Err(ShutdownRefusal::NotCounted(error)),
        }
    }

    /// Writes the cluster's value if `change` returns true. A single instance has none, and doesn't call `change`.
    async fn update_shared_shutdowns(
        &self,
        mut change: impl FnMut(&mut SharedShutdowns) -> bool,
    ) -> Result<(), BucketError> {
        let Some(shared) = &self.settings.shared else { return Ok(()) };

        let changed = |stored: &[u8]| {
            let mut value: SharedShutdowns = decode(stored).unwrap_or_default();
            if change(&mut value) { encode(&value).ok() } else { None }
        };
        shared.update::<SharedShutdowns>(SHUTDOWNS_KEY, None, changed).await.map(|_| ())
    }

    /// Notes that the rules or the helper no longer want to shut this machine down.
    pub(crate) fn withdraw_shutdown(&self, host: &Identity) {
        let mut limit = self.shutdown_limit.lock();
        limit.withheld.remove(host);
        limit.allowed.remove(host);
    }

    /// The number of machines whose shutdown is withheld, and for which `is_waiting` is true.
    pub(crate) fn withheld_shutdowns(&self, is_waiting: impl Fn(&Identity) -> bool) -> usize {
        self.shutdown_limit.lock().withheld.keys().filter(|host| is_waiting(host)).count()
    }

    /// Returns how many shutdowns were withheld, and whether the other instances can know that they are allowed.
    pub(crate) async fn allow_withheld_shutdowns(&self) -> (usize, Result<(), BucketError>) {
        let now_ms = self.store.now_ms().0;
        let hosts = self.shutdown_limit.lock().allow_withheld(now_ms);
        if hosts.is_empty() {
            return (0, Ok(()));
        }

        let allow = |shared: &mut SharedShutdowns| {
            shared.allow(&hosts, now_ms);
            true
        };
        (hosts.len(), self.update_shared_shutdowns(allow).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    fn grants(limit: &mut ShutdownLimit, names: &str, hour: i64) -> Vec<bool> {
        let grant = |name| {
            let host = Identity::parse(name).unwrap();
            let is_granted = limit.has_room(&host, 2, hour * HOUR_MS);
            limit.note(&host, is_granted, hour * HOUR_MS);
            is_granted
        };
        names.split(' ').map(grant).collect()
    }

    #[test]
    fn each_name_counts_once_and_for_a_day() {
        let mut limit = ShutdownLimit::default();
        assert_eq!(grants(&mut limit, "a a", 0), [true, true]);
        assert_eq!(grants(&mut limit, "b c b", 23), [true, false, true]);
        assert_eq!(grants(&mut limit, "c d", 24), [true, false]);
    }

    #[test]
    fn stored_count_is_read() {
        let sample = include_bytes!("../../../tests/upgrades/stored/next/shutdowns.json");
        let grants = |name, limit| {
            let mut stored: SharedShutdowns = decode(sample).unwrap();
            stored.grant(&Identity::parse(name).unwrap(), &ShutdownLimit::default(), limit, 1_800_000_100_000)
        };
        assert_eq!(
            [grants("db1", 2), grants("db3", 2), grants("db3", 3), grants("db4", 2)],
            [true, false, true, true]
        );
    }

    #[test]
    fn resume_allows_only_the_withheld_shutdowns() {
        let mut limit = ShutdownLimit::default();
        assert_eq!(limit.allow_withheld(0), []);
        assert_eq!(grants(&mut limit, "a b c d e", 0), [true, true, false, false, false]);

        assert_eq!(limit.allow_withheld(0).len(), 3);
        assert_eq!(grants(&mut limit, "f c d e", 1), [false, true, true, true]);
    }
}
