//! Keeps machines that were removed or replaced out of the records, although they may still be running.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::{CensusTaker, MAX_PINGS};
use crate::discovery::SeenHost;
use crate::rollout::DuplicatePolicy;
use crate::rollout::servers::{Census, PingResult, RunningServers};

const CHECK_EVERY: Duration = Duration::from_secs(2);

impl CensusTaker {
    /// Drops the records of removed names. They come from a crash during `remove`, from a cycle that had to
    /// finish, or through the bucket.
    pub(super) async fn follow_removals(&self) {
        let Some(admissions) = self.records.admissions() else { return };
        loop {
            for name in admissions.removed_names() {
                let is_recorded = self.records.lock().records.get(&name).is_some_and(|it| !it.is_in_cycle());
                // Another instance may just have admitted the next machine.
                if is_recorded && admissions.refresh(&name).await.is_ok() && admissions.is_removed(&name) {
                    self.records.erase(&name);
                }
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Takes the answers of machines that have lost their names out of a census, and notes these names.
    pub(super) async fn without_ousted(&self, servers: &dyn RunningServers, mut found: Census) -> Census {
        let mut ousted = BTreeSet::new();
        let mut doubtful = Vec::new();
        for (name, credential) in std::mem::take(&mut found.running) {
            if self.is_ousted(&name) {
                ousted.insert(name);
                continue;
            }
            let Some(addressee) = self.records.addressee(&name) else {
                found.running.push((name, credential));
                continue;
            };

            if found.twice.contains(&name) {
                ousted.insert(name.clone());
            }
            if credential.map(|it| it.issued) >= addressee.issued_since {
                found.running.push((name, credential));
            } else {
                doubtful.push(name);
            }
        }

        // A census only has the first answer for each name.
        let ping = async |name: Identity| (self.records.ping(servers, &name).await, name);
        let mut pings = futures::stream::iter(doubtful).map(ping).buffer_unordered(MAX_PINGS);
        while let Some((result, name)) = pings.next().await {
            match result {
                PingResult::Answered { .. } => found.running.push((name, None)),
                PingResult::Silent => drop(ousted.insert(name)),
                PingResult::Unknown => {}
            }
        }

        found.twice.retain(|name| !ousted.contains(name));
        self.records.lock().census.ousted = ousted;
        found
    }

    /// A server whose name was given to another key keeps its record until that machine comes.
    fn is_ousted(&self, name: &Identity) -> bool {
        if !self.records.is_vacant(name) {
            return false;
        }
        let records = &self.records.lock().records;
        self.records.is_removed(name) || records.get(records.recorded_name(name)).is_none()
    }

    /// Shuts down a removed machine that waits under the name of a running server, unless duplicates are allowed.
    /// Otherwise, operators would see that server as pending.
    pub fn dismiss_removed(self: &Arc<Self>, host: &Identity) {
        if self.settings.duplicates == DuplicatePolicy::Allow || !self.records.is_bound(host) {
            return;
        }

        let census = Arc::clone(self);
        let host = host.clone();
        tokio::spawn(async move {
            if census.reject(&host).await.is_ok() && census.wait_until_duplicate_is_gone(&host).await {
                census.records.tell_fleet(SeenHost::Elsewhere(host));
            }
        });
    }
}
