//! Tells the engine which revision a module has, so that it can roll back to one that was never written.
//!
//! The client usually rolls back by rendering the older revision again, but it can't if that one is blocked, for
//! example by a missing value. So it sends a notice for each revision. For a blocked one, the engine remembers the
//! files as they are, and restores them in a rollback.

use std::time::Duration;

use quartermaster_mesh_proto::engine_socket::{RequestCode, RevisionNotice};
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::Manifest;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::version::UNSUPPORTED_MACHINE;

use super::writing::{first_failure, rejection};
use super::{Blocked, Module};
use crate::broker::backoff::RetryDelays;
use crate::client::OwnAssignment;
use crate::client::engine::EngineReply;

/// The pause after a rollback that the engine could not complete.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct RevisionNoticeState {
    /// The manifest, which lists the digests of a revision's inputs, for the values that were just read.
    pub manifest: Option<Manifest>,
    /// See [`RevisionNotice::inputs`]. `None` until the files are rendered, or a secret is known to be
    /// absent.
    pub inputs: Option<ShortDigest>,
    pub is_input_rollback: bool,
    /// When to repeat a notice that has failed.
    pub retry_at: Option<Duration>,
    /// The last notice that the engine has processed. It isn't sent again.
    accepted: Option<RevisionNotice>,
    /// For the backoff.
    consecutive_failures: u32,
}

impl Module {
    /// Announces that the files of the current revision follow.
    pub(super) async fn announce_write(&mut self, assigned: &OwnAssignment) -> Result<(), Blocked> {
        self.announce(assigned, false).await
    }

    /// Announces that the current revision can't be written. Returns what to report.
    pub(super) async fn announce_blocked(&mut self, assigned: &OwnAssignment, blocked: Blocked) -> Blocked {
        // A value that is only being loaded is no reason for a notice. Nor is a missing plan, or an engine that
        // is unavailable or has another version of the plan.
        let is_lasting = match &blocked {
            Blocked::Unplanned | Blocked::Engine(_) => false,
            Blocked::Missing(missing) => missing.iter().any(|(_, _, why)| *why != MissingReason::NotLoaded),
            // Only the program has failed. The files can be rendered again, so they need no checkpoint.
            Blocked::NotWritten { effects, .. } if effects.are_files_written => false,
            Blocked::Failed { .. } | Blocked::NotWritten { .. } => assigned.plan().is_some(),
        };
        if !is_lasting {
            return blocked;
        }

        let Err(failure) = self.announce(assigned, true).await else { return blocked };
        let now = self.node.timers.now().mono;
        if matches!(failure, Blocked::Engine(_)) {
            self.revision_notice.retry_at =
                Some(now + RetryDelays::ENGINE.delay(self.revision_notice.consecutive_failures));
            self.revision_notice.consecutive_failures =
                self.revision_notice.consecutive_failures.saturating_add(1);
            return blocked;
        }

        // The engine's failure is reported instead of the cause of the block, unless that is a failed write.
        self.revision_notice.retry_at = Some(now + RETRY_INTERVAL);
        if matches!(blocked, Blocked::NotWritten { .. }) { blocked } else { failure }
    }

    async fn announce(&mut self, assigned: &OwnAssignment, is_blocked: bool) -> Result<(), Blocked> {
        let manifest = self.revision_notice.manifest.as_ref();
        // An assignment with a `scope` has a manifest, even if that wasn't read. With neither, revisions
        // can't be told apart, so no notice is sent.
        let has_revisions = manifest.is_some() || assigned.scope.is_some();
        let notice = RevisionNotice {
            module: self.name.clone(),
            plan: assigned.digest.to_string(),
            revision: assigned.revision,
            values: manifest.map(Manifest::values_id),
            is_rollback: manifest.is_some_and(|manifest| manifest.is_rollback),
            is_blocked,
            inputs: self.revision_notice.inputs,
            undone_files: self.revision_notice.inputs.filter(|_| self.revision_notice.is_input_rollback),
        };
        if !has_revisions || self.revision_notice.accepted.as_ref() == Some(&notice) {
            return Ok(());
        }

        self.revision_notice.accepted = None;
        // For a blocked module, the engine may restore files now, so the client no longer knows their contents.
        // A rollback needs a write even if it changes nothing, or the engine would mistake the next change for
        // the rollback.
        if is_blocked || notice.is_rollback || self.revision_notice.is_input_rollback {
            self.writing.needs_full_write = true;
        }

        match self.node.engine.announce(&self.node.name, notice.clone()).await {
            EngineReply::Written(written) => {
                if let Some(failure) = first_failure(&written) {
                    return Err(Blocked::failed(format!("the module's rollback is incomplete: {failure}")));
                }
            }
            EngineReply::Failed(failure) if failure.code == RequestCode::BadRequest => {
                return Err(Blocked::failed(UNSUPPORTED_MACHINE.to_owned()));
            }
            EngineReply::Failed(failure) => return Err(rejection(&failure)),
            EngineReply::Unavailable => return Err(Blocked::Engine(MissingReason::NoAnswer)),
        }

        self.revision_notice.accepted = Some(notice);
        self.revision_notice.consecutive_failures = 0;
        Ok(())
    }
}
