//! The part of the roster that decides what the end of a provisioning attempt means for its server: the server has
//! left provisioning mode, is retried, is given up, or is removed. The `Scheduler` calls it from
//! `scheduler/attempts.rs`.
//!
//! Once `configure` may have reached a server, the next attempt must continue the interrupted one instead of
//! starting over. The entry's `commitment` says where to continue, or that the next attempt only undoes provider
//! steps. The actor of an ended attempt may still be running, so its write access to the commitment is revoked.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::HelperReply;

use super::queue::Priority;
use super::timeouts::{REPROVISION_RETRY_CAP, with_jitter};
use super::{ContactPhase, Departure, RESTART_GRACE, Roster, ServerState};
use crate::host::Resume;
use crate::journal::{AttemptFailure, HelperRecord, LastCommand};
use crate::model::reason::FailureReason;
use crate::model::{AttemptError, AttemptOutcome, RetryRule};

/// What the end of an attempt means for its server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AfterAttempt {
    /// Nothing more to do for now.
    Done {
        /// The server was already seen in service before the attempt ended.
        is_in_service: bool,
    },
    /// The server never answered and was removed. If it exists, the next discovery finds it again.
    Gone,
    /// The machine was not admitted, and was removed because too many pending machines are listed.
    TooManyPending,
    /// The attempt failed, or the rules or the helper deferred the server.
    Retry {
        /// Delay before the next attempt. `None` if the server is given up.
        retry_in: Option<Duration>,
    },
    /// The server gets another attempt, and the attempt number does not increase. For example, the instance was
    /// paused.
    Requeued,
    /// Another instance is working on the server, so it was removed from this roster.
    Elsewhere,
    /// The attempt no longer belongs to this roster, for example because its actor was replaced.
    Unknown,
}

impl Roster {
    /// Records what the server's next attempt needs to know. Must be called before [`Self::finish`].
    ///
    /// `unfinished` says that the next attempt has work to finish. `reply` is the helper's response, which is kept
    /// while another provisioner holds the server's lock. If an attempt's actor ends without a result, this method is
    /// not called, and the commitment is kept.
    pub(crate) fn note_end(&mut self, attempt_id: u64, unfinished: bool, reply: Option<Arc<HelperReply>>) {
        if let Some(identity) = self.attempts.get(&attempt_id)
            && let Some(entry) = self.hosts.get_mut(identity)
        {
            entry.reply = reply;
            if !unfinished {
                entry.commitment.set(None);
            }
        }
    }

    /// Handles the end of an attempt. `random`, from 0 to 1, gives the delays their jitter.
    pub fn finish(
        &mut self,
        attempt_id: u64,
        outcome: AttemptOutcome,
        now: Instant,
        random: f64,
    ) -> AfterAttempt {
        self.finish_with(attempt_id, outcome, None, now, random)
    }

    /// Like `finish`, with the run of the helper, which is stored with a failure or a deferral.
    pub(crate) fn finish_with(
        &mut self,
        attempt_id: u64,
        outcome: AttemptOutcome,
        helper: Option<HelperRecord>,
        now: Instant,
        random: f64,
    ) -> AfterAttempt {
        let Some(identity) = self.attempts.remove(&attempt_id) else { return AfterAttempt::Unknown };
        let Some(entry) = self.hosts.get_mut(&identity) else { return AfterAttempt::Unknown };
        // If the attempt's actor still runs, it must no longer change what the next attempt does.
        entry.commitment.revoke();

        let (began, phase, is_in_service) = match entry.state {
            ServerState::Provisioning { attempt_id: id, since, phase, is_in_service } if id == attempt_id => {
                (since, phase, is_in_service)
            }
            _ => return AfterAttempt::Unknown,
        };

        let is_committed = entry.must_continue();
        self.keep_or_drop_step_log(&identity, &outcome, is_in_service);

        let Some(entry) = self.hosts.get_mut(&identity) else { return AfterAttempt::Unknown };
        let is_reprovisioning = self.reprovisions.contains(&identity);
        // The server has restarted by itself, but the attempt is not over until the steps after `configure` are
        // done.
        let has_outstanding_steps = is_in_service && entry.may_have_outstanding_steps();
        let is_in_service = is_in_service && !has_outstanding_steps;

        match outcome {
            // Queue an attempt that only finishes those steps. If that was this attempt's task already, the failure
            // gets the usual backoff below.
            AttemptOutcome::Failed(_) if has_outstanding_steps && !entry.has_steps_due() => {
                self.enqueue_to_finish_steps(&identity, now);
                AfterAttempt::Requeued
            }
            // Only a startup event says that the server is serving, and such events are easy to forge. Keep
            // the provider steps until the next discovery: if the server answers it, undo them.
            AttemptOutcome::Failed(_) if is_in_service && entry.has_steps_to_undo() => {
                entry.commitment.set(Some(Resume::Undo));
                self.depart(&identity, Departure::Told(LastCommand::Restart), began, now);
                self.set_timeout(&identity, now + 2 * self.settings.interval);
                AfterAttempt::Done { is_in_service }
            }
            // The server started with its new configuration while the attempt was still waiting for a reply.
            AttemptOutcome::Provisioned | AttemptOutcome::Failed(_) if is_in_service => {
                self.mark_in_service(&identity, Departure::Told(LastCommand::Restart), began, now);
                AfterAttempt::Done { is_in_service }
            }
            // The attempt has found the server in service already.
            AttemptOutcome::AlreadyServing => {
                self.mark_in_service(&identity, Departure::Reported, began, now);
                AfterAttempt::Done { is_in_service }
            }
            AttemptOutcome::Provisioned | AttemptOutcome::Updating | AttemptOutcome::ShutDown { .. } => {
                let command = match outcome {
                    AttemptOutcome::Updating => LastCommand::Update,
                    AttemptOutcome::ShutDown { .. } => LastCommand::ShutDown,
                    _ => LastCommand::Restart,
                };
                self.depart(&identity, Departure::Told(command), began, now);
                AfterAttempt::Done { is_in_service }
            }
            AttemptOutcome::Interrupted | AttemptOutcome::Undone => {
                self.enqueue(&identity, now, Priority::Retry);
                AfterAttempt::Requeued
            }
            // Another instance is working on the server. This instance's provider steps wait until the other is
            // done.
            AttemptOutcome::Elsewhere if entry.has_steps_due() => {
                self.set_retrying(&identity, began, with_jitter(self.settings.interval, random), now);
                self.hide_retried_elsewhere(&identity);
                AfterAttempt::Requeued
            }
            AttemptOutcome::Elsewhere => {
                self.remove(&identity);
                AfterAttempt::Elsewhere
            }
            AttemptOutcome::Deferred { message } => {
                let deferral = AttemptFailure::new(AttemptFailure::DEFERRED, None, message, now);
                entry.note_failure(AttemptFailure { helper, ..deferral });

                // A server that is being reprovisioned is out of service, so it doesn't wait a whole discovery
                // interval.
                let wait = if is_reprovisioning { REPROVISION_RETRY_CAP / 2 } else { self.settings.interval };
                let retry_in = with_jitter(wait, random);
                let until = now + retry_in;
                let state = ServerState::Retrying { since: now, until, began, deferred: true };
                self.set_state(&identity, state, Some(until));
                AfterAttempt::Retry { retry_in: Some(retry_in) }
            }
            AttemptOutcome::Pending(machine) => self.keep_pending(&identity, machine, helper, now, random),
            // Choria lets one provisioner lock a server, for two minutes. `settings.busy` is that time.
            AttemptOutcome::Busy => {
                let error = "another provisioner holds the server's lock".to_owned();
                let failure = AttemptFailure::new("busy", Some(FailureReason::Busy), error, now);
                entry.note_failure(AttemptFailure { helper, ..failure });

                // Wait longer than the lock lasts, so that the next attempt isn't refused too.
                let retry_in = self.settings.busy + with_jitter(self.settings.busy / 8, random);
                self.set_retrying(&identity, began, retry_in, now);
                AfterAttempt::Retry { retry_in: Some(retry_in) }
            }
            AttemptOutcome::Failed(error) => {
                let failure = AttemptFailure { helper, ..AttemptFailure::of(&error, now) };
                let retry_in = match error.retry() {
                    // A retry would fail in the same way, so the server waits for an operator. A server that is being
                    // reprovisioned is out of service and repeats its steps anyway, so it is retried below, unless its
                    // next attempt would only undo provider steps.
                    RetryRule::Operator if !is_reprovisioning || entry.must_undo() => {
                        entry.count_failure(failure);
                        self.give_up(&identity, now);
                        None
                    }
                    // The attempt itself was lost, perhaps between `configure` and the restart.
                    RetryRule::AttemptLost if is_committed => {
                        Some(self.handle_lost_restart(&identity, began, failure.helper, now))
                    }
                    // The server has not answered, and may not exist. `BackoffAndKeep` never removes a server, because
                    // such a failure says nothing about the server.
                    RetryRule::Backoff
                        if phase != ContactPhase::Answered && self.is_probably_forged(&identity) =>
                    {
                        self.remove(&identity);
                        return AfterAttempt::Gone;
                    }
                    RetryRule::Backoff
                    | RetryRule::BackoffAndKeep
                    | RetryRule::AttemptLost
                    | RetryRule::Operator => self.retry_or_give_up(&identity, began, failure, random),
                };
                AfterAttempt::Retry { retry_in }
            }
        }
    }

    /// A server that did not answer its attempt was probably forged if only a startup event is known of it, or if
    /// very many servers are failing. If it does exist, the next discovery finds it again.
    fn is_probably_forged(&self, identity: &Identity) -> bool {
        let is_crowded = self.counts.retrying + self.counts.failed >= self.settings.queue;
        self.hosts
            .get(identity)
            .is_some_and(|entry| (is_crowded || !entry.has_answered) && entry.has_no_unfinished_work())
    }

    /// Requeues all servers with a running attempt, and returns those attempts and servers. The scheduler calls this
    /// when it has restarted and lost track of them.
    ///
    /// A server that may already be configured first gets time to restart. If the attempt's actor is still running,
    /// that actor completes the restart.
    pub fn recover(&mut self, now: Instant) -> Vec<(u64, Identity)> {
        // Identifies the new scheduler. An earlier one that still runs can then start no more attempts.
        self.scheduler_generation += 1;
        let lost: Vec<_> = self.attempts.drain().collect();

        for (_, identity) in &lost {
            let Some(entry) = self.hosts.get_mut(identity) else { continue };
            entry.commitment.revoke();
            let ServerState::Provisioning { since, .. } = entry.state else { continue };

            let is_committed = entry.must_continue();
            // `false`: the server is not known to be in service.
            self.keep_or_drop_step_log(identity, &AttemptOutcome::Interrupted, false);
            if is_committed {
                self.handle_lost_restart(identity, since, None, now);
            } else {
                if let Some(entry) = self.hosts.get_mut(identity) {
                    entry.history.lost += 1;
                }
                self.enqueue(identity, now, Priority::Retry);
            }
        }
        lost
    }

    /// Handles the loss of the actor of a server that may be configured.
    ///
    /// It is unknown whether the server was told to restart, so it gets time to come up before the next attempt.
    /// This avoids configuring it twice.
    fn handle_lost_restart(
        &mut self,
        identity: &Identity,
        began: Instant,
        helper: Option<HelperRecord>,
        now: Instant,
    ) -> Duration {
        if let Some(entry) = self.hosts.get_mut(identity) {
            entry.count_failure(AttemptFailure {
                helper,
                ..AttemptFailure::of(&AttemptError::RestartLost, now)
            });
        }

        let wait = 2 * RESTART_GRACE;
        self.set_retrying(identity, began, wait, now);
        wait
    }

    /// Records a failed attempt. Returns the delay before the next one, or `None` if the server is given up.
    pub(super) fn retry_or_give_up(
        &mut self,
        identity: &Identity,
        began: Instant,
        failure: AttemptFailure<Instant>,
        random: f64,
    ) -> Option<Duration> {
        let now = failure.at;
        // A server that is being reprovisioned is out of service, so it is retried sooner and never given up. The
        // exception is one that is in provisioning mode again after its restart (`CameBack`), because short delays
        // would put it into a restart loop.
        let is_urgent = self.reprovisions.contains(identity) && failure.reason() != FailureReason::CameBack;
        let entry = self.hosts.get_mut(identity)?;
        entry.count_failure(failure);

        let failing_for = now.duration_since(entry.history.failing_since.unwrap_or(now));
        let policy = if is_urgent { self.settings.retry.for_reprovisioning() } else { self.settings.retry };
        let retry_in = policy.delay(entry.history.failures, failing_for, random);
        if let Some(delay) = retry_in {
            self.set_retrying(identity, began, delay, now);
        } else {
            self.give_up(identity, now);
        }
        retry_in
    }

    /// Stops retrying a server, until an operator retries it, or it sends a new startup event. Removes it
    /// when it has not been seen for [`Self::failed_server_retention`].
    pub(super) fn give_up(&mut self, identity: &Identity, since: Instant) {
        let Some(entry) = self.hosts.get(identity) else { return };
        let when = entry.last_present() + self.failed_server_retention();
        self.set_state(identity, ServerState::Failed { since }, Some(when));
    }

    /// How long a failed server stays in the roster without being seen.
    pub(super) fn failed_server_retention(&self) -> Duration {
        self.settings.retry.cap.max(2 * self.settings.interval)
    }

    pub(super) fn set_retrying(
        &mut self,
        identity: &Identity,
        began: Instant,
        delay: Duration,
        now: Instant,
    ) {
        let until = now + delay;
        self.set_state(
            identity,
            ServerState::Retrying { since: now, until, began, deferred: false },
            Some(until),
        );
    }
}
