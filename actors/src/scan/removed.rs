//! Keeps machines that an operator has removed or replaced out of the records. The fleet scan filters its replies
//! here, one loop deletes records that were left behind, and another pings machines that have just been removed.
//!
//! Choria can't disconnect such a former owner, so it still answers fleet scans under the name that it has lost. Its
//! replies must never count as those of the name's next owner. If there is one, the issue time of the token that signs
//! a reply tells the two machines apart.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_common::threads::spawn;
use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::{FleetScanner, MAX_PINGS};
use crate::discovery::SeenHost;
use crate::servers::DuplicatePolicy;
use crate::servers::networks::ScanCoverage;
use crate::servers::running::{PingResult, ScanReplies};

const CHECK_EVERY: Duration = Duration::from_secs(2);

impl FleetScanner {
    /// Keeps deleting the records of removed names. Returns at once without admission.
    ///
    /// Such records are left by a crash during `remove`, by another instance, or by a provisioning attempt that had
    /// to finish. A running attempt keeps its record until it ends.
    pub(super) async fn erase_removed_records(&self) {
        let Some(admissions) = self.store.admissions() else { return };

        loop {
            for name in admissions.removed_names() {
                let is_recorded =
                    self.store.lock().records.get(&name).is_some_and(|record| !record.is_in_attempt());
                if !is_recorded {
                    continue;
                }

                // Read the name's entry again, because another instance may just have admitted the next machine.
                let is_refreshed = admissions.refresh(&name).await.is_ok();
                if is_refreshed && admissions.is_removed(&name) {
                    self.store.erase(&name);
                }
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Pings each machine once after its removal, so that `status` reports one that is still running without waiting
    /// for the next fleet scan. Returns at once without admission.
    ///
    /// The loop watches the admission entries, so it also notices a removal through another instance.
    pub(super) async fn ping_removed_machines(&self) {
        let Some(admissions) = self.store.admissions() else { return };

        // The first fleet scan covers the removals from before this start.
        let mut pinged: HashSet<_> = admissions.removed_names().into_iter().collect();
        loop {
            sleep(CHECK_EVERY).await;
            let removed: HashSet<_> = admissions.removed_names().into_iter().collect();

            let ping = async |name: Identity| self.store.any_machine_answers(&name).await.then_some(name);
            let new_names: Vec<_> = removed.difference(&pinged).cloned().collect();
            let mut pings = futures::stream::iter(new_names).map(ping).buffer_unordered(MAX_PINGS);
            while let Some(running) = pings.next().await {
                self.store.lock_mut().fleet_scan.running_former_owners.extend(running);
            }
            pinged = removed;
        }
    }

    /// Removes the replies of former owners from a scan, and notes their names.
    pub(super) async fn without_former_owners(
        &self,
        mut found: ScanReplies,
        coverage: &ScanCoverage,
    ) -> ScanReplies {
        let mut running_former_owners = BTreeSet::new();
        let mut doubtful = Vec::new();
        for (name, credential) in std::mem::take(&mut found.running) {
            if self.has_only_former_owner(&name) {
                running_former_owners.insert(name);
                continue;
            }
            let Some(addressee) = self.store.addressee(&name) else {
                found.running.push((name, credential));
                continue;
            };

            // The second reply is attributed to the former owner, so the name isn't reported as a duplicate.
            if found.duplicate_names.contains(&name) {
                running_former_owners.insert(name.clone());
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

        // A scan only keeps the first reply for each name, so the new owner may be running too. These pings ignore
        // replies from former owners.
        let ping = async |name: Identity| (self.store.ping(&name).await, name);
        let mut pings = futures::stream::iter(doubtful).map(ping).buffer_unordered(MAX_PINGS);
        while let Some((result, name)) = pings.next().await {
            match result {
                // The owner is running, but the token in the scan's reply is not the owner's.
                PingResult::Answered { .. } => found.running.push((name, None)),
                PingResult::Silent => {
                    running_former_owners.insert(name);
                }
                PingResult::Unknown => {}
            }
        }

        found.duplicate_names.retain(|name| !running_former_owners.contains(name));
        let state = &mut *self.store.lock_mut();
        // Keep the names in broker networks that this scan has not covered.
        running_former_owners
            .extend(state.names_outside_coverage(&state.fleet_scan.running_former_owners, coverage));
        state.fleet_scan.running_former_owners = running_former_owners;
        found
    }

    /// Whether all replies under this name are dropped, because the name is vacant: a machine has lost it, and its next
    /// owner has not been admitted yet.
    ///
    /// There is one exception. If an operator has given the name to another machine without removing the old one, the
    /// old server keeps its record until its successor is admitted, and its replies still count for that record.
    fn has_only_former_owner(&self, name: &Identity) -> bool {
        if !self.store.is_vacant(name) {
            return false;
        }

        let records = &self.store.lock().records;
        self.store.is_removed(name) || records.get(records.recorded_name(name)).is_none()
    }

    /// Shuts down a removed machine that is in provisioning mode under the name of its running replacement, unless
    /// duplicates are allowed.
    ///
    /// Otherwise, operators would see the replacement as waiting for their approval.
    pub(crate) fn shut_down_removed_machine(self: &Arc<Self>, host: &Identity) {
        // The removal has dropped the old binding, so any binding is that of a replacement.
        if self.settings.duplicates == DuplicatePolicy::Allow || !self.store.is_bound(host) {
            return;
        }

        let fleet_scan = Arc::clone(self);
        let host = host.clone();
        spawn(async move {
            // `reject` only shuts down the machine in provisioning mode, and only while the running one answers.
            if fleet_scan.reject(&host).await.is_err() {
                return;
            }

            let is_gone = fleet_scan.wait_until_duplicate_is_gone(&host).await;
            if is_gone {
                fleet_scan.store.tell_scheduler(SeenHost::Elsewhere(host));
            }
        });
    }
}
