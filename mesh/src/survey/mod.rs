//! Asks the machines what they have at this moment, and compares that with what is declared. Stored reports can't tell that a
//! machine is off or has missed a change.

mod ask;
mod status;

pub(crate) use ask::{ask_machines, online};
pub(crate) use status::{MeshStatus, Standing};

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::named_enum;
use quartermaster_kit::text::escape_bounded;
use quartermaster_runtime::clock::rfc3339;
use serde::Serialize;

use crate::bus::Bus;
use crate::bus::entries::{get, pack, put, unpack};
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::state::{ModuleRevisions, PLAN, Scope, Side, StateStore, read_module};
use crate::wire::key::ROLLOUTS;
use crate::wire::rollout::{MachineAnswer, ModuleAnswer, ModuleHealth, ServiceReply, ServiceRequest, TextId};

/// The key of the times at which `serve` last saw the machines.
const SEEN: &str = "seen";
/// Number of secrets in one request to the vault.
const VERSIONS_AT_ONCE: usize = 1_000;
/// Maximum length of a reason, in characters.
const MAX_REASON: usize = 300;

named_enum! {
    /// The state of a module on a machine. The worst comes first.
    #[derive(PartialOrd, Ord, Serialize)]
    #[serde(rename_all = "lowercase")]
    pub(crate) enum Condition {
        Failed = "failed",
        Offline = "offline",
        /// It lacks a value or a service.
        Waiting = "waiting",
        /// It doesn't have the declared revision or the current secrets yet.
        Behind = "behind",
        Unknown = "unknown",
        Applied = "applied",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub state: Condition,
    pub reason: String,
    /// It is only behind because a rollout hasn't reached it.
    #[serde(skip)]
    pub is_expected: bool,
    /// The first config value that differs.
    #[serde(skip)]
    pub value: Option<String>,
    /// The current versions of the secrets that it lacks.
    #[serde(skip)]
    pub secrets: Vec<(String, u64)>,
}

fn finding(state: Condition, reason: &str) -> Finding {
    Finding {
        state,
        reason: escape_bounded(reason, MAX_REASON),
        is_expected: false,
        value: None,
        secrets: Vec::new(),
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct MachineView {
    pub is_online: bool,
    /// In Unix seconds.
    pub last_seen: Option<i64>,
    pub modules: BTreeMap<String, Finding>,
}

/// When each machine was last seen, in Unix seconds.
pub(crate) async fn last_seen(state: &Bus) -> Result<BTreeMap<String, i64>, MeshError> {
    let (value, _) = get(state, ROLLOUTS, SEEN).await?;
    Ok(value.and_then(|value| unpack(&value, SEEN).ok()).unwrap_or_default())
}

pub(crate) async fn save_last_seen(state: &Bus, seen: &BTreeMap<String, i64>) -> Result<(), MeshError> {
    put(state, ROLLOUTS, SEEN, pack(seen), None, None).await.map(drop)
}

/// Asks these machines.
pub(crate) async fn survey(
    connections: &Connections,
    store: &StateStore,
    nodes: &BTreeSet<String>,
) -> Result<BTreeMap<String, MachineView>, MeshError> {
    let (answers, seen) =
        (ask_machines(&connections.mesh, nodes).await?, last_seen(&connections.state).await?);
    // After the answers, so that no machine is judged by a revision that was replaced meanwhile.
    let snapshot = store.load().await?;
    let single = |node: &str| match answers.get(node)?.as_slice() {
        [Some(answer)] => Some(answer),
        _ => None,
    };
    let versions =
        current_versions(connections, nodes.iter().filter_map(|node| Some((node, single(node)?)))).await;
    let view = |node: &String| MachineView {
        is_online: answers.contains_key(node),
        last_seen: seen.get(node).copied(),
        ..MachineView::default()
    };
    let mut machines: BTreeMap<_, _> = nodes.iter().map(|node| (node.clone(), view(node))).collect();
    for (name, module) in &snapshot.modules {
        let mut judge = Judge {
            name,
            module,
            side: snapshot.rollouts(name).side(),
            waiting: None,
            versions: versions.as_ref(),
            direct: BTreeMap::new(),
        };
        judge
            .prepare(connections, store, nodes.iter().filter_map(|node| Some((node, single(node)?))))
            .await?;
        for (node, machine) in
            machines.iter_mut().filter(|(node, _)| module.revision(judge.side).plan_of(node).is_some())
        {
            let found = match answers.get(node).map(Vec::as_slice) {
                None => finding(
                    Condition::Offline,
                    &machine
                        .last_seen
                        .map_or_else(|| "not seen yet".to_owned(), |at| format!("last seen {}", rfc3339(at))),
                ),
                Some([Some(answer)]) => judge.judge(node, answer.modules.get(name)),
                Some([None]) => finding(Condition::Unknown, "its client is too old to say"),
                Some(_) => finding(
                    Condition::Failed,
                    "several machines use this name: let the clones join with new keys and names",
                ),
            };
            machine.modules.insert(name.clone(), found);
        }
    }
    for (node, machine) in &mut machines {
        for name in single(node).into_iter().flat_map(|answer| answer.modules.keys()) {
            let entry = machine.modules.entry(escape_bounded(name, MAX_REASON));
            entry.or_insert_with(|| {
                finding(Condition::Behind, "it still has the module, which is no longer declared")
            });
        }
    }
    Ok(machines)
}

/// The versions that machines should have of the secrets that they use, or `None` if the vault doesn't respond.
async fn current_versions<'a>(
    connections: &Connections,
    answers: impl Iterator<Item = (&'a String, &'a MachineAnswer)>,
) -> Option<BTreeMap<(String, String), u64>> {
    let used = answers.flat_map(|(node, answer)| {
        answer
            .modules
            .values()
            .flat_map(|module| module.secrets.keys())
            .map(|name| (node.clone(), name.clone()))
    });
    let used: Vec<_> = used.filter(|(_, name)| name.len() <= crate::wire::key::MAX_KEY).collect();
    let mut versions = BTreeMap::new();
    for some in used.chunks(VERSIONS_AT_ONCE) {
        let ServiceReply::Versions(found) =
            connections.ask_vault(ServiceRequest::Versions(some.to_vec())).await.ok()?
        else {
            return None;
        };
        versions.extend(some.iter().cloned().zip(found));
    }
    Some(versions)
}

/// Compares the answers about one module with its declared revision.
struct Judge<'a> {
    name: &'a str,
    module: &'a ModuleRevisions,
    side: Side,
    /// The ID of an active rollout, and the machines that it still has to change.
    waiting: Option<(String, BTreeSet<String>)>,
    versions: Option<&'a BTreeMap<(String, String), u64>>,
    /// Config values that others have written directly into the bucket, by machine and name.
    direct: BTreeMap<(String, String), TextId>,
}

impl Judge<'_> {
    async fn prepare<'a>(
        &mut self,
        connections: &Connections,
        store: &StateStore,
        mut answers: impl Iterator<Item = (&'a String, &'a MachineAnswer)>,
    ) -> Result<(), MeshError> {
        if let Some(active) = store.latest().rollouts(self.name).active() {
            let (mut progress, _) = store.progress(self.name).await?;
            progress.follow(active, self.module);
            let left =
                progress.machines.keys().filter(|node| progress.side(active.state, node) != Some(self.side));
            self.waiting = Some((active.id.clone(), left.cloned().collect()));
        }
        let has_other = |(node, answer): (&String, &MachineAnswer)| {
            let (known, answer) = (self.module.settings_of(node), answer.modules.get(self.name));
            answer.is_some_and(|answer| answer.values.keys().any(|name| !known.contains(name.as_str())))
        };
        if answers.any(has_other) {
            let rows = read_module(&connections.mesh, self.name, &Scope::default()).await?.into_iter();
            self.direct = rows
                .filter(|(_, row)| row.mark.is_none())
                .filter_map(|(place, row)| Some((place, TextId::of(row.value?))))
                .collect();
        }
        Ok(())
    }

    fn judge(&self, node: &str, answer: Option<&ModuleAnswer>) -> Finding {
        let behind = |reason: &str| finding(Condition::Behind, reason);
        let Some(answer) = answer else { return behind("it has not received the module") };
        if let ModuleHealth::Failed(reason) = &answer.health {
            return finding(Condition::Failed, reason);
        }
        if let Some((id, _)) = self.waiting.as_ref().filter(|(_, left)| left.contains(node)) {
            return Finding {
                is_expected: true,
                ..behind(&format!("it waits for its turn in the rollout {id}"))
            };
        }
        let plan = self.module.entry(self.side, node, PLAN).unwrap_or_default();
        if answer.plan != TextId::of(&plan) {
            return behind("it has another plan");
        }
        let declared = self.module.revision(self.side).machines.get(node).cloned().unwrap_or_default();
        let differs = |name: &&String| {
            let direct = || self.direct.get(&(node.to_owned(), (*name).clone()));
            *name != PLAN && answer.values.get(*name) != declared.get(*name).or_else(direct)
        };
        if let Some(name) = declared.keys().chain(answer.values.keys()).find(differs) {
            let value = crate::wire::key::config_key(node, self.name, name).ok().map(|_| name.clone());
            return Finding {
                value,
                ..behind(&format!("it does not have the current value of config {name}"))
            };
        }
        match &answer.health {
            // Without a plan, there is nothing to report.
            ModuleHealth::Pending(_) if !plan.contains(r#""provisioning":"#) => {}
            ModuleHealth::Incomplete(reason) | ModuleHealth::Pending(reason)
                if reason.starts_with("it waits") =>
            {
                return finding(Condition::Waiting, reason);
            }
            ModuleHealth::Pending(reason) if reason == ModuleHealth::ENGINE_DIFFERS => return behind(reason),
            ModuleHealth::Applied(_) => {}
            _ => return behind("it is still applying a change"),
        }
        let Some(versions) = self.versions else {
            let state = if answer.secrets.is_empty() { Condition::Applied } else { Condition::Unknown };
            return finding(
                state,
                if answer.secrets.is_empty() {
                    ""
                } else {
                    "the vault does not respond, so its secrets may be old"
                },
            );
        };
        let current = |(name, used): (&String, &u64)| {
            versions
                .get(&(node.to_owned(), name.clone()))
                .filter(|current| *current > used)
                .map(|current| (name.clone(), *current))
        };
        let secrets: Vec<_> = answer.secrets.iter().filter_map(current).collect();
        match secrets.first().map(|(name, _)| format!("it has an old version of the secret {name}")) {
            Some(reason) => Finding { secrets, ..behind(&reason) },
            None => finding(Condition::Applied, ""),
        }
    }
}
