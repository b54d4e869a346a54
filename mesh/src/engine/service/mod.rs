//! The engine as a service: writes the files of requests, notifies programs, removes files that are no longer
//! declared, and writes its status.
//!
//! The client sends the contents of files. A request is only carried out if it matches the engine's own plan of the
//! module. All work on files and on the database goes through `Engine::with_writer`, one operation at a time. Start
//! reading at `Engine::write_files`, and go on to `Engine::carry_out`.
//!
//! The action for a changed file is pending in the database until it has run.

mod changes;
mod commands;
mod health;
mod interruptions;
mod jobs;
mod mirror;
mod notices;
mod notify;
mod objections;
mod preview;
mod queues;
mod removals;
mod replaced;
mod requests;
mod retries;
mod run;
mod sources;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::engine_socket::{Body, Failure, RequestCode, Write, Written};
use quartermaster_mesh_proto::plan::OnChange;
pub(crate) use run::{DATABASE_FILE, EngineError, RunningEngine, STATE, run_unsupervised};
pub use run::{EngineConfig, EngineOptions, PlanSource, run};
pub use status::{EngineMetrics, EngineStatus};
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::Instant;

use self::notify::FailedAction;
use self::objections::Objections;
use self::preview::{AnsweredRequests, PreviewTrust};
use self::queues::Queues;
use self::replaced::ReplacedTexts;
#[cfg(test)]
pub(crate) use self::status::ModuleFiles;
use crate::engine::database::DatabaseError;
use crate::engine::module_plan::{EnginePlan, EnginePlans};
use crate::engine::program::SystemRunner;
use crate::engine::writer::{FileWriter, ModuleRequest};
use crate::local::tasks::TaskError;

/// Maximum number of concurrent write requests, including those whose client has disconnected.
const MAX_WRITES: usize = 128;
/// How long a request waits for a newer plan before it is rejected.
const BEHIND_WAIT: Duration = Duration::from_secs(5);
/// Retry interval for programs that couldn't be notified.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum interval between writes of the status file.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after the status file couldn't be written.
const STATUS_RETRY: Duration = Duration::from_secs(10);
/// How much of the stack is wiped after an operation on files.
const WIPED_STACK_BYTES: usize = 64 * 1024;

/// The current plans; `None` until they are first loaded.
type PlansReceiver = watch::Receiver<Option<Arc<EnginePlans>>>;

/// Shared by all tasks and connections, because the database can only be opened once.
struct Engine {
    node: String,
    /// The directory in front of all paths; usually empty. The client knows nothing of it.
    prefix: String,
    /// Modules whose programs an earlier run of the engine didn't notify successfully.
    pending_at_start: Vec<String>,
    writer: Mutex<FileWriter>,
    status: Mutex<EngineStatus>,
    /// The directory of the status file.
    state: PathBuf,
    status_changed: Notify,
    plans: PlansReceiver,
    runner: SystemRunner,
    metrics: Option<EngineMetrics>,
    writes: Semaphore,
    queues: Queues,
    /// The modules for which a task of `Engine::spawn_outstanding_work` waits for its turn.
    queued_modules: Mutex<BTreeSet<String>>,
    /// By module: when the notice of its next write began to wait.
    announced_at: Mutex<BTreeMap<String, Instant>>,
    objections: Mutex<Objections>,
    /// By module and action.
    failed_actions: Mutex<BTreeMap<(String, OnChange), FailedAction>>,
    /// The units whose jobs are followed in the background.
    slow_jobs: Mutex<BTreeSet<String>>,
    /// Wakes `Engine::retry_units`.
    job_ended: Notify,
    /// The process has been told to stop.
    is_ending: Arc<AtomicBool>,
    /// The modules with an action that waits until systemd responds again.
    postponed: Mutex<BTreeSet<String>>,
    replaced_texts: Mutex<ReplacedTexts>,
    /// Why the database couldn't record the last removals.
    removal_error: Mutex<Option<String>>,
    /// Only set if the plans come from the broker.
    preview_trust: OnceLock<PreviewTrust>,
    answered_previews: Mutex<AnsweredRequests>,
    /// Dropped last. Signals that the database is closed.
    _closing: oneshot::Sender<()>,
}

impl Engine {
    /// Runs a blocking operation on files in a separate thread.
    async fn with_writer<T: Send + 'static>(
        self: &Arc<Self>,
        act: impl FnOnce(&Self, &mut FileWriter) -> Result<T, DatabaseError> + Send + 'static,
    ) -> Result<T, DatabaseError> {
        let engine = Arc::clone(self);
        let act = move || {
            let result = act(&engine, &mut engine.writer.lock());
            // Hashing a file leaves its last bytes on the stack.
            zeroize::zeroize_stack::<WIPED_STACK_BYTES>();
            result
        };

        match tokio::task::spawn_blocking(act).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => Err(DatabaseError::Panicked),
            Err(error) => Err(DatabaseError::Canceled(error)),
        }
    }

    /// Processes a request. If the engine is busy or not up to date, the code tells the client to try again.
    async fn write(self: Arc<Self>, mut request: Write) -> Body {
        let Ok(_permit) = self.writes.try_acquire() else {
            return Body::Failed(Failure::new(RequestCode::Behind, "has too many requests in progress"));
        };

        for file in &mut request.files {
            file.path.insert_str(0, &self.prefix);
        }
        let result = self.write_files(request).await;
        self.reply_without_prefix(result)
    }

    fn reply_without_prefix(&self, result: Result<Written, Failure<RequestCode>>) -> Body {
        match result {
            Ok(mut written) => {
                for file in &mut written.files {
                    file.path = file.path.replacen(&self.prefix, "", 1);
                }
                Body::Written(written)
            }
            Err(failure) => Body::Failed(failure),
        }
    }

    fn plan(&self, module: &str) -> Option<Arc<EnginePlan>> {
        self.plans.borrow().as_ref()?.get(module).cloned()
    }

    /// Writes the files of a request, and then notifies their programs.
    async fn write_files(self: &Arc<Self>, request: Write) -> Result<Written, Failure<RequestCode>> {
        let (plans, plan) = self.find_plan(&request).await?;
        let Write { module, files, .. } = request;

        // The client only sends a write when its notice is answered, so the write has waited since that came.
        let announced_at = self.announced_at.lock().remove(&module);
        let mut turn = self.module_turn(&module).await;
        turn.since = announced_at.unwrap_or(turn.since);

        let request = ModuleRequest::new(plans, Arc::clone(&plan), files);
        let result = self.carry_out(&turn, request).await;
        let result = result.map_err(|error| {
            let error = causes(&error);
            tracing::error!(module, error, "could not write the files of a module");
            Failure::new(RequestCode::Internal, error)
        })?;
        let mut written = result.ok_or_else(plan_changed_failure)?;

        if written.programs.is_empty() {
            written.programs = self.late_failures(&plan).await;
        }
        Ok(written)
    }

    /// Waits, with a timeout, until the engine has the plan that the request refers to.
    async fn find_plan(
        &self,
        request: &Write,
    ) -> Result<(Arc<EnginePlans>, Arc<EnginePlan>), Failure<RequestCode>> {
        let mut receiver = self.plans.clone();
        let deadline = Instant::now() + BEHIND_WAIT;

        loop {
            let current = receiver.borrow_and_update().clone();
            let failure = match &current {
                None => Failure::new(RequestCode::Behind, "has not loaded the module assignments yet"),
                Some(plans) => match plans.find(request) {
                    Ok(found) => return Ok((Arc::clone(plans), Arc::clone(found))),
                    // The engine's plan is newer than the request, so waiting can't help.
                    Err(failure) if failure.code == RequestCode::Stale => return Err(failure),
                    Err(failure) => failure,
                },
            };

            let changed = tokio::time::timeout_at(deadline, receiver.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return Err(failure);
            }
        }
    }

    /// Does everything that no request asks for. Never ends.
    async fn run_background(self: Arc<Self>) -> Result<(), TaskError> {
        futures::join!(self.follow_plans(), self.retry_pending(), self.retry_units(), self.write_status());
        Ok(())
    }

    /// Writes the status file after changes. The rate is limited, because the file lists all files of the
    /// machine.
    async fn write_status(self: &Arc<Self>) {
        loop {
            self.status_changed.notified().await;

            let status = self.with_writer(|engine, writer| {
                let mut status = engine.status.lock().clone();
                status.refresh(writer.database(), engine.plans.borrow().as_deref());
                Ok(Some(status))
            });
            if let Some(status) = or_logged(status.await) {
                self.publish_status(status).await;
            }

            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Updates the metrics and the status file. After a failure, it waits and asks for another attempt.
    async fn publish_status(&self, status: EngineStatus) {
        if let Some(metrics) = &self.metrics {
            metrics.set_status(&status);
        }

        let state = self.state.clone();
        let written = tokio::task::spawn_blocking(move || status.write(&state)).await;
        if let Ok(Err(error)) = written {
            tracing::warn!(%error, "could not write the engine's status");
            tokio::time::sleep(STATUS_RETRY).await;
            self.status_changed.notify_one();
        }
    }
}

/// Logs an error and returns the default. It is for reads of the database that are repeated later anyway.
fn or_logged<T: Default>(result: Result<T, DatabaseError>) -> T {
    result
        .inspect_err(|error| tracing::error!(error = causes(error), "could not read the engine's database"))
        .unwrap_or_default()
}

fn modules_with_pending(writer: &FileWriter) -> Vec<String> {
    writer.database().modules_with_pending().into_iter().map(str::to_owned).collect()
}

/// The reply to a request whose plan was replaced while it waited.
fn plan_changed_failure() -> Failure<RequestCode> {
    Failure::new(RequestCode::Behind, "the module's assignment has just changed")
}
