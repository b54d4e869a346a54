//! Renders the files of a proposed change for `diff --live`, with the code that renders assigned modules.
//!
//! Plans, templates and config values come with the request. Secrets and the values of providers are those that the
//! client has in memory, unless the request has them: nothing is requested, published or stored for a preview.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::key::module_key;
use quartermaster_mesh_proto::live_preview::{
    Blob, ModuleInputs, PreviewInputs, PreviewRequest, ProposedFile, RenderedModule,
};
use quartermaster_mesh_proto::plan::{Plan, Planned, Templates as TemplatesPlan, read_assignment};
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::AssignmentScope;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_render::archive::{self, Templates};
use quartermaster_mesh_render::check::{self, ContentSource, NeededValue, PlaceholderOrigin, Prepared};
use quartermaster_mesh_render::render::{Incomplete, Skipped, Values};
use quartermaster_mesh_render::template::Value;

use super::lookup::{StoredValue, ValueSources, ValueState};
use super::{Node, NodeState};

/// How long a preview waits for an archive that the machine is still loading.
const TEMPLATES_TIMEOUT: Duration = Duration::from_secs(10);

/// A proposed module with its values.
struct Draft {
    plan: Plan,
    prepared: Prepared,
    found: BTreeMap<NeededValue, ValueState>,
    /// The values that the machine would only get after the change, each with the reason for the operator.
    unknown: BTreeMap<NeededValue, String>,
}

/// The items of each collection by module; `None` for one that can't be rendered.
type Collections = BTreeMap<String, BTreeMap<String, Option<String>>>;

/// Renders the modules that would have a plan.
pub(super) async fn render(
    node: &Node,
    request: &PreviewRequest,
    inputs: &PreviewInputs,
) -> BTreeMap<String, RenderedModule> {
    let registry = proposed_registry(node);
    let mut rendered = BTreeMap::new();
    let mut drafts = BTreeMap::new();
    let mut collections = Collections::new();

    for (module, proposed) in &request.modules {
        let Some(assignment) = &proposed.assignment else { continue };
        let plan = match read_plan(&node.name, module, assignment) {
            Ok(Some(plan)) => plan,
            Ok(None) => continue,
            Err(reason) => {
                rendered.insert(module.clone(), RenderedModule::Failed(reason));
                continue;
            }
        };

        for item in &plan.contents.items {
            collections.entry(item.collection.clone()).or_default().insert(module.clone(), None);
        }
        match Draft::new(node, module, plan, assignment, inputs).await {
            Ok(draft) => {
                draft.add_items(module, &registry, &mut collections);
                drafts.insert(module, draft);
            }
            Err(blocked) => {
                rendered.insert(module.clone(), blocked);
            }
        }
    }

    for (module, draft) in drafts {
        rendered.insert(module.clone(), draft.render(&registry, &collections));
    }
    rendered
}

/// `apply` adds the entries that the registry lacks, which are all of them in a new mesh.
fn proposed_registry(node: &Node) -> ValueSources {
    let defaults = RegistryEntry::defaults(None).into_iter().map(|entry| (entry.kind, entry));
    let entries = defaults.chain(BTreeMap::clone(&node.registry())).collect();
    ValueSources { unknown: None, entries: Arc::new(entries) }
}

fn read_plan(node: &str, module: &str, assignment: &str) -> Result<Option<Plan>, String> {
    let unreadable = |fault| format!("the module's plan cannot be read: {fault}");
    let key = module_key(node, module).map_err(unreadable)?;
    let (assignment, _) = read_assignment(&key, assignment.as_bytes()).map_err(unreadable)?;

    match assignment.planned {
        Planned::Plan(plan) => Ok(Some(*plan)),
        Planned::Nothing => Ok(None),
        Planned::Unreadable(fault) => Err(unreadable(fault)),
    }
}

async fn templates(
    node: &Node,
    plan: &TemplatesPlan,
    inputs: &PreviewInputs,
) -> Result<Arc<Templates>, String> {
    if let Some(Blob(bytes)) = inputs.archives.get(&plan.digest.to_string()) {
        return archive::read(bytes).map(Arc::new).map_err(|error| error.to_string());
    }

    // Any other archive would have to be fetched and stored.
    let is_assigned =
        node.state().assigned.values().filter_map(|own| own.plan()).any(|own| own.templates == *plan);
    if !is_assigned {
        return Err("the machine has not received its current assignment yet".to_owned());
    }
    let loaded = tokio::time::timeout(TEMPLATES_TIMEOUT, node.templates.get(plan)).await;
    loaded.map_err(|error| error.to_string())?.map_err(|unavailable| unavailable.error.to_string())
}

/// The values that a file or an item reads.
fn wants_of(source: &ContentSource) -> BTreeSet<&NeededValue> {
    match source {
        ContentSource::Value(want) => BTreeSet::from([want]),
        ContentSource::Template(_, origins) => origins
            .iter()
            .filter_map(|origin| match origin {
                PlaceholderOrigin::Needed(want) | PlaceholderOrigin::Bound(want, _) => Some(want),
                PlaceholderOrigin::Placement(..) => None,
            })
            .collect(),
    }
}

impl Draft {
    async fn new(
        node: &Node,
        module: &str,
        plan: Plan,
        assignment: &str,
        inputs: &PreviewInputs,
    ) -> Result<Self, RenderedModule> {
        let templates = templates(node, &plan.templates, inputs).await.map_err(|why| {
            RenderedModule::NotCompared(format!("the module's templates are not available: {why}"))
        })?;
        let prepared = check::read(&plan.contents, &templates)
            .and_then(|sources| check::prepare(&node.name, module, &plan, sources))
            .map_err(|error| RenderedModule::Failed(error.to_string()))?;

        let groups = AssignmentScope::read(assignment.as_bytes()).and_then(|scope| scope.groups);
        let plan = plan.for_machine(&node.name, &groups.unwrap_or_default()).into_owned();
        let mut draft = Self { plan, prepared, found: BTreeMap::new(), unknown: BTreeMap::new() };

        let state = node.state();
        let own = inputs.modules.get(module).cloned().unwrap_or_default();
        for want in state.with_consumer_credentials(module, &draft.prepared.wants) {
            match state.proposed_value(module, &want, &own, inputs) {
                Ok(value) => {
                    draft.found.insert(want, value);
                }
                Err(reason) => {
                    draft.unknown.insert(want, reason);
                }
            }
        }
        draft.note_unknown_credentials();
        Ok(draft)
    }

    /// A list of consumers includes their credentials.
    fn note_unknown_credentials(&mut self) {
        for (want, value) in &self.found {
            let ValueState::Available(StoredValue::Consumers(consumers)) = value else { continue };
            let mut credentials =
                consumers.iter().filter_map(|consumer| consumer.pair().map(NeededValue::Vault));
            if credentials.any(|credential| self.unknown.contains_key(&credential)) {
                let reason = "needs the credential of a consumer, which the machine does not have";
                self.unknown.insert(want.clone(), reason.to_owned());
            }
        }
    }

    fn why_unknown(&self, source: &ContentSource) -> Option<&String> {
        wants_of(source).into_iter().find_map(|want| self.unknown.get(want))
    }

    fn values(&self, registry: &ValueSources) -> Values<'_> {
        Values { plan: &self.plan, registry: registry.clone(), found: self.found.clone() }
    }

    fn add_items(&self, module: &str, registry: &ValueSources, collections: &mut Collections) {
        let values = self.values(registry);
        for item in &self.prepared.items {
            let is_complete = values.check_item_complete(&item.rendered).is_ok();
            let text =
                is_complete.then(|| values.render_item(&item.collection, &item.rendered).ok()).flatten();
            collections.entry(item.collection.clone()).or_default().insert(module.to_owned(), text);
        }
    }

    fn add_collections(&mut self, collections: &Collections) {
        for want in &self.prepared.wants {
            let NeededValue::Collection(name) = want else { continue };
            let items = collections.get(name).into_iter().flatten();
            let texts = items.map(|(module, text)| Some((module.clone(), text.clone()?))).collect();

            if let Some(texts) = texts {
                self.found.insert(want.clone(), ValueState::Available(StoredValue::Items(texts)));
            } else {
                let reason = format!("needs an item of the collection {name} that cannot be rendered yet");
                self.unknown.insert(want.clone(), reason);
            }
        }
    }

    fn render(mut self, registry: &ValueSources, collections: &Collections) -> RenderedModule {
        self.add_collections(collections);
        let values = self.values(registry);

        // What is missing apart from the unknown values would keep the module from writing any file.
        let mut known = self.prepared.clone();
        known.wants.retain(|want| !self.unknown.contains_key(want));
        known.files.retain(|file| self.why_unknown(&file.rendered).is_none());
        match values.complete(&known) {
            Ok(()) => {}
            Err(Incomplete::Refused { reason, .. }) => return RenderedModule::Failed(reason),
            Err(Incomplete::Missing(missing)) => {
                let names: Vec<_> = missing.iter().map(|(kind, name, _)| format!("{kind} {name}")).collect();
                return RenderedModule::NotCompared(format!(
                    "the module would wait for {}",
                    names.join(", ")
                ));
            }
        }

        let mut files = Vec::new();
        for file in &self.prepared.files {
            let content = match self.why_unknown(&file.rendered) {
                Some(reason) => Err(reason.clone()),
                None => match values.render(&file.rendered, &mut Skipped::new()) {
                    Ok(content) => Ok(Blob(content)),
                    // A template could be written to put a secret into its error.
                    Err(_) if file.sensitive => {
                        return RenderedModule::Failed(format!(
                            "{} cannot be rendered with the real secrets: check their format",
                            file.path
                        ));
                    }
                    Err(error) => return RenderedModule::Failed(error.to_string()),
                },
            };
            files.push(ProposedFile { path: file.path.clone(), content, sensitive: file.sensitive });
        }

        let items = self.prepared.items.iter().filter(|item| self.why_unknown(&item.rendered).is_none());
        let mut errors = items.filter_map(|item| values.render_item(&item.collection, &item.rendered).err());
        errors.next().map_or(RenderedModule::Files(files), |error| RenderedModule::Failed(error.to_string()))
    }
}

impl NodeState {
    /// The value that a module would read after the change, or why that isn't known.
    fn proposed_value(
        &self,
        module: &str,
        want: &NeededValue,
        own: &ModuleInputs,
        inputs: &PreviewInputs,
    ) -> Result<ValueState, String> {
        let present = self.find(module, want);
        let is_available = matches!(present, ValueState::Available(_));

        match want {
            NeededValue::Config(name) => Ok(match own.values.get(name) {
                Some(text) => match Json::from_bucket(text.as_bytes()) {
                    Ok(value) => ValueState::Available(StoredValue::Json(value)),
                    Err(error) => ValueState::Refused { reason: error.to_string(), retry_at: None },
                },
                None if self.is_declared(module, name)
                    || self.registry.bucket(Kind::Config, "").is_none() =>
                {
                    ValueState::Missing(MissingReason::NoEntry)
                }
                // What others have written into the bucket stays.
                None => present,
            }),
            NeededValue::Vault(name) => match inputs.secrets.get(&name.to_string()) {
                Some(Some(Blob(value))) => {
                    Ok(ValueState::Available(StoredValue::Secret(Value::bytes(value.clone()))))
                }
                None if is_available || present == ValueState::Missing(MissingReason::Absent) => Ok(present),
                _ => Err(format!(
                    "needs a value of the secret {name} that the machine does not have: pass it with \
                     --secret NAME=FILE"
                )),
            },
            NeededValue::Bound { .. } if matches!(present, ValueState::Missing(_)) => {
                Err(format!("needs the values of {}, which its provider has not published yet", want.name()))
            }
            NeededValue::Consumers(name) if own.has_other_consumers || !is_available => {
                Err(format!("needs the consumers of {name}, which are only known after the change"))
            }
            NeededValue::Bound { .. } | NeededValue::Consumers(_) | NeededValue::Collection(_) => Ok(present),
        }
    }
}
