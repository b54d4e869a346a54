//! Checks of whole plans, for the operator's commands with and without a broker.

use crate::archive::Templates;
use crate::wire::is_bucket_name;
use crate::wire::plan::{Digest, ModuleFile, Placement, Plan, Reference, Templates as TemplatesPlan};

/// Creates the plan for a node. The node's placement values take precedence over those of the module file.
pub(crate) fn plan_for(
    file: &ModuleFile,
    placement: &Placement,
    reference: Reference,
    digest: Digest,
) -> Plan {
    let mut placed = file.placement.clone();
    for (kind, values) in placement {
        placed.entry(*kind).or_default().extend(values.clone());
    }
    let templates = TemplatesPlan { reference, digest };
    Plan { templates, placement: placed, contents: file.contents.clone() }
}

/// Returns all permanent errors of a plan with its templates.
pub(crate) fn plan_faults(node: &str, module: &str, plan: &Plan, templates: &Templates) -> Vec<String> {
    let mut faults = Vec::new();
    if !plan.contents.provides.is_empty() && !is_bucket_name(module) {
        faults.push(format!(
            "provides: `{}` is not a valid provider name: use only letters, digits, `_` and `-`",
            module.escape_debug()
        ));
    }
    match super::read(&plan.contents, templates) {
        Ok(sources) => {
            faults.extend(super::faults(node, module, plan, sources).iter().map(ToString::to_string));
        }
        Err(error) => faults.push(error.to_string()),
    }
    faults
}

/// Checks the provisions between the modules of a catalogue: each provider must exist and provide what is requested. Returns
/// modules with their errors.
pub(crate) fn provision_faults(modules: &[(String, ModuleFile)]) -> Vec<(String, String)> {
    let mut faults = Vec::new();
    for (name, file) in modules {
        for (at, entry) in file.contents.provisions.iter().enumerate() {
            let provider = modules.iter().find(|(other, _)| *other == entry.provider);
            let what = match provider {
                None => format!("provider: the catalogue has no module `{}`", entry.provider),
                Some((_, provider)) if !provider.contents.provides.contains(&entry.provision) => {
                    format!("provision: `{}` does not provide `{}`", entry.provider, entry.provision)
                }
                Some(_) => continue,
            };
            faults.push((name.clone(), format!("provisions[{at}].{what}")));
        }
    }
    faults
}
