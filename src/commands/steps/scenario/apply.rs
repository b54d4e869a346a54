//! `quartermaster apply`: runs the actions of a scenario as steps, one after the other.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_kit::provider::{
    DiagnosticSeverity, Execute, Extension, Members, Path, Segment, UndoRequest, ValidationError, Value,
};
use quartermaster_providers::provider::{ProviderCall, ProviderReply, ProviderRequest};
use quartermaster_providers::steps::{
    EntryState, Ledger, LedgerRecord, PartialValue, StepContext, StepSpec, StepTemplate, StepsOutcome,
};
use quartermaster_runtime::exit::Exit;

use super::check::{Plan, PlannedAction, check};
use super::faults::LineFaults;
use super::load::{Loaded, folder_of};
use super::teardown::Teardowns;
use super::values::{Values, known_members, line_of};
use super::view::{SENSITIVE, ScenarioView, emit, emit_step, end};
use super::{ApplyArgs, OnFailure, OnInterrupt};
use crate::app::trace::TraceFile;
use crate::commands::provider::explained;
use crate::commands::steps::output::{RunEvent, RunOutput};
use crate::commands::steps::record::{RunHeader, RunRecord, RunSecrets};
use crate::commands::steps::session::{RunProviders, StepsSession};
use crate::commands::steps::{Interrupts, StepsError, key, run_id};

const INTERRUPTED: &str = "interrupted";

pub async fn apply(args: &ApplyArgs) -> Result<Exit, StepsError> {
    let interrupts = Interrupts::listen()?;
    let (secrets, view) = (RunSecrets::default(), Arc::new(ScenarioView::default()));
    let output = RunOutput { json: args.output.json, secrets: secrets.clone(), view: view.clone() };
    let mut loaded = Loaded::from_args(&args.input, &secrets).await?;
    let plan = check(&mut loaded, &secrets)?;
    let trace = args.output.trace_wire.as_deref().map(TraceFile::create).transpose()?;
    let (run, names) = (run_id(), loaded.schemas.keys().cloned().collect());
    let providers = RunProviders::new(&loaded.config, &names, &run, &secrets, trace.as_ref());
    let applied = async {
        let ready = async {
            if providers.start(&loaded.config, &secrets).await.len() < names.len() {
                return Err(StepsError::Faults);
            }
            validate(&plan, &loaded, &providers, &secrets).await
        };
        let Some(ready) = interrupts.first.run_until_cancelled(ready).await else {
            end(&output, INTERRUPTED, "interrupted before the first action");
            return Ok(Exit::Failure);
        };
        ready?;
        let record = create_record(args, &loaded, &run, &output)?;
        let ledger = Ledger::of(&[LedgerRecord::Began { run: run.clone(), scope: None }]);
        let mut session =
            StepsSession::new(&providers, loaded.schemas.clone(), record, ledger, output.clone());
        session.undo_override = Some(Arc::new(Teardowns::new(&loaded, &output)));
        let (context, values) = (session.context(&interrupts.first), loaded.values.clone());
        ScenarioRun { args, loaded: &loaded, session, context, view: &view, values }
            .run(&plan, &interrupts)
            .await
    };
    let exit = applied.await;
    providers.close().await;
    exit
}

fn create_record(
    args: &ApplyArgs,
    loaded: &Loaded,
    run: &str,
    output: &RunOutput,
) -> Result<RunRecord, StepsError> {
    if args.no_record {
        return Ok(RunRecord::discarded(output.secrets.clone()));
    }
    let mut header = RunHeader::new(run.to_owned(), &loaded.file, &loaded.schemas);
    header.scenario = Some(loaded.scenario.name.clone());
    for (name, variable) in &loaded.variables {
        if variable.is_secret {
            header.variables.masked.insert(name.clone());
        } else {
            header.variables.values.extend(variable.value.known().map(|value| (name.clone(), value.clone())));
        }
    }
    let path = args.record_dir.join(format!("quartermaster_{}_run_{run}.jsonl", loaded.scenario.name));
    let key = key::read_or_create(args.record_key.as_deref())?;
    let record = RunRecord::create(&path, &header, key, output.secrets.clone())?;
    let path = path.display().to_string();
    emit(output, "record", &[("path", path.as_str().into())], &format!("record {path}"));
    Ok(record)
}

/// A run in progress.
struct ScenarioRun<'a> {
    args: &'a ApplyArgs,
    loaded: &'a Loaded,
    session: StepsSession,
    context: StepContext,
    view: &'a ScenarioView,
    /// The variables, and the outputs of the actions that are done.
    values: Values,
}

impl ScenarioRun<'_> {
    async fn run(mut self, plan: &Plan, interrupts: &Interrupts) -> Result<Exit, StepsError> {
        let (mut done, mut skipped, mut has_failed) = (BTreeSet::new(), Vec::new(), false);
        for planned in &plan.actions {
            let is_stopped = interrupts.first.is_cancelled()
                || (has_failed && self.args.on_failure != OnFailure::Continue);
            if is_stopped || !planned.after.iter().all(|step| done.contains(step)) {
                skipped.push(planned.action.step.clone());
            } else if self.action(planned).await? {
                done.insert(&planned.action.step);
            } else {
                has_failed = true;
            }
        }
        if done.len() == plan.actions.len() {
            let (outputs, is_complete) = self.outputs();
            self.session.end("succeeded", None, Some(outputs))?;
            return Ok(if is_complete { Exit::Success } else { Exit::Failure });
        }
        let signal = interrupts.name.get().copied();
        if let Some(signal) = signal {
            emit(
                &self.session.output,
                INTERRUPTED,
                &[("signal", signal.into())],
                &format!("{signal}: the run is cancelled"),
            );
        }
        for step in skipped {
            self.write(LedgerRecord::Skipped { step, why: None }).await?;
        }
        match (signal, self.args.on_interrupt, self.args.on_failure) {
            (Some(signal), OnInterrupt::Undo, _) => {
                self.session.undo(&format!("interrupted by {signal}"), &interrupts.second).await?;
            }
            (None, _, OnFailure::Undo) => {
                self.session.undo("a step failed", &interrupts.first).await?;
            }
            _ => {}
        }
        self.session.end(if signal.is_some() { INTERRUPTED } else { "failed" }, None, None)?;
        Ok(Exit::Failure)
    }

    async fn write(&self, record: LedgerRecord) -> Result<(), StepsError> {
        Ok(self.session.unless_broken(self.context.write(record).await.then_some(()))?)
    }

    /// Translates an action to a step and runs it. Returns true if it is done.
    async fn action(&mut self, planned: &PlannedAction) -> Result<bool, StepsError> {
        let PlannedAction { action, provider, schema, .. } = planned;
        let (output, step) = (&self.session.output, &action.step);
        self.view.begin(output, step);
        let mut faults = LineFaults::default();
        let attrs = self.values.attributes(
            &action.attrs,
            &schema.attrs,
            action.line,
            folder_of(&self.loaded.file),
            &mut faults,
        );
        let attrs = known_members(&attrs, &output.secrets);
        if let Some(error) = faults.summary().map(|error| output.secrets.mask(&error)) {
            self.write(LedgerRecord::Skipped { step: step.clone(), why: Some(error.clone()) }).await?;
            self.view.failed(output, step, &error);
            return Ok(false);
        }
        let needs_undo = !self.args.no_record && action.teardown.is_none();
        let spec = StepSpec {
            name: step.clone(),
            provider: provider.clone(),
            action: action.kind.clone(),
            attrs: StepTemplate::Literal(attrs.into()),
            when: None,
            timeout: action.timeout,
            undo: if needs_undo { UndoRequest::Auto } else { UndoRequest::Never },
            tries: action.attempts,
            retry: action.retry.clone(),
            ignore_failure: false,
        };
        let outcome = self.session.unless_broken(self.context.run(&[spec], Members::new()).await)?;
        match (self.session.log.look(|ledger| ledger.entry(step).map(|entry| entry.state.clone())), outcome) {
            (Some(EntryState::Done(outputs, _)), _) => {
                self.values.insert_outputs(format!("action.{step}"), schema.outputs.as_ref(), outputs);
                return Ok(true);
            }
            (Some(EntryState::Failed { error, .. }), _) => self.view.failed(output, step, &error),
            (Some(EntryState::Sent), outcome) => {
                let why = match outcome {
                    StepsOutcome::Failed { error, .. } => error,
                    _ => "the run was stopped before its outcome was known".to_owned(),
                };
                emit_step(output, "unknown", step, &[("why", why.as_str().into())], &format!(": {why}"));
            }
            (None, _) => self.view.failed(output, step, "it was cancelled before it was sent"),
        }
        Ok(false)
    }

    /// Shows the outputs. Returns those that aren't secret, and whether all could be evaluated.
    fn outputs(&self) -> (Members, bool) {
        let (mut public, mut faults, output) = (Members::new(), LineFaults::default(), &self.session.output);
        for declared in &self.loaded.scenario.outputs {
            let Some(evaluated) = self.values.evaluate(&declared.value, &mut faults) else { continue };
            let name = declared.name.as_str();
            let value = evaluated.value.known().filter(|_| !evaluated.is_secret && !declared.sensitive);
            let mut members = vec![("name", name.into()), ("sensitive", value.is_none().into())];
            members.extend(value.map(|value| ("value", value.clone())));
            emit(
                output,
                "output",
                &members,
                &format!("{name} = {}", value.map_or_else(|| SENSITIVE.to_owned(), Value::to_json)),
            );
            public.extend(value.map(|value| (name.to_owned(), value.clone())));
        }
        let errors = faults.summary().inspect(|errors| output.show(RunEvent::Warning(errors)));
        (public, errors.is_none())
    }
}

/// Asks the providers that support it to check their actions, before anything is executed.
async fn validate(
    plan: &Plan,
    loaded: &Loaded,
    providers: &RunProviders,
    secrets: &RunSecrets,
) -> Result<(), StepsError> {
    let mut faults = LineFaults::default();
    for PlannedAction { action, provider, attrs, .. } in &plan.actions {
        let extensions = loaded.schemas.get(provider).and_then(|schema| schema.extensions.as_ref());
        let can_validate = extensions.is_some_and(|extensions| extensions.has(Extension::Validate));
        let Some(handle) = providers.get(provider).filter(|_| can_validate) else { continue };
        let mut unknown = Vec::new();
        let attrs = attrs
            .iter()
            .map(|(name, attr)| (name.clone(), with_nulls(&attr.value, Path::of(name), &mut unknown)));
        let execute = Execute { action: action.kind.clone(), attrs: attrs.collect(), ..Execute::default() };
        let diagnostics =
            match handle.call(ProviderCall::new(ProviderRequest::Validate(execute, unknown)), None).await {
                Ok(ProviderReply::Diagnosed(diagnostics)) => diagnostics,
                Ok(_) => continue,
                Err(error) => return Err(StepsError::Input(secrets.mask(&explained(&error)))),
            };
        for diagnostic in diagnostics {
            let line = line_of(&diagnostic.path.0, &action.attrs).unwrap_or(action.line);
            let complaint = ValidationError { path: diagnostic.path, message: diagnostic.message };
            let what = format!("action.{}: {complaint} (says the provider `{provider}`)", action.step);
            if diagnostic.severity == DiagnosticSeverity::Error {
                faults.error(line, what);
            } else {
                faults.warning(line, what);
            }
        }
    }
    faults.report(&loaded.file, secrets)
}

/// The value at `path`, with null for each part that isn't known yet. Adds the paths of those parts to `unknown`.
fn with_nulls(value: &PartialValue, path: Path, unknown: &mut Vec<Path>) -> Value {
    let below = |segment| Path([path.0.as_slice(), &[segment]].concat());
    match value {
        PartialValue::Known(value) => value.clone(),
        PartialValue::Unknown(_) => {
            unknown.push(path);
            Value::Null
        }
        PartialValue::List(items) => items
            .iter()
            .enumerate()
            .map(|(index, item)| with_nulls(item, below(Segment::Index(index)), unknown))
            .collect(),
        PartialValue::Object(members) => members
            .iter()
            .map(|(name, part)| (name, with_nulls(part, below(Segment::Key(name.clone())), unknown)))
            .collect(),
    }
}
