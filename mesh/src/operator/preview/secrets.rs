//! Which machines can get a secret, and which lack one.
//!
//! The review of a directory finds unused and missing secrets with this, from their names alone. A module's own
//! secret has the *general* name `own/MODULE/NAME`, and can also be stored for a group or a single machine. Each
//! use of a provision, a `Binding`, may have a credential in the vault.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::plan::{Credential, Plan};
use quartermaster_mesh_proto::revision::{group_of, module_of, secret_names, split_target};
use quartermaster_mesh_proto::vault::{Binding, SecretName};
use quartermaster_mesh_render::check::binding;
use serde::Serialize;

use super::{Preview, machine_names};
use crate::control::state::{ALL, DeclaredState, read_plan};
use crate::operator::change::Targets;

pub(crate) struct SecretReaders<'a> {
    declared: &'a DeclaredState,
    targets: Targets,
    /// Machines by `own/MODULE/NAME`. A module that is assigned to an empty group has none.
    readers_by_secret: BTreeMap<String, BTreeSet<String>>,
    /// The general names and machines whose plan has a rollout policy.
    with_policy: BTreeSet<(String, String)>,
    /// The credentials that modules need for their providers.
    credentials: BTreeSet<Binding>,
}

/// What setting or deleting a secret does. It is worked out from names, as if a value that is set were new.
#[derive(Debug, Serialize)]
pub(crate) struct SecretPreview {
    pub name: String,
    pub deleted: bool,
    /// The machines that get another value, or are left without one.
    pub machines: Vec<String>,
    /// The secrets that take the place of a deleted one.
    pub replacements: BTreeSet<String>,
    /// The machines that are left without a value.
    pub waiting: Vec<String>,
    pub staged: bool,
    /// The paths of the files that have the secret.
    pub files: BTreeSet<String>,
}

impl<'a> SecretReaders<'a> {
    pub(crate) fn new(declared: &'a DeclaredState) -> Self {
        let targets = Targets::of(declared);
        let mut readers_by_secret = BTreeMap::<_, BTreeSet<_>>::new();
        let mut with_policy = BTreeSet::new();
        let mut credentials = BTreeSet::new();

        for (setting, plans) in declared.values.iter().filter(|(setting, _)| setting.is_plan()) {
            for (target, text) in plans {
                let Some(plan) = read_plan(text).filter(Plan::needs_vault) else { continue };
                let mut machines = declared.machines(target);
                // A machine gets the plan of its most specific target that has one.
                machines.retain(|node| {
                    targets.get(node).iter().find(|candidate| plans.contains_key(*candidate)) == Some(target)
                });

                for secret in &plan.contents.secrets {
                    let name = format!("own/{}/{}", setting.module, secret.name);
                    if plan.contents.rollout_policy().is_some() {
                        with_policy.extend(machines.iter().map(|node| (name.clone(), node.clone())));
                    }
                    readers_by_secret.entry(name).or_default().extend(machines.iter().cloned());
                }
                for entry in
                    plan.contents.provisions.iter().filter(|entry| entry.credential != Credential::None)
                {
                    credentials.extend(machines.iter().map(|node| binding(entry, node, &setting.module)));
                }
            }
        }
        Self { declared, targets, readers_by_secret, with_policy, credentials }
    }

    /// Says why no machine can get a secret, if that is so.
    pub(crate) fn why_unused(&self, secret: &str) -> Option<String> {
        let unused = || format!("no assigned module uses the secret {secret}");
        let (general_name, target) = match secret.parse().ok()? {
            SecretName::Own { module, name, node } => (format!("own/{module}/{name}"), node),
            SecretName::Provision(binding) | SecretName::Pair(binding) => {
                return (!self.credentials.contains(&binding)).then(unused);
            }
        };
        let Some(readers) = self.readers_by_secret.get(&general_name) else {
            return Some(
                unused() + &hint(near(&general_name, self.readers_by_secret.keys().map(String::as_str))),
            );
        };

        let target = target?;
        let groups = &self.declared.groups;
        let why = match groups.get(&target) {
            _ if target == ALL => format!("for all machines, write {general_name}"),
            _ if readers.contains(&target) => return None,
            // An empty group may get its machines later.
            Some(group) if group.machines.is_empty() || !group.machines.is_disjoint(readers) => return None,
            Some(_) => format!("no machine of {target} uses {general_name}"),
            None if target.starts_with('@') => {
                format!(
                    "there is no group {target}{}",
                    hint(near(&target, groups.keys().map(String::as_str)))
                )
            }
            None => {
                let known = readers.iter().chain(groups.keys()).map(String::as_str);
                format!("{target} does not use {general_name}{}", hint(near(&target, known)))
            }
        };
        Some(format!("no machine can get the secret {secret}: {why}"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.readers_by_secret.is_empty()
    }

    /// The general names of the secrets that a machine reads.
    pub(crate) fn read_by(&self, node: &str) -> impl Iterator<Item = &String> {
        self.readers_by_secret.iter().filter(move |(_, readers)| readers.contains(node)).map(|(name, _)| name)
    }

    pub(crate) fn has_same_groups(&self, other: &SecretReaders<'_>, node: &str) -> bool {
        self.targets.get(node) == other.targets.get(node)
    }

    /// The name under which a machine finds a secret among the `stored` ones.
    pub(crate) fn source(&self, general_name: &str, node: &str, stored: &BTreeSet<String>) -> Option<String> {
        self.candidates(general_name, node).into_iter().find(|name| stored.contains(name))
    }

    /// The names under which a machine looks for a secret, the most specific first.
    pub(crate) fn candidates(&self, general_name: &str, node: &str) -> Vec<String> {
        let groups = self.targets.get(node).iter().filter(|target| *target != node && *target != ALL);
        let groups: Vec<_> = groups.cloned().collect();
        secret_names(general_name, node, &groups)
    }

    /// What happens if this name is set or deleted in a vault that has the `stored` ones.
    pub(crate) fn effect(
        &self,
        name: &str,
        deleted: bool,
        stored: &BTreeSet<String>,
        preview: &Preview<'_>,
    ) -> SecretPreview {
        let (general_name, target) = split_target(name);
        let is_for_one_machine = target.is_some() && group_of(name).is_none();
        let (_, secret_name) = general_name.rsplit_once('/').unwrap_or_default();
        let label = format!("<secret:{secret_name}>");

        let mut after = stored.clone();
        if deleted {
            after.remove(name);
        } else {
            after.insert(name.to_owned());
        }

        let mut effect = SecretPreview {
            name: name.to_owned(),
            deleted,
            machines: Vec::new(),
            replacements: BTreeSet::new(),
            waiting: Vec::new(),
            staged: false,
            files: BTreeSet::new(),
        };
        for node in self.readers_by_secret.get(general_name).into_iter().flatten() {
            let old = self.source(general_name, node, stored);
            let new = self.source(general_name, node, &after);
            let in_effect = if deleted { &old } else { &new };
            if in_effect.as_deref() != Some(name) {
                continue;
            }

            effect.machines.push(node.clone());
            let Some(new) = new else {
                effect.waiting.push(node.clone());
                continue;
            };

            let has_policy = self.with_policy.contains(&(general_name.to_owned(), node.clone()));
            effect.staged |= has_policy && !is_for_one_machine;
            effect.replacements.extend(deleted.then_some(new));
            for (path, file) in preview.machine(node).files {
                let has_secret = file.text.is_some_and(|text| text.dummy_values.contains(&label));
                if has_secret && file.module == module_of(name) {
                    effect.files.insert(path.to_owned());
                }
            }
        }
        effect
    }

    /// The machines with a rollout policy for which `name` would be the first value of its secret. A single
    /// machine's secret is never staged, so it has none.
    pub(crate) fn staged_first_readers(&self, name: &str, stored: &BTreeSet<String>) -> BTreeSet<String> {
        let (general_name, target) = split_target(name);
        if target.is_some() && group_of(name).is_none() {
            return BTreeSet::new();
        }

        let only_name = BTreeSet::from([name.to_owned()]);
        let with_policy = self.with_policy.iter().filter(|(secret, _)| secret == general_name);
        with_policy
            .map(|(_, node)| node)
            .filter(|node| self.source(general_name, node, stored).is_none())
            .filter(|node| self.source(general_name, node, &only_name).is_some())
            .cloned()
            .collect()
    }

    /// The secret that machines would get in place of `name`, which is not `stored`, with the names of those
    /// machines. Machines that already had a fallback `before` are left out.
    pub(crate) fn new_fallback(
        &self,
        name: &str,
        before: &SecretReaders<'_>,
        stored: &BTreeSet<String>,
    ) -> Option<(String, String)> {
        let (general_name, _) = split_target(name);
        let mut with_name = stored.clone();
        with_name.insert(name.to_owned());

        let fallback = |readers: &SecretReaders<'_>, node: &String| {
            let is_reader =
                readers.readers_by_secret.get(general_name).is_some_and(|nodes| nodes.contains(node));
            let would_get_it =
                is_reader && readers.source(general_name, node, &with_name).as_deref() == Some(name);
            readers.source(general_name, node, stored).filter(|_| would_get_it)
        };

        let mut machines = BTreeMap::<String, Vec<String>>::new();
        for node in self.readers_by_secret.get(general_name)? {
            if let Some(other) = fallback(self, node).filter(|_| fallback(before, node).is_none()) {
                machines.entry(other).or_default().push(node.clone());
            }
        }
        machines.pop_first().map(|(other, machines)| (other, machine_names(&machines)))
    }

    /// The secrets that machines would wait for, each with the names of those machines.
    pub(crate) fn awaited_secrets(&self, stored: &BTreeSet<String>) -> BTreeMap<&String, String> {
        let mut found = BTreeMap::new();
        for (name, readers) in self.readers_by_secret.iter().filter(|(name, _)| !stored.contains(*name)) {
            let waiting: Vec<_> =
                readers.iter().filter(|node| self.source(name, node, stored).is_none()).cloned().collect();
            if !waiting.is_empty() {
                found.insert(name, machine_names(&waiting));
            }
        }
        found
    }

    /// A line for each secret that machines get from another group than `before`. The diff of their files
    /// can't show that, because it has the same label in place of both values.
    pub(crate) fn source_change_warnings(
        &self,
        before: &SecretReaders<'_>,
        stored: &BTreeSet<String>,
    ) -> Vec<String> {
        let mut moved = BTreeMap::<_, Vec<String>>::new();
        for (name, readers) in &self.readers_by_secret {
            let staying_readers = before
                .readers_by_secret
                .get(name)
                .into_iter()
                .flat_map(|earlier| earlier.intersection(readers));
            for node in staying_readers.filter(|node| before.targets.get(node) != self.targets.get(node)) {
                if let Some(old) = before.source(name, node, stored)
                    && let Some(new) = self.source(name, node, stored)
                    && old != new
                {
                    moved.entry((old, new)).or_default().push(node.clone());
                }
            }
        }

        let lines = moved.iter().map(|((old, new), machines)| {
            format!(
                "the secret {new} replaces {old} on {}, which changes the files that use \
                it",
                machine_names(machines)
            )
        });
        lines.collect()
    }
}
