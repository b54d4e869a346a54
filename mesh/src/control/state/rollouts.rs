//! The records of a module's rollouts: the last one, which may still be active, and the results of earlier
//! ones.
//!
//! A rollout goes from `Running` through `Finishing` to `Done`, or through `RollingBack` to `RolledBack`. How
//! far each machine has come is stored apart, in `progress`.
//!
//! Revisions that were rolled back are remembered, so that `apply` can refuse them.

use std::collections::BTreeSet;

use quartermaster_kit::named_enum;
use quartermaster_mesh_proto::rollout::{MaxParallel, RolloutPolicy, ShortDigest, StagedSecret};
use serde::{Deserialize, Serialize};

use super::{ModuleRevisions, RevisionRole};

/// Number of earlier rollouts of a module whose results are kept.
const MAX_EARLIER: usize = 10;
/// Number of revisions of a module that are remembered as rolled back.
const MAX_REJECTED: usize = 50;

named_enum! {
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum ModuleRolloutState {
        Running = "running",
        /// No further machine is changed.
        Paused = "paused",
        /// The change is stored for the machines that are offline.
        Finishing = "finishing",
        Done = "done",
        RollingBack = "rolling-back",
        RolledBack = "rolled-back",
        /// A later change has taken its place before its end.
        Replaced = "replaced",
    }
}

impl ModuleRolloutState {
    pub(crate) const fn is_active(self) -> bool {
        !matches!(self, Self::Done | Self::RolledBack | Self::Replaced)
    }

    /// Whether the old revision is the declared one again.
    pub(crate) const fn is_rollback(self) -> bool {
        matches!(self, Self::RollingBack | Self::RolledBack)
    }

    /// The state, ignoring a pause.
    #[must_use]
    pub(crate) const fn phase(self) -> Self {
        if matches!(self, Self::Paused) { Self::Running } else { self }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ModuleRollout {
    pub id: String,
    /// The first of the rollouts that have replaced each other up to this one. They all start from the same
    /// revision.
    pub chain: String,
    /// What changes, for people.
    pub what: String,
    pub policy: RolloutPolicy,
    pub state: ModuleRolloutState,
    /// Why it is rolled back.
    pub reason: Option<String>,
    /// An operator has decided not to wait for machines that are offline.
    pub skips_offline: bool,
    /// The module was changed afterwards, so this can't be undone.
    pub is_superseded: bool,
    /// The new values that it hands out. The vault keeps them beside the old ones until its end.
    pub secrets: Vec<StagedSecret>,
    /// The secrets of a rollback that this rollout has cut short. Some machines may still have them, so this
    /// rollout takes them back.
    pub discarded: Vec<StagedSecret>,
    /// Identifies the revision together with the secrets that `apply` was given.
    pub fingerprint: Option<ShortDigest>,
    /// The modules whose rollouts must end like this one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub linked: BTreeSet<String>,
    /// Its machines have tried the target, and it stays `Running` until the linked rollouts have passed too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_passed: bool,
    /// An operator has chosen `max_parallel`, which then also applies before a machine is healthy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_chosen_limit: bool,
}

impl ModuleRollout {
    /// How many machines may be changed and not yet healthy. `machines` counts those in the rollout, and
    /// `online` those that have the module and are online. A percentage refers to the latter.
    pub(crate) fn limit(&self, machines: usize, online: usize) -> usize {
        let is_percent = matches!(self.policy.max_parallel, MaxParallel::Percent(_));
        self.policy.max_parallel.of(if is_percent { online } else { machines })
    }

    /// Whether it updates one machine at a time until one is healthy, whatever its limit.
    pub(crate) fn starts_with_canary(&self) -> bool {
        self.policy.is_default && !self.has_chosen_limit && self.state.phase() == ModuleRolloutState::Running
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierRollout {
    pub id: String,
    pub what: String,
    pub state: ModuleRolloutState,
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ModuleRollouts {
    pub last: Option<ModuleRollout>,
    pub earlier: Vec<EarlierRollout>,
    /// The IDs of the revisions that were rolled back, and the fingerprints of their rollouts, newest first.
    pub rejected: Vec<ShortDigest>,
    /// Set if a rollout of only secrets has followed that of a new revision: whether that one was rolled
    /// back. The module then still has its old and its new revision, and only an operator's key can drop the
    /// unused one from the signed declaration. So each reader drops it in memory.
    pub settled: Option<bool>,
}

impl ModuleRollouts {
    pub(crate) fn active(&self) -> Option<&ModuleRollout> {
        self.last.as_ref().filter(|last| last.state.is_active())
    }

    /// The new revision, or the old one after a rollback.
    pub(crate) fn declared_role(&self) -> RevisionRole {
        if self.last.as_ref().is_some_and(|last| last.state.is_rollback()) {
            RevisionRole::Rollback
        } else {
            RevisionRole::Target
        }
    }

    /// Whether the last change is the rollback of staged secrets.
    pub(crate) fn rolls_back_secrets(&self) -> bool {
        let rolled_back = self.last.as_ref().filter(|last| last.state.is_rollback() && !last.is_superseded);
        rolled_back.is_some_and(|last| !last.secrets.is_empty())
    }

    /// Starts a rollout. It replaces an active one, and keeps that one's secrets and links unless it is being
    /// rolled back.
    pub(crate) fn start(&mut self, what: String, policy: RolloutPolicy) -> &mut ModuleRollout {
        use ModuleRolloutState::{Paused, Replaced, RolledBack, RollingBack, Running};

        let id = format!("{:016x}", rand::random::<u64>());
        let mut next = ModuleRollout {
            chain: id.clone(),
            id,
            what,
            policy,
            state: Running,
            reason: None,
            skips_offline: false,
            is_superseded: false,
            secrets: Vec::new(),
            discarded: Vec::new(),
            fingerprint: None,
            linked: BTreeSet::new(),
            has_passed: false,
            has_chosen_limit: false,
        };

        if let Some(mut last) = self.last.take() {
            if last.state.is_active() {
                next.chain = last.chain;
                next.discarded = last.discarded;

                if last.state == RollingBack {
                    next.discarded.append(&mut last.secrets);
                    last.state = RolledBack;
                } else {
                    next.state = if last.state == Paused { Paused } else { Running };
                    next.secrets = last.secrets;
                    next.linked = last.linked;
                    last.state = Replaced;
                    last.reason = Some(format!("replaced by {} ({})", next.id, next.what));
                }
            }

            let ModuleRollout { id, what, state, reason, .. } = last;
            self.earlier.insert(0, EarlierRollout { id, what, state, reason });
            self.earlier.truncate(MAX_EARLIER);
        }

        self.last.insert(next)
    }

    /// Starts to roll back. `module` is given if its target is to blame, which `apply` then refuses.
    pub(crate) fn roll_back(&mut self, reason: String, module: Option<&ModuleRevisions>) {
        if let Some(last) = &mut self.last {
            last.state = ModuleRolloutState::RollingBack;
            last.reason = Some(reason);

            // The fingerprint includes the secrets, so it also rejects a change of nothing but secrets.
            if module.is_some()
                && let Some(fingerprint) = last.fingerprint
            {
                self.rejected.insert(0, fingerprint);
            }
        }

        // If both revisions have the same values, rejecting the target would reject the old one too.
        if let Some(module) = module
            && module.target.values != module.revision(RevisionRole::Rollback).values
        {
            self.rejected.insert(0, module.target.id());
        }
        self.rejected.truncate(MAX_REJECTED);
    }
}

impl ModuleRevisions {
    /// The strictest policy of these machines.
    pub(crate) fn policy_for<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a String>,
    ) -> Option<RolloutPolicy> {
        let plans = self.plans();
        let policies = self.policies(&plans);
        let found = nodes.into_iter().filter_map(|node| policies.get(node).copied());
        found.min_by_key(|policy| policy.precedence(policies.len())).cloned()
    }
}
