//! Makes the vault's batches of secrets follow the state. Anybody may do this at any time.
//!
//! The vault first only prepares a batch, and is told here to activate it once the state names it. A machine
//! writes no files until the vault's answers are valid for the batch of its revision.
//!
//! This finishes a command that was killed. It also gives the vault each module's history, which shows it
//! that its store or the declaration is from a backup. The vault then takes the declared batch as its own, and
//! withholds only the secrets that don't belong to it.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::key::VAULT_SERVICE;
use quartermaster_mesh_proto::restore::ModuleHistory;
use quartermaster_mesh_proto::revision::{ActiveBatches, BatchRequest, ListedModule};

use super::{ModuleRolloutState, RevisionRole, Snapshot, StateStore};
use crate::broker::auth::Connections;
use crate::broker::request::request;
use crate::error::MeshError;

/// Attempts for each module while others change the vault or the state.
const TRIES: usize = 10;

/// By module.
pub(crate) type VaultBatches = BTreeMap<String, ListedModule>;

impl Snapshot {
    /// The batches that the vault should answer for: `before` for machines that a rollout has not reached,
    /// and `target` for the others. A rollout is *finishing* while it stores the change for offline machines.
    fn active_batches(&self, module: &str) -> ActiveBatches {
        let Some(revisions) = self.modules.get(module) else { return ActiveBatches::default() };
        let rollouts = self.rollouts(module);
        let batch = |role| revisions.revision(role).batch;

        match rollouts.active() {
            // Machines that the rollout hasn't reached still need the old batch. When it is finishing, the
            // new values replace the old ones, so the vault must stop answering for the old batch.
            Some(rollout) if batch(RevisionRole::Before) != batch(RevisionRole::Target) => ActiveBatches {
                before: batch(RevisionRole::Before),
                target: batch(RevisionRole::Target),
                is_finishing: rollout.state == ModuleRolloutState::Finishing,
            },
            _ => {
                let declared = batch(rollouts.declared_role());
                ActiveBatches { before: declared, target: declared, is_finishing: false }
            }
        }
    }

    fn history(&self, module: &str) -> ModuleHistory {
        let Some(revisions) = self.modules.get(module) else { return ModuleHistory::default() };
        let role = self.rollouts(module).declared_role();
        let active = self.active_batches(module);

        ModuleHistory {
            changes: self.changes_of(module),
            secrets: revisions.secret_batches.clone(),
            batch: revisions.revision(role).batch,
            is_rolling_out: role == RevisionRole::Target && active.before != active.target,
        }
    }

    /// Whether the active rollout of a module may have secrets that the vault has only prepared so far.
    pub(crate) fn rolls_out_batch(&self, module: &str) -> bool {
        let has_batches = self.modules.get(module).is_some_and(|revisions| !revisions.batches.is_empty());
        has_batches && self.rollouts(module).active().is_some_and(|rollout| !rollout.secrets.is_empty())
    }

    /// The requests that bring the vault in line with this state.
    pub(crate) fn activations(&self, vault: &VaultBatches) -> Vec<BatchRequest> {
        // The brokers may have lost everything, and `serve` is about to write it back.
        if !self.exists() {
            return Vec::new();
        }

        let activation = |module: &String| {
            // The vault ignores the request if it no longer has what we expect.
            let ListedModule { batches: expected, history: expected_history, .. } =
                vault.get(module).cloned().unwrap_or_default();
            let history = self.history(module);
            let active = self.active_batches(module);
            let declared = self.modules.get(module).map_or_default(|part| part.batches.clone());

            // Each batch only holds the secrets of one change, so the vault must apply all that were
            // declared, in order, and not only the active one.
            let has_prepared = expected.prepared.iter().any(|id| declared.contains(id));
            let has_other_history = expected_history.is_some_and(|known| known != history.id());
            let is_due = expected.active != active || has_prepared || has_other_history;
            is_due.then(|| BatchRequest::ActivateBatches {
                module: module.clone(),
                expected,
                active,
                declared,
                expected_history,
                history: Some(Box::new(history)),
            })
        };
        let modules: BTreeSet<_> = self.modules.keys().chain(vault.keys()).collect();
        modules.into_iter().filter_map(activation).collect()
    }
}

async fn ask(connections: &Connections, asked: &BatchRequest) -> Result<VaultBatches, MeshError> {
    request(&connections.mesh, VAULT_SERVICE, asked).await.map_err(|_| MeshError::NoVault)
}

/// The vault of an earlier release doesn't answer this.
pub(crate) async fn vault_batches(connections: &Connections) -> Result<VaultBatches, MeshError> {
    ask(connections, &BatchRequest::ListBatches).await
}

/// Sends the vault requests until its batches agree with the state. Returns what it has afterwards.
pub(crate) async fn activate_batches(
    connections: &Connections,
    store: &StateStore,
) -> Result<VaultBatches, MeshError> {
    let mut vault = vault_batches(connections).await?;

    for _ in 0..TRIES {
        // The state is read after the vault, so that an old state can't deactivate what a newer one has
        // activated.
        let requests = store.load().await?.activations(&vault);
        if requests.is_empty() {
            return Ok(vault);
        }

        // A module whose values can't be stored doesn't hold up the others.
        let mut failure = Ok(());
        for asked in requests {
            match ask(connections, &asked).await {
                Ok(batches) => vault = batches,
                Err(error) => failure = Err(error),
            }
        }
        failure?;
    }
    Err(MeshError::Changed("the secrets in the vault".to_owned()))
}
