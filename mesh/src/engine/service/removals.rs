//! Removes the files of modules that are no longer assigned, and tells the client how far that has come.
//!
//! No request asks for this: it follows from the plans. A removal is complete when the files are dealt with and the
//! module has no pending restart, reload or command.

use std::path::Path;
use std::sync::Arc;

use quartermaster_common::text::causes;
use quartermaster_mesh_proto::engine_socket::RemainingModules;

use super::{Engine, RETRY_INTERVAL, or_logged};
use crate::engine::database::DatabaseError;
use crate::engine::module_plan::EnginePlans;
use crate::engine::removal::{RemovalOutcome, UNKNOWN_ORIGINAL};
use crate::engine::writer::{FileWriter, ModuleRequest};

/// What is left to do after the plans have changed.
struct RemovalPass {
    /// The modules that have files to remove.
    modules: Vec<String>,
    has_no_unfinished_change: bool,
}

impl Engine {
    /// Removes files whenever the plans change, and again after a failure.
    pub(super) async fn follow_plans(self: &Arc<Self>) {
        let mut receiver = self.plans.clone();
        receiver.mark_changed();

        let mut is_done = true;
        loop {
            tokio::select! {
                changed = receiver.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_INTERVAL), if !is_done => {}
            }
            is_done = self.remove_undeclared().await;
        }
    }

    /// The plans, unless they are a saved copy that may be out of date. That is no basis for removals.
    fn confirmed_plans(&self) -> Option<Arc<EnginePlans>> {
        self.plans.borrow().clone().filter(|latest| !latest.is_saved_copy)
    }

    /// Starts the removals that are due. Returns false if there may be more to do later.
    async fn remove_undeclared(self: &Arc<Self>) -> bool {
        let RemovalPass { modules, has_no_unfinished_change } =
            match self.with_writer(Self::find_removals).await {
                Ok(pass) => pass,
                Err(error) => {
                    let error = causes(&error);
                    tracing::error!(error, "could not remove files that are no longer in any module's plan");
                    *self.removal_error.lock() = Some(error);
                    return false;
                }
            };

        let is_done = modules.is_empty() && has_no_unfinished_change;
        if is_done {
            *self.removal_error.lock() = None;
        }
        for module in modules {
            self.spawn_outstanding_work(module);
        }
        is_done
    }

    fn find_removals(&self, writer: &mut FileWriter) -> Result<RemovalPass, DatabaseError> {
        let has_no_unfinished_change = writer.undo_all_unfinished();
        let Some(plans) = self.confirmed_plans() else {
            return Ok(RemovalPass { modules: Vec::new(), has_no_unfinished_change });
        };

        // Modules that have left lose what was saved for rollbacks and, with `--keep-files`, their
        // pending actions.
        writer.drop_checkpoints(&plans)?;
        writer.drop_rollbacks(&plans)?;
        writer.drop_notifications(&plans)?;
        self.replaced_texts.lock().forget_notified(writer.database());
        self.objections.lock().retain(|module, _| !plans.exists(module));

        writer.store.remove_unused_large_copies();
        self.status_changed.notify_one();

        Ok(RemovalPass {
            modules: writer.files_to_remove_without_request(&plans).into_keys().collect(),
            has_no_unfinished_change,
        })
    }

    /// Removes a module's abandoned files and runs its pending actions. That happens in a task of its own, so
    /// that a slow program delays no module of another one.
    pub(super) fn spawn_outstanding_work(self: &Arc<Self>, module: String) {
        let is_waiting_already = !self.queued_modules.lock().insert(module.clone());
        if is_waiting_already {
            return;
        }

        let engine = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(error) = engine.remove_and_notify(&module).await {
                let error = causes(&error);
                tracing::error!(
                    module,
                    error,
                    "could not remove files that are no longer in any module's plan"
                );
                *engine.removal_error.lock() = Some(error);
            }
            engine.status_changed.notify_one();
        });
    }

    async fn remove_and_notify(self: &Arc<Self>, module: &str) -> Result<(), DatabaseError> {
        let module_turn = self.module_turn(module).await;
        self.queued_modules.lock().remove(module);

        let name = module.to_owned();
        let removal = self.with_writer(move |engine, writer| {
            let latest = engine
                .confirmed_plans()
                .filter(|latest| writer.files_to_remove_without_request(latest).contains_key(&name));
            Ok(latest.map(|latest| ModuleRequest::removal(latest, &name)))
        });

        if let Some(request) = removal.await? {
            self.carry_out(&module_turn, request).await?;
        } else if !self.pending_of(module).await.is_empty() {
            let (turn, _) = self.program_turn(module, self.plan(module)).await?;
            turn.release_validators();
            self.run_pending(&turn, module, Some(module_turn.since)).await;
        }
        Ok(())
    }

    /// Logs the writer's latest removals, and adds them to the status. Returns whether one has succeeded.
    pub(super) fn note_removals(&self, writer: &mut FileWriter) -> bool {
        let has_removed = writer.removed.iter().any(|file| file.result.is_ok());
        for file in std::mem::take(&mut writer.removed) {
            let module = &file.module;
            let path = &file.path;
            match &file.result {
                Ok(RemovalOutcome::OriginalUnknown) => {
                    tracing::warn!(
                        module,
                        path,
                        error = UNKNOWN_ORIGINAL,
                        "a file is no longer declared, but could not be removed"
                    );
                }
                Ok(outcome) => tracing::info!(module, path, ?outcome, "a file is no longer declared"),
                Err(error) => {
                    tracing::warn!(module, path, %error, "a file is no longer declared, but could not be removed");
                }
            }

            self.status.lock().add_removed(&file);
            self.status_changed.notify_one();
        }
        has_removed
    }

    /// The modules that have a plan or aren't completely removed; `None` until that is known.
    pub(super) async fn remaining(self: &Arc<Self>) -> Option<RemainingModules> {
        let found = self.with_writer(|engine, writer| {
            let Some(plans) = engine.confirmed_plans() else { return Ok(None) };
            Ok(Some(engine.list_remaining(writer, &plans)))
        });
        or_logged(found.await)
    }

    fn list_remaining(&self, writer: &FileWriter, plans: &EnginePlans) -> RemainingModules {
        let mut modules = RemainingModules::new();
        let mut add = |module: &str, failure: Option<String>| {
            let first_failure = modules.entry(module.to_owned()).or_default();
            if first_failure.is_none() {
                *first_failure = failure;
            }
        };
        let not_removed = |path: &str, why: &str| {
            format!("{} could not be removed: {why}", path.strip_prefix(&self.prefix).unwrap_or(path))
        };

        for (module, paths) in writer.files_to_remove_without_request(plans) {
            for path in paths {
                let failure = writer.failed_removals.get(&path).map(|failure| failure.reason.clone());
                let failure = failure.or_else(|| self.removal_error.lock().clone());
                add(&module, failure.map(|why| not_removed(path.as_str(), &why)));
            }
        }

        for module in writer.database().modules_with_pending() {
            add(module, self.notification_failure(&writer.database().pending_of(module)));
        }

        for (module, objection) in &*self.objections.lock() {
            add(module, objection.reason.clone());
        }

        // A file whose record can't be read is never removed.
        for row in &writer.database().unreadable {
            if let Some((module, path)) = row.module.as_deref().zip(row.file())
                && Path::new(path).exists()
            {
                add(module, Some(not_removed(path, &row.why)));
            }
        }

        // A module with a plan isn't being removed, so it is listed without a failure.
        let planned = plans.iter().filter(|plan| plan.exists);
        modules.extend(planned.map(|plan| (plan.module.clone(), None)));
        modules
    }
}
