//! Refuses a change that would bring back only a part of what a restore has lost.
//!
//! A machine that has had the lost revision keeps its files by itself. One that has the revision of the backup
//! can't tell that a new user name belongs to a lost password, or the other way round. So the command asks the
//! module's machines first.
//!
//! Removals and changes of groups are never refused: they only give machines what the backup has declared.

use std::collections::{BTreeMap, BTreeSet};

use super::preview::machine_names;
use super::{ModuleChange, Operator};
use crate::control::state::DeclaredState;
use crate::control::survey::{SecretLoss, SecretLosses, secret_losses};
use crate::error::MeshError;
use crate::wire::restore::set_again_command;
use crate::wire::revision::{group_of, module_of, split_target};

/// What a command brings to the mesh.
#[derive(Debug, Default)]
pub(crate) struct NewInputs<'a> {
    /// The modules that get another plan or other values.
    pub modules: BTreeSet<&'a str>,
    /// The secrets that it sets.
    pub secrets: BTreeSet<&'a str>,
    /// It applies a folder, so the operator has chosen the values that go with these secrets.
    pub has_folder: bool,
}

impl<'a> NewInputs<'a> {
    /// The inputs of an `apply` that leads from `before` to `after`.
    pub fn of_folder(
        before: &DeclaredState,
        after: &DeclaredState,
        planned: &'a BTreeMap<String, ModuleChange>,
        secrets: BTreeSet<&'a str>,
    ) -> Self {
        let mut modules = BTreeSet::new();
        for (name, change) in planned {
            let declared = change.revisions.revision(change.rollouts.side());
            let only_removes = change.changed.keys().all(|node| declared.plan_of(node).is_none());
            if !only_removes && has_other_settings(before, after, name) {
                modules.insert(name.as_str());
            }
        }
        Self { modules, secrets, has_folder: true }
    }

    /// Why machines would get a mix of two revisions of a module, if they would.
    fn refusal(&self, module: &str, losses: &SecretLosses) -> Option<String> {
        let lost = losses.iter().filter(|(name, _)| module_of(name) == module && is_for_several(name));
        let (given, missing): (Vec<(&String, &SecretLoss)>, Vec<_>) =
            lost.partition(|(name, _)| self.secrets.contains(name.as_str()));

        let brings_a_part = self.modules.contains(module) || (self.has_folder && !given.is_empty());
        let lacks_secrets = brings_a_part && missing.iter().any(|(_, loss)| !loss.is_withheld);
        let lacks_values = !self.has_folder && given.iter().any(|(_, loss)| loss.has_lost_values);
        let (what, mix) = match (lacks_secrets, lacks_values) {
            (true, _) => ("secrets", "this change with the secrets of the backup"),
            (false, true) => ("values", "this secret with the values of the backup"),
            (false, false) => return None,
        };

        // The command has room for only a few names, so the missing ones come first.
        let all = || missing.iter().chain(&given);
        let names: Vec<String> = all().map(|(name, _)| (*name).clone()).collect();
        let machines: BTreeSet<String> = all().flat_map(|(_, loss)| loss.machines.clone()).collect();
        let reporter = if machines.is_empty() {
            "the vault".to_owned()
        } else {
            machine_names(&Vec::from_iter(machines))
        };
        Some(format!(
            "a restore has lost the newer {what} of {module} (reported by {reporter}), so machines would get {mix}: run `{}`",
            set_again_command(&names)
        ))
    }
}

/// Whether a module has other config values, or an assignment that is new or changed.
fn has_other_settings(before: &DeclaredState, after: &DeclaredState, module: &str) -> bool {
    let settings = before.values.keys().chain(after.values.keys());

    settings.filter(|setting| setting.module == module).any(|setting| {
        let old = before.values.get(setting);
        let new = after.values.get(setting);
        if setting.config.is_some() {
            return old != new;
        }
        new.into_iter().flatten().any(|(target, plan)| old.and_then(|old| old.get(target)) != Some(plan))
    })
}

/// The secret of a single machine reaches no other, and that machine refuses the older value by itself.
fn is_for_several(name: &str) -> bool {
    split_target(name).1.is_none() || group_of(name).is_some()
}

impl Operator {
    /// Call this before anything of the change is stored, in the vault or on the broker.
    pub async fn check_restored(&self, inputs: &NewInputs<'_>) -> Result<(), MeshError> {
        let mut modules = inputs.modules.clone();
        modules.extend(inputs.secrets.iter().copied().filter(|name| is_for_several(name)).map(module_of));
        // Credentials have no module, and are part of no revision.
        modules.remove("");

        let losses = secret_losses(&self.connections, &self.store, &modules).await?;
        let faults: Vec<_> = modules.iter().filter_map(|module| inputs.refusal(module, &losses)).collect();
        if faults.is_empty() { Ok(()) } else { Err(MeshError::Refused(faults)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::{ModuleSetting, PLAN};

    const KEY: &str = "own/app/key";
    const CERT: &str = "own/app/cert/@web";

    #[test]
    fn only_a_mix_is_refused() {
        let values = || NewInputs { modules: ["app"].into(), ..NewInputs::default() };
        let secret = || NewInputs { secrets: [KEY].into(), ..NewInputs::default() };
        let folder = |secrets: &[&'static str]| NewInputs {
            secrets: secrets.iter().copied().collect(),
            has_folder: true,
            ..values()
        };
        let same_folder =
            |secrets: &[&'static str]| NewInputs { modules: BTreeSet::new(), ..folder(secrets) };

        // The lost secrets; whether they are withheld, and values were lost; and whether that is refused.
        let cases: [(&str, NewInputs<'_>, &[&str], [bool; 3]); 11] = [
            ("values alone", values(), &[KEY], [false, false, true]),
            ("no machine gets the old secret", values(), &[KEY], [true, true, false]),
            ("another module's loss", values(), &["own/db/key"], [false, true, false]),
            ("one machine's secret", values(), &["own/app/key/web1"], [false, true, false]),
            ("a secret without its values", secret(), &[KEY], [true, true, true]),
            ("a secret that was lost alone", secret(), &[KEY], [false, false, false]),
            ("a secret that wasn't lost", secret(), &[CERT], [false, true, false]),
            ("a folder with all secrets", folder(&[KEY, CERT]), &[KEY, CERT], [false, true, false]),
            ("a folder with some", folder(&[KEY]), &[KEY, CERT], [false, true, true]),
            ("the backup's folder with some", same_folder(&[KEY]), &[KEY, CERT], [false, false, true]),
            ("the backup's folder alone", same_folder(&[]), &[KEY], [false, true, false]),
        ];
        for (why, inputs, lost, [is_withheld, has_lost_values, is_refused]) in cases {
            let loss = || SecretLoss { machines: ["web1".to_owned()].into(), is_withheld, has_lost_values };
            let losses: SecretLosses = lost.iter().map(|name| ((*name).to_owned(), loss())).collect();

            let refusal = inputs.refusal("app", &losses);
            assert_eq!(refusal.is_some(), is_refused, "{why}");
            assert!(refusal.iter().all(|text| lost.iter().all(|name| text.contains(*name))), "{refusal:?}");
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
