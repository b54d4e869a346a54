//! Starts the actors of cycles, monitors them and handles their results.

use std::sync::Arc;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, WrapFuture};
use quartermaster_proto::choria::Identity;
use rand::RngExt;
use tokio::time::Instant;

use super::actor::{FleetKeeper, RunningCycle};
use super::entry::RosterEntry;
use super::roster::AbandonedSteps;
use super::thread::{HostThread, MISSED_PINGS};
use super::types::{Admission, AfterCycle};
use crate::host::{CycleError, CycleOutcome, CycleProgress, CycleStart, HostProvisioner};
use crate::journal::{AttemptRecord, CycleStarted};
use crate::supervise::{ChildId, ExitCause, ExitNotice, Ping};

impl FleetKeeper {
    pub(super) fn start_cycle(&mut self, admission: Admission, ctx: &mut Context<Self>) {
        let Admission { identity, cycle, attempt, decision, resume, waited } = admission;
        let context = self.settings.cycles.clone();
        let clocks = self.clocks();
        let (server, steps) = {
            let mut roster = self.settings.roster.lock();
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
            resume,
            commit: Arc::clone(&self.commit),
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
    pub(super) fn end_cycle(
        &mut self,
        cycle: u64,
        running: Option<RunningCycle>,
        outcome: CycleOutcome,
        ctx: &mut Context<Self>,
    ) {
        let (span, progress) = running.map_or_else(
            || (tracing::Span::none(), CycleProgress::default()),
            |running| (running.span, running.progress),
        );
        span.in_scope(|| self.record_end(cycle, &progress, outcome));
        if !self.was_leading {
            // Another instance is the leader now, so this one must not continue the server later.
            self.forget_idle();
        }
        self.roster_changed(ctx);
    }

    /// Handles a cycle whose actor ended without a result or was replaced.
    pub(super) fn lose_cycle(
        &mut self,
        cycle: u64,
        running: RunningCycle,
        cause: ExitCause,
        ctx: &mut Context<Self>,
    ) {
        self.settings.cycles.recorder.actor_ended("host", cause, "its server will be retried");
        let error = match cause {
            ExitCause::Stuck => CycleError::ActorStuck,
            ExitCause::Stopped | ExitCause::Panicked | ExitCause::Failed => CycleError::ActorEnded(cause),
        };
        self.end_cycle(cycle, Some(running), CycleOutcome::Failed(error), ctx);
    }

    /// Forgets all servers that are not in a cycle, because another instance is responsible for them now.
    pub(super) fn forget_idle(&self) {
        let gone = self.settings.roster.lock().forget_idle(Instant::now().into_std());
        self.record_finished_steps();
        self.settings.cycles.journal.change(|journal| {
            for identity in gone {
                journal.save(identity, None);
            }
        });
    }

    /// Reports finished and abandoned provider steps to the journal and the log.
    pub(super) fn record_finished_steps(&self) {
        let (finished, abandoned) = {
            let mut roster = self.settings.roster.lock();
            (roster.take_finished_steps(), roster.take_abandoned_steps())
        };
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
        let may_be_configured =
            self.settings.roster.lock().get(identity).is_some_and(RosterEntry::must_continue);
        if let Some(rollout) = &self.settings.cycles.rollout {
            rollout.cycle_ended(identity, outcome, may_be_configured);
        }
    }

    /// Records the result of a cycle in the roster, the journal and the log.
    fn record_end(&self, cycle: u64, progress: &CycleProgress, outcome: CycleOutcome) {
        let (now, random) = (Instant::now().into_std(), rand::rng().random());
        // The helper's message for a deferral is not an error of the step.
        progress.close(outcome.error().map(CycleError::message).as_deref(), now);
        let (identity, attempt, began, after) = {
            let mut roster = self.settings.roster.lock();
            let Some(identity) = roster.host_of(cycle).cloned() else { return };
            let Some(entry) = roster.get(&identity) else { return };
            let (attempt, began) = (entry.attempt(), entry.state.since());
            let after = roster.finish(cycle, outcome.clone(), now, random);
            roster.note_helper(&identity, progress.helper(), now);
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
            AfterCycle::Done { serves } => (None, serves),
            AfterCycle::Retry { retry_in } => (retry_in, false),
            AfterCycle::Requeued | AfterCycle::Elsewhere => (None, false),
        };
        let took = now.duration_since(began);
        let record = AttemptRecord {
            ending: outcome.result(),
            cause: outcome.error().map(|error| error.cause().to_owned()),
            error: outcome.message(),
            ..progress.attempt(attempt, cycle, took, now, clocks.wall_ms)
        };
        let saved = self.settings.roster.lock().saved(&identity, clocks);
        journal.change(|journal| journal.end_cycle(identity.clone(), &record, saved, clocks.wall_ms));
        // Only after the cycle's end is recorded: otherwise the journal could contain an unfinished cycle without its
        // steps.
        self.record_finished_steps();
        // The server may have started with its new configuration while the cycle was still waiting for a reply.
        let is_done = matches!(after, AfterCycle::Done { .. }) && outcome.error().is_some();
        let outcome = if is_done { CycleOutcome::AlreadyServing } else { outcome };
        let (is_provisioned, is_failed) = (outcome == CycleOutcome::Provisioned, outcome.error().is_some());
        self.settings.publish.send_if_modified(|numbers| {
            numbers.provisioned += u64::from(is_provisioned);
            numbers.failed += u64::from(is_failed);
            is_provisioned || is_failed
        });
        recorder.cycle_ended(identity.as_str(), &outcome, attempt, took, retry_in);
        if serves {
            recorder.host_confirmed(identity.as_str(), took);
        }
    }

    pub(super) fn ping_hosts(&mut self, ctx: &mut Context<Self>) {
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
        let mut asked = Vec::with_capacity(self.running.len());
        for (cycle, running) in &mut self.running {
            running.unanswered += 1;
            asked.push((*cycle, running.addr.send(Ping)));
        }
        for (cycle, pong) in asked {
            ctx.spawn(pong.into_actor(self).map(move |answer, me, _| {
                if let (Ok(_), Some(running)) = (answer, me.running.get_mut(&cycle)) {
                    running.unanswered = 0;
                }
            }));
        }
    }
}
