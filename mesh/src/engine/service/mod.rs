//! The engine as a service: writes the files of requests, notifies programs, removes files that are no longer declared, and writes
//! its status.

mod mirror;
mod requests;
mod run;
mod sources;
mod status;

#[cfg(test)]
pub(crate) use self::status::ModuleFiles;
pub(crate) use run::run_unsupervised;
pub use run::{DeclarationSource, EngineConfig, EngineOptions, STATE, run};
pub(crate) use run::{EngineError, RunningEngine};
pub use status::{EngineMetrics, EngineStatus};

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_runtime::text::causes;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::Instant;

use crate::engine::declaration::{Declaration, Declarations};
use crate::engine::ledger::{LedgerError, PendingAction};
use crate::engine::program::{ActionError, SystemRunner, completes, in_order, reload_for};
use crate::engine::writer::FileWriter;
use crate::lock;
use crate::wire::fill::{Body, Failure, FileReply, RequestCode, Write, Written};
use crate::wire::plan::OnChange;
use crate::wire::report::{Action, Program, ProgramReport, ProgramResult};

/// Maximum number of concurrent write requests, including those whose client has disconnected.
const MAX_WRITES: usize = 128;
/// How long a request waits for a newer declaration before it is rejected.
const BEHIND_WAIT: Duration = Duration::from_secs(5);
/// Retry interval for programs that couldn't be notified.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum interval between writes of the status file.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_RETRY: Duration = Duration::from_secs(10);

/// The current declarations; `None` until they are first loaded.
type DeclarationsReceiver = watch::Receiver<Option<Arc<Declarations>>>;

/// Shared by all tasks and connections, because the ledger can only be opened once.
struct Engine {
    node: String,
    /// The folder in front of all paths; usually empty. The client knows nothing of it.
    prefix: String,
    /// Modules whose programs an earlier run of the engine didn't notify successfully.
    pending_at_start: Vec<String>,
    writer: Mutex<FileWriter>,
    status: Mutex<EngineStatus>,
    /// The folder of the status file.
    state: PathBuf,
    status_changed: Notify,
    declarations: DeclarationsReceiver,
    runner: SystemRunner,
    metrics: Option<EngineMetrics>,
    writes: Semaphore,
    /// A lock per module, so that its programs are notified of one change at a time.
    module_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Dropped last. Signals that the ledger is closed.
    _closing: oneshot::Sender<()>,
}

impl Engine {
    /// Runs a blocking operation on files in a separate thread. The error is a text for the log.
    async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        act: impl FnOnce(&Self, &mut FileWriter) -> Result<T, LedgerError> + Send + 'static,
    ) -> Result<T, String> {
        let me = Arc::clone(self);
        let act = move || {
            let result = act(&me, &mut lock(&me.writer));
            // Hashing a file leaves its last bytes on the stack.
            zeroize::zeroize_stack::<{ 64 * 1024 }>();
            result
        };
        match tokio::task::spawn_blocking(act).await {
            Ok(result) => result.map_err(|error| causes(&error)),
            Err(error) if error.is_panic() => Err("it failed unexpectedly".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Processes a request. If the engine is busy or not up to date, the code tells the client to try again.
    async fn write(self: Arc<Self>, mut request: Write) -> Body {
        let Ok(_permit) = self.writes.try_acquire() else {
            return Body::Failed(Failure::new(RequestCode::Behind, "has too many open requests"));
        };
        for file in &mut request.files {
            file.path.insert_str(0, &self.prefix);
        }
        match self.write_files(request).await {
            Ok(mut written) => {
                for file in &mut written.files {
                    file.path = file.path.replacen(&self.prefix, "", 1);
                }
                Body::Written(written)
            }
            Err(failure) => Body::Failed(failure),
        }
    }

    /// Reports the state of a module's programs. The units and the command come from the engine's own copy of the plan.
    async fn check(&self, module: &str) -> Body {
        let declaration = self.declarations.borrow().as_ref().and_then(|all| all.get(module).cloned());
        let Some(declaration) = declaration else {
            return Body::Failed(Failure::new(
                RequestCode::UnknownModule,
                "the module is not declared on this machine",
            ));
        };
        let actions: Vec<_> =
            declaration.files.iter().flatten().filter_map(|file| file.on_change.clone()).collect();
        Body::Checked(self.runner.check(&actions, &declaration.check).await)
    }

    async fn write_files(self: &Arc<Self>, request: Write) -> Result<Written, Failure<RequestCode>> {
        let (declarations, declaration) = self.find_declaration(&request).await?;
        let Write { module, files, .. } = request;
        let actions: Vec<_> =
            declaration.files.iter().flatten().filter_map(|file| file.on_change.clone()).collect();
        let started = Instant::now();
        let written = self.on_disk(move |me, writer| {
            // The declaration may have changed since it was found, and the files may already have been removed.
            let current = me.declarations.borrow().clone();
            let is_current =
                current.is_some_and(|current| current.get(&declaration.module) == Some(&declaration));
            is_current.then(|| writer.write(&declarations, &declaration, &files)).transpose()
        });
        let files = written.await.map_err(|error| {
            tracing::error!(module, error, "could not write the files of a module");
            Failure::new(RequestCode::Internal, error)
        })?;
        let files =
            files.ok_or_else(|| Failure::new(RequestCode::Behind, "the declaration has just changed"))?;
        if let Some(metrics) = &self.metrics {
            metrics.wrote(&files, started.elapsed().as_secs_f64());
        }
        for file in &files {
            log(&module, file);
        }
        let mut programs = self.run_pending(&module).await;
        if programs.is_empty() {
            for action in in_order(&actions) {
                let Some(unit) = action.unit() else { continue };
                if let Some(failure) = self.runner.units.late_failure(unit).await {
                    programs.push(report(action, Err(failure)));
                }
            }
        }
        if !programs.is_empty() || files.iter().any(|file| file.action.is_some_and(Action::is_change)) {
            self.status_changed.notify_one();
        }
        Ok(Written { files, programs })
    }

    /// Waits, with a timeout, until the engine has the declaration that the request refers to.
    async fn find_declaration(
        &self,
        request: &Write,
    ) -> Result<(Arc<Declarations>, Arc<Declaration>), Failure<RequestCode>> {
        let mut receiver = self.declarations.clone();
        let deadline = Instant::now() + BEHIND_WAIT;
        loop {
            let current = receiver.borrow_and_update().clone();
            let failure = match &current {
                None => Failure::new(RequestCode::Behind, "has not loaded the declarations yet"),
                Some(declarations) => match declarations.find(request) {
                    Ok(found) => return Ok((Arc::clone(declarations), Arc::clone(found))),
                    Err(failure) if failure.code == RequestCode::Stale => return Err(failure),
                    Err(failure) => failure,
                },
            };
            if !matches!(tokio::time::timeout_at(deadline, receiver.changed()).await, Ok(Ok(()))) {
                return Err(failure);
            }
        }
    }

    /// Runs a module's pending actions. Those that fail stay pending.
    async fn run_pending(self: &Arc<Self>, module: &str) -> Vec<ProgramReport> {
        if self.pending_of(module).await.is_empty() {
            return Vec::new();
        }
        let module_lock = Arc::clone(lock(&self.module_locks).entry(module.to_owned()).or_default());
        let _guard = module_lock.lock().await;
        let pending = self.pending_of(module).await;
        let actions: Vec<OnChange> = pending.iter().map(|pending| pending.action.clone()).collect();
        let (mut reports, mut completed) = (Vec::new(), Vec::new());
        for action in in_order(&actions) {
            let result = self.runner.run(action.clone()).await;
            if let Err(ActionError::Failed(reason)) = &result {
                tracing::warn!(
                    module,
                    ?action,
                    reason,
                    "could not restart or reload a program after a change; will retry"
                );
            } else {
                completed.extend(pending.iter().filter(|one| completes(&action, &one.action)).cloned());
            }
            let report = report(action, result);
            if let Some(metrics) = &self.metrics {
                metrics.notified(report.result);
            }
            reports.push(report);
        }
        if let Err(error) = self.on_disk(move |_, writer| writer.complete(completed)).await {
            tracing::error!(module, error, "a program will be restarted or reloaded again");
        }
        reports
    }

    async fn pending_of(self: &Arc<Self>, module: &str) -> Vec<PendingAction> {
        let module = module.to_owned();
        self.on_disk(move |_, writer| Ok(writer.ledger().pending_of(&module))).await.unwrap_or_default()
    }

    /// Does everything that no request asks for. Never ends.
    async fn run_background(self: Arc<Self>) -> Result<(), String> {
        futures::join!(self.follow_declarations(), self.retry_pending(), self.write_status());
        Ok(())
    }

    /// Removes files that are no longer declared, whenever the declarations change, and again after a failure.
    async fn follow_declarations(self: &Arc<Self>) {
        let mut receiver = self.declarations.clone();
        receiver.mark_changed();
        let mut is_done = true;
        loop {
            tokio::select! {
                changed = receiver.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_INTERVAL), if !is_done => {}
            }
            let current = receiver.borrow_and_update().clone();
            if let Some(declarations) = current.filter(|declarations| !declarations.is_old) {
                is_done = self.remove_undeclared(declarations).await;
            }
        }
    }

    /// Returns false if something is left to do.
    async fn remove_undeclared(self: &Arc<Self>, declarations: Arc<Declarations>) -> bool {
        let removed = self.on_disk(move |me, writer| {
            // A module may have been assigned again, and its files written, in the meantime.
            let latest = me.declarations.borrow().clone().filter(|latest| !latest.is_old);
            writer.remove_undeclared(&latest.unwrap_or(declarations))
        });
        let removed = removed.await;
        let is_done = removed.as_ref().is_ok_and(|files| files.iter().all(|file| file.result.is_ok()));
        let removed = removed.unwrap_or_else(|error| {
            tracing::error!(error, "failed to remove files that are no longer declared");
            Vec::new()
        });
        for file in &removed {
            let (module, path) = (&file.module, &file.path);
            match &file.result {
                Ok(outcome) => tracing::info!(module, path, ?outcome, "no longer declared"),
                Err(error) => {
                    tracing::warn!(module, path, %error, "no longer declared, but it could not be removed");
                }
            }
            lock(&self.status).add_removed(file);
        }
        self.status_changed.notify_one();
        if let Some(reload) =
            removed.iter().filter(|file| file.result.is_ok()).find_map(|file| reload_for(&file.path))
            && let Err(ActionError::Failed(reason)) = self.runner.run(reload).await
        {
            tracing::warn!(reason, "could not reload systemd after a unit or drop-in was removed");
        }
        is_done
    }

    /// Retries the pending actions of all modules, at once and then periodically.
    async fn retry_pending(self: &Arc<Self>) {
        let mut modules = self.pending_at_start.clone();
        for module in &modules {
            let pending = self.pending_of(module).await;
            pending
                .iter()
                .filter_map(|pending| pending.action.unit())
                .for_each(|unit| self.runner.units.suspect(unit));
        }
        loop {
            for module in &modules {
                self.run_pending(module).await;
            }
            if !modules.is_empty() {
                self.status_changed.notify_one();
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            let pending = self.on_disk(|_, writer| Ok(modules_with_pending(writer)));
            modules = pending.await.unwrap_or_default();
        }
    }

    /// Writes the status file after changes. The rate is limited, because the file lists all files of the machine.
    async fn write_status(self: &Arc<Self>) {
        loop {
            self.status_changed.notified().await;
            let status = self.on_disk(|me, writer| {
                let mut status = lock(&me.status).clone();
                status.refresh(writer.ledger(), me.declarations.borrow().as_deref());
                Ok(status)
            });
            if let Ok(status) = status.await {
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
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }
}

fn modules_with_pending(writer: &FileWriter) -> Vec<String> {
    writer.ledger().modules_with_pending().into_iter().map(str::to_owned).collect()
}

fn report(action: OnChange, result: Result<(), ActionError>) -> ProgramReport {
    let program = match action {
        OnChange::Restart { unit, .. } => Program::Restart(unit),
        OnChange::Reload { unit, .. } => Program::Reload(unit),
        OnChange::Command(words) => Program::Command(words),
    };
    let (result, reason) = match result {
        Ok(()) => (ProgramResult::Done, None),
        Err(ActionError::Skipped(reason)) => (ProgramResult::Skipped, Some(reason)),
        Err(ActionError::Failed(reason)) => (ProgramResult::Failed, Some(reason)),
    };
    ProgramReport { program, result, reason }
}

fn log(module: &str, file: &FileReply) {
    let path = &file.path;
    match (&file.err, file.action) {
        (Some(error), _) => {
            tracing::warn!(module, path, code = error.code.name(), %error, "could not write a file");
        }
        (None, Some(action)) if action.is_change() => tracing::info!(module, path, ?action, "file"),
        (None, action) => tracing::trace!(module, path, ?action, "file"),
    }
}
