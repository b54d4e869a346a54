//! Changes several secrets of a module as one batch, so that no machine sees only some of the new values.
//!
//! A batch takes effect at once (`set_all`), or is prepared and waits until the mesh's signed declaration
//! names it. Each value is then either stored for all machines, or staged for a rollout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::is_bucket_name;
use quartermaster_mesh_proto::restore::ModuleHistory;
use quartermaster_mesh_proto::revision::{
    BatchRequest, ListedModule, SecretBatchId, group_of, module_of, split_target,
};
use quartermaster_mesh_proto::rollout::ShortDigest;

use super::AdminReply;
use super::editor::ModuleEditor;
use super::operations::VaultService;
use super::restore::MAX_NAMED;
use crate::vault::record::{ChangeEvent, NewValue, StagedState, WriteIntent, new_batch_id};
use crate::vault::withheld::secrets_to_withhold;
use crate::vault::{SecretError, SecretValue, StorageError, Vault, check_value, secret_name};

/// When machines get new values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SecretPace {
    AtOnce,
    /// In a rollout, if the module is currently assigned with a rollout policy.
    ByPolicy,
    /// In the rollout that the sender is about to start.
    InRollout,
}

/// What to do with the values that an operator has sent for one module.
#[derive(Default)]
struct PlannedValues {
    new: Vec<NewValue>,
    /// The names and versions of those that need a rollout, including those that are staged already.
    staged: Vec<(String, u64)>,
}

impl VaultService {
    /// Refuses a value for a group that can't exist.
    pub(super) fn group_refusal(&self, name: &str) -> Option<AdminReply> {
        let group = group_of(name)?.strip_prefix('@')?;
        let reason = match group {
            "all" => format!("to set a secret for all machines, use {}", split_target(name).0),
            _ if !self.has_rollouts => {
                "a mesh with a fixed list of broker users has no groups: specify a machine".to_owned()
            }
            group if is_bucket_name(group) => return None,
            _ => "the name of a group may only contain letters, digits, `_` and `-`".to_owned(),
        };
        Some(AdminReply::Error(format!("no machine can get {name}: {reason}")))
    }

    /// Sets several values. With `is_held`, the staged ones wait for the sender to start their rollout.
    ///
    /// Nothing is stored unless all names and values are valid, and no machine or rollout sees only some of
    /// a module's values.
    pub(super) async fn set_all(
        self: &Arc<Self>,
        values: Vec<(String, SecretValue)>,
        at_once: bool,
        is_held: bool,
    ) -> Result<AdminReply, SecretError> {
        let pace = if at_once { SecretPace::AtOnce } else { SecretPace::ByPolicy };

        let mut modules = BTreeMap::<String, Vec<_>>::new();
        for (name, value) in values {
            modules.entry(module_of(&name).to_owned()).or_default().push((name, value));
        }

        // The modules are locked in the order of their names, so two requests can't block each other.
        let mut plans = Vec::new();
        for (module, values) in modules {
            let editor = self.edit(&module).await?;
            let named = values.iter().map(|(name, _)| name.clone()).collect();
            let planned = editor.plan_values(values, new_batch_id(), pace).await?;
            plans.push((editor, named, planned));
        }

        let mut stored = Vec::new();
        let mut staged = Vec::new();
        for (mut editor, named, planned) in plans {
            let intent = WriteIntent { values: planned.new, is_held, ..WriteIntent::default() };
            stored.extend(editor.carry_out(ChangeEvent::Begin { intent, named }).await?);
            staged.extend(planned.staged);
        }
        Ok(AdminReply::Changed { stored, staged })
    }

    /// Keeps the new values of one module until their batch is declared. The reply gives the batch as their
    /// version.
    pub(super) async fn prepare(
        self: &Arc<Self>,
        module: &str,
        values: Vec<(String, SecretValue)>,
        batch: SecretBatchId,
        pace: SecretPace,
    ) -> Result<AdminReply, SecretError> {
        let mut editor = self.edit(module).await?;

        let PlannedValues { new, staged } = editor.plan_values(values, batch, pace).await?;
        let unstaged = new.iter().filter(|new| new.staged_in.is_none());
        let stored = unstaged.map(|new| (new.name.clone(), batch.0)).collect();

        if !new.is_empty() {
            editor.apply(ChangeEvent::Prepare(batch, new)).await?;
        }
        Ok(AdminReply::Changed { stored, staged })
    }

    /// Returns the batches of all modules. Before that, it activates batches if the request asks for it: it
    /// writes the prepared values that the declaration now names, and records which batches machines get.
    pub(super) async fn answer_batches(
        self: &Arc<Self>,
        request: BatchRequest,
    ) -> Result<BTreeMap<String, ListedModule>, SecretError> {
        self.wait_for_comparison().await;

        if let BatchRequest::ActivateBatches {
            module,
            expected,
            active,
            declared,
            expected_history,
            history,
        } = request
        {
            self.require_comparison().await?;
            let mut editor = self.edit(&module).await?;

            let known_history = self.vault().history_id(&module, &editor.record().history);
            let is_expected = expected == editor.record().batches()
                && expected_history.is_none_or(|id| id == known_history);
            if is_expected {
                // This comes first, so that no machine gets a secret with a batch that it doesn't fit.
                if let Some(history) = history {
                    editor.apply_history(&module, *history).await?;
                }
                editor.carry_out(ChangeEvent::Activate { expected, active, declared }).await?;
                self.changed.notify_one();
            }
        }

        self.on_vault(|vault| Ok(vault.list_modules()?)).await
    }
}

impl Vault {
    /// The modules that have a record or a secret.
    fn list_modules(&mut self) -> Result<BTreeMap<String, ListedModule>, StorageError> {
        let mut records = self.all_module_records()?;
        let with_secrets: BTreeSet<_> = self.store.rows_below("own/").map(|name| module_of(name)).collect();
        for module in with_secrets {
            records.entry(module.to_owned()).or_default();
        }

        let needed: BTreeSet<_> = self.withheld_secrets().collect();
        let listed = records.into_iter().map(|(module, record)| {
            let history = Some(self.history_id(&module, &record.history));
            let newer_secrets =
                record.newer_secrets().filter(|name| needed.contains(name)).cloned().collect();
            (module, ListedModule { batches: record.batches(), history, newer_secrets })
        });
        Ok(listed.collect())
    }

    /// A module that awaits its history gets an ID that no history has, so that `serve` sends the present one.
    fn history_id(&self, module: &str, history: &ModuleHistory) -> ShortDigest {
        if self.modules_awaiting_history.contains(module) { ShortDigest(0) } else { history.id() }
    }
}

impl ModuleEditor<'_> {
    /// Records what the declaration says about the module, and withholds the secrets that don't fit it.
    async fn apply_history(&mut self, module: &str, history: ModuleHistory) -> Result<(), SecretError> {
        let ages = self.service.vault().secret_ages(module, &history);
        let withheld = secrets_to_withhold(self.record(), &history, &ages);
        for name in withheld.keys().take(MAX_NAMED) {
            tracing::error!(
                name,
                lost = withheld.len(),
                "the vault's store or the declared state was restored from a backup, so this secret is \
                 withheld from all machines: set or delete it again"
            );
        }

        self.apply(ChangeEvent::Declared(history, withheld)).await?;
        self.service.vault().modules_awaiting_history.remove(module);
        Ok(())
    }

    /// Works out which values are new, and which of them are staged. If one needs a rollout, so do all that
    /// replace another or are waited for, because a machine must switch to them together.
    async fn plan_values(
        &self,
        values: Vec<(String, SecretValue)>,
        batch: SecretBatchId,
        pace: SecretPace,
    ) -> Result<PlannedValues, SecretError> {
        let mut planned = PlannedValues::default();
        let mut has_rollout = pace == SecretPace::InRollout;

        for (name, value) in values {
            let name = secret_name(&name)?;
            check_value(&name, &value)?;

            // With `AtOnce`, even an equal value is written: it may only be staged, and all are to get it
            // now.
            if pace != SecretPace::AtOnce && self.already_has(&name, &value).await? {
                if let Some(staged) = self.record().staged.get(&name) {
                    planned.staged.push((name, staged.version));
                } else {
                    // After a rollback, this says that the operator wants the old value.
                    self.service.accept_rollback(&name).await?;
                }
                continue;
            }

            if pace == SecretPace::ByPolicy && self.service.needs_rollout(&name).await? {
                has_rollout = true;
            }
            planned.new.push(NewValue { name, value: Some(value), staged_in: None });
        }

        for new in &mut planned.new {
            let service = &self.service;
            if has_rollout
                && (service.replaces_value(&new.name).await? || service.needs_rollout(&new.name).await?)
            {
                new.staged_in = Some(batch);
                planned.staged.push((new.name.clone(), batch.0));
            }
        }
        Ok(planned)
    }

    /// Whether machines get this value without a further change.
    async fn already_has(&self, name: &str, value: &SecretValue) -> Result<bool, SecretError> {
        let is_in_effect = match self.record().usable_staged(name) {
            Some(staged) => staged.standing != StagedState::Abandoned,
            None => !self.service.vault().is_lost(name),
        };
        Ok(is_in_effect && self.latest(name).await?.as_ref() == Some(value))
    }
}
