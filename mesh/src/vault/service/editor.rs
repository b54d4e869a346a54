//! Carries out the transitions of a module's record, and the writes that it asks for.
//!
//! A [`ModuleEditor`] is the only way to change a module's secrets or its record. It holds the module's lock,
//! which answers to machines share, so no answer has an old value with a new version. Modules don't wait for
//! each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_common::text::causes;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

use super::operations::VaultService;
use crate::logged::OrLog as _;
use crate::vault::record::{ChangeEvent, ModuleChanges, NewValue, WriteIntent};
use crate::vault::staging::StagedValues;
use crate::vault::{ADMIN, AuditEntry, AuditOutcome, ExternalError, Operation, SecretError, SecretValue};

/// How often a change that was interrupted is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The names that a change has stored for all machines, with their versions. A deletion that has found a
/// value is listed with the version 0.
pub(super) type StoredVersions = Vec<(String, u64)>;

/// The locks that are in use, by module.
#[derive(Default)]
pub(super) struct ModuleLocks(Mutex<BTreeMap<String, Weak<RwLock<()>>>>);

impl ModuleLocks {
    fn of(&self, module: &str) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock();
        if let Some(known) = locks.get(module).and_then(Weak::upgrade) {
            return known;
        }

        let new = Arc::default();
        locks.retain(|_, known| known.strong_count() > 0);
        locks.insert(module.to_owned(), Arc::downgrade(&new));
        new
    }

    /// Keeps the module's secrets as they are.
    pub(super) async fn read(&self, module: &str) -> OwnedRwLockReadGuard<()> {
        self.of(module).read_owned().await
    }
}

pub(super) struct ModuleEditor<'a> {
    pub service: &'a Arc<VaultService>,
    module: String,
    record: Arc<ModuleChanges>,
    /// The account that the audit log names for the end of a staged value.
    by: String,
    _lock: OwnedRwLockWriteGuard<()>,
}

impl VaultService {
    /// Waits until the module's secrets can be changed, and finishes a change that was interrupted.
    pub(super) async fn edit(self: &Arc<Self>, module: &str) -> Result<ModuleEditor<'_>, SecretError> {
        let mut editor = self.edit_without_finishing(module).await?;
        editor.finish().await?;
        Ok(editor)
    }

    /// Like [`Self::edit`], for a record whose interrupted change may be out of date.
    pub(super) async fn edit_without_finishing(
        self: &Arc<Self>,
        module: &str,
    ) -> Result<ModuleEditor<'_>, SecretError> {
        let guard = self.locks.of(module).write_owned().await;

        let name = module.to_owned();
        let record = self.on_vault(move |vault| Ok(vault.module_record(&name)?)).await?;
        Ok(ModuleEditor {
            service: self,
            module: module.to_owned(),
            record,
            by: ADMIN.to_owned(),
            _lock: guard,
        })
    }
}

impl ModuleEditor<'_> {
    pub(super) fn record(&self) -> &ModuleChanges {
        &self.record
    }

    /// Names another account than the operators' in the audit log.
    pub(crate) fn on_behalf_of(self, by: String) -> Self {
        Self { by, ..self }
    }

    fn next(&self, event: ChangeEvent) -> ModuleChanges {
        ModuleChanges::clone(&self.record).next(event, self.service.now())
    }

    /// Makes a transition that writes no value.
    pub(super) async fn apply(&mut self, event: ChangeEvent) -> Result<(), SecretError> {
        self.save(self.next(event), StagedValues::new()).await
    }

    /// Writes these values as one change, in place of those that are prepared for their names.
    pub(super) async fn write(&mut self, intent: WriteIntent) -> Result<StoredVersions, SecretError> {
        let named = intent.values.iter().map(|new| new.name.clone()).collect();
        self.carry_out(ChangeEvent::Begin { intent, named }).await
    }

    /// Makes a transition, and the writes that it asks for.
    pub(super) async fn carry_out(&mut self, event: ChangeEvent) -> Result<StoredVersions, SecretError> {
        let begun = self.next(event);
        let Some(intent) = begun.writing.as_ref().filter(|intent| !intent.is_single_step()) else {
            // If a single step fails, nothing has happened, and nothing is tried again.
            self.record = Arc::new(begun);
            return self.finish().await;
        };

        let now = self.service.now();
        let previous = self.service.values(now).values_to_restore(&intent.values).await?;
        self.save(begun.next(ChangeEvent::Observed(previous), now), StagedValues::new()).await?;
        self.finish().await
    }

    /// Writes the values of the record's intent, if it has one.
    async fn finish(&mut self) -> Result<StoredVersions, SecretError> {
        let record = Arc::clone(&self.record);
        let Some(intent) = &record.writing else { return Ok(Vec::new()) };

        match self.write_values(intent).await {
            Ok(stored) => {
                self.complete().await?;
                Ok(stored)
            }
            // Trying again would block the module's secrets for good.
            Err(refusal @ SecretError::External(ExternalError::Refused(_))) if !intent.is_single_step() => {
                self.revert_partial_write(intent).await?;
                self.apply(ChangeEvent::Cancelled).await?;
                Err(refusal)
            }
            Err(error) => Err(error),
        }
    }

    /// Stages values that the store already shares.
    pub(super) async fn adopt(&mut self, values: Vec<NewValue>) -> Result<(), SecretError> {
        let intent = WriteIntent { values, ..WriteIntent::default() };
        self.record = Arc::new(self.next(ChangeEvent::Begin { intent, named: [].into() }));
        self.complete().await
    }

    async fn complete(&mut self) -> Result<(), SecretError> {
        let values = self.record.writing.iter().flat_map(|intent| &intent.values);
        let staged = values.filter(|new| new.staged_in.is_some());
        let staged = staged.filter_map(|new| Some((new.name.clone(), new.value.clone()?))).collect();

        self.save(self.next(ChangeEvent::Written), staged).await
    }

    async fn save(&mut self, record: ModuleChanges, values: StagedValues) -> Result<(), SecretError> {
        let now = self.service.now();
        for (name, staged) in &self.record.staged {
            let stays = record.staged.get(name).is_some_and(|next| next.is_deletion == staged.is_deletion);
            if stays {
                continue;
            }

            match self.service.values(now).unshare(name, staged.is_deletion).await {
                // The new values are written, and trying again would block the module's secrets for good.
                Err(error @ SecretError::External(ExternalError::Refused(_)))
                    if self.record.writing.is_some() =>
                {
                    tracing::warn!(
                        name,
                        error = causes(&error),
                        "could not delete the copy of a secret that was staged for a rollout from the key-value store"
                    );
                }
                result => result?,
            }
        }

        let record = Arc::new(record);
        let saved = Arc::clone(&record);
        let module = self.module.clone();
        let by = self.by.clone();
        self.service
            .on_vault(move |vault| vault.save_module_record(&module, saved, values, &by, now))
            .await?;

        self.record = record;
        Ok(())
    }

    async fn write_values(&self, intent: &WriteIntent) -> Result<StoredVersions, SecretError> {
        let outcome = if intent.is_generated { AuditOutcome::Made } else { AuditOutcome::Stored };

        let mut stored = Vec::new();
        for NewValue { name, value, staged_in } in &intent.values {
            if staged_in.is_some() {
                self.service.values(self.service.now()).share(name, value.as_ref()).await?;
            } else if let Some(version) = self.store(name, value.as_ref(), outcome).await? {
                stored.push((name.clone(), version));
            }
        }
        Ok(stored)
    }

    /// Sets or deletes a value for all machines. Returns `None` if there was nothing to delete.
    async fn store(
        &self,
        name: &str,
        value: Option<&SecretValue>,
        outcome: AuditOutcome,
    ) -> Result<Option<u64>, SecretError> {
        let service = self.service;
        let now = service.now();

        let entry = if let Some(value) = value {
            let version = service.values(now).write(name, value, None).await?;
            Some(AuditEntry { version, ..AuditEntry::new(now, Operation::Set, ADMIN, name, outcome) })
        } else {
            let existed = service.values(now).delete(name).await?;
            existed.then(|| AuditEntry::new(now, Operation::Delete, ADMIN, name, AuditOutcome::Deleted))
        };

        let version = entry.as_ref().map(|entry| entry.version);
        if let Some(entry) = entry {
            service.on_vault(move |vault| vault.record(&entry)).await?;
        }
        Ok(version)
    }

    /// Undoes the part of a change that the store accepted before it refused the rest.
    async fn revert_partial_write(&self, intent: &WriteIntent) -> Result<(), SecretError> {
        let values = self.service.values(self.service.now());

        for (name, value) in &intent.previous {
            if values.read(name).await? != *value {
                self.store(name, value.as_ref(), AuditOutcome::Stored).await?;

                // No machine has had the value that this has replaced, so `vault undo` must not set it.
                let (name, now) = (name.clone(), self.service.now());
                self.service.on_vault(move |vault| Ok(vault.keep_previous(&name, None, now)?)).await?;
            }
        }

        // The record still has the earlier staged values. The store may refuse these names again, which only
        // a vault that takes over would notice.
        for new in intent.values.iter().filter(|new| new.staged_in.is_some()) {
            values.unshare(&new.name, new.value.is_none()).await.or_log("remove a staged secret");
            if self.record.staged.contains_key(&new.name) {
                let earlier = self.latest(&new.name).await?;
                values.share(&new.name, earlier.as_ref()).await.or_log("restore a staged secret");
            }
        }
        Ok(())
    }

    /// The value that a name has, or would have after its rollout.
    pub(super) async fn latest(&self, name: &str) -> Result<Option<SecretValue>, SecretError> {
        match self.record.staged.get(name) {
            Some(staged) if staged.is_deletion => Ok(None),
            Some(_) => {
                let name = name.to_owned();
                self.service.on_vault(move |vault| Ok(vault.staged_value(&name)?)).await
            }
            None => self.service.values(self.service.now()).read(name).await,
        }
    }
}

/// Finishes the changes that a crash or an outage of the store has interrupted. Never ends.
pub(super) async fn finish_interrupted_changes(service: &Arc<VaultService>) {
    // Can't fail, because the sender lives as long as `service`.
    let _ = service.is_compared.subscribe().wait_for(|is_compared| *is_compared).await;

    loop {
        if let Err(error) = service.finish_changes().await {
            tracing::warn!(error = causes(&error), "could not finish a change of several secrets");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl VaultService {
    /// Tries each module, and returns the last failure.
    pub(crate) async fn finish_changes(self: &Arc<Self>) -> Result<(), SecretError> {
        let records = self.on_vault(|vault| Ok(vault.all_module_records()?)).await?;

        let mut result = Ok(());
        for (module, _) in records.iter().filter(|(_, record)| record.writing.is_some()) {
            result = self.edit(module).await.map(drop).and(result);
            self.changed.notify_one();
        }
        result
    }
}
