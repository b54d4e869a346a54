//! Converts the state of format 2, which had an entry for each declared value and several for each machine of a rollout.
//!
//! Machines keep exactly what they have, and a rollout continues where it was.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::Operator;
use super::change::{Targets, set_inputs, values_of};
use crate::bus::entries::{EntryWrite, load_all, read_entries};
use crate::bus::request::purge;
use crate::error::MeshError;
use crate::format::check_readable;
use crate::state::{
    ANY_NODE, DeclaredState, MachineProgress, ModuleRevisions, ModuleRollout, ModuleRolloutState,
    ModuleRollouts, ModuleSetting, PLAN, Progress, Revision, Scope, deliver, read_module, with_node,
};
use crate::wire::accounts::kv_stream;
use crate::wire::key::{DECLARED, ROLLOUT_QUEUE, ROLLOUTS, kv_subject};
use crate::wire::message::decode;
use crate::wire::misdirected::is_broker_answer;
use crate::wire::rollout::{RolloutPolicy, StagedSecret};
use crate::wire::unesc;

/// The file in the operator's folder with the last serial number of each declared entry.
const VERSIONS: &str = "versions.json";

#[derive(Deserialize)]
struct OldChange {
    apply: EntryWrite,
    undo: EntryWrite,
}

#[derive(Deserialize)]
struct OldRollout {
    id: String,
    module: String,
    what: String,
    policy: RolloutPolicy,
    state: ModuleRolloutState,
    reason: Option<String>,
    skips_offline: bool,
    is_superseded: bool,
    secret: Option<StagedSecret>,
    declared: Option<OldChange>,
}

#[derive(Deserialize)]
struct OldProgress {
    node: String,
    #[serde(flatten)]
    progress: MachineProgress,
}

/// Splits the key of an entry into its target or machine, and its setting.
fn place(key: &str) -> Option<(String, Option<ModuleSetting>)> {
    let mut parts = key.split('.').map_while(unesc);
    Some((parts.next()?, parts.next().map(|module| ModuleSetting { module, config: parts.next() })))
}

fn canonical(setting: &str, text: &str) -> String {
    if setting == PLAN { with_node(text, ANY_NODE) } else { text.to_owned() }
}

fn is_old_key(key: &str) -> bool {
    key.split('.').count() <= 3
}

impl Operator {
    /// Whether the broker has a declaration of format 2.
    pub(super) async fn has_old_declaration(&self) -> Result<bool, MeshError> {
        let rows = read_entries(&self.connections.state, DECLARED, ">").await?;
        Ok(rows.iter().any(|row| is_old_key(&row.key)))
    }

    /// Does nothing in a new mesh.
    pub(super) async fn convert(&self) -> Result<(), MeshError> {
        let (state, before) = (&self.connections.state, self.store.load().await?);
        if before.exists() {
            return Ok(());
        }
        let (declared, mut serial) = self.old_declaration().await?;
        if serial == 0 {
            return Ok(());
        }
        let old: Vec<OldRollout> = load_all(state, ROLLOUTS, "rollout.*").await?;
        let ids: Vec<_> = old.iter().map(|rollout| rollout.id.clone()).collect();
        let mut old: BTreeMap<_, _> =
            old.into_iter().map(|rollout| (rollout.module.clone(), rollout)).collect();
        let names: BTreeSet<String> =
            declared.values.keys().map(|setting| &setting.module).chain(old.keys()).cloned().collect();
        serial = before.next_serial().max(serial + 2);
        let mut modules = BTreeMap::new();
        for name in &names {
            let (mut revisions, rollouts) = self.old_module(&declared, name, old.remove(name)).await?;
            revisions.sign(
                name,
                &ModuleRevisions::default(),
                &self.broker.controller,
                serial,
                &BTreeSet::new(),
            );
            modules.insert(name.clone(), (revisions, rollouts));
        }
        match self
            .store
            .declare(&before, &self.broker.controller, serial + 2, &declared.groups, modules)
            .await
        {
            Err(MeshError::Changed(_)) => return Ok(()),
            stored => drop(stored?),
        }
        tracing::warn!(
            component = "mesh",
            "the state of the mesh was converted: upgrade `serve` and the programs of all operators"
        );
        for name in &names {
            deliver(&self.connections, &self.store, name, &Scope::default()).await?;
        }
        let declared = ["*", "*.*", "*.*.*"].map(|keys| (DECLARED, keys.to_owned()));
        let rollouts = ids
            .iter()
            .map(|id| format!("{id}.>"))
            .chain(["rollout.*".to_owned()])
            .map(|keys| (ROLLOUTS, keys));
        for (bucket, keys) in declared.into_iter().chain(rollouts) {
            purge(state, &kv_stream(bucket), kv_subject(bucket, &keys)).await?;
        }
        // A failure of these only wastes space.
        let _ = state.jetstream().delete_stream(ROLLOUT_QUEUE).await;
        let _ = std::fs::remove_file(self.broker.site.dir.join(VERSIONS));
        self.broker.save()
    }

    /// Returns the declaration and its highest serial number.
    async fn old_declaration(&self) -> Result<(DeclaredState, u64), MeshError> {
        let (mut declared, mut serials) = (DeclaredState::default(), BTreeMap::new());
        let rows = read_entries(&self.connections.state, DECLARED, ">").await?;
        for row in rows.into_iter().filter(|row| is_old_key(&row.key)) {
            let serial = row.serial(&self.store.pin).map_err(|error| {
                MeshError::refused(format!(
                    "{} in {DECLARED}: {error}; restore the broker's store from a backup",
                    row.key
                ))
            })?;
            match (row.value.as_deref(), place(&row.key)) {
                (Some(value), Some((target, Some(setting)))) => {
                    declared.set(
                        &setting,
                        &target,
                        Some(&canonical(setting.name(), &String::from_utf8_lossy(value))),
                    );
                }
                (Some(value), Some((target, None))) => drop(declared.groups.insert(target, decode(value)?)),
                _ => {}
            }
            serials.insert(row.key, serial);
        }
        let file = self.broker.site.dir.join(VERSIONS);
        let remedy = "restore it, or delete it if the broker was not restored from a backup";
        // Its members are the keys of entries, so none of them is a version.
        check_readable::<BTreeMap<String, u64>>(u64::MAX, &file, remedy)
            .map_err(MeshError::read(&self.broker.site.dir))?;
        let known: BTreeMap<String, u64> =
            std::fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        if let Some((key, _)) = known.iter().find(|(key, serial)| serials.get(*key) < Some(serial)) {
            return Err(MeshError::refused(format!(
                "the broker has an old version of {}: if it was restored from a backup, delete {} and repeat the later changes",
                key.replace("=40", "@"),
                file.display()
            )));
        }
        Ok((declared, serials.into_values().max().unwrap_or_default()))
    }

    async fn old_module(
        &self,
        declared: &DeclaredState,
        name: &str,
        old: Option<OldRollout>,
    ) -> Result<(ModuleRevisions, ModuleRollouts), MeshError> {
        let (state, mut module) = (&self.connections.state, ModuleRevisions::default());
        let found = read_module(&self.connections.mesh, name, &Scope::default()).await?;
        // `edit` is the rollout's change of the declaration, and `entries` are its changes of machines.
        let mut revision = |edit: Option<&EntryWrite>, entries: Vec<&EntryWrite>| {
            let mut declared = declared.clone();
            if let Some((edit, (target, Some(setting)))) =
                edit.and_then(|edit| Some((edit, place(&edit.key)?)))
            {
                declared.set(
                    &setting,
                    &target,
                    edit.value.as_ref().map(|value| canonical(setting.name(), value)).as_deref(),
                );
            }
            let (targets, values) = (Targets::of(&declared), values_of(&declared, name, &mut module));
            let mut machines: BTreeMap<_, _> =
                targets.machines().map(|node| (node.clone(), targets.resolve(&values, node))).collect();
            for ((node, setting), row) in &found {
                let is_valid = if setting == PLAN {
                    row.serial(&self.store.pin).is_ok()
                } else {
                    !row.value.as_deref().is_some_and(is_broker_answer)
                };
                if let (Some(value), true, true) = (&row.value, is_valid, values.contains_key(setting)) {
                    let id = module.intern(&canonical(setting, &String::from_utf8_lossy(value)));
                    machines
                        .entry(node.clone())
                        .or_default()
                        .entry(setting.clone())
                        .and_modify(|known| *known = id);
                }
            }
            for entry in entries {
                let Some((node, Some(setting))) = place(&entry.key) else { continue };
                let inputs = machines.entry(node).or_default();
                inputs.remove(setting.name());
                let id = entry.value.as_ref().map(|value| module.intern(&canonical(setting.name(), value)));
                inputs.extend(id.map(|id| (setting.name().to_owned(), id)));
            }
            let mut revision = Revision { values, machines: BTreeMap::new() };
            for (node, inputs) in machines {
                set_inputs(&mut revision, &node, inputs);
            }
            revision
        };
        let (mut target, mut base, mut rollouts) =
            (revision(None, Vec::new()), None, ModuleRollouts::default());
        if let Some(old) = old {
            let OldRollout { id, what, policy, state: phase, reason, skips_offline, is_superseded, .. } = old;
            if phase.is_active() || !is_superseded {
                let changes: Vec<Vec<OldChange>> =
                    load_all(state, ROLLOUTS, &format!("{id}.changes.*")).await?;
                let unstaged: Vec<EntryWrite> =
                    load_all(state, ROLLOUTS, &format!("{id}.unstaged.*")).await?;
                let (changes, edit) = (|| changes.iter().flatten(), old.declared.as_ref());
                target =
                    revision(edit.map(|edit| &edit.apply), changes().map(|change| &change.apply).collect());
                base = Some(revision(
                    edit.map(|edit| &edit.undo),
                    changes().map(|change| &change.undo).chain(&unstaged).collect(),
                ));
            }
            let machines: Vec<OldProgress> = load_all(state, ROLLOUTS, &format!("{id}.progress.*")).await?;
            let machines: BTreeMap<_, _> = machines.into_iter().map(|old| (old.node, old.progress)).collect();
            let mut progress = Progress {
                rollout: id.clone(),
                chain: id.clone(),
                changes: 0,
                online: machines.len(),
                machines,
            };
            self.store.save_progress(name, &mut progress, None).await?;
            let (chain, secrets, discarded) = (id.clone(), old.secret.into_iter().collect(), Vec::new());
            rollouts.last = Some(ModuleRollout {
                id,
                chain,
                what,
                policy,
                state: phase,
                reason,
                skips_offline,
                is_superseded,
                secrets,
                discarded,
                fingerprint: None,
            });
        }
        (module.target, module.base) = (target, base);
        Ok((module, rollouts))
    }
}
