//! Stores a change of the declaration, and gives it to the machines that needn't wait for a rollout.
//!
//! [`Operator::declare`] works out what a change means for each module, checks and signs it, and stores it by
//! compare-and-swap.
//!
//! The serial number with which a plan is signed must never fall. If a declaration is lost, some machines may
//! have seen its signatures, and `serve` has no key to make newer ones. So all assignments are signed again
//! with the first change after the state was written back, and with every change while `serve` does not
//! respond. `serve` then gives the new signatures to each machine whose client or engine stays behind. A
//! module whose revision is known to be lost is left out, so that its machines keep their newer files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::revision::{MANIFEST, SecretBatchId};
use quartermaster_mesh_proto::rollout::ShortDigest;

use super::change::{Change, ModuleChange};
use super::preview::{Archives, check_rendered_files, machine_names};
use super::{Operator, copy_archives};
use crate::control::members::members;
use crate::control::state::{
    DeclaredState, EntryScope, ModuleRevisions, ModuleRollout, ModuleRollouts, ModuleSetting, PLAN,
    RevisionRole, Snapshot, activate_batches, deliver, sign_transitions,
};
use crate::control::status_poll::online;
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::vault::SecretValue;

/// Attempts while other operators and rollouts change the state.
const TRIES: usize = 50;
/// Longest value or plan, in bytes. The broker takes messages of 4 MB.
const MAX_SETTING_BYTES: usize = 3 * 1024 * 1024;
/// How long a command waits for the vault to take note of a change without secrets.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// The modules that are to be stored, by name.
type SignedModules = BTreeMap<String, (ModuleRevisions, ModuleRollouts)>;

#[derive(Debug)]
pub(crate) struct StartedRollout {
    pub module: String,
    pub rollout: ModuleRollout,
    /// Number of machines that wait for their turn.
    pub machines: usize,
    /// How many of them may change at the same time.
    pub limit: usize,
}

/// The result of [`Operator::declare`].
#[derive(Debug, Default)]
pub(crate) struct ChangeOutcome {
    pub before: Arc<Snapshot>,
    pub after: DeclaredState,
    /// The machines that were changed at once.
    pub updated: BTreeSet<String>,
    /// All machines that get something new, by module.
    pub changed: BTreeMap<String, BTreeSet<String>>,
    /// The same, and the modules whose files change because they collect another's items.
    pub affected: BTreeMap<String, BTreeSet<String>>,
    /// The machines that get the operator's choice for files that were removed earlier, by module.
    pub removal_choice_machines: BTreeMap<String, BTreeSet<String>>,
    pub rollouts: Vec<StartedRollout>,
    /// Values that machines will wait for, and failures that they had before.
    pub warnings: Vec<String>,
}

impl Operator {
    /// Works out what a change means for each module, with its rollouts.
    pub(crate) async fn plan(
        &self,
        change: &mut Change,
        snapshot: &Snapshot,
        archives: Archives<'_>,
    ) -> Result<BTreeMap<String, ModuleChange>, MeshError> {
        let modules = change.plan_with_links(snapshot, archives).await;
        // A rollout that replaces another also takes over its first assignments.
        let concerns_new_machine = |(name, module): (&String, &ModuleChange)| {
            !module.assigned.is_empty()
                || (module.starts_rollout && snapshot.rollouts(name).active().is_some())
        };
        if change.at_once || !modules.iter().any(concerns_new_machine) {
            return Ok(modules);
        }

        // The members are only read if they matter, because a mesh can have very many.
        let (members, _) = members(&self.connections.state).await?;
        let present = members.iter().filter(|member| member.removed.is_none());
        change.joined = present.map(|member| member.node().to_owned()).collect();
        Ok(change.plan_with_links(snapshot, archives).await)
    }

    /// Stores the result of `edit`, which is called again if somebody else was faster. `check` may refuse its
    /// consequences. If this is interrupted afterwards, `serve` does the rest.
    pub(crate) async fn declare(
        &self,
        edit: impl Fn(DeclaredState) -> Result<Change, MeshError>,
        check: impl Fn(&BTreeMap<String, ModuleChange>) -> Result<(), MeshError>,
    ) -> Result<ChangeOutcome, MeshError> {
        // A change must not build on a state that the broker has from a backup, so `serve` repairs it first.
        self.recover_from_restore().await?;

        let mut tries = 0;
        let mut warnings;
        let (before, change, modules) = loop {
            let before = self.store.load().await?;
            let mut change = edit(before.declared())?;
            let archives = Archives { connection: Some(&self.connections.mesh), known: &BTreeMap::new() };
            let mut modules = self.plan(&mut change, &before, archives).await?;

            change.check_readable(&before, &modules)?;
            check_limits(&change, &modules)?;
            check(&modules)?;
            self.check_file_support(&before, &change, &modules).await?;
            self.check_rollout_support(&modules).await?;
            let still_lost = self.check_restore_losses(&before, &change, &modules).await?;
            warnings = check_rendered_files(&self.connections.mesh, &before, &modules).await?;

            let serial = before.next_serial();
            // If `serve` didn't answer, or the state was written back from a copy, a later change may have
            // been lost. Machines that have seen it refuse all earlier signatures, so every plan is then
            // signed again.
            let may_have_lost_state = self.may_have_lost_state(&before);
            let mut signed_modules = SignedModules::new();
            // A change at once is signed and written even if it changes nothing, which repairs machines that
            // are ahead of a restored broker.
            for (name, module) in
                modules.iter_mut().filter(|(_, module)| module.needs_storing || change.at_once)
            {
                let old = before.modules.get(name).cloned().unwrap_or_default();
                let signs_all = may_have_lost_state && !still_lost.contains(name);
                let forced = machines_to_sign_again(&change, module, &old, signs_all);
                module.revisions.sign(name, &old, &self.broker.controller, serial, &forced);
                signed_modules.insert(name.clone(), (module.revisions.clone(), module.rollouts.clone()));
            }

            if signed_modules.is_empty() && **before.groups == change.after.groups {
                break (before, change, modules);
            }
            if may_have_lost_state {
                self.sign_other_modules(&before, serial, &still_lost, &mut signed_modules);
            }

            for (name, (module, _)) in
                signed_modules.iter_mut().filter(|(name, _)| !still_lost.contains(*name))
            {
                module.add_change(before.changes_of(name), serial);
            }

            // Transitions tell machines why a plan changes, and which files move between modules.
            let removal_cause = |name: &str, node: &str| change.removal_cause(modules.get(name)?, node);
            let signer = &self.broker.controller;
            sign_transitions(&before, &mut signed_modules, signer, serial, removal_cause);
            // Three serial numbers are used: for the old plans, the new ones, and a rollback.
            match self.store.declare(&before, signer, serial + 2, &change.after.groups, signed_modules).await
            {
                Ok(_) => break (before, change, modules),
                Err(MeshError::Changed(_)) if tries < TRIES => tries += 1,
                Err(error) => return Err(error),
            }
        };

        // `serve` and this directory keep copies, in case the broker loses the change or its templates.
        self.wait_for_copy().await;
        copy_archives(&self.connections.mesh, &self.store).await;
        self.activate(&change.batches).await?;

        let done = self.deliver_change(change, modules, warnings).await?;
        self.notify_vault().await;
        Ok(ChangeOutcome { before, ..done })
    }

    /// Tells the vault of the change, so that it notices if a restore undoes it. If there is no answer,
    /// `serve` does that later.
    async fn notify_vault(&self) {
        let activation = activate_batches(&self.connections, &self.store);
        let result = tokio::time::timeout(NOTICE_TIMEOUT, activation).await.or_log("wait for the vault");
        result.and_then(|result| result.or_log("notify the vault of the change"));
    }

    /// Adds the modules that the change leaves as they are, with new signatures for all their machines.
    fn sign_other_modules(
        &self,
        before: &Snapshot,
        serial: u64,
        still_lost: &BTreeSet<String>,
        signed_modules: &mut SignedModules,
    ) {
        for (name, old) in &before.modules {
            if signed_modules.contains_key(name) || still_lost.contains(name) {
                continue;
            }

            let machines: BTreeSet<_> = old.machines().into_iter().cloned().collect();
            let mut module = ModuleRevisions::clone(old);
            module.sign(name, old, &self.broker.controller, serial, &machines);
            signed_modules.insert(name.clone(), (module, before.rollouts(name)));
        }
    }

    /// Writes the entries of the machines that needn't wait, and describes the rollouts for the others.
    async fn deliver_change(
        &self,
        change: Change,
        modules: BTreeMap<String, ModuleChange>,
        warnings: Vec<String>,
    ) -> Result<ChangeOutcome, MeshError> {
        let mut done = ChangeOutcome { after: change.after, warnings, ..ChangeOutcome::default() };
        for (name, module) in modules.into_iter().filter(|(_, module)| !module.named.is_empty()) {
            let scope = EntryScope { only: Some(module.named), is_forced: change.at_once };
            let written = deliver(&self.connections, &self.store, &name, &scope).await?;
            let changed: BTreeSet<String> =
                module.changed.into_keys().chain(module.removal_choice_machines.clone()).collect();
            done.removal_choice_machines.insert(name.clone(), module.removal_choice_machines);
            done.updated.extend(changed.difference(&module.staged).cloned().chain(written));
            for (affected, nodes) in module.collectors.into_iter().chain([(name.clone(), changed.clone())]) {
                done.affected.entry(affected).or_default().extend(nodes);
            }
            done.changed.insert(name.clone(), changed);

            if !module.removed_at_once.is_empty() {
                let names = machine_names(&Vec::from_iter(module.removed_at_once));
                done.warnings
                    .push(format!("the module {name} is removed at once, without a rollout, on {names}"));
            }

            if module.starts_rollout
                && let Some(rollout) = module.rollouts.last
            {
                // A limit in percent refers to the machines that have the module and are online.
                let running =
                    module.revisions.target.machines.iter().filter(|(_, inputs)| inputs.contains_key(PLAN));
                let online = online(&self.connections.mesh, running.map(|(node, _)| node))
                    .await
                    .or_log("check which machines are online")
                    .unwrap_or_default();
                let machines = module.staged.len();
                done.rollouts.push(StartedRollout {
                    module: name,
                    limit: rollout.limit(machines, online.len()),
                    rollout,
                    machines,
                });
            }
        }
        Ok(done)
    }

    /// Has the vault activate the batches that it has kept aside until this change was stored.
    async fn activate(&self, batches: &BTreeMap<String, SecretBatchId>) -> Result<(), MeshError> {
        if batches.is_empty() {
            return Ok(());
        }

        let vault = activate_batches(&self.connections, &self.store).await.inspect_err(|_| {
            tracing::warn!(
                component = "mesh",
                "the change is saved, but machines receive it only after the vault has stored its secrets"
            );
        })?;

        for (module, batch) in batches {
            let is_applied = vault.get(module).is_some_and(|stored| stored.batches.applied.contains(batch));
            if !is_applied {
                return Err(MeshError::refused(format!(
                    "the vault has lost the new secrets of {module}, but the rest of the change is saved: run \
                     the command again"
                )));
            }
        }
        Ok(())
    }

    /// A digest of the module's new revision together with its secrets, by which `apply` refuses a
    /// combination that was rolled back. `None` if none of these secrets (`own/MODULE/NAME`) is the module's.
    /// It is derived with the operator's signing key, so others can't use it to test guesses of a secret.
    pub(crate) fn fingerprint(
        &self,
        name: &str,
        module: &ModuleChange,
        secrets: &[(String, SecretValue)],
    ) -> Option<ShortDigest> {
        let secret_digests: BTreeMap<_, _> = secrets
            .iter()
            .filter(|(secret, _)| secret.split('/').nth(1) == Some(name))
            .map(|(secret, value)| (secret, Digest::of(value.expose()).hex()))
            .collect();
        let revision = module.revisions.revision(module.rollouts.declared_role()).id();
        let key = self.broker.derived_key(&format!("fingerprint {:x} {secret_digests:?}", revision.0));
        (!secret_digests.is_empty()).then(|| ShortDigest::of(key.public().to_string()))
    }

    /// Stores the fingerprint in the rollout with this ID. The combination is being tried again, so it is no
    /// longer rejected, unless that rollout has been rolled back meanwhile.
    pub(crate) async fn store_fingerprint(
        &self,
        module: &str,
        id: Option<&str>,
        fingerprint: ShortDigest,
    ) -> Result<(), MeshError> {
        let note = |rollouts: &mut ModuleRollouts, _: &ModuleRevisions| {
            rollouts.rejected.retain(|known| *known != fingerprint);
            if let Some(last) = rollouts.last.as_mut().filter(|last| Some(last.id.as_str()) == id) {
                last.fingerprint = Some(fingerprint);
                if last.state.is_rollback() {
                    rollouts.rejected.insert(0, fingerprint);
                }
            }
            Ok(())
        };
        self.store.update_rollouts(module, note).await.map(drop)
    }
}

/// The machines whose plans need a new signature even if they stay the same.
fn machines_to_sign_again(
    change: &Change,
    module: &ModuleChange,
    old: &ModuleRevisions,
    signs_all: bool,
) -> BTreeSet<String> {
    let mut machines = module.removal_choice_machines.clone();
    for (node, settings) in &module.named {
        if change.at_once && settings.contains(PLAN) {
            machines.insert(node.clone());
        }
    }

    // The plans for a rollback of the last rollout have the highest serial number. A machine may have
    // received its plan, and would refuse the lower numbers if a new rollout reused them.
    let differs = |node: &str| old.target.plan_of(node) != old.revision(RevisionRole::Rollback).plan_of(node);
    for node in old.machines() {
        if signs_all || (module.starts_rollout && differs(node)) {
            machines.insert(node.clone());
        }
    }
    machines
}

/// Refuses what could be declared but never delivered.
fn check_limits(change: &Change, modules: &BTreeMap<String, ModuleChange>) -> Result<(), MeshError> {
    if let Some(ModuleSetting { module, .. }) = change.after.values.keys().find(|one| one.name() == MANIFEST)
    {
        return Err(MeshError::refused(format!(
            "the config key {MANIFEST} of {module} is reserved: choose another name"
        )));
    }

    // Each setting of a machine must have a valid key in its bucket.
    for (name, module) in modules {
        for (node, settings) in &module.named {
            for setting in settings {
                ModuleSetting::new(name, setting).key(node)?;
            }
        }
    }

    let is_long =
        |(_, values): &(_, &BTreeMap<_, String>)| values.values().any(|text| text.len() > MAX_SETTING_BYTES);
    let Some((ModuleSetting { module, config }, _)) = change.after.values.iter().find(is_long) else {
        return Ok(());
    };

    let what = config.as_ref().map_or_else(|| "the plan".to_owned(), |name| format!("the value {name}"));
    Err(MeshError::refused(format!(
        "{what} of {module} is larger than {MAX_SETTING_BYTES} bytes: move the content into a template"
    )))
}
