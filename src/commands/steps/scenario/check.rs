//! Checks the actions of a scenario against the schemas of its providers, and orders them. Nothing is
//! executed.
//!
//! The result is the [`Plan`] that `plan` shows and `apply` runs. The outputs of actions don't exist yet, so
//! references to them are checked by their declared types. An action's *number* is its index in the file, and
//! the name of its step is `TYPE.NAME`.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::provider::ActionSchema;

use super::document::{Action, Output};
use super::expression::Expression;
use super::faults::LineFaults;
use super::load::{Loaded, folder_of};
use super::order::order;
use super::read::not_required;
use super::values::{Evaluated, EvaluatedAttrs, Values, mask_secrets};
use crate::commands::steps::StepsError;
use crate::commands::steps::record::RunSecrets;
use crate::commands::steps::session::Schemas;

#[derive(Debug)]
pub struct Plan {
    /// In the order in which they run.
    pub actions: Vec<PlannedAction>,
    pub outputs: Vec<(String, Evaluated)>,
}

#[derive(Debug)]
pub struct PlannedAction {
    pub action: Action,
    pub provider: String,
    pub schema: ActionSchema,
    /// The steps that must be done first.
    pub after: Vec<String>,
    /// As far as they are known before the run.
    pub attrs: EvaluatedAttrs,
}

/// The provider that executes an action, and its declaration of that action.
#[derive(Clone, Copy)]
struct ActionRoute<'a> {
    provider: &'a str,
    schema: &'a ActionSchema,
}

/// Checks all references, types and attributes. Prints the errors and warnings.
pub fn check(loaded: &mut Loaded, secrets: &RunSecrets) -> Result<Plan, StepsError> {
    let Loaded { scenario, file, values, schemas, faults, .. } = loaded;

    // Collect twice, so that the first error doesn't hide the others.
    let routes: Vec<_> = scenario.actions.iter().map(|action| route(action, schemas, faults)).collect();
    let Some(routes) = routes.into_iter().collect::<Option<Vec<_>>>() else {
        // References to an action without a provider would only repeat its error.
        faults.report(file, secrets)?;
        return Err(StepsError::Faults);
    };

    let mut values = values.clone();
    for (action, route) in scenario.actions.iter().zip(&routes) {
        values.insert_outputs(format!("action.{}", action.step), route.schema.outputs.as_ref(), None);
    }

    let before = dependencies(&scenario.actions, faults);
    let order = order(&before).unwrap_or_else(|cycle| {
        report_cycle(&cycle, &scenario.actions, faults);
        Vec::new()
    });

    let mut planned = BTreeMap::new();
    for (number, (action, route)) in scenario.actions.iter().zip(routes).enumerate() {
        let ActionRoute { provider, schema } = route;
        let attrs = values.attributes(&action.attrs, &schema.attrs, action.line, folder_of(file), faults);
        mask_secrets(&attrs, secrets);

        // A teardown is only evaluated for its errors here.
        if let Some(teardown) = &action.teardown
            && let Some(declared) = declared(schemas, provider, &teardown.kind, teardown.line, faults)
        {
            let mut values = values.clone();
            values.insert_outputs("self".to_owned(), schema.outputs.as_ref(), None);
            values.attributes(&teardown.attrs, &declared.attrs, teardown.line, folder_of(file), faults);
        }

        let provider = provider.to_owned();
        let after = step_names(before.get(number).into_iter().flatten(), &scenario.actions);
        planned.insert(
            number,
            PlannedAction { action: action.clone(), provider, schema: schema.clone(), after, attrs },
        );
    }

    let outputs = evaluate_outputs(&scenario.outputs, &values, faults);
    faults.report(file, secrets)?;

    let actions = order.iter().filter_map(|number| planned.remove(number)).collect();
    Ok(Plan { actions, outputs })
}

fn step_names<'n>(numbers: impl Iterator<Item = &'n usize>, actions: &[Action]) -> Vec<String> {
    numbers.filter_map(|number| actions.get(*number)).map(|action| action.step.clone()).collect()
}

fn report_cycle(cycle: &[usize], actions: &[Action], faults: &mut LineFaults) {
    // The first action is named again at the end, to close the circle.
    let steps = step_names(cycle.iter().chain(cycle.first()), actions);
    let line = cycle.first().and_then(|number| actions.get(*number)).map_or(1, |action| action.line);
    let what = format!(
        "these actions form a dependency cycle: `{}`; remove one dependency",
        steps.join("` before `")
    );
    faults.error(line, what);
}

fn evaluate_outputs(
    outputs: &[Output],
    values: &Values,
    faults: &mut LineFaults,
) -> Vec<(String, Evaluated)> {
    let mut results = Vec::new();
    for output in outputs {
        let Some(mut evaluated) = values.evaluate(&output.value, faults) else { continue };
        evaluated.is_secret |= output.sensitive;
        results.push((output.name.clone(), evaluated));
    }
    results
}

/// Finds the provider of an action: the one that it names, or else the only one that offers it.
fn route<'a>(action: &'a Action, schemas: &'a Schemas, faults: &mut LineFaults) -> Option<ActionRoute<'a>> {
    let Action { kind, line, .. } = action;
    if let Some((provider_line, name)) = &action.provider {
        if !schemas.contains_key(name) {
            return faults.reject(*provider_line, not_required(name));
        }
        let schema = declared(schemas, name, kind, *line, faults)?;
        return Some(ActionRoute { provider: name, schema });
    }

    let offered = schemas
        .iter()
        .filter_map(|(name, schema)| Some(ActionRoute { provider: name, schema: schema.actions.get(kind)? }));
    match offered.collect::<Vec<_>>().as_slice() {
        [only] => Some(*only),
        [] => {
            let known: Vec<&str> =
                schemas.values().flat_map(|schema| schema.actions.keys()).map(String::as_str).collect();
            let help =
                if known.is_empty() { ": add a provider to `required_providers`" } else { "; known: " };
            faults.reject(*line, format!("no provider has an action `{kind}`{help}{}", known.join(", ")))
        }
        several => {
            let names = several.iter().map(|route| route.provider).collect::<Vec<_>>().join(", ");
            faults.reject(
                *line,
                format!("several providers have an action `{kind}` ({names}): choose one with `provider`"),
            )
        }
    }
}

/// A provider's declaration of the action that is named in this line.
pub fn declared<'s>(
    schemas: &'s Schemas,
    provider: &str,
    kind: &str,
    line: usize,
    faults: &mut LineFaults,
) -> Option<&'s ActionSchema> {
    let Some(schema) = schemas.get(provider) else { return faults.reject(line, not_required(provider)) };
    if let Some(action) = schema.actions.get(kind) {
        return Some(action);
    }

    let known: Vec<&str> = schema.actions.keys().map(String::as_str).collect();
    faults.reject(
        line,
        format!("the provider `{provider}` has no action `{kind}`; known: {}", known.join(", ")),
    )
}

/// For each action, the numbers of those that must be done first. The references of a teardown count too,
/// because it is evaluated as soon as its action is done.
fn dependencies(actions: &[Action], faults: &mut LineFaults) -> Vec<BTreeSet<usize>> {
    let numbers: BTreeMap<&str, usize> = actions.iter().map(|action| action.step.as_str()).zip(0..).collect();
    actions.iter().map(|action| dependencies_of(action, &numbers, faults)).collect()
}

fn dependencies_of(
    action: &Action,
    numbers: &BTreeMap<&str, usize>,
    faults: &mut LineFaults,
) -> BTreeSet<usize> {
    for (line, step) in &action.depends_on {
        if !numbers.contains_key(step.as_str()) {
            faults.error(*line, format!("there is no action `{step}`: correct `depends_on`"));
        }
    }

    let teardown = action.teardown.iter().flat_map(|teardown| teardown.attrs.values());
    let names = action.attrs.values().chain(teardown).flat_map(Expression::names);
    let referred = names.filter_map(|(line, name)| Some((line, name.strip_prefix("action.")?)));
    let listed = action.depends_on.iter().map(|(line, step)| (*line, step.as_str()));

    let mut earlier = BTreeSet::new();
    for (line, step) in referred.chain(listed) {
        if step == action.step {
            faults.error(
                line,
                format!(
                    "`{step}` refers to itself; an action can only do that in its \
                `teardown` block, with `self`"
                ),
            );
        } else if let Some(number) = numbers.get(step) {
            earlier.insert(*number);
        }
    }
    earlier
}
