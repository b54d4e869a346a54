//! How a running instance ends: after a signal, after an operator's drain, or because of a fatal error.
//!
//! A drain waits for all running attempts, a signal gives them a few seconds, and a second signal stops at once. A
//! drain and the first signal also wait for the servers that this instance has reprovisioned, because it has taken them
//! out of service. Those whose attempt is too slow for a signal, or for a leader's successor, are rolled back: they
//! stay locked for two minutes, so no other instance could help. The caller stops the actors afterwards.
//!
//! An attempt can end at a safe point, but not between the requests `configure` and `restart`, which would leave a
//! server with a configuration that it doesn't run. Only a leader's successor may take over there. The run state
//! changes before the attempts are told to end, so that no queued server takes the place of one that gives up.

use std::convert::Infallible;
use std::time::Duration;

use quartermaster_actors::cluster::election::ElectionHandle;
use quartermaster_actors::model::{HostState, Step};
use quartermaster_actors::scheduler::{HostQuery, HostView, SchedulerSnapshot};
use quartermaster_common::cli::out::{same_file, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::notify;
use quartermaster_common::signals::Signals;
use quartermaster_common::supervise::SupervisorHandle;
use quartermaster_common::telemetry::LogTarget;

use super::STOP_WITHIN;
use super::build::AppParts;
use crate::api::ApiContext;

/// Running attempts have this long to finish before a signal ends them at their next safe point, and before a leader
/// leaves them to its successor.
const FINISH_WITHIN: Duration = Duration::from_secs(10);
/// After that, the attempts of reprovisioned servers have this long to send the `configure` that rolls them back.
const ROLLBACK_WITHIN: Duration = Duration::from_secs(15);
/// A leader waits this long for the reply to `configure` or `restart` before it hands over.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Time limit for writing the servers' changed records to the shared bucket.
const SHARE_WITHIN: Duration = Duration::from_secs(2);
/// Time between two log lines about an operator's drain.
const DRAIN_LOG_EVERY: Duration = Duration::from_secs(30);
/// Time between two checks of what a drain waits for.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Logs why the process ends. If the log doesn't go to standard error, the message is also printed there, for
/// whoever started the service.
pub(super) fn fatal(log: &LogTarget, why: &str) {
    tracing::error!(component = "app", "{why}");

    let logs_to_stderr = match log {
        LogTarget::Stderr => true,
        LogTarget::Stdout => same_file(std::io::stdout(), std::io::stderr()),
        LogTarget::File(_) | LogTarget::Discard => false,
    };
    if !logs_to_stderr {
        say(&format!("error: {why}\n"));
    }
}

/// The signals that stop an instance.
pub trait SignalSource {
    /// Waits for the next signal and returns its name.
    fn next(&mut self) -> impl Future<Output = &'static str>;
}

impl SignalSource for Signals {
    fn next(&mut self) -> impl Future<Output = &'static str> {
        Self::next(self)
    }
}

/// How to stop the actors.
pub(super) enum ShutdownMode {
    /// In order, after the attempts in flight have finished, or after a fatal error.
    Orderly(Exit),
    /// Immediately, after a second signal.
    Immediate,
}

/// Waits until something ends the instance, then for the attempts in flight.
pub(super) struct Shutdown<'a> {
    pub parts: &'a AppParts,
    pub supervisor: &'a SupervisorHandle,
    pub api: &'a ApiContext,
    pub log: &'a LogTarget,
}

impl Shutdown<'_> {
    pub(super) async fn wait(&self, signals: &mut impl SignalSource) -> ShutdownMode {
        let work = async {
            tokio::select! {
                signal = signals.next() => self.stop(signal, signals).await,
                () = self.api.drain.cancelled() => self.drain(signals).await,
                failed = self.supervisor_failure() => failed,
            }
        };
        let mode = tokio::select! {
            mode = work => mode,
            never = self.pass_on_leadership() => match never {},
        };

        notify::stopping();
        if matches!(mode, ShutdownMode::Orderly(_)) {
            self.share_records().await;
        }
        mode
    }

    /// Each record was written before its `configure`, so other instances can do without the latest changes.
    async fn share_records(&self) {
        drop(tokio::time::timeout(SHARE_WITHIN, self.parts.tracker.write_records()).await);
    }

    /// A leader that takes no new servers holds up its whole cluster, so it doesn't wait long for its last attempts if
    /// another instance can repeat them.
    async fn pass_on_leadership(&self) -> Infallible {
        let AppParts { cluster, control, .. } = self.parts;
        if let Some(election) = &cluster.election {
            drop(control.subscribe().wait_for(|state| state.draining).await);
            tokio::time::sleep(FINISH_WITHIN).await;
            self.share_records().await;

            self.wait_for_successor(election).await;
            self.roll_back_reprovisioned().await;
            self.wait_for_successor(election).await;
            cluster.leave(STOP_WITHIN).await;
        }
        std::future::pending().await
    }

    async fn wait_for_successor(&self, election: &ElectionHandle) {
        while !election.has_successor() || self.must_keep_leading().await {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Gives the running attempts of reprovisioned servers the time to finish, or else to roll them back.
    async fn roll_back_reprovisioned(&self) {
        let tracker = &self.parts.tracker;
        tracker.stop_waiting_for_helper();

        let is_awaited =
            |host: &HostView| may_soon_be_configured(host) && tracker.has_rollback_target(&host.identity);
        let all_are_back = async {
            while self.hosts_in_attempt().await.is_some_and(|hosts| hosts.iter().any(is_awaited)) {
                tokio::time::sleep(POLL_EVERY).await;
            }
        };
        drop(tokio::time::timeout(ROLLBACK_WITHIN, all_are_back).await);
    }

    /// `None` if they can't all be listed.
    async fn hosts_in_attempt(&self) -> Option<Vec<HostView>> {
        let query =
            HostQuery { state: Some(HostState::Provisioning), most: usize::MAX, ..HostQuery::default() };
        let page = self.parts.scheduler.hosts(query).await.ok()?;
        page.next.is_none().then_some(page.hosts)
    }

    async fn must_keep_leading(&self) -> bool {
        // During an operator's pause, the successor would finish no attempt, and this leader delays nothing.
        if self.parts.control.state().paused.is_some_and(|pause| !pause.automatic) {
            return true;
        }

        self.hosts_in_attempt().await.is_none_or(|hosts| hosts.iter().any(needs_this_instance))
    }

    /// Completes when the supervisor has ended.
    async fn supervisor_failure(&self) -> ShutdownMode {
        let ended = self.supervisor.ended().await;
        fatal(self.log, &format!("the process cannot continue: {ended}"));
        ShutdownMode::Orderly(Exit::Failure)
    }

    /// An operator's drain: finishes all attempts in flight without a time limit. A signal shortens it.
    async fn drain(&self, signals: &mut impl SignalSource) -> ShutdownMode {
        tracing::info!(
            component = "control",
            "Draining: accepting no new servers, finishing those in progress"
        );
        tokio::select! {
            () = self.wait_and_log_progress() => ShutdownMode::Orderly(Exit::Success),
            signal = signals.next() => self.stop(signal, signals).await,
            failed = self.supervisor_failure() => failed,
        }
    }

    async fn wait_and_log_progress(&self) {
        while tokio::time::timeout(DRAIN_LOG_EVERY, self.wait_until_idle()).await.is_err() {
            let in_flight =
                self.parts.scheduler.snapshot().counts.provisioning + self.parts.tracker.reprovisioned();
            tracing::info!(component = "control", in_flight, "Draining: {in_flight} servers in progress");
        }
    }

    /// Waits until no attempt is running, and all servers that were reprovisioned have returned.
    async fn wait_until_idle(&self) {
        let mut snapshots = self.parts.scheduler.subscribe();
        while snapshots.wait_for(is_idle).await.is_ok() && self.parts.tracker.reprovisioned() > 0 {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Handles the first signal.
    async fn stop(&self, signal: &'static str, signals: &mut impl SignalSource) -> ShutdownMode {
        // Not sent when a drain starts, because the service manager's stop timeout runs from this
        // notification.
        notify::stopping();
        self.parts.control.drain();
        tracing::info!(
            component = "app",
            signal,
            "stopping: accepting no new servers, finishing those in progress"
        );

        tokio::select! {
            () = self.finish() => ShutdownMode::Orderly(Exit::Success),
            signal = signals.next() => {
                tracing::warn!(component = "app", signal, "stopping immediately after a second signal");
                ShutdownMode::Immediate
            }
            failed = self.supervisor_failure() => failed,
        }
    }

    /// Waits for the attempts in flight: first for all of them, for a limited time, then for those of reprovisioned
    /// servers, and then only for those between `configure` and `restart`.
    async fn finish(&self) {
        let AppParts { control, scheduler, .. } = self.parts;
        let mut snapshots = scheduler.subscribe();
        if tokio::time::timeout(FINISH_WITHIN, self.wait_until_idle()).await.is_ok() {
            return;
        }
        self.roll_back_reprovisioned().await;

        tracing::info!(
            component = "app",
            in_flight = scheduler.snapshot().counts.provisioning,
            "stopping provisioning attempts at their next safe point"
        );
        // Before the attempts are told to end, so that no queued host takes the place of an attempt that gives up.
        control.end();

        loop {
            // Repeated, because the actor that runs the attempts may have been restarted since.
            if let Err(refused) = scheduler.end_attempts() {
                tracing::debug!(component = "app", "{refused}");
            }
            if tokio::time::timeout(FINISH_WITHIN, snapshots.wait_for(is_idle)).await.is_ok() {
                return;
            }

            tracing::info!(
                component = "app",
                in_flight = scheduler.snapshot().counts.provisioning,
                "waiting for servers that are configured but not yet restarted; a second signal stops immediately"
            );
        }
    }
}

/// Provider steps are only in our journal, and a server that answers must not be left half configured.
fn needs_this_instance(host: &HostView) -> bool {
    is_at_step(host, &[Step::Before, Step::After, Step::Undo])
        || (is_at_step(host, &[Step::Configure, Step::Restart]) && may_still_answer(host))
}

/// A wait for the helper or a provider step ends with the rollback. Waiting for a silent machine would only delay the
/// stop.
fn may_soon_be_configured(host: &HostView) -> bool {
    is_at_step(host, &[Step::Helper, Step::Before, Step::After]) || may_still_answer(host)
}

fn is_at_step(host: &HostView, steps: &[Step]) -> bool {
    steps.iter().any(|step| host.step.as_deref() == Some(step.name()))
}

fn may_still_answer(host: &HostView) -> bool {
    host.in_step_ms.is_some_and(|ms| Duration::from_millis(ms) < ANSWER_WITHIN)
}

const fn is_idle(scheduler: &SchedulerSnapshot) -> bool {
    scheduler.counts.provisioning == 0
}
