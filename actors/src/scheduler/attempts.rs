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
        let AttemptTurn { identity, attempt_id, attempt, reply, commitment, waited } = turn;
        let context = self.settings.attempts.clone();
        let clocks = self.clocks();

        let (server, steps) = {
            let mut roster = self.roster();
            let existing = roster.get(&identity).and_then(|entry| entry.steps.clone());
            let steps = match existing {
                Some(log) => log,
                // Without provider steps, the roster need not keep a log.
                None if context.settings.features.steps => roster.get_or_create_step_log(&identity),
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
        self.running.insert(attempt_id, RunningAttempt { addr, thread, missed_pings: 0, progress, span });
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
        let forgotten = self.roster().forget_idle(now());
        self.record_finished_steps();
        self.settings.attempts.journal.change(|journal| {
            for identity in forgotten {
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

    /// Reports the attempt's outcome to the `ServerTracker`.
    pub(super) fn report_to_tracker(&self, identity: &Identity, outcome: &AttemptOutcome) {
        let may_be_configured = self.roster().get(identity).is_some_and(RosterEntry::must_continue);
        self.tracker().fleet_scan.attempt_ended(identity, outcome, may_be_configured);
    }

    /// Records the result of an attempt in the roster, the journal and the log.
    fn record_end(&self, attempt_id: u64, progress: &AttemptProgress, outcome: AttemptOutcome) {
        let now = now();
        let random = rand::rng().random();
        // A deferral has a message, but is no error.
        progress.close(outcome.error().map(AttemptError::message).as_deref(), now);

        let mut roster = self.roster();
        let Some(identity) = roster.host_of(attempt_id).cloned() else { return };
        let Some(entry) = roster.get(&identity) else { return };
        let attempt = entry.attempt();
        let took = now.duration_since(entry.state.since());
        let after = roster.finish_with(attempt_id, outcome.clone(), progress.helper(), now, random);
        drop(roster);

        self.report_to_tracker(&identity, &outcome);

        // A server that was rolled back has left provisioning mode, but history and metrics must show the failure.
        let rollback_cause = progress.rollback_cause().filter(|_| outcome == AttemptOutcome::Provisioned);
        let is_rolled_back = rollback_cause.is_some();
        let outcome = rollback_cause.unwrap_or(outcome);

        let clocks = self.clocks();
        let journal = &self.settings.attempts.journal;
        let recorder = &self.settings.attempts.recorder;
        let retry_in = match after {
            AfterAttempt::Unknown => return,
            AfterAttempt::Gone => {
                recorder.host_aged_out(identity.as_str());
                return journal.change(|journal| journal.drop_unanswered_attempt(identity, attempt_id));
            }
            AfterAttempt::TooManyPending => {
                recorder.pending_dropped();
                recorder.attempt_ended(identity.as_str(), &outcome, attempt, took, None);
                return journal.change(|journal| journal.drop_unanswered_attempt(identity, attempt_id));
            }
            AfterAttempt::Retry { retry_in } => retry_in,
            AfterAttempt::Done { .. } | AfterAttempt::Requeued | AfterAttempt::Elsewhere => None,
        };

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
        if matches!(after, AfterAttempt::Done { is_in_service: true }) {
            recorder.host_confirmed(identity.as_str(), took);
        }
    }

    /// Adds the end of an attempt to the published counters.
    fn count_outcome(&self, outcome: &AttemptOutcome) {
        if *outcome == AttemptOutcome::Provisioned {
            self.settings.publish.send_modify(|snapshot| snapshot.provisioned += 1);
        } else if outcome.error().is_some() {
            self.settings.publish.send_modify(|snapshot| snapshot.failed += 1);
        }
    }

    /// Pings all threads, and replaces those that are blocked. Returns the numbers of the replaced threads.
    fn ping_threads(&mut self) -> Vec<u64> {
        let mut blocked_threads = Vec::new();
        for thread in &mut self.threads {
            if thread.is_blocked() {
                // Replace the blocked thread, so that new attempts are not affected.
                self.threads_started += 1;
                let old = std::mem::replace(thread, HostThread::start(self.threads_started));
                blocked_threads.push(old.number);
                // The thread and its actors end as soon as it runs again.
                old.handle.stop();
            }
            thread.ping();
        }

        blocked_threads
    }

    /// Ends the attempts whose actor or thread has stopped answering, and pings the others.
    pub(super) fn ping_attempts(&mut self, ctx: &mut Context<Self>) {
        // An interval timer would catch up after this process was frozen, and leave no time for replies.
        ctx.run_later(self.settings.host_ping_every, Self::ping_attempts);

        let blocked_threads = self.ping_threads();
        let is_stuck = |running: &RunningAttempt| {
            running.missed_pings >= MISSED_PINGS || blocked_threads.contains(&running.thread)
        };
        // Remove all of them before ending the first one, because ending an attempt can start new ones.
        let stuck: Vec<_> = self.running.extract_if(|_, running| is_stuck(running)).collect();
        for (attempt_id, running) in stuck {
            self.lose_attempt(attempt_id, running, ExitCause::Stuck, ctx);
        }

        for (&attempt_id, running) in &mut self.running {
            running.missed_pings += 1;
            ctx.spawn(wrap_future(running.addr.send(Ping)).map(move |answer, me: &mut Self, _| {
                if let (Ok(_), Some(running)) = (answer, me.running.get_mut(&attempt_id)) {
                    running.missed_pings = 0;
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
                self.roster().note_silent(attempt_id);
                self.roster_changed(ctx);
            }
            AttemptEvent::Answered => self.roster().note_answered(attempt_id),
            AttemptEvent::Admitted => {
                self.roster().note_admitted(attempt_id);
                self.roster_changed(ctx);
            }
            AttemptEvent::Ended(end) => {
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
    last_answered_ping: Arc<AtomicU32>,
    last_sent_ping: u32,
}

impl HostThread {
    pub(super) fn start(number: u64) -> Self {
        Self {
            number,
            handle: ActorThread::start(),
            last_answered_ping: Arc::new(AtomicU32::new(0)),
            last_sent_ping: 0,
        }
    }

    /// Stops the thread when all these attempts have ended. Checks them once per `every`, and does not wait for
    /// attempts that stopped responding.
    ///
    /// The scheduler calls this when it stops, because an attempt that has configured its server must still restart it.
    /// The method returns at once, and the waiting runs on the thread itself.
    pub(super) fn stop_after(&self, attempts: Vec<Addr<HostProvisioner>>, every: Duration) {
        let thread = self.handle.clone();
        self.handle.spawn(async move {
            let mut remaining: Vec<_> = attempts.into_iter().map(|addr| (addr, 0)).collect();
            while !remaining.is_empty() {
                sleep(every).await;
                let pings = remaining.into_iter().map(|(addr, missed)| async move {
                    match timeout(every, addr.send(Ping)).await {
                        Ok(Ok(_)) => Some((addr, 0)),
                        Err(_) if missed + 1 < MISSED_PINGS => Some((addr, missed + 1)),
                        Ok(Err(_)) | Err(_) => None,
                    }
                });
                remaining = join_all(pings).await.into_iter().flatten().collect();
            }

            thread.stop();
        });
    }

    fn ping(&mut self) {
        self.last_sent_ping = self.last_sent_ping.wrapping_add(1);
        let last_answered_ping = Arc::clone(&self.last_answered_ping);
        let last_sent_ping = self.last_sent_ping;

        // A thread that has ended counts as blocked.
        self.handle.spawn(async move { last_answered_ping.store(last_sent_ping, Ordering::Relaxed) });
    }

    fn is_blocked(&self) -> bool {
        self.last_sent_ping.wrapping_sub(self.last_answered_ping.load(Ordering::Relaxed)) >= MISSED_PINGS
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
