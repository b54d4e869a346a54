//! Limits how many new machines the rules or the helper may shut down, so that a mistake such as a truncated inventory
//! doesn't stop them all. Somebody has to log in to start Choria on each again.
//!
//! A provisioning attempt asks here before it sends `shutdown`, and defers its machine if the shutdown is *withheld*. A
//! deferred machine gets no credentials either. `resume` allows the shutdowns that are withheld at that moment.
//!
//! After a restart, an instance's count comes from the journal's history of attempts. A cluster also counts the
//! shutdowns of all instances in one value of its bucket, which an instance updates before each shutdown.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

use super::Rollout;
use super::records::Records;
use super::wiring::RolloutSettings;
use crate::model::shutdowns::RECENT_MS;
use crate::stored::{decode, encode};

const SHUTDOWNS_KEY: &str = "shutdowns";
/// Maximum number of withheld shutdowns that are remembered. That is as many machines as can wait for provisioning.
const MAX_WITHHELD: usize = 50_000;

/// The shutdowns that count toward the limit.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct GrantedShutdowns {
    /// Unix milliseconds.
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

const fn is_recent(at_ms: i64, now_ms: i64) -> bool {
    now_ms.saturating_sub(at_ms) < RECENT_MS
}

/// The times are in Unix milliseconds, and an entry lasts for a day.
#[derive(Debug, Default)]
pub(super) struct ShutdownLimit {
    granted: GrantedShutdowns,
    /// The machines that are deferred instead, with their latest attempt.
    withheld: BTreeMap<Identity, i64>,
    /// The shutdowns that an operator has allowed, and that have not been granted yet.
    allowed: BTreeMap<Identity, i64>,
}

impl ShutdownLimit {
    /// Counts the shutdowns in the journal. Those of names with a record were of retired servers or of duplicates.
    pub(super) fn restored(settings: &RolloutSettings, records: &Records) -> Self {
        let recent = settings.journal.shutdowns_since(records.now_ms().0.saturating_sub(RECENT_MS));
        let of_new_machines =
            recent.into_iter().filter(|shutdown| records.read().records.get(&shutdown.name).is_none());
        let at = of_new_machines.map(|shutdown| (shutdown.name, shutdown.at_ms)).collect();
        Self { granted: GrantedShutdowns { at }, ..Self::default() }
    }

    /// Whether an operator has allowed this shutdown, or it counts already.
    fn is_allowed(&self, host: &Identity, now_ms: i64) -> bool {
        self.allowed.get(host).is_some_and(|at_ms| is_recent(*at_ms, now_ms))
            || self.granted.contain(host, now_ms)
    }

    /// Whether this machine may be shut down, as far as this instance knows.
    fn grant(&mut self, host: &Identity, limit: usize, now_ms: i64) -> bool {
        if !self.is_allowed(host, now_ms) && !self.granted.have_room(host, limit, now_ms) {
            self.withhold(host, now_ms);
            return false;
        }

        self.allowed.remove(host);
        self.withheld.remove(host);
        self.granted.at.retain(|_, at_ms| is_recent(*at_ms, now_ms));
        self.granted.at.insert(host.clone(), now_ms);
        true
    }

    fn withhold(&mut self, host: &Identity, now_ms: i64) {
        self.withheld.insert(host.clone(), now_ms);
        if self.withheld.len() > MAX_WITHHELD {
            self.withheld.pop_first();
        }
    }

    /// Returns whether any shutdown was withheld.
    fn allow_withheld(&mut self, now_ms: i64) -> bool {
        let withheld = std::mem::take(&mut self.withheld);
        let has_any = !withheld.is_empty();

        self.allowed.extend(withheld.into_keys().map(|host| (host, now_ms)));
        self.allowed.retain(|_, at_ms| is_recent(*at_ms, now_ms));
        has_any
    }
}

impl Rollout {
    /// Counts the shutdown of a new machine. The error says why the machine has to be deferred instead.
    ///
    /// Without the fleet connection there is no limit, like there is no canary rollout.
    pub(crate) async fn grant_shutdown(&self, host: &Identity) -> Result<(), String> {
        if !self.sees_servers() {
            return Ok(());
        }

        let (limit, now_ms) = (self.settings.staging.canary, self.records.now_ms().0);
        let in_cluster = self.count_shutdown_in_cluster(host, limit, now_ms).await;

        let mut own = self.shutdown_limit.lock();
        // An operator's decision doesn't depend on the bucket.
        let is_granted = if in_cluster == Ok(true) || own.is_allowed(host, now_ms) {
            own.grant(host, limit, now_ms)
        } else {
            own.withhold(host, now_ms);
            false
        };

        match in_cluster {
            _ if is_granted => Ok(()),
            Ok(_) => Err(format!(
                "not shut down, because the limit of {limit} in 24 hours (`staging.canary`) is reached"
            )),
            Err(error) => {
                Err(format!("not shut down, because the cluster's shutdowns can't be counted ({error})"))
            }
        }
    }

    /// Adds a shutdown to the count in the cluster's bucket, and returns false if it has no room.
    async fn count_shutdown_in_cluster(
        &self,
        host: &Identity,
        limit: usize,
        now_ms: i64,
    ) -> Result<bool, String> {
        let Some(shared) = &self.settings.shared else { return Ok(true) };

        let mut has_room = false;
        let add = |stored: &[u8]| {
            let own = self.shutdown_limit.lock();
            let stored: GrantedShutdowns = decode(stored).unwrap_or_default();
            // The bucket may have lost our earlier shutdowns.
            let all = GrantedShutdowns::latest(stored.at.into_iter().chain(own.granted.at.clone()), limit);

            has_room = own.is_allowed(host, now_ms) || all.have_room(host, limit, now_ms);
            let with_host = all.at.into_iter().chain([(host.clone(), now_ms)]);
            encode(&GrantedShutdowns::latest(with_host, limit)).ok().filter(|_| has_room)
        };
        shared.update::<GrantedShutdowns>(SHUTDOWNS_KEY, None, add).await?;
        Ok(has_room)
    }

    /// Notes that the rules or the helper no longer want to shut this machine down.
    pub(crate) fn withdraw_shutdown(&self, host: &Identity) {
        let mut limit = self.shutdown_limit.lock();
        limit.withheld.remove(host);
        limit.allowed.remove(host);
    }

    /// The number of machines whose shutdown is withheld. Forgets those for which `is_waiting` is false.
    pub(crate) fn withheld_shutdowns(&self, is_waiting: impl Fn(&Identity) -> bool) -> usize {
        let withheld = &mut self.shutdown_limit.lock().withheld;
        withheld.retain(|host, _| is_waiting(host));
        withheld.len()
    }

    pub(super) fn allow_withheld_shutdowns(&self) -> bool {
        let now = self.records.now_ms();
        self.shutdown_limit.lock().allow_withheld(now.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    fn grants(limit: &mut ShutdownLimit, names: &str, hour: i64) -> Vec<bool> {
        names.split(' ').map(|name| limit.grant(&Identity::parse(name).unwrap(), 2, hour * HOUR_MS)).collect()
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
        let stored: GrantedShutdowns = decode(sample).unwrap();
        let have_room =
            |name, limit| stored.have_room(&Identity::parse(name).unwrap(), limit, 1_800_000_100_000);
        assert_eq!([have_room("db1", 2), have_room("db3", 2), have_room("db3", 3)], [true, false, true]);
    }

    #[test]
    fn resume_allows_only_the_withheld_shutdowns() {
        let mut limit = ShutdownLimit::default();
        assert!(!limit.allow_withheld(0));
        assert_eq!(grants(&mut limit, "a b c d e", 0), [true, true, false, false, false]);

        assert!(limit.allow_withheld(0));
        assert_eq!(grants(&mut limit, "f c d e", 1), [false, true, true, true]);
    }
}
