//! Refuses a change that needs a rollout which `serve` or the vault of 0.6.0 would skip.
//!
//! That release knows neither the default policy nor staged first assignments and first values, and would deliver
//! such a change to all machines at once. Machines of that release take part in these rollouts like any other.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::revision::{group_of, module_of, split_target};
use quartermaster_mesh_proto::rollout::StagedSecret;

use super::{ModuleChange, Operator};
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

    async fn refuse_old_serve(&self, module: &str) -> Result<(), MeshError> {
        if self.connections.oldest_serve_version().await?.is_some_and(|version| version.is_unstated()) {
            return Err(refusal("an instance of `serve`", module));
        }
        Ok(())
    }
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
