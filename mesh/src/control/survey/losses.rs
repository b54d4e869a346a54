//! Asks the machines of some modules which secrets a restore has lost, before an operator changes them.

use std::collections::{BTreeMap, BTreeSet};

use super::restored::{find_lost, lost_secrets};
use super::{MachineReplies, current_versions};
use crate::bus::login::Connections;
use crate::control::state::{StateStore, vault_batches};
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::wire::plan::Plan;
use crate::wire::restore::{UsedSecret, UsedVersions, lacks_change};
use crate::wire::revision::module_of;

/// By the name that an operator must set again.
pub(crate) type SecretLosses = BTreeMap<String, SecretLoss>;

#[derive(Debug, Default)]
pub(crate) struct SecretLoss {
    /// The machines that have reported it.
    pub machines: BTreeSet<String>,
    /// The vault knows of the loss, so no machine gets the older value.
    pub is_withheld: bool,
    /// The secret belongs to a change of the declaration that is lost too.
    pub has_lost_values: bool,
}

/// The lost secrets of these modules. No machine is asked for a module that has no secrets.
pub(crate) async fn secret_losses(
    connections: &Connections,
    store: &StateStore,
    modules: &BTreeSet<&str>,
) -> Result<SecretLosses, MeshError> {
    let snapshot = store.load().await?;
    let mut nodes = BTreeSet::new();
    for module in modules.iter().filter_map(|name| snapshot.modules.get(*name)) {
        if module.plans().values().any(Plan::needs_vault) {
            nodes.extend(module.machines().into_iter().cloned());
        }
    }
    if nodes.is_empty() {
        return Ok(SecretLosses::new());
    }

    let mut replies = MachineReplies::default();
    replies.renew(&connections.mesh, snapshot, &nodes).await?;
    let usable = replies.usable();
    let versions = current_versions(connections, &usable).await;
    let mut lost = lost_secrets(connections, &usable, versions.as_ref()).await;
    lost.retain(|_, name| modules.contains(module_of(name)));

    // For a machine that has never used a secret, only one that is withheld counts as lost.
    let mut unused = Vec::new();
    for (node, name) in lost.keys().cloned() {
        unused.push(UsedSecret { node, name, versions: UsedVersions::default() });
    }
    let withheld: BTreeSet<String> = find_lost(connections, &unused).await.into_values().flatten().collect();

    // The state is read again, so that it has the changes that machines have got meanwhile.
    let snapshot = store.load().await?;
    let by_machine: BTreeMap<_, _> = usable.into_iter().collect();
    let mut losses = SecretLosses::new();
    for ((node, _), name) in lost {
        let module = module_of(&name);
        let change = by_machine.get(&node).and_then(|reply| reply.changes.get(module));
        let has_lost_change =
            change.is_some_and(|change| lacks_change(&snapshot.changes_of(module), *change));
        let is_withheld = withheld.contains(&name);

        let entry = losses.entry(name).or_default();
        entry.is_withheld = is_withheld;
        entry.has_lost_values |= has_lost_change;
        entry.machines.insert(node);
    }

    // Unless the vault was restored too, it knows of lost values while the machines that have them are offline.
    let listed = vault_batches(connections).await.or_log("list the batches").unwrap_or_default();
    let newer = listed.into_values().flat_map(|module| module.newer_secrets);
    for name in newer.filter(|name| modules.contains(module_of(name))) {
        let entry = losses.entry(name).or_default();
        entry.is_withheld = true;
        entry.has_lost_values = true;
    }
    Ok(losses)
}
