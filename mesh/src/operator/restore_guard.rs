//! Refuses a change that would deliver the values or secrets of a backup.
//!
//! While a restore has lost a revision or secrets of a module, a change of that module must bring back all that is
//! lost: the revision by a directory, and the secrets with the same command. Taking the module from machines is
//! always allowed.
//!
//! Machines keep their newer files until the module's history has a later change. So a change that is allowed
//! without bringing back the revision must not be added to that history.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::restore::{APPLY_NOW, ModuleLoss, set_again_command};
use quartermaster_mesh_proto::revision::{group_of, module_of, split_target};

use super::preview::{SecretReaders, machine_names};
use super::{Change, ChangeOrigin, ModuleChange, Operator};
use crate::control::state::{DeclaredState, Snapshot};
use crate::control::status_poll::module_losses;
use crate::error::MeshError;

/// What a command does to one module.
#[derive(Debug, Default)]
struct CommandEffect<'a> {
    /// Machines that have the module afterwards get its plan or values.
    is_delivered: bool,
    /// The operator has chosen its revision with a directory.
    replaces_revision: bool,
    /// The secrets that the command changes, for any module.
    secrets: BTreeSet<&'a str>,
}

impl<'a> CommandEffect<'a> {
    fn of_change(change: &'a Change, before: &Snapshot, name: &str, module: Option<&ModuleChange>) -> Self {
        let secrets = change.given_secrets.iter().map(String::as_str).collect();
        let stored = module.filter(|module| module.needs_storing || change.at_once);
        let Some(module) = stored.filter(|_| change.origin != ChangeOrigin::Unassign) else {
            return Self { secrets, ..Self::default() };
        };

        // A directory names all settings, but only `--now` writes those that stay the same.
        let is_in_directory = change.modules_given_in_full.contains(name);
        let written = if is_in_directory && !change.at_once { &module.changed } else { &module.named };
        let declared = module.revisions.revision(module.rollouts.declared_role());
        let is_delivered = written.keys().any(|node| declared.plan_of(node).is_some());

        let differs_from_backup =
            || is_delivered && has_other_settings(&before.declared(), &change.after, name);
        Self {
            is_delivered,
            replaces_revision: is_in_directory && (change.at_once || differs_from_backup()),
            secrets,
        }
    }

    /// Why the change is refused, if it is. `is_used` says whether any machine gets a secret afterwards.
    fn refusal(&self, module: &str, loss: &ModuleLoss, is_used: impl Fn(&str) -> bool) -> Option<String> {
        if !self.is_delivered && !self.secrets.iter().any(|name| module_of(name) == module) {
            return None;
        }

        // No machine gets the older value of a withheld secret, so that secret only has to be set again if
        // its revision is lost too.
        let is_missing = |name: &&String| {
            let is_needed = loss.has_lost_revision || !loss.withheld.contains(*name);
            is_needed && is_for_several_machines(name) && !self.secrets.contains(name.as_str())
        };
        let (missing, other_lost): (Vec<_>, Vec<_>) =
            loss.secrets.iter().filter(|name| is_used(name)).partition(is_missing);

        let what = if loss.has_lost_revision && !self.replaces_revision {
            "values"
        } else if missing.is_empty() {
            return None;
        } else {
            "secrets"
        };

        // The command has room for only a few names, so the missing ones come first.
        let names: Vec<String> = missing.into_iter().chain(other_lost).cloned().collect();
        let command = if names.is_empty() { APPLY_NOW.to_owned() } else { set_again_command(&names) };
        let machines = Vec::from_iter(loss.machines.clone());
        let reporter = if machines.is_empty() { "the vault".to_owned() } else { machine_names(&machines) };
        Some(format!(
            "a restore from a backup has lost the newer {what} of {module} (reported by {reporter}), so \
             machines would receive this change with the outdated {what} from the backup: run `{command}`"
        ))
    }
}

/// Whether a module has other config values, or an assignment that is new or changed.
fn has_other_settings(before: &DeclaredState, after: &DeclaredState, module: &str) -> bool {
    let settings = before.values.keys().chain(after.values.keys());

    settings.filter(|setting| setting.module == module).any(|setting| {
        let old = before.values.get(setting);
        let new = after.values.get(setting);
        if !setting.is_plan() {
            return old != new;
        }
        new.into_iter().flatten().any(|(target, plan)| old.and_then(|old| old.get(target)) != Some(plan))
    })
}

/// The secret of a single machine reaches no other, and that machine refuses the older value by itself.
fn is_for_several_machines(name: &str) -> bool {
    split_target(name).1.is_none() || group_of(name).is_some()
}

fn refuse_any(faults: Vec<String>) -> Result<(), MeshError> {
    if faults.is_empty() { Ok(()) } else { Err(MeshError::Refused(faults)) }
}

/// Refuses to set or delete these secrets if that would deliver what their modules have from a backup.
pub(crate) fn check_secret_losses(
    losses: &BTreeMap<String, ModuleLoss>,
    names: &[&str],
    is_deletion: bool,
) -> Result<(), MeshError> {
    let refusal = |(module, loss): (&String, &ModuleLoss)| {
        // A deletion only delivers something if a less specific value takes its place. Deleting a lost secret
        // again is its recovery.
        let delivers =
            |name: &&str| !is_deletion || (split_target(name).1.is_some() && !loss.secrets.contains(*name));
        let secrets = names.iter().copied().filter(delivers).collect();
        CommandEffect { secrets, ..CommandEffect::default() }.refusal(module, loss, |_| true)
    };
    refuse_any(losses.iter().filter_map(refusal).collect())
}

impl Operator {
    /// Call this before anything of the change is stored, in the vault or on the broker. Returns the modules
    /// whose revision stays lost, and whose history must therefore stay as it is.
    pub(crate) async fn check_restore_losses(
        &self,
        before: &Snapshot,
        change: &Change,
        planned: &BTreeMap<String, ModuleChange>,
    ) -> Result<BTreeSet<String>, MeshError> {
        let stored = planned.iter().filter(|(_, module)| module.needs_storing || change.at_once);
        let signed_again = before.modules.keys().filter(|_| self.may_have_lost_state(before));
        let with_secrets = change.given_secrets.iter().map(|name| module_of(name));
        let modules =
            stored.map(|(name, _)| name).chain(signed_again).map(String::as_str).chain(with_secrets);

        let mut faults = Vec::new();
        let mut still_lost = BTreeSet::new();
        for (name, loss) in self.losses_of(before, modules).await? {
            let inputs = CommandEffect::of_change(change, before, &name, planned.get(&name));
            let readers = SecretReaders::new(&change.after);
            faults.extend(inputs.refusal(&name, &loss, |secret| readers.why_unused(secret).is_none()));

            if loss.has_lost_revision && !inputs.replaces_revision {
                still_lost.insert(name);
            }
        }
        refuse_any(faults).map(|()| still_lost)
    }

    /// Checks a command that only sets these secrets, or only deletes them.
    pub(crate) async fn check_secret_restore_losses(
        &self,
        names: &[&str],
        is_deletion: bool,
    ) -> Result<(), MeshError> {
        let snapshot = self.store.load().await?;
        let losses = self.losses_of(&snapshot, names.iter().map(|name| module_of(name))).await?;
        check_secret_losses(&losses, names, is_deletion)
    }

    /// The losses of those modules that have any. Each module is looked up once for each command.
    async fn losses_of<'a>(
        &self,
        snapshot: &Snapshot,
        modules: impl Iterator<Item = &'a str>,
    ) -> Result<BTreeMap<String, ModuleLoss>, MeshError> {
        // A backup has nothing to deliver for a module that it lacks. Credentials have no module.
        let modules: BTreeSet<_> = modules.filter(|name| snapshot.modules.contains_key(*name)).collect();

        let mut known = self.losses.take();
        let unknown: BTreeSet<String> = modules
            .iter()
            .filter(|name| !known.contains_key(**name))
            .map(|name| (*name).to_owned())
            .collect();
        if !unknown.is_empty() {
            let asks_serve = !self.has_given_up_on_serve.get();
            let mut found = module_losses(&self.connections, &self.store, &unknown, asks_serve).await?;
            for name in unknown {
                let loss = found.remove(&name);
                known.insert(name, loss);
            }
        }

        let loss_of = |name: &str| Some((name.to_owned(), known.get(name)?.clone()?));
        let losses = modules.into_iter().filter_map(loss_of).collect();
        self.losses.set(known);
        Ok(losses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::{ModuleSetting, PLAN};

    const KEY: &str = "own/app/key";
    const CERT: &str = "own/app/cert/@web";
    const OF_ONE_MACHINE: &str = "own/app/key/web1";
    const UNUSED: &str = "own/app/unused";

    #[test]
    fn change_must_bring_back_all_that_is_lost() {
        let value = || CommandEffect { is_delivered: true, ..CommandEffect::default() };
        let set = |names: &[&'static str]| CommandEffect {
            secrets: names.iter().copied().collect(),
            ..CommandEffect::default()
        };
        let directory = |names| CommandEffect { is_delivered: true, replaces_revision: true, ..set(names) };

        let secrets = |names: &[&str]| ModuleLoss {
            secrets: names.iter().map(|name| (*name).to_owned()).collect(),
            ..ModuleLoss::default()
        };
        let revision = |names| ModuleLoss { has_lost_revision: true, ..secrets(names) };
        let withheld = |loss: ModuleLoss| ModuleLoss { withheld: loss.secrets.clone(), ..loss };

        for (why, inputs, loss, lacking) in [
            ("a removal", CommandEffect::default(), revision(&[KEY]), None),
            ("another module's secret", set(&["own/db/key"]), revision(&[KEY]), None),
            ("a value after a lost revision", value(), revision(&[]), Some("values")),
            ("a routine secret", set(&[CERT]), revision(&[]), Some("values")),
            ("a machine's secret", set(&[OF_ONE_MACHINE]), revision(&[]), Some("values")),
            ("a secret without its values", set(&[KEY]), withheld(revision(&[KEY])), Some("values")),
            ("a value after a lost secret", value(), secrets(&[KEY]), Some("secrets")),
            ("another secret", set(&[CERT]), secrets(&[KEY]), Some("secrets")),
            ("a secret that was lost alone", set(&[KEY]), secrets(&[KEY]), None),
            ("no machine gets the old secret", value(), withheld(secrets(&[KEY])), None),
            ("withheld secrets one by one", set(&[KEY]), withheld(secrets(&[KEY, CERT])), None),
            ("one machine's lost secret", value(), secrets(&[OF_ONE_MACHINE]), None),
            ("a folder", directory(&[]), revision(&[]), None),
            ("a folder with all secrets", directory(&[KEY, CERT]), revision(&[KEY, CERT]), None),
            ("a folder with some", directory(&[KEY]), revision(&[KEY, CERT]), Some("secrets")),
            ("a folder without the withheld", directory(&[]), withheld(revision(&[KEY])), Some("secrets")),
            ("a folder that drops the secret", directory(&[]), revision(&[UNUSED]), None),
        ] {
            let refusal = inputs.refusal("app", &loss, |name| name != UNUSED);
            assert_eq!(refusal.is_some(), lacking.is_some(), "{why}");

            if let Some((text, what)) = refusal.zip(lacking) {
                assert!(text.contains(&format!("{what} from the backup: run `{APPLY_NOW}")), "{why}: {text}");
                assert!(loss.secrets.iter().all(|name| text.contains(name)), "{why}: {text}");
            }
        }
    }

    #[test]
    fn removed_assignment_is_no_other_setting() {
        let mut before = DeclaredState::default();
        before.set(&ModuleSetting::new("app", PLAN), "@web", Some("old"));
        before.set(&ModuleSetting::new("app", "user"), "@web", Some("old"));

        for (module, name, text, expected) in [
            ("app", PLAN, None, false),
            ("app", PLAN, Some("new"), true),
            ("app", "user", None, true),
            ("app", "user", Some("new"), true),
            ("db", "user", Some("new"), false),
        ] {
            let mut after = before.clone();
            after.set(&ModuleSetting::new(module, name), "@web", text);
            assert_eq!(has_other_settings(&before, &after, "app"), expected, "{module} {name} {text:?}");
        }
    }
}
