//! Turns the modules of a folder into checked assignments.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_runtime::suggest::{hint, near};

use super::{ARCHIVE, FolderAssignment, MODULES, SiteFolder, TEMPLATES};
use crate::archive::{self, Templates};
use crate::bus::Bus;
use crate::check::plans::{merge_warnings, plan_faults, plan_for, plan_warnings, provision_faults};
use crate::error::MeshError;
use crate::fetch::Fetcher;
use crate::offline::{MODULE, read_document, read_file, read_templates};
use crate::operator::{bundle, encode_assignment, object_name, unused_values};
use crate::state::{ANY_NODE, DeclaredState, ModuleSetting, PLAN, read_plan};
use crate::wire::key;
use crate::wire::plan::{Digest, ModuleFile, Reference, read_module_file};

/// What a folder declares.
#[derive(Debug, Default)]
pub(crate) struct Desired {
    pub declared: DeclaredState,
    /// The archives that its plans need in the object store, by name.
    pub archives: BTreeMap<String, Vec<u8>>,
    pub warnings: BTreeSet<String>,
    templates: BTreeMap<Digest, Templates>,
}

impl Desired {
    /// The declaration after `apply`. Without `prune`, what the folder doesn't mention stays.
    pub fn applied_to(&self, mut current: DeclaredState, prune: bool) -> DeclaredState {
        if prune {
            return self.declared.clone();
        }
        current.groups.extend(self.declared.groups.clone());
        for (setting, values) in &self.declared.values {
            current.values.entry(setting.clone()).or_default().extend(values.clone());
        }
        current
    }

    pub fn modules(&self) -> BTreeSet<String> {
        self.declared.values.keys().map(|setting| setting.module.clone()).collect()
    }
}

/// A module's folder.
struct Source {
    file: ModuleFile,
    digest: Digest,
    /// `None` if the templates are only at the file's reference.
    archive: Option<Vec<u8>>,
    /// Where the templates must be.
    reference: Option<Reference>,
}

impl SiteFolder {
    /// Reads and checks the modules. Templates that `current` has keep their reference.
    pub async fn desired(&self, bus: &Bus, current: &DeclaredState) -> Result<Desired, MeshError> {
        let mut desired = Desired { declared: self.declared.clone(), ..Desired::default() };
        let (mut sources, mut faults) = (BTreeMap::new(), BTreeSet::new());
        for from in self.assignments.iter().filter_map(|one| one.from.as_ref()).collect::<BTreeSet<_>>() {
            match self.source(bus, from, &mut desired).await {
                Ok(source) => drop(sources.insert(from, source)),
                Err(MeshError::Refused(found)) => {
                    faults.extend(found.iter().map(|fault| format!("{MODULES}/{from}: {fault}")));
                }
                Err(error) => drop(
                    faults
                        .insert(format!("{MODULES}/{from}: {}", quartermaster_runtime::text::causes(&error))),
                ),
            }
        }
        let mut references = BTreeMap::new();
        for (setting, plans) in current.values.iter().filter(|(setting, _)| setting.config.is_none()) {
            for plan in plans.values().collect::<BTreeSet<_>>().into_iter().filter_map(|text| read_plan(text))
            {
                references.insert((&setting.module, plan.templates.digest), plan.templates.reference);
            }
        }
        let mut catalogue = BTreeMap::new();
        for FolderAssignment { target, module, from, placement } in &self.assignments {
            let source = from.as_ref().and_then(|from| Some((from, sources.get(from)?)));
            let plan = source.map(|(from, Source { file, digest, archive, reference })| {
                let known = references
                    .get(&(module, *digest))
                    .filter(|known| matches!(known, Reference::NatsObject { .. }));
                let new = || Reference::NatsObject {
                    bucket: key::TEMPLATES.to_owned(),
                    name: object_name(module, digest),
                };
                let plan = plan_for(
                    file,
                    placement,
                    reference.as_ref().or(known).cloned().unwrap_or_else(new),
                    *digest,
                );
                if let (Reference::NatsObject { name, .. }, Some(archive)) =
                    (&plan.templates.reference, archive)
                {
                    desired.archives.entry(name.clone()).or_insert_with(|| archive.clone());
                }
                let (templates, placed) =
                    (desired.templates.get(digest).cloned().unwrap_or_default(), |what| {
                        format!("{MODULES}/{from}: {what}")
                    });
                faults.extend(plan_faults(target, module, &plan, &templates).into_iter().map(placed));
                desired.warnings.extend(plan_warnings(&plan, &templates).into_iter().map(placed));
                desired.warnings.extend(merge_warnings(&file.contents).into_iter().map(placed));
                catalogue.insert(module.clone(), file.clone());
                plan
            });
            let text = String::from_utf8_lossy(&encode_assignment(ANY_NODE, module, plan)?).into_owned();
            desired.declared.set(&ModuleSetting::new(module, PLAN), target, Some(&text));
        }
        if !faults.is_empty() {
            return Err(MeshError::Refused(faults.into_iter().collect()));
        }
        let provisions = provision_faults(&catalogue.into_iter().collect::<Vec<_>>());
        desired.warnings.extend(provisions.into_iter().map(|(module, what)| format!("{module}: {what}")));
        let unassigned = self.folders().into_iter().filter(|name| !sources.contains_key(name));
        desired
            .warnings
            .extend(unassigned.map(|name| format!("{MODULES}/{name} is not assigned to any machine")));
        let after = desired.applied_to(current.clone(), false);
        let unused = unused_values(bus, &after, desired.declared.values.keys(), &desired.templates).await;
        desired.warnings.extend(unused);
        Ok(desired)
    }

    /// The names of the modules' folders.
    fn folders(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.join(MODULES)).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.path().join(MODULE).exists())
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }

    async fn source(&self, bus: &Bus, name: &str, desired: &mut Desired) -> Result<Source, MeshError> {
        let dir = self.dir.join(MODULES).join(name);
        if !dir.join(MODULE).try_exists().map_err(MeshError::read(&dir))? {
            return Err(MeshError::refused(format!(
                "there is no {MODULE}{}",
                hint(near(name, self.folders().iter().map(String::as_str)))
            )));
        }
        let (file, unknown) = read_module_file(&read_document(&dir.join(MODULE))?)?;
        desired.warnings.extend(
            unknown.iter().map(|place| format!("{MODULES}/{name}: {place}: unknown member, ignored")),
        );
        let (bytes, reference, is_local) = match &file.reference {
            _ if dir.join(TEMPLATES).is_dir() => {
                (bundle(&read_templates(&dir.join(TEMPLATES))?)?, None, true)
            }
            reference if dir.join(ARCHIVE).exists() => {
                (read_file(&dir.join(ARCHIVE))?, reference.clone(), true)
            }
            Some(reference) => {
                let fetched = Fetcher::new(Some(bus.clone())).fetch(reference).await;
                (
                    fetched.map_err(|source| MeshError::Templates {
                        reference: reference.to_string(),
                        source,
                    })?,
                    Some(reference.clone()),
                    false,
                )
            }
            // git keeps no empty folder.
            None => (bundle(&Templates::new())?, None, true),
        };
        let digest = Digest::of(&bytes);
        if let Some(declared) = file.digest.filter(|declared| reference.is_some() && *declared != digest) {
            return Err(MeshError::refused(format!(
                "templates.digest: is {declared}, but the templates have the digest {digest}"
            )));
        }
        desired
            .templates
            .insert(digest, archive::read(&bytes).map_err(|error| MeshError::refused(error.to_string()))?);
        Ok(Source { file, digest, archive: is_local.then_some(bytes), reference })
    }
}
