//! Lets a provisioning attempt continue where an interrupted one has stopped, and tracks what this attempt leaves to
//! the next one.
//!
//! Every attempt starts at `Attempt::resume_or_provision`. A server that may hold its configuration can restart at any
//! moment, so it is normally not provisioned again: it gets the same `configure` once more, or only the remaining
//! provider steps and its restart. The point to resume from is kept in the server's [`Commitment`], which outlives
//! the attempt.

use super::attempt::{Attempt, AttemptStop};
use super::{Commitment, Resume};
use crate::model::{AttemptError, AttemptOutcome, Step};

/// Whether the next attempt has to continue this one, and from where.
///
/// Invariant: an attempt only becomes *unfinished* while it is committed, which it is once `configure` may have been
/// sent. The next attempt resumes an unfinished one from the point in the commitment, and otherwise starts over.
pub(super) struct ResumeState {
    commitment: Commitment,
    is_unfinished: bool,
}

impl ResumeState {
    pub(super) const fn new(commitment: Commitment) -> Self {
        Self { commitment, is_unfinished: false }
    }

    pub(super) const fn commitment(&self) -> &Commitment {
        &self.commitment
    }

    /// Whether `configure` has had no reply, or the server is configured and has not confirmed its restart.
    pub(super) const fn is_unfinished(&self) -> bool {
        self.is_unfinished
    }

    /// Whether the server is configured, and no attempt has sent its restart yet.
    pub(super) fn awaits_restart(&self) -> bool {
        self.commitment.resume() == Some(Resume::Restart { sent: false })
    }

    /// A step starts. A configured server needs its restart even if the attempt ends before that request is sent.
    pub(super) fn note_step(&mut self, step: Step) {
        self.set_unfinished(step == Step::Restart);
    }

    /// A request that changes the server may have arrived, but its result is unknown.
    pub(super) fn note_unknown_result(&mut self) {
        self.set_unfinished(true);
    }

    /// The server has replied, so the result of the request is known.
    pub(super) fn note_reply(&mut self) {
        self.set_unfinished(false);
    }

    /// The attempt has failed between `configure` and the restart.
    pub(super) fn note_failure_before_restart(&mut self) {
        self.set_unfinished(true);
    }

    /// The server has replaced the key for which it was configured, so a restart alone is not enough.
    pub(super) fn note_configuration_outdated(&mut self) {
        self.set_unfinished(false);
    }

    fn set_unfinished(&mut self, is_unfinished: bool) {
        self.is_unfinished = is_unfinished && self.commitment.is_committed();
    }
}

impl Attempt {
    /// Finishes what an earlier attempt has left, or else provisions the server from the first request.
    pub(super) async fn resume_or_provision(
        &mut self,
        resume: Option<Resume>,
    ) -> Result<AttemptOutcome, AttemptStop> {
        let resume = self.start_over_if_in_renewal(resume).await?;
        // Undoing a step without a result may need an operator, so a rollback is tried instead.
        let interrupted_step = self.interrupted_step();
        match resume {
            Some(Resume::Undo) if interrupted_step.is_none() => Ok(self.prepare_undo_only()),
            None | Some(Resume::Undo) => self.provision_or_roll_back(interrupted_step).await,
            Some(Resume::Configure(material)) => {
                self.configure(material).await?;
                self.run_steps_and_restart().await
            }
            Some(Resume::Restart { sent: false }) => self.run_steps_and_restart().await,
            // With `true`, a missing reply is no failure, because the server may have restarted already.
            Some(Resume::Restart { sent: true }) => self.restart(true).await,
        }
    }

    /// Whether the server is configured, and the provider steps after `configure` are not known to be done.
    ///
    /// A server that was rolled back has none, because a rollback skips those steps.
    pub(super) fn has_unfinished_steps(&self) -> bool {
        self.resume.awaits_restart()
            && !self.context.settings.steps.after.is_empty()
            && !self.context.tracker.store.is_rolled_back(&self.identity)
    }

    /// Returns the point to resume from, or `None` to start over.
    ///
    /// A reprovisioned server is out of service, so it doesn't wait for the provider steps that an earlier attempt
    /// has left. It starts over, and its record says which steps are still outstanding.
    async fn start_over_if_in_renewal(
        &mut self,
        resume: Option<Resume>,
    ) -> Result<Option<Resume>, AttemptStop> {
        if let Some(resume) = &resume {
            self.resume_once_steps(resume).await;
        }
        if resume.is_none() || !self.has_unfinished_steps() || !self.is_in_renewal() {
            return Ok(resume);
        }

        // Run the steps one last time, which can still find out the result of a step that has none, and clean up after
        // a failed one. A step that fails again doesn't keep the attempt from starting over.
        match self.run_steps(Step::After).await {
            Ok(())
            | Err(AttemptStop::Failed(
                AttemptError::ProviderStep { .. } | AttemptError::ProviderStepUnknown { .. },
            )) => {}
            Err(stop) => return Err(stop),
        }

        // Make the steps so far final, so that starting over does not undo what the server may rely on. This only fails
        // if a newer attempt has replaced this one.
        if !self.make_steps_final().await {
            return Err(AttemptStop::Replaced);
        }
        self.resume.commitment().set(None);
        self.steps.note_made_final();
        Ok(None)
    }

    /// Only undoes what an earlier attempt left behind. `undo_unless_done` does the work when this attempt ends.
    fn prepare_undo_only(&mut self) -> AttemptOutcome {
        self.steps.note_started();
        // Without its leadership or claim, this instance must not undo anything: another one may have the server.
        if self.has_lost_authority() { AttemptOutcome::Interrupted } else { AttemptOutcome::Undone }
    }
}
