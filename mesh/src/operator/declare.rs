//! Stores a change of the declaration, and gives it to the machines that needn't wait for a rollout.

use std::collections::{BTreeMap, BTreeSet};

use super::change::{Change, ModuleChange};
use super::{Operator, keep_archives};
use crate::error::MeshError;
use crate::state::{
    DeclaredState, ModuleRevisions, ModuleRollout, ModuleRollouts, ModuleSetting, PLAN, Scope, Side, deliver,
};
use crate::survey::online;
use crate::vault::SecretValue;
use crate::wire::plan::Digest;
use crate::wire::rollout::TextId;

/// Attempts while other operators and rollouts change the state.
const TRIES: usize = 50;
/// Longest value or plan, in bytes. The broker takes messages of 4 MB.
const MAX_TEXT: usize = 3 * 1024 * 1024;

#[derive(Debug)]
pub(crate) struct StartedRollout {
    pub module: String,
    pub rollout: ModuleRollout,
    pub machines: usize,
    pub limit: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Declared {
    pub after: DeclaredState,
    /// The machines that were changed at once.
    pub updated: BTreeSet<String>,
    /// All machines that get something new, by module.
    pub changed: BTreeMap<String, BTreeSet<String>>,
    pub rollouts: Vec<StartedRollout>,
}

impl Operator {
    /// Stores the result of `edit`, which is called again if somebody else was faster. `check` may refuse its consequences. If this
    /// is interrupted afterwards, `serve` does the rest.
    pub async fn declare(
        &self,
        edit: impl Fn(DeclaredState) -> Result<Change, MeshError>,
        check: impl Fn(&BTreeMap<String, ModuleChange>) -> Result<(), MeshError>,
    ) -> Result<Declared, MeshError> {
        self.catch_up().await?;
        let mut tries = 0;
        let (change, modules) = loop {
            let before = self.store.load().await?;
            let change = edit(before.declared())?;
            let mut modules = change.plan(&before);
            check_limits(&change, &modules)?;
            check(&modules)?;
            let (serial, mut stored) = (before.next_serial(), BTreeMap::new());
            // This change may replace a lost one. Machines that have seen that one refuse all earlier signatures.
            let may_be_old = self.may_be_old(&before);
            for (name, module) in modules.iter_mut().filter(|(_, module)| module.is_new || change.at_once) {
                let old = before.modules.get(name).cloned().unwrap_or_default();
                let named = module.named.iter().filter(|(_, names)| change.at_once && names.contains(PLAN));
                let mut forced: BTreeSet<String> = named.map(|(node, _)| node.clone()).collect();
                // A machine may already have the signature for the rollback of the last target.
                let differs = |node: &str| old.target.plan_of(node) != old.revision(Side::Undo).plan_of(node);
                let is_forced = |node: &&String| may_be_old || module.is_started && differs(node);
                forced.extend(old.machines().into_iter().filter(is_forced).cloned());
                module.revisions.sign(name, &old, &self.broker.controller, serial, &forced);
                stored.insert(name.clone(), (module.revisions.clone(), module.rollouts.clone()));
            }
            if stored.is_empty() && **before.groups == change.after.groups {
                break (change, modules);
            }
            for (name, old) in before.modules.iter().filter(|_| may_be_old) {
                stored.entry(name.clone()).or_insert_with(|| {
                    let (mut module, all) =
                        (ModuleRevisions::clone(old), old.machines().into_iter().cloned());
                    module.sign(name, old, &self.broker.controller, serial, &all.collect());
                    (module, before.rollouts(name))
                });
            }
            match self
                .store
                .declare(&before, &self.broker.controller, serial + 2, &change.after.groups, stored)
                .await
            {
                Err(MeshError::Changed(_)) if tries < TRIES => tries += 1,
                stored => break stored.map(|_| (change, modules))?,
            }
        };
        self.wait_for_copy().await;
        keep_archives(&self.connections.mesh, &self.store).await;
        let mut done = Declared { after: change.after, ..Declared::default() };
        for (name, module) in modules.into_iter().filter(|(_, module)| !module.named.is_empty()) {
            let mut only = module.named;
            if module.rollouts.active().is_some() && !change.at_once {
                for (node, names) in &mut only {
                    names.extend(module.revisions.settings_of(node).into_iter().map(str::to_owned));
                }
            }
            let scope = Scope { only: Some(only), is_forced: change.at_once };
            let written = deliver(&self.connections, &self.store, &name, &scope).await?;
            let changed: BTreeSet<String> = module.changed.into_keys().collect();
            done.updated.extend(changed.difference(&module.staged).cloned().chain(written));
            done.changed.insert(name.clone(), changed);
            if let Some(rollout) = module.rollouts.last.filter(|_| module.is_started) {
                let running =
                    module.revisions.target.machines.iter().filter(|(_, inputs)| inputs.contains_key(PLAN));
                let online =
                    online(&self.connections.mesh, running.map(|(node, _)| node)).await.unwrap_or_default();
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

    /// Identifies what a change makes of a module together with these secrets, if any is the module's. It says nothing about them to
    /// those without the controller's key.
    pub fn fingerprint(
        &self,
        name: &str,
        module: &ModuleChange,
        secrets: &[(String, SecretValue)],
    ) -> Option<TextId> {
        let own: BTreeMap<_, _> = secrets
            .iter()
            .filter(|(secret, _)| secret.split('/').nth(1) == Some(name))
            .map(|(secret, value)| (secret, Digest::of(value.expose()).hex()))
            .collect();
        let revision = module.revisions.revision(module.rollouts.side()).id();
        let key = self.broker.key(&format!("fingerprint {:x} {own:?}", revision.0));
        (!own.is_empty()).then(|| TextId::of(key.public().to_string()))
    }

    /// Gives the rollout with this ID its fingerprint, which no longer counts as rolled back unless that rollout was.
    pub async fn note_fingerprint(
        &self,
        module: &str,
        id: Option<&str>,
        fingerprint: TextId,
    ) -> Result<(), MeshError> {
        let note = |rollouts: &mut ModuleRollouts, _: &ModuleRevisions| {
            rollouts.rejected.retain(|known| *known != fingerprint);
            if let Some(last) = rollouts.last.as_mut().filter(|last| Some(last.id.as_str()) == id) {
                last.fingerprint = Some(fingerprint);
                rollouts.rejected.splice(..0, last.state.is_undone().then_some(fingerprint));
            }
            Ok(())
        };
        self.store.update_rollouts(module, note).await.map(drop)
    }
}

/// Refuses what could be declared but never delivered.
fn check_limits(change: &Change, modules: &BTreeMap<String, ModuleChange>) -> Result<(), MeshError> {
    for (name, module) in modules {
        for (node, settings) in &module.named {
            settings.iter().try_for_each(|setting| ModuleSetting::new(name, setting).key(node).map(drop))?;
        }
    }
    let is_long = |(_, values): &(_, &BTreeMap<_, String>)| values.values().any(|text| text.len() > MAX_TEXT);
    let Some((ModuleSetting { module, config }, _)) = change.after.values.iter().find(is_long) else {
        return Ok(());
    };
    let what = config.as_ref().map_or_else(|| "the plan".to_owned(), |name| format!("the value {name}"));
    Err(MeshError::refused(format!(
        "{what} of {module} has more than {MAX_TEXT} bytes: put it into a template"
    )))
}
