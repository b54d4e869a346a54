//! Notifies the programs of a module after its files have changed, until that succeeds.
//!
//! A file's `on-change` action is recorded as pending in the ledger before the file changes, and stays there
//! until it has run. So neither a failure nor a crash loses it.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_runtime::internal::command_line;

use super::{Engine, RETRY_INTERVAL, modules_with_pending, or_logged};
use crate::machine::engine::declaration::{Declaration, DeclaredFile};
use crate::machine::engine::ledger::PendingAction;
use crate::machine::engine::program::{ActionError, COMMAND_TIMEOUT, completes, in_order, planned_command};
use crate::wire::plan::{Digest, OnChange};
use crate::wire::report::{Program, ProgramReport, ProgramResult};

/// The last attempt of an action that is still pending.
pub(super) struct FailedAction {
    reason: String,
    /// The module's assignment at that time, if it had one.
    plan: Option<Digest>,
    /// That plan had the action.
    was_planned: bool,
}

impl Engine {
    /// Runs a module's pending actions. Those that fail stay pending.
    pub(super) async fn run_pending(self: &Arc<Self>, module: &str) -> Vec<ProgramReport> {
        if self.pending_of(module).await.is_empty() {
            return Vec::new();
        }

        let module_lock = self.module_lock(module);
        let _guard = module_lock.lock().await;

        // Whoever held the lock may have completed some of them.
        let pending = self.pending_of(module).await;
        let actions: Vec<OnChange> = pending.iter().map(|pending| pending.action.clone()).collect();

        let mut reports = Vec::new();
        let mut completed = Vec::new();
        // `in_order` combines the actions on a unit: a restart replaces its reload, for example. So one run
        // `completes` several. An action that was skipped counts as completed too.
        for action in in_order(&actions) {
            let result = self.notify(module, &action).await;
            if let Err(ActionError::Failed(reason)) = &result {
                tracing::warn!(
                    module,
                    ?action,
                    reason,
                    "could not restart or reload a program after a change; will retry"
                );
            } else {
                completed.extend(pending.iter().filter(|one| completes(&action, &one.action)).cloned());
            }

            let report = report(action, result);
            if let Some(metrics) = &self.metrics {
                metrics.notified(report.result);
            }
            reports.push(report);
        }

        let recorded = self.on_disk(move |engine, writer| {
            writer.complete(completed)?;
            engine.replaced.lock().forget_notified(writer.ledger());
            Ok(())
        });
        if let Err(error) = recorded.await {
            tracing::error!(module, error, "a program will be restarted or reloaded again");
        }
        reports
    }

    /// For a request that has changed no file: an attempt that is under way is as good as a new one. If each
    /// request had its own, the replies for a program that hangs would queue up, and none would arrive.
    pub(super) async fn join_or_run_pending(self: &Arc<Self>, module: &str) -> Vec<ProgramReport> {
        if self.is_notifying(module) {
            drop(self.module_lock(module).lock().await);

            let plan = self.declaration(module).map(|declaration| declaration.plan);
            let is_outdated = self
                .failed_actions
                .lock()
                .iter()
                .any(|((owner, _), failure)| owner == module && failure.plan != plan);
            let failures = self.failed_programs(module).await;
            if !is_outdated && !failures.is_empty() {
                return failures;
            }
        }
        self.run_pending(module).await
    }

    /// Runs a module's pending actions in a task of their own, so that a slow program delays no other module.
    pub(super) fn run_pending_apart(self: &Arc<Self>, module: String) {
        let engine = Arc::clone(self);
        tokio::spawn(async move {
            engine.run_pending(&module).await;
            engine.status_changed.notify_one();
        });
    }

    fn module_lock(&self, module: &str) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.module_locks.lock().entry(module.to_owned()).or_default())
    }

    fn is_notifying(&self, module: &str) -> bool {
        self.module_lock(module).try_lock().is_err()
    }

    async fn pending_of(self: &Arc<Self>, module: &str) -> Vec<PendingAction> {
        let module = module.to_owned();
        or_logged(self.on_disk(move |_, writer| Ok(writer.ledger().pending_of(&module))).await)
    }

    /// Retries the pending actions of all modules, at once and then periodically.
    pub(super) async fn retry_pending(self: &Arc<Self>) {
        let mut modules = self.pending_at_start.clone();
        loop {
            // An action that is still running needs no second attempt yet.
            for module in modules.into_iter().filter(|module| !self.is_notifying(module)) {
                self.run_pending_apart(module);
            }

            tokio::time::sleep(RETRY_INTERVAL).await;
            let pending = self.on_disk(|_, writer| Ok(modules_with_pending(writer)));
            modules = or_logged(pending.await);
        }
    }

    /// Runs an action. One that the plan no longer has must not keep the module failed for ever, so it is
    /// given up if it has also failed with an earlier plan.
    async fn notify(self: &Arc<Self>, module: &str, action: &OnChange) -> Result<(), ActionError> {
        let _running = self.activity.begin(action);
        let is_loaded = self.declarations.borrow().is_some();
        let declaration = self.declaration(module);
        let plan = declaration.as_ref().map(|declaration| declaration.plan);
        // While the plans aren't known, no action is given up.
        let is_planned = !is_loaded || declaration.is_some_and(|found| may_have_action(&found, action));

        // The engine's own actions, such as `daemon-reload`, also have the form of commands.
        // `planned_command` only returns those that came from a plan.
        let result = if let Some(words) = planned_command(action) {
            self.run_command(module, words, COMMAND_TIMEOUT).await.map_err(ActionError::Failed)
        } else if let Some(unit) = action.unit()
            && !is_planned
            && self.runner.units.is_missing(unit).await
        {
            // The unit's own file has gone with the change, so it can't be restarted, but may still run.
            self.runner.units.stop(unit).await
        } else {
            self.runner.run(action.clone()).await
        };

        let key = (module.to_owned(), action.clone());
        let mut failures = self.failed_actions.lock();
        let last = failures.remove(&key);
        let Err(ActionError::Failed(reason)) = result else { return result };

        // An earlier failure under another plan is a reason to give up, with one exception. If that plan had
        // the action for a unit, its change may have broken the unit, which must run again after the
        // rollback.
        let is_outdated = last.is_some_and(|last| {
            let was_broken_by_change = last.was_planned && action.unit().is_some();
            last.plan != plan && !was_broken_by_change
        });
        if is_outdated && !is_planned {
            tracing::warn!(module, ?action, reason, "giving up a failed action that the plan no longer has");
            return Err(ActionError::Skipped(format!(
                "the plan no longer has it, and it still fails: {reason}"
            )));
        }

        if is_loaded {
            failures.insert(key, FailedAction { reason: reason.clone(), plan, was_planned: is_planned });
        }
        Err(ActionError::Failed(reason))
    }

    /// The pending actions of a module whose last attempt has failed.
    pub(super) async fn failed_programs(self: &Arc<Self>, module: &str) -> Vec<ProgramReport> {
        let pending = self.pending_of(module).await;

        let mut reports = Vec::new();
        for ((owner, action), failure) in &*self.failed_actions.lock() {
            if owner == module && pending.iter().any(|one| completes(action, &one.action)) {
                reports.push(report(action.clone(), Err(ActionError::Failed(failure.reason.clone()))));
            }
        }
        reports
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
                return Some(format!("{program} failed after the removal: {}", failure.reason));
            }
        }
        None
    }

    /// The units that a plan newly starts, and that are not running. A rollback stops them again.
    pub(super) async fn stopped_units(
        self: &Arc<Self>,
        declaration: Arc<Declaration>,
    ) -> Result<BTreeSet<String>, String> {
        let mut stopped = BTreeSet::new();
        if declaration.actions().all(|action| action.started_unit().is_none()) {
            return Ok(stopped);
        }

        let units = self.on_disk(move |_, writer| {
            let is_new = |file: &&DeclaredFile| {
                writer.ledger().history(&file.path).is_none_or(|history| history.on_change != file.on_change)
            };
            let files = declaration.files.iter().flatten().filter(is_new);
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
fn may_have_action(declaration: &Declaration, action: &OnChange) -> bool {
    declaration.files.is_none() || declaration.actions().any(|planned| completes(planned, action))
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
