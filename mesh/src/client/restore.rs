//! Notices that this machine has something newer than the services, because they were restored from a backup.
//!
//! The module then keeps its files:
//!
//! - With a newer secret, until that is set again.
//! - With newer values, until an operator declares a later revision of the module.
//!
//! A newer plan needs nothing here, because the older one is refused for its signature.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::report::{MissingReason, Outcome};
use quartermaster_mesh_proto::restore::{DECLARATION, NewerInputs, lacks_change};
use quartermaster_mesh_proto::revision::{MANIFEST, Manifest};
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_proto::{esc, key};
use quartermaster_mesh_render::check::NeededValue;
use zeroize::Zeroizing;

use super::lookup::{StoredValue, ValueState};
use super::service::DigestKey;
use super::{Node, NodeState};
use crate::broker::seen::RenderedRevision;
use crate::logged::OrLog as _;

impl RenderedRevision {
    /// Returns `None` for the manifest of an earlier release, which doesn't tell its age.
    pub(super) fn of(
        manifest: &Manifest,
        found: &BTreeMap<NeededValue, ValueState>,
        key: &DigestKey,
    ) -> Option<Self> {
        let mut digests = Zeroizing::new(String::new());
        for (want, state) in found {
            if let (
                NeededValue::Vault(SecretName::Own { .. }),
                ValueState::Available(StoredValue::Secret(value)),
            ) = (want, state)
            {
                digests.push_str(&key.digest(value.as_bytes(), true));
            }
        }

        Some(Self {
            change: *manifest.changes.last()?,
            inputs: ShortDigest::of(encode(&(manifest.plan, &manifest.values))),
            secrets: ShortDigest::of(digests.as_bytes()),
        })
    }

    /// What to remember once the `next` revision is rendered, or `None` if rendering it would revert this one.
    pub(super) fn followed_by(self, next: Self) -> Option<Self> {
        if next.change >= self.change {
            return Some(next);
        }
        (next.inputs == self.inputs).then_some(Self { change: self.change, ..next })
    }
}

impl NodeState {
    /// Call this when a module's manifest changes. If the declaration has lost the revision that the module
    /// has, the vault may have lost its secrets too, so those in memory can't be used without asking again.
    pub(super) fn detect_restored_declaration(&mut self, module: &str) {
        let stored = self.config(module, MANIFEST).ok();
        let Some(manifest) = stored.and_then(|text| decode::<Manifest>(text).or_log("read a manifest"))
        else {
            return;
        };
        let Some(rendered) = self.secrets.seen_versions.rendered_revision(module) else { return };

        if lacks_change(&manifest.changes, rendered.change) {
            self.secrets.contexts.invalidate_answers(module);
        }
    }
}

impl Node {
    /// For status polls: the modules that keep their files, by name.
    pub(super) fn newer_inputs(&self, state: &NodeState) -> BTreeMap<String, NewerInputs> {
        let mut newer = BTreeMap::<String, NewerInputs>::new();

        for (key, refused) in self.seen_versions.replayed_entries(&format!("{}.", esc(&self.name))) {
            let Some([_, module]) = key::parts(&key) else { continue };
            // The digest of nothing stands for a removal.
            let assigned =
                state.assigned.get(&module).map_or_else(|| Digest::of(b""), |assigned| assigned.digest);
            if assigned != refused {
                let inputs = newer.entry(module).or_default();
                inputs.has_declaration = true;
                inputs.serial = self.seen_versions.serial(&key);
            }
        }

        for (module, assigned) in &state.assigned {
            if self.waits_for_declaration(module) {
                newer.entry(module.clone()).or_default().has_declaration = true;
            }

            let groups = assigned.scope.as_ref().and_then(|scope| scope.groups.as_deref());
            for want in state.readers.get(module).into_iter().flat_map(|reader| &reader.wants) {
                if let NeededValue::Vault(name) = want
                    && state.secrets.is_outdated(name)
                {
                    let versions = state.secrets.used_versions(name, groups);
                    newer.entry(module.clone()).or_default().secrets.insert(name.to_string(), versions);
                }
            }
        }
        newer
    }

    fn waits_for_declaration(&self, module: &str) -> bool {
        let Some(report) = self.statuses.report(module) else { return false };
        let Outcome::Waiting { waiting } = &report.outcome else { return false };
        waiting.iter().any(|one| one.kind == DECLARATION && one.why == MissingReason::Outdated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_declaration_does_not_replace_the_values() {
        let revision = |change, inputs, secrets| RenderedRevision {
            change,
            inputs: ShortDigest(inputs),
            secrets: ShortDigest(secrets),
        };

        for (why, next, expected) in [
            ("a later change", revision(30, 1, 2), Some(30)),
            ("a rollback", revision(20, 1, 2), Some(20)),
            ("a backup with the same values", revision(10, 2, 2), Some(20)),
            ("a backup with other values", revision(10, 1, 2), None),
            ("that backup with a secret that was set since", revision(10, 1, 3), None),
        ] {
            assert_eq!(revision(20, 2, 2).followed_by(next).map(|kept| kept.change), expected, "{why}");
        }
    }
}
