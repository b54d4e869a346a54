//! The revisions of a module: what is declared for it, and what that means for each machine.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Groups, Side};
use crate::signer::SigningNkey;
use crate::wire::key;
use crate::wire::plan::{Plan, read_assignment};
use crate::wire::rollout::{RolloutPolicy, StagedSecret, TextId};

/// The name of the assignment among the settings of a module. The others are config values.
pub(crate) const PLAN: &str = "";
/// The machine in a declared assignment, so that equal plans have the same text.
pub(crate) const ANY_NODE: &str = "_";
/// How long the signature of a removal is kept, in milliseconds. A backup from before that isn't repaired.
const KEEP_REMOVALS: u64 = 90 * 86_400_000;

/// The texts by setting and target.
pub(crate) type Values = BTreeMap<String, BTreeMap<String, TextId>>;
/// The texts that a machine gets, by setting.
pub(crate) type Inputs = BTreeMap<String, TextId>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revision {
    pub values: Values,
    /// These follow from the values and the groups, unless a change of a group was rolled back.
    pub machines: BTreeMap<String, Inputs>,
}

impl Revision {
    pub fn plan_of(&self, node: &str) -> Option<TextId> {
        self.machines.get(node)?.get(PLAN).copied()
    }

    /// Identifies the values, whichever machines there are.
    pub fn id(&self) -> TextId {
        TextId::of(serde_json::to_vec(&self.values).unwrap_or_default())
    }
}

/// The signatures of a machine's assignment, or of its removal. Machines refuse a serial number that is lower than the last one,
/// so the old assignment is signed twice: for the time before the machine's turn, and for a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Signatures {
    /// That of `before`. The target has the next one, and `undo` the one after it.
    serial: u64,
    target: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    before: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    undo: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ModuleRevisions {
    /// Assignments and config values, as JSON.
    texts: BTreeMap<TextId, String>,
    pub target: Revision,
    /// What machines have before their turn in the last rollout, and get back if it fails.
    pub base: Option<Revision>,
    signatures: BTreeMap<String, Signatures>,
    /// The settings of the targets that the last rollout has replaced.
    pub earlier: BTreeSet<String>,
    /// The settings of each machine that were changed at once during the last rollout.
    pub at_once: BTreeMap<String, BTreeSet<String>>,
    /// The groups that `base` has values for, and that were removed with its rollout. A rollback brings them back.
    pub former_groups: Groups,
}

impl ModuleRevisions {
    pub fn intern(&mut self, text: &str) -> TextId {
        let id = TextId::of(text);
        self.texts.entry(id).or_insert_with(|| text.to_owned());
        id
    }

    pub fn text(&self, id: TextId) -> &str {
        self.texts.get(&id).map_or("", String::as_str)
    }

    pub fn revision(&self, side: Side) -> &Revision {
        self.base.as_ref().filter(|_| side != Side::Target).unwrap_or(&self.target)
    }

    fn revisions(&self) -> impl Iterator<Item = &Revision> {
        std::iter::once(&self.target).chain(&self.base)
    }

    /// The machines that have an entry, or had an assignment.
    pub fn machines(&self) -> BTreeSet<&String> {
        self.revisions().flat_map(|revision| revision.machines.keys()).chain(self.signatures.keys()).collect()
    }

    /// The settings that a machine may have an entry for.
    pub fn settings_of(&self, node: &str) -> BTreeSet<&str> {
        let own = self.revisions().filter_map(|revision| revision.machines.get(node)).flat_map(Inputs::keys);
        own.chain(&self.earlier).map(String::as_str).chain([PLAN]).collect()
    }

    /// The value of a machine's entry. An assignment gets the name of the machine.
    pub fn entry(&self, side: Side, node: &str, setting: &str) -> Option<String> {
        let text = self.text(*self.revision(side).machines.get(node)?.get(setting)?);
        if setting != PLAN {
            return Some(text.to_owned());
        }
        Some(with_node(text, node))
    }

    /// The signature of a machine's assignment or its removal, with its serial number.
    pub fn signature(&self, side: Side, node: &str) -> Option<(&str, u64)> {
        let Signatures { serial, target, before, undo } = self.signatures.get(node)?;
        Some(match (side, before, undo) {
            (Side::Before, Some(before), _) => (before, *serial),
            (Side::Undo, _, Some(undo)) => (undo, serial + 2),
            _ => (target, serial + 1),
        })
    }

    /// The plans of both revisions. An assignment without a plan is left out.
    pub fn plans(&self) -> BTreeMap<TextId, Plan> {
        let used = self.revisions().flat_map(|revision| {
            let declared = revision.values.get(PLAN).into_iter().flat_map(BTreeMap::values);
            declared.chain(revision.machines.values().filter_map(|inputs| inputs.get(PLAN)))
        });
        let used: BTreeSet<TextId> = used.copied().collect();
        used.into_iter().filter_map(|id| Some((id, read_plan(self.text(id))?))).collect()
    }

    /// The machines that have the module in both revisions and a policy in one, with that of the newer plan.
    pub fn policies<'a>(&self, plans: &'a BTreeMap<TextId, Plan>) -> BTreeMap<&String, &'a RolloutPolicy> {
        let policy = |node: &String| {
            let both = [self.target.plan_of(node)?, self.revision(Side::Before).plan_of(node)?];
            both.iter().find_map(|id| plans.get(id)?.contents.rollout.as_ref())
        };
        self.target.machines.keys().filter_map(|node| Some((node, policy(node)?))).collect()
    }

    /// The machines that must wait for their turn to get the target and these secrets.
    pub fn staged(&self, secrets: &[StagedSecret]) -> BTreeSet<String> {
        let (plans, base) = (self.plans(), self.revision(Side::Before));
        let is_changed = |node: &&String| {
            let plan = self.target.plan_of(node).and_then(|id| plans.get(&id));
            base.machines.get(*node) != self.target.machines.get(*node)
                || plan.is_some_and(|plan| secrets.iter().any(|secret| secret.is_in(plan)))
        };
        self.policies(&plans).into_keys().filter(is_changed).cloned().collect()
    }

    /// Keeps only the revision that machines have ended up with.
    pub fn settle(&mut self, is_rolled_back: bool) {
        let Some(mut dropped) = self.base.take() else { return };
        if is_rolled_back {
            std::mem::swap(&mut self.target, &mut dropped);
        }
        self.earlier.extend(dropped.values.into_keys());
        for signatures in self.signatures.values_mut() {
            signatures.before = None;
            if let Some(undo) = signatures.undo.take().filter(|_| is_rolled_back) {
                (signatures.target, signatures.serial) = (undo, signatures.serial + 1);
            }
        }
    }

    /// Signs the assignments that differ from those in `old`, and those of the `forced` machines. It uses `serial` and the next
    /// two. Drops what is no longer used.
    pub fn sign(
        &mut self,
        module: &str,
        old: &Self,
        signer: &SigningNkey,
        serial: u64,
        forced: &BTreeSet<String>,
    ) {
        let plans =
            |of: &Self, node: &str| [Side::Before, Side::Target].map(|side| of.revision(side).plan_of(node));
        let nodes: BTreeSet<String> =
            self.machines().into_iter().chain(old.machines()).chain(forced).cloned().collect();
        for node in nodes {
            let ([before, target], known) = (plans(self, &node), self.signatures.get(&node));
            let is_same = plans(old, &node) == [before, target];
            let is_unassigned = before.is_none() && target.is_none();
            if is_same
                && is_unassigned
                && !forced.contains(&node)
                && known.is_some_and(|known| known.serial + KEEP_REMOVALS < serial)
            {
                self.signatures.remove(&node);
            } else if !is_same || forced.contains(&node) || known.is_none() && !is_unassigned {
                let Ok(key) = key::module_key(&node, module) else { continue };
                let sign = |side, serial| {
                    let body = self.entry(side, &node, PLAN).unwrap_or_default();
                    signer.sign(serial, &key::kv_subject(key::ASSIGNMENTS, &key), body.as_bytes())
                };
                let signatures = Signatures {
                    serial,
                    target: sign(Side::Target, serial + 1),
                    before: (before != target).then(|| sign(Side::Before, serial)),
                    undo: (before != target).then(|| sign(Side::Undo, serial + 2)),
                };
                self.signatures.insert(node, signatures);
            }
        }
        let used =
            self.revisions().flat_map(|revision| revision.values.values().chain(revision.machines.values()));
        let used: BTreeSet<TextId> = used.flat_map(BTreeMap::values).copied().collect();
        self.texts.retain(|id, _| used.contains(id));
    }
}

/// The text of an assignment for another machine. The rest stays as it was signed, whichever version has written it.
pub(crate) fn with_node(assignment: &str, node: &str) -> String {
    let rest = assignment.split_once(r#","module":""#).map_or("", |(_, rest)| rest);
    format!(r#"{{"node":{},"module":"{rest}"#, serde_json::Value::from(node))
}

/// The plan in the text of an assignment.
pub(crate) fn read_plan(text: &str) -> Option<Plan> {
    #[derive(Deserialize)]
    struct Names {
        node: String,
        module: String,
    }
    let Names { node, module } = serde_json::from_str(text).ok()?;
    read_assignment(&key::module_key(&node, &module).ok()?, text.as_bytes()).ok()?.0.plan().cloned()
}

impl StagedSecret {
    /// The module, and the name in its plans.
    pub(crate) fn parts(&self) -> (&str, &str) {
        self.name.strip_prefix("own/").and_then(|rest| rest.split_once('/')).unwrap_or_default()
    }

    pub(crate) fn is_in(&self, plan: &Plan) -> bool {
        plan.contents.secrets.iter().any(|secret| secret.name == self.parts().1)
    }
}
