//! Processes the request `check`: observes the units of a module, and runs its check.
//!
//! It never waits for a program that is being notified. It says so instead, and the client asks again.

use std::sync::Arc;

use quartermaster_common::text::causes;
use quartermaster_mesh_proto::engine_socket::{Failure, RequestCode};
use quartermaster_mesh_proto::health::{Observation, UnitCondition};
use quartermaster_mesh_proto::plan::{OnChange, full_unit_name};

use super::Engine;
use crate::engine::database::{DatabaseError, PendingAction};
use crate::engine::program::{CommandKind, completes, merge_and_order_actions};

impl Engine {
    /// The units and the command come from the engine's own copy of the plan.
    pub(super) async fn observe(self: &Arc<Self>, module: &str) -> Result<Observation, Failure<RequestCode>> {
        let unknown =
            || Failure::new(RequestCode::UnknownModule, "the module is not assigned to this machine");
        let internal = |error: DatabaseError| Failure::new(RequestCode::Internal, causes(&error));
        let plan = self.plan(module).ok_or_else(unknown)?;
        let actions = merge_and_order_actions(&plan.actions().cloned().collect::<Vec<_>>());

        let units = &self.runner.units;
        let before = units.activity.of(&actions);
        let mut observed = Observation::default();

        // The check comes first, because it may start a unit through its socket, or outlast one that dies.
        if !plan.check.is_empty() && self.slow_job_of(&actions).is_none() {
            observed.check_error = self
                .run_command(module, &plan.check, CommandKind::Check)
                .await
                .err()
                .map(|error| error.to_string());
        }
        for action in &actions {
            self.observe_unit(module, action, &mut observed).await.map_err(internal)?;
        }

        let pending = self.with_writer(|_, writer| Ok(writer.database().all_pending().collect::<Vec<_>>()));
        let pending = pending.await.map_err(internal)?;
        let own: Vec<_> =
            pending.iter().filter(|one| one.module == module).map(|one| one.action.clone()).collect();
        observed.is_notified = own.is_empty();
        observed.job = self.slow_job_of(&actions).or_else(|| self.slow_job_of(&own)).or(observed.job);

        let after = units.activity.of(&actions);
        observed.is_busy |= observed.job.is_some() || before.had_action_until(after);
        observed.is_busy |= pending.iter().any(|one| self.is_awaited(one, &actions));
        observed.actions = Some(after.begun);

        if !observed.is_unreadable && self.postponed.lock().remove(module) {
            self.spawn_outstanding_work(module.to_owned());
        }
        Ok(observed)
    }

    /// Adds the unit of an action, and its related units.
    async fn observe_unit(
        self: &Arc<Self>,
        module: &str,
        action: &OnChange,
        observed: &mut Observation,
    ) -> Result<(), DatabaseError> {
        let Some(unit) = action.unit() else { return Ok(()) };
        let units = &self.runner.units;
        if let Err(error) = units.require_systemd() {
            observed.lacks_systemd = true;
            observed.units.insert(unit.to_owned(), UnitCondition::Unknown(error.to_string()));
            return Ok(());
        }

        let name = full_unit_name(unit);
        let total = units.activity.total();
        let record = self.unit_record_for(&name, module).await?;
        let found = match units.observe(&name, record.clone(), action.started_unit().is_some()).await {
            Ok(found) => found,
            Err(error) => {
                observed.is_unreadable = true;
                observed.units.insert(unit.to_owned(), UnitCondition::Unknown(error.to_string()));
                return Ok(());
            }
        };

        observed.is_busy |= units.activity.note(unit, &found.named, total);
        observed.units.insert(unit.to_owned(), found.named);
        for (related, condition) in found.related {
            // Another module may be restarting it.
            let is_notified = units.activity.is_running_on(&related);
            observed.is_busy |= is_notified || units.activity.note(&related, &condition, total);
            if self.has_slow_job(&related) {
                observed.job = Some(related.clone());
            }
            observed.related.insert(related, condition);
        }
        self.update_faults(&name, record, found.record).await
    }

    /// The first unit of these actions for whose job the engine waits in the background.
    fn slow_job_of(&self, actions: &[OnChange]) -> Option<String> {
        let units = actions.iter().filter_map(|action| action.unit().or_else(|| action.stopped_unit()));
        units.map(full_unit_name).find(|unit| self.has_slow_job(unit))
    }

    /// Whether a pending action of any module concerns one of these programs, and has yet to be tried.
    fn is_awaited(&self, pending: &PendingAction, actions: &[OnChange]) -> bool {
        let is_tried = |(module, action): &(String, OnChange)| {
            *module == pending.module && completes(action, &pending.action)
        };
        actions.iter().any(|own| own.program() == pending.action.program())
            && !self.failed_actions.lock().keys().any(is_tried)
    }
}
