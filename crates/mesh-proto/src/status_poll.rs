//! The messages of a status poll.
//!
//! The texts in a reply are for people; programs decide by the [`Cause`]. Only two places translate the
//! fixed texts of other programs, which have no codes: `broker/refusal.rs` for errors of the NATS protocol, and
//! `vault/kv/wire.rs` for a lost check-and-set.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::nkey::PublicNkey;
use super::restore::NewerInputs;
use super::rollout::{ModuleAnswer, ModuleHealth, ShortDigest};
use super::version::ProgramVersion;

/// What the vault gives as the current version of a secret that it denies to a machine. No real version is
/// this high, so the version that the machine reports is always lower.
pub const DENIED: u64 = u64::MAX;

/// Says whether the reply that a sender has kept is still true.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecheckReply {
    pub unchanged: bool,
}

/// Identifies a module with the digests of its assignment (`plan`) and of its config values, which must be
/// sorted by name.
pub fn inputs_id<'a>(
    module: &str,
    plan: ShortDigest,
    values: impl Iterator<Item = (&'a String, &'a ShortDigest)>,
) -> ShortDigest {
    let mut bytes = Vec::new();
    let mut add = |name: &str, id: ShortDigest| {
        bytes.extend_from_slice(&(name.len() as u64).to_be_bytes());
        bytes.extend_from_slice(name.as_bytes());
        bytes.extend_from_slice(&id.0.to_be_bytes());
    };

    add(module, plan);
    for (name, id) in values {
        add(name, *id);
    }
    ShortDigest::of(bytes)
}

/// What a client has at this moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusPollReply {
    /// Identifies the client's process.
    pub run: String,
    /// The version of the client.
    #[serde(default)]
    pub version: ProgramVersion,
    /// The keys that the machine trusts to sign for the operators.
    pub pins: Vec<PublicNkey>,
    pub modules: BTreeMap<String, ModuleAnswer>,
    /// By module. It is written even if it is empty, or 0.6.0 would go by the texts.
    #[serde(default)]
    pub causes: BTreeMap<String, Cause>,
    /// The modules that are only unchecked because units are stopped, or the machine doesn't run systemd.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skipped: BTreeSet<String>,
    /// The modules that are applied as the request has declared them, with the versions of their secrets.
    /// They are not in `modules`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub confirmed: BTreeMap<String, BTreeMap<String, u64>>,
    /// The modules whose files the machine keeps, because they are newer than a backup that was restored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub newer: BTreeMap<String, NewerInputs>,
    /// For the modules in `modules`: the serial number of the latest change that their files have had. It shows
    /// that the declaration is from a backup even before the machine has noticed that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub changes: BTreeMap<String, u64>,
    /// The client has yet to load its assignments and ask its engine, so the machine may have more modules.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// Changes whenever anything else in the reply does. `None` if the reply must not be kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<ShortDigest>,
}

/// Why a module is not applied, where its [`ModuleHealth`] doesn't say enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// It lacks a value or a service.
    Missing,
    /// Only a part of a change has arrived, and it waits for the rest.
    PartialRevision,
    /// The client and the engine have accepted different assignments.
    EngineDiffers,
    /// The bucket no longer has an assignment that the client accepts.
    LostAssignment,
    /// It has no plan any more, but the engine has not removed all its files.
    Removing,
    /// Its files are applied, but an action has failed, or its units or its check are not known to be healthy.
    /// `Incomplete` then stands for unchecked.
    Programs,
    /// A cause of a later release.
    #[serde(other)]
    Other,
}

impl StatusPollReply {
    /// Leaves out what the sender of the request already knows.
    pub fn shorten(&mut self, declared: &BTreeSet<ShortDigest>) {
        for (module, answer) in std::mem::take(&mut self.modules) {
            let is_applied = matches!(answer.health, ModuleHealth::Applied(_));
            if is_applied && declared.contains(&inputs_id(&module, answer.plan, answer.values.iter())) {
                self.changes.remove(&module);
                self.confirmed.insert(module, answer.secrets);
            } else {
                self.modules.insert(module, answer);
            }
        }
    }

    pub fn cause(&self, module: &str) -> Option<Cause> {
        self.causes.get(module).copied()
    }
}
