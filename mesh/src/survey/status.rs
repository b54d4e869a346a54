//! The state of a whole mesh, with a verdict. `status`, the page and the metrics of `serve` show it.

use std::collections::{BTreeMap, BTreeSet};

use futures::TryStreamExt as _;
use quartermaster_runtime::clock::now;
use serde::Serialize;

use super::{Condition, MachineView, survey};
use crate::bus::Bus;
use crate::bus::entries::read_entries;
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::members::needs_controller;
use crate::state::{ALL, ModuleRolloutState, RolloutView, StateStore};
use crate::wire::join::MeshMember;
use crate::wire::key::MEMBERS;

/// What is known about a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Member,
    Ephemeral,
    Removed,
}

impl Standing {
    pub fn of(member: &MeshMember) -> Self {
        match member.removed {
            Some(_) => Self::Removed,
            None if member.is_ephemeral() => Self::Ephemeral,
            None => Self::Member,
        }
    }
}

/// Machines on which a module is in the same state for the same reason.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct FindingGroup {
    pub module: String,
    pub state: Condition,
    /// That of the first machine.
    pub reason: String,
    pub machines: Vec<String>,
    /// What to do about the first machine.
    pub remedy: String,
}

fn remedy(state: Condition, node: &str, module: &str) -> String {
    match state {
        Condition::Offline => format!("check that they are on, or: quartermaster-mesh remove {node}"),
        Condition::Waiting => format!("set what it lacks; see: quartermaster-mesh show {node} {module}"),
        Condition::Unknown => "upgrade their client, or start the vault".to_owned(),
        Condition::Failed | Condition::Behind | Condition::Applied => {
            format!("quartermaster-mesh show {node} {module}")
        }
    }
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct MeshStatus {
    pub ok: bool,
    pub verdict: String,
    /// In Unix seconds.
    pub at: i64,
    /// Numbers by [`Self::MACHINE_STATES`].
    pub machines: BTreeMap<&'static str, usize>,
    /// Numbers of modules on machines.
    pub modules: BTreeMap<Condition, usize>,
    /// All that are not applied, the worst first.
    pub findings: Vec<FindingGroup>,
    /// The active ones.
    pub rollouts: Vec<RolloutView>,
    /// [`Self::SERVICES`], each with its problem if it has one.
    pub services: BTreeMap<&'static str, Option<String>>,
    /// Why a service without a problem is less than `ok`.
    pub remarks: BTreeMap<&'static str, &'static str>,
    /// A machine that was removed is connected.
    #[serde(skip)]
    pub has_intruder: bool,
    /// The machines that should work.
    #[serde(skip)]
    pub views: BTreeMap<String, MachineView>,
    /// The ephemeral machines that are offline.
    #[serde(skip)]
    pub away: BTreeMap<String, MachineView>,
}

impl MeshStatus {
    pub const MACHINE_STATES: [&str; 6] = ["online", "offline", "away", "pending", "removed", "not-joined"];
    pub const SERVICES: [&str; 4] = ["serve", "vault", "replicas", "access"];

    /// `members` are those on the broker, and `replicas` is the number that each stream should have.
    pub async fn gather(
        connections: &Connections,
        store: &StateStore,
        members: &BTreeMap<String, Standing>,
        replicas: usize,
    ) -> Result<Self, MeshError> {
        let (Connections { mesh, state }, snapshot) = (connections, &*store.load().await?);
        let nodes: BTreeSet<String> =
            snapshot.declared().machines(ALL).into_iter().chain(members.keys().cloned()).collect();
        let mut machines: BTreeMap<_, _> = Self::MACHINE_STATES.map(|name| (name, 0)).into();
        let (mut views, mut away, mut access) = (BTreeMap::new(), BTreeMap::new(), None);
        for (node, view) in survey(connections, store, &nodes).await? {
            let state = match members.get(&node) {
                Some(Standing::Removed) => "removed",
                _ if view.is_online => "online",
                Some(Standing::Ephemeral) => "away",
                // A machine with logins from `machine add` is known once it was seen.
                None if view.last_seen.is_none() => "not-joined",
                _ => "offline",
            };
            *machines.entry(state).or_default() += 1;
            match state {
                "removed" if view.is_online => {
                    access = Some(format!(
                        "{node} was removed but is connected: run `quartermaster-mesh remove {node}`"
                    ));
                }
                "online" | "offline" => drop(views.insert(node, view)),
                "away" => drop(away.insert(node, view)),
                _ => {}
            }
        }
        let has_intruder = access.is_some();
        let pending = read_entries(state, MEMBERS, "pending.*").await?;
        machines.insert("pending", pending.iter().filter(|row| row.value.is_some()).count());
        if needs_controller(state).await? {
            access =
                Some("some revocations were lost in a restore: run `quartermaster-mesh init`".to_owned());
        }
        let mut rollouts = Vec::new();
        for module in snapshot.modules.keys().filter(|module| snapshot.rollouts(module).active().is_some()) {
            rollouts.extend(RolloutView::load(store, snapshot, module, None).await?);
        }
        let mut remarks = BTreeMap::from_iter(
            (replicas <= 1).then_some(("replicas", "none: each stream is on one broker")),
        );
        let vault = connections.vault_status().await.map_or_else(
            || {
                remarks.insert("vault", "not running; no module needs it");
                snapshot.needs_vault().then(|| "it does not respond, so machines get no secrets".to_owned())
            },
            |status| status.problem,
        );
        let serve = (!connections.has_service().await).then(|| {
            "it does not respond, so no machine can join or renew its login, and rollouts wait".to_owned()
        });
        let replicas = mesh
            .too_old()
            .or(replica_problem(mesh, replicas).await?)
            .or(replica_problem(state, replicas).await?);
        let services: BTreeMap<_, _> =
            Self::SERVICES.into_iter().zip([serve, vault, replicas, access]).collect();
        remarks.retain(|name, _| services.get(name).is_some_and(Option::is_none));
        let (modules, findings, at) = (BTreeMap::new(), Vec::new(), now().seconds());
        Ok(Self {
            ok: true,
            verdict: String::new(),
            at,
            machines,
            modules,
            findings,
            rollouts,
            services,
            remarks,
            has_intruder,
            views,
            away,
        }
        .with_verdict())
    }

    /// The state of a service that has no problem.
    pub fn remark(&self, service: &str) -> &'static str {
        self.remarks.get(service).copied().unwrap_or("ok")
    }

    /// Single ephemeral machines may be away, but not all.
    pub fn is_deserted(&self) -> bool {
        self.views.is_empty() && !self.away.is_empty()
    }

    fn with_verdict(mut self) -> Self {
        self.modules = Condition::ALL.map(|state| (state, 0)).into();
        let mut groups: BTreeMap<_, FindingGroup> = BTreeMap::new();
        for (node, view) in &self.views {
            for (module, found) in &view.modules {
                *self.modules.entry(found.state).or_default() += 1;
                if found.state != Condition::Applied {
                    // Each machine that is offline has its own time.
                    let reason = Some(&found.reason).filter(|_| found.state != Condition::Offline);
                    let new = || FindingGroup {
                        module: module.clone(),
                        state: found.state,
                        reason: found.reason.clone(),
                        machines: Vec::new(),
                        remedy: remedy(found.state, node, module),
                    };
                    groups
                        .entry((found.state, module, reason))
                        .or_insert_with(new)
                        .machines
                        .push(node.clone());
                }
            }
        }
        self.findings = groups.into_values().collect();
        self.findings.sort_by_key(|group| (group.state, std::cmp::Reverse(group.machines.len())));
        let needs_attention = |view: &&MachineView| {
            !view.is_online
                || view.modules.values().any(|found| found.state != Condition::Applied && !found.is_expected)
        };
        let (bad, all) = (self.views.values().filter(needs_attention).count(), self.views.len());
        let services: Vec<_> =
            self.services.iter().filter(|(_, problem)| problem.is_some()).map(|(name, _)| *name).collect();
        let mut problems = Vec::new();
        problems.extend((bad > 0).then(|| {
            format!("{bad} of {all} machines {} attention", if bad == 1 { "needs" } else { "need" })
        }));
        problems.extend(
            self.is_deserted().then(|| format!("all {} ephemeral machines are offline", self.away.len())),
        );
        problems.extend(
            (!services.is_empty()).then(|| format!("there is a problem with {}", services.join(" and "))),
        );
        self.ok = problems.is_empty();
        self.verdict = match (self.ok, self.rollouts.len(), all) {
            (false, _, _) => problems.join(", and "),
            (true, 0, 0) => "no machine has joined yet".to_owned(),
            (true, 0, 1) => "the only machine has what is declared".to_owned(),
            (true, 0, _) => format!("all {all} machines have what is declared"),
            (true, ..) if self.rollouts.iter().any(|one| one.state == ModuleRolloutState::Paused) => {
                "a rollout is paused, and no machine needs attention".to_owned()
            }
            (true, 1, _) => "a rollout is under way, and no machine needs attention".to_owned(),
            (true, active, _) => format!("{active} rollouts are under way, and no machine needs attention"),
        };
        self
    }
}

/// Describes the first stream of an account that has fewer working replicas than it should.
async fn replica_problem(bus: &Bus, wanted: usize) -> Result<Option<String>, MeshError> {
    let no_answer = |_| MeshError::NoAnswer("the list of streams".to_owned());
    let names: Vec<String> = bus.jetstream().stream_names().try_collect().await.map_err(no_answer)?;
    let streams: Vec<_> = bus.jetstream().streams().try_collect().await.map_err(no_answer)?;
    // A stream without a leader has a name, but is missing from the detailed list.
    if let Some(name) = names.iter().find(|name| streams.iter().all(|stream| stream.config.name != **name)) {
        return Ok(Some(format!("{name} has no leader")));
    }
    Ok(streams.into_iter().find_map(|stream| {
        let (name, configured) = (&stream.config.name, stream.config.num_replicas);
        // A crashed broker is only `offline` after minutes, and a leader that was elected since has never heard of it.
        let mut peers = stream.cluster.iter().flat_map(|cluster| &cluster.replicas);
        let lagging = peers
            .find(|peer| peer.offline || peer.active.as_secs() > 5 || peer.active.is_zero() && !peer.current);
        match lagging {
            _ if configured < wanted => {
                Some(format!("{name} has {configured} of {wanted} replicas: run `quartermaster-mesh init`"))
            }
            Some(peer) => Some(format!(
                "the broker {} does not keep up with {name}: check that it runs",
                peer.name.escape_debug()
            )),
            None => stream
                .cluster
                .is_some_and(|cluster| cluster.leader.is_none() && configured > 1)
                .then(|| format!("{name} has no leader")),
        }
    }))
}
