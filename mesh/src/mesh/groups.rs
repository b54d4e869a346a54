//! Groups of machines, and which module or config value applies to a machine.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_proto::mesh::{FieldError, key};
use serde::{Deserialize, Serialize};

/// The group of all machines that are in any group or have a value of their own.
pub(super) const ALL: &str = "@all";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineGroup {
    /// If several groups of a machine have a value, the highest priority wins, then the first name.
    pub priority: i32,
    pub machines: BTreeSet<String>,
}

/// The assignment of a module, or one of its config values.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModuleSetting {
    pub module: String,
    /// The name of the config value.
    pub config: Option<String>,
}

impl ModuleSetting {
    pub(crate) const fn bucket(&self) -> &'static str {
        if self.config.is_some() { key::CONFIG } else { key::ASSIGNMENTS }
    }

    pub(crate) fn key(&self, target: &str) -> Result<String, FieldError> {
        match &self.config {
            Some(name) => key::config_key(target, &self.module, name),
            None => key::module_key(target, &self.module),
        }
    }
}

/// What operators have declared. A *target* is the name of a machine, or that of a group with its `@`.
#[derive(Debug, Clone, Default)]
pub struct DeclaredState {
    pub groups: BTreeMap<String, MachineGroup>,
    /// JSON by setting and target.
    pub values: BTreeMap<ModuleSetting, BTreeMap<String, String>>,
    /// Serial number and revision by key in the bucket.
    pub(super) versions: BTreeMap<String, (u64, u64)>,
}

impl DeclaredState {
    /// The groups in their order of precedence.
    pub fn ordered_groups(&self) -> Vec<(&String, &MachineGroup)> {
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_by_key(|(name, group)| (*name == ALL, std::cmp::Reverse(group.priority)));
        groups
    }

    pub fn machines(&self, target: &str) -> BTreeSet<String> {
        if target == ALL {
            let single =
                self.values.values().flat_map(BTreeMap::keys).filter(|target| !target.starts_with('@'));
            self.groups.values().flat_map(|group| &group.machines).chain(single).cloned().collect()
        } else if target.starts_with('@') {
            self.groups.get(target).map(|group| group.machines.clone()).unwrap_or_default()
        } else {
            BTreeSet::from([target.to_owned()])
        }
    }

    /// The targets that apply to a machine, the most specific first.
    pub fn targets<'a>(&'a self, node: &'a str) -> Vec<&'a str> {
        let groups = self.ordered_groups().into_iter().filter(|(_, group)| group.machines.contains(node));
        let mut targets: Vec<&str> =
            std::iter::once(node).chain(groups.map(|(name, _)| name.as_str())).collect();
        let is_known = targets.len() > 1 || self.values.values().any(|values| values.contains_key(node));
        if is_known && !targets.contains(&ALL) {
            targets.push(ALL);
        }
        targets
    }

    /// The targets that have a value for a setting, with their values. The first one counts; nothing is merged.
    pub fn sources<'a>(
        &'a self,
        targets: &'a [&'a str],
        setting: &ModuleSetting,
    ) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let values = self.values.get(setting);
        targets.iter().filter_map(move |target| Some((*target, values?.get(*target)?.as_str())))
    }
}
