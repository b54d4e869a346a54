//! The metrics of `quartermaster-mesh serve`. No label names a machine or a module.

use prometheus::{IntGauge, IntGaugeVec, Opts, Registry};

use super::RunningService;
use crate::lock;
use crate::state::ModuleRolloutState;
use crate::survey::{Condition, MeshStatus};

fn active_states() -> impl Iterator<Item = ModuleRolloutState> {
    ModuleRolloutState::ALL.into_iter().filter(|state| state.is_active())
}

/// The metrics of the mesh as a whole.
#[derive(Debug, Clone)]
pub struct ServeMetrics {
    connected: IntGauge,
    leader: IntGauge,
    surveyed: IntGauge,
    machines: IntGaugeVec,
    modules: IntGaugeVec,
    rollouts: IntGaugeVec,
    problems: IntGaugeVec,
}

impl ServeMetrics {
    /// Registers them.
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
            connected: gauge("quartermaster_mesh_connected", "1 while `serve` is connected to a broker")?,
            leader: gauge("quartermaster_mesh_leader", "1 while this `serve` runs the rollouts")?,
            surveyed: gauge(
                "quartermaster_mesh_surveyed",
                "1 if the last survey has succeeded. Otherwise, the numbers of machines, modules, rollouts and problems are missing",
            )?,
            machines: gauges(
                "quartermaster_mesh_machines",
                "Machines by state",
                "state",
                &MeshStatus::MACHINE_STATES,
            )?,
            modules: gauges(
                "quartermaster_mesh_modules",
                "Modules on machines by state, without those that wait for a rollout",
                "state",
                &Condition::ALL.map(Condition::name),
            )?,
            rollouts: gauges(
                "quartermaster_mesh_rollouts",
                "Active rollouts by state",
                "state",
                &active_states().map(ModuleRolloutState::name).collect::<Vec<_>>(),
            )?,
            problems: gauges(
                "quartermaster_mesh_problem",
                "1 if `status` shows a problem with this part",
                "part",
                &MeshStatus::SERVICES,
            )?,
        })
    }

    pub(crate) fn refresh(&self, running: &RunningService) {
        let set = |gauges: &IntGaugeVec, label: &str, count: usize| {
            gauges.with_label_values(&[label]).set(count.try_into().unwrap_or(i64::MAX));
        };
        let status = lock(&running.status).clone().ok().filter(|_| running.bus.is_connected());
        self.connected.set(running.bus.is_connected().into());
        self.leader.set((*running.is_leader.borrow() && running.bus.is_connected()).into());
        self.surveyed.set(status.is_some().into());
        let Some(status) = status else {
            return [&self.machines, &self.modules, &self.rollouts, &self.problems]
                .into_iter()
                .for_each(IntGaugeVec::reset);
        };
        status.machines.iter().for_each(|(state, count)| set(&self.machines, state, *count));
        for state in Condition::ALL {
            let findings = status.views.values().flat_map(|view| view.modules.values());
            set(
                &self.modules,
                state.name(),
                findings.filter(|found| found.state == state && !found.is_expected).count(),
            );
        }
        for state in active_states() {
            set(
                &self.rollouts,
                state.name(),
                status.rollouts.iter().filter(|rollout| rollout.state == state).count(),
            );
        }
        status
            .services
            .iter()
            .for_each(|(part, problem)| set(&self.problems, part, problem.is_some().into()));
    }
}
