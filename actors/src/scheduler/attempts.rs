//! The part of the `Scheduler` that starts provisioning attempts, supervises them, and records their results in the
//! roster, the journal and the metrics.
//!
//! Each attempt runs in a [`HostProvisioner`] actor, and these actors share a few threads. The scheduler pings both
//! actors and threads, and retries a server if its actor or thread stops answering.
//!
//! An attempt has two numbers: `attempt_id` identifies it among the attempts of all servers, and `attempt` counts the
//! attempts of one server from 1.
//!
//! The end of an attempt is written to the journal before its provider steps are deleted there. Otherwise a crash
//! could leave an unfinished attempt without the steps that it has to undo.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use actix::fut::wrap_future;
use actix::{Actor, ActorFutureExt, Addr, AsyncContext, Context, Handler};
use futures::future::join_all;
use quartermaster_common::supervise::{ChildExited, ChildId, ExitCause, ExitNotice, Ping};
use quartermaster_common::threads::ActorThread;
use quartermaster_proto::choria::Identity;
use quartermaster_providers::steps::StepLog;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::roster::AbandonedSteps;
use super::{AfterAttempt, AttemptTurn, RosterEntry, RunningAttempt, Scheduler, now};
use crate::host::{AttemptEvent, AttemptProgress, AttemptReport, AttemptStart, HostProvisioner};
use crate::journal::attempts::ExplainedAttempt;
use crate::journal::{AttemptRecord, AttemptStarted, Clocks};
use crate::model::{AttemptError, AttemptOutcome};

/// An actor or thread that has missed this many pings is considered blocked.
const MISSED_PINGS: u32 = 3;

impl Scheduler {
    /// Starts the attempt that the roster has chosen.
    pub(super) fn start_attempt(&mut self, turn: AttemptTurn, ctx: &mut Context<Self>) {
        // Earlier attempts pass on `decision`, a response of the helper that can be reused, and `commitment`, which
        // says where to continue if the server may be configured already.
        let AttemptTurn { identity, attempt_id, attempt, reply, commitment, waited } = turn;
        let context = self.settings.attempts.clone();
        let clocks = self.clocks();

        // `server` is the row to save in the journal. `steps` is the log of provider steps, which outlives an attempt
        // so that a later one can finish or undo them.
        let (server, steps) = {
            let mut roster = self.roster();
            let existing = roster.get(&identity).and_then(|entry| entry.steps.clone());
            let steps = match existing {
                Some(log) => log,
                // `step_log` creates a log that the roster keeps. Without provider steps, none needs to be kept.
                None if context.settings.features.steps => roster.step_log(&identity),
                None => StepLog::default(),
            };
            (roster.saved(&identity, clocks), steps)
        };

        if let Some(server) = server {
            let started = AttemptStarted { attempt_id, attempt, at_ms: clocks.wall_ms, server };
            context.journal.change(|journal| journal.start_attempt(identity.clone(), started));
        }

        // All log messages of the attempt are inside this span, so they contain the host and the attempt number.
        let span = tracing::info_span!(parent: None, "cycle", host = %identity, attempt);
        span.in_scope(|| context.recorder.attempt_started(identity.as_str(), attempt, waited));

        let progress = AttemptProgress::default();
        let address = ctx.address();
        // Sends `ChildExited` to the scheduler when the actor ends, even by a panic. `generation` identifies the
        // attempt.
        let notice =
            ExitNotice::new(ChildId { name: "host", generation: attempt_id }, address.clone().recipient());
        let start = AttemptStart {
            identity,
            number: attempt_id,
            context,
            reply,
            commitment,
            progress: progress.clone(),
            steps,
            owner: address.recipient(),
            span: span.clone(),
        };

        let (addr, thread) = self.spawn_provisioner(start, notice);
        self.running.insert(attempt_id, RunningAttempt { addr, thread, unanswered: 0, progress, span });
    }

    /// Starts an attempt's actor on the next thread in turn. Also returns the number of that thread, which is 0 for
    /// the scheduler's own.
    fn spawn_provisioner(&mut self, start: AttemptStart, notice: ExitNotice) -> (Addr<HostProvisioner>, u64) {
        let index = self.next_thread.checked_rem(self.threads.len()).unwrap_or_default();
        self.next_thread = self.next_thread.wrapping_add(1);

        match self.threads.get(index) {
            Some(thread) => {
                (thread.handle.start_actor(|| HostProvisioner::new(start, notice)), thread.number)
            }
            None => (HostProvisioner::new(start, notice).start(), 0),
        }
    }

    /// Handles the end of an attempt. `running` is `None` if the attempt was already given up, for example because
    /// it was stuck. Its late result is then ignored.
    fn end_attempt(
        &mut self,
        attempt_id: u64,
        running: Option<RunningAttempt>,
        outcome: AttemptOutcome,
        ctx: &mut Context<Self>,
    ) {
        if let Some(RunningAttempt { span, progress, .. }) = running {
            span.in_scope(|| self.record_end(attempt_id, &progress, outcome));
        }

        // `was_leading`: this instance was the leader when the scheduler last looked. Always true without an election.
        if !self.was_leading {
            // Another instance is the leader now, so this one must not continue the server later.
            self.forget_idle();
        }
        self.roster_changed(ctx);
    }

    /// Handles an attempt whose actor ended without a result or was replaced.
    fn lose_attempt(
        &mut self,
        attempt_id: u64,
        running: RunningAttempt,
        cause: ExitCause,
        ctx: &mut Context<Self>,
    ) {
        self.settings.attempts.recorder.actor_ended("host", cause, "its server will be retried");
        let error = match cause {
            ExitCause::Stuck => AttemptError::ActorStuck,
            ExitCause::Stopped | ExitCause::Panicked | ExitCause::Failed => AttemptError::ActorEnded(cause),
        };
        self.end_attempt(attempt_id, Some(running), AttemptOutcome::Failed(error), ctx);
    }

    /// Forgets the servers that wait for an attempt, because another instance is responsible for them now. Those with
    /// provider steps to finish or undo stay.
    pub(super) fn forget_idle(&self) {
        let gone = self.roster().forget_idle(now());
        self.record_finished_steps();
        self.settings.attempts.journal.change(|journal| {
            for identity in gone {
                journal.save(identity, None);
            }
        });
    }

    /// Reports finished and abandoned provider steps to the journal and the log. These steps change other
    /// systems, such as DNS, and are stored for as long as they may have to be undone.
    pub(super) fn record_finished_steps(&self) {
        let finished = self.roster().take_finished_steps();
        let abandoned = self.roster().take_abandoned_steps();
        let context = &self.settings.attempts;

        if !finished.is_empty() {
            context.journal.change(|journal| {
                for host in &finished {
                    journal.drop_steps(host);
                }
            });
        }

        for AbandonedSteps { host, left } in abandoned {
            for step in left {
                context.recorder.step_given_up(host.as_str(), &step.to_string());
            }
        }
    }

    /// Reports the attempt's outcome to `servers`, which tracks servers from their `configure` on.
    pub(super) fn report_to_tracker(&self, identity: &Identity, outcome: &AttemptOutcome) {
        // `must_continue`: `configure` may have been sent, and a later attempt has to finish this one.
        let may_be_configured = self.roster().get(identity).is_some_and(RosterEntry::must_continue);
        self.tracker().fleet_scan.attempt_ended(identity, outcome, may_be_configured);
    }

    /// Records the result of an attempt in the roster, the journal and the log.
    ///
    /// The roster first moves the server to its next state, and returns an `AfterAttempt` that decides what is
    /// recorded. Then `servers` is told, the attempt is added to the journal's history, and its outcome is counted
    /// and logged.
    fn record_end(&self, attempt_id: u64, progress: &AttemptProgress, outcome: AttemptOutcome) {
        let now = now();
        let random = rand::rng().random();
        // Ends the attempt's current step, with the outcome's error if it has one. A deferral has a message, but is no
        // error.
        progress.close(outcome.error().map(AttemptError::message).as_deref(), now);

        let mut roster = self.roster();
        let Some(identity) = roster.host_of(attempt_id).cloned() else { return };
        let Some(entry) = roster.get(&identity) else { return };
        let attempt = entry.attempt();
        let took = now.duration_since(entry.state.since());
        // Moves the server to its next state.
        let after = roster.finish_with(attempt_id, outcome.clone(), progress.helper(), now, random);
        drop(roster);

        self.report_to_tracker(&identity, &outcome);

        // A server that was rolled back has left provisioning mode, but history and metrics must show the failure.
        let rollback_cause = progress.rollback().filter(|_| outcome == AttemptOutcome::Provisioned);
        let is_rolled_back = rollback_cause.is_some();
        let outcome = rollback_cause.unwrap_or(outcome);

        let clocks = self.clocks();
        let journal = &self.settings.attempts.journal;
        let recorder = &self.settings.attempts.recorder;
        let retry_in = match after {
            // The roster no longer has this attempt.
            AfterAttempt::Unknown => return,
            // The server did not answer and may not exist, so the roster has removed it and no attempt is recorded.
            // If it exists, the next discovery finds it again.
            AfterAttempt::Gone => {
                // Counts and logs the removal, as for a server that discovery no longer finds.
                recorder.host_aged_out(identity.as_str());
                return journal.change(|journal| journal.drop_vanished(identity, attempt_id));
            }
            // The machine was not admitted, and too many pending machines are listed already.
            AfterAttempt::Unlisted => {
                recorder.pending_dropped();
                recorder.attempt_ended(identity.as_str(), &outcome, attempt, took, None);
                return journal.change(|journal| journal.drop_vanished(identity, attempt_id));
            }
            // The attempt failed, or the server has to wait, as after a deferral. `None` if the server is given up.
            AfterAttempt::Retry { retry_in } => retry_in,
            // `Done`: nothing is left to do for now. `Requeued`: the server gets another attempt under the same
            // number, for example after a pause. `Elsewhere`: another instance works on the server, so the roster
            // removed it.
            AfterAttempt::Done { .. } | AfterAttempt::Requeued | AfterAttempt::Elsewhere => None,
        };

        // What the server reported and was sent, without secrets, for operators to look up.
        if let Some(details) = progress.take_details() {
            journal.save_details(&identity, details);
        }

        let record = AttemptRecord {
            ending: outcome.result(),
            cause: outcome.cause().map(str::to_owned),
            error: outcome.message(),
            ..progress.attempt(attempt, attempt_id, took, Clocks { now, ..clocks })
        };
        let record = ExplainedAttempt { record, failed_steps: progress.take_failed_steps() };
        let saved = self.roster().saved(&identity, clocks);
        journal.change(|journal| journal.end_attempt(identity.clone(), record, saved, clocks.wall_ms));

        // Only after the attempt's end is recorded: otherwise the journal could contain an unfinished attempt
        // without its steps.
        self.record_finished_steps();

        // The server may have started with its new configuration while the attempt was still waiting for a reply.
        // After a failure, the roster only returns `Done` if the server was seen in service during the attempt. The
        // history above keeps the error, but the counters and the log don't report a failure.
        let serves_despite_error =
            matches!(after, AfterAttempt::Done { .. }) && outcome.error().is_some() && !is_rolled_back;
        let outcome = if serves_despite_error { AttemptOutcome::AlreadyServing } else { outcome };

        self.count_outcome(&outcome);
        recorder.attempt_ended(identity.as_str(), &outcome, attempt, took, retry_in);
        // The server was seen in service before its attempt ended.
        if matches!(after, AfterAttempt::Done { serves: true }) {
            recorder.host_confirmed(identity.as_str(), took);
        }
    }

    /// Adds the end of an attempt to the published counters (`SchedulerSnapshot`, which is not a server's snapshot).
    fn count_outcome(&self, outcome: &AttemptOutcome) {
        if *outcome == AttemptOutcome::Provisioned {
            self.settings.publish.send_modify(|snapshot| snapshot.provisioned += 1);
        } else if outcome.error().is_some() {
            self.settings.publish.send_modify(|snapshot| snapshot.failed += 1);
        }
    }

    /// Pings all threads, and replaces those that are blocked. Returns the numbers of the replaced threads.
    fn ping_threads(&mut self) -> Vec<u64> {
        let mut blocked = Vec::new();
        for thread in &mut self.threads {
            if thread.is_blocked() {
                // Replace the blocked thread, so that new attempts are not affected.
                self.threads_started += 1;
                let old = std::mem::replace(thread, HostThread::start(self.threads_started));
                blocked.push(old.number);
                // The thread and its actors end as soon as it runs again.
                old.handle.stop();
            }
            thread.ping();
        }

        blocked
    }

    /// Ends the attempts whose actor or thread has stopped answering, and pings the others.
    pub(super) fn ping_hosts(&mut self, ctx: &mut Context<Self>) {
        // An interval timer would catch up after this process was frozen, and leave no time for replies.
        ctx.run_later(self.settings.host_ping_every, Self::ping_hosts);

        let blocked = self.ping_threads();
        let is_stuck = |running: &RunningAttempt| {
            running.unanswered >= MISSED_PINGS || blocked.contains(&running.thread)
        };
        // Remove all of them before ending the first one, because ending an attempt can start new ones.
        let stuck: Vec<_> = self.running.extract_if(|_, running| is_stuck(running)).collect();
        for (attempt_id, running) in stuck {
            self.lose_attempt(attempt_id, running, ExitCause::Stuck, ctx);
        }

        for (&attempt_id, running) in &mut self.running {
            running.unanswered += 1;
            ctx.spawn(wrap_future(running.addr.send(Ping)).map(move |answer, me: &mut Self, _| {
                if let (Ok(_), Some(running)) = (answer, me.running.get_mut(&attempt_id)) {
                    running.unanswered = 0;
                }
            }));
        }
    }
}

impl Handler<AttemptReport> for Scheduler {
    type Result = ();

    fn handle(&mut self, AttemptReport { attempt_id, event }: AttemptReport, ctx: &mut Self::Context) {
        match event {
            // The server is slow to answer, so another attempt may start while this one waits.
            AttemptEvent::Silent => {
                self.roster().went_silent(attempt_id);
                self.roster_changed(ctx);
            }
            AttemptEvent::Answered => self.roster().answered(attempt_id),
            // Admission has allowed the machine to use the name that it claims.
            AttemptEvent::Admitted => {
                self.roster().admitted(attempt_id);
                self.roster_changed(ctx);
            }
            AttemptEvent::Ended(end) => {
                // Keeps for the next attempt whether work is left, and a response of the helper that it can reuse.
                self.roster().note_end(attempt_id, end.unfinished, end.reply);
                let running = self.running.remove(&attempt_id);
                self.end_attempt(attempt_id, running, end.outcome, ctx);
            }
        }
    }
}

impl Handler<ChildExited> for Scheduler {
    type Result = ();

    fn handle(&mut self, exited: ChildExited, ctx: &mut Self::Context) {
        let attempt_id = exited.child.generation;
        // An attempt that ended normally has already reported its result and been removed from the list.
        if let Some(running) = self.running.remove(&attempt_id) {
            self.lose_attempt(attempt_id, running, exited.cause, ctx);
        }
    }
}

/// A thread that is shared by the actors of several attempts. The thread is pinged separately, because one blocked
/// actor does not mean that the thread is blocked.
pub(super) struct HostThread {
    pub(super) number: u64,
    handle: ActorThread,
    /// The number of the last ping that the thread has handled.
    answered: Arc<AtomicU32>,
    /// The number of the last ping that was sent.
    asked: u32,
}

impl HostThread {
    pub(super) fn start(number: u64) -> Self {
        Self { number, handle: ActorThread::start(), answered: Arc::new(AtomicU32::new(0)), asked: 0 }
    }

    /// Stops the thread when all these attempts have ended. Checks them once per `every`, and does not wait for
    /// attempts that stopped responding.
    ///
    /// The scheduler calls this when it stops, because an attempt that has configured its server must still restart it.
    /// The method returns at once, and the waiting runs on the thread itself.
    pub(super) fn stop_after(&self, attempts: Vec<Addr<HostProvisioner>>, every: Duration) {
        let thread = self.handle.clone();
        self.handle.spawn(async move {
            let mut left: Vec<_> = attempts.into_iter().map(|attempt_id| (attempt_id, 0)).collect();
            while !left.is_empty() {
                sleep(every).await;
                let pings = left.into_iter().map(|(attempt_id, missed)| async move {
                    match timeout(every, attempt_id.send(Ping)).await {
                        Ok(Ok(_)) => Some((attempt_id, 0)),
                        Err(_) if missed + 1 < MISSED_PINGS => Some((attempt_id, missed + 1)),
                        Ok(Err(_)) | Err(_) => None,
                    }
                });
                left = join_all(pings).await.into_iter().flatten().collect();
            }

            thread.stop();
        });
    }

    fn ping(&mut self) {
        self.asked = self.asked.wrapping_add(1);
        let answered = Arc::clone(&self.answered);
        let asked = self.asked;

        // A thread that has ended counts as blocked.
        self.handle.spawn(async move { answered.store(asked, Ordering::Relaxed) });
    }

    fn is_blocked(&self) -> bool {
        self.asked.wrapping_sub(self.answered.load(Ordering::Relaxed)) >= MISSED_PINGS
    }
}

#[cfg(test)]
mod tests {

    use tokio::sync::oneshot;

    use super::*;

    #[actix::test]
    async fn a_thread_without_attempts_ends_with_all_that_is_on_it() {
        let thread = HostThread::start(1);
        let (on_it, ended) = oneshot::channel::<()>();
        let (start, started) = oneshot::channel();
        thread.handle.spawn(async move {
            let _on_it = on_it;
            start.send(()).unwrap();
            std::future::pending::<()>().await;
        });
        started.await.unwrap();
        thread.stop_after(Vec::new(), Duration::from_millis(10));
        let ended = timeout(Duration::from_secs(20), ended).await.expect("the thread has ended");
        assert!(ended.is_err(), "its work was dropped");
    }
}
