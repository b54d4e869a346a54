//! Checks of whole plans, for the operator's commands with and without a broker.

use quartermaster_mesh_proto::plan::{
    Contents, Digest, Format, MergeMode, ModuleFile, ModuleSource, Placement, Plan, Reference,
    Templates as TemplatesPlan, WriteMode,
};
use quartermaster_mesh_proto::{FieldError, is_bucket_name};

use super::CheckError;
use super::mistakes::module_mistakes;
use crate::archive::Templates;
use crate::template::near_misses;

/// Creates the plan for a node. The node's placement values take precedence over those of the module file.
pub fn plan_for(file: &ModuleFile, placement: &Placement, reference: Reference, digest: Digest) -> Plan {
    let mut merged_placement = file.placement.clone();
    for (kind, values) in placement {
        merged_placement.entry(*kind).or_default().extend(values.clone());
    }

    // Machines take a plan without `merge` for one that replaces top-level keys, so new plans state it.
    let mut contents = file.contents.clone();
    for file in &mut contents.files {
        if let WriteMode::Managed(managed) = &mut file.write
            && managed.format == Format::Yaml
        {
            managed.merge.get_or_insert(MergeMode::Path);
        }
    }

    let templates = TemplatesPlan { reference, digest };
    Plan { templates, placement: merged_placement, contents }
}

/// A warning for each managed YAML file of a module that doesn't state `merge`, whose default differs between
/// releases. It needs the contents from before [`plan_for`].
pub fn merge_warnings(contents: &Contents) -> Vec<String> {
    let unstated = contents.files.iter().filter(|file| match &file.write {
        WriteMode::Managed(managed) => managed.format == Format::Yaml && managed.merge.is_none(),
        _ => false,
    });
    let warning = |path: &str| {
        format!(
            "{path}: `merge` is not set, so keys that the file already has under the template's top-level \
             keys are kept. Add \"merge\":\"path\" next to `format` to confirm that, or \"merge\":\"replace\" \
             to replace each top-level key as a whole, as version 0.1.0 did"
        )
    };
    unstated.map(|file| warning(&file.path)).collect()
}

/// Returns what is probably a mistake in the templates of a plan.
pub fn plan_warnings(plan: &Plan, templates: &Templates) -> Vec<String> {
    let sources = super::read(&plan.contents, templates).unwrap_or_default();
    let mut warnings = Vec::new();
    // Items are templates too: texts that the module contributes to a collection, which other files insert.
    for source in sources.files.iter().chain(&sources.items) {
        let bytes = templates.get(&source.name).map_or(&[][..], |bytes| bytes);
        let mut found = near_misses(bytes, &source.template, source.jinja.is_some());
        found.extend(source.unfiltered_secret_warnings());

        warnings.extend(found.iter().map(|what| format!("template `{}`, {what}", source.name)));
    }
    warnings
}

/// An error in a module: in a field of its file, or in a template.
#[derive(Debug, thiserror::Error)]
pub enum PlanFault {
    #[error(transparent)]
    Field(FieldError),
    #[error(transparent)]
    Check(CheckError),
}

impl PlanFault {
    /// The error with its place, if it is in the module's file.
    pub fn in_file(&self, source: &ModuleSource) -> Option<FieldError> {
        let mut entries = source.template_entries().into_iter();
        let place = match self {
            Self::Field(fault) => return Some(fault.clone()),
            Self::Check(CheckError::Missing { template }) => entries.find_map(|entry| {
                let (field, _) = entry.template.filter(|(_, name)| name == template)?;
                Some(format!("{}.{field}", entry.place))
            }),
            Self::Check(CheckError::File { path, .. }) => {
                entries.find(|entry| entry.path.as_ref() == Some(path)).map(|entry| entry.place)
            }
            Self::Check(_) => None,
        };
        Some(FieldError::new(place?, self.to_string()))
    }
}

/// Returns all permanent errors of a plan with its templates: those that, unlike a value that is not set yet,
/// don't go away by waiting.
pub fn plan_faults(node: &str, module: &str, plan: &Plan, templates: &Templates) -> Vec<PlanFault> {
    let mut faults = Vec::new();
    // A module that provides a service to others gets a bucket that is named after it.
    if !plan.contents.provides.is_empty() && !is_bucket_name(module) {
        let what = format!(
            "`{}` is not a valid provider name: use only letters, digits, `_` and `-`",
            module.escape_debug()
        );
        faults.push(PlanFault::Field(FieldError::new("provides", what)));
    }

    match super::read(&plan.contents, templates) {
        Ok(sources) => {
            faults.extend(
                super::permanent_errors(node, module, plan, sources).into_iter().map(PlanFault::Check),
            );
        }
        Err(error) => faults.push(PlanFault::Check(error)),
    }
    faults
}

/// The messages with which `assign` refuses a plan that was made from this module's file.
pub fn assignment_faults(
    node: &str,
    module: &str,
    source: &ModuleSource,
    plan: &Plan,
    templates: &Templates,
) -> Vec<String> {
    let mistakes = module_mistakes(source, &plan.contents, Some(templates)).into_iter().map(PlanFault::Field);
    let describe = |fault: PlanFault| match fault.in_file(source) {
        Some(fault) => source.describe(&fault),
        None => fault.to_string(),
    };
    mistakes.chain(plan_faults(node, module, plan, templates)).map(describe).collect()
}

/// Checks the provisions of a directory of modules: the services that each requests from another, its
/// provider. The provider must exist and offer the service. Returns modules with their errors.
pub fn provision_faults(modules: &[(String, ModuleFile)]) -> Vec<(String, FieldError)> {
    let mut faults = Vec::new();
    for (name, file) in modules {
        for (at, entry) in file.contents.provisions.iter().enumerate() {
            let provider = modules.iter().find(|(other, _)| *other == entry.provider);
            let (field, what) = match provider {
                None => ("provider", format!("the module catalog has no module `{}`", entry.provider)),
                Some((_, provider)) if !provider.contents.provides.contains(&entry.provision) => {
                    ("provision", format!("`{}` does not provide `{}`", entry.provider, entry.provision))
                }
                Some(_) => continue,
            };
            faults.push((name.clone(), FieldError::new(format!("provisions[{at}].{field}"), what)));
        }
    }
    faults
}
