//! Tells a command what a restore has lost of the modules that it is about to change.
//!
//! The record of `serve` and the vault answer that without a message to any machine. The command only polls the
//! machines that `serve` has not heard from, or all of them if `serve` is down or older than 0.6.0.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::key::UNHEARD;
use quartermaster_mesh_proto::plan::Plan;
use quartermaster_mesh_proto::restore::{
    ModuleLoss, UnpolledMachinesReply, UnpolledMachinesRequest, UsedSecret, UsedVersions,
};
use quartermaster_mesh_proto::revision::module_of;

use super::restored::find_lost;
use super::{MachineReplies, RestoreLosses, status_poll};
use crate::broker::auth::Connections;
use crate::broker::request::request;
use crate::control::state::{StateStore, vault_batches};
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// Returns the losses by module. `asks_serve` is false if `serve` is known not to respond.
pub(crate) async fn module_losses(
    connections: &Connections,
    store: &StateStore,
    modules: &BTreeSet<String>,
    asks_serve: bool,
) -> Result<BTreeMap<String, ModuleLoss>, MeshError> {
    let record = current_record(connections, store, modules, asks_serve).await?;

    let mut losses = BTreeMap::<String, ModuleLoss>::new();
    for (module, lost) in record.revisions {
        losses.insert(
            module,
            ModuleLoss { has_lost_revision: true, machines: lost.machines, ..ModuleLoss::default() },
        );
    }

    // The vault only reports a secret as lost to a machine that has never used it if that secret is withheld.
    let mut as_never_used = Vec::new();
    for (name, reports) in record.secrets {
        let loss = losses.entry(module_of(&name).to_owned()).or_default();
        loss.secrets.insert(name);
        for used in reports {
            loss.machines.insert(used.node.clone());
            as_never_used.push(UsedSecret { versions: UsedVersions::default(), ..used });
        }
    }
    for name in find_lost(connections, &as_never_used).await.into_values().flatten() {
        losses.entry(module_of(&name).to_owned()).or_default().withheld.insert(name);
    }

    // Unless the vault was restored too, it knows of a lost revision before any machine has reported it.
    let snapshot = store.latest();
    let mut declared = modules.iter().filter_map(|module| snapshot.modules.get(module));
    if declared.any(|module| module.plans().values().any(Plan::needs_vault)) {
        let listed = vault_batches(connections)
            .await
            .or_log("list the vault's batches of secrets")
            .unwrap_or_default();
        for name in listed.into_values().flat_map(|module| module.newer_secrets) {
            let loss = losses.entry(module_of(&name).to_owned()).or_default();
            loss.has_lost_revision = true;
            loss.secrets.insert(name.clone());
            loss.withheld.insert(name);
        }
    }
    Ok(losses)
}

/// The recorded losses of these modules, and those of the machines that the record may lack.
async fn current_record(
    connections: &Connections,
    store: &StateStore,
    modules: &BTreeSet<String>,
    asks_serve: bool,
) -> Result<RestoreLosses, MeshError> {
    // `serve` stores a machine's report before it counts the machine as heard, so the record is read second.
    let unheard = if asks_serve { ask_for_unheard(connections, modules).await } else { None };
    let (stored, _) = RestoreLosses::load(&connections.state).await?;

    let snapshot = store.load().await?;
    let nodes = unheard.filter(|_| stored.is_some()).unwrap_or_else(|| snapshot.machines_of(modules));

    let mut record = stored.unwrap_or_default();
    if !nodes.is_empty() {
        let mut replies = MachineReplies::default();
        status_poll(connections, store, &nodes, &mut replies).await?;
        record.merge(&replies.losses);
    }

    record.revisions.retain(|module, _| modules.contains(module));
    record.secrets.retain(|name, _| modules.contains(module_of(name)));
    record.drop_ended(connections, &store.latest()).await?;
    Ok(record)
}

/// `None` if the command has to ask all machines.
async fn ask_for_unheard(connections: &Connections, modules: &BTreeSet<String>) -> Option<BTreeSet<String>> {
    let asked = UnpolledMachinesRequest { modules: modules.clone() };
    let reply = request::<UnpolledMachinesReply>(&connections.state, UNHEARD, &asked).await;
    reply.or_log("ask `serve` which machines have not answered a status poll")?.machines
}
