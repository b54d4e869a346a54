//! The files of one machine, and what keeps it from writing them.
//!
//! The preview works this out on the operator's side, before and after a change, with dummy values for the values
//! that the operator doesn't know. Items are rendered first, because files contain them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quartermaster_mesh_proto::plan::{Attributes, OnChange, Plan, WriteMode};
use quartermaster_mesh_proto::revision::AssignmentScope;
use quartermaster_mesh_render::check::ContentSource;
use quartermaster_mesh_render::render::Consumers;

use super::dummy_values::{KnownItems, KnownValues, PreviewText};
use super::pitfalls;
use super::plans::{CachedSource, LoadedModule, Plans};
use super::problems::Problem;
use super::view::{MachineModule, MeshView};
use crate::control::state::Inputs;

#[derive(Debug, Clone)]
pub(crate) struct PreviewFile<'a> {
    pub module: &'a str,
    pub write: &'a WriteMode,
    pub attributes: &'a Attributes,
    pub on_change: Option<&'a OnChange>,
    pub inputs: &'a Inputs,
    /// `None` if its templates weren't loaded.
    pub text: Option<Rc<PreviewText>>,
}

#[derive(Debug, Default)]
pub(crate) struct MachinePreview<'a> {
    /// By path.
    pub files: BTreeMap<&'a str, PreviewFile<'a>>,
    /// By module and collection; `None` if the templates weren't loaded.
    pub(super) items: BTreeMap<(&'a str, &'a str), Option<Rc<PreviewText>>>,
    /// The modules that have a plan.
    pub(super) modules: BTreeSet<&'a str>,
    /// Each with its module.
    pub(super) problems: BTreeSet<(&'a str, Problem)>,
}

/// A module of the machine whose templates are loaded.
struct RenderableModule<'a> {
    machine_module: MachineModule<'a>,
    /// With the machine's name and groups, if a template reads them.
    plan: Cow<'a, Plan>,
    sources: &'a [CachedSource],
}

impl<'a> MachinePreview<'a> {
    pub(super) fn new(node: &'a str, view: &MeshView<'a>, plans: &'a Plans, consumers: &Consumers) -> Self {
        let mut machine = Self::default();
        let mut modules: Vec<RenderableModule<'a>> = Vec::new();
        let mut collections = BTreeMap::<String, KnownItems>::new();

        for machine_module in view.on(node) {
            let Some(plan) = plans.get(machine_module) else { continue };
            machine.modules.insert(machine_module.module);
            machine.add_files(machine_module, plan);
            match plans.loaded(machine_module) {
                Some(LoadedModule::Ready(sources)) if sources.iter().any(CachedSource::reads_machine) => {
                    let scope =
                        AssignmentScope::read(machine_module.texts.text(machine_module.plan).as_bytes());
                    let groups = scope.and_then(|scope| scope.groups).unwrap_or_default();
                    modules.push(RenderableModule {
                        machine_module,
                        plan: plan.for_machine(node, &groups),
                        sources,
                    });
                }
                Some(LoadedModule::Ready(sources)) => {
                    modules.push(RenderableModule { machine_module, plan: Cow::Borrowed(plan), sources });
                }
                Some(LoadedModule::Invalid(error)) => {
                    machine.problems.insert((
                        machine_module.module,
                        Problem::Fails { place: None, error: error.clone() },
                    ));
                }
                Some(LoadedModule::Unavailable(why)) => {
                    // Its items are unknown, so the collections that they belong to are incomplete here.
                    machine.problems.insert((machine_module.module, Problem::NoTemplates(why.clone())));
                    for item in &plan.contents.items {
                        collections.entry(item.collection.clone()).or_default().is_partial = true;
                    }
                }
                // The change doesn't concern this module, so only its paths matter.
                None => {}
            }
        }
        machine.check_directories();

        // Items come first, because files contain them. They contain neither collections nor consumers.
        for &RenderableModule { machine_module, ref plan, sources } in &modules {
            let known = KnownValues {
                machine_module,
                plan,
                collections: &BTreeMap::new(),
                consumers: BTreeMap::new(),
            };
            for source in sources.iter().filter(|source| source.is_item()) {
                let text = machine.render(machine_module.module, source, &known);
                collections.entry(source.place.clone()).or_default().add(machine_module.module, &text);
                machine.items.insert((machine_module.module, &source.place), Some(text));
            }
        }

        for RenderableModule { machine_module, plan, sources } in modules {
            let offers =
                plan.contents.provides.iter().map(|name| (machine_module.module.to_owned(), name.clone()));
            let consumers = offers.map(|offer| (offer.1.clone(), consumers.of(node, &offer))).collect();
            let known = KnownValues { machine_module, plan: &plan, collections: &collections, consumers };
            for source in sources.iter().filter(|source| !source.is_item()) {
                let text = machine.render(machine_module.module, source, &known);
                // In a conflict, the path is shown with another module, whose text must stay.
                if let Some(file) = machine.files.get_mut(source.place.as_str())
                    && file.module == machine_module.module
                {
                    file.text = Some(text);
                }
            }
        }
        machine
    }

    /// Whether the machine writes none of the module's files, because of a missing value or an error.
    pub(crate) fn is_blocked(&self, module: &str) -> bool {
        self.problems_of(module)
            .any(|problem| matches!(problem, Problem::Missing { .. } | Problem::Fails { .. }))
    }

    pub(super) fn problems_of(&self, module: &str) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(move |(name, _)| *name == module).map(|(_, problem)| problem)
    }

    /// Adds the files of a plan. A path that two modules declare is shown with the first.
    fn add_files(&mut self, MachineModule { module, inputs, .. }: MachineModule<'a>, plan: &'a Plan) {
        let contents = &plan.contents;
        self.items.extend(contents.items.iter().map(|item| ((module, item.collection.as_str()), None)));

        // A secret, or the credential for another module's service, can be a whole file without a template.
        let secrets = contents.secrets.iter().map(|one| (&one.path, &one.attributes, &one.on_change));
        let credentials = contents.provisions.iter().map(|one| (&one.path, &one.attributes, &one.on_change));
        let secret_files = secrets.chain(credentials).filter_map(|(path, attributes, on_change)| {
            Some((path.as_ref()?, &WriteMode::Owned, attributes, on_change))
        });
        let files = contents.files.iter().map(|one| (&one.path, &one.write, &one.attributes, &one.on_change));
        let without_content =
            contents.paths.iter().map(|one| (&one.path, &one.write, &one.attributes, &one.on_change));

        for (path, write, attributes, on_change) in secret_files.chain(files).chain(without_content) {
            let file =
                PreviewFile { module, write, attributes, on_change: on_change.as_ref(), inputs, text: None };
            let owner = self.files.entry(path).or_insert(file).module;
            if owner != module {
                let conflict =
                    Problem::Conflict { path: path.clone(), other: owner.to_owned(), taken: path.clone() };
                self.problems.insert((module, conflict));
            }
        }
    }

    /// Finds the files whose directory is declared as a file.
    fn check_directories(&mut self) {
        for (path, file) in &self.files {
            let mut rest = *path;
            while let Some((directory, _)) = rest.rsplit_once('/') {
                if let Some(taken) =
                    self.files.get(directory).filter(|taken| *taken.write != WriteMode::Directory)
                {
                    let other = taken.module.to_owned();
                    let conflict =
                        Problem::Conflict { path: (*path).to_owned(), other, taken: directory.to_owned() };
                    self.problems.insert((file.module, conflict));
                }
                rest = directory;
            }
        }
    }

    /// Renders a file or an item, and records its problems.
    fn render(&mut self, module: &'a str, source: &CachedSource, known: &KnownValues<'_>) -> Rc<PreviewText> {
        let text = source.render(known);
        let mut note = |problem| self.problems.insert((module, problem));

        if let ContentSource::Template(parsed, _) = &source.source {
            for hidden in
                parsed.hidden_values(known.plan, |name| known.machine_module.inputs.contains_key(name))
            {
                note(Problem::Hidden(hidden));
            }
        }
        for warning in pitfalls::of_template(&source.source, known.machine_module) {
            note(Problem::Pitfall(warning));
        }
        for (kind, name) in text.missing.iter().cloned() {
            note(Problem::Missing { kind, name });
        }
        if let Some(error) = text.fault.clone() {
            note(Problem::Fails { place: Some(source.place.clone()), error });
        }
        // The dummy value for a missing list or map is bound to cause an error, and the missing value is
        // reported already.
        if text.missing.is_empty()
            && let Some(error) = text.doubt.clone()
        {
            note(Problem::MayFail { place: source.place.clone(), error });
        }
        text
    }
}

impl KnownItems {
    fn add(&mut self, contributor: &str, item: &PreviewText) {
        match &item.content {
            Some(content) if item.missing.is_empty() => {
                self.texts.insert(contributor.to_owned(), String::from_utf8_lossy(content).into_owned());
                self.dummy_values.extend(item.dummy_values.iter().cloned());
            }
            // The machine keeps the last item that it could render.
            _ => self.is_partial = true,
        }
    }
}
