//! What the vault does for accounts and operators, whether the values are in its own store or in an external
//! one.
//!
//! Machines read values (`get`), providers *deposit* credentials (`put`), and operators change values and
//! keys (`administrate`). A *staged* value is one that a rollout hands out machine by machine. A *refusal* is
//! sent to the account with its reason; after any other error it gets no reply and retries.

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
use super::{AdminReply, AdminRequest, OperatorRequest, RevisionRequest, VaultMetrics};
use crate::vault::{
    ADMIN, AuditEntry, AuditOutcome, ExternalError, FoundValue, MAX_RANDOM_BYTES, Operation, ReadAccess,
    Requester, SecretError, SecretValue, Vault, may_get, random_value, secret_name,
};
use crate::wire::accounts::Account;
use crate::wire::revision::{SecretAnswer, SecretContext, module_of};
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
    /// Signals that the secrets have changed, so that the lease, which shows standby vaults their digest,
    /// must be renewed.
    pub(super) lease_is_old: Notify,
    /// The revision of the known assignments, which say what machines may read; `None` until all are loaded.
    pub(super) assigned: watch::Sender<Option<u64>>,
    /// The external store did not respond to the last check.
    pub(super) is_unavailable: AtomicBool,
    /// The store's last change when it was opened. If a later one was announced on the broker, the store is
    /// from a backup. Set to `u64::MAX` once that has been checked.
    pub(super) last_change: AtomicU64,
    /// The store was restored from a backup before this run.
    pub(super) is_restored: AtomicBool,
    /// Whether the mesh has a `quartermaster-mesh serve`.
    pub(super) has_rollouts: bool,
    /// Locked for writing while a staged value changes, so that a reply never has an old value with a new
    /// version.
    pub(super) staging: RwLock<()>,
    /// Since when the staged values with these names wait. The command that set them starts their rollout
    /// itself, together with a change of its own.
    pub(super) held: Mutex<BTreeMap<String, Instant>>,
    /// The version of each staged value that is being rolled back.
    pub(super) abandoned: Mutex<BTreeMap<String, u64>>,
    pub(super) role: watch::Sender<VaultRole>,
    /// Dropped last. Signals that the store is closed.
    _closing: oneshot::Sender<()>,
}

/// What the vault determines about a request before it reads the value.
struct CheckedSecretRequest {
    /// The values that may answer it, or the reason for a refusal.
    access: Result<ReadAccess, String>,
    /// The lowest version that the answer can have.
    version: u64,
    /// Lets the machine check that the value belongs with the module's other secrets and config values.
    context: Option<SecretContext>,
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
        // Requests that were signed before this start are rejected.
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
        self.problem().unwrap_or("answers")
    }

    pub(super) fn problem(&self) -> Option<&'static str> {
        if *self.role.borrow() == VaultRole::Standby {
            Some("standby: another vault answers")
        } else if self.assigned.borrow().is_none() {
            Some("waiting for the assignments")
        } else if self.is_unavailable.load(Ordering::Relaxed) {
            Some("the key-value store is not available")
        } else if self.is_restored.load(Ordering::Relaxed) {
            Some("running, but its store was restored from a backup: see the log")
        } else {
            None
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
        let service = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || {
            let mut vault = service.vault();
            // Opens the database again if an earlier write has failed.
            vault.store.recover();
            act(&mut vault)
        })
        .await;

        done.unwrap_or_else(|error| Err(SecretError::Lost(error.to_string())))
    }

    fn external_values(self: &Arc<Self>, now: WallClock) -> Option<ExternalValues<'_>> {
        self.external.as_deref().map(|store| ExternalValues { service: self, store, now })
    }

    /// Answers a request for a value. Returns `None` while only some of its module's new values are stored,
    /// so that the machine gets no mixture of old and new ones.
    ///
    /// # Errors
    /// [`SecretError`]. No reply may be sent then.
    pub async fn get(
        self: &Arc<Self>,
        requester: Requester,
        request: GetRequest,
        now: WallClock,
    ) -> Result<Option<SecretAnswer>, SecretError> {
        let _lock = self.staging.read().await;
        let account = requester.account.clone();
        let name = request.name.clone();

        // This comes before the value is read, so that an old value never gets a newer version or context.
        let checked = self.on_vault(move |vault| {
            if vault.is_changing(module_of(&name.to_string())) {
                return Ok(None);
            }

            let node = account.node().unwrap_or_default();
            Ok(Some(CheckedSecretRequest {
                access: may_get(&vault.rules, &vault.assignments, &account, &name),
                version: vault.answer_version(&name.to_string(), node),
                context: vault.context(&name, node)?,
            }))
        });
        let Some(CheckedSecretRequest { access, version, context }) = checked.await? else { return Ok(None) };

        let found = match access {
            Ok(access) => {
                let found = self.find(&requester, access.clone(), now).await;
                refusal(found)?.map(|found| (access, found))
            }
            Err(reason) => Err(reason),
        };

        let answer = self.on_vault(move |vault| match found {
            Ok((access, mut found)) => {
                // During a rollout, the machine may get a staged value instead.
                if let Account::Provisioner { node } = &requester.account {
                    vault.overlay(&access.names, node, &mut found)?;
                }
                if let Some(found) = &mut found {
                    // Machines refuse a version lower than their last, so it must not fall after a rollback.
                    found.version = found.version.max(version);
                }

                let reply = vault.reply(&requester, &request, found.as_ref(), now)?;
                Ok(SecretAnswer { reply, context })
            }
            Err(reason) => {
                let reason = vault.refuse(&requester, Operation::Get, &request.name, reason, now)?;
                Ok(SecretAnswer { reply: GetReply::Refused { reason }, context: None })
            }
        });
        answer.await.map(Some)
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
        let secret = request.name.clone();
        let record =
            AuditEntry::of(&requester, now, Operation::Put, &secret.to_string(), AuditOutcome::Stored);

        let sender = requester.clone();
        let deposit = self.on_vault(move |vault| Ok(vault.open_deposit(&sender, &request))).await?;
        let stored = match deposit {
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
    pub(super) async fn administrate(self: &Arc<Self>, request: OperatorRequest) -> AdminReply {
        if let Some(refusal) = request.new_names().into_iter().find_map(|name| self.group_refusal(name)) {
            return refusal;
        }

        let is_standby = *self.role.borrow() == VaultRole::Standby;
        let done = match request {
            _ if is_standby => Err(SecretError::Standby),
            OperatorRequest::Admin(request) => self.carry_out(request).await,
            // These values are kept aside, and take effect together with the module's other changes.
            OperatorRequest::Revision(RevisionRequest::Prepare { module, values, batch, pace }) => {
                self.prepare(module, values, batch, pace).await
            }
            OperatorRequest::Revision(RevisionRequest::Undo { names, at_once }) => {
                self.undo(names, at_once).await
            }
        };

        self.changed.notify_one();
        done.unwrap_or_else(|error| {
            tracing::warn!(error = causes(&error), "could not carry out an operator's request");
            AdminReply::Error(causes(&error))
        })
    }

    async fn carry_out(self: &Arc<Self>, request: AdminRequest) -> Result<AdminReply, SecretError> {
        let now = self.now();
        if let AdminRequest::Set { name, .. }
        | AdminRequest::Rotate { name, .. }
        | AdminRequest::Delete { name } = &request
        {
            // An earlier change that is prepared or was interrupted must not overwrite this one later.
            self.settle_earlier(name).await?;
        }

        match request {
            AdminRequest::SetAll { values, at_once, is_held } => self.set_all(values, at_once, is_held).await,
            AdminRequest::Set { name, value, at_once } => {
                if !at_once && self.needs_rollout(&secret_name(&name)?).await? {
                    let _lock = self.staging.write().await;
                    self.stage(&name, value).await?;
                    return Ok(AdminReply::Staged(name));
                }

                self.change_now(&name, self.set(&name, value, now)).await.map(AdminReply::Version)
            }
            AdminRequest::Rotate { name, random, at_once } => {
                if !at_once && self.needs_rollout(&secret_name(&name)?).await? && self.exists(&name).await? {
                    let _lock = self.staging.write().await;
                    self.stage(&name, generate(random)?).await?;
                    return Ok(AdminReply::Staged(name));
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
                self.on_vault(move |vault| vault.register(&account, key, now)).await?;
                Ok(reply)
            }
            AdminRequest::Unregister { account } => {
                let reply = AdminReply::Unregistered(account.clone());
                self.on_vault(move |vault| vault.unregister(&account, now)).await?;
                Ok(reply)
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
        self.replace(&name, value, record, now).await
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
        self.replace(&name, value, record, now).await
    }

    /// Stores an operator's value. An empty one is often the output of a failed command, so the old one is
    /// then kept aside for an undo.
    async fn replace(
        self: &Arc<Self>,
        name: &str,
        value: SecretValue,
        record: AuditEntry,
        now: WallClock,
    ) -> Result<u64, SecretError> {
        let is_blank = value.is_blank();
        if is_blank {
            self.keep_for_undo(name).await?;
        }

        let version = self.store(name, value, None, record, now).await?;
        if !is_blank {
            self.forget_undo(name).await?;
        }
        Ok(version)
    }

    pub async fn delete(self: &Arc<Self>, name: &str, now: WallClock) -> Result<(), SecretError> {
        let name = secret_name(name)?;
        self.forget_undo(&name).await?;

        let is_external = self.external.is_some();
        if let Some(external) = self.external_values(now) {
            let existed = external.delete(&name).await?;
            if !existed {
                return Err(SecretError::Absent(name));
            }
        }

        let deleted = self.on_vault(move |vault| {
            if !is_external {
                let existed = vault.delete_value(&name, now)?;
                if !existed {
                    return Err(SecretError::Absent(name));
                }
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

    /// Stores a value with its audit entry, and returns the number of the change. A deposit is only stored if
    /// its sender hasn't signed a newer one.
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
            self.on_vault(move |vault| vault.record(&AuditEntry { version, ..record })).await?;
            return Ok(version);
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
