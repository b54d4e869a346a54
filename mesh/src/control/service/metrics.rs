//! The metrics of `quartermaster-mesh serve`. No label names a machine or a module.
//!
//! Most come from the last status poll. A rollout counts as stalled if it makes no progress.

use prometheus::{IntGauge, IntGaugeVec, Opts, Registry};

use super::RunningService;
use crate::control::state::{MachineState, ModuleRolloutState, RolloutView};
use crate::control::status_poll::{MeshStatus, PolledState};

/// The label of `quartermaster_mesh_problem` for a rollout that has stalled, or has rolled back a secret.
const ROLLOUTS: &str = "rollouts";

/// Whether a rollout has stalled for another reason than offline machines. Waiting for those ends by itself,
/// and they have their own alert.
fn is_stuck(rollout: &RolloutView) -> bool {
    let has = |state| rollout.machines.contains_key(&state);
    // Offline machines only explain the stall of a rollout that runs forward and has no other machine left.
    let has_work = rollout.state != ModuleRolloutState::Running
        || has(MachineState::Waiting)
        || has(MachineState::Changing);
    rollout.stalled_since.is_some() && (has_work || !has(MachineState::Offline))
}

fn active_states() -> impl Iterator<Item = ModuleRolloutState> {
    ModuleRolloutState::ALL.into_iter().filter(|state| state.is_active())
}

/// The metrics of the mesh as a whole.
#[derive(Debug, Clone)]
pub struct ServeMetrics {
    connected: IntGauge,
    leader: IntGauge,
    polled: IntGauge,
    machines: IntGaugeVec,
    modules: IntGaugeVec,
    rollouts: IntGaugeVec,
    problems: IntGaugeVec,
}

impl ServeMetrics {
    /// Creates the metrics and adds them to the registry.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        let gauges = |name: &str, help: &str, label: &str, values: &[&str]| {
            let gauges = IntGaugeVec::new(Opts::new(name, help), &[label])?;
            for value in values {
                gauges.with_label_values(&[value]).set(0);
            }
            registry.register(Box::new(gauges.clone())).map(|()| gauges)
        };

        Ok(Self {
            connected: gauge("quartermaster_mesh_connected", "1 while connected to a broker")?,
            leader: gauge("quartermaster_mesh_leader", "1 while this instance runs the rollouts")?,
            polled: gauge(
                "quartermaster_mesh_surveyed",
                "1 if the last status poll succeeded. Otherwise, the numbers of machines, modules, rollouts and \
                 problems are missing",
            )?,
            machines: gauges(
                "quartermaster_mesh_machines",
                "Machines by state",
                "state",
                &MeshStatus::MACHINE_STATES,
            )?,
            modules: gauges(
                "quartermaster_mesh_modules",
                "Modules on machines, except those that a rollout has not reached",
                "state",
                &PolledState::ALL.map(PolledState::name),
            )?,
            rollouts: gauges(
                "quartermaster_mesh_rollouts",
                "Active rollouts by state",
                "state",
                &active_states().map(ModuleRolloutState::name).collect::<Vec<_>>(),
            )?,
            problems: gauges(
                "quartermaster_mesh_problem",
                "1 if `status` shows a problem",
                "part",
                &[MeshStatus::SERVICES.as_slice(), &[ROLLOUTS]].concat(),
            )?,
        })
    }

    /// Sets all gauges from the last status poll. Without one, those that depend on it are removed.
    pub(crate) fn refresh(&self, running: &RunningService) {
        let is_connected = running.connection.is_connected();
        let is_leader = is_connected && *running.is_leader.borrow();
        let status = if is_connected { running.status.lock().clone().ok() } else { None };

        self.connected.set(is_connected.into());
        self.leader.set(is_leader.into());
        self.polled.set(status.is_some().into());

        if let Some(status) = status {
            self.set_status(&status);
        } else {
            for gauges in [&self.machines, &self.modules, &self.rollouts, &self.problems] {
                gauges.reset();
            }
        }
    }

    fn set_status(&self, status: &MeshStatus) {
        let set = |gauges: &IntGaugeVec, label: &str, count: usize| {
            gauges.with_label_values(&[label]).set(count.try_into().unwrap_or(i64::MAX));
        };

        for (state, count) in &status.machines {
            set(&self.machines, state, *count);
        }

        for state in PolledState::ALL {
            let findings = status.views.values().flat_map(|view| view.modules.values());
            // A state is expected if the machine only waits for its turn in a rollout. Skipped actions do count.
            let count = findings
                .filter(|found| found.state == state && (!found.is_expected || found.is_skipped()))
                .count();
            set(&self.modules, state.name(), count);
        }

        for state in active_states() {
            let count = status.rollouts.iter().filter(|rollout| rollout.state == state).count();
            set(&self.rollouts, state.name(), count);
        }

        for (part, problem) in &status.services {
            set(&self.problems, part, problem.is_some().into());
        }

        let has_stalled = status.rollouts.iter().any(is_stuck);
        set(&self.problems, ROLLOUTS, (has_stalled || !status.rolled_back_secrets.is_empty()).into());
    }
}
