//! Keeps the vault and the mesh in sync: follows the assignments, and announces changes of values.
//!
//! The assignments say who reads a secret. An announcement stays in the vault's store until the broker has
//! confirmed it, so it is sent later if the broker or its stream is unavailable, even after a crash.
//!
//! The vault only answers when it knows all assignments. With pins, only signed assignments and removals
//! count. Without them, after the bucket was lost or restored, it uses the last known assignments for ten
//! minutes; if it has just started, it answers nobody in this time.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::key::{self, SECRET_CHANGED};
use quartermaster_mesh_proto::revision::AssignmentScope;

use super::operations::VaultService;
use crate::broker::BrokerConnection;
use crate::broker::assigned::{Assigned, AssignmentWatcher};
use crate::vault::{Announcement, SecretError};

/// Number of changes read from the store at a time.
const UNSENT_AT_ONCE: usize = 64;
/// How long to wait for NATS to confirm an announcement.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a retry if NATS doesn't respond.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Applies changes of the assignments.
pub(super) async fn follow_assignments(service: &Arc<VaultService>, mut watcher: AssignmentWatcher) {
    // After a restart, forget the assignments and load all of them again. Otherwise, those removed in the
    // meantime would remain.
    service.assignments_revision.send_replace(None);
    service.vault().forget_assignments();

    let mut latest_revision = 0;
    loop {
        // A group can have its own value of a secret, so a machine whose groups have changed may now get
        // another.
        let mut regrouped = Vec::new();

        for update in watcher.next().await {
            match update {
                Assigned::Put { assignment, revision, value, .. } => {
                    let node_and_module = (assignment.node.clone(), assignment.module.clone());
                    let groups = AssignmentScope::read(&value).and_then(|scope| scope.groups);
                    {
                        let assignments = &mut service.vault().assignments;
                        assignments.put(*assignment);
                        let has_other_groups = assignments.set_groups(node_and_module.clone(), groups);
                        if has_other_groups {
                            regrouped.push(node_and_module);
                        }
                    }

                    latest_revision = revision;
                    note_assignments_revision(service, latest_revision);
                }
                Assigned::Gone(key) => {
                    if let Some([node, module]) = key::parts(&key) {
                        service.vault().assignments.remove(&node, &module);
                    }
                }
                Assigned::Refused { .. } => {}
                Assigned::Loaded => finish_loading(service, latest_revision).await,
                Assigned::Restored { revision } => {
                    // If the bucket was restored from a backup, its revisions continue from the backup's.
                    latest_revision = revision;
                    finish_loading(service, latest_revision).await;
                }
            }
        }

        if !regrouped.is_empty() {
            announce_groups(service, regrouped).await;
        }
    }
}

/// Wakes the requests that wait for this revision of the assignments, unless these are still being loaded.
fn note_assignments_revision(service: &VaultService, revision: u64) {
    service.assignments_revision.send_if_modified(|known| match known {
        Some(known) if *known != revision => {
            *known = revision;
            true
        }
        _ => false,
    });
}

/// Announces the changes that were made while the assignments were unknown, and lets requests proceed.
async fn finish_loading(service: &Arc<VaultService>, revision: u64) {
    let now = service.now();
    match service.on_vault(move |vault| Ok(vault.finish_loading_assignments(now)?)).await {
        Ok(()) => service.changed.notify_one(),
        Err(error) => tracing::error!(
            error = causes(&error),
            "could not determine which machines use a \
            changed secret"
        ),
    }

    service.assignments_revision.send_replace(Some(revision));
}

async fn announce_groups(service: &Arc<VaultService>, regrouped: Vec<(String, String)>) {
    let now = service.now();

    match service.on_vault(move |vault| Ok(vault.announce_groups(&regrouped, now)?)).await {
        Ok(()) => service.changed.notify_one(),
        Err(error) => tracing::error!(
            error = causes(&error),
            "could not notify machines of changes to their \
            groups' secrets"
        ),
    }
}

/// Announces changes. Each is retried until NATS has stored it.
pub(super) async fn announce_changes(service: &Arc<VaultService>, connection: &BrokerConnection) {
    let jetstream = jetstream::new(connection.client().clone());

    loop {
        let unsent = read_unsent(service).await.unwrap_or_else(|error| {
            tracing::error!(
                error = causes(&error),
                "could not read the unsent notifications of changed secrets"
            );
            Vec::new()
        });
        if unsent.is_empty() {
            service.changed.notified().await;
            continue;
        }

        // Standby vaults compare their secrets with a digest in the lease before they take over, so it is
        // renewed at once.
        service.lease_needs_renewal.notify_one();
        for (change, Announcement { subject, payload }) in unsent {
            if let Err(error) = publish_confirmed(&jetstream, subject.clone(), payload).await {
                tracing::debug!(%error, "could not publish the notification of a changed secret, will retry");
                tokio::time::sleep(RETRY_DELAY).await;
                break;
            }

            let removed = service.on_vault(move |vault| Ok(vault.store.sent(&subject, change)?));
            if let Err(error) = removed.await {
                tracing::warn!(
                    error = causes(&error),
                    "could not mark the notification of a changed secret \
                    as sent, so it will be published again"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PublishError {
    #[error(transparent)]
    Failed(jetstream::context::PublishError),
    #[error("the broker did not respond")]
    Timeout,
}

/// Publishes a message, and waits until the broker has stored it.
pub(super) async fn publish_confirmed(
    jetstream: &jetstream::Context,
    subject: String,
    payload: Vec<u8>,
) -> Result<(), PublishError> {
    let stored = async {
        let confirmation = jetstream.publish(subject, payload.into()).await?;
        confirmation.await
    };

    match tokio::time::timeout(CONFIRM_TIMEOUT, stored).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(PublishError::Failed(error)),
        Err(_) => Err(PublishError::Timeout),
    }
}

/// Reads pending announcements and updates the metrics of the store.
async fn read_unsent(service: &Arc<VaultService>) -> Result<Vec<(u64, Announcement)>, SecretError> {
    let metrics = service.metrics.clone();
    let unsent = service.on_vault(move |vault| {
        if let Some(metrics) = metrics {
            let unreadable = vault.store.count_unreadable();
            let unsent = vault.store.count_unsent()?;
            metrics.set_counts(vault.store.secrets().count, unreadable, unsent);
        }

        Ok(vault.store.unsent(SECRET_CHANGED, UNSENT_AT_ONCE)?)
    });
    unsent.await
}
