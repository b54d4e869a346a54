//! Limits how many new machines the rules or the helper may shut down, so that a mistake such as a truncated inventory
//! doesn't stop them all. Somebody has to log in to start Choria on each again.
//!
//! A provisioning attempt asks here before it sends `shutdown`, and defers its machine if the shutdown is *withheld*. A
//! deferred machine gets no credentials either. `resume` allows the shutdowns that are withheld at that moment.
//!
//! Each instance counts its own shutdowns. After a restart, the count comes from the journal's history of attempts.

use std::collections::BTreeMap;

use quartermaster_proto::choria::Identity;

use crate::model::shutdowns::RECENT_MS;
use crate::servers::Rollout;
use crate::servers::store::ServerStore;
use crate::servers::wiring::RolloutSettings;

/// Maximum number of withheld shutdowns that are remembered. That is as many machines as can wait for provisioning.
const MAX_WITHHELD: usize = 50_000;

/// Each map has names with a time in Unix milliseconds, and an entry lasts for a day.
#[derive(Debug, Default)]
pub(crate) struct ShutdownLimit {
    /// The shutdowns that count toward the limit.
    granted: BTreeMap<Identity, i64>,
    /// The machines that are deferred instead, with their latest attempt.
    withheld: BTreeMap<Identity, i64>,
    /// The shutdowns that an operator has allowed, and that have not been granted yet.
    allowed: BTreeMap<Identity, i64>,
}

impl ShutdownLimit {
    /// Counts the shutdowns in the journal. Those of names with a record were of retired servers or of duplicates.
    pub(crate) fn restored(settings: &RolloutSettings, records: &ServerStore) -> Self {
        let recent = settings.journal.shutdowns_since(records.now_ms().0.saturating_sub(RECENT_MS));
        let of_new_machines =
            recent.into_iter().filter(|shutdown| records.lock().records.get(&shutdown.name).is_none());
        Self {
            granted: of_new_machines.map(|shutdown| (shutdown.name, shutdown.at_ms)).collect(),
            ..Self::default()
        }
    }

    /// Whether this machine may be shut down. A name counts once, however often its machine is started again.
    fn grant(&mut self, host: &Identity, limit: usize, now_ms: i64) -> bool {
        let is_recent = |at_ms: i64| now_ms.saturating_sub(at_ms) < RECENT_MS;
        let is_allowed = self.allowed.remove(host).is_some_and(is_recent);
        if !is_allowed {
            self.granted.retain(|_, at_ms| is_recent(*at_ms));
        }

        let is_granted = is_allowed || self.granted.len() < limit || self.granted.contains_key(host);
        if is_granted {
            self.withheld.remove(host);
            self.granted.insert(host.clone(), now_ms);
        } else {
            self.withheld.insert(host.clone(), now_ms);
            if self.withheld.len() > MAX_WITHHELD {
                self.withheld.pop_first();
            }
        }
        is_granted
    }

    /// Returns whether any shutdown was withheld.
    fn allow_withheld(&mut self, now_ms: i64) -> bool {
        let withheld = std::mem::take(&mut self.withheld);
        let has_any = !withheld.is_empty();

        self.allowed.extend(withheld.into_keys().map(|host| (host, now_ms)));
        self.allowed.retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < RECENT_MS);
        has_any
    }
}

impl Rollout {
    /// Counts the shutdown of a new machine. The error says why the machine has to be deferred instead.
    ///
    /// Without the fleet connection there is no limit, like there is no canary rollout.
    pub(crate) fn grant_shutdown(&self, host: &Identity) -> Result<(), String> {
        let limit = self.settings.canary.initial_limit;
        if !self.records.sees_servers()
            || self.shutdown_limit.lock().grant(host, limit, self.records.now_ms().0)
        {
            return Ok(());
        }
        Err(format!("not shut down, because the limit of {limit} in 24 hours (`staging.canary`) is reached"))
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

    pub(crate) fn allow_withheld_shutdowns(&self) -> bool {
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
    fn resume_allows_only_the_withheld_shutdowns() {
        let mut limit = ShutdownLimit::default();
        assert!(!limit.allow_withheld(0));
        assert_eq!(grants(&mut limit, "a b c d e", 0), [true, true, false, false, false]);

        assert!(limit.allow_withheld(0));
        assert_eq!(grants(&mut limit, "f c d e", 1), [false, true, true, true]);
    }
}
