//! How machines, the vault and the declaration find out that one of them is from a backup.
//!
//! A restore can set back the declaration, the vault's store, or both. Whichever part is newer notices it:
//!
//! - The vault compares each [`ModuleHistory`] with the last one, and with its own batches.
//! - A machine compares the changes in its manifest, and the versions of its secrets, with those that it has used.
//!   It tells status polls its [`NewerInputs`], and `serve` records them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::message::encode;
use super::revision::SecretBatchId;
use super::rollout::ShortDigest;
use super::vault::SecretName;

/// The `kind` of the missing value that a module reports while it has a newer revision than the declared one.
pub const DECLARATION: &str = "declaration";
/// The command that makes machines take what is declared, even if they have had something newer.
pub const APPLY_NOW: &str = "quartermaster-mesh apply DIR --now";
/// Number of secrets that a command for an operator names.
const MAX_NAMED: usize = 8;

/// Whether a declaration has lost a change. `changes` are its latest serial numbers for a module, the oldest
/// first, so a change before the first of them doesn't count as lost.
pub fn lacks_change(changes: &[u64], change: u64) -> bool {
    changes.first().is_some_and(|oldest| change > *oldest) && !changes.contains(&change)
}

/// The command that sets these secrets again. A module's secrets go together with the directory, so that no
/// machine gets them with the values of a backup.
pub fn set_again_command(names: &[String]) -> String {
    let is_own = |name: &&String| matches!(name.parse(), Ok(SecretName::Own { .. }));
    let options: Vec<_> =
        names.iter().filter(is_own).take(MAX_NAMED).map(|name| format!("--secret {name}=FILE")).collect();

    match names.first() {
        Some(credential) if options.is_empty() => format!("quartermaster-mesh vault set {credential} < FILE"),
        _ => format!("{APPLY_NOW} {}", options.join(" ")),
    }
}

/// What the declaration says about the past of a module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModuleHistory {
    /// The serial numbers of its latest changes, the oldest first. They are times in milliseconds.
    pub changes: Vec<u64>,
    /// The last batch that has set each secret.
    pub secrets: BTreeMap<String, SecretBatchId>,
    /// The batch of the declared revision.
    pub batch: SecretBatchId,
    /// A rollout is giving machines that batch in place of another.
    pub is_rolling_out: bool,
}

impl ModuleHistory {
    /// The digest leaves out the oldest change. For a module that an earlier release has stored, that change
    /// is the serial number of the whole declaration, which rises with the changes of other modules too.
    pub fn id(&self) -> ShortDigest {
        let later_changes = self.changes.get(1..).unwrap_or_default();
        ShortDigest::of(encode(&(later_changes, &self.secrets, self.batch, self.is_rolling_out)))
    }
}

/// The highest versions of a secret that a machine has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedVersions {
    /// The version of the vault's answer, for which the values of all groups count.
    pub answer: u64,
    /// The version of the machine's own value, as in [`super::revision::SecretContext::source_version`]; 0 if
    /// it isn't known.
    pub source: u64,
}

/// The inputs of a module that are newer on a machine than in a restored backup. The machine keeps its files
/// because of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewerInputs {
    /// The machine has had a plan or values that were declared later than those on the broker.
    pub has_declaration: bool,
    /// The serial number of the machine's own assignment, if it refuses the one on the broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serial: Option<u64>,
    /// The secrets of which the vault has offered an older value, or none.
    pub secrets: BTreeMap<String, UsedVersions>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedSecret {
    pub node: String,
    /// The name with which the machine requests the secret.
    pub name: String,
    pub versions: UsedVersions,
}

/// A request on the subject of [`super::rollout::ServiceRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreRequest {
    /// The reply has an item for each secret: the name that an operator must set again, or `null`.
    FindLost(Vec<UsedSecret>),
}

/// Asks `serve` which machines of these modules may have something newer than its record of losses shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpolledMachinesRequest {
    pub modules: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpolledMachinesReply {
    /// `None` if there are too many to list.
    pub machines: Option<BTreeSet<String>>,
}

/// What a restore has lost of one module.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ModuleLoss {
    /// The declaration lacks a later plan or later values.
    pub has_lost_revision: bool,
    /// The names that an operator must set again.
    pub secrets: BTreeSet<String>,
    /// The secrets that the vault knows to be lost. It gives no machine their older values.
    pub withheld: BTreeSet<String>,
    /// Some of the machines that have reported the loss.
    pub machines: BTreeSet<String>,
}

/// The vault asks `serve` for the losses of these modules, on behalf of a command on its socket.
#[derive(Debug, Serialize, Deserialize)]
pub struct LossesRequest {
    pub id: u32,
    pub modules: BTreeSet<String>,
}

/// `serve` sends it on the subject of [`super::rollout::ServiceRequest`], without a reply subject.
#[derive(Debug, Serialize, Deserialize)]
pub struct LossesAnswer {
    /// The `id` of the [`LossesRequest`].
    pub id: u32,
    /// By module; `None` if `serve` could not find out.
    pub losses: Option<BTreeMap<String, ModuleLoss>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_only_missed_within_the_history() {
        let is_lost = [5, 10, 15, 20, 25].map(|change| lacks_change(&[10, 20], change));
        assert_eq!(is_lost, [false, false, true, false, true]);
        assert!(!lacks_change(&[], 5));
    }
}
