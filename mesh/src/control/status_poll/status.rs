//! The state of a whole mesh, with a verdict. `status`, the page and the metrics of `serve` show it.
//!
//! It sums up a status poll, which has a view of each machine with a finding for each of its modules.
//!
//! A module is `Applied` if the machine has what is declared, `Behind` if it has an older revision or older
//! secrets, and `Waiting` if it lacks a value or a service. It is `Unchecked` if a unit of it is stopped.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::join::MeshMember;
use serde::Serialize;

use super::services::{ServiceProblem, ServiceStates, TLS};
use super::{Finding, MachineView, PolledState};
use crate::control::state::{ModuleRolloutState, RolloutView};

/// What is known about a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberState {
    Member,
    /// It was invited as a machine that comes and goes, so being offline is no fault.
    Ephemeral,
    Removed,
}

impl MemberState {
    pub(crate) fn of(member: &MeshMember) -> Self {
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
    pub state: PolledState,
    /// The reason of the first machine.
    pub reason: String,
    pub machines: Vec<String>,
    /// What to do about the first machine.
    #[serde(rename = "remedy")]
    pub fix: String,
}

fn fix(found: &Finding, node: &str, module: &str) -> String {
    if let Some(command) = found.restore_command() {
        return command.replace(" NODE ", &format!(" {node} "));
    }

    match found.state {
        // The module is no longer assigned, so `show` wouldn't list it.
        _ if found.is_leftover => format!("quartermaster-mesh report {node} {module}"),
        PolledState::Offline => format!(
            "check that the machines are running, or decommission them: quartermaster-mesh remove {node}"
        ),
        PolledState::Waiting => {
            format!("set the missing values; list them with: quartermaster-mesh show {node} {module}")
        }
        PolledState::Unknown => "upgrade the client on these machines, or start the vault".to_owned(),
        PolledState::Unchecked => {
            format!("start the systemd unit on {node}, or remove it from `on-change` in module.json")
        }
        PolledState::Failed | PolledState::Behind | PolledState::Applied => {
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
    pub modules: BTreeMap<PolledState, usize>,
    /// All that are not applied, the worst first.
    pub findings: Vec<FindingGroup>,
    /// The active ones.
    pub rollouts: Vec<RolloutView>,
    /// The secrets whose latest change was rolled back, so that machines don't have what an operator has set.
    pub rolled_back_secrets: Vec<String>,
    /// [`Self::SERVICES`], each with its problem if it has one.
    pub services: BTreeMap<&'static str, Option<String>>,
    /// A note for a service that has no problem, shown instead of `ok`.
    pub remarks: BTreeMap<&'static str, &'static str>,
    /// The problems in `services`, with their commands apart.
    #[serde(skip)]
    pub problems: BTreeMap<&'static str, ServiceProblem>,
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
    pub(crate) const MACHINE_STATES: [&str; 6] =
        ["online", "offline", "away", "pending", "removed", "not-joined"];
    pub(crate) const SERVICES: [&str; 4] = ["serve", "vault", "replicas", "access"];

    /// `pending` counts the requests to join that wait for an operator.
    pub(super) fn new(
        polled: BTreeMap<String, MachineView>,
        members: &BTreeMap<String, MemberState>,
        pending: usize,
        rollouts: Vec<RolloutView>,
        ServiceStates { mut problems, remarks, rolled_back_secrets }: ServiceStates,
        at: i64,
    ) -> Self {
        let mut machines: BTreeMap<_, _> = Self::MACHINE_STATES.map(|name| (name, 0)).into();
        machines.insert("pending", pending);

        let mut views = BTreeMap::new();
        let mut away = BTreeMap::new();
        let mut connected_removed = None;
        for (node, view) in polled {
            let (state, list) = match members.get(&node) {
                Some(MemberState::Removed) => ("removed", None),
                _ if view.is_online => ("online", Some(&mut views)),
                Some(MemberState::Ephemeral) => ("away", Some(&mut away)),
                // A machine with credentials from `machine add` never joins, so it is no member. It only
                // counts as offline if it has been seen before.
                None if view.last_seen.is_none() => ("not-joined", None),
                _ => ("offline", Some(&mut views)),
            };
            *machines.entry(state).or_default() += 1;

            if let Some(list) = list {
                list.insert(node, view);
            } else if view.is_online {
                connected_removed = Some(node);
            }
        }

        if let Some(node) = &connected_removed {
            let what = format!("{node} was removed but is connected");
            let problem = ServiceProblem::with_command(what, &format!("quartermaster-mesh remove {node}"));
            problems.entry("access").or_insert(problem);
        }

        let mut status = Self {
            ok: true,
            verdict: String::new(),
            at,
            machines,
            modules: count_modules(&views),
            findings: group_findings(&views),
            rollouts,
            rolled_back_secrets,
            services: Self::SERVICES.map(|name| (name, problems.get(name).map(ServiceProblem::text))).into(),
            remarks,
            problems,
            has_intruder: connected_removed.is_some(),
            views,
            away,
        };

        let tls_problem = status.problems.get(TLS).map(ServiceProblem::text);
        if tls_problem.is_some() || status.remarks.contains_key(TLS) {
            status.services.insert(TLS, tls_problem);
        }

        let faults = status.faults();
        status.ok = faults.is_empty();
        status.verdict = if status.ok { status.good_verdict() } else { faults.join(", and ") };
        status
    }

    /// The state of a service that has no problem.
    pub(crate) fn remark(&self, service: &str) -> &'static str {
        self.remarks.get(service).copied().unwrap_or("ok")
    }

    /// Single ephemeral machines may be offline, but not all.
    pub(crate) fn are_all_machines_away(&self) -> bool {
        self.views.is_empty() && !self.away.is_empty()
    }

    /// The clauses of a bad verdict. There are none if the mesh is well.
    fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();

        let all = self.views.len();
        let bad = self.views.values().filter(|view| needs_attention(view)).count();
        if bad > 0 {
            faults.push(format!(
                "{bad} of {all} machines {} attention",
                if bad == 1 { "needs" } else { "need" }
            ));
        }
        if self.are_all_machines_away() {
            faults.push(match self.away.len() {
                1 => "the only ephemeral machine is offline".to_owned(),
                all => format!("all {all} ephemeral machines are offline"),
            });
        }

        let services: Vec<_> =
            self.services.iter().filter(|(_, problem)| problem.is_some()).map(|(name, _)| *name).collect();
        if !services.is_empty() {
            faults.push(format!("there is a problem with {}", services.join(" and ")));
        }

        for rollout in self.rollouts.iter().filter(|rollout| rollout.stalled_since.is_some()) {
            faults.push(format!("the rollout of {} has stalled", rollout.module));
        }
        match self.rolled_back_secrets.as_slice() {
            [] => {}
            [name] => faults.push(format!("the latest change of the secret {name} was rolled back")),
            names => faults.push(format!("the latest changes of {} secrets were rolled back", names.len())),
        }
        faults
    }

    fn good_verdict(&self) -> String {
        if self.rollouts.iter().any(|rollout| rollout.state == ModuleRolloutState::Paused) {
            return "a rollout is paused, and no machine needs attention".to_owned();
        }

        match (self.rollouts.len(), self.views.len()) {
            (0, 0) => "no machine has joined yet".to_owned(),
            (0, 1) => "the only machine is in the declared state".to_owned(),
            (0, all) => format!("all {all} machines are in the declared state"),
            (1, _) => "a rollout is in progress, and no machine needs attention".to_owned(),
            (active, _) => format!("{active} rollouts are in progress, and no machine needs attention"),
        }
    }
}

/// A finding is expected if the machine only waits for its turn in a rollout, or has skipped an action.
fn needs_attention(view: &MachineView) -> bool {
    !view.is_online
        || view.modules.values().any(|found| found.state != PolledState::Applied && !found.is_expected)
}

fn count_modules(views: &BTreeMap<String, MachineView>) -> BTreeMap<PolledState, usize> {
    let mut counts: BTreeMap<PolledState, usize> = PolledState::ALL.map(|state| (state, 0)).into();
    for found in views.values().flat_map(|view| view.modules.values()) {
        *counts.entry(found.state).or_default() += 1;
    }
    counts
}

/// Groups the modules that are not applied. The worst state comes first, and within it the largest group.
fn group_findings(views: &BTreeMap<String, MachineView>) -> Vec<FindingGroup> {
    let mut groups: BTreeMap<_, FindingGroup> = BTreeMap::new();
    for (node, view) in views {
        for (module, found) in &view.modules {
            let reason = match found.state {
                PolledState::Applied => continue,
                // The reason has the time at which the machine was last seen, which would split the group.
                PolledState::Offline => None,
                _ => Some(&found.reason),
            };

            let group = groups.entry((found.state, module, reason)).or_insert_with(|| FindingGroup {
                module: module.clone(),
                state: found.state,
                reason: found.reason.clone(),
                machines: Vec::new(),
                fix: fix(found, node, module),
            });
            group.machines.push(node.clone());
        }
    }

    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| (group.state, std::cmp::Reverse(group.machines.len())));
    groups
}
