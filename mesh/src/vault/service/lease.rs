//! Lets one vault of a mesh answer at a time. Two that number their changes separately would split the
//! machines between them.
//!
//! The active vault writes a message, the *lease*, every second, with compare-and-swap. It goes on answering if it
//! can't, until it sees another vault's lease. A *standby* takes over when the lease stops changing. The lease is
//! in the stream of changes, which is the only one that the vault's account may write.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_nats::HeaderMap;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::key::{CHANGED_STREAM, SECRET_CHANGED, secret_changed_subject};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::rollout::ShortDigest;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::operations::VaultService;
use crate::broker::entries::publish;
use crate::broker::{BrokerConnection, BrokerError, DeliverPolicy, StreamFilter, read_all};
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// The interval at which the lease is renewed, or read by a standby.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A standby may take over when the message hasn't changed for this long.
const LEASE_DURATION: Duration = Duration::from_secs(5);
/// Maximum size of a lease, in bytes.
const MAX_MESSAGE: usize = 1_024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VaultRole {
    /// It has not seen the broker yet.
    Starting,
    Active,
    Standby,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    /// Identifies the machine and the path of the store, which only one process can open.
    store: ShortDigest,
    /// A random number that identifies the process.
    run: u64,
    /// Identifies the secrets in that store.
    secrets: ShortDigest,
    /// Identifies the secrets of a stopped vault that this one has replaced although its own differ. That
    /// vault may take the lease back until this one's secrets change.
    displaced: Option<ShortDigest>,
}

impl Lease {
    pub(super) fn new(store: &Path) -> Self {
        let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let path = std::fs::canonicalize(store).unwrap_or_else(|_| store.to_owned());
        let system = rustix::system::uname();

        let store =
            ShortDigest::of(format!("{machine} {} {}", system.nodename().to_string_lossy(), path.display()));
        Self { store, run: rand::random(), secrets: ShortDigest(0), displaced: None }
    }
}

/// What a vault has seen of another.
#[derive(Default)]
struct OtherVault {
    /// The revision of its message, and since when that is the last.
    last: Option<(u64, Instant)>,
    /// Its last message, which the broker may lose.
    lease: Option<Lease>,
    ran_concurrently: bool,
    /// The error about its different secrets has been logged.
    has_logged_mismatch: bool,
}

impl OtherVault {
    /// Records its current lease. A second revision shows that it is running.
    fn observe(&mut self, lease: Lease, revision: u64) {
        self.lease = Some(lease);
        if self.last.is_some_and(|(known, _)| known == revision) {
            return;
        }

        let has_renewed = self.last.is_some();
        self.last = Some((revision, Instant::now()));

        if has_renewed && !self.ran_concurrently {
            self.ran_concurrently = true;
            tracing::warn!("another vault is active for this mesh, so this vault is a standby");
        }
    }

    fn has_expired(&self) -> bool {
        self.last.is_some_and(|(_, since)| since.elapsed() >= LEASE_DURATION)
    }
}

/// Keeps the role of the vault up to date. Never ends.
pub(super) async fn keep_lease(
    service: Arc<VaultService>,
    connection: BrokerConnection,
    mut own: Lease,
) -> Result<(), TaskError> {
    let subject = secret_changed_subject(SECRET_CHANGED, "lease", "lease");
    // `None` unless this vault holds the lease.
    let mut held_revision = None;
    let mut other_vault = OtherVault::default();

    loop {
        let secrets = service.on_vault(|vault| Ok(vault.store.secrets().id())).await.ok();
        if let Some(secrets) = secrets
            && secrets != own.secrets
        {
            own.secrets = secrets;
            own.displaced = None;
        }

        let revision = match held_revision {
            Some(revision) => Some(revision),
            None => claimable_revision(&service, &connection, &subject, &mut own, &mut other_vault).await,
        };
        if let Some(revision) = revision {
            match write_lease(&connection, &subject, &own, revision).await {
                Ok(revision) => held_revision = Some(revision),
                Err(BrokerError::Changed(_)) => held_revision = None,
                Err(error) => {
                    tracing::debug!(
                        error = causes(&error),
                        "could not renew the active vault's lease, will retry"
                    );
                }
            }
        }

        if held_revision.is_some() {
            other_vault = OtherVault::default();
            let previous_role = service.role.send_replace(VaultRole::Active);
            if previous_role == VaultRole::Standby {
                tracing::info!("this standby vault has become the active vault");
            }
        }

        let role = *service.role.borrow();
        if let Some(metrics) = &service.metrics {
            metrics.standby.set(i64::from(role == VaultRole::Standby));
        }

        // A change of the secrets ends the pause. If this vault stopped before its lease showed the change, a
        // standby with the old secrets would take over.
        let pause = if role == VaultRole::Starting { HEARTBEAT / 5 } else { HEARTBEAT };
        let _ = timeout(pause, service.lease_needs_renewal.notified()).await;
    }
}

/// Writes the lease if the last message still has this revision. Returns the new revision.
async fn write_lease(
    connection: &BrokerConnection,
    subject: &str,
    lease: &Lease,
    revision: u64,
) -> Result<u64, BrokerError> {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Expected-Last-Subject-Sequence", revision.to_string());

    publish(connection, subject.to_owned(), headers, encode(lease).into(), "the vault's lease").await
}

/// Whether an ID in a lease is that of this vault's secrets. Up to version 0.2, it is a hash of their list.
async fn matches_own_secrets(service: &Arc<VaultService>, id: ShortDigest) -> bool {
    let compared = service.on_vault(move |vault| {
        Ok(id == vault.store.secrets().id() || id == ShortDigest::of(format!("{:?}", vault.list())))
    });
    compared.await.or_log("compare the secrets").unwrap_or_default()
}

/// Reads the lease, and returns its revision if this vault may replace it. Makes this vault a standby if the
/// lease is another's.
async fn claimable_revision(
    service: &Arc<VaultService>,
    connection: &BrokerConnection,
    subject: &str,
    own: &mut Lease,
    other_vault: &mut OtherVault,
) -> Option<u64> {
    let target =
        StreamFilter { stream: CHANGED_STREAM.to_owned(), filter: subject.to_owned(), is_bucket: false };
    let Some(found) =
        read_all(connection, &target, DeliverPolicy::Last, 1, MAX_MESSAGE).await.or_log("read the lease")
    else {
        // The time in which the lease can't be read doesn't count towards its expiry.
        other_vault.last = None;
        return None;
    };

    let revision = found.first().map_or(0, |entry| entry.revision);
    let role = *service.role.borrow();
    let mut other =
        found.first().and_then(|entry| decode::<Lease>(entry.body.as_ref()?).or_log("read the lease"));
    if other.is_none() && role == VaultRole::Standby {
        // If the broker has lost the message, the active vault has the usual time to write it again.
        other = other_vault.lease;
    }
    let Some(other) = other else { return Some(revision) };

    // Only one process can open the store, so the run that wrote this lease has ended.
    let is_restart = other.store == own.store && role == VaultRole::Starting;
    if other.run == own.run || is_restart {
        return Some(revision);
    }

    // The other vault only replaced this one while it was stopped.
    if let Some(displaced) = other.displaced
        && matches_own_secrets(service, displaced).await
    {
        return Some(revision);
    }

    other_vault.observe(other, revision);
    let has_expired = other_vault.has_expired();

    // A restored broker has the message of an earlier run. Only a clone of this machine would go on writing
    // it.
    let is_earlier_run =
        role == VaultRole::Active && other.store == own.store && !other_vault.ran_concurrently;
    if is_earlier_run {
        return has_expired.then_some(revision);
    }

    service.role.send_replace(VaultRole::Standby);
    if !has_expired {
        return None;
    }

    let has_taken_over = try_take_over(service, own, &other, other_vault).await;
    has_taken_over.then_some(revision)
}

/// Prepares to replace the vault whose lease `other` has expired. Returns false if this one must stay a
/// standby.
async fn try_take_over(
    service: &Arc<VaultService>,
    own: &mut Lease,
    other: &Lease,
    other_vault: &mut OtherVault,
) -> bool {
    // Vaults with an external store share their values. Otherwise, a standby with other secrets would change
    // the files of all machines, so it waits for an operator. A vault that never saw the other one run is
    // taken to be its intended replacement.
    let secrets_differ = service.external.is_none() && !matches_own_secrets(service, other.secrets).await;
    if secrets_differ && other_vault.ran_concurrently {
        if !other_vault.has_logged_mismatch {
            other_vault.has_logged_mismatch = true;
            tracing::error!(
                "the active vault has stopped, but this standby does not take over, because its store has \
                 different secrets: restore the active vault's store here, or restart this vault to serve its \
                 own secrets"
            );
        }
        return false;
    }

    if secrets_differ {
        tracing::warn!(
            "the previously active vault had different secrets; if that vault returns before a secret is \
             changed here, it becomes active again"
        );
        own.displaced = other.displaced.or(Some(other.secrets));
    }

    if let Err(error) = service.take_over().await {
        tracing::warn!(error = causes(&error), "could not take over as the active vault, will retry");
        return false;
    }
    true
}
