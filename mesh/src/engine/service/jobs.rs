//! Runs the actions on units as tasks, so that a slow job of systemd holds back neither files nor replies.
//!
//! A change normally waits for its job. If systemd takes long, the change ends without the result, and the task
//! goes on. No other action is sent to that unit meanwhile, and health checks report the job.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_mesh_proto::plan::{OnChange, full_unit_name};
use quartermaster_mesh_proto::report::ProgramReport;
use tokio::sync::Notify;

use super::notify::{Attempt, report};
use super::{Engine, modules_with_pending, or_logged};
use crate::engine::database::{DatabaseError, UnitRecord};
use crate::engine::module_plan::EnginePlan;
use crate::engine::program::{ActionError, merge_and_order_actions};
use crate::engine::units::{DeadUnits, NotifyError, UnitJob};

impl Engine {
    /// Restarts, reloads or stops a unit. `number` is that of the pending action.
    pub(super) async fn run_job(
        self: &Arc<Self>,
        module: &str,
        unit: &str,
        action: &OnChange,
        number: u64,
    ) -> Attempt {
        let unit = full_unit_name(unit);
        if self.has_slow_job(&unit) {
            return Attempt::Waiting;
        }

        let slow = Arc::new(Notify::new());
        let job =
            Arc::clone(self).job(module.to_owned(), unit.clone(), action.clone(), number, Arc::clone(&slow));
        self.follow_job(unit, &slow, job).await
    }

    /// Waits for a job on a unit, or leaves it in the background when `slow` is notified.
    pub(super) async fn follow_job(
        self: &Arc<Self>,
        unit: String,
        slow: &Notify,
        job: impl Future<Output = Result<(), NotifyError>> + Send + 'static,
    ) -> Attempt {
        let mut task = tokio::spawn(job);
        tokio::select! {
            biased;
            ended = &mut task => return match ended {
                Ok(Ok(())) => Attempt::Ended(Ok(())),
                Ok(Err(NotifyError::Action(error))) => Attempt::Ended(Err(error)),
                Ok(Err(NotifyError::Postponed(error))) => Attempt::Postponed(error.to_string()),
                Err(error) => {
                    let reason = format!("the restart or reload failed unexpectedly: {error}");
                    Attempt::Ended(Err(ActionError::Failed(reason)))
                }
            },
            () = slow.notified() => {}
        }

        tracing::info!(unit, "waiting for systemd to finish a job");
        self.slow_jobs.lock().insert(unit.clone());
        let engine = Arc::clone(self);
        tokio::spawn(async move {
            // The result is in the database, where the next attempt of the action finds it.
            let _ = task.await;
            engine.slow_jobs.lock().remove(&unit);
            engine.spawn_all_pending_actions().await;
        });
        Attempt::Waiting
    }

    /// Lets the pending actions of all modules find the result of a job.
    pub(super) async fn spawn_all_pending_actions(self: &Arc<Self>) {
        for module in or_logged(self.with_writer(|_, writer| Ok(modules_with_pending(writer))).await) {
            self.spawn_outstanding_work(module);
        }
    }

    async fn job(
        self: Arc<Self>,
        module: String,
        unit: String,
        action: OnChange,
        number: u64,
        slow: Arc<Notify>,
    ) -> Result<(), NotifyError> {
        let units = &self.runner.units;
        let _running = units.activity.begin(&action);
        let (is_restart, start) = match action {
            OnChange::Restart { start, .. } => (true, start),
            OnChange::Reload { start, .. } => (false, start),
            OnChange::Command(_) => {
                self.forget_faults(&unit).await.map_err(ActionError::from)?;
                return Ok(units.stop(&unit, &slow).await?);
            }
        };

        let record = self.unit_record(&unit).await.map_err(ActionError::from)?;
        let job = UnitJob {
            units,
            unit: &unit,
            is_restart,
            start,
            module: &module,
            number,
            record,
            save: &|record| {
                let (engine, unit) = (Arc::clone(&self), unit.clone());
                Box::pin(async move {
                    engine.with_writer(move |_, writer| writer.store.set_unit(&unit, record)).await
                })
            },
            slow: &slow,
        };
        let result = job.run().await;
        self.job_ended.notify_one();
        result
    }

    /// A unit that the engine stops is no longer expected to run, and must not be retried.
    async fn forget_faults(self: &Arc<Self>, unit: &str) -> Result<(), DatabaseError> {
        let unit = unit.to_owned();
        self.with_writer(move |_, writer| {
            let record =
                UnitRecord { expected: BTreeMap::new(), watch: None, ..writer.database().unit(&unit) };
            writer.store.set_unit(&unit, record)
        })
        .await
    }

    pub(super) fn has_slow_job(&self, unit: &str) -> bool {
        self.slow_jobs.lock().contains(unit)
    }

    pub(super) async fn unit_record(self: &Arc<Self>, unit: &str) -> Result<UnitRecord, DatabaseError> {
        let unit = unit.to_owned();
        self.with_writer(move |_, writer| Ok(writer.database().unit(&unit))).await
    }

    /// The record of a unit as it counts for a module. A failed reload only fails the modules that asked for it.
    pub(super) async fn unit_record_for(
        self: &Arc<Self>,
        unit: &str,
        module: &str,
    ) -> Result<UnitRecord, DatabaseError> {
        let mut record = self.unit_record(unit).await?;
        if !record.delivered.contains_key(module) {
            for expected in record.expected.values_mut() {
                expected.fault.take_if(|fault| fault.is_reload);
            }
        }
        Ok(record)
    }

    /// Stores the faults in which `new` differs from `old`, unless a job has changed those meanwhile.
    pub(super) async fn update_faults(
        self: &Arc<Self>,
        unit: &str,
        old: UnitRecord,
        new: UnitRecord,
    ) -> Result<(), DatabaseError> {
        if old == new {
            return Ok(());
        }

        let unit = unit.to_owned();
        self.with_writer(move |_, writer| {
            let mut record = writer.database().unit(&unit);
            if record.job.is_some() {
                return Ok(());
            }

            for (name, expected) in &mut record.expected {
                if old.expected.get(name) == Some(expected)
                    && let Some(new) = new.expected.get(name)
                {
                    expected.fault.clone_from(&new.fault);
                }
            }
            writer.store.set_unit(&unit, record)
        })
        .await
    }

    /// The actions of a plan whose units have died, each with the reason.
    async fn dead_units(
        self: &Arc<Self>,
        plan: &EnginePlan,
        is_rollback: bool,
    ) -> Result<Vec<(OnChange, String)>, DatabaseError> {
        let mut dead = Vec::new();
        for action in merge_and_order_actions(&plan.actions().cloned().collect::<Vec<_>>()) {
            let Some(unit) = action.unit().map(full_unit_name) else { continue };
            if self.has_slow_job(&unit) {
                continue;
            }

            let old = self.unit_record_for(&unit, &plan.module).await?;
            let found = self.runner.units.find_dead_units(
                &unit,
                old.clone(),
                action.started_unit().is_some(),
                is_rollback,
            );
            let Some(DeadUnits { reason, record }) = found.await else { continue };

            self.update_faults(&unit, old, record).await?;
            dead.extend(reason.map(|reason| (action, reason)));
        }
        Ok(dead)
    }

    /// A unit that an earlier change has broken is started by the next one, whichever file that changes.
    pub(super) async fn queue_dead_unit_actions(
        self: &Arc<Self>,
        plan: &EnginePlan,
        is_rollback: bool,
    ) -> Result<(), DatabaseError> {
        let module = plan.module.clone();
        let actions =
            self.dead_units(plan, is_rollback).await?.into_iter().map(|(action, _)| action).collect();
        self.with_writer(move |_, writer| writer.add_pending(&module, actions)).await
    }

    /// Reports the units that ran at first after their last change, but have failed since.
    pub(super) async fn late_failures(self: &Arc<Self>, plan: &EnginePlan) -> Vec<ProgramReport> {
        let dead = or_logged(self.dead_units(plan, false).await);
        dead.into_iter().map(|(action, reason)| report(action, Err(ActionError::Failed(reason)))).collect()
    }
}
