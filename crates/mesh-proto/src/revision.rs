//! How a machine knows that its plan, values and secrets belong to one revision, although they arrive
//! separately and in any order.
//!
//! The [`Manifest`] names the plan, the values, and a batch. Each answer of the vault has a
//! [`SecretContext`], which says with which manifests and which other answers it may be used.
//!
//! Vault and declaration can't be changed in one step. So a batch is first prepared in the vault, then named
//! in the declaration, and only then activated, by the command or by any `serve`. Storing the declaration is
//! the one step that decides.
//!
//! The manifest costs each machine one more write of an entry for each change, and no consumer.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::FieldError;
use super::message::{decode, encode};
use super::plan::{FilePlan, Plan};
use super::restore::ModuleHistory;
use super::rollout::ShortDigest;
use super::vault::GetReply;

/// The name of the [`Manifest`] among a module's entries in the config bucket.
pub const MANIFEST: &str = "$revision";
/// The `kind` of the missing value that a module reports while it has only a part of a revision.
pub const REVISION: &str = "revision";
/// Number of a module's latest batches that the declaration and the vault remember.
pub const MAX_BATCHES: usize = 16;
/// The text before the [`AssignmentScope`], which is the last field of an assignment.
const SCOPE_MEMBER: &str = r#","revision":"#;

/// Identifies a batch of secrets. The default stands for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretBatchId(pub u64);

/// What a machine must have before it writes the files of a module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The digest of the assignment.
    pub plan: ShortDigest,
    /// The digests of the declared config values.
    pub values: BTreeMap<String, ShortDigest>,
    pub batch: SecretBatchId,
    /// A rollback has brought this revision back, so earlier files may have to be restored. The inputs can't
    /// show that, because a `config unset` can lead to the same ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rollback: bool,
    /// The serial numbers of the module's latest changes when this was written, the oldest first. They show a
    /// machine that the declaration is from a backup. A difference in them alone doesn't cause the manifest
    /// to be rewritten.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<u64>,
}

impl Manifest {
    /// Identifies the values and the batch.
    pub fn values_id(&self) -> ShortDigest {
        ShortDigest::of(encode(&(&self.values, self.batch)))
    }
}

/// The field `revision` of an assignment. An assignment that has it also has a [`Manifest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AssignmentScope {
    /// The machine's groups in their order of precedence, with their `@` and without `@all`. Only for plans
    /// that [need them](Self::needs_groups).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct RevisionMember<T> {
    revision: T,
}

impl AssignmentScope {
    pub fn read(assignment: &[u8]) -> Option<Self> {
        serde_json::from_slice::<RevisionMember<Self>>(assignment).ok().map(|found| found.revision)
    }

    /// Secrets count, because a group of machines can have its own value of one.
    pub fn needs_groups(plan: &Plan) -> bool {
        !plan.contents.secrets.is_empty() || Self::shows_groups(plan)
    }

    /// Whether the templates of a plan may read the machine's groups.
    pub fn shows_groups(plan: &Plan) -> bool {
        plan.contents.files.iter().any(FilePlan::follows_ansible)
    }

    /// The text of an assignment with this scope instead of its own. The rest stays byte for byte.
    pub fn written_into(&self, assignment: &str) -> String {
        // Cut the text before its old scope, or else before its closing brace.
        let has_scope = Self::read(assignment.as_bytes()).is_some();
        let end = if has_scope { SCOPE_MEMBER } else { "}" };
        let start = assignment.rsplit_once(end).map_or(assignment, |(start, _)| start);

        let scope = encode(self);
        format!("{start}{SCOPE_MEMBER}{}}}", String::from_utf8_lossy(&scope))
    }
}

/// The names under which the secret `own/MODULE/NAME` may be stored for a machine. The first that has a
/// value counts.
pub fn secret_names(shared: &str, node: &str, groups: &[String]) -> Vec<String> {
    let mut names = Vec::new();

    // A machine that is named like a group must not get that group's value.
    if !node.starts_with('@') {
        names.push(format!("{shared}/{node}"));
    }
    names.extend(groups.iter().map(|group| format!("{shared}/{group}")));
    names.push(shared.to_owned());
    names
}

/// Splits `own/MODULE/NAME[/TARGET]` into the name that machines request, and the machine or group.
pub fn split_target(name: &str) -> (&str, Option<&str>) {
    let has_target = name.starts_with("own/") && name.matches('/').count() == 3;

    match name.rsplit_once('/') {
        Some((shared, target)) if has_target => (shared, Some(target)),
        _ => (name, None),
    }
}

/// Whether a secret is stored for a single machine other than `node`.
pub fn is_for_other_machine(name: &str, node: &str) -> bool {
    let (_, target) = split_target(name);
    target.is_some_and(|target| target != node && !target.starts_with('@'))
}

/// The group of a name such as `own/MODULE/NAME/@GROUP`, with its `@`.
pub fn group_of(name: &str) -> Option<&str> {
    let (_, target) = split_target(name);
    target.filter(|target| target.starts_with('@'))
}

/// The module of a name that begins with `own/`. It is empty for credentials.
pub fn module_of(name: &str) -> &str {
    name.strip_prefix("own/").and_then(|rest| rest.split('/').next()).unwrap_or_default()
}

/// The field `revision` of the vault's answer about a module's secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretContext {
    /// The answer may be used with a manifest that has one of these.
    pub batches: Vec<SecretBatchId>,
    /// The groups for which the value was chosen.
    pub groups: Option<Vec<String>>,
    /// The versions that all secrets of the plan had at that moment, by their names in the plan. They show
    /// whether the machine's other secrets belong with this one.
    pub versions: BTreeMap<String, u64>,
    /// The last change of the value that was chosen, and of those that would take precedence over it. For the
    /// same groups, it only falls if the vault's store is from a backup. `None` with an external store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_version: Option<u64>,
    /// The answer has no value, because the vault's store or the declaration is from a backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// A rollout had updated the machine and was rolled back, so the machine gets the earlier value again. No
    /// value was set since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rolled_back: bool,
}

/// A [`GetReply`] as the vault sends it.
#[derive(Debug, Serialize)]
pub struct SecretAnswer {
    #[serde(flatten)]
    pub reply: GetReply,
    #[serde(rename = "revision", skip_serializing_if = "Option::is_none")]
    pub context: Option<SecretContext>,
}

impl SecretAnswer {
    pub fn read(body: &[u8]) -> Result<Self, FieldError> {
        let context = decode::<RevisionMember<SecretContext>>(body).ok().map(|found| found.revision);
        Ok(Self { reply: GetReply::read(body)?, context })
    }
}

/// The batches in the manifests of a module. They only differ during a rollout, which stages the new secrets
/// beside the old ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveBatches {
    /// The batch of the machines that the rollout hasn't reached.
    pub before: SecretBatchId,
    /// The batch that is being rolled out.
    pub target: SecretBatchId,
    /// The staged values are about to replace the old ones for all machines.
    pub is_finishing: bool,
}

/// What the vault knows about the batches of a module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleBatches {
    pub active: ActiveBatches,
    /// No machine gets these batches until they are declared.
    pub prepared: Vec<SecretBatchId>,
    /// The latest batches that were declared and then stored or staged.
    pub applied: Vec<SecretBatchId>,
}

/// A module in the reply to a [`BatchRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedModule {
    #[serde(flatten)]
    pub batches: ModuleBatches,
    /// Identifies the last [`ModuleHistory`] that the vault was given. `None` before the first.
    #[serde(default)]
    pub history: Option<ShortDigest>,
    /// The secrets that the vault withholds because they belong to a revision that the declaration has lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newer_secrets: Vec<String>,
}

/// A request on the subject of [`super::rollout::ServiceRequest`]. The reply has a [`ListedModule`] for each
/// module afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BatchRequest {
    ListBatches,
    /// Applies the prepared batches that are `declared`, in this order. It does nothing if the vault's state
    /// is not the `expected` one, because the sender's declaration may then be out of date.
    ActivateBatches {
        module: String,
        expected: ModuleBatches,
        active: ActiveBatches,
        declared: Vec<SecretBatchId>,
        #[serde(default)]
        expected_history: Option<ShortDigest>,
        #[serde(default)]
        history: Option<Box<ModuleHistory>>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_is_added_and_replaced() {
        let plain = r#"{"node":"_","module":"a","provisioning":{"x":1,"revision":{}}}"#;
        let scoped = AssignmentScope::default().written_into(plain);
        let moved = AssignmentScope { groups: Some(vec!["@b".to_owned()]) }.written_into(&scoped);

        assert_eq!(AssignmentScope::read(plain.as_bytes()), None);
        assert_eq!(
            moved,
            r#"{"node":"_","module":"a","provisioning":{"x":1,"revision":{}},"revision":{"groups":["@b"]}}"#
        );
    }

    #[test]
    fn machine_named_like_a_group_is_no_member() {
        assert_eq!(secret_names("own/a/b", "@prod", &[]), ["own/a/b"]);
    }
}
