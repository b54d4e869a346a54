//! The steps of every change of a module's files, whether the client, a rollback or a removal has caused it:
//! wait for the turn of its programs, validate, place, and notify.

use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileReply, Written};
use quartermaster_mesh_proto::report::Action;
use tokio::time::Instant;

use super::Engine;
use super::queues::{QueueName, Turn, programs_of};
use crate::engine::database::DatabaseError;
use crate::engine::module_plan::EnginePlan;
use crate::engine::writer::{FileWriter, ModuleRequest, RequestKind};

/// A change whose module has no earlier one under way.
pub(super) struct ModuleTurn {
    /// When it began to wait.
    pub since: Instant,
    _turn: Turn,
}

impl Engine {
    pub(super) async fn module_turn(&self, module: &str) -> ModuleTurn {
        let since = Instant::now();
        ModuleTurn { since, _turn: self.queues.enter_module(module).await }
    }

    /// Waits until none of a module's programs is busy. Also says whether one is a `validate` command.
    pub(super) async fn program_turn(
        self: &Arc<Self>,
        module: &str,
        plan: Option<Arc<EnginePlan>>,
    ) -> Result<(Turn, bool), DatabaseError> {
        let module = module.to_owned();
        let programs =
            self.with_writer(move |_, writer| Ok(programs_of(&module, plan.as_deref(), writer.database())));
        let programs = programs.await?;

        let has_validators = programs.iter().any(QueueName::is_validator);
        Ok((self.queues.enter(programs).await, has_validators))
    }

    /// Changes the files of a module, and notifies their programs. Returns `None` if its plan has changed
    /// meanwhile.
    pub(super) async fn carry_out(
        self: &Arc<Self>,
        module_turn: &ModuleTurn,
        mut request: ModuleRequest,
    ) -> Result<Option<Written>, DatabaseError> {
        let plan = Arc::clone(&request.plan);
        let module = &plan.module;
        let kind = request.kind;
        let (turn, has_validators) = self.program_turn(module, Some(Arc::clone(&plan))).await?;

        let started = Instant::now();
        let mut objection = None;
        if has_validators {
            (request, objection) = self.validate(request).await?;
        }
        // A rollback must stop the units that only run because of this change.
        request.stopped_units = self.stopped_units(Arc::clone(&plan)).await?;

        let engine = Arc::clone(self);
        let placed = self.with_writer(move |_, writer| {
            let is_current = engine.update_request_plans(writer, &mut request);
            if !is_current {
                return Ok(None);
            }

            let module = &request.plan.module;
            let files = engine.change_remembering_secrets(writer, module, |writer| writer.write(&request))?;
            let has_removed = engine.note_removals(writer);

            // This is part of the same operation, so that the module never seems to be gone without it.
            if has_removed && !request.plan.exists {
                engine.set_objection(module, objection);
            }
            Ok(Some((files, has_removed, request.overrides_validation)))
        });
        let Some((files, has_removed, is_rollback)) = placed.await? else { return Ok(None) };
        turn.release_validators();

        if let Some(metrics) = self.metrics.as_ref().filter(|_| kind == RequestKind::Write) {
            metrics.wrote(&files, started.elapsed().as_secs_f64());
        }
        // Removals have their own entries in the log.
        for file in files.iter().filter(|_| kind != RequestKind::Removal) {
            log_file_result(module, file);
        }

        let has_changed = has_removed || files.iter().any(|file| file.action.is_some_and(Action::is_change));
        if has_changed {
            self.queue_dead_unit_actions(&plan, is_rollback).await?;
        }
        let programs = self.run_pending(&turn, module, (!has_changed).then_some(module_turn.since)).await;

        if has_changed || !programs.is_empty() {
            self.status_changed.notify_one();
        }
        Ok(Some(Written { files, programs }))
    }

    /// Gives a request the latest plans, and tells it whether it is a rollback. Returns false if its own plan
    /// has changed since it was found; its files may then already have been removed.
    pub(super) fn update_request_plans(&self, writer: &FileWriter, request: &mut ModuleRequest) -> bool {
        let Some(latest) = self.plans.borrow().clone() else { return false };
        let module = &request.plan.module;
        let may_remove = !latest.is_saved_copy || request.kind != RequestKind::Removal;
        let is_current = may_remove && latest.get(module) == request.plans.get(module);

        if request.kind == RequestKind::Write {
            request.overrides_validation = writer.database().change_of(module).is_rollback_due;
        }
        if is_current {
            request.plans = latest;
        }
        is_current
    }
}

fn log_file_result(module: &str, file: &FileReply) {
    let path = &file.path;
    match (&file.err, file.action) {
        (Some(error), _) => {
            tracing::warn!(module, path, code = error.code.name(), %error, "could not write a file");
        }
        (None, Some(action)) if action.is_change() => tracing::info!(module, path, ?action, "file"),
        (None, action) => tracing::trace!(module, path, ?action, "file"),
    }
}
