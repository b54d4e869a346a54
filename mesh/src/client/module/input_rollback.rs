//! Recognizes the rollbacks that a module's revision doesn't show: those of its secrets, and those of the items
//! of other modules. The engine is told, so that no `validate` command can refuse them.
//!
//! The vault says which secrets were rolled back, and a contributor's manifest which items. A write is a rollback
//! if nothing else has changed since the last one. So the client keeps digests of what its files were rendered
//! from, also across a restart.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_render::check::NeededValue;

use super::Module;
use crate::broker::seen::{InputHistory, RenderedInputs};
use crate::client::OwnAssignment;
use crate::client::lookup::{StoredValue, ValueState};
use crate::client::service::DigestKey;

/// The secrets, and the contributors of items, whose last change was a rollback.
#[derive(Default)]
struct RolledBackInputs {
    secrets: BTreeSet<String>,
    contributors: BTreeSet<String>,
}

impl RenderedInputs {
    /// Identifies all inputs together.
    pub(super) fn id(&self) -> ShortDigest {
        ShortDigest::of(encode(self))
    }

    /// Whether these inputs differ from the `earlier` ones, and only by rollbacks.
    fn is_rollback_of(&self, earlier: &Self, rolled_back: &RolledBackInputs) -> bool {
        self != earlier
            && self.others == earlier.others
            && changed_names(&earlier.secrets, &self.secrets).is_subset(&rolled_back.secrets)
            && changed_names(&earlier.items, &self.items).is_subset(&rolled_back.contributors)
    }
}

/// The names that were added, dropped or changed.
fn changed_names(
    old: &BTreeMap<String, ShortDigest>,
    new: &BTreeMap<String, ShortDigest>,
) -> BTreeSet<String> {
    let names = old.keys().chain(new.keys());
    names.filter(|name| old.get(*name) != new.get(*name)).cloned().collect()
}

impl InputHistory {
    /// If `next` equals the inputs of the last written files, it can only replace those that were sent since:
    /// the engine may have written them without the client learning of it.
    fn inputs_replaced_by(&self, next: &RenderedInputs) -> Option<&RenderedInputs> {
        let written = self.placed.as_ref()?;
        if written == next { self.sent.as_ref() } else { Some(written) }
    }
}

fn keyed_digest(key: &DigestKey, content: &[u8]) -> ShortDigest {
    ShortDigest::of(key.digest(content, true))
}

fn value_digest(key: &DigestKey, value: &StoredValue) -> ShortDigest {
    match value {
        StoredValue::Json(json) => keyed_digest(key, json.get().as_bytes()),
        StoredValue::Secret(secret) => keyed_digest(key, secret.as_bytes()),
        StoredValue::Bound(served) => keyed_digest(key, &encode(served)),
        StoredValue::Items(texts) => keyed_digest(key, &encode(texts)),
        StoredValue::Consumers(consumers) => {
            let bindings = consumers.iter().map(|consumer| SecretName::Pair(consumer.binding.clone()));
            let names: Vec<_> = bindings.map(|name| name.to_string()).collect();
            keyed_digest(key, &encode(&names))
        }
    }
}

impl Module {
    /// Returns `None` if the module reads neither a secret of its own nor a collection.
    pub(super) fn input_digests(
        &self,
        assigned: &OwnAssignment,
        found: &BTreeMap<NeededValue, ValueState>,
    ) -> Option<RenderedInputs> {
        let can_be_rolled_back = |want: &NeededValue| {
            matches!(want, NeededValue::Vault(SecretName::Own { .. }) | NeededValue::Collection(_))
        };
        if !found.keys().any(can_be_rolled_back) {
            return None;
        }

        let key = &self.node.digest_key;
        let mut secrets = BTreeMap::new();
        let mut contributions = BTreeMap::<String, Vec<(&String, &String)>>::new();
        let mut other_digests = vec![Some(ShortDigest::from(&assigned.digest))];
        for (want, state) in found {
            match (want, state) {
                (NeededValue::Vault(name @ SecretName::Own { .. }), ValueState::Available(value)) => {
                    secrets.insert(name.to_string(), value_digest(key, value));
                }
                // The rollback of a secret's first value leads back to its absence.
                (NeededValue::Vault(SecretName::Own { .. }), ValueState::Missing(MissingReason::Absent)) => {}
                (NeededValue::Collection(name), ValueState::Available(StoredValue::Items(texts))) => {
                    // The module's own items follow from its other inputs.
                    for (module, text) in texts.iter().filter(|(module, _)| **module != self.name) {
                        contributions.entry(module.clone()).or_default().push((name, text));
                    }
                }
                (_, ValueState::Available(value)) => other_digests.push(Some(value_digest(key, value))),
                _ => other_digests.push(None),
            }
        }

        let item_digests =
            contributions.into_iter().map(|(module, texts)| (module, keyed_digest(key, &encode(&texts))));
        Some(RenderedInputs {
            secrets,
            items: item_digests.collect(),
            others: keyed_digest(key, &encode(&other_digests)),
        })
    }

    /// Whether these inputs only differ from those of the present files because secrets or items were rolled
    /// back.
    pub(super) fn is_input_rollback(&self, next: &RenderedInputs) -> bool {
        let history = self.node.seen_versions.input_history(&self.name);
        let Some(earlier) = history.inputs_replaced_by(next) else { return false };

        let mut secrets = changed_names(&earlier.secrets, &next.secrets);
        secrets.retain(|name| self.has_rolled_back_secret(name));
        let mut contributors = changed_names(&earlier.items, &next.items);
        contributors.retain(|module| self.has_rolled_back_items(module));

        next.is_rollback_of(earlier, &RolledBackInputs { secrets, contributors })
    }

    /// Call this if the files can't be rendered. If a secret is not set, the engine is told the inputs without
    /// it, so that it keeps the present files for a rollback of the secret's first value.
    pub(super) fn note_absent_secrets(
        &mut self,
        assigned: &OwnAssignment,
        found: &BTreeMap<NeededValue, ValueState>,
    ) {
        let is_absent = |(want, state): (&NeededValue, &ValueState)| {
            matches!(want, NeededValue::Vault(SecretName::Own { .. }))
                && *state == ValueState::Missing(MissingReason::Absent)
        };

        if found.iter().any(is_absent)
            && let Some(inputs) = self.input_digests(assigned, found)
        {
            self.revision_notice.inputs = Some(inputs.id());
            self.revision_notice.is_input_rollback = self.is_input_rollback(&inputs);
        }
    }

    fn has_rolled_back_secret(&self, name: &str) -> bool {
        let Ok(name) = name.parse::<SecretName>() else { return false };
        self.node.state().secrets.contexts.is_rolled_back(&name)
    }

    /// Call this before files are sent. The inputs are saved at once, because the files' `on-change` action may
    /// restart the client.
    pub(super) fn note_sent_inputs(&self, next: &RenderedInputs) {
        let seen_versions = &self.node.seen_versions;
        let history = seen_versions.input_history(&self.name);

        let is_known = history.placed.as_ref() == Some(next) || history.sent.as_ref() == Some(next);
        if history.placed.is_some() && !is_known {
            seen_versions
                .note_input_history(&self.name, InputHistory { sent: Some(next.clone()), ..history });
            seen_versions.save();
        }
    }

    pub(super) fn note_written_inputs(&self, inputs: Option<RenderedInputs>) {
        self.node.seen_versions.note_input_history(&self.name, InputHistory { placed: inputs, sent: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The digits stand for the secret `pw`, the items of `port` and the other inputs; `-` for no item.
    fn inputs(digits: &str) -> RenderedInputs {
        let digit = |at: usize| digits[at..=at].parse::<u64>().ok().map(ShortDigest);
        RenderedInputs {
            secrets: [("pw".to_owned(), digit(0).unwrap())].into(),
            items: digit(1).map(|digest| ("port".to_owned(), digest)).into_iter().collect(),
            others: digit(2).unwrap(),
        }
    }

    #[test]
    fn nothing_else_may_change_with_a_rollback() {
        for (why, placed, sent, rolled_back, expected) in [
            ("a secret", "211", None, "pw", true),
            ("a secret that was set", "211", None, "", false),
            ("an item", "121", None, "port", true),
            ("an item that was dropped", "1-1", None, "port", true),
            ("both", "221", None, "pw port", true),
            ("a secret with a new item", "221", None, "pw", false),
            ("a secret with a new value", "212", None, "pw", false),
            ("after a refusal", "211", Some("311"), "pw", true),
            ("after a write without a reply", "111", Some("211"), "pw", true),
            ("a rollback that is over", "111", None, "pw port", false),
        ] {
            let names: BTreeSet<_> = rolled_back.split(' ').map(str::to_owned).collect();
            let rolled_back = RolledBackInputs { secrets: names.clone(), contributors: names };
            let history = InputHistory { placed: Some(inputs(placed)), sent: sent.map(inputs) };

            let next = inputs("111");
            let found = history
                .inputs_replaced_by(&next)
                .is_some_and(|earlier| next.is_rollback_of(earlier, &rolled_back));
            assert_eq!(found, expected, "{why}");
        }
    }
}
