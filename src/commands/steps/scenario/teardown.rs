//! Turns the `teardown` of an action into the undo of its step, and loads a scenario for an undo.
//!
//! Normally a provider says how to undo an action. A *teardown* is the scenario's own call for that. It may
//! refer to the action's outputs as `self`, so it is evaluated when the action is done, and recorded with its
//! result. A step that is still `Sent` in the ledger has an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_kit::provider::{Invocation, Members};
use quartermaster_providers::steps::{EntryState, Ledger, StepEntry};

use super::check::declared;
use super::document::{Scenario, Teardown};
use super::expression::Expression;
use super::faults::LineFaults;
use super::load::{Loaded, folder_of, read_scenario};
use super::values::{Values, known_members};
use super::variables::{Resumed, VariableArgs};
use crate::commands::steps::StepsError;
use crate::commands::steps::output::{RunEvent, RunOutput};
use crate::commands::steps::record::RunHeader;
use crate::commands::steps::session::{INCOMPLETE, Schemas, UndoOverride};
use crate::config::settings::Config;

/// The teardowns of a scenario, and what they need.
#[derive(Debug)]
pub struct Teardowns {
    by_step: BTreeMap<String, Teardown>,
    variables: Values,
    schemas: Schemas,
    folder: PathBuf,
    output: RunOutput,
}

impl Teardowns {
    pub fn new(loaded: &Loaded, output: &RunOutput) -> Self {
        let actions = loaded.scenario.actions.iter();
        Self {
            by_step: actions
                .filter_map(|action| Some((action.step.clone(), action.teardown.clone()?)))
                .collect(),
            variables: loaded.values.clone(),
            schemas: loaded.schemas.clone(),
            folder: folder_of(&loaded.file).to_owned(),
            output: output.clone(),
        }
    }

    /// What the teardown of the step `own` may refer to: the variables, its outputs, and those of finished
    /// steps.
    fn values_for(&self, own: &StepEntry, outputs: &Members, ledger: &Ledger) -> Values {
        let mut values = self.variables.clone();
        let mut insert = |name: String, entry: &StepEntry, outputs: &Members| {
            let action =
                self.schemas.get(&entry.provider).and_then(|schema| schema.actions.get(&entry.action));
            let declared = action.and_then(|action| action.outputs.as_ref());
            values.insert_outputs(name, declared, Some(outputs.clone()));
        };

        insert("self".to_owned(), own, outputs);
        for entry in ledger.entries() {
            if let EntryState::Done(Some(outputs), _) = &entry.state {
                insert(format!("action.{}", entry.step), entry, outputs);
            }
        }
        values
    }
}

impl UndoOverride for Teardowns {
    fn undo(&self, step: &str, outputs: &Members, ledger: &Ledger) -> Option<Invocation> {
        let Teardown { line, kind, attrs } = self.by_step.get(step)?;
        let own = ledger.entry(step)?;
        let values = self.values_for(own, outputs, ledger);

        let faults = &mut LineFaults::default();
        let declared = declared(&self.schemas, &own.provider, kind, *line, faults);
        let attrs =
            declared.map(|declared| values.attributes(attrs, &declared.attrs, *line, &self.folder, faults));
        let attrs = known_members(&attrs.unwrap_or_default(), &self.output.secrets);

        if let Some(errors) = faults.summary() {
            self.output.show(RunEvent::Warning(&format!(
                "the teardown of action.{step} cannot be evaluated: {errors}"
            )));
            // Without all its attributes, the call could remove something else. With this suffix, it is
            // recorded but never sent.
            return Some(Invocation { action: format!("{kind}{INCOMPLETE}"), attrs });
        }
        Some(Invocation { action: kind.clone(), attrs })
    }
}

/// Loads the providers that an undo needs, and the teardowns of the steps whose outcome is unknown. The undo
/// of every other step is in the record. Variables to which none of this refers need no value.
pub(crate) async fn load_for_undo(
    file: &Path,
    header: &RunHeader,
    ledger: &Ledger,
    providers: &BTreeSet<String>,
    variables: &VariableArgs,
    output: &RunOutput,
) -> Result<(Config, Arc<dyn UndoOverride>), StepsError> {
    let mut scenario = read_scenario(file, header.scenario.as_deref())?;
    if let Some(name) = providers.iter().find(|name| !scenario.providers.contains_key(*name)) {
        let why = format!("{} has no provider `{name}`, which is needed to undo a step", file.display());
        return Err(StepsError::Input(why));
    }

    scenario.providers.retain(|name, _| providers.contains(name));
    scenario
        .actions
        .retain(|action| ledger.entry(&action.step).is_some_and(|entry| entry.state == EntryState::Sent));

    let needed = needed_variables(&scenario);
    let mut faults = LineFaults::default();
    let resumed = Resumed { recorded: &header.variables, needed: &needed };
    let variables = variables.resolve(&scenario, Some(resumed), &mut faults)?;
    let mut loaded = Loaded::new(scenario, file, variables, faults, &output.secrets).await?;
    loaded.faults.report(&loaded.file, &output.secrets)?;

    let teardowns = Arc::new(Teardowns::new(&loaded, output));
    Ok((loaded.config, teardowns))
}

/// The variables to which the configurations of providers and the teardowns refer.
fn needed_variables(scenario: &Scenario) -> BTreeSet<String> {
    let configs = scenario.providers.values().map(|provider| &provider.config);
    let teardowns = scenario.actions.iter().filter_map(|action| Some(&action.teardown.as_ref()?.attrs));
    let names = configs.chain(teardowns).flat_map(BTreeMap::values).flat_map(Expression::names);
    names.filter_map(|(_, name)| name.strip_prefix("var.")).map(str::to_owned).collect()
}
