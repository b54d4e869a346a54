//! Renders files and collection items with values, and determines which ones are missing or refused. Machines and
//! previews both use this; they differ only in where their values come from.
//!
//! The caller looks up each [`NeededValue`], and puts the results into [`Values`]. It calls `complete` to learn
//! whether anything is missing, and only then `render` for each file.

mod consumers;
mod state;

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::plan::{CollectionPlan, Plan};
use quartermaster_mesh_proto::records::Consumer;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::value::{Json, ValueError};
use quartermaster_mesh_proto::vault::SecretName;

pub use self::consumers::Consumers;
pub use self::state::{ConsumerRef, StoredValue, ValueSources, ValueState};
use crate::check::{
    CheckError, ContentSource, NeededValue, ParsedTemplate, PlaceholderOrigin, Prepared, ValueFault,
};
use crate::template::{Placeholder, Value};

/// Consumers that are left out of a list because of their credential: its name in the vault, and the reason.
pub type Skipped = BTreeSet<(String, String)>;

/// A missing value: kind, name and reason.
pub type MissingKey = (String, String, MissingReason);

/// Why the files of a module can't be rendered yet.
#[derive(Debug)]
pub enum Incomplete {
    Missing(BTreeSet<MissingKey>),
    Refused {
        reason: String,
        /// When the vault is asked again, if it refused the value.
        retry_at: Option<WallClock>,
    },
}

/// Everything that is known to render the files of a module.
pub struct Values<'a> {
    pub plan: &'a Plan,
    pub registry: ValueSources,
    pub found: BTreeMap<NeededValue, ValueState>,
}

#[derive(Default)]
struct Blockers {
    missing: BTreeSet<MissingKey>,
    /// The first refusal; later ones are not recorded.
    refused: Option<Incomplete>,
}

impl Blockers {
    fn add_missing(&mut self, kind: &str, name: &str, why: MissingReason) {
        self.missing.insert((kind.to_owned(), name.to_owned(), why));
    }

    fn add_refusal(&mut self, reason: String, retry_at: Option<WallClock>) {
        self.refused.get_or_insert(Incomplete::Refused { reason, retry_at });
    }

    fn into_result(self) -> Result<(), Incomplete> {
        match self.refused {
            Some(refused) => Err(refused),
            None if self.missing.is_empty() => Ok(()),
            None => Err(Incomplete::Missing(self.missing)),
        }
    }
}

impl Values<'_> {
    /// Checks that no value is missing or refused for the files, including those that only the plan names.
    pub fn complete(&self, prepared: &Prepared) -> Result<(), Incomplete> {
        let mut blockers = Blockers::default();
        for want in &prepared.wants {
            let is_absent = matches!(
                self.found.get(want),
                Some(ValueState::Missing(MissingReason::Absent | MissingReason::NoEntry))
            );
            // A default only applies if the value is known not to exist, and not while it is still loading.
            if prepared.required.contains(want) || !is_absent {
                self.check(want, &mut blockers);
            }
        }

        for file in &prepared.files {
            self.check_keys(&file.rendered, &mut blockers);
        }

        // Which branches a Jinja template takes is only known once it has the other values.
        if blockers.missing.is_empty() {
            for found in prepared.files.iter().filter_map(|file| self.missing_in_branch(&file.rendered)) {
                blockers.add_missing(&found.kind, &found.name, MissingReason::Absent);
            }
        }

        blockers.into_result()
    }

    /// Like `complete`, for a single item.
    pub fn check_item_complete(&self, rendered: &ContentSource) -> Result<(), Incomplete> {
        let mut blockers = Blockers::default();
        if let ContentSource::Template(_, origins) = rendered {
            for origin in origins {
                if let PlaceholderOrigin::Needed(want) | PlaceholderOrigin::Bound(want, _) = origin {
                    self.check(want, &mut blockers);
                }
            }
        }

        self.check_keys(rendered, &mut blockers);
        blockers.into_result()
    }

    /// Checks placement values, such as ports, which the plan itself has, and the keys of bound values.
    fn check_keys(&self, rendered: &ContentSource, blockers: &mut Blockers) {
        let ContentSource::Template(source, origins) = rendered else { return };
        for (placeholder, origin) in source.template.placeholders().zip(origins) {
            let is_missing = match origin {
                PlaceholderOrigin::Placement(kind, name) => {
                    self.check_registry(*kind, blockers);
                    self.plan.placement.get(kind).is_none_or(|values| !values.contains_key(name))
                }
                PlaceholderOrigin::Bound(want, key) => match self.found.get(want) {
                    Some(ValueState::Available(StoredValue::Bound(served))) => served.get(key).is_none(),
                    _ => false,
                },
                PlaceholderOrigin::Needed(_) => false,
            };
            if is_missing && !placeholder.is_optional {
                blockers.add_missing(&placeholder.kind, &placeholder.name, MissingReason::Absent);
            }
        }
    }

    /// Checks that the registry has this kind of placeholder, such as `config` or `secret`. Without an entry,
    /// the value has no source.
    fn check_registry(&self, kind: Kind, blockers: &mut Blockers) -> bool {
        let why = match self.registry.unknown {
            Some(why) => why,
            None if self.registry.entries.contains_key(&kind) => return true,
            None => MissingReason::NoEntry,
        };
        blockers.add_missing("registry", kind.name(), why);
        false
    }

    fn check(&self, want: &NeededValue, blockers: &mut Blockers) {
        if !self.check_registry(want.kind(), blockers) {
            return;
        }

        let kind = want.kind().name();
        let name = self.name(want);
        match self.found.get(want) {
            None => blockers.add_missing(kind, &name, MissingReason::NotLoaded),
            Some(ValueState::Missing(why)) => blockers.add_missing(kind, &name, *why),
            Some(ValueState::Refused { reason, retry_at }) => {
                let refuser =
                    if matches!(want, NeededValue::Vault(_)) { "the vault" } else { "the provider" };
                blockers.add_refusal(format!("{kind} {name}: {refuser} refused: {reason}"), *retry_at);
            }
            Some(ValueState::Unproven(reason)) => {
                blockers.add_refusal(format!("{kind} {name}: {reason}"), None);
            }
            Some(ValueState::Available(StoredValue::Consumers(consumers))) => {
                self.check_credentials(&name, consumers, blockers);
            }
            Some(ValueState::Available(_)) => {}
        }
    }

    /// A consumer whose credential is absent or refused is left out of the list, so that it doesn't block the
    /// others. Any other missing credential blocks the file: it may well exist, and the list would drop a
    /// working consumer. That includes `Unproven`, where the vault can't verify this machine at all.
    fn check_credentials(&self, provision: &str, consumers: &[ConsumerRef], blockers: &mut Blockers) {
        for name in consumers.iter().filter_map(ConsumerRef::pair) {
            match self.found.get(&NeededValue::Vault(name)) {
                None => blockers.add_missing("consumers", provision, MissingReason::NotLoaded),
                Some(ValueState::Missing(why)) if *why != MissingReason::Absent => {
                    blockers.add_missing("consumers", provision, *why);
                }
                Some(ValueState::Unproven(why)) => {
                    blockers.add_refusal(format!("consumers {provision}: {why}"), None);
                }
                Some(ValueState::Missing(_) | ValueState::Available(_) | ValueState::Refused { .. }) => {}
            }
        }
    }

    /// Returns the name of a value as it is written in the template or plan.
    fn name(&self, want: &NeededValue) -> String {
        if let NeededValue::Vault(SecretName::Provision(binding)) = want {
            let entry = self.plan.contents.provisions.iter().find(|entry| {
                entry.provider == binding.provider
                    && entry.provision == binding.provision
                    && entry.local == binding.local
            });
            return entry.and_then(|entry| entry.name.clone()).unwrap_or_else(|| want.name());
        }
        want.name()
    }

    /// Returns the content of a file or an item. Nothing that it needs may be missing. Consumers that are
    /// left out of a list are added to `skipped`.
    pub fn render(&self, rendered: &ContentSource, skipped: &mut Skipped) -> Result<Vec<u8>, CheckError> {
        match rendered {
            // The file has no template, and consists of one secret.
            ContentSource::Value(want) => Ok(match self.found.get(want) {
                Some(ValueState::Available(StoredValue::Secret(value))) => value.as_bytes().to_vec(),
                _ => Vec::new(),
            }),
            ContentSource::Template(source, origins) => {
                source.render(origins, &self.values_for(source, origins, skipped)?)
            }
        }
    }

    pub fn render_item(&self, collection: &str, rendered: &ContentSource) -> Result<String, CheckError> {
        let content = self.render(rendered, &mut Skipped::new())?;
        String::from_utf8(content).map_err(|_| CheckError::Value {
            kind: "item".to_owned(),
            name: collection.to_owned(),
            error: ValueFault::NotText,
        })
    }

    fn values_for(
        &self,
        source: &ParsedTemplate,
        origins: &[PlaceholderOrigin],
        skipped: &mut Skipped,
    ) -> Result<Vec<Value>, CheckError> {
        let found = source.template.placeholders().zip(origins);
        let values = found.map(|(placeholder, origin)| match self.value(origin, skipped) {
            // Only templates with Ansible's rules accept null. For others it is an error.
            Err(ValueError::Null) if source.follows_ansible() => Ok(Value::null()),
            value => value.map_err(|error| CheckError::value(placeholder, error.into())),
        });
        values.collect()
    }

    /// Runs a Jinja template to see whether it takes a branch that needs a missing value. `render` reports
    /// other errors.
    pub fn missing_in_branch<'s>(&self, rendered: &'s ContentSource) -> Option<&'s Placeholder> {
        match rendered {
            ContentSource::Template(source, origins) if source.follows_ansible() => {
                source.first_missing(&self.values_for(source, origins, &mut Skipped::new()).ok()?)
            }
            _ => None,
        }
    }

    fn value(&self, origin: &PlaceholderOrigin, skipped: &mut Skipped) -> Result<Value, ValueError> {
        let stored = |value: Option<&Json>| value.map_or(Ok(Value::default()), Value::stored);
        let (want, key) = match origin {
            PlaceholderOrigin::Placement(kind, name) => {
                return stored(self.plan.placement.get(kind).and_then(|values| values.get(name)));
            }
            PlaceholderOrigin::Needed(want) => (want, ""),
            PlaceholderOrigin::Bound(want, key) => (want, key.as_str()),
        };

        // Callers make sure that only values with a default are missing.
        let Some(ValueState::Available(value)) = self.found.get(want) else { return Ok(Value::default()) };
        match value {
            StoredValue::Json(value) => Value::stored(value),
            StoredValue::Bound(served) => stored(served.get(key)),
            StoredValue::Secret(value) => Ok(value.clone()),
            StoredValue::Items(items) => {
                let text = self.collection_plan(want).map_or_default(|plan| join(plan, items));
                Ok(Value::bytes(text.into_bytes()))
            }
            StoredValue::Consumers(consumers) => Ok(self.consumers(consumers, skipped)),
        }
    }

    fn collection_plan(&self, want: &NeededValue) -> Option<&CollectionPlan> {
        let NeededValue::Collection(name) = want else { return None };
        self.plan.contents.collections.iter().find(|plan| plan.collection == *name)
    }

    /// Returns the credential of a consumer, or the reason why the consumer is left out of the list.
    fn credential(&self, name: SecretName) -> Result<&str, String> {
        match self.found.get(&NeededValue::Vault(name)) {
            Some(ValueState::Available(StoredValue::Secret(value))) => std::str::from_utf8(value.as_bytes())
                .map_err(|_| {
                    "the consumer's credential is not UTF-8 \
                    text"
                        .to_owned()
                }),
            Some(ValueState::Refused { reason, .. }) => Err(format!("the vault refused: {reason}")),
            _ => Err("the vault does not have the consumer's credential yet".to_owned()),
        }
    }

    /// Encodes the list of a provision's consumers with their credentials.
    fn consumers(&self, consumers: &[ConsumerRef], skipped: &mut Skipped) -> Value {
        let mut list = Vec::new();
        for consumer in consumers {
            let name = consumer.pair();
            let credential = name.as_ref().map_or_default(SecretName::to_string);
            let value = match name {
                Some(name) => self.credential(name),
                None => Ok(""),
            };
            match value {
                Ok(value) => list.push((consumer, credential, value)),
                Err(why) => {
                    skipped.insert((credential, why));
                }
            }
        }

        let list: Vec<Consumer<'_>> = list
            .iter()
            .map(|(consumer, credential, value)| Consumer {
                consumer: &consumer.binding.node,
                module: &consumer.binding.module,
                local: consumer.binding.local.as_deref().unwrap_or_default(),
                credential,
                value,
            })
            .collect();
        Value::bytes(encode(&list))
    }
}

/// Concatenates the items in byte order of their contributors' names. If the collection has a comment prefix,
/// a comment line with the contributor's name precedes each item. Every non-empty item ends with a line feed.
fn join(plan: &CollectionPlan, items: &BTreeMap<String, String>) -> String {
    let mut out = String::new();
    for (contributor, text) in items {
        if !plan.comment.is_empty() {
            out.extend([plan.comment.as_str(), " ", contributor]);
            if let Some(end) = &plan.comment_end {
                out.extend([" ", end]);
            }
            out.push('\n');
        }

        out.push_str(text);
        if !text.is_empty() && !text.ends_with('\n') {
            out.push('\n');
        }
    }
    out
}

#[cfg(test)]
mod tests {

    use super::*;

    #[track_caller]
    fn check(comment: &str, end: Option<&str>, items: &[(&str, &str)], expected: &str) {
        let plan = CollectionPlan {
            collection: "c".to_owned(),
            comment: comment.to_owned(),
            comment_end: end.map(str::to_owned),
        };
        let items = items.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        assert_eq!(join(&plan, &items), expected);
    }

    #[test]
    fn items_dummy_value_the_order_of_their_contributors_under_their_names() {
        check(
            "#",
            None,
            &[("forge", "b\n"), ("Blog", "a"), ("é", "c\n\n")],
            "# Blog\na\n# forge\nb\n# é\nc\n\n",
        );
        check("/*", Some("*/"), &[("forge", "b")], "/* forge */\nb\n");
        check("", None, &[("forge", "b"), ("a", "a")], "a\nb\n");
    }

    #[test]
    fn no_item_is_no_text_and_an_empty_item_only_its_name() {
        check("#", None, &[], "");
        check("#", None, &[("a", ""), ("b", "x")], "# a\n# b\nx\n");
    }
}
