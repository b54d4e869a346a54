//! Converts the state of format 2, which had an entry for each declared value and several for each machine of
//! a rollout.
//!
//! Today's format has a signed declaration with up to two revisions of each module. An operator's first
//! change converts the state. Machines keep exactly what they have, and a rollout continues where it was.
//!
//! In a key of format 2, a target is a machine or a group, and not a revision.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::accounts::kv_stream;
use quartermaster_mesh_proto::key::{DECLARED, ROLLOUT_QUEUE, ROLLOUTS, kv_subject};
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::misdirected::is_broker_answer;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::{RolloutPolicy, StagedSecret};
use quartermaster_mesh_proto::unesc;
use serde::Deserialize;

use crate::broker::entries::{BucketEntry, EntryWrite, load_all, read_entries};
use crate::broker::request::purge;
use crate::control::state::{
    ANY_NODE, DeclaredState, EntryScope, MachineProgress, ModuleRevisions, ModuleRollout, ModuleRolloutState,
    ModuleRollouts, ModuleSetting, PLAN, Progress, Revision, deliver, read_module, with_node,
};
use crate::error::MeshError;
use crate::format::check_readable;
use crate::logged::OrLog as _;
use crate::operator::Operator;
use crate::operator::change::{Targets, set_inputs, values_of};

/// The file in the site directory with the last serial number of each declared entry.
const VERSIONS: &str = "versions.json";

/// A write that a rollout makes, and the one that rolls it back.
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
    /// The module was changed again after this rollout.
    is_superseded: bool,
    /// The new secret that it rolls out, if any.
    secret: Option<StagedSecret>,
    /// Its change of the declaration. The changes of each machine are separate entries.
    declared: Option<OldChange>,
}

#[derive(Deserialize)]
struct OldProgress {
    node: String,
    #[serde(flatten)]
    progress: MachineProgress,
}

fn target_and_setting(key: &str) -> Option<(String, Option<ModuleSetting>)> {
    let mut parts = key.split('.').map_while(unesc);
    Some((parts.next()?, parts.next().map(|module| ModuleSetting { module, config: parts.next() })))
}

/// Machines now share a plan, so its text names none of them.
fn in_current_format(setting: &str, text: &str) -> String {
    if setting == PLAN { with_node(text, ANY_NODE) } else { text.to_owned() }
}

/// The keys of today's format share the bucket, and have four tokens.
fn is_old_key(key: &str) -> bool {
    key.split('.').count() <= 3
}

impl Operator {
    /// Whether the broker has a declaration of format 2.
    pub(in crate::operator) async fn has_old_declaration(&self) -> Result<bool, MeshError> {
        let rows = read_entries(&self.connections.state, DECLARED, ">").await?;
        Ok(rows.iter().any(|row| is_old_key(&row.key)))
    }

    /// Does nothing in a new mesh.
    pub(in crate::operator) async fn migrate_old_state(&self) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let before = self.store.load().await?;
        if before.exists() {
            return Ok(());
        }

        let (declared, mut serial) = self.old_declaration().await?;
        // There is no old declaration either.
        if serial == 0 {
            return Ok(());
        }

        let old: Vec<OldRollout> = load_all(state, ROLLOUTS, "rollout.*").await?;
        let ids: Vec<_> = old.iter().map(|rollout| rollout.id.clone()).collect();
        let mut old: BTreeMap<_, _> =
            old.into_iter().map(|rollout| (rollout.module.clone(), rollout)).collect();
        let names: BTreeSet<String> =
            declared.values.keys().map(|setting| &setting.module).chain(old.keys()).cloned().collect();

        // Machines refuse serial numbers below those that they have seen. Signing uses this one and the next
        // two.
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

        let signer = &self.broker.controller;
        match self.store.declare(&before, signer, serial + 2, &declared.groups, modules).await {
            Ok(_) => {}
            // Another operator was faster.
            Err(MeshError::Changed(_)) => return Ok(()),
            Err(error) => return Err(error),
        }
        tracing::warn!(
            component = "mesh",
            "the mesh's state was migrated to a newer format: upgrade `serve` and every operator's quartermaster-mesh"
        );

        for name in &names {
            deliver(&self.connections, &self.store, name, &EntryScope::default()).await?;
        }

        self.delete_old_state(&ids).await?;
        self.broker.save()
    }

    /// `ids` are those of the old rollouts.
    async fn delete_old_state(&self, ids: &[String]) -> Result<(), MeshError> {
        let state = &self.connections.state;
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
        state.jetstream().delete_stream(ROLLOUT_QUEUE).await.or_log("delete the old queue");
        std::fs::remove_file(self.broker.site.dir.join(VERSIONS)).or_log("delete the old versions");
        Ok(())
    }

    /// Returns the declaration and its highest serial number.
    async fn old_declaration(&self) -> Result<(DeclaredState, u64), MeshError> {
        let mut declared = DeclaredState::default();
        let mut serials = BTreeMap::new();

        let rows = read_entries(&self.connections.state, DECLARED, ">").await?;
        for row in rows.into_iter().filter(|row| is_old_key(&row.key)) {
            let serial = row.serial(&self.store.pin).map_err(|error| {
                MeshError::refused(format!(
                    "{} in {DECLARED}: {error}; restore the broker's store from a backup",
                    row.key
                ))
            })?;

            match (row.value.as_deref(), target_and_setting(&row.key)) {
                (Some(value), Some((target, Some(setting)))) => {
                    let text = in_current_format(setting.name(), &String::from_utf8_lossy(value));
                    declared.set(&setting, &target, Some(&text));
                }
                (Some(value), Some((target, None))) => {
                    declared.groups.insert(target, decode(value)?);
                }
                _ => {}
            }
            serials.insert(row.key, serial);
        }

        self.check_old_serials(&serials)?;
        Ok((declared, serials.into_values().max().unwrap_or_default()))
    }

    /// Fails if the site directory has seen a later version of an entry than the broker has.
    fn check_old_serials(&self, serials: &BTreeMap<String, u64>) -> Result<(), MeshError> {
        let file = self.broker.site.dir.join(VERSIONS);
        let fix = "restore the file, or delete it if the broker was not restored from a backup";
        // The file has no format version, but one of its keys could be mistaken for that. `u64::MAX` accepts
        // any version.
        check_readable::<BTreeMap<String, u64>>(u64::MAX, &file, fix)
            .map_err(MeshError::read(&self.broker.site.dir))?;
        let known: BTreeMap<String, u64> =
            std::fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();

        let outdated =
            known.iter().find(|(key, serial)| serials.get(*key).is_none_or(|stored| stored < *serial));
        if let Some((key, _)) = outdated {
            return Err(MeshError::refused(format!(
                "the broker has an outdated version of {}: if the broker was restored from a backup, delete \
                 {} and repeat the changes made since the backup",
                key.replace("=40", "@"),
                file.display()
            )));
        }
        Ok(())
    }

    async fn old_module(
        &self,
        declared: &DeclaredState,
        name: &str,
        old: Option<OldRollout>,
    ) -> Result<(ModuleRevisions, ModuleRollouts), MeshError> {
        let state = &self.connections.state;
        let delivered = read_module(&self.connections.mesh, name, &EntryScope::default()).await?;
        let source = OldModule { name, declared, delivered, pin: self.store.pin };

        let mut module = ModuleRevisions::default();
        let mut rollouts = ModuleRollouts::default();
        module.target = source.revision(&mut module, None, &[]);
        let Some(old) = old else { return Ok((module, rollouts)) };

        // Both revisions are needed while the rollout runs or can still be undone, which a later change of
        // the module rules out.
        if old.state.is_active() || !old.is_superseded {
            let id = &old.id;
            let changes: Vec<Vec<OldChange>> = load_all(state, ROLLOUTS, &format!("{id}.changes.*")).await?;
            let at_once_rollbacks: Vec<EntryWrite> =
                load_all(state, ROLLOUTS, &format!("{id}.unstaged.*")).await?;
            let rollout_writes: Vec<_> = changes.iter().flatten().map(|change| &change.apply).collect();
            let rollback_writes: Vec<_> =
                changes.iter().flatten().map(|change| &change.undo).chain(&at_once_rollbacks).collect();

            let edit = old.declared.as_ref();
            module.target = source.revision(&mut module, edit.map(|edit| &edit.apply), &rollout_writes);
            module.base = Some(source.revision(&mut module, edit.map(|edit| &edit.undo), &rollback_writes));
        }

        self.migrate_progress(name, &old.id).await?;
        rollouts.last = Some(ModuleRollout {
            id: old.id.clone(),
            // A chain is a series of rollouts that have replaced each other, named after the first.
            chain: old.id,
            what: old.what,
            policy: old.policy,
            state: old.state,
            reason: old.reason,
            skips_offline: old.skips_offline,
            is_superseded: old.is_superseded,
            secrets: old.secret.into_iter().collect(),
            discarded: Vec::new(),
            fingerprint: None,
            linked: BTreeSet::new(),
            has_passed: false,
            has_chosen_limit: false,
        });
        Ok((module, rollouts))
    }

    /// Stores how far each machine has come in the rollout with this ID.
    async fn migrate_progress(&self, module: &str, id: &str) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let machines: Vec<OldProgress> = load_all(state, ROLLOUTS, &format!("{id}.progress.*")).await?;
        let machines: BTreeMap<_, _> = machines.into_iter().map(|old| (old.node, old.progress)).collect();

        let progress = Progress {
            rollout: id.to_owned(),
            chain: id.to_owned(),
            moved: None,
            online: machines.len(),
            machines,
        };
        self.store.replace_progress(module, &progress).await?;
        Ok(())
    }
}

/// What the broker has of a module in the old format.
struct OldModule<'a> {
    name: &'a str,
    declared: &'a DeclaredState,
    /// The entries that machines read, by machine and setting.
    delivered: BTreeMap<(String, String), BucketEntry>,
    /// The controller's public key.
    pin: PublicNkey,
}

impl OldModule<'_> {
    /// Builds a revision, and adds its texts to `module`. `edit` is a rollout's change of the declaration,
    /// and `entries` are its changes of machines.
    fn revision(
        &self,
        module: &mut ModuleRevisions,
        edit: Option<&EntryWrite>,
        entries: &[&EntryWrite],
    ) -> Revision {
        let mut declared = self.declared.clone();
        if let Some(edit) = edit
            && let Some((target, Some(setting))) = target_and_setting(&edit.key)
        {
            let text = edit.value.as_ref().map(|value| in_current_format(setting.name(), value));
            declared.set(&setting, &target, text.as_deref());
        }

        let targets = Targets::of(&declared);
        let values = values_of(&declared, self.name, module);
        let mut machines: BTreeMap<_, _> =
            targets.machines().map(|node| (node.clone(), targets.resolve(&values, node))).collect();

        // What a machine has takes precedence over what is declared for it.
        for ((node, setting), row) in &self.delivered {
            let Some(value) = &row.value else { continue };
            // Values are not signed, but a reply of the broker that has landed in the bucket is no value.
            let is_valid =
                if setting == PLAN { row.serial(&self.pin).is_ok() } else { !is_broker_answer(value) };
            if !is_valid || !values.contains_key(setting) {
                continue;
            }

            let id = module.intern(&in_current_format(setting, &String::from_utf8_lossy(value)));
            if let Some(input) = machines.entry(node.clone()).or_default().get_mut(setting) {
                *input = id;
            }
        }

        for entry in entries {
            let Some((node, Some(setting))) = target_and_setting(&entry.key) else { continue };
            let name = setting.name();
            let inputs = machines.entry(node).or_default();
            match &entry.value {
                Some(value) => inputs.insert(name.to_owned(), module.intern(&in_current_format(name, value))),
                None => inputs.remove(name),
            };
        }

        let mut revision = Revision { values, ..Revision::default() };
        for (node, inputs) in machines {
            set_inputs(&mut revision, &node, inputs.into());
        }
        revision
    }
}
