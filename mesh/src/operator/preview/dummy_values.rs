//! Renders one file or item, with dummy values for the values that an operator doesn't know, and decides whether a
//! failure is certain or may be due to them.
//!
//! The preview of a change has no secrets, no values of providers, and none that are yet to be set. It
//! inserts a made-up token for each, and replaces that with a label such as `<secret:key>` in the result.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::engine_socket::MAX_FILE;
use quartermaster_mesh_proto::plan::{Plan, WriteMode};
use quartermaster_mesh_proto::records::Served;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_render::check::{CheckError, ContentSource, NeededValue, PlaceholderOrigin};
use quartermaster_mesh_render::encoding::{Encoding, lossless};
use quartermaster_mesh_render::managed::{self, FileClaims};
use quartermaster_mesh_render::render::{
    ConsumerRef, Skipped, StoredValue, ValueSources, ValueState, Values,
};
use quartermaster_mesh_render::template::{Placeholder, Value};

use super::computed::Computations;
use super::view::MachineModule;

/// A label such as `<secret:key>` isn't valid in every format. So a template is rendered with words, or else
/// with numbers, which begin like this and are replaced afterwards.
const WORD_PREFIX: &str = "standin";
const NUMBER_PREFIX: &str = "7";

/// The result for a file or an item.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PreviewText {
    /// `None` if it can't be rendered here.
    pub content: Option<Vec<u8>>,
    /// Why machines can't render it either.
    pub fault: Option<String>,
    /// An error that machines may not have, with the real values.
    pub doubt: Option<String>,
    pub dummy_values: BTreeSet<String>,
    /// The values that operators have yet to set, by kind and name.
    pub missing: BTreeSet<(String, String)>,
    /// Machines get this content, with the real values in place of the dummy values.
    pub is_exact: bool,
}

pub(super) enum Destination {
    File(WriteMode),
    /// With the name of its collection.
    Item(String),
}

/// The items of a collection on a machine.
#[derive(Debug, Default)]
pub(super) struct KnownItems {
    pub texts: BTreeMap<String, String>,
    pub dummy_values: BTreeSet<String>,
    /// Some items could not be rendered here.
    pub is_partial: bool,
}

/// What an operator knows of the values of a module on a machine.
pub(super) struct KnownValues<'a> {
    pub machine_module: MachineModule<'a>,
    pub plan: &'a Plan,
    pub collections: &'a BTreeMap<String, KnownItems>,
    /// By provision.
    pub consumers: BTreeMap<String, Vec<ConsumerRef>>,
}

/// The values for one attempt.
struct RenderAttempt<'a> {
    prefix: &'static str,
    plan: Cow<'a, Plan>,
    found: BTreeMap<NeededValue, ValueState>,
    /// What is inserted for each `kind:name`.
    tokens: BTreeMap<String, String>,
    /// The values that are dummy values or contain some, as `kind:name`.
    unknown: BTreeSet<String>,
    /// A collection differs from the real one, which may change the meaning of the text around it.
    has_unknown_items: bool,
    text: PreviewText,
}

impl KnownValues<'_> {
    /// Identifies all that a template reads. Machines with the same key get the same text.
    pub(super) fn key(&self, source: &ContentSource) -> Vec<Option<ShortDigest>> {
        let ContentSource::Template(_, origins) = source else { return Vec::new() };
        let id = |meaning: &PlaceholderOrigin| match meaning {
            PlaceholderOrigin::Placement(kind, name) => {
                Some(ShortDigest::of(self.plan.placement.get(kind)?.get(name)?.get()))
            }
            PlaceholderOrigin::Needed(NeededValue::Config(name)) => {
                self.machine_module.inputs.get(name).copied()
            }
            PlaceholderOrigin::Needed(NeededValue::Collection(name)) => {
                Some(ShortDigest::of(format!("{:?}", self.collections.get(name)?)))
            }
            PlaceholderOrigin::Needed(NeededValue::Consumers(name)) => {
                Some(ShortDigest::of(format!("{:?}", self.consumers.get(name)?)))
            }
            // These always get dummy values, which are the same on all machines.
            PlaceholderOrigin::Needed(NeededValue::Vault(_) | NeededValue::Bound { .. })
            | PlaceholderOrigin::Bound(..) => None,
        };
        origins.iter().map(id).collect()
    }

    pub(super) fn render(
        &self,
        source: &ContentSource,
        destination: &Destination,
        computed: &Computations,
    ) -> PreviewText {
        let first = self.attempt(source, WORD_PREFIX).run(source, destination, computed);
        if first.content.is_some() || first.dummy_values.is_empty() {
            return first;
        }

        // The template may have failed only because it needs a number.
        let second = self.attempt(source, NUMBER_PREFIX).run(source, destination, computed);
        let proves_fault = first.fault.is_none() && second.fault.is_some();
        if second.content.is_some() || proves_fault { second } else { first }
    }

    fn attempt(&self, source: &ContentSource, prefix: &'static str) -> RenderAttempt<'_> {
        let mut attempt = RenderAttempt {
            prefix,
            plan: Cow::Borrowed(self.plan),
            found: BTreeMap::new(),
            tokens: BTreeMap::new(),
            unknown: BTreeSet::new(),
            has_unknown_items: false,
            text: PreviewText { is_exact: true, ..PreviewText::default() },
        };

        match source {
            ContentSource::Value(needed) => attempt.add_secret(needed.clone(), &needed.name()),
            ContentSource::Template(parsed, origins) => {
                for (placeholder, meaning) in parsed.template.placeholders().zip(origins) {
                    attempt.add(self, placeholder, meaning);
                }

                // Some values are only required in the branch that is taken. Each dummy value may reveal
                // another.
                while let Some(found) = attempt.missing_in_branch(source)
                    && let Some((_, meaning)) =
                        parsed.template.placeholders().zip(origins).find(|(other, _)| *other == found)
                    && !attempt.text.missing.contains(&(found.kind.clone(), found.name.clone()))
                    && matches!(
                        meaning,
                        PlaceholderOrigin::Placement(..) | PlaceholderOrigin::Needed(NeededValue::Config(_))
                    )
                {
                    attempt.add(self, &Placeholder { is_optional: false, ..found.clone() }, meaning);
                }
            }
        }
        attempt
    }
}

impl RenderAttempt<'_> {
    fn missing_in_branch<'s>(&self, source: &'s ContentSource) -> Option<&'s Placeholder> {
        let values =
            Values { plan: &self.plan, registry: ValueSources::default(), found: self.found.clone() };
        values.missing_in_branch(source)
    }

    /// Provides the value for a placeholder, or its dummy value.
    fn add(&mut self, known: &KnownValues<'_>, placeholder: &Placeholder, meaning: &PlaceholderOrigin) {
        let name = format!("{}:{}", placeholder.kind, placeholder.name);
        let needed = match meaning {
            PlaceholderOrigin::Placement(kind, key) => {
                let is_set = self.plan.placement.get(kind).is_some_and(|values| values.contains_key(key));
                if !is_set && let Some(value) = self.note_missing(placeholder) {
                    self.plan.to_mut().placement.entry(*kind).or_default().insert(key.clone(), value);
                }
                return;
            }
            PlaceholderOrigin::Bound(needed, key) => return self.add_bound(needed, key, name),
            PlaceholderOrigin::Needed(needed) if self.found.contains_key(needed) => return,
            PlaceholderOrigin::Needed(needed) => needed,
        };

        let value = match needed {
            NeededValue::Vault(_) => return self.add_secret(needed.clone(), &placeholder.name),
            NeededValue::Bound { .. } => return,
            NeededValue::Config(key) => {
                let text =
                    known.machine_module.inputs.get(key).map(|id| known.machine_module.texts.text(*id));
                let value = text.and_then(|text| Json::from_bucket(text.as_bytes()).ok());
                let Some(value) = value.or_else(|| self.note_missing(placeholder)) else { return };
                StoredValue::Json(value)
            }
            NeededValue::Collection(collection) => {
                let empty = KnownItems::default();
                let items = known.collections.get(collection).unwrap_or(&empty);
                if items.is_partial || !items.dummy_values.is_empty() {
                    self.has_unknown_items = true;
                    self.unknown.insert(name);
                }
                self.text.is_exact &= !items.is_partial;
                self.text.dummy_values.extend(items.dummy_values.iter().cloned());
                StoredValue::Items(items.texts.clone())
            }
            NeededValue::Consumers(provision) => {
                let consumers = known.consumers.get(provision).cloned().unwrap_or_default();
                // A provider's template also gets the credential of each consumer.
                for credential in consumers.iter().filter_map(ConsumerRef::pair) {
                    self.add_secret(NeededValue::Vault(credential), provision);
                }
                self.unknown.insert(name);
                StoredValue::Consumers(consumers)
            }
        };
        self.found.insert(needed.clone(), ValueState::Available(value));
    }

    /// Records a value that nobody has set and returns its dummy value, unless the template has a default.
    fn note_missing(&mut self, Placeholder { kind, name, is_optional, .. }: &Placeholder) -> Option<Json> {
        if *is_optional {
            return None;
        }
        self.text.missing.insert((kind.clone(), name.clone()));
        Some(Json::string(&self.token(format!("{kind}:{name}"))))
    }

    fn add_secret(&mut self, needed: NeededValue, name: &str) {
        let value = Value::bytes(self.token(format!("secret:{name}")).into_bytes());
        self.found.insert(needed, ValueState::Available(StoredValue::Secret(value)));
    }

    /// Adds a dummy value for one of the values that a provider serves.
    fn add_bound(&mut self, needed: &NeededValue, key: &str, name: String) {
        let mut served = match self.found.remove(needed) {
            Some(ValueState::Available(StoredValue::Bound(served))) => served,
            _ => Served { known_as: None, user: None, values: BTreeMap::new() },
        };

        let value = Json::string(&self.token(name));
        match key {
            "as" => served.known_as = Some(value),
            "user" => served.user = Some(value),
            _ => {
                served.values.insert(key.to_owned(), value);
            }
        }
        self.found.insert(needed.clone(), ValueState::Available(StoredValue::Bound(served)));
    }

    /// Makes the token for a value. It depends only on the name, so that it is the same before and after a
    /// change. Rendering also inserts numbers of its own to check the file's syntax, and octal digits can't
    /// be mistaken for those.
    fn token(&mut self, name: String) -> String {
        // The upper 39 bits of the ID make 13 octal digits.
        let token = format!("{}{:013o}", self.prefix, ShortDigest::of(&name).0 >> 25);
        self.text.dummy_values.insert(format!("<{name}>"));
        self.unknown.insert(name.clone());
        self.tokens.insert(name, token.clone());
        token
    }

    fn run(
        mut self,
        source: &ContentSource,
        destination: &Destination,
        computed: &Computations,
    ) -> PreviewText {
        let found = std::mem::take(&mut self.found);
        let values = Values { plan: &self.plan, registry: ValueSources::default(), found };
        let rendered = match destination {
            Destination::Item(collection) => values.render_item(collection, source).map(String::into_bytes),
            Destination::File(write) => values.render(source, &mut Skipped::new()).and_then(|content| {
                if self.unknown.is_empty() {
                    check_merge(source, write, &content)?;
                }
                Ok(content)
            }),
        };

        self.text.is_exact &= !computed.depends_on(&self.unknown, None);
        match rendered {
            Ok(content) if content.len() > MAX_FILE => {
                self.text.fault =
                    Some(format!("the rendered file is larger than {MAX_FILE} bytes: split the file"));
            }
            Ok(content) => self.text.content = Some(self.with_labels(content)),
            Err(error) if self.is_certain(&error, computed) => {
                self.text.fault = Some(error_with_line(source, &error));
            }
            Err(error) => self.text.doubt = Some(error_with_line(source, &error)),
        }
        self.text
    }

    /// Whether machines get this error with the real values too. It may be due to a dummy value if it names
    /// one, or if the template computes with one instead of only printing it.
    fn is_certain(&self, error: &CheckError, computed: &Computations) -> bool {
        let may_blame_dummy_value = match error {
            CheckError::Placeholder { kind, name, .. } | CheckError::Value { kind, name, .. } => {
                // An error that names no placeholder is about a Jinja expression, which may use any dummy
                // value.
                let is_expression = Kind::from_name(kind).is_none();
                self.unknown.contains(&format!("{kind}:{name}")) || is_expression && !self.unknown.is_empty()
            }
            _ => false,
        };
        let line = if let CheckError::Jinja { error, .. } = error { Some(error.line) } else { None };
        !computed.depends_on(&self.unknown, line) && !self.has_unknown_items && !may_blame_dummy_value
    }

    /// Replaces the tokens with their labels.
    fn with_labels(&self, content: Vec<u8>) -> Vec<u8> {
        if self.tokens.is_empty() {
            return content;
        }

        let mut text = lossless(&content);
        for (name, token) in &self.tokens {
            text = text.replace(token, &format!("<{name}>"));
            text = text.replace(&STANDARD.encode(token), &format!("<{name}|base64>"));
        }
        Encoding::Bytes.encode(&text)
    }
}

/// Fails if the engine couldn't merge the part of a managed file even into an empty one.
fn check_merge(source: &ContentSource, write: &WriteMode, content: &[u8]) -> Result<(), CheckError> {
    let (ContentSource::Template(parsed, _), WriteMode::Managed(managed)) = (source, write) else {
        return Ok(());
    };
    let merged = managed::merge(managed, "", None, content, &FileClaims::default());
    merged.map(drop).map_err(|error| CheckError::Format { template: parsed.name.clone(), error })
}

/// The message with template and line, which the error of a value lacks.
fn error_with_line(source: &ContentSource, error: &CheckError) -> String {
    if let (ContentSource::Template(parsed, _), CheckError::Value { kind, name, .. }) = (source, error)
        && let Some(found) =
            parsed.template.placeholders().find(|found| found.kind == *kind && found.name == *name)
    {
        return format!("template `{}`, line {}: {error}", parsed.name, found.line);
    }
    error.to_string()
}
