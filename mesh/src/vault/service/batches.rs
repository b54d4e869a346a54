//! Changes several secrets of a module as one *batch*, so that no machine sees only some of the new values.
//!
//! A batch takes effect at once (`set_all`), or is *prepared* and waits until the mesh's signed declaration
//! names it. Each value is then either stored for all machines, or *staged* for a rollout that hands it out
//! machine by machine. An external store has no transactions, so a change is recorded before its values are
//! written, and finished later if it is interrupted.
//!
//! An *external store* is a service such as HashiCorp Vault that holds the values. The lock `staging` keeps
//! replies to machines from seeing a change halfway.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_runtime::text::causes;

use super::AdminReply;
use super::operations::VaultService;
use super::rollouts::LatestSecret;
use crate::lock;
use crate::vault::batches::{NewValue, SecretChange, changing_row};
use crate::vault::{ADMIN, ExternalError, SecretError, SecretValue, secret_name};
use crate::wire::is_bucket_name;
use crate::wire::revision::{BatchId, BatchRequest, ModuleBatches, group_of, module_of, split_target};
use crate::wire::vault::MAX_VALUE;

/// How often a change that was interrupted is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What an external store had before a change, by name.
type PreviousValues = Vec<(String, Option<SecretValue>)>;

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
                "a mesh with a fixed list of users has no groups: name a machine".to_owned()
            }
            group if is_bucket_name(group) => return None,
            _ => "the name of a group has only letters, digits, `_` and `-`".to_owned(),
        };
        Some(AdminReply::Error(format!("no machine can get {name}: {reason}")))
    }

    /// Works out which values are new, and which of them are staged. If one needs a rollout, so do all that
    /// replace another, because a machine must switch to them together.
    async fn plan_values(
        self: &Arc<Self>,
        values: Vec<(String, SecretValue)>,
        batch: BatchId,
        pace: SecretPace,
    ) -> Result<PlannedValues, SecretError> {
        let mut planned = PlannedValues::default();
        let mut has_rollout = pace == SecretPace::InRollout;

        for (name, value) in values {
            if value.expose().len() > MAX_VALUE {
                return Err(SecretError::TooLong);
            }

            let LatestSecret { value: latest, staged_version } = self.latest(&secret_name(&name)?).await?;

            // A staged value that is being rolled back will be discarded, so setting it again is a change.
            let is_abandoned =
                staged_version.is_some_and(|version| lock(&self.abandoned).get(&name) == Some(&version));
            let is_unchanged = latest.as_ref() == Some(&value) && !is_abandoned;
            // With `AtOnce`, even an equal value is written: it may only be staged, and all are to get it
            // now.
            if is_unchanged && pace != SecretPace::AtOnce {
                if let Some(version) = staged_version {
                    planned.staged.push((name, version));
                }
                continue;
            }

            if pace == SecretPace::ByPolicy && self.needs_rollout(&name).await? {
                has_rollout = true;
            }
            planned.new.push(NewValue { name, value, staged_in: None });
        }

        for new in &mut planned.new {
            if has_rollout && self.replaces_value(&new.name).await? {
                new.staged_in = Some(batch);
                planned.staged.push((new.name.clone(), batch.0));
            }
        }
        Ok(planned)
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
        let names: Vec<String> = values.iter().map(|(name, _)| name.clone()).collect();

        let mut modules = BTreeMap::<String, Vec<_>>::new();
        for (name, value) in values {
            modules.entry(module_of(&name).to_owned()).or_default().push((name, value));
        }

        let _lock = self.staging.write().await;
        let mut plans = Vec::new();
        for (module, values) in modules {
            self.finish_change(&module).await?;
            let planned = self.plan_values(values, BatchId::random(), pace).await?;
            plans.push((module, planned));
        }

        // Values that were prepared earlier for these names must not overwrite this change later.
        let now = self.now();
        self.on_vault(move |vault| {
            for name in &names {
                vault.supersede(name, now)?;
            }
            Ok(())
        })
        .await?;

        let mut stored = Vec::new();
        let mut staged = Vec::new();
        for (module, planned) in plans {
            let held = planned.new.iter().filter(|new| is_held && new.staged_in.is_some());
            let held: Vec<_> = held.map(|new| (new.name.clone(), Instant::now())).collect();

            let change = SecretChange { by: ADMIN.to_owned(), values: planned.new, activation: None };
            stored.extend(self.change_together(&module, change).await?);
            staged.extend(planned.staged);
            lock(&self.held).extend(held);
        }
        Ok(AdminReply::Changed { stored, staged })
    }

    /// Keeps the new values of one module until their batch is declared. The reply gives the batch as their
    /// version.
    pub(super) async fn prepare(
        self: &Arc<Self>,
        module: String,
        values: Vec<(String, SecretValue)>,
        batch: BatchId,
        pace: SecretPace,
    ) -> Result<AdminReply, SecretError> {
        let _lock = self.staging.write().await;
        self.finish_change(&module).await?;

        let PlannedValues { new, staged } = self.plan_values(values, batch, pace).await?;
        let unstaged = new.iter().filter(|new| new.staged_in.is_none());
        let stored = unstaged.map(|new| (new.name.clone(), batch.0)).collect();

        if !new.is_empty() {
            let now = self.now();
            self.on_vault(move |vault| Ok(vault.prepare(&module, (batch, new), now)?)).await?;
        }
        Ok(AdminReply::Changed { stored, staged })
    }

    /// Returns the batches of all modules. Before that, it *activates* batches if the request asks for it: it
    /// writes the prepared values that the declaration now names, and records which batches machines get.
    pub(super) async fn answer_batches(
        self: &Arc<Self>,
        request: BatchRequest,
    ) -> Result<BTreeMap<String, ModuleBatches>, SecretError> {
        if let BatchRequest::ActivateBatches { module, expected, active, mut declared } = request {
            let _lock = self.staging.write().await;
            self.finish_change(&module).await?;

            let name = module.clone();
            let known = self.on_vault(move |vault| Ok((vault.batches(&name)?, vault.prepared(&name)?)));
            let (current, prepared) = known.await?;

            // A sender that expects another state may have an outdated declaration, and is ignored.
            if current == expected {
                let mut prepared = BTreeMap::from_iter(prepared);
                declared.retain(|id| prepared.contains_key(id));

                let mut values = Vec::new();
                for id in &declared {
                    values.extend(prepared.remove(id).unwrap_or_default());
                }

                let change =
                    SecretChange { by: ADMIN.to_owned(), values, activation: Some((active, declared)) };
                self.change_together(&module, change).await?;
                self.changed.notify_one();
            }
        }

        self.on_vault(|vault| Ok(vault.all_batches()?)).await
    }

    /// Call this before a single value is changed, so that no earlier command takes effect after it.
    pub(super) async fn settle_earlier(self: &Arc<Self>, name: &str) -> Result<(), SecretError> {
        if !self.vault().has_pending(module_of(name)) {
            return Ok(());
        }

        let _lock = self.staging.write().await;
        self.finish_change(module_of(name)).await?;

        let name = name.to_owned();
        let now = self.now();
        self.on_vault(move |vault| Ok(vault.supersede(&name, now)?)).await
    }

    /// Records a change and carries it out. Returns the versions of the values that are not staged.
    ///
    /// `staging` must be locked for writing.
    pub(super) async fn change_together(
        self: &Arc<Self>,
        module: &str,
        change: SecretChange,
    ) -> Result<Vec<(String, u64)>, SecretError> {
        // A single write can't be left half done, so it needs no record.
        let is_single_step = match change.values.len() {
            0 => true,
            1 => change.activation.is_none(),
            _ => false,
        };
        if is_single_step {
            return self.write_change(module, change).await;
        }

        let row = changing_row(module);
        let now = self.now();

        // An external store may refuse a value halfway, and the earlier ones must then be rolled back.
        let mut previous = PreviousValues::new();
        if self.external.is_some() {
            for new in change.values.iter().filter(|new| new.staged_in.is_none()) {
                previous.push((new.name.clone(), self.stored(&new.name).await?));
            }
        }

        self.on_vault(move |vault| Ok(vault.write_row(&row, &(change, previous), now)?)).await?;
        self.finish_change(module).await
    }

    /// Carries out the recorded change of a module, if there is one. `staging` must be locked for writing.
    pub async fn finish_change(self: &Arc<Self>, module: &str) -> Result<Vec<(String, u64)>, SecretError> {
        let row = changing_row(module);
        let recorded =
            self.on_vault(move |vault| Ok(vault.read_row::<(SecretChange, PreviousValues)>(&row)?));
        let Some((change, previous)) = recorded.await? else { return Ok(Vec::new()) };

        let written = self.write_change(module, change.clone()).await;

        // After a refusal, trying again would block the module's secrets for good.
        let is_refused = matches!(written, Err(SecretError::External(ExternalError::Refused(_))));
        if is_refused {
            self.roll_back(change, previous).await?;
        }

        if written.is_ok() || is_refused {
            let row = changing_row(module);
            let now = self.now();
            self.on_vault(move |vault| Ok(vault.store.delete(&row, now, &[])?)).await?;
        }
        written
    }

    /// Undoes the part of a change that the external store accepted before it refused the rest.
    async fn roll_back(
        self: &Arc<Self>,
        change: SecretChange,
        previous: PreviousValues,
    ) -> Result<(), SecretError> {
        for (name, value) in previous {
            if self.stored(&name).await? == value {
                continue;
            }
            if let Some(value) = value {
                self.set(&name, value, self.now()).await?;
            } else {
                self.delete(&name, self.now()).await?;
            }
        }

        for new in change.values {
            let Some(batch) = new.staged_in else { continue };
            if self.latest(&new.name).await?.staged_version == Some(batch.0) {
                self.unstage(change.by.clone(), &new.name).await?;
            }
        }
        Ok(())
    }

    async fn write_change(
        self: &Arc<Self>,
        module: &str,
        SecretChange { by, values, activation }: SecretChange,
    ) -> Result<Vec<(String, u64)>, SecretError> {
        let now = self.now();
        let mut stored = Vec::new();

        for NewValue { name, value, staged_in } in values {
            if let Some(batch) = staged_in {
                self.stage(&name, value).await?;
                self.on_vault(move |vault| Ok(vault.note_staged_in(&name, batch, now)?)).await?;
            } else {
                let version = self.set(&name, value, now).await?;
                stored.push((name, version));
            }
        }

        // Earlier staged values are dropped last, so that their rollout still has all of them after a
        // refusal.
        for (name, _) in &stored {
            self.unstage(by.clone(), name).await?;
        }

        if let Some((active, applied)) = activation {
            let module = module.to_owned();
            self.on_vault(move |vault| Ok(vault.note_activation(&module, active, &applied, now)?)).await?;
        }
        Ok(stored)
    }
}

/// Finishes the changes that a crash or an outage of the store has interrupted. Never ends.
pub(super) async fn finish_changes(service: &Arc<VaultService>) {
    loop {
        let modules = service.vault().changing_modules();

        for module in modules {
            let _lock = service.staging.write().await;
            match service.finish_change(&module).await {
                Ok(_) => service.changed.notify_one(),
                Err(error) => {
                    tracing::warn!(
                        module,
                        error = causes(&error),
                        "could not finish a change of several secrets"
                    );
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
