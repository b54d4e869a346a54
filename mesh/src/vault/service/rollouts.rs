//! The vault's part in the rollout of a secret.
//!
//! The new value is *staged* beside the old one. `quartermaster-mesh serve` then has the vault switch
//! machines to it one by one, and finally commit or discard it. With an external store, staged values are
//! also kept there, for a standby vault that takes over.
//!
//! The lock `staging` is held for writing while a staged value changes, so that no reply has an old value
//! with a new version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::operations::VaultService;
use crate::lock;
use crate::vault::batches::{NewValue, SecretChange, changing_row};
use crate::vault::staging::{TAKEN_OVER, staged_row};
use crate::vault::{ADMIN, ExternalValue, SecretError, SecretValue};
use crate::wire::accounts::Account;
use crate::wire::revision::{is_for_other_machine, split_target};
use crate::wire::rollout::{ServiceReply, StagedSecret, StagingAction};
use crate::wire::vault::MAX_VALUE;

/// How long a staged value is *held*: `serve` leaves it to the operator's command to start its rollout,
/// together with the command's other changes. The limit covers a command that was killed.
const HOLD: Duration = Duration::from_secs(30);

/// The value that a name has, or would have after its rollout.
pub(super) struct LatestSecret {
    pub value: Option<SecretValue>,
    /// Set if the value is staged.
    pub staged_version: Option<u64>,
}

impl VaultService {
    /// Whether a new value of this secret needs a rollout, because a module that uses it asks for gradual
    /// changes. The first value never does, since there is nothing to go back to.
    pub(super) async fn needs_rollout(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        // `has_rollouts` is false in a mesh without `serve`.
        if !self.has_rollouts || !self.replaces_value(name).await? {
            return Ok(false);
        }
        // The modules' policies are in their assignments to machines. Any revision of those will do, hence
        // the 0.
        if !self.has_assignments(0).await {
            return Err(SecretError::NotLoaded);
        }

        Ok(self.vault().has_policy(name))
    }

    /// Whether machines may have another value now. The first one for a group or machine replaces a shared
    /// one.
    pub(super) async fn replaces_value(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        if self.exists(name).await? {
            return Ok(true);
        }

        let (shared, Some(_)) = split_target(name) else { return Ok(false) };
        let has_group_values = self.vault().has_group_values(shared);
        Ok(has_group_values || self.exists(shared).await?)
    }

    /// Stages a value and returns its version. `staging` must be locked for writing.
    pub(super) async fn stage(self: &Arc<Self>, name: &str, value: SecretValue) -> Result<u64, SecretError> {
        if value.expose().len() > MAX_VALUE {
            return Err(SecretError::TooLong);
        }

        if let Some(external) = &self.external {
            let row = staged_row(name);
            let last = external.metadata(&row).await?.last;
            external.write(&row, &value, last).await?;
        }

        // A hold on an earlier value doesn't apply to this one.
        lock(&self.held).remove(name);

        let name = name.to_owned();
        let now = self.now();
        self.on_vault(move |vault| vault.stage(&name, &value, now)).await
    }

    /// Deletes the staged value, if there is one. `by` is the account for the audit log.
    ///
    /// `staging` must be locked for writing.
    pub(super) async fn unstage(self: &Arc<Self>, by: String, name: &str) -> Result<(), SecretError> {
        if !self.vault().store.has(&staged_row(name)) {
            return Ok(());
        }

        if let Some(external) = &self.external {
            external.delete(&staged_row(name)).await?;
        }

        let name = name.to_owned();
        let now = self.now();
        self.on_vault(move |vault| vault.unstage(&by, &name, now)).await
    }

    /// Changes a value for all machines at once. This ends a rollout of another value.
    pub(super) async fn change_now<T>(
        self: &Arc<Self>,
        name: &str,
        change: impl Future<Output = Result<T, SecretError>>,
    ) -> Result<T, SecretError> {
        if !self.vault().store.has(&staged_row(name)) {
            return change.await;
        }

        let _lock = self.staging.write().await;
        let changed = change.await?;
        self.unstage(ADMIN.to_owned(), name).await?;
        Ok(changed)
    }

    pub(super) async fn latest(self: &Arc<Self>, name: &str) -> Result<LatestSecret, SecretError> {
        let row = name.to_owned();
        let staged = self.on_vault(move |vault| Ok((vault.staged_value(&row)?, vault.staged_version(&row)?)));

        match staged.await? {
            (Some(value), version) => Ok(LatestSecret { value: Some(value), staged_version: Some(version) }),
            (None, _) => Ok(LatestSecret { value: self.stored(name).await?, staged_version: None }),
        }
    }

    /// The value that a name has outside of rollouts.
    pub(super) async fn stored(self: &Arc<Self>, name: &str) -> Result<Option<SecretValue>, SecretError> {
        let Some(external) = &self.external else {
            let name = name.to_owned();
            return self.on_vault(move |vault| Ok(vault.store.get(&name)?)).await;
        };

        Ok(match external.read(name).await? {
            ExternalValue::Found { value, .. } => Some(value),
            ExternalValue::Absent { .. } => None,
        })
    }

    pub(super) async fn list_staged(self: &Arc<Self>) -> Result<ServiceReply, SecretError> {
        let _lock = self.staging.read().await;
        let staged = self.on_vault(|vault| Ok(vault.staged()?)).await?;

        let mut held = lock(&self.held);
        held.retain(|_, since| since.elapsed() < HOLD);
        Ok(ServiceReply::Staged(staged, held.keys().cloned().collect()))
    }

    /// Acts on a staged value, and on all that were staged together with it.
    pub(super) async fn advance(
        self: &Arc<Self>,
        secret: StagedSecret,
        action: StagingAction,
    ) -> Result<ServiceReply, SecretError> {
        if !self.has_assignments(0).await {
            return Err(SecretError::NotLoaded);
        }

        let _lock = self.staging.write().await;
        let module = secret.parts().0.to_owned();
        // A change of several values is recorded before it is carried out. An interrupted one is completed
        // first.
        self.finish_change(&module).await?;

        let batch = self.affected_by(&secret, &action).await?;
        if !batch.contains(&secret) {
            return Ok(ServiceReply::Refused(
                "the new value was replaced or deleted in the vault".to_owned(),
            ));
        }

        // Any action ends the wait for the operator's command.
        lock(&self.held).retain(|name, _| batch.iter().all(|other| other.name != *name));

        let now = self.now();
        let by = Account::Service.name();
        let is_applied = matches!(action, StagingAction::Apply(_));
        match action {
            StagingAction::Apply(node) | StagingAction::Revert(node) => {
                let switched = self.on_vault(move |vault| {
                    for other in batch.iter().filter(|other| **other != secret) {
                        vault.switch(other, &node, is_applied, now)?;
                    }
                    Ok(vault.switch(&secret, &node, is_applied, now)?)
                });
                return switched.await.map(ServiceReply::Version);
            }
            StagingAction::Abandon => {
                // The values are being rolled back, so setting the same ones again must count as a change.
                lock(&self.abandoned).extend(batch.into_iter().map(|staged| (staged.name, staged.version)));
            }
            // It only ends the wait, which was done above.
            StagingAction::Release => {}
            StagingAction::Commit => {
                let mut values = Vec::new();
                for StagedSecret { name, .. } in batch {
                    let latest = self.latest(&name).await?;
                    if let Some(value) = latest.value {
                        values.push(NewValue { name, value, staged_in: None });
                    }
                }
                self.change_together(&module, SecretChange { by, values, activation: None }).await?;
            }
            StagingAction::Discard => {
                for staged in batch {
                    self.unstage(by.clone(), &staged.name).await?;
                }
            }
        }
        Ok(ServiceReply::Done)
    }

    /// The values that were staged together with `secret`, its *batch*, and so have the same version. An
    /// action for one machine leaves out those of other machines.
    async fn affected_by(
        self: &Arc<Self>,
        secret: &StagedSecret,
        action: &StagingAction,
    ) -> Result<Vec<StagedSecret>, SecretError> {
        let requested = secret.name.clone();
        let action = action.clone();
        let is_affected = move |name: &str| match &action {
            StagingAction::Apply(node) | StagingAction::Revert(node) => {
                name == requested || !is_for_other_machine(name, node)
            }
            _ => true,
        };

        let mut batch = self.on_vault(move |vault| Ok(vault.staged_where(is_affected)?)).await?;
        batch.retain(|other| other.version == secret.version);
        Ok(batch)
    }

    /// Continues the work of another vault with the same external store: its staged values replace this
    /// one's.
    pub(super) async fn take_over(self: &Arc<Self>) -> Result<(), SecretError> {
        let Some(external) = &self.external else { return Ok(()) };
        let _lock = self.staging.write().await;
        let now = self.now();

        // Copy all values that are staged in the external store.
        let mut names = BTreeSet::new();
        // The names of the modules' own secrets begin with `own/`.
        let mut folders = vec!["own".to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in external.list(&staged_row(&folder)).await? {
                let name = format!("{folder}/{entry}");
                if let Some(below) = name.strip_suffix('/') {
                    folders.push(below.to_owned());
                } else if let ExternalValue::Found { value, .. } = external.read(&staged_row(&name)).await? {
                    names.insert(name.clone());
                    self.on_vault(move |vault| vault.stage(&name, &value, now)).await?;
                }
            }
        }

        let taken = self.on_vault(move |vault| {
            // Interrupted changes are dropped, because the other vault may have changed their values since.
            for module in vault.changing_modules() {
                vault.store.delete(&changing_row(&module), now, &[])?;
            }

            for secret in vault.staged()?.into_iter().filter(|secret| !names.contains(&secret.name)) {
                vault.unstage(ADMIN, &secret.name, now)?;
            }

            // This row raises the versions of all answers. The other vault has numbered its changes
            // separately, and machines refuse a version lower than their last.
            Ok(vault.store.put_marker(TAKEN_OVER, now)?)
        });
        taken.await
    }
}
