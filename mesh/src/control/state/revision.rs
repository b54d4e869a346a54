//! The revisions of a module: what is declared for it, and what that means for each machine.
//!
//! A module has a target revision and, with a rollout, the base that machines come from. A new change can
//! replace the target of a rollout that is under way.
//!
//! Each text is stored once, and named by a [`ShortDigest`]. Assignments are signed in advance for every machine,
//! so that `serve` can deliver them without the key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::plan::{Plan, Planned, read_assignment};
use quartermaster_mesh_proto::revision::{AssignmentScope, MAX_BATCHES, SecretBatchId};
use quartermaster_mesh_proto::rollout::{RolloutPolicy, ShortDigest, StagedSecret};
use quartermaster_mesh_proto::{FieldError, key};
use serde::{Deserialize, Serialize};

use super::transitions::SignedTransitions;
use super::{Groups, RevisionRole};
use crate::signer::SigningNkey;

/// The name of the assignment among the settings of a module. The others are config values.
pub(crate) const PLAN: &str = "";
/// The machine in a declared assignment, so that equal plans have the same text.
pub(crate) const ANY_NODE: &str = "_";
/// With the signature of a removal, the removal can be written again if a restored backup brings the
/// assignment back.
const KEEP_REMOVALS_MS: u64 = 90 * 86_400_000;
/// Number of a module's latest changes that are remembered. Each manifest lists them.
const MAX_CHANGES: usize = 8;

/// The declared texts, by setting and then by the group or machine that they are for.
pub(crate) type Values = BTreeMap<String, BTreeMap<String, ShortDigest>>;
/// The texts that a machine gets, by setting.
pub(crate) type Inputs = BTreeMap<String, ShortDigest>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revision {
    pub values: Values,
    /// These follow from the values and the groups, unless a change of a group was rolled back.
    #[serde(with = "super::shared_inputs")]
    pub machines: BTreeMap<String, Arc<Inputs>>,
    /// Identifies the last batch of secrets that were set together with other inputs.
    #[serde(default)]
    pub batch: SecretBatchId,
}

impl Revision {
    pub(crate) fn plan_of(&self, node: &str) -> Option<ShortDigest> {
        self.machines.get(node)?.get(PLAN).copied()
    }

    /// The inputs of the machines, without repeating those that they share in memory.
    fn distinct_inputs(&self) -> impl Iterator<Item = &Inputs> {
        let mut visited = BTreeSet::new();
        self.machines.values().filter(move |inputs| visited.insert(Arc::as_ptr(inputs))).map(Arc::as_ref)
    }

    /// The plans that machines have, perhaps with repetitions.
    pub(crate) fn assigned_plans(&self) -> impl Iterator<Item = &ShortDigest> {
        self.distinct_inputs().filter_map(|inputs| inputs.get(PLAN))
    }

    /// Identifies the values, whichever machines there are.
    pub(crate) fn id(&self) -> ShortDigest {
        ShortDigest::of(serde_json::to_vec(&self.values).unwrap_or_default())
    }
}

/// The signatures of a machine's assignment, or of its removal. Machines refuse a serial number that is lower
/// than the last one, so the old assignment is signed twice: for the time before the machine's turn, and for
/// a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Signatures {
    /// The serial number of `before`. The target has the next one, and `undo` the one after it.
    pub serial: u64,
    pub target: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
    /// Signed headers that say why the assignment changes, and which files move between modules.
    #[serde(default, skip_serializing_if = "SignedTransitions::is_empty")]
    pub transitions: SignedTransitions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ModuleRevisions {
    /// Assignments and config values, as JSON.
    texts: BTreeMap<ShortDigest, String>,
    pub target: Revision,
    /// What machines have before their turn in the last rollout, and get back if it fails.
    pub base: Option<Revision>,
    pub(super) signatures: BTreeMap<String, Signatures>,
    /// The settings of the targets that the last rollout has replaced. Machines may still have entries for
    /// them, which must be deleted.
    #[serde(rename = "earlier")]
    pub replaced_settings: BTreeSet<String>,
    /// The settings of each machine that were changed at once, without turns, during the last rollout. They
    /// are also written for a machine that otherwise keeps a replaced target until its turn.
    pub at_once: BTreeMap<String, BTreeSet<String>>,
    /// The groups that `base` has values for, and that were removed with its rollout. A rollback brings them
    /// back.
    pub former_groups: Groups,
    /// The latest batches that were declared, the oldest first. The vault may still have to apply them.
    #[serde(default)]
    pub batches: Vec<SecretBatchId>,
    /// A secret was set for a group, so a change of groups waits for a rollout.
    #[serde(default)]
    pub has_group_secrets: bool,
    /// The serial numbers of the latest declarations that have changed the module, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<u64>,
    /// The last of the `batches` that has set each secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secret_batches: BTreeMap<String, SecretBatchId>,
    /// The rollout from `base` is linked to others, so machines without a policy wait for their turn too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_linked: bool,
    /// Machines that only have the module in the target wait for their turn to get it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stages_assignments: bool,
}

impl ModuleRevisions {
    /// Stores a text unless it is known, and returns its ID.
    pub(crate) fn intern(&mut self, text: &str) -> ShortDigest {
        let id = ShortDigest::of(text);
        self.texts.entry(id).or_insert_with(|| text.to_owned());
        id
    }

    /// Gives the target a batch, and the other revision too unless a rollout begins with it.
    pub(crate) fn add_batch(&mut self, batch: SecretBatchId, is_rolled_out: bool) {
        self.target.batch = batch;
        if !is_rolled_out && let Some(base) = &mut self.base {
            base.batch = batch;
        }

        self.batches.push(batch);
        self.batches.drain(..self.batches.len().saturating_sub(MAX_BATCHES));
    }

    /// Records which secrets the latest batches have set. `secrets` may have those of other modules.
    pub(crate) fn add_secrets(&mut self, secrets: &BTreeMap<String, SecretBatchId>) {
        let of_module = secrets.iter().filter(|(_, batch)| self.batches.contains(batch));
        self.secret_batches.extend(of_module.map(|(name, batch)| (name.clone(), *batch)));
        self.secret_batches.retain(|_, batch| self.batches.contains(batch));
    }

    /// Records a change with this serial number after the `earlier` ones.
    pub(crate) fn add_change(&mut self, earlier: Vec<u64>, serial: u64) {
        self.changes = earlier;
        self.changes.push(serial);
        self.changes.drain(..self.changes.len().saturating_sub(MAX_CHANGES));
    }

    pub(crate) fn text(&self, id: ShortDigest) -> &str {
        self.texts.get(&id).map_or("", String::as_str)
    }

    pub(crate) fn revision(&self, role: RevisionRole) -> &Revision {
        match &self.base {
            Some(base) if role != RevisionRole::Target => base,
            _ => &self.target,
        }
    }

    fn revisions(&self) -> impl Iterator<Item = &Revision> {
        std::iter::once(&self.target).chain(&self.base)
    }

    /// The machines that have an entry, or had an assignment.
    pub(crate) fn machines(&self) -> BTreeSet<&String> {
        self.revisions().flat_map(|revision| revision.machines.keys()).chain(self.signatures.keys()).collect()
    }

    /// The settings that a machine may have an entry for.
    pub(crate) fn settings_of(&self, node: &str) -> BTreeSet<&str> {
        let inputs = self.revisions().filter_map(|revision| revision.machines.get(node));
        let own = inputs.flat_map(|inputs| inputs.keys());
        own.chain(&self.replaced_settings).map(String::as_str).chain([PLAN]).collect()
    }

    /// The value of a machine's entry. An assignment gets the name of the machine.
    pub(crate) fn entry(&self, role: RevisionRole, node: &str, setting: &str) -> Option<String> {
        let text = self.text(*self.revision(role).machines.get(node)?.get(setting)?);
        if setting != PLAN {
            return Some(text.to_owned());
        }
        Some(with_node(text, node))
    }

    /// The signature of a machine's assignment or its removal, with its serial number.
    pub(crate) fn signature(&self, role: RevisionRole, node: &str) -> Option<(&str, u64)> {
        let Signatures { serial, target, before, undo, .. } = self.signatures.get(node)?;
        Some(match (role, before, undo) {
            (RevisionRole::Before, Some(before), _) => (before, *serial),
            (RevisionRole::Rollback, _, Some(undo)) => (undo, serial + 2),
            _ => (target, serial + 1),
        })
    }

    /// The assignments of both revisions.
    fn assignments(&self) -> BTreeSet<ShortDigest> {
        let used = self.revisions().flat_map(|revision| {
            let declared = revision.values.get(PLAN).into_iter().flat_map(BTreeMap::values);
            declared.chain(revision.assigned_plans())
        });
        used.copied().collect()
    }

    /// The plans of both revisions. An assignment without a readable plan is left out.
    pub(crate) fn plans(&self) -> BTreeMap<ShortDigest, Plan> {
        self.assignments().into_iter().filter_map(|id| Some((id, read_plan(self.text(id))?))).collect()
    }

    pub(super) fn find_unreadable_plans(&self) -> BTreeMap<ShortDigest, FieldError> {
        self.assignments()
            .into_iter()
            .filter_map(|id| Some((id, try_read_plan(self.text(id)).err()?)))
            .collect()
    }

    /// Whether a machine gets the module in its turn, and has no previous revision.
    pub(crate) fn is_newly_assigned(&self, node: &str) -> bool {
        (self.stages_assignments || self.is_linked)
            && self.target.plan_of(node).is_some()
            && self.revision(RevisionRole::Before).plan_of(node).is_none()
    }

    /// The policy of each machine that keeps or gets the module. A declared one comes before the default, and
    /// then that of the newer plan.
    pub(crate) fn policies<'a>(
        &self,
        plans: &'a BTreeMap<ShortDigest, Plan>,
    ) -> BTreeMap<&String, &'a RolloutPolicy> {
        let by_plan: BTreeMap<_, _> =
            plans.iter().filter_map(|(id, plan)| Some((*id, plan.contents.rollout_policy()?))).collect();

        let policy = |node: &String| {
            let old = self.revision(RevisionRole::Before).plan_of(node);
            if old.is_none() && !self.is_newly_assigned(node) {
                return None;
            }
            let ids = [self.target.plan_of(node)?].into_iter().chain(old);
            ids.filter_map(|id| by_plan.get(&id).copied()).min_by_key(|policy| policy.is_default)
        };
        self.target.machines.keys().filter_map(|node| Some((node, policy(node)?))).collect()
    }

    /// The machines that must wait for their turn to get the target and these secrets.
    pub(crate) fn machines_needing_turn(&self, secrets: &[StagedSecret]) -> BTreeSet<String> {
        let plans = self.plans();
        let base = self.revision(RevisionRole::Before);
        let groups_in =
            |id: &ShortDigest| Some((*id, AssignmentScope::read(self.text(*id).as_bytes())?.groups?));
        let groups: BTreeMap<_, _> = plans.keys().filter_map(groups_in).collect();

        let gets_secret = |node: &str, id: ShortDigest| {
            let groups = groups.get(&id).map_or(&[][..], Vec::as_slice);
            let mut machine_secrets = secrets.iter().filter(|secret| secret.is_for(node, groups));
            plans.get(&id).is_some_and(|plan| machine_secrets.any(|secret| secret.is_in(plan)))
        };
        let is_changed = |node: &&String| {
            base.machines.get(*node) != self.target.machines.get(*node)
                || self.target.plan_of(node).is_some_and(|id| gets_secret(node, id))
        };
        let is_in_both = |node: &&String| self.target.plan_of(node).and(base.plan_of(node)).is_some();
        let linked = self.target.machines.keys().filter(|_| self.is_linked).filter(is_in_both);
        let newly_assigned = self.target.machines.keys().filter(|node| self.is_newly_assigned(node));
        let with_policy =
            self.policies(&plans).into_keys().chain(linked).filter(is_changed).chain(newly_assigned);

        // The revisions only differ if a rollout has begun, which may follow the policy of a collector.
        let has_items = |id: &ShortDigest| plans.get(id).is_some_and(|plan| !plan.contents.items.is_empty());
        let contributors = self.target.machines.iter().filter(|(node, inputs)| {
            let Some((old, new)) = base.plan_of(node).zip(inputs.get(PLAN)) else { return false };
            (has_items(&old) || has_items(new)) && base.machines.get(*node) != Some(*inputs)
        });

        // A plan that can't be read may have a policy, and any of the secrets.
        let unreadable: BTreeSet<_> = self
            .assignments()
            .into_iter()
            .filter(|id| !plans.contains_key(id) && !has_no_plan(self.text(*id)))
            .collect();
        let with_unreadable_plan = self.target.machines.iter().filter(|(node, inputs)| {
            let Some((old, new)) = base.plan_of(node).zip(inputs.get(PLAN)) else { return false };
            let is_unreadable = unreadable.contains(&old) || unreadable.contains(new);
            is_unreadable && (!secrets.is_empty() || base.machines.get(*node) != Some(*inputs))
        });
        with_policy.chain(contributors.chain(with_unreadable_plan).map(|(node, _)| node)).cloned().collect()
    }

    /// Keeps only the revision that machines have ended up with.
    pub(crate) fn settle(&mut self, is_rolled_back: bool) {
        let Some(mut dropped) = self.base.take() else { return };
        if is_rolled_back {
            std::mem::swap(&mut self.target, &mut dropped);
        }
        self.replaced_settings.extend(dropped.values.into_keys());
        self.is_linked = false;
        self.stages_assignments = false;

        for signatures in self.signatures.values_mut() {
            signatures.before = None;
            signatures.transitions.before = None;
            let transition = signatures.transitions.undo.take();
            let undo = signatures.undo.take();

            if is_rolled_back && let Some(undo) = undo {
                // It was signed with `serial + 2`, and the target always counts as `serial + 1`.
                signatures.target = undo;
                signatures.serial += 1;
                signatures.transitions.target = transition;
            }
        }
    }

    /// Signs the assignments that differ from those in `old`, and those of the `forced` machines. It uses
    /// `serial` and the next two. Drops what is no longer used.
    pub(crate) fn sign(
        &mut self,
        module: &str,
        old: &Self,
        signer: &SigningNkey,
        serial: u64,
        forced: &BTreeSet<String>,
    ) {
        let nodes: BTreeSet<String> =
            self.machines().into_iter().chain(old.machines()).chain(forced).cloned().collect();

        for node in nodes {
            let plans = self.plan_ids(&node);
            let is_assigned = plans.iter().any(Option::is_some);
            let is_changed = plans != old.plan_ids(&node) || forced.contains(&node);

            let known = self.signatures.get(&node);
            let lacks_signature = is_assigned && known.is_none();
            let is_expired_removal =
                !is_assigned && known.is_some_and(|known| known.serial + KEEP_REMOVALS_MS < serial);

            if is_changed || lacks_signature {
                self.sign_assignment(module, node, signer, serial);
            } else if is_expired_removal {
                self.signatures.remove(&node);
            }
        }

        self.drop_unused_texts();
    }

    /// A machine's plan in the base and in the target.
    fn plan_ids(&self, node: &str) -> [Option<ShortDigest>; 2] {
        [RevisionRole::Before, RevisionRole::Target].map(|role| self.revision(role).plan_of(node))
    }

    /// Signs a machine's assignment or its removal, and the old one too if that differs.
    fn sign_assignment(&mut self, module: &str, node: String, signer: &SigningNkey, serial: u64) {
        let Ok(key) = key::module_key(&node, module) else { return };
        let sign = |role, serial| {
            let body = self.entry(role, &node, PLAN).unwrap_or_default();
            signer.sign(serial, &key::kv_subject(key::ASSIGNMENTS, &key), body.as_bytes())
        };

        let [before, target] = self.plan_ids(&node);
        let has_two_plans = before != target;
        let signatures = Signatures {
            serial,
            target: sign(RevisionRole::Target, serial + 1),
            before: has_two_plans.then(|| sign(RevisionRole::Before, serial)),
            undo: has_two_plans.then(|| sign(RevisionRole::Rollback, serial + 2)),
            transitions: SignedTransitions::default(),
        };
        self.signatures.insert(node, signatures);
    }

    fn drop_unused_texts(&mut self) {
        let used =
            self.revisions().flat_map(|revision| revision.values.values().chain(revision.distinct_inputs()));
        let used: BTreeSet<ShortDigest> = used.flat_map(BTreeMap::values).copied().collect();
        self.texts.retain(|id, _| used.contains(id));
    }
}

/// The text of an assignment for another machine. The rest stays as it was signed, whichever version has
/// written it.
pub(crate) fn with_node(assignment: &str, node: &str) -> String {
    let rest = assignment.split_once(r#","module":""#).map_or("", |(_, rest)| rest);
    format!(r#"{{"node":{},"module":"{rest}"#, serde_json::Value::from(node))
}

/// The plan in the text of an assignment, if it can be read. Nothing may act on `None` without asking the module
/// for its `unreadable_plans`.
pub(crate) fn read_plan(text: &str) -> Option<Plan> {
    try_read_plan(text).ok().flatten()
}

/// Whether there is no assignment, or one that is known to have no plan.
pub(crate) fn has_no_plan(text: &str) -> bool {
    text.is_empty() || matches!(try_read_plan(text), Ok(None))
}

/// `None` for an assignment that has no plan.
fn try_read_plan(text: &str) -> Result<Option<Plan>, FieldError> {
    #[derive(Deserialize)]
    struct Names {
        node: String,
        module: String,
    }

    let Names { node, module } = decode(text.as_bytes())?;
    let key = key::module_key(&node, &module)?;
    let (assignment, _) = read_assignment(&key, text.as_bytes())?;

    match assignment.planned {
        Planned::Nothing => Ok(None),
        Planned::Plan(plan) => Ok(Some(*plan)),
        Planned::Unreadable(fault) => Err(fault),
    }
}
