//! Turns the modules of a directory into checked assignments.
//!
//! `mesh.yaml` only says which machines get a module. Its description and templates are in `modules/NAME`. This
//! file packs the templates into an archive, and builds the plan that tells machines which files to render from it.
//!
//! A fault refuses the directory; a warning doesn't.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::plan::{Digest, FilePlan, JinjaRules, ModuleFile, Plan, Reference, Validators};
use quartermaster_mesh_proto::{FieldError, key};
use quartermaster_mesh_render::archive::{self, Templates};
use quartermaster_mesh_render::check::mistakes::module_mistakes;
use quartermaster_mesh_render::check::plans::{
    PlanFault, merge_warnings, plan_faults, plan_for, plan_warnings, provision_faults,
};
use quartermaster_mesh_render::offline::{MODULE, read_document, read_file, read_templates_for};

use super::applied::UnchangedMistake;
use super::migrate::keep_stored_texts;
use super::{ARCHIVE, ConfigDir, DirectoryAssignment, MODULES, TEMPLATES};
use crate::broker::BrokerConnection;
use crate::broker::fetch::Fetcher;
use crate::control::state::{ALL, ANY_NODE, DeclaredState, ModuleSetting, PLAN, read_plan};
use crate::error::MeshError;
use crate::operator::preview::Archives;
use crate::operator::{StoredPlans, bundle, encode_assignment, object_name, unused_values};

#[derive(Debug, Default)]
pub(crate) struct DirectoryDeclaration {
    pub declared: DeclaredState,
    /// The archives that its plans need in the object store, by name.
    pub archives: BTreeMap<String, Vec<u8>>,
    pub warnings: BTreeSet<String>,
    /// Whether these refuse the directory depends on what was applied before.
    pub(super) unchanged_mistakes: BTreeSet<UnchangedMistake>,
    templates: BTreeMap<Digest, Templates>,
}

impl DirectoryDeclaration {
    /// The declaration after `apply`. Without `prune`, what the directory doesn't mention stays.
    pub(crate) fn applied_to(&self, mut current: DeclaredState, prune: bool) -> DeclaredState {
        if prune {
            return self.declared.clone();
        }

        current.groups.extend(self.declared.groups.clone());
        for (setting, values) in &self.declared.values {
            current.values.entry(setting.clone()).or_default().extend(values.clone());
        }
        current
    }

    pub(crate) const fn archives<'a>(&'a self, connection: Option<&'a BrokerConnection>) -> Archives<'a> {
        Archives { connection, known: &self.templates }
    }

    pub(crate) fn modules(&self) -> BTreeSet<String> {
        self.declared.values.keys().map(|setting| setting.module.clone()).collect()
    }

    fn assign(
        &mut self,
        module: &str,
        target: &str,
        plan: Option<Plan>,
        validators: &Validators,
    ) -> Result<(), MeshError> {
        let bytes = encode_assignment(ANY_NODE, module, plan, validators)?;
        self.declared.set(&ModuleSetting::new(module, PLAN), target, Some(&String::from_utf8_lossy(&bytes)));
        Ok(())
    }
}

struct ModuleDirectory {
    file: ModuleFile,
    digest: Digest,
    /// `None` if the templates are only at the file's reference.
    archive: Option<Vec<u8>>,
    /// Where the templates must be.
    reference: Option<Reference>,
    /// Probable mistakes in the module's file, which machines would accept.
    mistakes: Vec<FieldError>,
}

impl ModuleDirectory {
    /// Returns the mistakes that come with a new plan for a target. Those of a plan that the target has already
    /// are added to `desired`.
    fn new_mistakes(
        &self,
        module: &str,
        stored: Option<&str>,
        plan: &Plan,
        desired: &mut DirectoryDeclaration,
    ) -> Vec<String> {
        let is_unchanged = !self.mistakes.is_empty()
            && stored.and_then(read_plan).is_some_and(|stored| {
                stored.templates.digest == plan.templates.digest && stored.contents == plan.contents
            });
        let messages = self.mistakes.iter().map(|mistake| self.file.source.describe(mistake));
        if !is_unchanged {
            return messages.collect();
        }

        for (mistake, message) in self.mistakes.iter().zip(messages) {
            let place = mistake.place.clone();
            desired.unchanged_mistakes.insert(UnchangedMistake { module: module.to_owned(), place, message });
        }
        Vec::new()
    }

    /// Where machines fetch the templates. An archive that is already `in_use` keeps its reference.
    fn reference_for(&self, module: &str, in_use: Option<&Reference>) -> Reference {
        if let Some(reference) = &self.reference {
            return reference.clone();
        }

        match in_use {
            Some(reference @ Reference::NatsObject { .. }) => reference.clone(),
            _ => Reference::NatsObject {
                bucket: key::TEMPLATES.to_owned(),
                name: object_name(module, &self.digest),
            },
        }
    }
}

impl ConfigDir {
    /// Reads and checks the modules. Templates that `current` has keep their reference, because another one
    /// would count as a change of the plan. Existing files keep their Jinja rules, and new ones get the
    /// `default`.
    pub(crate) async fn desired(
        &self,
        connection: Option<&BrokerConnection>,
        current: &DeclaredState,
        default: JinjaRules,
    ) -> Result<DirectoryDeclaration, MeshError> {
        let mut desired =
            DirectoryDeclaration { declared: self.declared.clone(), ..DirectoryDeclaration::default() };
        let mut faults = BTreeSet::new();

        let assigned: BTreeSet<_> = self.assignments.iter().filter_map(|one| one.from.as_ref()).collect();
        let mut sources = BTreeMap::new();
        for from in assigned {
            match self.read_module_directory(connection, from, &mut desired).await {
                Ok(source) => {
                    sources.insert(from, source);
                }
                Err(MeshError::Refused(found)) => faults.extend(found),
                Err(error) => {
                    faults
                        .insert(format!("{MODULES}/{from}: {}", quartermaster_common::text::causes(&error)));
                }
            }
        }

        let references = references_in_use(current);
        let mut checked = BTreeSet::new();
        let mut catalog = BTreeMap::new();
        let mut stored_plans = BTreeMap::new();
        for DirectoryAssignment { target, module, from, placement, placement_fault } in &self.assignments {
            // A module without files has no directory, and gets no plan. An unreadable directory is already
            // among the faults.
            let Some((from, source)) = from.as_ref().and_then(|from| sources.get_key_value(from)) else {
                desired.assign(module, target, None, &Validators::default())?;
                continue;
            };

            let stored = stored_plans.entry(module).or_insert_with(|| StoredPlans::of(current, module));
            let machines = self.machines_of(target, current);
            let file = stored.resolve(&source.file, target, &machines, default)?;
            let rules: Vec<_> = file.contents.files.iter().map(FilePlan::jinja_rules).collect();
            if rules.contains(&Some(JinjaRules::Ansible)) {
                faults.extend(placement_fault.clone());
            }

            let reference = source.reference_for(module, references.get(&(module, source.digest)));
            let plan = plan_for(&file, placement, reference, source.digest);
            if let Reference::NatsObject { name, .. } = &plan.templates.reference
                && let Some(archive) = &source.archive
            {
                desired.archives.entry(name.clone()).or_insert_with(|| archive.clone());
            }

            let stored_plan = current.get(&ModuleSetting::new(module, PLAN), target);
            faults.extend(source.new_mistakes(module, stored_plan, &plan, &mut desired));

            let with_directory = |what| format!("{MODULES}/{from}: {what}");
            // The result is the same for all targets with these rules, which may be thousands.
            let is_first_target = checked.insert((module, from, rules));
            if is_first_target && let Some(templates) = desired.templates.get(&source.digest) {
                let describe = |fault: PlanFault| match fault.in_file(&file.source) {
                    Some(fault) => file.source.describe(&fault),
                    None => with_directory(fault.to_string()),
                };
                let found = plan_faults(target, module, &plan, templates).into_iter().map(describe);
                // Machines may fail with these templates already, which must not block other changes. A later
                // check, the preview, renders each machine's files and refuses only new failures.
                if is_already_assigned(current, module, &plan) {
                    desired.warnings.extend(found);
                } else {
                    faults.extend(found);
                }
                desired.warnings.extend(plan_warnings(&plan, templates).into_iter().map(with_directory));
            }
            desired.warnings.extend(
                stored.rule_change_warnings(&file, target, &machines).into_iter().map(with_directory),
            );
            desired.warnings.extend(merge_warnings(&source.file.contents).into_iter().map(with_directory));

            catalog.insert(module.clone(), source.file.clone());
            desired.assign(module, target, Some(plan), &source.file.validators)?;
        }

        if !faults.is_empty() {
            return Err(MeshError::Refused(faults.into_iter().collect()));
        }

        // A module may need a service that no module of the directory provides. That is only a warning,
        // because the directory needn't have all modules of the mesh.
        let provisions = provision_faults(&catalog.into_iter().collect::<Vec<_>>());
        desired.warnings.extend(provisions.into_iter().map(|(module, what)| format!("{module}: {what}")));

        let unassigned = self.directories().into_iter().filter(|name| !sources.contains_key(name));
        desired
            .warnings
            .extend(unassigned.map(|name| format!("{MODULES}/{name} is not assigned to any machine")));

        let after = desired.applied_to(current.clone(), false);
        let unused =
            unused_values(connection, &after, desired.declared.values.keys(), &desired.templates).await;
        desired.warnings.extend(unused);

        self.adapt_values(&mut desired, current, &after);
        Ok(desired)
    }

    /// The machines that a target stands for. `@all` can have some that the directory doesn't mention.
    fn machines_of(&self, target: &str, current: &DeclaredState) -> BTreeSet<String> {
        if target == ALL { current.machines(ALL) } else { self.declared.machines(target) }
    }

    /// Only modules with Ansible's rules get the types of stored values, and the warnings about them.
    fn adapt_values(
        &self,
        desired: &mut DirectoryDeclaration,
        current: &DeclaredState,
        after: &DeclaredState,
    ) {
        let mut typed = BTreeSet::new();
        for module in desired.modules() {
            let plans = StoredPlans::of(after, &module);
            let is_typed = plans.uses(JinjaRules::Ansible);
            let has_only_earlier_rules = !is_typed && plans.uses(JinjaRules::Earlier);

            if !has_only_earlier_rules {
                desired.warnings.extend(self.respellings.get(&module).into_iter().flatten().cloned());
            }
            if is_typed {
                typed.insert(module);
            }
        }

        keep_stored_texts(&mut desired.declared, current, &self.earlier_merges, &typed);
    }

    /// The names of the modules' directories.
    fn directories(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.join(MODULES)).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.path().join(MODULE).exists())
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }

    /// Reads a module's directory, and adds its templates to `desired`. A refusal names its place.
    async fn read_module_directory(
        &self,
        connection: Option<&BrokerConnection>,
        name: &str,
        desired: &mut DirectoryDeclaration,
    ) -> Result<ModuleDirectory, MeshError> {
        let dir = self.dir.join(MODULES).join(name);
        if !dir.join(MODULE).try_exists().map_err(MeshError::read(&dir))? {
            return Err(MeshError::refused(format!(
                "{MODULES}/{name}: there is no {MODULE}{}",
                hint(near(name, self.directories().iter().map(String::as_str)))
            )));
        }

        let text = read_document(&dir.join(MODULE))?;
        let file = ModuleFile::read_named(&format!("{MODULES}/{name}/{MODULE}"), &text)
            .map_err(|error| MeshError::refused(error.to_string()))?;

        let (bytes, reference, is_local) = match &file.reference {
            _ if dir.join(TEMPLATES).is_dir() => {
                let templates = read_templates_for(&dir.join(TEMPLATES), Some(&file.contents))?;
                (bundle(&templates)?, None, true)
            }
            reference if dir.join(ARCHIVE).exists() => {
                (read_file(&dir.join(ARCHIVE))?, reference.clone(), true)
            }
            // Without a broker, these templates can't be fetched. The preview says that they weren't checked.
            Some(reference @ Reference::NatsObject { .. }) if connection.is_none() => {
                let digest = file.digest.unwrap_or_else(|| Digest::of(b""));
                let mistakes = module_mistakes(&file.source, &file.contents, None);
                return Ok(ModuleDirectory {
                    reference: Some(reference.clone()),
                    file,
                    digest,
                    archive: None,
                    mistakes,
                });
            }
            Some(reference) => {
                let fetched = Fetcher::new(connection.cloned()).fetch(reference).await;
                let bytes = fetched
                    .map_err(|source| MeshError::Templates { reference: reference.to_string(), source })?;
                (bytes, Some(reference.clone()), false)
            }
            // A missing directory counts as an empty one, because git keeps no empty directories.
            None => (bundle(&Templates::new())?, None, true),
        };

        let digest = Digest::of(&bytes);
        if reference.is_some()
            && let Some(declared) = file.digest
            && declared != digest
        {
            let what = format!("is {declared}, but the templates have the digest {digest}");
            return Err(MeshError::refused(file.source.describe(&FieldError::new("templates.digest", what))));
        }

        let templates = archive::read(&bytes)
            .map_err(|error| MeshError::refused(format!("{MODULES}/{name}: {error}")))?;
        let mistakes = module_mistakes(&file.source, &file.contents, Some(&templates));
        desired.templates.insert(digest, templates);
        Ok(ModuleDirectory { file, digest, archive: is_local.then_some(bytes), reference, mistakes })
    }
}

/// Where the declared plans have their templates, by module and digest.
fn references_in_use(current: &DeclaredState) -> BTreeMap<(&String, Digest), Reference> {
    let mut references = BTreeMap::new();
    for (setting, plans) in current.values.iter().filter(|(setting, _)| setting.is_plan()) {
        let distinct: BTreeSet<_> = plans.values().collect();
        for plan in distinct.into_iter().filter_map(|text| read_plan(text)) {
            references.insert((&setting.module, plan.templates.digest), plan.templates.reference);
        }
    }
    references
}

/// Whether the module is already assigned with the same templates, and offers the same services to others.
fn is_already_assigned(current: &DeclaredState, module: &str, plan: &Plan) -> bool {
    let texts = current.values.get(&ModuleSetting::new(module, PLAN)).into_iter().flat_map(BTreeMap::values);
    texts.filter_map(|text| read_plan(text)).any(|live| {
        live.templates.digest == plan.templates.digest && live.contents.provides == plan.contents.provides
    })
}
