//! Connects the code that runs steps in the daemon to the commands `apply` and `undo`.
//!
//! [`RunProviders`] owns the processes of the providers. [`StepsSession`] sends the calls of steps to them,
//! writes each change of state to the record of the run, and shows it with secrets masked.
//!
//! If the record can't be written, the steps lose the log and stop, because a step that isn't recorded could not be
//! undone later. The secrets in an entry are learned before it is written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use actix_rt::Arbiter;
use futures::future::join_all;
use parking_lot::Mutex;
use quartermaster_common::child::Orphans;
use quartermaster_common::cli::out::say;
use quartermaster_kit::provider::{
    Declared as _, ErrorCode, Executed, Invocation, Level, LookupResult, Members, Schema,
};
use quartermaster_providers::provider::{CallError, LogLine, ProviderEvent, ProviderHandle};
use quartermaster_providers::steps::{
    Boxed, Ledger, LedgerRecord, Providers, StepCall, StepContext, StepLog, StepPort, UndoResult,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::migrate;
use super::output::{RunEvent, RunOutput};
use super::record::{RecordError, RunRecord, RunSecrets};
use crate::cli::provider::explained;
use crate::config::settings::Config;
use crate::daemon::providers;
use crate::daemon::trace::TraceFile;

/// Maximum number of attempts to undo a step.
const UNDO_TRIES: u32 = 3;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Only the owner of a [`StepLog`] may write to it. The steps run as this owner.
const STEPS_OWNER: u64 = 0;
/// Giving the log to this owner stops the steps.
const NO_OWNER: u64 = u64::MAX;

/// The schemas of providers by name.
pub(super) type Schemas = BTreeMap<String, Arc<Schema>>;

/// The providers of a run. Each has its own thread.
#[derive(Debug)]
pub(super) struct RunProviders(Vec<(ProviderHandle, Arbiter)>);

impl RunProviders {
    /// The providers with these names. Their processes aren't started yet.
    pub(super) fn new(
        config: &Config,
        names: &BTreeSet<String>,
        run: &str,
        secrets: &RunSecrets,
        trace: Option<&TraceFile>,
    ) -> Self {
        let mut handles = Vec::new();
        for provider in config.providers.values().filter(|provider| names.contains(&provider.name)) {
            let mut settings = provider.with_environment();
            run.clone_into(&mut settings.run);
            settings.logs_stdout = true;

            let name = provider.name.clone();
            let log_secrets = secrets.clone();
            let log = Arc::new(move |event: ProviderEvent| log_event(event, &name, &log_secrets));
            let mut parts = settings.into_parts(log, Orphans::unadopted());
            if let Some(trace) = trace {
                let secrets = secrets.clone();
                parts = parts.traced(trace.sink(&provider.name, move |frame| secrets.mask(frame)));
            }

            handles.push(providers::start_provider(parts));
        }
        Self(handles)
    }

    /// Starts and configures all providers. Prints the errors of those that fail, and returns the schemas of
    /// the others.
    pub(super) async fn start(&self, config: &Config, secrets: &RunSecrets) -> Schemas {
        let started = join_all(self.0.iter().map(|(handle, _)| handle.start())).await;

        let mut schemas = Schemas::new();
        for ((handle, _), started) in self.0.iter().zip(started) {
            match started {
                Ok(schema) => {
                    let given = config.providers.get(handle.name());
                    secrets.add(given.into_iter().flat_map(|given| schema.config.sensitive(&given.config.0)));
                    schemas.insert(handle.name().to_owned(), schema);
                }
                Err(error) => say(&format!("{}\n", secrets.mask(&explained(&error)))),
            }
        }
        schemas
    }

    pub(super) fn get(&self, name: &str) -> Option<&ProviderHandle> {
        self.0.iter().map(|(handle, _)| handle).find(|handle| handle.name() == name)
    }

    /// Stops all processes as the protocol requires.
    pub(super) async fn close(self) {
        join_all(self.0.iter().map(|(handle, _)| handle.close(Duration::ZERO))).await;
        for (_, arbiter) in self.0 {
            arbiter.stop();
        }
    }
}

/// Prints a provider's log lines above the debug level, and passes everything else to our log. The lines are
/// masked with all secrets of the run, because its attributes may contain those of other providers.
fn log_event(event: ProviderEvent, provider: &str, secrets: &RunSecrets) {
    match event {
        ProviderEvent::Log(_, line) if !matches!(line.level, Level::Trace | Level::Debug) => {
            say(&format!("{}\n", secrets.mask(&line.text)));
        }
        ProviderEvent::Log(process, line) => {
            ProviderEvent::Log(process, LogLine { text: secrets.mask(&line.text), ..line }).log(provider);
        }
        event => event.log(provider),
    }
}

/// Runs steps, records them and shows what happens.
#[derive(Debug, Clone)]
pub(super) struct StepsSession {
    providers: Providers,
    schemas: Arc<Schemas>,
    record: Arc<RunRecord>,
    log: StepLog,
    write_error: Arc<Mutex<Option<RecordError>>>,
    output: RunOutput,
}

impl StepsSession {
    pub(super) fn new(
        providers: &RunProviders,
        schemas: Schemas,
        record: RunRecord,
        ledger: Ledger,
        output: RunOutput,
    ) -> Self {
        Self {
            providers: Providers::new(providers.0.iter().map(|(handle, _)| handle.clone())),
            schemas: Arc::new(schemas),
            record: Arc::new(record),
            log: StepLog::of(ledger),
            write_error: Arc::default(),
            output,
        }
    }

    /// What the steps need to run. After `stop`, the running call is cancelled and no further step starts.
    pub(super) fn context(&self, stop: &CancellationToken) -> StepContext {
        let session = self.clone();
        let stopped = stop.clone();
        let output = self.output.clone();
        let secrets = self.output.secrets.clone();
        let run_record = Arc::clone(&self.record);

        StepContext {
            port: Arc::new(CancellablePort { session: self.clone(), stop: stop.clone() }),
            log: self.log.clone(),
            owner: STEPS_OWNER,
            write: Arc::new(move |record| {
                session.write(&record);
                Box::pin(std::future::ready(()))
            }),
            stops: Arc::new(move || stopped.is_cancelled()),
            told: Arc::new(move |record, _| {
                output.show(RunEvent::Recorded { record, json: &run_record.masked_line(record) });
            }),
            mask: Arc::new(move |text| secrets.mask(text)),
            wall_ms: quartermaster_common::clock::unix_ms,
        }
    }

    /// Appends an entry to the run's file, after learning the secrets in it.
    fn write(&self, record: &LedgerRecord) {
        self.log.look(|ledger| self.learn_secrets(record, ledger));
        if let Err(error) = self.record.write(record) {
            *self.write_error.lock() = Some(error);
            self.log.set_owner(NO_OWNER);
        }
    }

    /// The steps only end without a result if they lost their log. The error then says why the record could not be
    /// written.
    pub(crate) fn result_or_write_error<T>(&self, result: Option<T>) -> Result<T, RecordError> {
        let write_error = self.write_error.lock().take();
        let lost = || RecordError::Busy(self.record.path.clone());
        result.ok_or_else(|| write_error.unwrap_or_else(lost))
    }

    /// Masks the values in a record that a provider's schema declares as sensitive.
    fn learn_secrets(&self, record: &LedgerRecord, ledger: &Ledger) {
        let Some(entry) = record.step().and_then(|step| ledger.entry(step)) else { return };
        let Some(schema) = self.schemas.get(&entry.provider) else { return };

        let secrets = &self.output.secrets;
        let mask_attrs = |action: &str, attrs: &Members| {
            let action = schema.actions.get(action);
            secrets.add(action.into_iter().flat_map(|action| action.attrs.sensitive(attrs)));
        };
        let mask_undo = |undo: &Option<Vec<Invocation>>| {
            for call in undo.iter().flatten() {
                mask_attrs(&call.action, &call.attrs);
            }
        };

        match record {
            LedgerRecord::Sent { attrs: Some(attrs), .. } => mask_attrs(&entry.action, attrs),
            LedgerRecord::Ok { outputs, undo, .. } => {
                let declared = schema.actions.get(&entry.action).and_then(|action| action.outputs.as_ref());
                if declared.is_some_and(|declared| declared.sensitive) {
                    secrets.add(outputs.iter().flat_map(Members::values));
                }
                mask_undo(undo);
            }
            LedgerRecord::Failed { undo, .. } => mask_undo(undo),
            _ => {}
        }
    }

    /// Undoes all steps and shows what remains.
    pub(super) async fn undo(&self, why: &str, stop: &CancellationToken) -> Result<UndoResult, RecordError> {
        let result = self.result_or_write_error(self.context(stop).undo(why, UNDO_TRIES).await)?;

        self.log.look(|ledger| self.output.show_steps_without_undo(ledger));
        for step in &result.left {
            self.output.show(RunEvent::Unresolved(step));
        }
        Ok(result)
    }

    /// Shows the steps whose outcome is unknown, for a run that is not undone.
    pub(crate) fn show_unknown(&self) {
        let unresolved = self.log.look(Ledger::left);
        for step in unresolved.iter().filter(|step| step.asks_operator()) {
            self.output.show(RunEvent::Unresolved(step));
        }
    }

    /// Records and shows how the run ended.
    pub(super) fn end(&self, status: &str, why: Option<&str>) -> Result<(), RecordError> {
        let json = self.record.end(status, why)?;
        self.output.show(RunEvent::End { status, why, json: &json });
        Ok(())
    }
}

/// Calls the providers, and cancels the running call when the run is stopped.
struct CancellablePort {
    session: StepsSession,
    stop: CancellationToken,
}

impl StepPort for CancellablePort {
    fn is_builtin(&self, provider: &str) -> bool {
        self.session.providers.is_builtin(provider)
    }

    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        if call.is_undo && migrate::is_incomplete_undo(&call.action) {
            let why = "the attributes of the undo action could not be evaluated; undo the step manually";
            return Box::pin(std::future::ready(Err(CallError::refused(ErrorCode::InvalidRequest, why))));
        }

        let session = self.session.clone();
        let step = call.step.clone();
        let (sender, mut reports) = mpsc::channel(1);
        let cancelled = self.stop.clone().cancelled_owned();
        let mut answer = self.session.providers.execute_until(call, Some(sender), cancelled);

        Box::pin(async move {
            // Progress is shown at each tick, and once more when the call ends.
            let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
            loop {
                let answer = tokio::select! {
                    answer = &mut answer => Some(answer),
                    _ = ticks.tick() => None,
                };
                if let Ok(progress) = reports.try_recv() {
                    session.output.show(RunEvent::Progress { step: &step, progress });
                }

                let Some(answer) = answer else { continue };
                if let Err(error) = &answer {
                    session.output.show(RunEvent::CallFailed(error));
                }
                return answer;
            }
        })
    }

    /// Asks the provider what became of a call whose outcome is unknown.
    fn lookup(&self, provider: String, key: String) -> Boxed<Result<LookupResult, CallError>> {
        self.session.providers.lookup(provider, key)
    }

    fn repeatable(&self, provider: String, action: String) -> Boxed<Result<bool, CallError>> {
        self.session.providers.repeatable(provider, action)
    }
}
