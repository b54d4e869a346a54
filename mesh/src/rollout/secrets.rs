//! Keeps the rollouts in step with the values that the vault has staged.

use std::collections::BTreeSet;

use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::state::ModuleRolloutState::{Done, Running};
use crate::state::{ModuleRevisions, ModuleRollouts, Side, StateStore};
use crate::wire::rollout::{ServiceReply, ServiceRequest, StagedSecret, StagingAction};

pub(crate) async fn has_staged_secrets(connections: &Connections, module: &str) -> Result<bool, MeshError> {
    let reply = connections.ask_vault(ServiceRequest::ListStaged).await?;
    Ok(
        matches!(reply, ServiceReply::Staged(staged, _) if staged.iter().any(|secret| secret.parts().0 == module)),
    )
}

/// Adds the staged secrets of each module to a rollout, which replaces the running one.
pub(crate) async fn start_staged_secrets(
    connections: &Connections,
    store: &StateStore,
) -> Result<(), MeshError> {
    // Before the vault is asked, so that a secret that was staged for a later state doesn't look deleted.
    let snapshot = store.load().await?;
    let ServiceReply::Staged(staged, held) = connections.ask_vault(ServiceRequest::ListStaged).await? else {
        return Ok(());
    };
    for (name, module) in &snapshot.modules {
        let before = snapshot.rollouts(name);
        let own: Vec<_> = staged.iter().filter(|secret| secret.parts().0 == name).collect();
        let (mut new, mut direct) = (Vec::new(), Vec::new());
        for secret in own.iter().copied().filter(|secret| !held.contains(&secret.name)) {
            match before.last.as_ref() {
                Some(last)
                    if last.discarded.contains(secret)
                        || last.secrets.contains(secret) && last.state.is_undone() =>
                {
                    direct.push((
                        secret,
                        if last.state.is_active() { StagingAction::Abandon } else { StagingAction::Discard },
                    ));
                }
                // The vault's store was restored.
                Some(last) if last.secrets.contains(secret) && last.state == Done => {
                    direct.push((secret, StagingAction::Commit));
                }

                Some(last) if last.secrets.contains(secret) => {}
                _ => new.push(secret.clone()),
            }
        }
        let is_staged = |secret: &StagedSecret| own.iter().any(|other| other.name == secret.name);
        let has_lost = before
            .active()
            .is_some_and(|active| active.state.phase() == Running && !active.secrets.iter().all(is_staged));
        if !new.is_empty() || has_lost {
            if let Some(after) = with_secrets(&before, module, &new, is_staged) {
                let replace = |rollouts: &mut ModuleRollouts, _: &ModuleRevisions| {
                    if *rollouts == before && store.latest().version_of(name) == snapshot.version_of(name) {
                        rollouts.clone_from(&after);
                    }
                    Ok(())
                };
                store.update_rollouts(name, replace).await?;
            } else {
                direct.extend(new.iter().map(|secret| (secret, StagingAction::Commit)));
            }
        }
        for (secret, action) in direct {
            connections.ask_vault(ServiceRequest::Staged(secret.clone(), action)).await?;
        }
    }
    Ok(())
}

/// Returns `None` if no machine with a policy uses the new secrets.
fn with_secrets(
    before: &ModuleRollouts,
    module: &ModuleRevisions,
    new: &[StagedSecret],
    is_staged: impl Fn(&StagedSecret) -> bool,
) -> Option<ModuleRollouts> {
    let (mut after, mut module) = (before.clone(), module.clone());
    let going = before.active().filter(|active| !active.state.is_undone());
    if going.is_none() && module.base.is_some() {
        let is_rolled_back = before.side() == Side::Undo;
        module.settle(is_rolled_back);
        after.settled = Some(is_rolled_back);
    }
    let kept = going.into_iter().flat_map(|going| &going.secrets);
    let kept = kept.filter(|secret| is_staged(secret) && !new.iter().any(|other| other.name == secret.name));
    let secrets: Vec<_> = kept.chain(new).cloned().collect();
    let has_revision = !module.staged(&[]).is_empty();
    if secrets.is_empty() && !has_revision {
        after.roll_back("the new value was replaced or deleted in the vault".to_owned(), None);
        return Some(after);
    }
    let policy =
        module.policy_for(&module.staged(&secrets)).or_else(|| going.map(|going| going.policy.clone()))?;
    let names: BTreeSet<_> = secrets.iter().map(|secret| format!("secret {}", secret.parts().1)).collect();
    let revision = going
        .filter(|_| has_revision)
        .and_then(|going| going.what.split(", secret ").next())
        .map(str::to_owned);
    after.start(revision.into_iter().chain(names).collect::<Vec<_>>().join(", "), policy).secrets = secrets;
    Some(after)
}
