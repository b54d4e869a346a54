//! Refuses a change that needs a rollout which `serve`, the vault or a machine of 0.6.0 would get wrong.
//!
//! That release knows neither the default policy nor staged first assignments and first values, and would deliver
//! such a change to all machines at once. Its machines take part in these rollouts like any other, except that
//! they can't roll back the first value of a secret.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::revision::{group_of, module_of, split_target};
use quartermaster_mesh_proto::rollout::StagedSecret;
use quartermaster_mesh_proto::version::{ProgramVersion, Release};

use super::preview::{SecretReaders, machine_names};
use super::{ModuleChange, Operator, members};
use crate::control::state::Snapshot;
use crate::error::MeshError;

impl Operator {
    pub(crate) async fn check_rollout_support(
        &self,
        modules: &BTreeMap<String, ModuleChange>,
    ) -> Result<(), MeshError> {
        let needs_current_serve = |module: &ModuleChange| {
            let is_default = module.rollouts.active().is_some_and(|active| active.policy.is_default);
            let stages_first_assignment =
                module.staged.iter().any(|node| module.revisions.is_newly_assigned(node));
            module.starts_rollout && (is_default || stages_first_assignment)
        };

        match modules.iter().find(|(_, module)| needs_current_serve(module)) {
            Some((name, _)) => self.refuse_old_serve(name).await,
            None => Ok(()),
        }
    }

    /// Checks secrets that are set or deleted without `--now`.
    pub(crate) async fn check_secret_rollout_support(&self, names: &[&str]) -> Result<(), MeshError> {
        if names.is_empty() {
            return Ok(());
        }

        let snapshot = self.store.load().await?;
        let Some(name) = names.iter().find(|name| has_default_policy(&snapshot, name)) else { return Ok(()) };

        self.refuse_old_serve(module_of(name)).await?;
        if self.connections.vault_version().await.is_some_and(|version| version.is_unstated()) {
            return Err(refusal("the vault", module_of(name)));
        }
        Ok(())
    }

    /// Checks secrets that are set without `--now`, and for which machines may be waiting. `stored` lists the
    /// vault's secrets, and is only awaited if they matter.
    pub(crate) async fn check_first_value_support(
        &self,
        names: &[&str],
        stored: impl Future<Output = Option<BTreeSet<String>>>,
    ) -> Result<(), MeshError> {
        if names.is_empty() {
            return Ok(());
        }

        let declared = self.store.load().await?.declared();
        let readers = SecretReaders::new(&declared);
        let waiting_machines = |stored: &BTreeSet<String>| -> BTreeSet<String> {
            names.iter().flat_map(|name| readers.staged_first_readers(name, stored)).collect()
        };
        if waiting_machines(&BTreeSet::new()).is_empty() {
            return Ok(());
        }

        // Without the vault, no rollout can begin.
        let Some(vault) = self.connections.vault_version().await else { return Ok(()) };
        let Some(stored) = stored.await else { return Ok(()) };
        let mut waiting = waiting_machines(&stored);
        if waiting.is_empty() {
            return Ok(());
        }

        let (members, _) = members(&self.connections.state).await?;
        let present = members.iter().filter(|member| member.removed.is_none());
        let joined: BTreeSet<_> = present.map(|member| member.node().to_owned()).collect();
        waiting.retain(|node| joined.contains(node));
        let releases = self.connections.machine_releases(&waiting).await?;

        names.iter().try_for_each(|name| {
            let waiting = &readers.staged_first_readers(name, &stored) & &waiting;
            check_first_value(name, &waiting, &vault, &releases)
        })
    }

    async fn refuse_old_serve(&self, module: &str) -> Result<(), MeshError> {
        if self.connections.oldest_serve_version().await?.is_some_and(|version| version.is_unstated()) {
            return Err(refusal("an instance of `serve`", module));
        }
        Ok(())
    }
}

/// Refuses the first value of a secret unless the vault stages it, and the `waiting` machines can roll it back.
fn check_first_value(
    name: &str,
    waiting: &BTreeSet<String>,
    vault: &ProgramVersion,
    releases: &BTreeMap<String, Release>,
) -> Result<(), MeshError> {
    if waiting.is_empty() {
        return Ok(());
    }
    if vault.is_unstated() {
        return Err(MeshError::refused(format!(
            "the first value of {name} needs a rollout, but the vault runs 0.6.0 or older, which does not \
             support that: upgrade it to {}, or skip the rollout with --now",
            env!("CARGO_PKG_VERSION")
        )));
    }

    let old = old_machines(waiting, releases);
    if old.is_empty() {
        return Ok(());
    }
    Err(MeshError::refused(format!(
        "the first value of {name} needs a rollout, but version 0.6.0 or older runs on {}, and cannot roll it \
         back: upgrade quartermaster-mesh there to {} and restart its services, or skip the rollout with --now",
        machine_names(&old),
        env!("CARGO_PKG_VERSION")
    )))
}

/// Those of the machines that are known to run 0.6.0 or older.
pub(super) fn old_machines(nodes: &BTreeSet<String>, releases: &BTreeMap<String, Release>) -> Vec<String> {
    let is_old = |node: &&String| match releases.get(*node) {
        Some(Release::Supported(version)) => version.is_unstated(),
        Some(Release::Unsupported) => true,
        None => false,
    };
    nodes.iter().filter(is_old).cloned().collect()
}

/// Whether the default policy stages this secret on some machine. A single machine's secret is never staged.
fn has_default_policy(snapshot: &Snapshot, name: &str) -> bool {
    let is_for_one_machine = split_target(name).1.is_some() && group_of(name).is_none();
    let secret = StagedSecret { name: name.to_owned(), version: 0 };
    let plans = snapshot.modules.get(module_of(name)).map_or_default(|module| module.plans());

    let mut policies =
        plans.values().filter(|plan| secret.is_in(plan)).filter_map(|plan| plan.contents.rollout_policy());
    !is_for_one_machine && policies.any(|policy| policy.is_default)
}

fn refusal(peer: &str, module: &str) -> MeshError {
    MeshError::refused(format!(
        "this change of {module} needs a rollout, but {peer} runs 0.6.0 or older, and would deliver it to all \
         machines at once: upgrade it to {}, or skip the rollout with --now",
        env!("CARGO_PKG_VERSION")
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::control::state::{DeclaredState, MachineGroup, ModuleSetting, PLAN};

    const OLD: ProgramVersion = ProgramVersion::UNSTATED;
    const NEW: ProgramVersion = ProgramVersion::CURRENT;

    /// web1 and web2 have a declared policy, and db1 has none. web2 is in `@canary`.
    fn declared() -> DeclaredState {
        let mut declared = DeclaredState::default();
        let canary = MachineGroup { machines: ["web2".to_owned()].into(), ..MachineGroup::default() };
        declared.groups.insert("@canary".to_owned(), canary);

        for (node, rollout) in [("web1", json!({})), ("web2", json!({})), ("db1", json!(null))] {
            let templates = json!({"reference": "file:/t", "digest": format!("sha256:{}", "0".repeat(64))});
            let plan = json!({"templates": templates, "files": [], "secrets": [{"name": "key"}], "rollout": rollout});
            let assignment = json!({"node": node, "module": "app", "provisioning": plan});
            declared.set(&ModuleSetting::new("app", PLAN), node, Some(&assignment.to_string()));
        }
        declared
    }

    /// The refusal if only `old_machine` runs 0.6.0; empty if there is none.
    fn decide(name: &str, stored: &[&str], vault: &ProgramVersion, old_machine: &str) -> String {
        let stored = stored.iter().map(|name| (*name).to_owned()).collect();
        let waiting = SecretReaders::new(&declared()).staged_first_readers(name, &stored);
        let release = |node| Release::Supported(if node == old_machine { OLD } else { NEW });
        let releases = ["web1", "web2", "db1"].map(|node| (node.to_owned(), release(node))).into();

        check_first_value(name, &waiting, vault, &releases).err().map_or_default(|error| error.to_string())
    }

    #[test]
    fn first_value_needs_a_current_vault() {
        for name in ["own/app/key", "own/app/key/@canary"] {
            let refusal = decide(name, &[], &OLD, "");
            assert!(refusal.contains("the vault runs 0.6.0") && refusal.contains("--now"), "{refusal}");
            assert_eq!(decide(name, &[], &NEW, ""), "");
            assert_eq!(decide(name, &["own/app/key"], &OLD, ""), "");
        }
        assert_eq!(decide("own/app/key/web1", &[], &OLD, ""), "");
        assert_eq!(decide("own/app/unused", &[], &OLD, ""), "");
    }

    #[test]
    fn first_value_needs_current_machines() {
        let refusal = decide("own/app/key", &["own/app/key/@canary"], &NEW, "web1");
        assert!(refusal.contains("runs on web1, and") && refusal.contains("--now"), "{refusal}");

        for (name, stored, old_machine) in [
            ("own/app/key", ["own/app/key"].as_slice(), "web1"),
            ("own/app/key", &["own/app/key/@canary"], "web2"),
            ("own/app/key/@canary", &[], "web1"),
            ("own/app/key", &[], "db1"),
        ] {
            assert_eq!(decide(name, stored, &NEW, old_machine), "", "{name} {stored:?} {old_machine}");
        }
    }
}
