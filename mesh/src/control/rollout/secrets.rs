//! Keeps the rollouts in step with the values that the vault has staged.
//!
//! This file starts a rollout for staged values, and tells the vault to commit or drop those that no rollout
//! will take care of. Only machines whose module has a rollout policy get changes a few at a time.
//!
//! The state is read before the vault, so that a secret that was staged for a later state doesn't look
//! deleted.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest, StagedSecret, StagingAction};

use crate::broker::auth::Connections;
use crate::control::state::ModuleRolloutState::{Done, Running};
use crate::control::state::{
    ModuleRevisions, ModuleRollouts, RevisionRole, Snapshot, StateStore, activate_batches,
};
use crate::error::MeshError;

pub(crate) async fn has_staged_secrets(connections: &Connections, module: &str) -> Result<bool, MeshError> {
    let reply = connections.ask_vault(ServiceRequest::ListStaged).await?;
    let ServiceReply::Staged(staged, _) = reply else { return Ok(false) };
    Ok(staged.iter().any(|secret| secret.parts().0 == module))
}

/// Adds the staged secrets of each module to a rollout, which replaces the running one.
pub(crate) async fn start_staged_secrets(
    connections: &Connections,
    store: &StateStore,
) -> Result<(), MeshError> {
    let snapshot = store.load().await?;
    // Until a batch is activated, the vault doesn't list its secrets as staged, and they would look deleted.
    if snapshot.modules.keys().any(|module| snapshot.rolls_out_batch(module)) {
        activate_batches(connections, store).await?;
    }

    let ServiceReply::Staged(staged, held_for_command) =
        connections.ask_vault(ServiceRequest::ListStaged).await?
    else {
        return Ok(());
    };

    for (name, module) in &snapshot.modules {
        let before = snapshot.rollouts(name);
        let module_secrets: Vec<_> = staged.iter().filter(|secret| secret.parts().0 == name).collect();
        // An operator's command is about to start the rollout of the held secrets itself.
        let released =
            module_secrets.iter().copied().filter(|secret| !held_for_command.contains(&secret.name));
        let SortedSecrets { new, mut actions } = sort_staged(&before, released);

        // A running rollout is also replaced if one of its values is no longer staged in the vault.
        let is_staged = |secret: &StagedSecret| module_secrets.iter().any(|other| other.name == secret.name);
        let has_lost_secret = before
            .active()
            .is_some_and(|active| active.state.phase() == Running && !active.secrets.iter().all(is_staged));

        // A plan that can't be read may have a policy, so its secrets stay staged.
        if (!new.is_empty() || has_lost_secret) && module.unreadable_plans().is_empty() {
            if let Some(after) = with_secrets(&before, module, &new, is_staged) {
                replace_if_unchanged(store, &snapshot, name, &after).await?;
            } else if store.load().await?.version_of(name) == snapshot.version_of(name) {
                // They need no rollout. If the module had changed meanwhile, they might belong to a revision
                // that has a policy.
                actions.extend(new.iter().map(|secret| (secret, StagingAction::Commit)));
            }
        }

        for (secret, action) in actions {
            connections.ask_vault(ServiceRequest::Staged(secret.clone(), action)).await?;
        }
    }
    Ok(())
}

/// Stores the rollouts of a module, unless they or the module have changed since the `snapshot`.
async fn replace_if_unchanged(
    store: &StateStore,
    snapshot: &Snapshot,
    module: &str,
    after: &ModuleRollouts,
) -> Result<(), MeshError> {
    let before = snapshot.rollouts(module);
    let replace = |rollouts: &mut ModuleRollouts, _: &ModuleRevisions| {
        if *rollouts == before && store.latest().version_of(module) == snapshot.version_of(module) {
            rollouts.clone_from(after);
        }
        Ok(())
    };

    store.update_rollouts(module, replace).await?;
    Ok(())
}

struct SortedSecrets<'a> {
    /// The staged secrets that the last rollout doesn't know.
    new: Vec<StagedSecret>,
    /// What the vault must do with the secrets that the last rollout has left behind.
    actions: Vec<(&'a StagedSecret, StagingAction)>,
}

fn sort_staged<'a>(
    rollouts: &ModuleRollouts,
    staged: impl Iterator<Item = &'a StagedSecret>,
) -> SortedSecrets<'a> {
    let Some(last) = &rollouts.last else {
        return SortedSecrets { new: staged.cloned().collect(), actions: Vec::new() };
    };

    let mut new = Vec::new();
    let mut actions = Vec::new();
    for secret in staged {
        let is_known = last.secrets.contains(secret);
        // Both are values that were rolled back: `discarded` has those of a rollback that `last` replaced.
        if last.discarded.contains(secret) || (is_known && last.state.is_rollback()) {
            // During a rollback, machines still have the value. `Abandon` keeps it, but makes the vault treat
            // it as a new change if it is set again.
            let action = if last.state.is_active() { StagingAction::Abandon } else { StagingAction::Discard };
            actions.push((secret, action));
        } else if !is_known {
            new.push(secret.clone());
        } else if last.state == Done {
            // It was committed before, so the vault's store must have been restored from a backup.
            actions.push((secret, StagingAction::Commit));
        }
    }
    SortedSecrets { new, actions }
}

/// The module's rollouts after one has started with the `new` secrets. If nothing is left to roll out, the
/// present one is rolled back instead. Returns `None` if no machine with a policy uses the new secrets.
fn with_secrets(
    before: &ModuleRollouts,
    module: &ModuleRevisions,
    new: &[StagedSecret],
    is_staged: impl Fn(&StagedSecret) -> bool,
) -> Option<ModuleRollouts> {
    let mut after = before.clone();
    let mut module = module.clone();
    let ongoing = before.active().filter(|active| !active.state.is_rollback());

    // A rollout of secrets alone starts from the revision that the last rollout has ended with. All readers
    // of the state must drop the other revision too.
    if ongoing.is_none() && module.base.is_some() {
        let is_rolled_back = before.declared_role() == RevisionRole::Rollback;
        module.settle(is_rolled_back);
        after.settled = Some(is_rolled_back);
    }

    let still_staged = ongoing.into_iter().flat_map(|ongoing| &ongoing.secrets);
    let still_staged =
        still_staged.filter(|secret| is_staged(secret) && !new.iter().any(|other| other.name == secret.name));
    let secrets: Vec<_> = still_staged.chain(new).cloned().collect();

    let has_revision_to_roll_out = !module.machines_needing_turn(&[]).is_empty();
    if secrets.is_empty() && !has_revision_to_roll_out {
        after.roll_back("the secret's new value was replaced or deleted in the vault".to_owned(), None);
        return Some(after);
    }

    let machines = module.machines_needing_turn(&secrets);
    let policy = module.policy_for(&machines).or_else(|| ongoing.map(|ongoing| ongoing.policy.clone()))?;

    // The description names the revision, and then the present secrets instead of the earlier ones.
    let mut parts = Vec::new();
    if has_revision_to_roll_out && let Some(ongoing) = ongoing {
        let earlier = format!(", {}", labels(&ongoing.secrets).join(", "));
        parts.push(ongoing.what.strip_suffix(&earlier).unwrap_or(&ongoing.what).to_owned());
    }
    parts.extend(labels(&secrets));

    let started = after.start(parts.join(", "), policy);
    started.secrets = secrets;
    Some(after)
}

fn labels(secrets: &[StagedSecret]) -> Vec<String> {
    let names: BTreeSet<_> = secrets.iter().map(|secret| secret.parts().1).collect();
    names.into_iter().map(|name| format!("secret {name}")).collect()
}
