//! Tells the engine which revision a module has, so that it can roll back to one that was never written.
//!
//! The client usually rolls back by rendering the older revision again, but it can't if that one is blocked, for
//! example by a missing value. So it sends a notice for each revision. For a blocked one, the engine remembers the
//! files as they are, and restores them in a rollback.

use std::time::Duration;

use quartermaster_mesh_proto::engine_socket::{RequestCode, RevisionNotice};
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::Manifest;
use quartermaster_mesh_proto::rollout::TextId;
use quartermaster_mesh_proto::version::UNSUPPORTED_MACHINE;

use super::writing::{first_failure, rejection};
use super::{Blocked, Module};
use crate::broker::backoff::RetryDelays;
use crate::client::OwnAssignment;
use crate::client::engine::EngineReply;

/// The pause after a rollback that the engine could not complete.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Notices {
    /// The manifest, which lists the digests of a revision's inputs, for the values that were just read.
    pub manifest: Option<Manifest>,
    /// See [`RevisionNotice::inputs`]. `None` until the files are rendered, or a secret is known to be
    /// absent.
    pub inputs: Option<TextId>,
    /// See [`Module::is_undone`].
    pub is_undone: bool,
    /// When to repeat a notice that has failed.
    pub retry_at: Option<Duration>,
    /// The last notice that the engine has processed. It isn't sent again.
    accepted: Option<RevisionNotice>,
    /// Number of notices that the engine couldn't take since then, for the backoff.
    failures: u32,
}

impl Module {
    /// Announces that the files of the current revision follow.
    pub(super) async fn announce_write(&mut self, assigned: &OwnAssignment) -> Result<(), Blocked> {
        self.announce(assigned, false).await
    }

    /// Announces that the current revision can't be written. Returns what to report.
    pub(super) async fn announce_blocked(&mut self, assigned: &OwnAssignment, blocked: Blocked) -> Blocked {
        // A value that is only being loaded is no reason for a notice. Nor is a missing plan, or an engine
        // that is away or has another version of the plan (`Engine`).
        let may_last = match &blocked {
            Blocked::Unplanned | Blocked::Engine(_) => false,
            Blocked::Missing(missing) => missing.iter().any(|(_, _, why)| *why != MissingReason::NotLoaded),
            // Only the program has failed. The files can be rendered again, so they need no checkpoint.
            Blocked::NotWritten { touched, .. } if touched.is_placed => false,
            Blocked::Failed { .. } | Blocked::NotWritten { .. } => assigned.plan().is_some(),
        };
        if !may_last {
            return blocked;
        }

        let Err(failure) = self.announce(assigned, true).await else { return blocked };
        let now = self.node.timers.now().mono;
        if matches!(failure, Blocked::Engine(_)) {
            self.notices.retry_at = Some(now + RetryDelays::ENGINE.delay(self.notices.failures));
            self.notices.failures = self.notices.failures.saturating_add(1);
            return blocked;
        }

        // The engine's failure is reported instead of the cause of the block, unless that is a failed write.
        self.notices.retry_at = Some(now + RETRY_INTERVAL);
        if matches!(blocked, Blocked::NotWritten { .. }) { blocked } else { failure }
    }

    async fn announce(&mut self, assigned: &OwnAssignment, is_blocked: bool) -> Result<(), Blocked> {
        let manifest = self.notices.manifest.as_ref();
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
            inputs: self.notices.inputs,
            undone_files: self.notices.inputs.filter(|_| self.notices.is_undone),
        };
        if !has_revisions || self.notices.accepted.as_ref() == Some(&notice) {
            return Ok(());
        }

        self.notices.accepted = None;
        // For a blocked module, the engine may restore files now, so the client no longer knows their contents.
        // A rollback needs a write even if it changes nothing, or the engine would take the next change for it.
        if is_blocked || notice.is_rollback || self.notices.is_undone {
            self.writing.all = true;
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

        self.notices.accepted = Some(notice);
        self.notices.failures = 0;
        Ok(())
    }
}
