//! Reads each plan of a mesh once, and the templates of those that a change concerns.
//!
//! Many machines share a plan, so the preview of a change parses it once and caches the rendered texts. Plans that
//! differ only in their placement values share their templates and results.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quartermaster_mesh_proto::plan::{
    Assignment, Digest, Plan, Planned, TemplateEngine, Templates as TemplatesPlan,
};
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::{Kind, key};
use quartermaster_mesh_render::archive::{self, Templates};
use quartermaster_mesh_render::check::{self, CheckError, ContentSource, PlaceholderOrigin};
use quartermaster_mesh_render::render::Consumers;

use super::computed::Computations;
use super::dummy_values::{Destination, KnownValues, PreviewText};
use super::view::{MachineModule, MeshView};
use crate::broker::BrokerConnection;
use crate::broker::fetch::Fetcher;
use crate::control::state::{ANY_NODE, read_plan};

/// An archive that is out of reach must not hold up a repair for long.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Where templates come from.
#[derive(Clone, Copy)]
pub(crate) struct Archives<'a> {
    pub connection: Option<&'a BrokerConnection>,
    /// Templates that needn't be fetched.
    pub known: &'a BTreeMap<Digest, Templates>,
}

/// A file or an item, with the results that it has had.
pub(super) struct CachedSource {
    /// The path of a file, or the collection of an item.
    pub place: String,
    destination: Destination,
    pub source: ContentSource,
    /// Which values the template computes with, rather than only prints.
    computed: Computations,
    /// By the IDs of the values that the template reads.
    results: RefCell<BTreeMap<Vec<Option<ShortDigest>>, Rc<PreviewText>>>,
}

/// A plan with its templates.
pub(super) enum LoadedModule {
    Ready(Vec<CachedSource>),
    /// Every machine fails with this error.
    Invalid(String),
    /// The operator can't get the templates, for this reason. Machines may have them.
    Unavailable(String),
}

#[derive(Default)]
pub(super) struct Plans {
    /// `None` for an assignment without a plan.
    plans: BTreeMap<ShortDigest, Option<Plan>>,
    loaded: BTreeMap<ShortDigest, Rc<LoadedModule>>,
}

impl CachedSource {
    pub(crate) const fn is_item(&self) -> bool {
        matches!(self.destination, Destination::Item(_))
    }

    pub(crate) fn reads_machine(&self) -> bool {
        let ContentSource::Template(_, origins) = &self.source else { return false };
        origins.iter().any(|meaning| matches!(meaning, PlaceholderOrigin::Placement(Kind::Machine, _)))
    }

    pub(super) fn render(&self, known: &KnownValues<'_>) -> Rc<PreviewText> {
        let render = || Rc::new(known.render(&self.source, &self.destination, &self.computed));
        Rc::clone(self.results.borrow_mut().entry(known.key(&self.source)).or_insert_with(render))
    }
}

impl Plans {
    pub(super) fn read<'a>(all: impl Iterator<Item = (ShortDigest, &'a str)>) -> Self {
        let mut found = Self::default();
        for (id, text) in all {
            found.plans.entry(id).or_insert_with(|| read_plan(text));
        }
        found
    }

    pub(super) fn get(&self, machine_module: MachineModule<'_>) -> Option<&Plan> {
        self.plans.get(&machine_module.plan)?.as_ref()
    }

    pub(super) fn loaded(&self, machine_module: MachineModule<'_>) -> Option<&LoadedModule> {
        self.loaded.get(&machine_module.plan).map(Rc::as_ref)
    }

    /// Loads the templates of these plans, each with the name of its module.
    pub(super) async fn load(&mut self, wanted: BTreeMap<ShortDigest, &str>, archives: Archives<'_>) {
        let mut distinct: Vec<(&str, &Plan, Rc<LoadedModule>)> = Vec::new();

        for (id, module) in wanted {
            let Some(Some(plan)) = self.plans.get(&id) else { continue };
            let same = distinct.iter().find(|(name, other, _)| {
                *name == module && other.templates == plan.templates && other.contents == plan.contents
            });
            if let Some((_, _, loaded)) = same {
                self.loaded.insert(id, Rc::clone(loaded));
                continue;
            }

            let loaded = match archives.get(&plan.templates).await {
                Ok(templates) => match sources(module, plan, &templates) {
                    Ok(sources) => LoadedModule::Ready(sources),
                    Err(error) => LoadedModule::Invalid(error.to_string()),
                },
                Err(why) => LoadedModule::Unavailable(format!("{}: {why}", plan.templates.reference)),
            };
            let loaded = Rc::new(loaded);
            distinct.push((module, plan, Rc::clone(&loaded)));
            self.loaded.insert(id, loaded);
        }
    }

    /// Collects the assignments that use another module's service, which they list under `provisions`. The
    /// templates of that module can list these consumers.
    pub(super) fn consumers(&self, view: &MeshView<'_>) -> Consumers {
        let mut consumers = Consumers::default();
        if self.plans.values().flatten().all(|plan| plan.contents.provisions.is_empty()) {
            return consumers;
        }

        for machine_module @ MachineModule { node, module, .. } in view.all() {
            if let Some(plan) = self.get(machine_module).filter(|plan| !plan.contents.provisions.is_empty())
                && let Ok(key) = key::module_key(node, module)
            {
                let planned = Planned::Plan(Box::new(plan.clone()));
                consumers
                    .put(&key, &Assignment { node: node.to_owned(), module: module.to_owned(), planned });
            }
        }
        consumers
    }
}

impl Archives<'_> {
    /// The error is the reason for a warning.
    pub(super) async fn get(self, plan: &TemplatesPlan) -> Result<Templates, String> {
        if let Some(templates) = self.known.get(&plan.digest) {
            return Ok(templates.clone());
        }

        let fetcher = Fetcher::new(self.connection.cloned());
        let reply = tokio::time::timeout(FETCH_TIMEOUT, Box::pin(fetcher.fetch(&plan.reference))).await;
        let bytes = reply.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        if Digest::of(&bytes) != plan.digest {
            return Err("the template archive does not match the digest in the module's plan".to_owned());
        }
        archive::read(&bytes).map_err(|error| error.to_string())
    }
}

fn sources(module: &str, plan: &Plan, templates: &Templates) -> Result<Vec<CachedSource>, CheckError> {
    // The machine only matters for the vault's names of credentials, which are never requested here.
    let prepared = check::prepare(ANY_NODE, module, plan, check::read(&plan.contents, templates)?)?;

    let files = prepared.files.into_iter().map(|file| {
        // A file that is only a secret has no entry.
        let entry = plan.contents.files.iter().find(|entry| entry.path == file.path);
        let jinja = entry.filter(|entry| entry.engine == TemplateEngine::Jinja);
        CachedSource {
            place: file.path,
            destination: Destination::File(entry.map_or_default(|entry| entry.write.clone())),
            source: file.rendered,
            computed: jinja.map_or_default(|entry| Computations::of(&entry.template, templates)),
            results: RefCell::default(),
        }
    });
    let items = prepared.items.into_iter().map(|item| CachedSource {
        place: item.collection.clone(),
        destination: Destination::Item(item.collection),
        source: item.rendered,
        computed: Computations::default(),
        results: RefCell::default(),
    });
    Ok(files.chain(items).collect())
}
