//! Describes how two declarations differ, and which machines that concerns.
//!
//! The commands `diff` and `apply` show the result.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::join::NamePattern;
use quartermaster_mesh_proto::plan::read_validators;
use quartermaster_mesh_proto::value::{self, Json};
use serde::Serialize;

use crate::control::state::{DeclaredState, MachineGroup, ModuleSetting, read_plan};
use crate::operator::ModuleChange;
use crate::operator::preview::machine_names;

/// Maximum length of a value or a list of machines in the text, in characters.
const MAX_SHOWN_CHARS: usize = 60;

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
    /// Number of machines that it concerns.
    pub machines: usize,
    /// Some of them wait for their turn in a rollout.
    pub staged: bool,
    /// Some of them lose a module at once, although it declares a rollout policy.
    pub at_once: bool,
}

impl Difference {
    /// Target, module and key.
    pub(crate) fn name(&self) -> String {
        let names = [Some(self.target.as_str()), self.module.as_deref(), self.key.as_deref()];
        names.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.change, self.name())?;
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

pub(crate) fn differences(
    before: &DeclaredState,
    after: &DeclaredState,
    modules: &BTreeMap<String, ModuleChange>,
) -> Vec<Difference> {
    let mut found = group_differences(before, after, modules);

    let settings: BTreeSet<_> = before.values.keys().chain(after.values.keys()).collect();
    for setting in settings {
        found.extend(setting_differences(before, after, setting, modules.get(&setting.module)));
    }

    for (name, module) in modules.iter().filter(|(_, module)| !module.removal_choice_machines.is_empty()) {
        let machines: Vec<_> = module.removal_choice_machines.iter().cloned().collect();
        found.push(Difference {
            change: '~',
            target: machine_names(&machines),
            module: Some(name.clone()),
            key: None,
            old: None,
            new: None,
            what: "restore or keep the files that were removed earlier".to_owned(),
            machines: module.removal_choice_machines.len(),
            staged: false,
            at_once: false,
        });
    }
    found
}

fn group_differences(
    before: &DeclaredState,
    after: &DeclaredState,
    modules: &BTreeMap<String, ModuleChange>,
) -> Vec<Difference> {
    let names: BTreeSet<_> = before.groups.keys().chain(after.groups.keys()).collect();

    let mut found = Vec::new();
    for name in names {
        let old = before.groups.get(name);
        let new = after.groups.get(name);
        if old == new {
            continue;
        }

        let (what, moved) =
            group_change(&old.cloned().unwrap_or_default(), &new.cloned().unwrap_or_default());
        let staged =
            modules.values().any(|module| module.starts_rollout && !module.staged.is_disjoint(&moved));
        found.push(Difference {
            change: sign(old.is_some(), new.is_some()),
            target: name.clone(),
            module: None,
            key: None,
            old: None,
            new: None,
            what,
            machines: moved.len(),
            staged,
            at_once: modules.values().any(|module| !module.removed_at_once.is_disjoint(&moved)),
        });
    }
    found
}

/// Returns a difference for each target whose setting changes.
fn setting_differences(
    before: &DeclaredState,
    after: &DeclaredState,
    setting: &ModuleSetting,
    module: Option<&ModuleChange>,
) -> Vec<Difference> {
    let is_value = !setting.is_plan();
    let targets: BTreeSet<_> = [before, after]
        .into_iter()
        .filter_map(|declared| declared.values.get(setting))
        .flat_map(BTreeMap::keys)
        .collect();

    let mut found = Vec::new();
    for target in targets {
        let old = before.get(setting, target);
        let new = after.get(setting, target);
        if old == new {
            continue;
        }

        let declared = if new.is_some() { after } else { before };
        let reached =
            module.map_or_default(|module| machines_changed_through(declared, setting, target, module));
        let what = if is_value {
            value_change(old.map(value::shown).as_deref(), new.map(value::shown).as_deref())
        } else {
            plan_change(old, new).to_owned()
        };

        found.push(Difference {
            change: sign(old.is_some(), new.is_some()),
            target: target.clone(),
            module: Some(setting.module.clone()),
            key: setting.config.clone(),
            old: if is_value { old.and_then(Json::read) } else { None },
            new: if is_value { new.and_then(Json::read) } else { None },
            what,
            machines: reached.len(),
            staged: module
                .is_some_and(|module| module.starts_rollout && !reached.is_disjoint(&module.staged)),
            at_once: !is_value && module.is_some_and(|module| !reached.is_disjoint(&module.removed_at_once)),
        });
    }
    found
}

/// The machines whose setting changes and comes from this target.
fn machines_changed_through(
    declared: &DeclaredState,
    setting: &ModuleSetting,
    target: &str,
    module: &ModuleChange,
) -> BTreeSet<String> {
    // Several targets may have the setting for one machine. Only the first source counts for it.
    let is_reached = |node: &String| {
        module.changed.get(node).is_some_and(|names| names.contains(setting.name()))
            && declared
                .sources(&declared.targets(node), setting)
                .next()
                .is_some_and(|(source, _)| source == target)
    };

    declared.machines(target).into_iter().filter(is_reached).collect()
}

/// Returns the description of a group's change, and the machines that it concerns.
fn group_change(old: &MachineGroup, new: &MachineGroup) -> (String, BTreeSet<String>) {
    let mut parts = Vec::new();
    let mut moved = BTreeSet::new();

    for (word, one, other) in [("adds", new, old), ("removes", old, new)] {
        let names: Vec<_> = one.machines.difference(&other.machines).collect();
        if !names.is_empty() {
            parts.push(format!(
                "{word} {}",
                escape_bounded(&NamePattern::covering(names.iter().copied()).join(" "), MAX_SHOWN_CHARS)
            ));
            moved.extend(names.into_iter().cloned());
        }
    }

    // The priority decides between the values of a machine's groups, so it concerns all members.
    if old.priority != new.priority {
        parts.push(format!("priority {} → {}", old.priority, new.priority));
        moved.extend(new.machines.iter().cloned());
    }
    (parts.join(", "), moved)
}

/// Long values are shown from shortly before their first difference.
fn value_change(old: Option<&str>, new: Option<&str>) -> String {
    let pairs = old.unwrap_or_default().chars().zip(new.unwrap_or_default().chars());
    let same = pairs.take_while(|(old, new)| old == new).count();
    let is_long = old.into_iter().chain(new).any(|text| text.chars().count() > MAX_SHOWN_CHARS);
    let skipped = if is_long { same.saturating_sub(MAX_SHOWN_CHARS / 2) } else { 0 };

    let shown = |text: &str| {
        let mut rest: String = text.chars().skip(skipped).collect();
        if skipped > 0 {
            rest.insert(0, '…');
        }
        escape_bounded(&rest, MAX_SHOWN_CHARS)
    };
    old.into_iter().chain(new).map(shown).collect::<Vec<_>>().join(" → ")
}

/// Says which part of an assignment differs: the archive of templates, or the rest of the plan, such as the
/// files' paths, the commands that validate them, and ports.
fn plan_change(old: Option<&str>, new: Option<&str>) -> &'static str {
    let Some((old, new)) = old.zip(new) else { return "" };
    let validates_alike = read_validators(old.as_bytes()) == read_validators(new.as_bytes());

    match read_plan(old).zip(read_plan(new)) {
        Some((old, new)) if old.templates.digest == new.templates.digest => "new plan",
        Some((old, new))
            if validates_alike && old.contents == new.contents && old.placement == new.placement =>
        {
            "new templates"
        }
        _ => "new plan and templates",
    }
}
