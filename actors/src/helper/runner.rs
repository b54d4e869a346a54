//! The actor that runs helpers, in the order of the requests. A semaphore of slots limits how many run at once.
//!
//! Requests come from [`super::HelperHandle`], and each becomes a task of the [`HelperRunner`] actor. Dropping the
//! runner ends these tasks and kills their process groups. The permits that limit the queue belong to the callers, so
//! they aren't lost when the actor restarts. Dry runs, which preflight checks request, may only use some of the slots
//! and yield to real runs.
//!
//! A caller first takes one of `queue_permits` or `dry_run_permits` in the handle, and its task then waits here for
//! a slot. `run.rs` starts the process or calls the provider.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use actix::{Actor, Context, Handler, Message};
use quartermaster_common::child::Orphans;
use quartermaster_common::supervise::ExitNotice;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperInput, HelperReply, dry_run_obstacle};
use quartermaster_providers::provider::{ProviderHandle, declared_schema};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;
use zeroize::Zeroizing;

use super::run::{HelperError, execute, helper_error_of_call, provision, wait_until_paused_without_process};
use super::{DryRun, FailedRun, HelperRun, HelperSettings};
use crate::control::RunStateReceiver;
use crate::metrics::Recorder;
use crate::rules::{Rules, RulesDecision};

/// How long to retry if a helper can't be started, since its file may be being replaced.
const START_RETRY_LIMIT: Duration = Duration::from_secs(5);
const START_RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long a dry run yields to real ones. Then it queues like them, or a rush of new machines would delay all
/// renewals.
const DRY_RUN_MAX_YIELD: Duration = Duration::from_secs(10);
/// How often a waiting dry run looks for a slot that no real run wants.
const DRY_RUN_POLL: Duration = Duration::from_millis(20);

/// What produces the configuration in a run.
enum HelperKind {
    Process,
    Provider(ProviderHandle),
    Rules(Arc<Rules>),
}

/// What survives a restart of the runner.
pub struct HelperParts {
    pub(super) settings: HelperSettings,
    run_state: RunStateReceiver,
    recorder: Recorder,
    orphans: Orphans,
    pub(super) running: RunCounter,
    pub(super) queued: RunCounter,
    kind: HelperKind,
    /// One permit for each caller that runs or waits. Callers hold them, so they aren't lost with the runner.
    pub(super) queue_permits: Semaphore,
    /// One permit for each dry run that runs or waits for a slot. There are at most half as many as there are slots,
    /// but at least one.
    pub(super) dry_run_permits: Semaphore,
}

impl HelperParts {
    pub fn new(
        settings: HelperSettings,
        run_state: RunStateReceiver,
        recorder: Recorder,
        orphans: Orphans,
    ) -> Self {
        let queue_permits = settings.slots.get().saturating_add(settings.queue).min(Semaphore::MAX_PERMITS);

        Self {
            dry_run_permits: Semaphore::new(settings.dry_run_slots()),
            settings,
            run_state,
            recorder,
            orphans,
            running: RunCounter::default(),
            queued: RunCounter::default(),
            kind: HelperKind::Process,
            queue_permits: Semaphore::new(queue_permits),
        }
    }

    /// Fails if this instance is stopping or paused. During a pause, helpers still run while servers that we have
    /// reprovisioned need a configuration.
    fn check_not_paused(&self) -> Result<(), HelperError> {
        if self.run_state.borrow().may_start_helpers() {
            Ok(())
        } else {
            Err(HelperError::Paused { program: self.settings.name() })
        }
    }

    /// Uses a provider as the helper: each run is a call to it.
    #[must_use]
    pub fn provided(mut self, provider: ProviderHandle) -> Self {
        self.kind = HelperKind::Provider(provider);
        self
    }

    pub(super) fn rules(&self) -> Option<&Rules> {
        if let HelperKind::Rules(rules) = &self.kind { Some(rules) } else { None }
    }

    /// Uses rules as the helper.
    #[must_use]
    pub fn with_rules(mut self, rules: Arc<Rules>) -> Self {
        self.kind = HelperKind::Rules(rules);
        self
    }
}

/// Rules need no JSON, so an input is only encoded for a helper process or a provider.
pub enum RunInput {
    Json(Zeroizing<Vec<u8>>),
    Plain(Box<HelperInput>),
}

impl RunInput {
    fn into_json(self) -> Zeroizing<Vec<u8>> {
        match self {
            Self::Json(json) => json,
            Self::Plain(input) => Zeroizing::new(input.to_json()),
        }
    }
}

/// Adds a run to the queue. If the caller goes away, the run is skipped or stopped.
#[derive(Message)]
#[rtype(result = "()")]
pub struct QueueRun {
    pub identity: Identity,
    pub input: RunInput,
    /// When the caller began to wait.
    pub since: Instant,
    /// The tracing span of the caller's attempt to provision the server.
    pub attempt_span: tracing::Span,
    pub answer: oneshot::Sender<Result<HelperRun, FailedRun>>,
}

/// A dry run for a preflight check. It is neither counted nor logged, and a pause doesn't stop it.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct QueueDryRun {
    pub identity: Identity,
    pub input: Zeroizing<Vec<u8>>,
    pub answer: oneshot::Sender<Result<DryRun, HelperError>>,
}

/// A fail point: the run for this host panics when its helper writes its first line to standard error, while
/// its process is running.
#[cfg(feature = "testing")]
#[derive(Debug, Clone, Message)]
#[rtype(result = "()")]
pub struct PanicInRun(pub Identity);

/// The helper runner. Each run is a separate task, so a panic only affects that run. Dropping the runner ends
/// the tasks and kills their process groups.
pub struct HelperRunner {
    parts: Arc<HelperParts>,
    slots: Arc<Semaphore>,
    runs: JoinSet<()>,
    /// Only the fail point `PanicInRun` sets this.
    panic_for: Option<Identity>,
    _notice: Option<ExitNotice>,
}

impl HelperRunner {
    /// Creates a runner. `notice` tells its owner when it ends.
    pub(super) fn new(parts: Arc<HelperParts>, notice: Option<ExitNotice>) -> Self {
        let slots = Arc::new(Semaphore::new(parts.settings.slots.get().min(Semaphore::MAX_PERMITS)));
        Self { parts, slots, runs: JoinSet::new(), panic_for: None, _notice: notice }
    }
}

impl Actor for HelperRunner {
    type Context = Context<Self>;

    fn started(&mut self, _: &mut Self::Context) {
        if let HelperKind::Rules(rules) = &self.parts.kind {
            // This task reads the rules again when their files change.
            self.runs.spawn_local(Arc::clone(rules).watch());
        }
    }
}

quartermaster_common::supervised!(HelperRunner);

impl Handler<QueueRun> for HelperRunner {
    type Result = ();

    fn handle(&mut self, run: QueueRun, _: &mut Self::Context) {
        // Finished tasks stay in the set until they are joined.
        while self.runs.try_join_next().is_some() {}

        let must_panic = self.panic_for.take_if(|host| *host == run.identity).is_some();

        let attempt_span = run.attempt_span.clone();
        let parts = Arc::clone(&self.parts);
        let slots = Arc::clone(&self.slots);
        self.runs.spawn_local(wait_and_run(parts, slots, run, must_panic).instrument(attempt_span));
    }
}

impl Handler<QueueDryRun> for HelperRunner {
    type Result = ();

    fn handle(&mut self, QueueDryRun { identity, input, mut answer }: QueueDryRun, _: &mut Self::Context) {
        while self.runs.try_join_next().is_some() {}

        let parts = Arc::clone(&self.parts);
        let slots = Arc::clone(&self.slots);
        self.runs.spawn_local(async move {
            let reply = tokio::select! {
                reply = dry_run(&parts, &slots, identity.as_str(), input) => reply,
                () = answer.closed() => return,
            };
            let _ = answer.send(reply);
        });
    }
}

#[cfg(feature = "testing")]
impl Handler<PanicInRun> for HelperRunner {
    type Result = ();

    fn handle(&mut self, host: PanicInRun, _: &mut Self::Context) {
        self.panic_for = Some(host.0);
    }
}

/// Waits for a slot, in the order of the requests, and runs the helper. Ends early if the caller goes away.
async fn wait_and_run(parts: Arc<HelperParts>, slots: Arc<Semaphore>, mut run: QueueRun, must_panic: bool) {
    let queued = parts.queued.enter();
    let slot = tokio::select! {
        slot = slots.acquire() => slot,
        () = run.answer.closed() => return,
    };
    drop(queued);

    // Boxed, so that waiting runs need little memory.
    Box::pin(run_and_answer(&parts, run, must_panic)).await;
    drop(slot);
}

/// Runs the helper for one caller. If the caller goes away, the helper is stopped.
async fn run_and_answer(parts: &HelperParts, mut run: QueueRun, must_panic: bool) {
    let started = Instant::now();
    let waited = started.duration_since(run.since);
    let host = run.identity.to_string();

    let running = parts.running.enter();
    let result = tokio::select! {
        result = produce_reply(parts, &host, run.input, must_panic) => result,
        () = run.answer.closed() => return,
    };

    let took = started.elapsed();
    let error = result.as_ref().err().map(HelperError::chain);
    if parts.rules().is_some() {
        parts.recorder.rules_ended(&host, took, waited, error.as_deref());
    } else {
        parts.recorder.helper_ended(&host, took, waited, error.as_deref());
    }
    drop(running);

    // Only a process has an exit status to show to operators.
    let exited = matches!(parts.kind, HelperKind::Process);
    let answer = match result {
        Ok((reply, stderr_tail)) => Ok(HelperRun { reply, exited, took, waited, stderr_tail }),
        Err(error) => Err(FailedRun { error, took }),
    };
    let _ = run.answer.send(answer);
}

/// Returns the helper's response and the lines that explain it: the end of a process's standard error, or the rules
/// that have matched.
async fn produce_reply(
    parts: &HelperParts,
    host: &str,
    input: RunInput,
    must_panic: bool,
) -> Result<(HelperReply, Vec<String>), HelperError> {
    let settings = &parts.settings;
    parts.check_not_paused()?;

    match &parts.kind {
        HelperKind::Process => run_process(parts, host, &input.into_json(), must_panic).await,
        HelperKind::Provider(provider) => {
            fail_point(must_panic);
            tokio::select! {
                reply = provision(settings, provider, host, input.into_json()) => Ok((reply?, Vec::new())),
                () = wait_until_paused_without_process(provider, parts.run_state.clone()) => {
                    Err(HelperError::Paused { program: settings.name() })
                }
            }
        }
        HelperKind::Rules(rules) => {
            let RulesDecision { tried_rules, reply } = match input {
                RunInput::Json(json) => rules.decide(&json).await,
                RunInput::Plain(input) => rules.decide_on(&input).await,
            };
            let matched = tried_rules.iter().filter(|rule| rule.matches).map(ToString::to_string);
            Ok((reply?.reply, matched.collect()))
        }
    }
}

/// Yields to real runs for up to `DRY_RUN_MAX_YIELD`, takes a slot, and runs the helper without logs or metrics.
async fn dry_run(
    parts: &HelperParts,
    slots: &Semaphore,
    host: &str,
    input: Zeroizing<Vec<u8>>,
) -> Result<DryRun, HelperError> {
    // The semaphore gives a freed slot to the runs that wait, so one is only available while there are none.
    let yield_until = Instant::now() + DRY_RUN_MAX_YIELD;
    while slots.available_permits() == 0 && Instant::now() < yield_until {
        sleep(DRY_RUN_POLL).await;
    }
    let _slot = slots.acquire().await;

    let settings = &parts.settings;
    let reply = match &parts.kind {
        HelperKind::Process => settings.reply_of(&execute(settings, &parts.orphans, &input, drop).await?)?,
        HelperKind::Provider(provider) => {
            // A provider only receives the attributes that its schema declares. Without `dry_run` among them, it would
            // take this run for a real one, so it is not called.
            let schema =
                declared_schema(provider).await.map_err(|error| helper_error_of_call(settings, error))?;
            if let Some(why) = dry_run_obstacle(&schema) {
                return Ok(DryRun::Withheld(why));
            }
            provision(settings, provider, host, input).await?
        }
        HelperKind::Rules(rules) => rules.decide(&input).await.reply?.reply,
    };
    Ok(DryRun::Replied(Box::new(reply)))
}

/// Runs the helper as a process. A failed start is retried for [`START_RETRY_LIMIT`].
async fn run_process(
    parts: &HelperParts,
    host: &str,
    input: &[u8],
    must_panic: bool,
) -> Result<(HelperReply, Vec<String>), HelperError> {
    let settings = &parts.settings;
    let retry_until = Instant::now() + START_RETRY_LIMIT;

    loop {
        let log = |line: String| {
            fail_point(must_panic);
            parts.recorder.helper_wrote_to_stderr(host, &line);
        };
        let run = execute(settings, &parts.orphans, input, log).await;
        let result = run.and_then(|run| Ok((settings.reply_of(&run)?, run.stderr)));
        if !matches!(result, Err(HelperError::Start { .. })) || Instant::now() >= retry_until {
            return result;
        }

        sleep(START_RETRY_DELAY).await;
        parts.check_not_paused()?;
    }
}

/// Panics in tests. Never armed without the feature `testing`.
fn fail_point(must_panic: bool) {
    assert!(!must_panic, "forced by a fail point");
}

/// Counts runs, so that their number can be read without asking the actor.
#[derive(Debug, Default)]
pub(super) struct RunCounter(AtomicUsize);

impl RunCounter {
    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }

    /// Counts a run until the returned value is dropped.
    pub(super) fn enter(&self) -> CountedRun<'_> {
        self.0.fetch_add(1, Ordering::SeqCst);
        CountedRun(&self.0)
    }
}

#[derive(Debug)]
pub(super) struct CountedRun<'a>(&'a AtomicUsize);

impl Drop for CountedRun<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
