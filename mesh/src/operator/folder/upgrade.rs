//! Recognizes a declaration that version 0.2.0 has stored from the same folder.
//!
//! A folder means more than it did to that version: its Jinja templates follow Ansible's rules, and a value
//! such as `no` has a *mark* that gives it its YAML type. So an unchanged folder gives another declaration.

use crate::control::state::{DeclaredState, read_plan};
use crate::wire::plan::{TemplateEngine, read_validators};
use crate::wire::value::Json;

/// Whether the declarations are equal, except that `after` may add Ansible's rules and the types of values.
pub(crate) fn is_same_but_for_upgrade(before: &DeclaredState, after: &DeclaredState) -> bool {
    if before.groups != after.groups || !before.values.keys().eq(after.values.keys()) {
        return false;
    }

    before.values.iter().zip(after.values.values()).all(|((setting, old), new)| {
        let is_upgrade = if setting.config.is_some() { only_adds_types } else { only_adds_ansible_rules };
        let has_same_targets = old.keys().eq(new.keys());
        has_same_targets
            && old.values().zip(new.values()).all(|(old, new)| old == new || is_upgrade(old, new))
    })
}

/// Compares two stored config values.
fn only_adds_types(old: &str, new: &str) -> bool {
    let Some((old, new)) = Json::read(old).zip(Json::read(new)) else { return false };
    old.get() == new.get() && old.marks().is_empty() && !new.marks().is_empty()
}

/// Compares two stored assignments.
fn only_adds_ansible_rules(old: &str, new: &str) -> bool {
    let validates_alike = read_validators(old.as_bytes()) == read_validators(new.as_bytes());
    let Some((old, new)) = read_plan(old).zip(read_plan(new)) else { return false };

    let mut upgraded = old.clone();
    for (file, wanted) in upgraded.contents.files.iter_mut().zip(&new.contents.files) {
        // For Jinja, `filters` selects Ansible's rules.
        if file.engine == TemplateEngine::Jinja && wanted.follows_ansible() {
            file.filters = true;
        }
    }
    validates_alike && old != new && upgraded == new
}
