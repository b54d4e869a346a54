//! Decides which failures of a provisioning attempt may lead to a renewal rollback, in which a reprovisioned server
//! gets its previous configuration again.
//!
//! A rollback issues credentials without asking the rules or the helper. It is therefore only considered after the
//! server has passed its checks of provisioning.jwt, key, admission and duplicate names, a point that
//! `Attempt::provision` marks with `allow_rollback`. The failure must also concern the new configuration, and not the
//! server's identity or our keys. `rollback.rs` then checks the machine and does the rollback.

use super::attempt::{Attempt, AttemptStop};
use crate::model::{AttemptError, AttemptOutcome, CallFailure, Step};

/// Whether one pass through `Attempt::provision` has reached the point from which a failure may be rolled back.
///
/// Invariant: no failure is rolled back while the gate is closed. A failure that is to be rolled back, but occurs
/// earlier, is postponed: the remaining checks run first, and the failure is raised when the gate opens.
#[derive(Default)]
pub(super) struct RollbackGate {
    is_open: bool,
    postponed: Option<AttemptStop>,
}

impl RollbackGate {
    /// Keeps this failure until the gate opens. It replaces one that was postponed earlier.
    fn postpone(&mut self, stop: AttemptStop) {
        self.postponed = Some(stop);
    }

    /// Opens the gate, and raises the postponed failure if there is one.
    fn open(&mut self) -> Result<(), AttemptStop> {
        self.is_open = true;
        self.postponed.take().map_or(Ok(()), Err)
    }
}

impl Attempt {
    /// Provisions the server, and tries a rollback if that fails after the gate has opened.
    ///
    /// An `interrupted_step` is postponed from the start. The server then passes the checks before the gate, and is
    /// rolled back without a run of the rules or the helper.
    pub(super) async fn provision_or_roll_back(
        &mut self,
        interrupted_step: Option<AttemptError>,
    ) -> Result<AttemptOutcome, AttemptStop> {
        self.rollback_gate = RollbackGate::default();
        if let Some(error) = interrupted_step {
            self.rollback_gate.postpone(error.into());
        }

        match self.provision().await {
            // `roll_back` returns `stop` unchanged unless it is a `recoverable_failure`.
            Err(stop) if self.rollback_gate.is_open => self.roll_back(stop).await,
            result => result,
        }
    }

    /// Postpones a failure to get the facts if the server may be rolled back after the remaining checks. Any other
    /// failure is returned, and ends the attempt.
    pub(super) fn postpone_for_rollback(&mut self, stop: AttemptStop) -> Result<(), AttemptStop> {
        let may_roll_back = recoverable_failure(&stop, self.is_committed()).is_some()
            && self.context.tracker.store.rollback_target(&self.identity).is_some();
        if !may_roll_back {
            return Err(stop);
        }

        self.rollback_gate.postpone(stop);
        Ok(())
    }

    /// Loads the facts of the server's previous provisioning, which a rollback compares with the current ones, and
    /// opens the gate. Fails if a failure was postponed.
    pub(super) async fn allow_rollback(&mut self) -> Result<(), AttemptStop> {
        self.server.earlier_facts =
            self.unless_stopped(self.context.tracker.store.snapshots().earlier_facts(&self.identity)).await?;
        self.rollback_gate.open()
    }

    /// The failure of a provider step that an earlier process sent and got no result for.
    ///
    /// Undoing such a step may need an operator, so the server is rolled back instead. `None` also if the server has
    /// no snapshot to roll back to.
    pub(super) fn interrupted_step(&self) -> Option<AttemptError> {
        self.context.tracker.store.rollback_target(&self.identity)?;

        let step = self.steps.step_without_result()?;
        Some(AttemptError::ProviderStepUnknown {
            step,
            error: "the instance stopped before the step returned a result".to_owned(),
        })
    }
}

/// The outcome of an attempt that ends without a usable new configuration, although the server and our keys are in
/// order. `None` for any other end, which a rollback can't help.
///
/// `is_committed` says that `configure` may have been sent.
pub(super) fn recoverable_failure(stop: &AttemptStop, is_committed: bool) -> Option<AttemptOutcome> {
    let error = match stop {
        AttemptStop::End(deferred @ AttemptOutcome::Deferred { .. }) if !is_committed => {
            return Some(deferred.clone());
        }
        AttemptStop::Failed(error) => error,
        _ => return None,
    };

    let is_recoverable = match error {
        // The request exceeded the broker's size limit and was never sent, even if the attempt counts as committed.
        AttemptError::Call { step: Step::Configure, kind: CallFailure::TooLarge, .. }
        // A failed provider step is rolled back even after `configure`, because the server would otherwise stay out of
        // service until the step works.
        | AttemptError::ProviderStep { .. }
        | AttemptError::ProviderStepUnknown { .. } => true,
        // These leave the server without a new configuration: its facts are missing (`Inventory`), the rules or the
        // helper fail or produce an unusable configuration, a private key for the server can't be encrypted
        // (`SealKey`), or the Choria upgrade fails. After `configure`, the server may have a new one.
        AttemptError::Call { step: Step::Inventory, .. }
        | AttemptError::InvalidReply { step: Step::Inventory, .. }
        | AttemptError::Helper { .. }
        | AttemptError::EmptyConfiguration
        | AttemptError::UnusableConfiguration(_)
        | AttemptError::SealKey(_)
        | AttemptError::Update { .. } => !is_committed,
        _ => false,
    };
    is_recoverable.then(|| AttemptOutcome::Failed(error.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_decision_counts() {
        let text = String::new;
        let call = |step, kind| AttemptError::Call { step, tries: 1, reason: text(), kind, refusal: None };

        for (error, before_configure, afterwards) in [
            (call(Step::Inventory, CallFailure::NoReply), true, false),
            (AttemptError::UnusableConfiguration(text()), true, false),
            (AttemptError::ProviderStep { step: text(), error: text() }, true, true),
            (call(Step::Configure, CallFailure::TooLarge), true, true),
            (call(Step::Configure, CallFailure::NoReply), false, false),
            (call(Step::Shutdown, CallFailure::Refused), false, false),
            (AttemptError::invalid_token(text()), false, false),
            (AttemptError::KeyProof(text()), false, false),
            (AttemptError::Csr(text()), false, false),
            (AttemptError::Duplicate, false, false),
            (AttemptError::Conflict, false, false),
        ] {
            let stop = AttemptStop::Failed(error);
            let found = [false, true].map(|is_committed| recoverable_failure(&stop, is_committed).is_some());
            assert_eq!(found, [before_configure, afterwards], "{stop:?}");
        }
    }
}
