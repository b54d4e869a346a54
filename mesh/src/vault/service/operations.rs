//! What the vault does for accounts and operators, whether the values are in its own store or in an external
//! one.
//!
//! Machines read values (`get`), providers deposit credentials (`put`), and operators change values and keys
//! (`administrate`). A refusal is sent to the account with its reason; after any other error it gets no reply
//! and retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::clock::Clock;
use quartermaster_common::text::causes;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::revision::{SecretAnswer, SecretBatchId, SecretContext, module_of};
use quartermaster_mesh_proto::vault::{GetReply, GetRequest, PutReply, PutRequest, SecretName};
use tokio::sync::{Notify, oneshot, watch};

use super::editor::ModuleLocks;
use super::external::ExternalStore;
use super::lease::VaultRole;
use super::{AdminReply, AdminRequest, OperatorRequest, RevisionRequest, VaultMetrics};
use crate::vault::record::{NewValue, WriteIntent, new_batch_id};
use crate::vault::staging::SecretSource;
use crate::vault::{
    AccessDenied, AuditEntry, AuditOutcome, ExternalError, FoundValue, MAX_RANDOM_BYTES, Operation,
    ReadAccess, Requester, SecretError, SecretValue, Vault, check_value, may_get, random_value, secret_name,
};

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
    pub(super) lease_needs_renewal: Notify,
    /// The revision of the known assignments, which say what machines may read; `None` until all are loaded.
    pub(super) assignments_revision: watch::Sender<Option<u64>>,
    /// The external store did not respond to the last check.
    pub(super) is_unavailable: AtomicBool,
    /// The store's last change when it was opened. If a later one was announced on the broker, the store is
    /// from a backup. Set to `u64::MAX` once that has been checked.
    pub(super) last_change: AtomicU64,
    /// The store was restored from a backup before this run.
    pub(super) is_restored: AtomicBool,
    /// Whether the mesh has a `quartermaster-mesh serve`.
    pub(super) has_rollouts: bool,
    /// The store was compared with the changes that the broker knows, as far as the broker allows it.
    pub(super) is_compared: watch::Sender<bool>,
    /// A comparison is under way, also after a new connection.
    pub(super) is_comparing: watch::Sender<bool>,
    pub(super) locks: ModuleLocks,
    pub(super) role: watch::Sender<VaultRole>,
    /// Dropped last. Signals that the store is closed.
    _closing: oneshot::Sender<()>,
}

/// What the vault determines about a request before it reads the value.
struct CheckedSecretRequest {
    access: Result<(ReadAccess, SecretSource), AccessDenied>,
    /// The lowest version that the answer can have.
    version: u64,
    /// Lets the machine check that the value belongs with the module's other secrets and config values.
    context: Option<SecretContext>,
}

impl VaultService {
    pub(crate) fn new(
        mut vault: Vault,
        external: Option<Box<dyn ExternalStore>>,
        metrics: Option<VaultMetrics>,
        clock: Clock,
        closing: oneshot::Sender<()>,
    ) -> Self {
        vault.forget_assignments();
        vault.reject_requests_signed_before(clock());

        Self {
            last_change: AtomicU64::new(vault.store.last_change()),
            vault: Mutex::new(vault),
            clock,
            external,
            metrics,
            changed: Notify::new(),
            lease_needs_renewal: Notify::new(),
            assignments_revision: watch::Sender::new(None),
            is_unavailable: AtomicBool::new(false),
            is_restored: AtomicBool::new(false),
            has_rollouts: false,
            is_compared: watch::Sender::new(false),
            is_comparing: watch::Sender::new(false),
            locks: ModuleLocks::default(),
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
            Some("standby: another vault is active")
        } else if self.assignments_revision.borrow().is_none() {
            Some("waiting for the module assignments")
        } else if self.is_unavailable.load(Ordering::Relaxed) {
            Some("the key-value store is not available")
        } else if self.vault().withheld_secrets().next().is_some() {
            Some(
                "running, but the mesh was restored from a backup: set the secrets listed in the vault's log again",
            )
        } else if self.is_restored.load(Ordering::Relaxed) && !self.vault().has_replaced_losses() {
            Some(
                "running, but the vault's store was restored from a backup: repeat the changes made since the \
                 backup, and restart the vault",
            )
        } else {
            None
        }
    }

    pub(super) fn now(&self) -> WallClock {
        (self.clock)()
    }

    /// For operations that don't access the disk. Others use [`VaultService::on_vault`].
    pub(crate) fn vault(&self) -> MutexGuard<'_, Vault> {
        self.vault.lock()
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

    /// Answers a request for a value. Returns `None` while only some of its module's new values are stored,
    /// or the declaration may be older than they are, so that the machine gets no mixture of old and new ones.
    ///
    /// # Errors
    /// [`SecretError`]. No reply may be sent then.
    pub(crate) async fn get(
        self: &Arc<Self>,
        requester: Requester,
        request: GetRequest,
        now: WallClock,
    ) -> Result<Option<SecretAnswer>, SecretError> {
        let account = requester.account.clone();
        let name = request.name.clone();
        let module = module_of(&name.to_string()).to_owned();
        let _lock = self.locks.read(&module).await;

        // This comes before the value is read, so that an old value never gets a newer version or context.
        let checked = self.on_vault(move |vault| {
            let record = vault.module_record(&module)?;
            if record.writing.is_some() || vault.modules_awaiting_history.contains(&module) {
                return Ok(None);
            }

            let node = account.node().unwrap_or_default();
            let access = match may_get(&vault.rules, &vault.assignments, &account, &name) {
                Ok(access) => {
                    let source = vault.source(&record, &access.names, node)?;
                    Ok((access, source))
                }
                Err(denied) => Err(denied),
            };
            let version = vault.answer_version(&name.to_string(), node);
            Ok(Some(CheckedSecretRequest { access, version, context: vault.context(&record, &name, node)? }))
        });
        let Some(CheckedSecretRequest { access, version, mut context }) = checked.await? else {
            return Ok(None);
        };

        let found = match access {
            Ok((access, SecretSource::Stored(names))) => {
                separate_refusal(self.values(now).find(&requester, &ReadAccess { names, ..access }).await)?
            }
            Ok((_, SecretSource::Staged(value))) => Ok(Some(FoundValue { value, version })),
            // A provider's client of an earlier release would drop the consumer whose credential is absent.
            Ok((_, SecretSource::Lost)) if !matches!(request.name, SecretName::Own { .. }) => {
                return Ok(None);
            }
            Ok((_, SecretSource::Lost)) => {
                context.get_or_insert_default().is_lost = true;
                Ok(None)
            }
            Err(denied) => Err(denied.to_string()),
        };

        let answer = self.on_vault(move |vault| match found {
            Ok(mut found) => {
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
    pub(crate) async fn put(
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
                separate_refusal(self.values(now).write(&name, &value, Some(&requester)).await)?
            }
            Err(error) => Err(error.to_string()),
        };

        let reply = self.on_vault(move |vault| match stored {
            Ok(version) => {
                vault.record(&AuditEntry { version, ..record })?;
                Ok(PutReply::Stored { version })
            }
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
            OperatorRequest::Revision(RevisionRequest::Prepare { module, values, batch, pace }) => {
                self.prepare(&module, values, batch, pace).await
            }
            OperatorRequest::Revision(RevisionRequest::Undo { names, at_once }) => {
                self.undo(names, at_once).await
            }
            OperatorRequest::Revision(RevisionRequest::Withdraw { name }) => self.withdraw(name).await,
        };

        self.changed.notify_one();
        done.unwrap_or_else(|error| {
            tracing::warn!(error = causes(&error), "could not process an operator's request");
            AdminReply::Error(causes(&error))
        })
    }

    async fn carry_out(self: &Arc<Self>, request: AdminRequest) -> Result<AdminReply, SecretError> {
        let now = self.now();

        match request {
            AdminRequest::SetAll { values, at_once, is_held } => self.set_all(values, at_once, is_held).await,
            AdminRequest::Set { name, value, at_once } => self.set(&name, value, at_once).await,
            AdminRequest::Rotate { name, random, at_once } => self.rotate(&name, random, at_once).await,
            AdminRequest::Delete { name } => self.delete(&name, None).await,
            AdminRequest::List => {
                self.values(now).refresh().await?;
                Ok(AdminReply::Values(self.vault().list()))
            }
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

    pub(crate) async fn set(
        self: &Arc<Self>,
        name: &str,
        value: SecretValue,
        at_once: bool,
    ) -> Result<AdminReply, SecretError> {
        check_value(name, &value)?;
        self.replace(secret_name(name)?, value, at_once, WriteIntent::default()).await
    }

    /// Replaces a value with a new random one of this many bytes.
    pub(crate) async fn rotate(
        self: &Arc<Self>,
        name: &str,
        bytes: usize,
        at_once: bool,
    ) -> Result<AdminReply, SecretError> {
        let name = secret_name(name)?;
        let value = generate(bytes)?;
        if !self.values(self.now()).exists(&name).await? {
            return Err(SecretError::Absent(name));
        }

        self.replace(name, value, at_once, WriteIntent { is_generated: true, ..WriteIntent::default() }).await
    }

    /// Writes or stages one value, even if it is the same as before.
    async fn replace(
        self: &Arc<Self>,
        name: String,
        value: SecretValue,
        at_once: bool,
        intent: WriteIntent,
    ) -> Result<AdminReply, SecretError> {
        let is_staged = !at_once && self.needs_rollout(&name).await?;
        let staged_in = is_staged.then(new_batch_id);
        let values = vec![NewValue { name: name.clone(), value: Some(value), staged_in }];

        let stored = self.edit(module_of(&name)).await?.write(WriteIntent { values, ..intent }).await?;
        Ok(match stored.first() {
            Some((_, version)) => AdminReply::Version(*version),
            None => AdminReply::Staged(name),
        })
    }

    async fn withdraw(self: &Arc<Self>, name: String) -> Result<AdminReply, SecretError> {
        let is_staged = self.deletion_needs_rollout(&secret_name(&name)?).await?;
        self.delete(&name, is_staged.then(new_batch_id)).await
    }

    /// Deletes a value for all machines, or stages that in a batch. A value that is only staged goes too.
    pub(crate) async fn delete(
        self: &Arc<Self>,
        name: &str,
        staged_in: Option<SecretBatchId>,
    ) -> Result<AdminReply, SecretError> {
        let name = secret_name(name)?;
        let mut editor = self.edit(module_of(&name)).await?;
        let was_staged = editor.record().staged.contains_key(&name);

        let values = vec![NewValue { name: name.clone(), value: None, staged_in }];
        let deleted = editor.write(WriteIntent { values, ..WriteIntent::default() }).await?;
        // A first value that was rolled back has left nothing else to delete.
        let was_rolled_back = self.accept_rollback(&name).await?;

        match staged_in {
            Some(_) => Ok(AdminReply::Staged(name)),
            None if deleted.is_empty() && !was_staged && !was_rolled_back => Err(SecretError::Absent(name)),
            None => Ok(AdminReply::Deleted(name)),
        }
    }
}

fn separate_refusal<T>(result: Result<T, SecretError>) -> Result<Result<T, String>, SecretError> {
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
