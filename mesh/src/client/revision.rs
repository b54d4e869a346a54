//! Decides whether a module's plan, values and secrets belong to one revision.
//!
//! They arrive separately and in any order, and files must not get a mix of old and new ones. The manifest,
//! an entry in the config bucket, has the digests of the plan and the values. It also names a batch. Each
//! answer of the vault has a context with the batches that it fits and the versions that the module's secrets
//! had at that moment.
//!
//! The client compares all three parts before each write. A secret whose context doesn't fit is requested again
//! at once, and after that with the backoff of an unanswered request.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::{MANIFEST, Manifest, SecretBatchId, SecretContext};
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_proto::{Kind, key};
use quartermaster_mesh_render::check::NeededValue;

use super::lookup::ValueState;
use super::{NodeState, OwnAssignment};
use crate::logged::OrLog as _;

/// The part of a revision that has not arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MissingPart {
    Manifest,
    Plan,
    Value(String),
    /// These must be requested again, to fit a manifest with this batch.
    Secrets(Vec<SecretName>, Option<SecretBatchId>),
}

impl MissingPart {
    /// Its name in reports.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Manifest => "manifest".to_owned(),
            Self::Plan => "plan".to_owned(),
            Self::Value(name) => format!("config {name}"),
            Self::Secrets(..) => "secrets".to_owned(),
        }
    }
}

#[derive(Debug)]
struct AnsweredSecret {
    context: SecretContext,
    /// The count of requests when this one was sent; `answered_at` is the count when its answer arrived.
    asked_at: u64,
    answered_at: u64,
}

impl AnsweredSecret {
    /// Whether `other` shows that the vault has a newer version of this secret, whose name is `name`.
    fn is_superseded_by(&self, other: &Self, name: &str) -> bool {
        // Answers from before the request don't count. The vault may since have been restored from a backup,
        // and the module would wait for ever for a version that it no longer has.
        if other.answered_at < self.asked_at {
            return false;
        }

        let Some(latest) = other.context.versions.get(name) else { return false };
        self.context.versions.get(name).is_none_or(|version| version < latest)
    }
}

/// The contexts of the vault's last answers.
#[derive(Debug, Default)]
pub(super) struct SecretContexts {
    /// Counts the requests. It serves as the clock that orders requests and answers.
    requests: u64,
    /// When each unanswered request was sent.
    open: BTreeMap<SecretName, u64>,
    answers: BTreeMap<SecretName, AnsweredSecret>,
    /// By module: the last request that was sent before a restore was noticed.
    suspect_requests: BTreeMap<String, u64>,
}

impl SecretContexts {
    pub(super) fn asked(&mut self, name: &SecretName) {
        self.requests += 1;
        self.open.insert(name.clone(), self.requests);
    }

    pub(super) fn answered(&mut self, name: &SecretName, context: Option<SecretContext>) {
        let asked_at = self.open.remove(name).unwrap_or_default();
        self.answers.remove(name);

        if let Some(context) = context {
            let answer = AnsweredSecret { context, asked_at, answered_at: self.requests };
            self.answers.insert(name.clone(), answer);
        }
    }

    /// Makes a module ask for its secrets again before it uses them.
    pub(super) fn invalidate_answers(&mut self, module: &str) {
        self.suspect_requests.insert(module.to_owned(), self.requests);
    }

    /// The version that the vault had of a secret when it last answered, even without a value.
    pub(super) fn version_of(&self, secret: &SecretName) -> Option<u64> {
        let SecretName::Own { name, .. } = secret else { return None };
        self.answers.get(secret)?.context.versions.get(name).copied()
    }

    pub(crate) fn is_rolled_back(&self, secret: &SecretName) -> bool {
        self.answers.get(secret).is_some_and(|answer| answer.context.is_rolled_back)
    }

    /// Those of a module's secrets whose answers don't fit the others, the batch or the machine's groups. A
    /// secret can have another value for each group.
    fn outdated(
        &self,
        names: &[&SecretName],
        batch: Option<SecretBatchId>,
        groups: Option<&Vec<String>>,
    ) -> Vec<SecretName> {
        let answers: Vec<_> = names.iter().filter_map(|name| self.answers.get_key_value(*name)).collect();

        let is_outdated = |name: &SecretName, own: &AnsweredSecret| {
            // The other names are credentials between two modules, which are part of no revision.
            let SecretName::Own { module, name, .. } = name else { return false };

            let is_from_before_restore =
                self.suspect_requests.get(module).is_some_and(|last| own.asked_at <= *last);
            let is_superseded = answers.iter().any(|(_, other)| own.is_superseded_by(other, name));
            let has_other_batch = batch.is_some_and(|batch| !own.context.batches.contains(&batch));
            is_from_before_restore
                || is_superseded
                || has_other_batch
                || own.context.groups.as_ref() != groups
        };

        answers.iter().filter(|(name, own)| is_outdated(name, own)).map(|(name, _)| (*name).clone()).collect()
    }
}

impl NodeState {
    /// Checks that the values that were `found` for a module belong to one revision. A value that the
    /// operator has declared for another revision only is changed to missing.
    pub(super) fn select_revision(
        &self,
        module: &str,
        assigned: &OwnAssignment,
        found: &mut BTreeMap<NeededValue, ValueState>,
    ) -> Result<(), MissingPart> {
        if !found.keys().any(is_part_of_revision) {
            return Ok(());
        }

        let manifest = self.manifest(module, assigned)?;
        let mut secrets = Vec::new();
        for (want, state) in found {
            // Only a value, or the answer that there is none, can be outdated. If the request was refused or
            // never answered, the module reports that instead.
            let is_usable =
                matches!(state, ValueState::Available(_) | ValueState::Missing(MissingReason::Absent));

            match (want, &manifest) {
                (NeededValue::Config(name), Some(manifest)) => {
                    self.select_value(module, name, manifest, state)?;
                }
                (NeededValue::Vault(name), _) if is_usable => secrets.push(name),
                _ => {}
            }
        }

        let batch = manifest.map(|manifest| manifest.batch);
        let groups = assigned.scope.as_ref().and_then(|scope| scope.groups.as_ref());
        let outdated = self.secrets.contexts.outdated(&secrets, batch, groups);
        if outdated.is_empty() { Ok(()) } else { Err(MissingPart::Secrets(outdated, batch)) }
    }

    /// Returns the manifest that belongs to this assignment, or `None` in a mesh without manifests.
    pub(super) fn manifest(
        &self,
        module: &str,
        assigned: &OwnAssignment,
    ) -> Result<Option<Manifest>, MissingPart> {
        // The registry tells machines which bucket has their config values. Only the default has manifests.
        if self.registry.bucket(Kind::Config, "").as_deref() != Some(key::CONFIG) {
            return Ok(None);
        }

        let stored = self.config(module, MANIFEST).ok();
        let manifest = stored.and_then(|text| decode::<Manifest>(text).or_log("read a manifest"));
        match manifest {
            // A `scope` marks an assignment that was written with a manifest, so that is still on its way.
            None if assigned.scope.is_some() => Err(MissingPart::Manifest),
            Some(manifest) if manifest.plan != ShortDigest::from(&assigned.digest) => Err(MissingPart::Plan),
            manifest => Ok(manifest),
        }
    }

    /// Checks one config value against the manifest.
    fn select_value(
        &self,
        module: &str,
        name: &str,
        manifest: &Manifest,
        state: &mut ValueState,
    ) -> Result<(), MissingPart> {
        let stored = self.config(module, name).ok();
        let is_direct = stored.is_some() && !self.is_declared(module, name);
        let expected = manifest.values.get(name).copied();

        // What others write into the bucket is part of no revision.
        if is_direct || stored.map(ShortDigest::of) == expected {
            return Ok(());
        }
        if expected.is_some() {
            return Err(MissingPart::Value(name.to_owned()));
        }

        // The value belongs to another revision. In this one, it isn't set.
        *state = ValueState::Missing(MissingReason::NoEntry);
        Ok(())
    }
}

pub(super) const fn is_part_of_revision(want: &NeededValue) -> bool {
    matches!(want, NeededValue::Config(_) | NeededValue::Vault(SecretName::Own { .. }))
}

/// The secrets that were requested again since the last backoff, each with the batch that was wanted.
pub(super) type Requested = BTreeSet<(SecretName, Option<SecretBatchId>)>;

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays requests (`a`) and their answers with the versions of both secrets (`a21`).
    fn outdated(events: &str) -> String {
        let secret = |name: &str| format!("own/m/{name}").parse::<SecretName>().unwrap();
        let mut contexts = SecretContexts::default();

        for (name, versions) in events.split(' ').map(|event| event.split_at(1)) {
            if versions.is_empty() {
                contexts.asked(&secret(name));
                continue;
            }
            let versions = ["a", "b"].map(String::from).into_iter().zip(versions.bytes().map(u64::from));
            let context = SecretContext { versions: versions.collect(), ..SecretContext::default() };
            contexts.answered(&secret(name), Some(context));
        }

        let found = contexts.outdated(&[&secret("a"), &secret("b")], None, None);
        found.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn secrets_wait_for_each_other() {
        for (why, events, expected) in [
            ("one changes alone", "a b a11 b11 a a21", ""),
            ("half of a pair", "a b a11 b11 a a22", "own/m/b"),
            ("the old answer arrives last", "b a a22 b11", "own/m/b"),
            ("the whole pair", "a b a11 b11 a b a22 b22", ""),
            ("the vault was restored", "a b a11 b11 a a22 b b11", ""),
        ] {
            assert_eq!(outdated(events), expected, "{why}");
        }
    }
}
