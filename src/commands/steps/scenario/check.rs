//! Checks the actions of a scenario against the schemas of its providers, and orders them. Nothing is executed.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::provider::ActionSchema;

use super::document::Action;
use super::expression::Expression;
use super::faults::LineFaults;
use super::load::{Loaded, folder_of};
use super::order::order;
use super::read::not_required;
use super::values::{Evaluated, EvaluatedAttrs, known_members};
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

/// Checks all references, types and attributes. Prints the errors and warnings.
pub fn check(loaded: &mut Loaded, secrets: &RunSecrets) -> Result<Plan, StepsError> {
    let Loaded { scenario, file, values, schemas, faults, .. } = loaded;
    let routes: Vec<_> = scenario.actions.iter().map(|action| route(action, schemas, faults)).collect();
    let Some(routes) = routes.into_iter().collect::<Option<Vec<_>>>() else {
        // References to an action without a provider would only repeat its error.
        faults.report(file, secrets)?;
        return Err(StepsError::Faults);
    };
    let mut values = values.clone();
    for (action, (_, schema)) in scenario.actions.iter().zip(&routes) {
        values.insert_outputs(format!("action.{}", action.step), schema.outputs.as_ref(), None);
    }
    let before = dependencies(&scenario.actions, faults);
    let step = |number: &usize| scenario.actions.get(*number).map(|action| action.step.clone());
    let order = order(&before).unwrap_or_else(|cycle| {
        let steps: Vec<String> = cycle.iter().chain(cycle.first()).filter_map(step).collect();
        let line =
            cycle.first().and_then(|number| scenario.actions.get(*number)).map_or(1, |action| action.line);
        faults.error(
            line,
            format!(
                "these actions wait for each other: `{}`; remove one dependency",
                steps.join("` before `")
            ),
        );
        Vec::new()
    });
    let mut planned = BTreeMap::new();
    for (number, ((action, (provider, schema)), before)) in
        scenario.actions.iter().zip(routes).zip(&before).enumerate()
    {
        let attrs = values.attributes(&action.attrs, &schema.attrs, action.line, folder_of(file), faults);
        known_members(&attrs, secrets);
        if let Some(teardown) = &action.teardown
            && let Some(declared) = declared(schemas, provider, &teardown.kind, teardown.line, faults)
        {
            let mut values = values.clone();
            values.insert_outputs("self".to_owned(), schema.outputs.as_ref(), None);
            values.attributes(&teardown.attrs, &declared.attrs, teardown.line, folder_of(file), faults);
        }
        let (provider, after) = (provider.to_owned(), before.iter().filter_map(step).collect());
        planned.insert(
            number,
            PlannedAction { action: action.clone(), provider, schema: schema.clone(), after, attrs },
        );
    }
    let outputs = scenario.outputs.iter().filter_map(|output| {
        let Evaluated { value, is_secret } = values.evaluate(&output.value, faults)?;
        Some((output.name.clone(), Evaluated { value, is_secret: is_secret || output.sensitive }))
    });
    let outputs = outputs.collect();
    faults.report(file, secrets)?;
    Ok(Plan { actions: order.iter().filter_map(|number| planned.remove(number)).collect(), outputs })
}

/// The provider of an action, and its declaration of it.
fn route<'a>(
    action: &'a Action,
    schemas: &'a Schemas,
    faults: &mut LineFaults,
) -> Option<(&'a str, &'a ActionSchema)> {
    let Action { kind, line, .. } = action;
    if let Some((named_in, name)) = &action.provider {
        if !schemas.contains_key(name) {
            return faults.reject(*named_in, not_required(name));
        }
        return Some((name, declared(schemas, name, kind, *line, faults)?));
    }
    let offered =
        schemas.iter().filter_map(|(name, schema)| Some((name.as_str(), schema.actions.get(kind)?)));
    match offered.collect::<Vec<_>>().as_slice() {
        [only] => Some(*only),
        [] => {
            let known: Vec<&str> =
                schemas.values().flat_map(|schema| schema.actions.keys()).map(String::as_str).collect();
            let help = if known.is_empty() { ": add one to `required_providers`" } else { "; known: " };
            faults.reject(*line, format!("no provider has an action `{kind}`{help}{}", known.join(", ")))
        }
        several => {
            let names = several.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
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
    schema.actions.get(kind).or_else(|| {
        let known: Vec<&str> = schema.actions.keys().map(String::as_str).collect();
        faults.reject(
            line,
            format!("the provider `{provider}` has no action `{kind}`; known: {}", known.join(", ")),
        )
    })
}

/// For each action, the numbers of those that must be done first. The references of a teardown count too, because it is evaluated
/// as soon as its action is done.
fn dependencies(actions: &[Action], faults: &mut LineFaults) -> Vec<BTreeSet<usize>> {
    let numbers: BTreeMap<&str, usize> = actions.iter().map(|action| action.step.as_str()).zip(0..).collect();
    let each = actions.iter().map(|action| {
        for (line, step) in action.depends_on.iter().filter(|(_, step)| !numbers.contains_key(step.as_str()))
        {
            faults.error(*line, format!("there is no action `{step}`: correct `depends_on`"));
        }
        let teardown = action.teardown.iter().flat_map(|teardown| teardown.attrs.values());
        let names = action.attrs.values().chain(teardown).flat_map(Expression::names);
        let referred = names.filter_map(|(line, name)| Some((line, name.strip_prefix("action.")?)));
        let listed = action.depends_on.iter().map(|(line, step)| (*line, step.as_str()));
        let earlier = referred.chain(listed).filter_map(|(line, step)| {
            if step == action.step {
                return faults
                    .reject(line, format!("`{step}` refers to itself; only its `teardown` can, as `self`"));
            }
            numbers.get(step).copied()
        });
        earlier.collect()
    });
    each.collect()
}
