//! Checks a plan with its templates before any value is available: what they need, and whether they can be filled at all.

mod format;
mod line_breaks;
pub(crate) mod plans;
mod resolve;
mod secrets;

pub(crate) use resolve::{CheckError, Meaning, ValueFault, Want, binding, provision_of, secret_of};

use std::collections::{BTreeMap, BTreeSet};

use self::resolve::{meaning, similar_name};
use crate::archive::Templates;
use crate::encoding::Encoding;
use crate::template::jinja::JinjaTemplate;
use crate::template::{Placeholder, Template};
use crate::wire::Kind;
use crate::wire::plan::{Contents, FilePlan, Format, Managed, Mode, Plan, TemplateEngine, WriteMode};
use crate::wire::records::Need;
use crate::wire::registry::RegistryEntry;

#[derive(Debug, Clone)]
pub struct PreparedFile {
    pub path: String,
    pub filled: ContentSource,
    /// True if the content includes a secret.
    pub sensitive: bool,
}

/// The source of the content of a file or an item.
#[derive(Debug, Clone)]
pub enum ContentSource {
    /// A template, with the meanings of its placeholders in order.
    Template(ParsedTemplate, Vec<Meaning>),
    /// A single value, which is the whole content.
    Value(Want),
}

#[derive(Debug, Clone)]
pub struct PreparedItem {
    pub collection: String,
    pub filled: ContentSource,
}

/// A plan that has passed all checks.
#[derive(Debug, Clone, Default)]
pub struct Prepared {
    /// The files in the order in which they are written: first those that hold a single secret, then the plan's own files. This
    /// way, the files that a program's main file refers to exist before it.
    pub files: Vec<PreparedFile>,
    pub items: Vec<PreparedItem>,
    /// All values that are needed from elsewhere.
    pub wants: BTreeSet<Want>,
    /// Those of them that no template has a default for.
    pub required: BTreeSet<Want>,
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
        let want = Want::Vault(secret);
        // Every secret that the plan names is requested, even if no template uses it yet.
        prepared.wants.insert(want.clone());
        prepared.required.insert(want.clone());
        if let Some(path) = path.clone() {
            prepared.files.push(PreparedFile { path, filled: ContentSource::Value(want), sensitive: true });
        }
    }
    for (file, source) in plan.contents.files.iter().zip(sources.files) {
        let meanings = meanings(node, module, plan, &source, &mut prepared)?;
        let is = |kind| move |meaning: &Meaning| meaning.kind() == kind;
        let has_consumers = meanings.iter().any(is(Kind::Consumers));
        let sensitive = has_consumers || meanings.iter().any(is(Kind::Secret));
        let fault = |what| CheckError::File { path: file.path.clone(), what };
        if sensitive && file.attributes.mode.is_some_and(Mode::is_open_to_others) {
            return Err(fault("it contains a secret, but its mode allows others to read it"));
        }
        if has_consumers && file.write != WriteMode::Owned {
            return Err(fault("a file with consumers must be `owned`"));
        }
        if has_consumers && file.attributes.mode.is_some_and(|mode| mode != Mode::PRIVATE) {
            return Err(fault("a file with consumers must have the mode 0600"));
        }
        let filled = ContentSource::Template(source, meanings);
        prepared.files.push(PreparedFile { path: file.path.clone(), filled, sensitive });
    }
    for (item, source) in plan.contents.items.iter().zip(sources.items) {
        let meanings = meanings(node, module, plan, &source, &mut prepared)?;
        for (placeholder, meaning) in source.template.placeholders().zip(&meanings) {
            let what = match meaning.kind() {
                Kind::Secret => "items are stored in a bucket and cannot contain secrets",
                Kind::Consumers => "items are stored in a bucket and cannot contain credentials of consumers",
                Kind::Collected => "an item cannot contain a collection",
                _ => continue,
            };
            return Err(source.fault(placeholder, what, similar_name(plan, placeholder)));
        }
        let filled = ContentSource::Template(source, meanings);
        prepared.items.push(PreparedItem { collection: item.collection.clone(), filled });
    }
    Ok(prepared)
}

/// Returns the permanent errors: those of all placeholders or, if there are none, the first error of the plan as a whole.
pub fn faults(node: &str, module: &str, plan: &Plan, sources: ParsedTemplates) -> Vec<CheckError> {
    let all = sources.files.iter().chain(&sources.items);
    let found = all.flat_map(|source| {
        source.template.placeholders().filter_map(|found| {
            let what = meaning(module, node, plan, found).err()?;
            Some(source.fault(found, what, similar_name(plan, found)))
        })
    });
    let found: Vec<CheckError> = found.collect();
    if found.is_empty() { prepare(node, module, plan, sources).err().into_iter().collect() } else { found }
}

impl ParsedTemplate {
    /// The error for one of the template's placeholders. `near` is a similar name that exists.
    fn fault(&self, found: &Placeholder, what: &str, near: Option<String>) -> CheckError {
        let Placeholder { line, kind, name, .. } = found.clone();
        CheckError::Placeholder { template: self.name.clone(), line, kind, name, what: what.into(), near }
    }
}

fn meanings(
    node: &str,
    module: &str,
    plan: &Plan,
    source: &ParsedTemplate,
    prepared: &mut Prepared,
) -> Result<Vec<Meaning>, CheckError> {
    let mut found = Vec::new();
    for placeholder in source.template.placeholders() {
        let meaning = meaning(module, node, plan, placeholder)
            .map_err(|what| source.fault(placeholder, what, similar_name(plan, placeholder)))?;
        if let Meaning::Want(want) | Meaning::Bound(want, _) = &meaning {
            prepared.wants.insert(want.clone());
            prepared.required.extend(Some(want.clone()).filter(|_| !placeholder.is_optional));
        }
        found.push(meaning);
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
    /// Declared format of the filled text.
    pub format: Option<Format>,
    managed: Option<Managed>,
    /// The path of its file, or nothing for an item.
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
    let source = |name: &str, file: Option<&FilePlan>, format: Option<Format>| {
        let template = name.to_owned();
        let Some(bytes) = templates.get(name) else { return Err(CheckError::Missing { template }) };
        let managed = file.and_then(|file| {
            if let WriteMode::Managed(managed) = &file.write { Some(managed.clone()) } else { None }
        });
        // The part of a managed file gets the encoding of that file.
        let decoded = managed.as_ref().map(|_| Encoding::Bytes.encode(&Encoding::decode(bytes).1));
        let bytes = decoded.as_deref().unwrap_or(bytes);
        let (parsed, jinja) = if file.is_some_and(|file| file.engine == TemplateEngine::Jinja) {
            let jinja = JinjaTemplate::parse(bytes).map_err(|error| CheckError::Jinja { template, error })?;
            (jinja.references(), Some(jinja))
        } else {
            let parsed = Template::parse(bytes, file.is_some_and(|file| file.filters));
            (parsed.map_err(|error| CheckError::Filter { template, error })?, None)
        };
        let path = file.map(|file| file.path.clone()).unwrap_or_default();
        Ok(ParsedTemplate { name: name.to_owned(), template: parsed, jinja, format, managed, path })
    };
    let files = contents.files.iter().map(|file| source(&file.template, Some(file), file.filled_format()));
    let items = contents.items.iter().map(|item| source(&item.template, None, item.format));
    Ok(ParsedTemplates { files: files.collect::<Result<_, _>>()?, items: items.collect::<Result<_, _>>()? })
}

/// Returns the needs of a module: one for each kind and name, known or not, with the files and items that use it.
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

/// Returns the owner of a value: for a bound value its provider, otherwise the owner in the registry.
fn owner(kind: &str, name: &str, plan: &Plan, registry: &BTreeMap<Kind, RegistryEntry>) -> Option<String> {
    let kind = Kind::from_name(kind)?;
    if kind == Kind::Bound {
        return provision_of(plan, name).ok().map(|(entry, _)| entry.provider.clone());
    }
    registry.get(&kind).map(|entry| entry.owner.clone())
}

#[cfg(test)]
mod jinja_tests;
#[cfg(test)]
mod line_break_tests;
#[cfg(test)]
pub(crate) mod tests;
