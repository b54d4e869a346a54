//! Finds names of machines that are probably misspelled. Machines needn't exist yet, so none is refused.
//!
//! The names that an operator has declared are compared with each other, and with those of the members.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::suggest::{find_misspelled, hint};

use crate::control::state::{ALL, DeclaredState, ModuleSetting, PLAN};

/// Each warning takes a search through all names.
const MAX_WARNINGS: usize = 20;
/// Number of names that a name is compared with to decide on a warning.
const MAX_COMPARED: usize = 200;

/// Names by the number in them. `web2` is no misspelling of `web1`, but `wbe1` and `web01` are.
struct NumberedNames<'a>(BTreeMap<String, Vec<&'a str>>);

impl<'a> NumberedNames<'a> {
    fn new(names: impl Iterator<Item = &'a String>) -> Self {
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for name in names {
            found.entry(number_in(name)).or_default().push(name.as_str());
        }
        Self(found)
    }

    fn likely_meant(&self, name: &str) -> Option<&'a str> {
        find_misspelled(name, self.0.get(&number_in(name))?.iter().copied().take(MAX_COMPARED))
    }
}

fn number_in(name: &str) -> String {
    name.chars().filter(char::is_ascii_digit).skip_while(|digit| *digit == '0').collect()
}

/// Returns warnings about the machines that `is_named` selects. `joined` is empty if the members aren't
/// known.
pub(crate) fn machine_name_warnings(
    declared: &DeclaredState,
    joined: &BTreeSet<String>,
    is_named: impl Fn(&str) -> bool,
) -> Vec<String> {
    let all = declared.machines(ALL);
    let grouped: BTreeSet<&String> = declared.groups.values().flat_map(|group| &group.machines).collect();
    let like_grouped = NumberedNames::new(grouped.iter().copied());
    let like_joined = NumberedNames::new(joined.iter());
    let like_undeclared = NumberedNames::new(joined.difference(&all));

    // A small group probably lists each name. A large one has ranges, with machines that are yet to come, so
    // its names are only compared with members that the declaration lacks.
    let small_groups = declared.groups.values().filter(|group| group.machines.len() <= MAX_WARNINGS);
    let listed: BTreeSet<&String> = small_groups.flat_map(|group| &group.machines).collect();

    let warning_for = |node: &String| {
        let suggestion = || hint(find_misspelled(node, all.union(joined).map(String::as_str)));
        if let Some(module) = unassigned_module(declared, node) {
            let similar =
                if joined.contains(node) || grouped.contains(node) { String::new() } else { suggestion() };
            return Some(format!(
                "{node} has values for {module}, but that module is not assigned to it{similar}"
            ));
        }
        if joined.contains(node) {
            return None;
        }

        if grouped.contains(node) {
            let candidates = if listed.contains(node) { &like_joined } else { &like_undeclared };
            let meant = candidates.likely_meant(node)?;
            return Some(format!("no machine named {node} has joined{}", hint(Some(meant))));
        }
        // A name outside of all groups was typed by itself, so it gets a warning even without a similar one.
        if !joined.is_empty() {
            return Some(format!(
                "no machine named {node} has joined{}",
                hint(like_joined.likely_meant(node))
            ));
        }

        let meant = like_grouped.likely_meant(node)?;
        Some(format!("{node} is not in any group{}", hint(Some(meant))))
    };

    let mut all_warnings = all.iter().filter(|node| is_named(node)).filter_map(warning_for);
    let mut warnings: Vec<_> = all_warnings.by_ref().take(MAX_WARNINGS).collect();
    if all_warnings.next().is_some() {
        warnings.push(format!("only the first {MAX_WARNINGS} warnings about machine names are shown"));
    }
    warnings
}

/// A module that this machine has its own values for, but that only other machines have.
fn unassigned_module<'a>(declared: &'a DeclaredState, node: &str) -> Option<&'a str> {
    let applies = |plans: &BTreeMap<String, String>| {
        let mut groups = declared.groups.iter().filter(|(name, _)| plans.contains_key(*name));
        plans.contains_key(node)
            || plans.contains_key(ALL)
            || groups.any(|(_, group)| group.machines.contains(node))
    };
    let own = declared.values.iter().filter(|(_, values)| values.contains_key(node));
    own.map(|(setting, _)| setting.module.as_str()).find(|module| {
        declared.values.get(&ModuleSetting::new(module, PLAN)).is_some_and(|plans| !applies(plans))
    })
}
