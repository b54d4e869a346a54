//! The vault's part in the rollout of a secret.
//!
//! The new value, or the deletion, is staged beside the old value. `quartermaster-mesh serve` then has the
//! vault switch machines to it one by one, and finally commit or discard it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::revision::{is_for_other_machine, module_of, split_target};
use quartermaster_mesh_proto::rollout::{ServiceReply, StagedSecret, StagingAction};

use super::editor::ModuleEditor;
use super::operations::VaultService;
use crate::vault::record::{ChangeEvent, ModuleChanges, NewValue, WriteIntent, new_batch_id};
use crate::vault::staging::TAKEN_OVER;
use crate::vault::{SecretError, Vault};

impl VaultService {
    /// Whether a new value of this secret needs a rollout, because a module that uses it has a policy. The first
    /// value only does if machines are waiting for it.
    pub(super) async fn needs_rollout(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        if !self.has_rollouts {
            return Ok(false);
        }

        let is_first = !self.replaces_value(name).await?;
        // A new vault takes values before it can reach a broker.
        if is_first && !self.vault().has_keys() {
            return Ok(false);
        }
        self.ask_policies(
            name,
            if is_first { Vault::first_value_needs_rollout } else { Vault::new_value_needs_rollout },
        )
        .await
    }

    pub(super) async fn deletion_needs_rollout(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        let (_, target) = split_target(name);
        let may_need_one = self.has_rollouts && target.is_some();
        if !may_need_one {
            return Ok(false);
        }

        // The value that would take its place may just have been written into an external store.
        self.values(self.now()).refresh().await?;
        self.ask_policies(name, Vault::deleting_needs_rollout).await
    }

    async fn ask_policies(&self, name: &str, ask: fn(&Vault, &str) -> bool) -> Result<bool, SecretError> {
        // The policies are in the assignments, and any revision of those will do.
        if !self.wait_for_assignments(0).await {
            return Err(SecretError::NotLoaded);
        }
        Ok(ask(&self.vault(), name))
    }

    /// Whether machines may have another value now. The first one for a group or machine replaces a shared
    /// one.
    pub(super) async fn replaces_value(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        let values = self.values(self.now());
        if values.exists(name).await? {
            return Ok(true);
        }

        let (shared, Some(_)) = split_target(name) else { return Ok(false) };
        let has_group_values = self.vault().has_group_values(shared);
        Ok(has_group_values || values.exists(shared).await?)
    }

    pub(super) async fn list_staged(self: &Arc<Self>) -> Result<ServiceReply, SecretError> {
        self.require_comparison().await?;
        let records = self.on_vault(|vault| Ok(vault.all_module_records()?)).await?;

        let now = self.now();
        let mut secrets = Vec::new();
        let mut held = Vec::new();
        let usable = records
            .values()
            .flat_map(|record| record.staged.iter().filter(|(name, _)| record.usable_staged(name).is_some()));
        for (name, staged) in usable {
            secrets.push(StagedSecret { name: name.clone(), version: staged.version });
            if staged.is_held(now) {
                held.push(name.clone());
            }
        }
        Ok(ServiceReply::Staged(secrets, held))
    }

    /// Acts on a staged value, and on all that were staged together with it.
    pub(super) async fn advance(
        self: &Arc<Self>,
        secret: StagedSecret,
        action: StagingAction,
    ) -> Result<ServiceReply, SecretError> {
        self.require_comparison().await?;
        if !self.wait_for_assignments(0).await {
            return Err(SecretError::NotLoaded);
        }

        let mut editor = self.edit(module_of(&secret.name)).await?.on_behalf_of(Account::Service.name());
        let names = affected_by(editor.record(), &secret, &action);
        if !names.contains(&secret.name) {
            let reason = "the secret that was being rolled out has been replaced or deleted in the vault";
            return Ok(ServiceReply::Refused(reason.to_owned()));
        }

        // This comes first, because `serve` only repeats the request while the values are staged.
        if matches!(action, StagingAction::Abandon | StagingAction::Discard) {
            let (names, now) = (names.clone(), self.now());
            self.on_vault(move |vault| {
                Ok(names.iter().try_for_each(|name| vault.note_rollback(name, now))?)
            })
            .await?;
        }

        match action {
            StagingAction::Apply(node) => return editor.switch(secret, names, node, true).await,
            StagingAction::Revert(node) => return editor.switch(secret, names, node, false).await,
            StagingAction::Release => editor.apply(ChangeEvent::Release(names)).await?,
            StagingAction::Abandon => editor.apply(ChangeEvent::Abandon(names)).await?,
            StagingAction::Discard => editor.apply(ChangeEvent::Discard(names)).await?,
            StagingAction::Commit => editor.commit(names).await?,
        }
        Ok(ServiceReply::Done)
    }

    /// Continues the work of another vault with the same store of values: its staged ones replace this
    /// one's.
    pub(super) async fn take_over(self: &Arc<Self>) -> Result<(), SecretError> {
        let now = self.now();
        let Some(shared) = self.values(now).shared().await? else { return Ok(()) };

        let records = self.on_vault(|vault| Ok(vault.all_module_records()?)).await?;
        let mut modules: BTreeMap<_, _> = records.into_keys().map(|module| (module, Vec::new())).collect();
        let staged_in = Some(new_batch_id());
        for (name, value) in shared {
            modules.entry(module_of(&name).to_owned()).or_default().push(NewValue { name, value, staged_in });
        }

        // An interrupted change is replaced too, because the other vault may have changed its values since.
        for (module, values) in modules {
            let mut editor = self.edit_without_finishing(&module).await?;
            let mut ended: BTreeSet<_> = editor.record().staged.keys().cloned().collect();
            ended.retain(|name| values.iter().all(|new| new.name != *name));

            editor.adopt(values).await?;
            editor.apply(ChangeEvent::Discard(ended)).await?;
        }

        // This row raises the versions of all answers. The other vault has numbered its changes separately,
        // and machines refuse a version lower than their last.
        self.on_vault(move |vault| Ok(vault.store.put_marker(TAKEN_OVER, now)?)).await
    }
}

/// The names that were staged together with `secret`. An action for one machine leaves out those of others.
fn affected_by(record: &ModuleChanges, secret: &StagedSecret, action: &StagingAction) -> BTreeSet<String> {
    let is_affected = |name: &&String| match action {
        StagingAction::Apply(node) | StagingAction::Revert(node) => {
            **name == secret.name || !is_for_other_machine(name, node)
        }
        _ => true,
    };

    let batch = record.staged.iter().filter(|(_, staged)| staged.version == secret.version);
    batch.map(|(name, _)| name).filter(is_affected).cloned().collect()
}

impl ModuleEditor<'_> {
    /// Gives a machine the staged values with these names, or the old ones. The reply has its version of
    /// `secret`.
    async fn switch(
        &mut self,
        secret: StagedSecret,
        names: BTreeSet<String>,
        node: String,
        is_applied: bool,
    ) -> Result<ServiceReply, SecretError> {
        // Their rollout has begun, so they no longer wait for a command to start it.
        let now = self.service.now();
        if names.iter().filter_map(|name| self.record().staged.get(name)).any(|staged| staged.is_held(now)) {
            self.apply(ChangeEvent::Release(names.clone())).await?;
        }

        let switched = self.service.on_vault(move |vault| {
            for name in names.into_iter().filter(|name| *name != secret.name) {
                vault.switch(&StagedSecret { name, version: secret.version }, &node, is_applied, now)?;
            }
            Ok(vault.switch(&secret, &node, is_applied, now)?)
        });
        switched.await.map(ServiceReply::Version)
    }

    /// Makes these staged changes for all machines. What was prepared for their names meanwhile stays.
    async fn commit(&mut self, names: BTreeSet<String>) -> Result<(), SecretError> {
        let mut values = Vec::new();
        for name in names {
            let value = self.latest(&name).await?;
            values.push(NewValue { name, value, staged_in: None });
        }

        let intent = WriteIntent { values, ..WriteIntent::default() };
        self.carry_out(ChangeEvent::Begin { intent, named: BTreeSet::new() }).await.map(drop)
    }
}
