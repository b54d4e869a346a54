//! What operators declare for groups and machines, and which of it applies to a machine.
//!
//! A module's assignment and its config values are both settings. A machine's own setting wins over those of
//! its groups, and `@all` comes last. Values are never merged.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::{FieldError, key};
use serde::{Deserialize, Serialize};

use super::PLAN;

/// The group of all machines that are in any group or have a value of their own.
pub(crate) const ALL: &str = "@all";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineGroup {
    /// If several groups of a machine have a value, the highest priority wins, then the first name.
    pub priority: i32,
    pub machines: BTreeSet<String>,
}

/// Groups by their names, with the `@`.
pub(crate) type Groups = BTreeMap<String, MachineGroup>;

/// The assignment of a module, or one of its config values.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ModuleSetting {
    pub module: String,
    /// The name of the config value.
    pub config: Option<String>,
}

impl ModuleSetting {
    /// `name` is that of a config value, or [`PLAN`].
    pub(crate) fn new(module: &str, name: &str) -> Self {
        Self { module: module.to_owned(), config: (name != PLAN).then(|| name.to_owned()) }
    }

    pub(crate) fn name(&self) -> &str {
        self.config.as_deref().unwrap_or(PLAN)
    }

    pub(crate) const fn is_plan(&self) -> bool {
        self.config.is_none()
    }

    pub(crate) const fn bucket(&self) -> &'static str {
        if self.is_plan() { key::ASSIGNMENTS } else { key::CONFIG }
    }

    pub(crate) fn key(&self, target: &str) -> Result<String, FieldError> {
        match &self.config {
            Some(name) => key::config_key(target, &self.module, name),
            None => key::module_key(target, &self.module),
        }
    }
}

/// What operators have declared. The names of groups include their `@`.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeclaredState {
    pub groups: Groups,
    /// JSON by setting and target.
    pub values: BTreeMap<ModuleSetting, BTreeMap<String, String>>,
}

impl DeclaredState {
    /// Sets or removes the value of a target.
    pub(crate) fn set(&mut self, setting: &ModuleSetting, target: &str, value: Option<&str>) {
        let values = self.values.entry(setting.clone()).or_default();
        match value {
            Some(value) => values.insert(target.to_owned(), value.to_owned()),
            None => values.remove(target),
        };

        if values.is_empty() {
            self.values.remove(setting);
        }
    }

    pub(crate) fn get(&self, setting: &ModuleSetting, target: &str) -> Option<&str> {
        self.values.get(setting)?.get(target).map(String::as_str)
    }

    /// The groups in their order of precedence.
    pub(crate) fn ordered_groups(&self) -> Vec<(&String, &MachineGroup)> {
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_by_key(|(name, group)| (*name == ALL, std::cmp::Reverse(group.priority)));
        groups
    }

    /// The machines that a target stands for.
    pub(crate) fn machines(&self, target: &str) -> BTreeSet<String> {
        if target == ALL {
            let single =
                self.values.values().flat_map(BTreeMap::keys).filter(|target| !target.starts_with('@'));
            self.groups.values().flat_map(|group| &group.machines).chain(single).cloned().collect()
        } else if target.starts_with('@') {
            self.groups.get(target).map_or_default(|group| group.machines.clone())
        } else {
            BTreeSet::from([target.to_owned()])
        }
    }

    /// The targets that apply to a machine, the most specific first.
    pub(crate) fn targets<'a>(&'a self, node: &'a str) -> Vec<&'a str> {
        let groups = self.ordered_groups().into_iter().filter(|(_, group)| group.machines.contains(node));
        let mut targets: Vec<&str> =
            std::iter::once(node).chain(groups.map(|(name, _)| name.as_str())).collect();

        // `@all` doesn't apply to a machine that the declaration never mentions.
        let is_known = targets.len() > 1 || self.values.values().any(|values| values.contains_key(node));
        if is_known && !targets.contains(&ALL) {
            targets.push(ALL);
        }
        targets
    }

    /// The targets that have a value for a setting, with their values. The first one counts; nothing is
    /// merged.
    pub(crate) fn sources<'a>(
        &'a self,
        targets: &'a [&'a str],
        setting: &ModuleSetting,
    ) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let values = self.values.get(setting);
        targets.iter().filter_map(move |target| Some((*target, values?.get(*target)?.as_str())))
    }
}
