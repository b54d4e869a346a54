//! Keeps the vault and the mesh in sync: follows the assignments, announces changes of values, and detects whether the store was
//! restored from a backup.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::jetstream;
use futures::TryFutureExt as _;
use quartermaster_kit::time::WallClock;
use quartermaster_runtime::text::causes;

use super::operations::VaultService;
use crate::assigned::{Assigned, AssignmentWatcher};
use crate::bus::{Bus, DeliverPolicy, StreamFilter, read_all};
use crate::vault::{Announcement, LAST_CHANGE, SecretError};
use crate::wire::key::{CHANGED_STREAM, SECRET_CHANGED, secret_changed_subject};
use crate::wire::vault::SecretChanged;
use crate::wire::{key, stamp};

/// Number of changes read from the store at a time.
const UNSENT_AT_ONCE: usize = 64;
/// How long to wait for NATS to confirm an announcement.
const CONFIRM_LIMIT: Duration = Duration::from_secs(5);
/// Maximum size of an announcement, in bytes.
const MAX_ANNOUNCEMENT: usize = 64 * 1024;
/// Changes are numbered by their time in milliseconds since 1970. Only a new store has a lower number than this, a time in 2001.
const FIRST_TIME: u64 = 1_000_000_000_000;
/// Delay before a retry if NATS doesn't respond.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Applies changes of the assignments.
pub(super) async fn follow_assignments(service: &Arc<VaultService>, mut watcher: AssignmentWatcher) {
    let mut highest = 0;
    // After a restart, forget the assignments and load all of them again. Otherwise, those removed in the meantime would remain.
    service.assigned.send_replace(None);
    service.vault().forget_assignments();
    loop {
        for update in watcher.next().await {
            match update {
                Assigned::Put { assignment, revision, .. } => {
                    highest = revision;
                    service.vault().assignments.put(*assignment);
                    service.assigned.send_if_modified(|known| match known {
                        Some(known) => std::mem::replace(known, highest) != highest,
                        None => false,
                    });
                }
                Assigned::Gone(key) => {
                    if let Some([node, module]) = key::parts(&key) {
                        service.vault().assignments.remove(&node, &module);
                    }
                }
                Assigned::Refused { .. } => {}
                Assigned::Loaded | Assigned::Restored { .. } => {
                    // If the bucket was restored from a backup, its revisions continue from the backup's.
                    if let Assigned::Restored { revision } = update {
                        highest = revision;
                    }
                    let now = service.now();
                    match service.on_vault(move |vault| Ok(vault.know_assignments(now)?)).await {
                        Ok(()) => service.changed.notify_one(),
                        Err(error) => tracing::error!(
                            error = causes(&error),
                            "could not determine who uses a changed value"
                        ),
                    }
                    service.assigned.send_replace(Some(highest));
                }
            }
        }
    }
}

/// Compares the store with the last announced change. If the store's last change is older, it was restored from a backup.
async fn detect_restored_store(service: &VaultService, bus: &Bus) {
    let filter = secret_changed_subject(SECRET_CHANGED, LAST_CHANGE, LAST_CHANGE);
    let target = StreamFilter { stream: CHANGED_STREAM.to_owned(), filter, is_bucket: false };
    let found = loop {
        match read_all(bus, &target, DeliverPolicy::Last, 1, MAX_ANNOUNCEMENT).await {
            Ok(found) => break found,
            Err(error) => {
                tracing::debug!(%error, "could not read the last published change, will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    };
    let announced = found.first().and_then(|entry| SecretChanged::read(entry.body.as_ref()?).ok());
    let last = service.last_change.swap(u64::MAX, Ordering::Relaxed);
    // The change counter of a new store is below `FIRST_TIME` until its first change.
    let is_new = last < FIRST_TIME;
    if let Some(announced) = announced.filter(|announced| !is_new && announced.version > last) {
        let [from, to] = [last, announced.version].map(time_of);
        tracing::error!(
            from,
            to,
            "the vault's store was restored from a backup: set every value again that was changed between these times, and then restart the vault"
        );
        service.is_restored.store(true, Ordering::Relaxed);
    }
}

/// Formats the time of a change, which is also its number.
fn time_of(change: u64) -> String {
    let millis = i64::try_from(change).unwrap_or(i64::MAX);
    stamp::text(WallClock::from_nanos(millis.saturating_mul(1_000_000)))
}

/// Announces changes. Each is retried until NATS has stored it.
pub(super) async fn announce_changes(service: &Arc<VaultService>, bus: &Bus) {
    detect_restored_store(service, bus).await;
    let jetstream = jetstream::new(bus.client().clone());
    loop {
        let unsent = read_unsent(service).await.unwrap_or_else(|error| {
            tracing::error!(error = causes(&error), "could not read the changes");
            Vec::new()
        });
        if unsent.is_empty() {
            service.changed.notified().await;
            continue;
        }
        service.lease_is_old.notify_one();
        for (change, Announcement { subject, payload }) in unsent {
            let stored = async { jetstream.publish(subject.clone(), payload.into()).await?.await };
            let stored = tokio::time::timeout(CONFIRM_LIMIT, stored.map_err(|error| error.to_string())).await;
            if let Err(error) = stored.unwrap_or_else(|_| Err("no answer".to_owned())) {
                tracing::debug!(error, "could not publish a change, will retry");
                tokio::time::sleep(RETRY_DELAY).await;
                break;
            }
            let removed = service.on_vault(move |vault| Ok(vault.store.sent(&subject, change)?));
            if removed.await.is_err() {
                tracing::warn!("a change will be published again");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Reads pending announcements and updates the metrics of the store.
async fn read_unsent(service: &Arc<VaultService>) -> Result<Vec<(u64, Announcement)>, SecretError> {
    let metrics = service.metrics.clone();
    let unsent = service.on_vault(move |vault| {
        if let Some(metrics) = metrics {
            let (unreadable, unsent) = (vault.store.count_unreadable(), vault.store.count_unsent()?);
            metrics.set_counts(vault.list().len(), unreadable, unsent);
        }
        Ok(vault.store.unsent(SECRET_CHANGED, UNSENT_AT_ONCE)?)
    });
    unsent.await
}
