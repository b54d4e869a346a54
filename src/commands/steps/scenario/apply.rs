//! `quartermaster apply`: runs the actions of a scenario as steps, one after the other.
//!
//! An action's attributes may refer to the outputs of earlier ones, so each is evaluated only when its turn
//! comes. The code of `quartermaster steps` then executes and records it.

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
    let secrets = RunSecrets::default();
    let view = Arc::new(ScenarioView::default());
    let output = RunOutput { json: args.output.json, secrets: secrets.clone(), view: view.clone() };

    let mut loaded = Loaded::from_args(&args.input, &secrets).await?;
    let plan = check(&mut loaded, &secrets)?;

    let trace = args.output.trace_wire.as_deref().map(TraceFile::create).transpose()?;
    let run = run_id();
    let names = loaded.schemas.keys().cloned().collect();
    let providers = RunProviders::new(&loaded.config, &names, &run, &secrets, trace.as_ref());

    // An early return only leaves this block, so the providers are always closed.
    let applied = async {
        let ready = async {
            let started = providers.start(&loaded.config, &secrets).await;
            if started.len() < names.len() {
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

        let context = session.context(&interrupts.first);
        let values = loaded.values.clone();
        let scenario_run = ScenarioRun { args, loaded: &loaded, session, context, view: &view, values };
        scenario_run.run(&plan, &interrupts).await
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
        } else if let Some(value) = variable.value.known() {
            header.variables.values.insert(name.clone(), value.clone());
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
        let mut done = BTreeSet::new();
        let mut skipped = Vec::new();
        let mut has_failed = false;

        for planned in &plan.actions {
            let is_stopped = interrupts.first.is_cancelled()
                || (has_failed && self.args.on_failure != OnFailure::Continue);
            let is_ready = planned.after.iter().all(|step| done.contains(step));
            if is_stopped || !is_ready {
                skipped.push(planned.action.step.clone());
                continue;
            }

            let succeeded = self.run_action(planned).await?;
            if succeeded {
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

        self.finish_incomplete(skipped, interrupts).await
    }

    /// Ends a run that has failed or was interrupted, and undoes it if the options say so.
    async fn finish_incomplete(
        &self,
        skipped: Vec<String>,
        interrupts: &Interrupts,
    ) -> Result<Exit, StepsError> {
        let signal = interrupts.name.get().copied();
        if let Some(signal) = signal {
            emit(
                &self.session.output,
                INTERRUPTED,
                &[("signal", signal.into())],
                &format!("{signal}: the run is canceled"),
            );
        }
        for step in skipped {
            self.write(LedgerRecord::Skipped { step, why: None }).await?;
        }

        // The next signal stops the undo. That is the second one if a signal has ended the run.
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

    /// Adds an entry to the record. If that fails, `unless_broken` supplies the error of the file.
    async fn write(&self, record: LedgerRecord) -> Result<(), StepsError> {
        let is_written = self.context.write(record).await;
        Ok(self.session.unless_broken(is_written.then_some(()))?)
    }

    /// Translates an action to a step and runs it. Returns true if it is done.
    async fn run_action(&mut self, planned: &PlannedAction) -> Result<bool, StepsError> {
        let PlannedAction { action, provider, schema, .. } = planned;
        let output = &self.session.output;
        let step = &action.step;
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

        // A teardown, the scenario's own call to reverse the action, replaces the provider's undo.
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

        let state = self.session.log.look(|ledger| ledger.entry(step).map(|entry| entry.state.clone()));
        match state {
            Some(EntryState::Done(outputs, _)) => {
                self.values.insert_outputs(format!("action.{step}"), schema.outputs.as_ref(), outputs);
                return Ok(true);
            }
            Some(EntryState::Failed { error, .. }) => self.view.failed(output, step, &error),
            // The call was sent and no result was recorded, so it may or may not have taken effect.
            Some(EntryState::Sent) => {
                let why = match outcome {
                    StepsOutcome::Failed { error, .. } => error,
                    _ => "the run was stopped before its outcome was known".to_owned(),
                };
                emit_step(output, "unknown", step, &[("why", why.as_str().into())], &format!(": {why}"));
            }
            None => {
                self.view.failed(output, step, "the action was canceled before it was sent to the provider");
            }
        }
        Ok(false)
    }

    /// Shows the outputs. Returns those that aren't secret, and whether all could be evaluated.
    fn outputs(&self) -> (Members, bool) {
        let output = &self.session.output;
        let mut public = Members::new();
        let mut faults = LineFaults::default();

        for declared in &self.loaded.scenario.outputs {
            let Some(evaluated) = self.values.evaluate(&declared.value, &mut faults) else { continue };
            let name = declared.name.as_str();
            let is_secret = evaluated.is_secret || declared.sensitive;
            let value = if is_secret { None } else { evaluated.value.known() };

            let mut members = vec![("name", name.into()), ("sensitive", value.is_none().into())];
            if let Some(value) = value {
                members.push(("value", value.clone()));
                public.insert(name.to_owned(), value.clone());
            }

            let text = value.map_or_else(|| SENSITIVE.to_owned(), Value::to_json);
            emit(output, "output", &members, &format!("{name} = {text}"));
        }

        let errors = faults.summary();
        if let Some(errors) = &errors {
            output.show(RunEvent::Warning(errors));
        }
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
        if !can_validate {
            continue;
        }
        let Some(handle) = providers.get(provider) else { continue };

        let mut unknown = Vec::new();
        let mut execute = Execute { action: action.kind.clone(), ..Execute::default() };
        for (name, attr) in attrs {
            execute.attrs.insert(name.clone(), with_nulls(&attr.value, Path::of(name), &mut unknown));
        }

        let call = ProviderCall::new(ProviderRequest::Validate(execute, unknown));
        let diagnostics = match handle.call(call, None).await {
            Ok(ProviderReply::Diagnosed(diagnostics)) => diagnostics,
            Ok(_) => continue,
            Err(error) => return Err(StepsError::Input(secrets.mask(&explained(&error)))),
        };

        for diagnostic in diagnostics {
            let line = line_of(&diagnostic.path.0, &action.attrs).unwrap_or(action.line);
            let complaint = ValidationError { path: diagnostic.path, message: diagnostic.message };
            let what = format!("action.{}: {complaint} (reported by the provider `{provider}`)", action.step);
            if diagnostic.severity == DiagnosticSeverity::Error {
                faults.error(line, what);
            } else {
                faults.warning(line, what);
            }
        }
    }

    faults.report(&loaded.file, secrets)
}

/// The value at `path`, with null for each part that isn't known yet. Adds the paths of those parts to
/// `unknown`.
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
