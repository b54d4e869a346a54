//! Keeps linked rollouts together, so that their modules end all new or all old.
//!
//! An `apply` links the rollouts of modules that notify the same program. Each runs at its own speed, but none
//! finishes until all have passed, and a rollback of one rolls back all. Every change of the rollouts goes
//! through [`align_linked`] before it is stored, so the rule holds in each stored state.
//!
//! A link only counts if both rollouts have it. A module's next rollout starts without links, unless it replaces
//! one that is still on its way to the new revision.

use std::collections::{BTreeMap, BTreeSet};

use super::ModuleRolloutState::{Done, Finishing, Paused, Running};
use super::{ModuleRollout, ModuleRollouts};

/// The last rollouts of a module and of all that are linked to it, also through others.
pub(super) fn linked_group<'a>(
    all: &'a BTreeMap<String, ModuleRollouts>,
    module: &str,
) -> BTreeMap<&'a String, &'a ModuleRollout> {
    let last_of =
        |name: &str| all.get_key_value(name).and_then(|(name, one)| Some((name, one.last.as_ref()?)));

    let mut group = BTreeMap::new();
    let mut to_visit = Vec::from_iter(last_of(module));
    while let Some((name, rollout)) = to_visit.pop() {
        if group.insert(name, rollout).is_none() {
            let neighbors = rollout.linked.iter().filter_map(|other| last_of(other));
            to_visit.extend(neighbors.filter(|(_, other)| other.linked.contains(name)));
        }
    }
    group
}

impl ModuleRollout {
    /// Whether the old revision and its secrets are still there for a rollback. `has_base` says that the module
    /// has that revision.
    pub(crate) fn can_roll_back(&self, has_base: bool) -> bool {
        match self.state {
            Running | Paused => true,
            Finishing | Done => has_base && self.secrets.is_empty() && !self.is_superseded,
            _ => false,
        }
    }

    /// Whether it only waits for linked rollouts.
    pub(crate) fn awaits_linked(&self) -> bool {
        self.has_passed && self.state == Running
    }

    /// Whether linked rollouts have to wait for it.
    pub(crate) fn holds_back_linked(&self) -> bool {
        self.state.phase() == Running && !self.awaits_linked()
    }
}

/// Rolls back the rollouts that are linked to a rollback, and finishes the groups that have passed. `has_base`
/// says whether a module still has its old revision.
pub(super) fn align_linked(all: &mut BTreeMap<String, ModuleRollouts>, has_base: impl Fn(&str) -> bool) {
    let is_linked =
        |rollouts: &ModuleRollouts| rollouts.last.as_ref().is_some_and(|last| !last.linked.is_empty());
    let mut to_visit: BTreeSet<_> =
        all.iter().filter(|(_, one)| is_linked(one)).map(|(name, _)| name.clone()).collect();

    while let Some(module) = to_visit.pop_first() {
        let group = linked_group(all, &module);
        let failed = group.iter().find(|(_, one)| one.state.is_rollback()).map(|(name, _)| (*name).clone());
        let has_passed = !group.values().any(|one| one.holds_back_linked());

        for name in group.into_keys().cloned().collect::<Vec<_>>() {
            to_visit.remove(&name);
            let Some(rollouts) = all.get_mut(&name) else { continue };
            let Some(last) = &mut rollouts.last else { continue };

            if let Some(failed) = &failed {
                if last.can_roll_back(has_base(&name)) {
                    // Its own revision is not to blame, so `apply` accepts it again once the other module is
                    // corrected.
                    rollouts.roll_back(format!("the linked rollout of {failed} was rolled back"), None);
                }
            } else if has_passed && last.awaits_linked() {
                last.state = Finishing;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_mesh_proto::plan::read_module_file;

    use super::*;
    use crate::control::state::ModuleRolloutState::{RolledBack, RollingBack};

    /// Aligns rollouts such as `a:passed:bc`: the module, its state, and the modules that it is linked to.
    fn aligned(text: &str) -> String {
        let (file, _) = read_module_file(br#"{"rollout":{}}"#).unwrap();
        let mut all = BTreeMap::<String, ModuleRollouts>::new();
        for word in text.split(' ') {
            let [name, state, linked] = word.split(':').collect::<Vec<_>>().try_into().unwrap();
            let policy = file.contents.rollout.clone().unwrap();
            let rollout = all.entry(name.to_owned()).or_default().start(String::new(), policy);

            rollout.linked = linked.chars().map(String::from).collect();
            rollout.has_passed = !["running", "failed"].contains(&state);
            rollout.is_superseded = state == "superseded";
            rollout.state = match state {
                "paused" => Paused,
                "failed" => RollingBack,
                "undone" => RolledBack,
                "done" | "superseded" => Done,
                _ => Running,
            };
        }

        align_linked(&mut all, |_| true);
        assert!(all.values().all(|one| one.rejected.is_empty()));
        all.values().map(|one| one.last.as_ref().unwrap().state.name()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn linked_rollouts_end_alike() {
        for (before, after) in [
            ("a:passed:b b:running:a", "running running"),
            ("a:passed:b b:paused:a", "running paused"),
            ("a:passed:b b:passed:a", "finishing finishing"),
            ("a:passed:b b:done:a", "finishing done"),
            ("a:passed:b b:passed:ac c:running:b", "running running running"),
            (
                "a:passed:b b:paused:ac c:failed:b d:running:",
                "rolling-back rolling-back rolling-back running",
            ),
            ("a:done:b b:failed:a", "rolling-back rolling-back"),
            ("a:superseded:b b:failed:a", "done rolling-back"),
            // The module has had another rollout since.
            ("a:undone:b b:running:", "rolled-back running"),
            ("a:passed:b b:failed:", "finishing rolling-back"),
        ] {
            assert_eq!(aligned(before), after, "{before}");
        }
    }
}
