//! Reports confirmed servers to admission, which protects their names (`admission/protection.rs`).
//!
//! Every instance follows all records, so a server is also protected if the instance that confirmed it has crashed,
//! or ran a release without this protection. Only the name under which a server runs is protected: a machine that
//! its configuration renames is checked against the new name, and many machines may start with the same one.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_proto::choria::Identity;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::ServerStore;
use crate::admission::{Admissions, BucketError, ConfirmedServer};
use crate::cluster::mirror::in_batches;
use crate::servers::record::{RecordPhase, ServerRecord};

/// How long a server is left to the instance that has changed it, and the delay after a failed write.
const WAIT: Duration = Duration::from_secs(2);
/// Number of servers after which the other loops of the tracker get their turn.
const BATCH: usize = 256;

/// The servers whose records may call for a change of their protection. There is at most one entry for each record.
#[derive(Default)]
pub(super) struct ProtectionQueue {
    hosts: Mutex<BTreeSet<Identity>>,
    changed: Notify,
}

impl ProtectionQueue {
    fn add(&self, hosts: impl IntoIterator<Item = Identity>) {
        self.hosts.lock().extend(hosts);
        self.changed.notify_one();
    }
}

/// Whether the record is that of a server that was confirmed with the configuration in its snapshot, or is in renewal.
fn is_confirmed(record: &ServerRecord) -> bool {
    let is_settled =
        matches!(record.phase(), RecordPhase::Serving | RecordPhase::Absent) && !record.is_retired();
    // A lost server without a provisioning fell silent when its credentials expired.
    let has_expired =
        record.phase() == RecordPhase::Lost && record.provisioning.is_none() && record.has_served();
    record.is_stored() && (is_settled || has_expired || record.is_in_renewal())
}

impl ServerStore {
    fn protecting_admissions(&self) -> Option<&Admissions> {
        self.admissions().filter(|admissions| admissions.settings.protects_names)
    }

    /// Queues a server whose record has changed, on this instance or on another.
    pub(super) fn queue_protection(&self, host: &Identity, old: Option<&ServerRecord>, new: &ServerRecord) {
        let is_same = old.is_some_and(|old| {
            old.phase() == new.phase() && old.snapshot == new.snapshot && old.credential == new.credential
        });
        if self.protecting_admissions().is_some() && is_confirmed(new) && !is_same {
            self.protection_queue.add([host.clone()]);
        }
    }

    /// Updates a reserved name when this instance configures its reprovisioned server, or finds it in service again.
    pub(super) fn update_name_reservation(&self, host: &Identity, old: &ServerRecord, new: &ServerRecord) {
        let Some(admissions) = self.protecting_admissions() else { return };

        let is_back = new.phase() == RecordPhase::Serving || new.was_sent_to_unmonitored_network();
        let has_ended = is_back && old.phase() != new.phase();
        let names = [Some(host), old.serves_as.as_ref(), new.serves_as.as_ref()];
        for name in names.into_iter().flatten() {
            if has_ended {
                admissions.end_request(name);
            } else if new.is_in_attempt() && !old.is_in_attempt() {
                admissions.note_reconfigured(name, new.credential.expires.map(|expires| expires.0));
            }
        }
    }

    /// Keeps protecting the names of confirmed servers. Returns at once if names are not protected.
    pub(super) async fn protect_names(&self) {
        if self.protecting_admissions().is_none() {
            return;
        }

        let recorded: Vec<_> = self.lock().records.all().keys().cloned().collect();
        self.protection_queue.add(recorded);
        loop {
            self.protection_queue.changed.notified().await;
            let hosts = std::mem::take(&mut *self.protection_queue.hosts.lock());
            let (provisioned_here, provisioned_elsewhere): (Vec<_>, Vec<_>) =
                hosts.into_iter().partition(|host| !self.is_shared() || self.was_last_provisioned_here(host));

            self.protect_all(provisioned_here).await;
            if !provisioned_elsewhere.is_empty() {
                sleep(WAIT).await;
                self.protect_all(provisioned_elsewhere).await;
            }
        }
    }

    async fn protect_all(&self, hosts: Vec<Identity>) {
        for (number, batch) in hosts.chunks(BATCH).enumerate() {
            // The failure is not reported here, because the records are in the same bucket and report it.
            if in_batches(batch, |host| self.protect_name(host)).await.is_err() {
                self.protection_queue.add(hosts.iter().skip(number * BATCH).cloned());
                return sleep(WAIT).await;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Brings the protection of the server with this name up to date. An attempt calls this too, so that no machine
    /// is ahead of the loop.
    pub(crate) async fn protect_name(&self, name: &Identity) -> Result<(), BucketError> {
        let Some(admissions) = self.protecting_admissions() else { return Ok(()) };
        let Some((running, server)) = self.confirmed_server(admissions, name) else { return Ok(()) };
        admissions.protect(&running, &server).await?;

        // Releases before 0.7.0 only note a reprovision request in the record, which may be forged. So that counts
        // only while such an instance is running.
        if server.is_in_renewal && self.is_shared() && admissions.is_reserved_without_request(&running) {
            admissions.refresh(&running).await?;
            let is_unnoted =
                || admissions.is_reserved_without_request(&running) && self.is_in_renewal_as(name);
            if is_unnoted() && self.settings.instance.has_unprotecting_peer().await && is_unnoted() {
                admissions.note_request_sent(&running).await?;
            }
        }
        Ok(())
    }

    /// The name under which a confirmed server runs, and what its record says. `None` if there is nothing to report.
    fn confirmed_server(
        &self,
        admissions: &Admissions,
        name: &Identity,
    ) -> Option<(Identity, ConfirmedServer)> {
        let (host, record) = {
            let records = &self.lock().records;
            let host = records.recorded_name(name);
            (host.clone(), records.get(host).filter(|record| is_confirmed(record))?.before_attempt().clone())
        };

        let running = record.serves_as.clone().unwrap_or_else(|| host.clone());
        let expires = record.credential.expires.map(|expires| expires.0);
        if expires.is_some_and(|expires| admissions.is_bound_with_expiry(&running, expires)) {
            return None;
        }

        let is_in_renewal = record.is_in_renewal();
        let snapshot = record.snapshot.as_ref().and_then(|sealed| self.snapshots().open(&host, sealed));
        // A forged `serves_as` must not bind another server's name to this host key.
        let snapshot = snapshot.filter(|snapshot| snapshot.sent.gives_name(&host, &running));
        let server = ConfirmedServer {
            configured: snapshot.as_ref().map_or(record.credential.issued.0, |snapshot| snapshot.taken),
            expires,
            machine: snapshot.as_ref().map(|snapshot| snapshot.input.machine.clone().unwrap_or_default()),
            is_configured_by_us: record.snapshot.is_some()
                || (record.provisioning.is_some() && !is_in_renewal),
            is_in_renewal,
        };
        Some((running, server))
    }

    /// Whether the server with this name, its original or its new one, was reprovisioned and has not been confirmed since.
    pub(crate) fn is_in_renewal_as(&self, name: &Identity) -> bool {
        let records = &self.lock().records;
        records
            .get(records.recorded_name(name))
            .is_some_and(|record| record.is_in_renewal() || record.is_retired())
    }

    /// Lets a server back in that has taken an authorization check for a reprovision request.
    pub(crate) async fn note_reprovisioned_by_check(&self, running: &Identity) {
        let Some(admissions) = self.protecting_admissions() else { return };
        match admissions.note_request_sent(running).await {
            Ok(()) => self.note_request_accepted(running).await,
            Err(error) => {
                tracing::warn!(component = "rollout", host = %running, "the server will be pending when it returns: {error}");
            }
        }
    }

    /// Notes that the server that runs under this name has accepted its reprovision request.
    pub(crate) async fn note_request_accepted(&self, running: &Identity) {
        let Some(admissions) = self.protecting_admissions() else { return };
        if let Err(error) = admissions.note_request_accepted(running).await {
            // The attempt then pings the name before it admits a machine.
            tracing::debug!(component = "rollout", host = %running, "could not store that the server has accepted its request: {error}");
        }
    }
}
