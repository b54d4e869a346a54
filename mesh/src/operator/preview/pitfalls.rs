//! Finds the values that a Jinja template reads differently than Ansible would, without an error.
//!
//! The preview of a change warns of them, because the file is written but is probably wrong. An example is a
//! `no` that is stored as text and so counts as true.

use std::collections::BTreeSet;

use quartermaster_common::config::yaml::ansible::Scalar;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::value::{Json, tokens};
use quartermaster_mesh_render::check::ContentSource;

use super::view::MachineModule;
use crate::control::state::PLAN;

/// The warnings for one file of a machine.
pub(super) fn of_template(source: &ContentSource, machine_module: MachineModule<'_>) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    let ContentSource::Template(parsed, _) = source else { return warnings };
    let Some(jinja) = parsed.jinja() else { return warnings };

    // With Ansible's rules, an unquoted `no` in YAML is false. Templates of version 0.2.0 see it as text.
    if jinja.follows_ansible() {
        return warnings;
    }

    for found in parsed.template.placeholders().filter(|found| found.kind == Kind::Config.name()) {
        let mut texts = strings(machine_module, &found.name).into_iter().map(|(text, _)| text);
        if let Some(text) = texts.find(|text| Scalar::of(text) == Scalar::Bool(false)) {
            warnings.insert(format!(
                "{} uses the Jinja rules of version 0.2.0, so `{text}` in config {} counts as true: write \
                 false, or apply mesh.yaml with \"jinja2\" in place of \"template\" or \"jinja\"",
                parsed.name, found.name
            ));
        }
    }
    warnings
}

/// The warnings for a module that gets its first templates with Ansible's rules. Values that are stored
/// already may be from version 0.2.0, which stored `no` and `"no"` in the same way.
pub(super) fn of_kept_values(
    machine_module: MachineModule<'_>,
    is_stored_already: impl Fn(&str) -> bool,
) -> Vec<String> {
    let looks_typed =
        |text: &str| matches!(Scalar::of(text), Scalar::Bool(_) | Scalar::Integer(_) | Scalar::Float(_));

    let mut warnings = Vec::new();
    for name in machine_module.inputs.keys().filter(|name| *name != PLAN && is_stored_already(name)) {
        let untyped =
            strings(machine_module, name).into_iter().find(|(text, is_typed)| !is_typed && looks_typed(text));
        if let Some((text, _)) = untyped {
            warnings.push(format!(
                "`{text}` in config {name} is stored as a string, so Jinja treats it as true and not as a \
                 number: if that is unintended, remove its quotes in mesh.yaml and apply again"
            ));
        }
    }
    warnings
}

/// The strings at any depth of a config value, each with whether it has the type that YAML gives it.
fn strings(machine_module: MachineModule<'_>, name: &str) -> Vec<(String, bool)> {
    let stored = machine_module.inputs.get(name).map(|id| machine_module.texts.text(*id));
    let Some(Ok(value)) = stored.map(|text| Json::from_bucket(text.as_bytes())) else { return Vec::new() };

    let texts = tokens(value.get()).filter(|token| token.starts_with('"'));
    // A stored value is JSON, with a mark for each string that stands for an unquoted scalar such as `no`.
    let marks = value.marks().iter().copied().chain(std::iter::repeat(false));
    texts.map(|token| token.trim_matches('"').to_owned()).zip(marks).collect()
}
