//! Checks a plan with its templates before any value is available: what they need, and whether they can be rendered
//! at all.
//!
//! [`read`] parses the templates of a plan's files and items. [`prepare`] then finds out where the value of
//! each placeholder comes from, and gathers the values that must be fetched from outside of the plan.
//!
//! An error is *permanent* if waiting for values can't cure it: the plan or a template has to change. A
//! module with such an error fails before any value is requested. Items are stored in a bucket, where secrets
//! are not allowed, so an item that uses a secret or consumers is such an error. So is one that uses a
//! collection.

mod format;
mod line_breaks;
pub mod mistakes;
pub mod plans;
mod resolve;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::{
    Contents, FilePlan, Format, Managed, Mode, Plan, TemplateEngine, WriteMode,
};
use quartermaster_mesh_proto::records::Need;
use quartermaster_mesh_proto::registry::RegistryEntry;
pub(crate) use resolve::ValueFault;
pub use resolve::{CheckError, NeededValue, PlaceholderOrigin, binding, find_provision_and_key, secret_of};

use self::resolve::{resolve_placeholder, similar_name};
use crate::archive::Templates;
use crate::encoding::Encoding;
use crate::template::jinja::JinjaTemplate;
use crate::template::{Placeholder, Template, Value};

#[derive(Debug, Clone)]
pub struct PreparedFile {
    pub path: String,
    pub rendered: ContentSource,
    /// True if the content includes a secret.
    pub sensitive: bool,
}

/// The source of the content of a file or an item.
#[derive(Debug, Clone)]
pub enum ContentSource {
    /// A template, with the origin of each placeholder, in order.
    Template(ParsedTemplate, Vec<PlaceholderOrigin>),
    /// A single value, which is the whole content.
    Value(NeededValue),
}

#[derive(Debug, Clone)]
pub struct PreparedItem {
    pub collection: String,
    pub rendered: ContentSource,
}

/// A plan that has passed all checks.
#[derive(Debug, Clone, Default)]
pub struct Prepared {
    /// The files in the order in which they are written: first those that hold a single secret, then the
    /// plan's own files. This way, the files that a program's main file refers to exist before it.
    pub files: Vec<PreparedFile>,
    pub items: Vec<PreparedItem>,
    /// All values that are needed from elsewhere.
    pub wants: BTreeSet<NeededValue>,
    /// The subset of `wants` for which no template has a default.
    pub required: BTreeSet<NeededValue>,
}

/// Checks a plan with its templates. Fails with the first permanent error.
pub fn prepare(
    node: &str,
    module: &str,
    plan: &Plan,
    sources: ParsedTemplates,
) -> Result<Prepared, CheckError> {
    let mut prepared = Prepared::default();

    let secrets = plan.contents.secrets.iter().map(|secret| (&secret.path, Some(&secret.name)));
    let credentials = plan.contents.provisions.iter().map(|entry| (&entry.path, entry.name.as_ref()));
    for (path, name) in secrets.chain(credentials) {
        let Some(secret) = name.and_then(|name| secret_of(module, node, plan, name)) else { continue };
        let want = NeededValue::Vault(secret);
        // Every secret that the plan names is requested, even if no template uses it yet.
        prepared.wants.insert(want.clone());
        prepared.required.insert(want.clone());
        if let Some(path) = path.clone() {
            prepared.files.push(PreparedFile { path, rendered: ContentSource::Value(want), sensitive: true });
        }
    }

    for (file, source) in plan.contents.files.iter().zip(sources.files) {
        let origins = resolve_placeholders(node, module, plan, &source, &mut prepared)?;
        let sensitive = origins.iter().any(|origin| matches!(origin.kind(), Kind::Secret | Kind::Consumers));
        if sensitive {
            check_sensitive_file(file, &origins)?;
        }

        let rendered = ContentSource::Template(source, origins);
        prepared.files.push(PreparedFile { path: file.path.clone(), rendered, sensitive });
    }

    for (item, source) in plan.contents.items.iter().zip(sources.items) {
        let origins = resolve_placeholders(node, module, plan, &source, &mut prepared)?;
        for (placeholder, origin) in source.template.placeholders().zip(&origins) {
            let what = match origin.kind() {
                Kind::Secret => {
                    "a collection item cannot contain secrets, because it is stored in a bucket \
                    on the broker"
                }
                Kind::Consumers => {
                    "a collection item cannot contain the credentials of consumers, because it \
                    is stored in a bucket on the broker"
                }
                Kind::Collected => "a collection item cannot contain another collection",
                _ => continue,
            };
            return Err(source.placeholder_error(placeholder, what, similar_name(plan, placeholder)));
        }

        let rendered = ContentSource::Template(source, origins);
        prepared.items.push(PreparedItem { collection: item.collection.clone(), rendered });
    }

    Ok(prepared)
}

/// Checks that a file with secrets, or with the credentials of consumers, is private enough. `Owned` means
/// that no other program writes a part of it.
fn check_sensitive_file(file: &FilePlan, origins: &[PlaceholderOrigin]) -> Result<(), CheckError> {
    let fault = |what| CheckError::File { path: file.path.clone(), what };
    if file.attributes.mode.is_some_and(Mode::is_open_to_others) {
        return Err(fault("the file contains a secret, but its `mode` allows other users to read it"));
    }

    let has_consumers = origins.iter().any(|origin| origin.kind() == Kind::Consumers);
    if has_consumers && file.write != WriteMode::Owned {
        return Err(fault("a file that lists a provider's consumers must be `owned`"));
    }
    if has_consumers && file.attributes.mode.is_some_and(|mode| mode != Mode::PRIVATE) {
        return Err(fault("a file that lists a provider's consumers must have the mode 0600"));
    }
    Ok(())
}

/// Returns the permanent errors: those of all placeholders or, if there are none, the first error of the plan
/// as a whole.
pub fn permanent_errors(node: &str, module: &str, plan: &Plan, sources: ParsedTemplates) -> Vec<CheckError> {
    let mut errors = Vec::new();
    for source in sources.files.iter().chain(&sources.items) {
        for placeholder in source.template.placeholders() {
            if let Err(what) = resolve_placeholder(module, node, plan, placeholder) {
                errors.push(source.placeholder_error(placeholder, what, similar_name(plan, placeholder)));
            }
        }
    }

    if errors.is_empty()
        && let Err(error) = prepare(node, module, plan, sources)
    {
        errors.push(error);
    }
    errors
}

impl ParsedTemplate {
    pub const fn jinja(&self) -> Option<&JinjaTemplate> {
        self.jinja.as_ref()
    }

    pub fn follows_ansible(&self) -> bool {
        self.jinja.as_ref().is_some_and(JinjaTemplate::follows_ansible)
    }

    /// The first value that is missing in a branch that the template takes.
    pub(crate) fn first_missing(&self, values: &[Value]) -> Option<&Placeholder> {
        self.jinja.as_ref()?.first_missing(values)
    }

    /// The error for one of the template's placeholders. `near` is a similar name that exists.
    fn placeholder_error(&self, found: &Placeholder, what: &str, near: Option<String>) -> CheckError {
        let Placeholder { line, kind, name, .. } = found.clone();
        let template = self.jinja.as_ref().and_then(|jinja| jinja.template_of(found)).unwrap_or(&self.name);
        CheckError::Placeholder { template: template.to_owned(), line, kind, name, what: what.into(), near }
    }
}

/// Resolves the placeholders of a template, adds the values that they need to `prepared`, and checks the template's format.
fn resolve_placeholders(
    node: &str,
    module: &str,
    plan: &Plan,
    source: &ParsedTemplate,
    prepared: &mut Prepared,
) -> Result<Vec<PlaceholderOrigin>, CheckError> {
    let mut found = Vec::new();
    for placeholder in source.template.placeholders() {
        let origin = resolve_placeholder(module, node, plan, placeholder)
            .map_err(|what| source.placeholder_error(placeholder, what, similar_name(plan, placeholder)))?;
        if let PlaceholderOrigin::Needed(want) | PlaceholderOrigin::Bound(want, _) = &origin {
            prepared.wants.insert(want.clone());
            if !placeholder.is_optional {
                prepared.required.insert(want.clone());
            }
        }
        found.push(origin);
    }

    source.check_format(&found)?;
    Ok(found)
}

#[derive(Debug, Clone)]
pub struct ParsedTemplate {
    /// Name in the archive.
    pub name: String,
    /// For Jinja, only the values that it refers to.
    pub template: Template,
    jinja: Option<JinjaTemplate>,
    /// Declared format of the rendered text.
    pub format: Option<Format>,
    /// Set if the text is merged into a file that others write too.
    managed: Option<Managed>,
    /// Empty for an item.
    path: String,
}

/// The templates of a plan, in the order of its files and items.
#[derive(Debug, Clone, Default)]
pub struct ParsedTemplates {
    pub files: Vec<ParsedTemplate>,
    pub items: Vec<ParsedTemplate>,
}

/// Parses every template that the plan names. Fails if the archive lacks one, or if a filter is unknown.
pub fn read(contents: &Contents, templates: &Templates) -> Result<ParsedTemplates, CheckError> {
    let mut parsed = ParsedTemplates::default();
    for file in &contents.files {
        parsed.files.push(parse_template(templates, &file.template, Some(file), file.rendered_format())?);
    }
    for item in &contents.items {
        parsed.items.push(parse_template(templates, &item.template, None, item.format)?);
    }
    Ok(parsed)
}

/// Parses the template of a file, or that of an item if `file` is `None`.
fn parse_template(
    templates: &Templates,
    name: &str,
    file: Option<&FilePlan>,
    format: Option<Format>,
) -> Result<ParsedTemplate, CheckError> {
    let template = name.to_owned();
    let Some(bytes) = templates.get(name) else { return Err(CheckError::Missing { template }) };
    let managed = match file.map(|file| &file.write) {
        Some(WriteMode::Managed(managed)) => Some(managed.clone()),
        _ => None,
    };

    // The text is merged into a file that keeps its own encoding, so the template's byte order mark or UTF-16
    // is removed here.
    let decoded = managed.is_some().then(|| Encoding::Bytes.encode(&Encoding::decode(bytes).1));
    let bytes = decoded.as_deref().unwrap_or(bytes);

    let (parsed, jinja) = if file.is_some_and(|file| file.engine == TemplateEngine::Jinja) {
        // With `filters` in its plan, a file follows Ansible's Jinja. Others keep that of version 0.2.0,
        // so that an upgrade doesn't change their content.
        let jinja = if file.is_some_and(FilePlan::follows_ansible) {
            JinjaTemplate::parse(name, bytes, templates)
        } else {
            JinjaTemplate::parse_earlier(bytes)
        };
        let jinja = jinja.map_err(|error| CheckError::jinja(name, error))?;
        (jinja.references(), Some(jinja))
    } else {
        let parsed = Template::parse(bytes, file.is_some_and(|file| file.filters));
        (parsed.map_err(|error| CheckError::Filter { template, error })?, None)
    };

    let path = file.map_or_default(|file| file.path.clone());
    Ok(ParsedTemplate { name: name.to_owned(), template: parsed, jinja, format, managed, path })
}

/// Returns the needs of a module: one for each kind and name, known or not, with the files and items that use
/// it.
pub fn needs(
    node: &str,
    module: &str,
    plan: &Plan,
    sources: &ParsedTemplates,
    registry: &BTreeMap<Kind, RegistryEntry>,
) -> Vec<Need> {
    let mut found: BTreeMap<(&str, &str), BTreeSet<String>> = BTreeMap::new();
    let Contents { files, items, .. } = &plan.contents;
    let files = files.iter().map(|file| file.path.clone()).zip(&sources.files);
    let items = items.iter().map(|item| format!("item:{}", item.collection)).zip(&sources.items);
    for (by, source) in files.chain(items) {
        for placeholder in source.template.placeholders() {
            found.entry((&placeholder.kind, &placeholder.name)).or_default().insert(by.clone());
        }
    }

    let need = |((kind, name), by): ((&str, &str), BTreeSet<String>)| Need {
        node: node.to_owned(),
        module: module.to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        owner: owner(kind, name, plan, registry),
        by: by.into_iter().collect(),
    };
    found.into_iter().map(need).collect()
}

/// Returns who supplies a value: the provider for a bound value, and otherwise the owner that the registry
/// names for this kind.
fn owner(kind: &str, name: &str, plan: &Plan, registry: &BTreeMap<Kind, RegistryEntry>) -> Option<String> {
    let kind = Kind::from_name(kind)?;
    if kind == Kind::Bound {
        return find_provision_and_key(plan, name).ok().map(|(entry, _)| entry.provider.clone());
    }
    registry.get(&kind).map(|entry| entry.owner.clone())
}

#[cfg(test)]
mod ansible_tests;
#[cfg(test)]
mod jinja_tests;
#[cfg(test)]
mod line_break_tests;
#[cfg(test)]
pub(crate) mod tests;
