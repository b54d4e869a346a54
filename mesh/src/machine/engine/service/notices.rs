//! Processes the request `revision`, which begins a checkpoint or rolls back to one.
//!
//! The client announces each revision of a module. If that is blocked, a checkpoint remembers the files as
//! they are. When a rollback returns to that revision, the client still can't fill its files, so the engine
//! restores the checkpoint.

use std::sync::Arc;

use super::{Engine, log};
use crate::machine::engine::writer::{FileWriter, ModuleRequest};
use crate::wire::fill::{Body, Failure, RequestCode, RevisionId, RevisionNotice, Write, Written};
use crate::wire::rollout::TextId;
use crate::wire::transition::ChangeCause;

impl Engine {
    pub(super) async fn notice(self: Arc<Self>, notice: RevisionNotice) -> Body {
        let result = self.follow_revision(notice).await;
        // The engine may put a folder in front of all paths (`--prefix`), of which the client knows nothing.
        self.reply_without_prefix(result)
    }

    async fn follow_revision(
        self: &Arc<Self>,
        notice: RevisionNotice,
    ) -> Result<Written, Failure<RequestCode>> {
        let RevisionNotice { module, plan, revision, values, is_rollback, is_blocked } = notice;
        let plan =
            plan.parse().map_err(|_| Failure::new(RequestCode::BadRequest, "the plan is not a digest"))?;

        // The declaration, the engine's own copy of the plan, is found as for a write without files.
        let lookup = Write { module: module.clone(), plan, revision, files: Vec::new() };
        let (declarations, declaration) = self.find_declaration(&lookup).await?;

        // `values` is the digest of the revision's values. If it is set, `is_rollback` is exact. Otherwise
        // only the assignment's mark is left to go by, which stays set when values change after a rollback.
        let is_plan_rolled_back = values.is_none() && declarations.cause(&module) == ChangeCause::Rollback;
        let restores = is_blocked && (is_rollback || is_plan_rolled_back);
        let revision = RevisionId { plan: TextId::from(&lookup.plan), values };
        let mut request = ModuleRequest::new(declarations, declaration, Vec::new());

        let write_lock = Arc::clone(self.write_locks.lock().entry(module.clone()).or_default());
        let guard = write_lock.lock().await;
        let changed = self.on_disk(move |engine, writer| {
            // The plan may have changed while this waited for the lock, and its files may be gone already.
            let is_current = engine.refresh(&mut request);
            if !is_current {
                return Ok(None);
            }

            let module = &request.declaration.module;
            // This selects the revision's checkpoint, if it has one.
            writer.enter(module, revision)?;

            let restore = |writer: &mut FileWriter| writer.restore_checkpoint(&request.declarations, module);
            let files = if restores { engine.replacing(writer, module, restore)? } else { Vec::new() };

            // After a failure, the old checkpoint stays for the next attempt.
            if is_blocked && files.iter().all(|file| file.err.is_none()) {
                writer.begin_checkpoint(module, revision)?;
            }
            // Checkpoints that were dropped may have left copies of large files.
            writer.store.sweep_large();
            Ok(Some(files))
        });
        let changed = changed.await.map_err(|error| Failure::new(RequestCode::Internal, error))?;
        drop(guard);

        let files =
            changed.ok_or_else(|| Failure::new(RequestCode::Behind, "the declaration has just changed"))?;
        for file in &files {
            log(&module, file);
        }
        // Restored files cause the restarts, reloads and commands that the plan names for them.
        if !files.is_empty() {
            self.run_pending(&module).await;
            self.status_changed.notify_one();
        }

        let programs = if restores { self.failed_programs(&module).await } else { Vec::new() };
        Ok(Written { files, programs })
    }
}
