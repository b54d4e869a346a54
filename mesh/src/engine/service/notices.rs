//! Processes the request `revision`, which begins a checkpoint or rolls back to one.
//!
//! The client announces each revision of a module. If that is blocked, a checkpoint remembers the files as they
//! are. When a rollback returns to that revision, the client still can't render its files, so the engine restores
//! the checkpoint. If it isn't blocked, the notice says whether the files that follow are a rollback.

use std::sync::Arc;

use quartermaster_common::text::causes;
use quartermaster_mesh_proto::engine_socket::{
    Body, Failure, RequestCode, RevisionId, RevisionNotice, Write, Written,
};
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::transition::ChangeCause;

use super::{Engine, plan_changed_failure};
use crate::engine::database::DatabaseError;
use crate::engine::rollback::AnnouncedRevision;
use crate::engine::writer::ModuleRequest;

impl Engine {
    pub(super) async fn notice(self: Arc<Self>, notice: RevisionNotice) -> Body {
        let result = self.follow_revision(notice).await;
        self.reply_without_prefix(result)
    }

    async fn follow_revision(
        self: &Arc<Self>,
        notice: RevisionNotice,
    ) -> Result<Written, Failure<RequestCode>> {
        let RevisionNotice { module, plan, revision, values, is_rollback, is_blocked, inputs, undone_files } =
            notice;
        let digest = plan
            .parse()
            .map_err(|_| Failure::new(RequestCode::BadRequest, "`plan` is not a valid digest"))?;

        // The plan is found as for a write without files.
        let lookup = Write { module: module.clone(), plan: digest, revision, files: Vec::new() };
        let (plans, plan) = self.find_plan(&lookup).await?;

        // `values` is the digest of the revision's values. If it is set, `is_rollback` is exact. Otherwise
        // only the assignment's mark is left to go by, which stays set when values change after a rollback.
        let is_plan_rolled_back = values.is_none() && plans.cause(&module) == ChangeCause::Rollback;
        let revision = RevisionId { plan: ShortDigest::from(&lookup.plan), values };
        let announced = AnnouncedRevision {
            revision,
            inputs: inputs.map(|inputs| RevisionId { values: Some(inputs), ..revision }),
            is_rollback: is_rollback || is_plan_rolled_back,
            is_input_rollback: undone_files.is_some(),
            is_blocked,
        };
        let mut request = ModuleRequest::checkpoint(plans, plan);
        let internal = |error: DatabaseError| Failure::new(RequestCode::Internal, causes(&error));

        let turn = self.module_turn(&module).await;
        let entered = self.with_writer(move |engine, writer| {
            // The plan may have changed while this waited, and its files may be gone already.
            let is_current = engine.update_request_plans(writer, &mut request);
            if !is_current {
                return Ok(None);
            }

            writer.note_announced_revision(&request.plan.module, announced)?;
            Ok(Some(request))
        });
        let request = entered.await.map_err(internal)?.ok_or_else(plan_changed_failure)?;

        if !is_blocked {
            self.announced_at.lock().insert(module.clone(), turn.since);
        }

        let mut written = Written::default();
        if is_blocked && (announced.is_rollback || announced.is_input_rollback) {
            written =
                self.carry_out(&turn, request).await.map_err(internal)?.ok_or_else(plan_changed_failure)?;
        }

        // After a failure, the old checkpoint stays for the next attempt.
        let begins_checkpoint = is_blocked && written.files.iter().all(|file| file.err.is_none());
        let finished = self.with_writer(move |_, writer| {
            if begins_checkpoint {
                writer.checkpoint_blocked_revision(&module, announced)?;
            }
            // Checkpoints that were dropped may have left copies of large files.
            writer.store.remove_unused_large_copies();
            Ok(())
        });
        finished.await.map_err(internal)?;
        Ok(written)
    }
}
