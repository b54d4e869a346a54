//! Limits how long a reprovisioned server, which is out of service, waits for the rules, the helper and the provider
//! steps. `helper_run.rs` and `provider_steps.rs` wait through this module.
//!
//! A wait is abandoned after `renewal.put_back_within`, or when the instance stops. It then fails as if it had timed
//! out, and `rollback.rs` makes the same checks as after any other failure. A wait is never abandoned for a server
//! that those checks would refuse, because only the result can bring that server back into service.
//!
//! A rollback sends a configuration without asking the rules, so a machine must not be able to cause one by being
//! slow itself. The whole time since the server's return to provisioning mode therefore only counts if the machine
//! has attested the host key that its snapshot records. For any other machine, only the time that the current attempt
//! has spent in these waits counts.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_kit::time::rounded;
use quartermaster_providers::steps::EntryState;
use tokio::time::{Instant, timeout};

use super::attempt::{Attempt, AttemptStop};
use crate::model::{AttemptError, Step};

/// How often a wait checks its deadline.
const TICK: Duration = Duration::from_secs(1);
/// Each wait gets this many ticks however late it starts, so a helper or step that works normally can always finish.
/// Ticks don't pass while the process is suspended.
const MIN_TICKS: u32 = 5;

/// Why a wait is abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Overdue {
    #[error("still running after {} (`renewal.put_back_within`)", rounded(*.0))]
    Deadline(Duration),
    #[error("still running when this instance stopped")]
    Stop,
}

/// How long a reprovisioned server has been out of service.
#[derive(Clone, Copy)]
struct Outage {
    /// The time since the server came back in provisioning mode, as far as this instance has seen it.
    since_return: Duration,
    /// The part of `since_return` in which this attempt has waited for rules, helper and provider steps.
    wait_time: Duration,
    /// `renewal.put_back_within`.
    limit: Option<Duration>,
    /// This instance is shutting down.
    is_stopping: bool,
}

impl Outage {
    /// Why the wait has to end, if it has to. `only_waits_count` is for a machine without an attested host key.
    fn overdue(self, only_waits_count: bool) -> Option<Overdue> {
        if self.is_stopping {
            return Some(Overdue::Stop);
        }

        let counted = if only_waits_count { self.wait_time } else { self.since_return };
        self.limit.filter(|limit| counted >= *limit).map(Overdue::Deadline)
    }
}

/// The times that an attempt measures for its deadline.
pub(super) struct OutageClock {
    attempt_began: Instant,
    wait_time: Mutex<Duration>,
}

impl OutageClock {
    pub(super) fn start() -> Self {
        Self { attempt_began: Instant::now(), wait_time: Mutex::default() }
    }

    /// Called when the attempt starts over. A machine can cause that, and must not be able to accumulate wait time.
    pub(super) fn reset_wait_time(&self) {
        *self.wait_time.lock() = Duration::ZERO;
    }
}

impl Attempt {
    /// Waits for the helper or the rules, unless the attempt is stopped or the server is due for a rollback.
    pub(super) async fn wait_for_helper<T>(&self, work: impl Future<Output = T>) -> Result<T, AttemptStop> {
        let failure = |why: Overdue| self.helper_failure(&why.to_string());
        self.unless_stopped(self.wait_until_overdue(work, failure)).await?
    }

    /// Waits for the provider steps before or after `configure`, unless the server is due for a rollback. `phase` is
    /// `Step::Before` or `Step::After`.
    pub(super) async fn wait_for_steps<T>(
        &self,
        phase: Step,
        work: impl Future<Output = T>,
    ) -> Result<T, AttemptStop> {
        let result = self.wait_until_overdue(work, |why| self.abandoned_step_error(phase, why).into()).await;

        // The abandoned step will never report its end, so end it in the progress that operators see.
        if let Err(AttemptStop::Failed(error @ AttemptError::ProviderStepUnknown { step, .. })) = &result {
            self.progress.note_given_up(step, &error.message(), Instant::now().into_std());
        }
        result
    }

    /// The error for provider steps that are abandoned, according to the latest entry in their ledger.
    ///
    /// If that step was sent to its provider, its outcome is unknown. If it has failed and waits for a retry, it counts
    /// as failed. Otherwise no single step is to blame, and the error names `phase`.
    fn abandoned_step_error(&self, phase: Step, why: Overdue) -> AttemptError {
        let latest = self.steps.log().look(|ledger| ledger.entries().last().cloned());
        let error = why.to_string();

        match latest {
            Some(entry) if entry.state == EntryState::Sent => {
                AttemptError::ProviderStepUnknown { step: entry.step, error }
            }
            Some(entry) if matches!(entry.state, EntryState::Failed { .. }) => {
                AttemptError::ProviderStep { step: entry.step, error }
            }
            _ => AttemptError::ProviderStep { step: phase.name().to_owned(), error },
        }
    }

    /// Drops `work` and ends with `failure` once the server is overdue.
    async fn wait_until_overdue<T>(
        &self,
        work: impl Future<Output = T>,
        failure: impl Fn(Overdue) -> AttemptStop,
    ) -> Result<T, AttemptStop> {
        // Without a snapshot to roll back to, there is no deadline.
        if self.context.tracker.store.rollback_target(&self.identity).is_none() {
            return Ok(work.await);
        }

        let mut work = pin!(work);
        let mut ticks = 0_u32;
        loop {
            let began = Instant::now();
            let result = timeout(TICK, &mut work).await;
            *self.clock.wait_time.lock() += began.elapsed();
            if let Ok(output) = result {
                return Ok(output);
            }

            ticks = ticks.saturating_add(1);
            if ticks >= MIN_TICKS
                && let Some(stop) = self.failure_if_overdue(&failure)
            {
                return Err(stop);
            }
        }
    }

    /// The failure with which the wait ends now. `None` if it goes on.
    fn failure_if_overdue(&self, failure: impl Fn(Overdue) -> AttemptStop) -> Option<AttemptStop> {
        let outage = self.outage();
        // Count the whole time first. If even that is within the limit, it doesn't matter which machine this is.
        let stop = failure(outage.overdue(false)?);

        // An attempt that continues an interrupted one has not fetched the machine's facts (`inventory`), so it can't
        // roll the server back. Failing lets the server start over with an attempt that can.
        if self.server.inventory.is_none() {
            return Some(stop);
        }

        // Keep waiting if the server would not be rolled back after this failure.
        let snapshot = self.rollback_snapshot_after(&stop)?;
        let earlier_key = snapshot.input.machine.as_ref().and_then(|machine| machine.key.as_ref());
        let is_attested = earlier_key.is_some_and(|key| self.server.host_keys.contains(key));
        outage.overdue(!is_attested).map(|_| stop)
    }

    fn outage(&self) -> Outage {
        let tracker = &self.context.tracker;
        Outage {
            since_return: self.since_return(),
            wait_time: *self.clock.wait_time.lock(),
            limit: tracker.rollback_within(),
            is_stopping: tracker.is_stopping(),
        }
    }

    /// The time since this instance's first attempt after the reprovision request: the age of the oldest attempt in
    /// the journal that is younger than the request, or else the age of the current attempt.
    fn since_return(&self) -> Duration {
        let now_ms = (self.context.wall_ms)();
        let time_since_reprovision =
            self.context.tracker.store.time_since_reprovision(&self.identity).unwrap_or_default();

        let history = self.context.journal.history(&self.identity);
        let ages =
            history.iter().filter_map(|attempt| now_ms.saturating_sub(attempt.began_ms).try_into().ok());
        let since_request = ages.map(Duration::from_millis).filter(|age| *age <= time_since_reprovision);
        since_request.fold(self.clock.attempt_began.elapsed(), Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waits_count_without_attestation() {
        let limit = Duration::from_secs(90);
        let early = Duration::from_secs(89);
        let late = Some(Overdue::Deadline(limit));
        let slow_machine =
            Outage { since_return: limit, wait_time: early, limit: Some(limit), is_stopping: false };

        for (outage, verified_public_key, unattested) in [
            (Outage { since_return: early, ..slow_machine }, None, None),
            (slow_machine, late, None),
            (Outage { wait_time: limit, ..slow_machine }, late, late),
            (Outage { wait_time: limit, limit: None, ..slow_machine }, None, None),
            (
                Outage { limit: None, is_stopping: true, ..slow_machine },
                Some(Overdue::Stop),
                Some(Overdue::Stop),
            ),
        ] {
            assert_eq!((outage.overdue(false), outage.overdue(true)), (verified_public_key, unattested));
        }
    }
}
