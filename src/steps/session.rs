//! The providers of a run, and what happens with each record of its steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use actix_rt::Arbiter;
use futures::future::join_all;
use quartermaster_actors::child::Orphans;
use quartermaster_actors::provider::{CallError, ProviderEvent, ProviderHandle, ProviderParts};
use quartermaster_actors::steps::{
    Boxed, Ledger, LedgerRecord, Providers, StepCall, StepContext, StepLog, StepPort, UndoResult,
};
use quartermaster_proto::provider::{Declared as _, Executed, Invocation, LookupResult, Members, Schema};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::output::{RunOutput, describe, show_permanent};
use super::record::{RecordError, RunRecord, RunSecrets};
use crate::app::providers;
use crate::cli::out::say;
use crate::config::Config;
use crate::provider::{TraceFile, explained};

/// Maximum number of attempts to undo a step.
const UNDO_TRIES: u32 = 3;
/// How often the progress of a step is shown.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// The schemas of providers by name.
pub type Schemas = BTreeMap<String, Arc<Schema>>;

/// The providers of a run. Each has its own thread.
#[derive(Debug)]
pub struct RunProviders(Vec<(ProviderHandle, Arbiter)>);

impl RunProviders {
    /// The providers with these names. Their processes aren't started yet.
    pub fn new(
        config: &Config,
        names: &BTreeSet<String>,
        run: &str,
        secrets: &RunSecrets,
        trace: Option<&TraceFile>,
    ) -> Self {
        let used = config.providers.values().filter(|provider| names.contains(&provider.name));
        let each = used.map(|provider| {
            let mut settings = providers::settings(config, provider);
            run.clone_into(&mut settings.run);
            let (name, masked) = (provider.name.clone(), secrets.clone());
            let log = Arc::new(move |mut event: ProviderEvent| {
                // Other providers' secrets may be among its attributes.
                if let ProviderEvent::Log(_, line) = &mut event {
                    line.text = masked.mask(&line.text);
                }
                event.log(&name);
            });
            let mut parts = ProviderParts::new(settings, log, Orphans::unadopted());
            if let Some(trace) = trace {
                let masked = secrets.clone();
                parts = parts.traced(trace.sink(&provider.name, move |frame| masked.mask(frame)));
            }
            providers::start_provider(parts)
        });
        Self(each.collect())
    }

    /// Starts and configures all providers. Prints the errors of those that fail, and returns the schemas of the others.
    pub async fn start(&self, config: &Config, secrets: &RunSecrets) -> Schemas {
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

    pub fn get(&self, name: &str) -> Option<&ProviderHandle> {
        self.0.iter().map(|(handle, _)| handle).find(|handle| handle.name() == name)
    }

    /// Stops all processes as the protocol requires.
    pub async fn close(self) {
        join_all(self.0.iter().map(|(handle, _)| handle.close(Duration::ZERO))).await;
        for (_, arbiter) in self.0 {
            arbiter.stop();
        }
    }
}

/// Runs steps, records them and shows what happens.
#[derive(Debug, Clone)]
pub struct StepsSession {
    providers: Providers,
    schemas: Arc<Schemas>,
    record: Arc<RunRecord>,
    log: StepLog,
    /// Why the record can't be written any more.
    broken: Arc<Mutex<Option<RecordError>>>,
    pub output: RunOutput,
}

impl StepsSession {
    pub fn new(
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
            broken: Arc::default(),
            output,
        }
    }

    /// What the steps need to run. After `stop`, the running call is cancelled and no further step starts.
    pub fn context(&self, stop: &CancellationToken) -> StepContext {
        let (session, stopped, output) = (self.clone(), stop.clone(), self.output.clone());
        let secrets = self.output.secrets.clone();
        let record = Arc::clone(&self.record);
        StepContext {
            port: Arc::new(CancellablePort { session: self.clone(), stop: stop.clone() }),
            log: self.log.clone(),
            owner: 0,
            write: Arc::new(move |record| {
                session.write(&record);
                Box::pin(std::future::ready(()))
            }),
            stops: Arc::new(move || stopped.is_cancelled()),
            told: Arc::new(move |told, _| {
                if let Some(text) = describe(told) {
                    output.line(&text, &record.line(told, "{}", false));
                }
            }),
            mask: Arc::new(move |text| secrets.mask(text)),
            wall_ms: crate::clock::unix_ms,
        }
    }

    /// Writes a record. If that fails, the steps lose their log and stop.
    fn write(&self, record: &LedgerRecord) {
        self.log.look(|ledger| self.find_secrets(record, ledger));
        if let Err(error) = self.record.write(record) {
            *self.broken.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            self.log.give_to(u64::MAX);
        }
    }

    /// Returns the result of the steps, or why the record could not be written.
    pub fn unless_broken<T>(&self, result: Option<T>) -> Result<T, RecordError> {
        let broken = self.broken.lock().unwrap_or_else(PoisonError::into_inner).take();
        let lost = || RecordError::Busy(self.record.path.clone());
        result.ok_or_else(|| broken.unwrap_or_else(lost))
    }

    /// Masks the values in a record that a provider's schema declares as sensitive.
    fn find_secrets(&self, record: &LedgerRecord, ledger: &Ledger) {
        let Some(entry) = record.step().and_then(|step| ledger.entry(step)) else { return };
        let Some(schema) = self.schemas.get(&entry.provider) else { return };
        let secrets = &self.output.secrets;
        let sensitive = |action: &str, attrs: &Members| {
            let action = schema.actions.get(action);
            secrets.add(action.into_iter().flat_map(|action| action.attrs.sensitive(attrs)));
        };
        let undos = |undo: &Option<Vec<Invocation>>| {
            undo.iter().flatten().for_each(|call| sensitive(&call.action, &call.attrs));
        };
        match record {
            LedgerRecord::Sent { attrs: Some(attrs), .. } => sensitive(&entry.action, attrs),
            LedgerRecord::Ok { outputs, undo, .. } => {
                let declared = schema.actions.get(&entry.action).and_then(|action| action.outputs.as_ref());
                if declared.is_some_and(|declared| declared.sensitive) {
                    secrets.add(outputs.iter().flat_map(Members::values));
                }
                undos(undo);
            }
            LedgerRecord::Failed { undo, .. } => undos(undo),
            _ => {}
        }
    }

    /// Undoes all steps and shows what remains.
    pub async fn undo(&self, why: &str, stop: &CancellationToken) -> Result<UndoResult, RecordError> {
        let result = self.unless_broken(self.context(stop).undo(why, UNDO_TRIES).await)?;
        self.log.look(|ledger| show_permanent(ledger, &self.output));
        for left in &result.left {
            let text = left.to_string();
            self.output.note("left", vec![("what", text.as_str().into())], &format!("left: {text}"));
        }
        Ok(result)
    }

    /// Records and shows how the run ended.
    pub fn end(&self, status: &str, why: Option<&str>) -> Result<(), RecordError> {
        let json = self.record.end(status, why)?;
        let text = why.map_or_else(|| status.to_owned(), |why| format!("{status}: {why}"));
        self.output.line(&text, &json);
        Ok(())
    }
}

/// Calls the providers, and cancels the running call when the run is stopped.
struct CancellablePort {
    session: StepsSession,
    stop: CancellationToken,
}

impl StepPort for CancellablePort {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        let (output, step) = (self.session.output.clone(), call.step.clone());
        let (sender, mut reports) = mpsc::channel(1);
        let cancelled = self.stop.clone().cancelled_owned();
        let mut answer = self.session.providers.execute_until(call, Some(sender), cancelled);
        Box::pin(async move {
            let mut every = tokio::time::interval(PROGRESS_EVERY);
            loop {
                let answer = tokio::select! {
                    answer = &mut answer => Some(answer),
                    _ = every.tick() => None,
                };
                if let Ok(progress) = reports.try_recv() {
                    output.progress(&step, progress);
                }
                let Some(answer) = answer else { continue };
                if let Err(error) = &answer {
                    say(&format!("{}\n", output.secrets.mask(&explained(error))));
                }
                return answer;
            }
        })
    }

    fn lookup(&self, provider: String, key: String) -> Boxed<Result<LookupResult, CallError>> {
        self.session.providers.lookup(provider, key)
    }

    fn repeatable(&self, provider: String, action: String) -> Boxed<Result<bool, CallError>> {
        self.session.providers.repeatable(provider, action)
    }
}
