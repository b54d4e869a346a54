//! Keeps what version 0.2.0 has stored from the same directory, so that an unchanged directory is no change.
//!
//! That version stored some values as another text: without the marks that give `no` its YAML type, with the
//! entries of a merge key in another order, and with an exponent in very small or large numbers. Only
//! Ansible's rules need today's text, so a module's values keep the old text until one of its files follows
//! those rules.

use std::collections::BTreeSet;

use quartermaster_common::config::yaml::{YamlKey, YamlNode, YamlValue, parse_up_to};
use quartermaster_mesh_proto::plan::{JinjaRules, read_validators};
use quartermaster_mesh_proto::value::{Json, tokens};
use quartermaster_mesh_render::yaml_value::stored_text;
use serde_json::{Number, Value};

use crate::control::state::{DeclaredState, ModuleSetting, read_plan};

/// The `values` of a `mesh.yaml` with merge keys as version 0.2.0 resolved them. Empty if it has none.
pub(super) fn earlier_merges(source: &str, max_nodes: usize) -> DeclaredState {
    let mut declared = DeclaredState::default();
    if !source.contains("<<") {
        return declared;
    }

    let root = parse_up_to(source, max_nodes).ok().and_then(|document| document.root);
    let Some(mut root) = root else { return declared };
    root.keep_as_written(source);

    let sections = entries(&root).iter().filter(|(key, _)| key.text == "values");
    for (target, modules) in sections.flat_map(|(_, targets)| entries(targets)) {
        for (module, values) in entries(modules) {
            for (key, value) in entries(values) {
                let setting = ModuleSetting { module: module.text.clone(), config: Some(key.text.clone()) };
                declared.set(&setting, &target.text, stored_text(value, source).ok().as_deref());
            }
        }
    }
    declared
}

fn entries(node: &YamlNode) -> &[(YamlKey, YamlNode)] {
    if let YamlValue::Map(entries) = &node.value { entries } else { &[] }
}

/// Replaces each text of `wanted` by the `current` one, if that is how version 0.2.0 stored it. The
/// `typed_modules` need today's text of their values.
pub(super) fn keep_stored_texts(
    wanted: &mut DeclaredState,
    current: &DeclaredState,
    merges: &DeclaredState,
    typed_modules: &BTreeSet<String>,
) {
    for (setting, texts) in &mut wanted.values {
        for (target, text) in texts {
            let Some(stored) = current.get(setting, target).filter(|stored| stored != text) else { continue };

            let is_equivalent = if setting.is_plan() {
                is_same_earlier_plan(stored, text)
            } else {
                !typed_modules.contains(&setting.module)
                    && is_same_value(stored, text, merges.get(setting, target))
            };
            if is_equivalent {
                stored.clone_into(text);
            }
        }
    }
}

/// `merged` is the wanted value with the earlier handling of merge keys.
fn is_same_value(stored: &str, wanted: &str, merged: Option<&str>) -> bool {
    // If more than the order differs, the operator may have overridden an entry, which must take effect.
    let content = serde_json::from_str::<Value>(wanted).ok();
    let reordered = merged.filter(|merged| content.is_some() && serde_json::from_str(merged).ok() == content);

    is_earlier_text(stored, wanted) || reordered.is_some_and(|text| is_earlier_text(stored, text))
}

fn is_earlier_text(stored: &str, wanted: &str) -> bool {
    let Some(wanted) = Json::read(wanted) else { return false };
    let respelled: String = tokens(wanted.get()).map(earlier_spelling).collect();
    stored == wanted.get() || stored == respelled
}

/// Version 0.2.0 wrote `0.0000001` as `1e-7`.
fn earlier_spelling(token: &str) -> String {
    let is_integer = token.parse::<i64>().is_ok();
    match token.parse().ok().and_then(Number::from_f64) {
        Some(number) if !is_integer => number.to_string(),
        _ => token.to_owned(),
    }
}

/// A plan of version 0.2.0 can have fields without an effect, such as `filters` for a Jinja template.
fn is_same_earlier_plan(stored: &str, wanted: &str) -> bool {
    let Some(plan) = read_plan(stored) else { return false };
    let is_earlier = plan.contents.files.iter().any(|file| file.jinja_rules() == Some(JinjaRules::Earlier));

    is_earlier
        && read_plan(wanted) == Some(plan)
        && read_validators(stored.as_bytes()) == read_validators(wanted.as_bytes())
}
