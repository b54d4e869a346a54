//! Starts the actors of cycles, monitors them and their threads, and handles their results.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use actix::fut::wrap_future;
use actix::{Actor, ActorFutureExt, Addr, AsyncContext, Context, Handler};
use actix_rt::Arbiter;
use futures::future::join_all;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::supervise::{ChildExited, ChildId, ExitCause, ExitNotice, Ping};
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::roster::AbandonedSteps;
use super::{Admission, AfterCycle, FleetKeeper, RosterEntry, RunningCycle, now};
use crate::host::{CycleEvent, CycleProgress, CycleReport, CycleStart, HostProvisioner};
use crate::journal::{AttemptRecord, Clocks, CycleStarted};
use crate::model::{CycleError, CycleOutcome};

/// An actor or thread that has missed this many pings is considered blocked.
const MISSED_PINGS: u32 = 3;

impl FleetKeeper {
    pub(super) fn start_cycle(&mut self, admission: Admission, ctx: &mut Context<Self>) {
        let Admission { identity, cycle, attempt, decision, commitment, waited } = admission;
        let context = self.settings.cycles.clone();
        let clocks = self.clocks();
        let (server, steps) = {
            let mut roster = self.roster();
            // Create a step log in the roster only if steps are enabled. Otherwise use an existing one.
            let known = roster.get(&identity).and_then(|entry| entry.steps.clone());
            let steps = match known {
                None if context.settings.features.steps => roster.step_log(&identity),
                known => known.unwrap_or_default(),
            };
            (roster.saved(&identity, clocks), steps)
        };
        if let Some(server) = server {
            let started = CycleStarted { cycle, attempt, at_ms: clocks.wall_ms, server };
            context.journal.change(|journal| journal.start_cycle(identity.clone(), started));
        }
        // One span per cycle. All log messages of the cycle are inside it, so they contain the host and the attempt.
        let span = tracing::info_span!(parent: None, "cycle", host = %identity, attempt);
        span.in_scope(|| context.recorder.cycle_started(identity.as_str(), attempt, waited));
        let progress = CycleProgress::default();
        let address = ctx.address();
        let notice =
            ExitNotice::new(ChildId { name: "host", generation: cycle }, address.clone().recipient());
        let start = CycleStart {
            identity,
            number: cycle,
            context,
            decision,
            commitment,
            progress: progress.clone(),
            steps,
            owner: address.recipient(),
            span: span.clone(),
        };
        let thread = self.next_thread.checked_rem(self.threads.len()).unwrap_or_default();
        self.next_thread = self.next_thread.wrapping_add(1);
        let (addr, thread) = match self.threads.get(thread) {
            Some(thread) => {
                let start = move |_: &mut Context<_>| HostProvisioner::new(start, notice);
                (HostProvisioner::start_in_arbiter(&thread.arbiter.handle(), start), thread.number)
            }
            None => (HostProvisioner::new(start, notice).start(), 0),
        };
        self.running.insert(cycle, RunningCycle { addr, thread, unanswered: 0, progress, span });
    }

    /// Handles the end of a cycle. `running` is `None` if the roster has replaced it.
    fn end_cycle(
        &mut self,
        cycle: u64,
        running: Option<RunningCycle>,
        outcome: CycleOutcome,
        ctx: &mut Context<Self>,
    ) {
        if let Some(RunningCycle { span, progress, .. }) = running {
            span.in_scope(|| self.record_end(cycle, &progress, outcome));
        }
        if !self.was_leading {
            // Another instance is the leader now, so this one must not continue the server later.
            self.forget_idle();
        }
        self.roster_changed(ctx);
    }

    /// Handles a cycle whose actor ended without a result or was replaced.
    fn lose_cycle(&mut self, cycle: u64, running: RunningCycle, cause: ExitCause, ctx: &mut Context<Self>) {
        self.settings.cycles.recorder.actor_ended("host", cause, "its server will be retried");
        let error = match cause {
            ExitCause::Stuck => CycleError::ActorStuck,
            ExitCause::Stopped | ExitCause::Panicked | ExitCause::Failed => CycleError::ActorEnded(cause),
        };
        self.end_cycle(cycle, Some(running), CycleOutcome::Failed(error), ctx);
    }

    /// Forgets all servers that are not in a cycle, because another instance is responsible for them now.
    pub(super) fn forget_idle(&self) {
        let gone = self.roster().forget_idle(now());
        self.record_finished_steps();
        self.settings.cycles.journal.change(|journal| {
            for identity in gone {
                journal.save(identity, None);
            }
        });
    }

    /// Reports finished and abandoned provider steps to the journal and the log.
    pub(super) fn record_finished_steps(&self) {
        let finished = self.roster().take_finished_steps();
        let abandoned = self.roster().take_abandoned_steps();
        let context = &self.settings.cycles;
        if !finished.is_empty() {
            context.journal.change(|journal| finished.iter().for_each(|host| journal.drop_steps(host)));
        }
        for AbandonedSteps { host, left } in abandoned {
            for left in left {
                context.recorder.step_given_up(host.as_str(), &left.to_string());
            }
        }
    }

    pub(super) fn report_to_rollout(&self, identity: &Identity, outcome: &CycleOutcome) {
        let may_be_configured = self.roster().get(identity).is_some_and(RosterEntry::must_continue);
        self.rollout().census.cycle_ended(identity, outcome, may_be_configured);
    }

    /// Records the result of a cycle in the roster, the journal and the log.
    fn record_end(&self, cycle: u64, progress: &CycleProgress, outcome: CycleOutcome) {
        let (now, random) = (now(), rand::rng().random());
        // The helper's message for a deferral is not an error of the step.
        progress.close(outcome.error().map(CycleError::message).as_deref(), now);
        let (identity, attempt, began, after) = {
            let mut roster = self.roster();
            let Some(identity) = roster.host_of(cycle).cloned() else { return };
            let Some(entry) = roster.get(&identity) else { return };
            let (attempt, began) = (entry.attempt(), entry.state.since());
            let after = roster.finish(cycle, outcome.clone(), now, random);
            roster.complete_failure(&identity, progress, now);
            (identity, attempt, began, after)
        };
        self.report_to_rollout(&identity, &outcome);
        let clocks = self.clocks();
        let (journal, recorder) = (&self.settings.cycles.journal, &self.settings.cycles.recorder);
        let (retry_in, serves) = match after {
            AfterCycle::Unknown => return,
            AfterCycle::Gone => {
                recorder.host_aged_out(identity.as_str());
                return journal.change(|journal| journal.drop_vanished(identity, cycle));
            }
            AfterCycle::Unlisted => {
                recorder.pending_dropped();
                recorder.cycle_ended(identity.as_str(), &outcome, attempt, now.duration_since(began), None);
                return journal.change(|journal| journal.drop_vanished(identity, cycle));
            }
            AfterCycle::Done { serves } => (None, serves),
            AfterCycle::Retry { retry_in } => (retry_in, false),
            AfterCycle::Requeued | AfterCycle::Elsewhere => (None, false),
        };
        if let Some(details) = progress.take_details() {
            journal.save_details(&identity, details);
        }
        let took = now.duration_since(began);
        let record = AttemptRecord {
            ending: outcome.result(),
            cause: outcome.cause().map(str::to_owned),
            error: outcome.message(),
            ..progress.attempt(attempt, cycle, took, Clocks { now, ..clocks })
        };
        let saved = self.roster().saved(&identity, clocks);
        journal.change(|journal| journal.end_cycle(identity.clone(), &record, saved, clocks.wall_ms));
        // Only after the cycle's end is recorded: otherwise the journal could contain an unfinished cycle without its
        // steps.
        self.record_finished_steps();
        // The server may have started with its new configuration while the cycle was still waiting for a reply.
        let is_done = matches!(after, AfterCycle::Done { .. }) && outcome.error().is_some();
        let outcome = if is_done { CycleOutcome::AlreadyServing } else { outcome };
        let (is_provisioned, is_failed) = (outcome == CycleOutcome::Provisioned, outcome.error().is_some());
        self.settings.publish.send_if_modified(|snapshot| {
            snapshot.provisioned += u64::from(is_provisioned);
            snapshot.failed += u64::from(is_failed);
            is_provisioned || is_failed
        });
        recorder.cycle_ended(identity.as_str(), &outcome, attempt, took, retry_in);
        if serves {
            recorder.host_confirmed(identity.as_str(), took);
        }
    }

    pub(super) fn ping_hosts(&mut self, ctx: &mut Context<Self>) {
        // Not an interval: after this process was frozen, that would catch up without leaving time for replies.
        ctx.run_later(self.settings.host_ping_every, Self::ping_hosts);
        let mut blocked = Vec::new();
        for thread in &mut self.threads {
            if thread.is_blocked() {
                // Replace the blocked thread, so that new cycles are not affected.
                self.threads_started += 1;
                let old = std::mem::replace(thread, HostThread::start(self.threads_started));
                blocked.push(old.number);
                // The thread and its actors end as soon as it runs again.
                old.arbiter.stop();
            }
            thread.ping();
        }
        let is_stuck =
            |running: &RunningCycle| running.unanswered >= MISSED_PINGS || blocked.contains(&running.thread);
        // Remove all of them before ending the first one, because ending a cycle can start new ones.
        let stuck: Vec<_> = self.running.extract_if(|_, running| is_stuck(running)).collect();
        for (cycle, running) in stuck {
            self.lose_cycle(cycle, running, ExitCause::Stuck, ctx);
        }
        for (&cycle, running) in &mut self.running {
            running.unanswered += 1;
            ctx.spawn(wrap_future(running.addr.send(Ping)).map(move |answer, me: &mut Self, _| {
                if let (Ok(_), Some(running)) = (answer, me.running.get_mut(&cycle)) {
                    running.unanswered = 0;
                }
            }));
        }
    }
}

impl Handler<CycleReport> for FleetKeeper {
    type Result = ();

    fn handle(&mut self, CycleReport { cycle, event }: CycleReport, ctx: &mut Self::Context) {
        match event {
            CycleEvent::Silent => {
                self.roster().went_silent(cycle);
                self.roster_changed(ctx);
            }
            CycleEvent::Answered => self.roster().answered(cycle),
            CycleEvent::Admitted => {
                self.roster().admitted(cycle);
                self.roster_changed(ctx);
            }
            CycleEvent::Ended(end) => {
                self.roster().note_end(cycle, end.unfinished, end.decision);
                let running = self.running.remove(&cycle);
                self.end_cycle(cycle, running, end.outcome, ctx);
            }
        }
    }
}

impl Handler<ChildExited> for FleetKeeper {
    type Result = ();

    fn handle(&mut self, exited: ChildExited, ctx: &mut Self::Context) {
        let cycle = exited.child.generation;
        // A cycle that ended normally has already reported its result and been removed from the list.
        if let Some(running) = self.running.remove(&cycle) {
            self.lose_cycle(cycle, running, exited.cause, ctx);
        }
    }
}

/// A thread that is shared by the actors of several cycles. It is pinged separately, because one blocked actor does not
/// mean that the thread is blocked.
pub(super) struct HostThread {
    pub(super) number: u64,
    arbiter: Arbiter,
    answered: Arc<AtomicU32>,
    asked: u32,
}

impl HostThread {
    pub(super) fn start(number: u64) -> Self {
        Self { number, arbiter: Arbiter::new(), answered: Arc::new(AtomicU32::new(0)), asked: 0 }
    }

    /// Stops the thread when all these cycles have ended. Checks them once per `every`, and does not wait for cycles
    /// that stopped responding.
    pub(super) fn stop_after(&self, cycles: Vec<Addr<HostProvisioner>>, every: Duration) {
        // Fails only if the thread has already ended.
        let _ = self.arbiter.spawn(async move {
            let mut left: Vec<_> = cycles.into_iter().map(|cycle| (cycle, 0)).collect();
            while !left.is_empty() {
                sleep(every).await;
                let pings = left.into_iter().map(|(cycle, missed)| async move {
                    match timeout(every, cycle.send(Ping)).await {
                        Ok(Ok(_)) => Some((cycle, 0)),
                        Err(_) if missed + 1 < MISSED_PINGS => Some((cycle, missed + 1)),
                        Ok(Err(_)) | Err(_) => None,
                    }
                });
                left = join_all(pings).await.into_iter().flatten().collect();
            }
            Arbiter::current().stop();
        });
    }

    fn ping(&mut self) {
        self.asked = self.asked.wrapping_add(1);
        let (answered, asked) = (Arc::clone(&self.answered), self.asked);
        // Fails only if the thread has ended. It then counts as blocked.
        let _ = self.arbiter.spawn_fn(move || answered.store(asked, Ordering::Relaxed));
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
    async fn a_thread_without_cycles_ends_with_all_that_is_on_it() {
        let thread = HostThread::start(1);
        let (on_it, ended) = oneshot::channel::<()>();
        let kept = thread.arbiter.spawn(async move {
            let _on_it = on_it;
            std::future::pending::<()>().await;
        });
        assert!(kept);
        thread.stop_after(Vec::new(), Duration::from_millis(10));
        let ended = timeout(Duration::from_secs(20), ended).await.expect("the thread has ended");
        assert!(ended.is_err(), "its work was dropped");
    }
}
