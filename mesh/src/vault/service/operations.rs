//! What the vault does for accounts and operators, whether the values are in its own store or in an external one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use quartermaster_kit::time::WallClock;
use quartermaster_runtime::clock::Clock;
use quartermaster_runtime::text::causes;
use tokio::sync::{Notify, RwLock, oneshot, watch};

use super::external::{ExternalStore, ExternalValues};
use super::lease::VaultRole;
use super::{AdminReply, AdminRequest, VaultMetrics};
use crate::vault::{
    ADMIN, AuditEntry, AuditOutcome, ExternalError, FoundValue, MAX_RANDOM_BYTES, Operation, ReadAccess,
    Requester, SecretError, SecretValue, Vault, may_get, random_value, secret_name,
};
use crate::wire::accounts::Account;
use crate::wire::vault::{GetReply, GetRequest, MAX_VALUE, PutReply, PutRequest};

/// The vault's state. Restarted tasks share it, because the store can only be opened once.
pub(in crate::vault) struct VaultService {
    vault: Mutex<Vault>,
    clock: Clock,
    /// Holds the values instead of the vault's own store.
    pub(super) external: Option<Box<dyn ExternalStore>>,
    pub(super) metrics: Option<VaultMetrics>,
    /// Signals that there may be changes to announce.
    pub(super) changed: Notify,
    /// Signals that the lease no longer describes the secrets.
    pub(super) lease_is_old: Notify,
    /// The revision of the known assignments; `None` until all are loaded.
    pub(super) assigned: watch::Sender<Option<u64>>,
    /// The external store did not respond to the last check.
    pub(super) is_unavailable: AtomicBool,
    /// The store's last change when it was opened. Set to `u64::MAX` once compared with the announcements.
    pub(super) last_change: AtomicU64,
    /// The store was restored from a backup before this run.
    pub(super) is_restored: AtomicBool,
    /// Whether the mesh has a `quartermaster-mesh serve`.
    pub(super) has_rollouts: bool,
    /// Locked for writing while a staged value changes, so that a reply never has an old value with a new version.
    pub(super) staging: RwLock<()>,
    /// Since when the staged values with these names wait for the operator's command to start their rollout.
    pub(super) held: Mutex<BTreeMap<String, Instant>>,
    /// The version of each staged value that is being rolled back.
    pub(super) abandoned: Mutex<BTreeMap<String, u64>>,
    pub(super) role: watch::Sender<VaultRole>,
    /// Dropped last. Signals that the store is closed.
    _closing: oneshot::Sender<()>,
}

impl VaultService {
    pub fn new(
        mut vault: Vault,
        external: Option<Box<dyn ExternalStore>>,
        metrics: Option<VaultMetrics>,
        clock: Clock,
        closing: oneshot::Sender<()>,
    ) -> Self {
        vault.forget_assignments();
        vault.begin(clock());
        Self {
            last_change: AtomicU64::new(vault.store.last_change()),
            vault: Mutex::new(vault),
            clock,
            external,
            metrics,
            changed: Notify::new(),
            lease_is_old: Notify::new(),
            assigned: watch::Sender::new(None),
            is_unavailable: AtomicBool::new(false),
            is_restored: AtomicBool::new(false),
            has_rollouts: false,
            staging: RwLock::default(),
            held: Mutex::default(),
            abandoned: Mutex::default(),
            role: watch::Sender::new(VaultRole::Active),
            _closing: closing,
        }
    }

    /// The current state as a short text.
    pub(super) fn status(&self) -> &'static str {
        if *self.role.borrow() == VaultRole::Standby {
            "standby: another vault answers"
        } else if self.assigned.borrow().is_none() {
            "waiting for the assignments"
        } else if self.is_unavailable.load(Ordering::Relaxed) {
            "the key-value store is not available"
        } else if self.is_restored.load(Ordering::Relaxed) {
            "running, but its store was restored from a backup: see the log"
        } else {
            "answers"
        }
    }

    pub(super) fn now(&self) -> WallClock {
        (self.clock)()
    }

    /// For operations that don't access the disk. Others use [`VaultService::on_vault`].
    pub fn vault(&self) -> MutexGuard<'_, Vault> {
        self.vault.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a blocking operation on the vault in a separate thread.
    pub(super) async fn on_vault<T: Send + 'static>(
        self: &Arc<Self>,
        act: impl FnOnce(&mut Vault) -> Result<T, SecretError> + Send + 'static,
    ) -> Result<T, SecretError> {
        let me = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || {
            let mut vault = me.vault();
            vault.store.recover();
            act(&mut vault)
        })
        .await;
        done.unwrap_or_else(|error| Err(SecretError::Lost(error.to_string())))
    }

    fn external_values(self: &Arc<Self>, now: WallClock) -> Option<ExternalValues<'_>> {
        self.external.as_deref().map(|store| ExternalValues { service: self, store, now })
    }

    /// Answers a request for a value.
    ///
    /// # Errors
    /// [`SecretError`]. No reply may be sent then.
    pub async fn get(
        self: &Arc<Self>,
        requester: Requester,
        request: GetRequest,
        now: WallClock,
    ) -> Result<GetReply, SecretError> {
        let (who, name) = (requester.account.clone(), request.name.clone());
        let access = self.on_vault(move |vault| Ok(may_get(&vault.rules, &vault.assignments, &who, &name)));
        let _lock = self.staging.read().await;
        let found = match access.await? {
            Ok(access) => refusal(self.find(&requester, access, now).await)?,
            Err(reason) => Err(reason),
        };
        let reply = self.on_vault(move |vault| match found {
            Ok(mut found) => {
                if let (Some(found), Account::Provisioner { node }) = (&mut found, &requester.account) {
                    vault.overlay(&request.name.to_string(), node, found)?;
                }
                vault.reply(&requester, &request, found.as_ref(), now)
            }
            Err(reason) => {
                let reason = vault.refuse(&requester, Operation::Get, &request.name, reason, now)?;
                Ok(GetReply::Refused { reason })
            }
        });
        reply.await
    }

    /// Stores a credential that a provider deposits.
    ///
    /// # Errors
    /// [`SecretError`]. No reply may be sent then.
    pub async fn put(
        self: &Arc<Self>,
        requester: Requester,
        request: PutRequest,
        now: WallClock,
    ) -> Result<PutReply, SecretError> {
        let (who, secret) = (requester.clone(), request.name.clone());
        let record =
            AuditEntry::of(&requester, now, Operation::Put, &secret.to_string(), AuditOutcome::Stored);
        let stored = match self.on_vault(move |vault| Ok(vault.open_deposit(&who, &request))).await? {
            Ok((name, value)) => {
                refusal(self.store(&name, value, Some(requester.clone()), record, now).await)?
            }
            Err(reason) => Err(reason),
        };
        let reply = self.on_vault(move |vault| match stored {
            Ok(version) => Ok(PutReply::Stored { version }),
            Err(reason) => {
                let reason = vault.refuse(&requester, Operation::Put, &secret, reason, now)?;
                Ok(PutReply::Refused { reason })
            }
        });
        reply.await
    }

    /// Carries out a request of an operator.
    pub(super) async fn administrate(self: &Arc<Self>, request: AdminRequest) -> AdminReply {
        let done = self.carry_out(request).await;
        self.changed.notify_one();
        done.unwrap_or_else(|error| {
            tracing::warn!(error = causes(&error), "could not carry out an operator's request");
            AdminReply::Error(quartermaster_runtime::text::causes(&error))
        })
    }

    async fn carry_out(self: &Arc<Self>, request: AdminRequest) -> Result<AdminReply, SecretError> {
        let now = self.now();
        if *self.role.borrow() == VaultRole::Standby {
            return Err(SecretError::Standby);
        }
        match request {
            AdminRequest::SetAll { values, at_once, is_held } => self.set_all(values, at_once, is_held).await,
            AdminRequest::Set { name, value, at_once } => {
                if !at_once && self.needs_rollout(&secret_name(&name)?).await? {
                    let _lock = self.staging.write().await;
                    return self.stage(&name, value).await.map(|_| AdminReply::Staged(name));
                }
                self.change_now(&name, self.set(&name, value, now)).await.map(AdminReply::Version)
            }
            AdminRequest::Rotate { name, random, at_once } => {
                if !at_once && self.needs_rollout(&secret_name(&name)?).await? {
                    let _lock = self.staging.write().await;
                    return self.stage(&name, generate(random)?).await.map(|_| AdminReply::Staged(name));
                }
                self.change_now(&name, self.rotate(&name, random, now)).await.map(AdminReply::Version)
            }
            AdminRequest::Delete { name } => {
                self.change_now(&name, self.delete(&name, now)).await?;
                Ok(AdminReply::Deleted(name))
            }
            AdminRequest::List => self.list(now).await,
            AdminRequest::Key => Ok(AdminReply::BoxKey(self.vault().public_box_key())),
            AdminRequest::Register { account, key } => {
                let key = key.parse().map_err(|_| SecretError::Key)?;
                let reply = AdminReply::Registered(account.clone());
                self.on_vault(move |vault| vault.register(&account, key, now)).await.map(|()| reply)
            }
            AdminRequest::Unregister { account } => {
                let reply = AdminReply::Unregistered(account.clone());
                self.on_vault(move |vault| vault.unregister(&account, now)).await.map(|()| reply)
            }
            AdminRequest::Keys => self.on_vault(|vault| Ok(AdminReply::Keys(vault.keys()))).await,
        }
    }

    pub(super) async fn exists(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        if let Some(external) = &self.external {
            return Ok(external.metadata(name).await?.version.is_some());
        }
        let name = name.to_owned();
        self.on_vault(move |vault| Ok(vault.store.get(&name)?.is_some())).await
    }

    /// Stores a value for an operator and returns its version.
    pub async fn set(
        self: &Arc<Self>,
        name: &str,
        value: SecretValue,
        now: WallClock,
    ) -> Result<u64, SecretError> {
        let name = secret_name(name)?;
        if value.expose().len() > MAX_VALUE {
            return Err(SecretError::TooLong);
        }
        let record = AuditEntry::new(now, Operation::Set, ADMIN, &name, AuditOutcome::Stored);
        self.store(&name, value, None, record, now).await
    }

    /// Replaces a value with a new random one and returns its version.
    pub async fn rotate(
        self: &Arc<Self>,
        name: &str,
        bytes: usize,
        now: WallClock,
    ) -> Result<u64, SecretError> {
        let name = secret_name(name)?;
        let value = generate(bytes)?;
        if !self.exists(&name).await? {
            return Err(SecretError::Absent(name));
        }
        let record = AuditEntry::new(now, Operation::Set, ADMIN, &name, AuditOutcome::Made);
        self.store(&name, value, None, record, now).await
    }

    pub async fn delete(self: &Arc<Self>, name: &str, now: WallClock) -> Result<(), SecretError> {
        let name = secret_name(name)?;
        let external = self.external_values(now);
        let is_external = external.is_some();
        if let Some(external) = external
            && !external.delete(&name).await?
        {
            return Err(SecretError::Absent(name));
        }
        let deleted = self.on_vault(move |vault| {
            if !is_external && !vault.delete_value(&name, now)? {
                return Err(SecretError::Absent(name));
            }
            vault.record(&AuditEntry::new(now, Operation::Delete, ADMIN, &name, AuditOutcome::Deleted))
        });
        deleted.await
    }

    async fn list(self: &Arc<Self>, now: WallClock) -> Result<AdminReply, SecretError> {
        if let Some(external) = self.external_values(now) {
            external.refresh().await?;
        }
        Ok(AdminReply::Values(self.vault().list()))
    }

    /// Reads the first of these values that exists, or generates one.
    async fn find(
        self: &Arc<Self>,
        requester: &Requester,
        access: ReadAccess,
        now: WallClock,
    ) -> Result<Option<FoundValue>, SecretError> {
        if let Some(external) = self.external_values(now) {
            return external.find(requester, &access).await;
        }
        let requester = requester.clone();
        self.on_vault(move |vault| vault.find(&requester, &access, now)).await
    }

    /// Stores a value with its audit entry, and returns the number of the change. A deposit is only stored if its sender hasn't
    /// signed a newer one.
    async fn store(
        self: &Arc<Self>,
        name: &str,
        value: SecretValue,
        deposit: Option<Requester>,
        record: AuditEntry,
        now: WallClock,
    ) -> Result<u64, SecretError> {
        if let Some(external) = self.external_values(now) {
            let version = external.write(name, &value, deposit.as_ref()).await?;
            let recorded = self.on_vault(move |vault| vault.record(&AuditEntry { version, ..record }));
            return recorded.await.map(|()| version);
        }
        let name = name.to_owned();
        let stored = self.on_vault(move |vault| {
            if let Some(requester) = &deposit {
                vault.check_latest(&name, requester)?;
            }
            let version = vault.store_value(&name, &value, now)?;
            vault.record(&AuditEntry { version, ..record })?;
            Ok(version)
        });
        stored.await
    }
}

/// Separates refusals, which the requester is told, from errors after which it has to retry.
fn refusal<T>(result: Result<T, SecretError>) -> Result<Result<T, String>, SecretError> {
    match result {
        Ok(done) => Ok(Ok(done)),
        Err(SecretError::External(ExternalError::Refused(reason))) => Ok(Err(reason)),
        Err(error @ SecretError::NewerDeposit) => Ok(Err(error.to_string())),
        Err(error) => Err(error),
    }
}

fn generate(bytes: usize) -> Result<SecretValue, SecretError> {
    if (1..=MAX_RANDOM_BYTES).contains(&bytes) { Ok(random_value(bytes)) } else { Err(SecretError::TooLong) }
}
