//! Answers a status poll with the digests or versions of all modules' inputs, and no values.
//!
//! A recheck reads no config value, and its reply has the same size for any number of modules.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::health::{HealthCause, PlannedPrograms, Verdict, check_failure};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::report::Outcome;
use quartermaster_mesh_proto::rollout::{ModuleAnswer, ModuleHealth, ShortDigest};
use quartermaster_mesh_proto::status_poll::{Cause, RecheckReply, StatusPollReply};
use quartermaster_mesh_proto::version::ProgramVersion;
use quartermaster_mesh_render::check::NeededValue;

use super::health::judge;
use super::programs::planned_programs;
use crate::client::{Node, NodeState};

/// Leaves out the details of applied modules whose inputs are those that the sender has `declared`.
pub(super) fn reply(node: &Node, pins: Vec<PublicNkey>, declared: &BTreeSet<ShortDigest>) -> StatusPollReply {
    let state = node.state();
    let mut reply = without_values(node, &state, pins);

    for (module, answer) in &mut reply.modules {
        let digest = |name: String| {
            let digest = ShortDigest::of(state.config(module, &name).ok()?);
            Some((name, digest))
        };
        answer.values = state.config_names(module).into_iter().filter_map(digest).collect();
    }

    reply.shorten(declared);
    reply
}

pub(super) fn recheck(node: &Node, pins: Vec<PublicNkey>, known: ShortDigest) -> RecheckReply {
    RecheckReply { unchanged: without_values(node, &node.state(), pins).state == Some(known) }
}

/// In the reply's `state`, the number of changes stands for the values.
fn without_values(node: &Node, state: &NodeState, pins: Vec<PublicNkey>) -> StatusPollReply {
    let mut modules = BTreeMap::new();
    let mut causes = BTreeMap::new();
    let mut changes = BTreeMap::new();
    let mut skipped = BTreeSet::new();

    for (module, assigned) in &state.assigned {
        let (mut health, mut cause) = judge(node, state, module, assigned);
        let is_observable = planned_programs(assigned).is_some_and(PlannedPrograms::is_observable);
        if matches!(health, ModuleHealth::Applied(_))
            && is_observable
            && let Some((problem, why)) = problem_of_programs(node, module)
        {
            skipped.extend((why == HealthCause::Skipped).then(|| module.clone()));
            health = problem;
            cause = Some(Cause::Programs);
        }

        modules.insert(module.clone(), describe(node, state, module, health));
        if let Some(cause) = cause {
            causes.insert(module.clone(), cause);
        }
        if let Some(rendered) = node.seen_versions.rendered_revision(module) {
            changes.insert(module.clone(), rendered.change);
        }
    }

    // These modules have lost their plan, but their removal is unfinished.
    for (module, report) in node.statuses.leftovers() {
        let health = match report.as_ref().map(|report| &report.outcome) {
            Some(Outcome::Failed { reason, .. }) => ModuleHealth::Failed(reason.clone()),
            _ => ModuleHealth::Pending("it waits for the engine to remove the module's files".to_owned()),
        };
        modules.insert(module.clone(), describe(node, state, &module, health));
        causes.insert(module, Cause::Removing);
    }

    let mut reply = StatusPollReply {
        run: node.run.clone(),
        version: ProgramVersion::CURRENT,
        pins,
        modules,
        causes,
        skipped,
        confirmed: BTreeMap::new(),
        newer: node.newer_inputs(state),
        changes,
        starting: !node.statuses.knows_leftovers(),
        state: None,
    };
    reply.state = Some(ShortDigest::of(encode(&(&reply, state.mirror_changes))));
    reply
}

/// The latest verdict on a module whose files are applied, unless it is healthy.
fn problem_of_programs(node: &Node, module: &str) -> Option<(ModuleHealth, HealthCause)> {
    let Some(cached) = node.statuses.verdict(module) else {
        let health =
            ModuleHealth::Pending("the module's services have not had a health check yet".to_owned());
        return Some((health, HealthCause::Other));
    };

    let health = match cached.verdict {
        Verdict::Failed(reason) => ModuleHealth::Failed(reason),
        Verdict::CheckFailed(error) => ModuleHealth::Failed(check_failure(&error)),
        Verdict::Pending(reason) => ModuleHealth::Pending(reason),
        Verdict::Incomplete(reason) | Verdict::Unchecked(reason) => ModuleHealth::Incomplete(reason),
        Verdict::Healthy => return None,
    };
    Some((health, cached.cause))
}

fn describe(node: &Node, state: &NodeState, module: &str, health: ModuleHealth) -> ModuleAnswer {
    let secret_version = |want: &NeededValue| match want {
        NeededValue::Vault(name) if state.secrets.has(name) => {
            let name = name.to_string();
            let version = node.seen_versions.secret_version(&name)?;
            Some((name, version))
        }
        _ => None,
    };

    let wants = state.readers.get(module).into_iter().flat_map(|reader| &reader.wants);
    ModuleAnswer {
        plan: state
            .assigned
            .get(module)
            .map_or(ShortDigest(0), |assigned| ShortDigest::from(&assigned.digest)),
        values: BTreeMap::new(),
        secrets: wants.filter_map(secret_version).collect(),
        health,
    }
}
