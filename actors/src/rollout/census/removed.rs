//! Keeps machines that an operator has removed or replaced out of the records.
//!
//! Choria can't disconnect such an *ousted* machine, so it still answers a census under the name that it has
//! lost. If that name has a new owner, the age of a reply's token tells the two apart.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::internal::spawn;
use tokio::time::sleep;

use super::{CensusTaker, MAX_PINGS};
use crate::discovery::SeenHost;
use crate::rollout::DuplicatePolicy;
use crate::rollout::servers::{Census, PingResult};
use crate::rollout::state::networks::ScanCoverage;

const CHECK_EVERY: Duration = Duration::from_secs(2);

impl CensusTaker {
    /// Drops the records of removed names. They come from a crash during `remove`, from another instance, or
    /// from a provisioning cycle that had to finish. Such a cycle keeps its record until it has ended.
    pub(super) async fn follow_removals(&self) {
        let Some(admissions) = self.records.admissions() else { return };

        loop {
            for name in admissions.removed_names() {
                let is_recorded =
                    self.records.read().records.get(&name).is_some_and(|record| !record.is_in_cycle());
                if !is_recorded {
                    continue;
                }

                // Another instance may just have admitted the next machine.
                let is_refreshed = admissions.refresh(&name).await.is_ok();
                if is_refreshed && admissions.is_removed(&name) {
                    self.records.erase(&name);
                }
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Takes the answers of machines that have lost their names out of a census, and notes these names.
    pub(super) async fn without_ousted(&self, mut found: Census, coverage: &ScanCoverage) -> Census {
        let mut ousted = BTreeSet::new();
        let mut doubtful = Vec::new();
        for (name, credential) in std::mem::take(&mut found.running) {
            if self.is_ousted(&name) {
                ousted.insert(name);
                continue;
            }
            // An addressee tells a name's owner from earlier machines. A name only has one if it has passed
            // from one machine to another.
            let Some(addressee) = self.records.addressee(&name) else {
                found.running.push((name, credential));
                continue;
            };

            // A second answer is put down to the earlier machine, so the name isn't reported as a duplicate.
            if found.twice.contains(&name) {
                ousted.insert(name.clone());
            }

            let is_from_owner = match addressee.issued_since {
                Some(since) => credential.is_some_and(|credential| credential.issued.0 >= since),
                None => true,
            };
            if is_from_owner {
                found.running.push((name, credential));
            } else {
                doubtful.push(name);
            }
        }

        // A census only has the first answer for each name, so the new owner may be running too. These pings
        // ignore the answers of earlier machines.
        let ping = async |name: Identity| (self.records.ping(&name).await, name);
        let mut pings = futures::stream::iter(doubtful).map(ping).buffer_unordered(MAX_PINGS);
        while let Some((result, name)) = pings.next().await {
            match result {
                PingResult::Answered { .. } => found.running.push((name, None)),
                PingResult::Silent => {
                    ousted.insert(name);
                }
                PingResult::Unknown => {}
            }
        }

        found.twice.retain(|name| !ousted.contains(name));
        let state = &mut *self.records.change();
        ousted.extend(state.uncovered(&state.census.ousted, coverage));
        state.census.ousted = ousted;
        found
    }

    /// Whether only an ousted machine can answer, because the name is vacant: its next owner has not come
    /// yet. A server that was replaced but not removed keeps its record until then.
    fn is_ousted(&self, name: &Identity) -> bool {
        if !self.records.is_vacant(name) {
            return false;
        }

        let records = &self.records.read().records;
        self.records.is_removed(name) || records.get(records.recorded_name(name)).is_none()
    }

    /// Shuts down a removed machine that waits in provisioning mode under a name that is now bound to a
    /// running server's host key, unless the site allows duplicates. Otherwise, operators would see that
    /// server as waiting for their approval.
    pub fn dismiss_removed(self: &Arc<Self>, host: &Identity) {
        if self.settings.duplicates == DuplicatePolicy::Allow || !self.records.is_bound(host) {
            return;
        }

        let census = Arc::clone(self);
        let host = host.clone();
        spawn(async move {
            if census.reject(&host).await.is_err() {
                return;
            }

            let is_gone = census.wait_until_duplicate_is_gone(&host).await;
            if is_gone {
                // This takes the name off the list of servers that wait to be provisioned.
                census.records.tell_fleet(SeenHost::Elsewhere(host));
            }
        });
    }
}
