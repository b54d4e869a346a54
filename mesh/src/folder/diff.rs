//! Describes how two declarations differ, and which machines that concerns.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quartermaster_kit::text::escape_bounded;
use serde::Serialize;

use crate::operator::ModuleChange;
use crate::state::{DeclaredState, MachineGroup, ModuleSetting, read_plan};
use crate::wire::join::NamePattern;
use crate::wire::value::Json;

/// Maximum length of a value or a list of machines in the text, in characters.
const MAX_SHOWN: usize = 60;

#[derive(Debug, Serialize)]
pub(crate) struct Difference {
    /// `+`, `~` or `-`.
    pub change: char,
    pub target: String,
    /// `None` for the members of a group.
    pub module: Option<String>,
    /// `None` for an assignment.
    pub key: Option<String>,
    pub old: Option<Json>,
    pub new: Option<Json>,
    /// What changes, for people.
    pub what: String,
    pub machines: usize,
    pub staged: bool,
}

impl fmt::Display for Difference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = [Some(&self.target), self.module.as_ref(), self.key.as_ref()]
            .into_iter()
            .flatten()
            .map(String::as_str)
            .collect();
        write!(out, "{} {}", self.change, names.join(" "))?;
        if self.what.is_empty() { Ok(()) } else { write!(out, ": {}", self.what) }
    }
}

const fn sign(had: bool, has: bool) -> char {
    match (had, has) {
        (true, true) => '~',
        (true, false) => '-',
        _ => '+',
    }
}

/// `modules` are the consequences of the change.
pub(crate) fn differences(
    before: &DeclaredState,
    after: &DeclaredState,
    modules: &BTreeMap<String, ModuleChange>,
) -> Vec<Difference> {
    let mut found = Vec::new();
    for name in before.groups.keys().chain(after.groups.keys()).collect::<BTreeSet<_>>() {
        let (old, new) = (before.groups.get(name), after.groups.get(name));
        if old != new {
            let (what, moved) =
                group_change(&old.cloned().unwrap_or_default(), &new.cloned().unwrap_or_default());
            let staged =
                modules.values().any(|module| module.is_started && !module.staged.is_disjoint(&moved));
            let (change, target) = (sign(old.is_some(), new.is_some()), name.clone());
            found.push(Difference {
                change,
                target,
                module: None,
                key: None,
                old: None,
                new: None,
                what,
                machines: moved.len(),
                staged,
            });
        }
    }
    for setting in before.values.keys().chain(after.values.keys()).collect::<BTreeSet<_>>() {
        let targets = [before, after]
            .into_iter()
            .filter_map(|declared| declared.values.get(setting))
            .flat_map(BTreeMap::keys);
        for target in targets.collect::<BTreeSet<_>>() {
            let (old, new) = (before.get(setting, target), after.get(setting, target));
            if old != new {
                let (machines, staged) = reach(
                    if new.is_some() { after } else { before },
                    setting,
                    target,
                    modules.get(&setting.module),
                );
                let value =
                    |text: Option<&str>| text.filter(|_| setting.config.is_some()).and_then(Json::read);
                let what = if setting.config.is_some() {
                    value_change(old, new)
                } else {
                    plan_change(old, new).to_owned()
                };
                let (change, module, key) = (
                    sign(old.is_some(), new.is_some()),
                    Some(setting.module.clone()),
                    setting.config.clone(),
                );
                found.push(Difference {
                    change,
                    target: target.clone(),
                    module,
                    key,
                    old: value(old),
                    new: value(new),
                    what,
                    machines,
                    staged,
                });
            }
        }
    }
    found
}

/// The number of machines whose setting changes and comes from this target, and whether they wait for a rollout.
fn reach(
    declared: &DeclaredState,
    setting: &ModuleSetting,
    target: &str,
    module: Option<&ModuleChange>,
) -> (usize, bool) {
    let Some(module) = module else { return (0, false) };
    let is_reached = |node: &String| {
        module.changed.get(node).is_some_and(|names| names.contains(setting.name()))
            && declared
                .sources(&declared.targets(node), setting)
                .next()
                .is_some_and(|(source, _)| source == target)
    };
    let reached: BTreeSet<String> = declared.machines(target).into_iter().filter(is_reached).collect();
    (reached.len(), module.is_started && !reached.is_disjoint(&module.staged))
}

fn group_change(old: &MachineGroup, new: &MachineGroup) -> (String, BTreeSet<String>) {
    let (mut parts, mut moved) = (Vec::new(), BTreeSet::new());
    for (word, one, other) in [("adds", new, old), ("removes", old, new)] {
        let names: Vec<_> = one.machines.difference(&other.machines).collect();
        if !names.is_empty() {
            parts.push(format!(
                "{word} {}",
                escape_bounded(&NamePattern::covering(names.iter().copied()).join(" "), MAX_SHOWN)
            ));
            moved.extend(names.into_iter().cloned());
        }
    }
    if old.priority != new.priority {
        parts.push(format!("priority {} → {}", old.priority, new.priority));
        moved.extend(new.machines.iter().cloned());
    }
    (parts.join(", "), moved)
}

fn value_change(old: Option<&str>, new: Option<&str>) -> String {
    old.into_iter().chain(new).map(|text| escape_bounded(text, MAX_SHOWN)).collect::<Vec<_>>().join(" → ")
}

fn plan_change(old: Option<&str>, new: Option<&str>) -> &'static str {
    let Some((old, new)) = old.zip(new) else { return "" };
    match read_plan(old).zip(read_plan(new)) {
        Some((old, new)) if old.templates.digest == new.templates.digest => "new plan",
        Some((old, new)) if (&old.contents, &old.placement) == (&new.contents, &new.placement) => {
            "new templates"
        }
        _ => "new plan and templates",
    }
}
