//! Notifies the programs of a module after its files have changed, until that succeeds.
//!
//! A file's `on-change` action is recorded as pending in the database with the file's change, and stays there until
//! it has succeeded. So neither a failure nor a crash loses it. A failed command runs again, but a job that systemd
//! has accepted doesn't: its action stays pending until the units have recovered, by themselves or through
//! `retries`.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_common::quote::command_line;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::plan::{Digest, OnChange};
use quartermaster_mesh_proto::report::{Program, ProgramReport, ProgramResult};
use tokio::time::Instant;

use super::queues::Turn;
use super::{Engine, RETRY_INTERVAL, modules_with_pending, or_logged};
use crate::engine::database::{DatabaseError, PendingAction};
use crate::engine::module_plan::{DeclaredFile, EnginePlan};
use crate::engine::program::{ActionError, completes, merge_and_order_actions};

/// What has become of a pending action.
pub(super) enum Attempt {
    Ended(Result<(), ActionError>),
    /// systemd could not be asked, with the reason. The action stays pending.
    Postponed(String),
    /// Its unit has a slow job, or the engine is ending. This action and the module's later ones continue
    /// afterwards.
    Waiting,
}

/// The last attempt of an action that is still pending.
pub(super) struct FailedAction {
    reason: String,
    /// When the attempt ended.
    at: Instant,
    /// The module's assignment at that time, if it had one.
    plan_digest: Option<Digest>,
    /// That plan had the action.
    was_planned: bool,
}

impl Engine {
    /// Runs a module's pending actions in the turn of their programs. Those that fail stay pending.
    ///
    /// A caller that has changed no file says since when it has waited. An attempt that has failed in that
    /// time is as good as a new one. If each caller had its own, the replies for a program that hangs would
    /// queue up, and none would arrive.
    pub(super) async fn run_pending(
        self: &Arc<Self>,
        _turn: &Turn,
        module: &str,
        waiting_since: Option<Instant>,
    ) -> Vec<ProgramReport> {
        let pending = self.planned_pending(module).await;
        if pending.is_empty() {
            return Vec::new();
        }
        let actions: Vec<OnChange> = pending.iter().map(|pending| pending.action.clone()).collect();

        let mut reports = Vec::new();
        let mut completed = Vec::new();
        // One run can complete several pending actions, because a restart of a unit replaces its reload. An
        // action that was skipped counts as completed too.
        for action in merge_and_order_actions(&actions) {
            let covered: Vec<_> =
                pending.iter().filter(|one| completes(&action, &one.action)).cloned().collect();
            let number = covered.iter().map(|one| one.number).max().unwrap_or_default();

            // If a command ends the engine, the actions before it must not be repeated.
            if action.planned_command().is_some() && !completed.is_empty() {
                self.complete(module, std::mem::take(&mut completed)).await;
            }

            let result = match self.notify(module, &action, number, waiting_since).await {
                Attempt::Waiting => break,
                Attempt::Postponed(reason) => {
                    self.postponed.lock().insert(module.to_owned());
                    Err(ActionError::Skipped(format!("will be retried, because {reason}")))
                }
                Attempt::Ended(Err(ActionError::Failed(reason))) => {
                    tracing::warn!(
                        module,
                        ?action,
                        reason,
                        "could not restart or reload a service, or run a command, after a file changed"
                    );
                    Err(ActionError::Failed(reason))
                }
                Attempt::Ended(result) => {
                    completed.extend(covered);
                    result
                }
            };

            let report = report(action, result);
            if let Some(metrics) = &self.metrics {
                metrics.notified(report.result);
            }
            reports.push(report);
        }

        self.complete(module, completed).await;
        reports
    }

    async fn complete(self: &Arc<Self>, module: &str, completed: Vec<PendingAction>) {
        let recorded = self.with_writer(move |engine, writer| {
            writer.complete(completed)?;
            engine.replaced_texts.lock().forget_notified(writer.database());
            Ok(())
        });
        if let Err(error) = recorded.await {
            tracing::error!(
                module,
                error = causes(&error),
                "could not record a completed restart or reload, so it will be repeated"
            );
        }
    }

    /// Why an attempt of the action has failed since then, and when. One for an earlier plan of this module
    /// doesn't count.
    fn recent_failure(&self, module: &str, action: &OnChange, since: Instant) -> Option<(String, Instant)> {
        let plan_digest = self.plan(module).map(|plan| plan.digest);

        self.failed_actions.lock().iter().find_map(|((owner, failed), failure)| {
            let is_outdated = owner == module && failure.plan_digest != plan_digest;
            let counts = failed == action && failure.at > since && !is_outdated;
            counts.then(|| (failure.reason.clone(), failure.at))
        })
    }

    /// The pending actions of a module, after they have been corrected by its current plan.
    async fn planned_pending(self: &Arc<Self>, module: &str) -> Vec<PendingAction> {
        let module = module.to_owned();
        let pending = self.with_writer(move |engine, writer| {
            if let Some(plan) = engine.plan(&module) {
                writer.follow_plan(&plan)?;
            }

            let pending = writer.database().pending_of(&module);
            engine.failed_actions.lock().retain(|(owner, action), _| {
                *owner != module || pending.iter().any(|one| completes(action, &one.action))
            });
            engine.replaced_texts.lock().forget_notified(writer.database());
            Ok(pending)
        });
        or_logged(pending.await)
    }

    pub(super) async fn pending_of(self: &Arc<Self>, module: &str) -> Vec<PendingAction> {
        let module = module.to_owned();
        or_logged(self.with_writer(move |_, writer| Ok(writer.database().pending_of(&module))).await)
    }

    /// Retries the pending actions of all modules, at once and then periodically.
    pub(super) async fn retry_pending(self: &Arc<Self>) {
        let mut modules = self.pending_at_start.clone();
        loop {
            for module in modules {
                self.spawn_outstanding_work(module);
            }

            tokio::time::sleep(RETRY_INTERVAL).await;
            let pending = self.with_writer(|_, writer| Ok(modules_with_pending(writer)));
            modules = or_logged(pending.await);
        }
    }

    /// Runs the pending action with this number, and remembers its failure.
    async fn notify(
        self: &Arc<Self>,
        module: &str,
        action: &OnChange,
        number: u64,
        waiting_since: Option<Instant>,
    ) -> Attempt {
        let is_loaded = self.plans.borrow().is_some();
        let plan = self.plan(module);
        let plan_digest = plan.as_ref().map(|plan| plan.digest);
        let is_planned = !is_loaded || plan.is_some_and(|found| may_have_action(&found, action));

        let mut failed_at = None;
        // The engine's own actions, such as `daemon-reload`, also have the form of commands, but are not
        // planned.
        let attempt = if let Some(words) = action.planned_command() {
            let recent = waiting_since.and_then(|since| self.recent_failure(module, action, since));
            if let Some((reason, at)) = recent {
                failed_at = Some(at);
                Attempt::Ended(Err(ActionError::Failed(reason)))
            } else if !is_planned && self.runner.lacks_command(words) {
                let reason = "the command does not exist on this machine".to_owned();
                Attempt::Ended(Err(ActionError::Skipped(reason)))
            } else {
                let _running = self.runner.units.activity.begin(action);
                self.run_on_change(module, words, number).await
            }
        } else if let Some(unit) = action.unit()
            && !is_planned
            && self.runner.units.is_missing(unit).await
        {
            // The unit's own file has gone with the change, so it can't be restarted, but may still run.
            self.run_job(module, unit, &OnChange::stop(unit), number).await
        } else if let Some(unit) = action.unit().or_else(|| action.stopped_unit()) {
            self.run_job(module, unit, action, number).await
        } else {
            Attempt::Ended(self.runner.run(action.clone()).await)
        };

        let key = (module.to_owned(), action.clone());
        if let Attempt::Ended(Err(ActionError::Failed(reason))) = &attempt {
            let at = failed_at.unwrap_or_else(Instant::now);
            let failure = FailedAction { reason: reason.clone(), at, plan_digest, was_planned: is_planned };
            self.failed_actions.lock().insert(key, failure);
        } else {
            self.failed_actions.lock().remove(&key);
        }
        attempt
    }

    /// Why one of these actions of a removed module has failed.
    pub(super) fn notification_failure(&self, pending: &[PendingAction]) -> Option<String> {
        let failures = self.failed_actions.lock();
        for ((module, action), failure) in &*failures {
            let is_pending =
                pending.iter().any(|one| one.module == *module && completes(action, &one.action));
            if is_pending && !failure.was_planned {
                let program = match action {
                    OnChange::Restart { unit, .. } | OnChange::Reload { unit, .. } => unit.clone(),
                    OnChange::Command(words) => command_line(words),
                };
                return Some(format!(
                    "{program} failed after the module's files were removed: {}",
                    failure.reason
                ));
            }
        }
        None
    }

    /// The units that a plan newly starts, and that are not running. A rollback stops them again.
    pub(super) async fn stopped_units(
        self: &Arc<Self>,
        plan: Arc<EnginePlan>,
    ) -> Result<BTreeSet<String>, DatabaseError> {
        let mut stopped = BTreeSet::new();
        if plan.actions().all(|action| action.started_unit().is_none()) {
            return Ok(stopped);
        }

        let units = self.with_writer(move |_, writer| {
            let is_new = |file: &&DeclaredFile| {
                writer
                    .database()
                    .history(&file.path)
                    .is_none_or(|history| history.on_change != file.on_change)
            };
            let files = plan.files.iter().flatten().filter(is_new);
            let units = files.filter_map(|file| file.on_change.as_ref()?.started_unit());
            Ok(units.map(str::to_owned).collect::<BTreeSet<_>>())
        });

        for unit in units.await? {
            if self.runner.units.is_stopped(&unit).await {
                stopped.insert(unit);
            }
        }
        Ok(stopped)
    }
}

/// Whether a plan has this action, or can't be read.
fn may_have_action(plan: &EnginePlan, action: &OnChange) -> bool {
    plan.files.is_none() || plan.actions().any(|planned| completes(planned, action))
}

pub(super) fn report(action: OnChange, result: Result<(), ActionError>) -> ProgramReport {
    let program = match action {
        OnChange::Restart { unit, .. } => Program::Restart(unit),
        OnChange::Reload { unit, .. } => Program::Reload(unit),
        OnChange::Command(words) => Program::Command(words),
    };
    let (result, reason) = match result {
        Ok(()) => (ProgramResult::Done, None),
        Err(ActionError::Skipped(reason)) => (ProgramResult::Skipped, Some(reason)),
        Err(ActionError::Failed(reason)) => (ProgramResult::Failed, Some(reason)),
    };
    ProgramReport { program, result, reason }
}
