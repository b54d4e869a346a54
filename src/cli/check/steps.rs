//! Checks the steps against the schemas of their providers: actions, attributes, references and conditions.
//!
//! Values that only exist while a server is provisioned are checked by their types. The schema of a helper
//! that is a provider is checked here too. Programs are only asked for their schema, with the subcommand
//! `schema` or a `describe` request; no provider is configured.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_actors::host::root_types;
use quartermaster_common::config::{FaultKind, Faults};
use quartermaster_kit::provider::{ActionSchema, Declared as _, Members, Schema, ValidationError, Value};
use quartermaster_proto::helper::{dry_run_obstacle, schema_problems};
use quartermaster_providers::provider::{CallError, HELPER_PROVIDER, ProviderSettings};
use quartermaster_providers::steps::{
    PartialValue, ResolvedStep, StepConfig, StepProblem, StepTemplate, resolve_steps,
};

use crate::cli::provider::{SchemaWithWarnings, cached_schema};
use crate::config::HelperProtocol;
use crate::config::settings::Config;
use crate::daemon::settings;
use crate::daemon::steps::known_step;

/// Help for errors in the values of a step.
const VALUES_HELP: &str = "see docs/providers/index.md#references for the possible values";

/// The steps as far as they are known before any of them runs.
#[derive(Debug)]
pub(crate) struct PlannedSteps<'c> {
    /// The steps whose action is known, in order.
    pub steps: Vec<PlannedStep<'c>>,
    /// The schemas of their providers by name.
    pub schemas: BTreeMap<String, Arc<Schema>>,
}

#[derive(Debug)]
pub(crate) struct PlannedStep<'c> {
    pub config: &'c StepConfig,
    pub action: ActionSchema,
    /// Whether its condition is true; `None` if that isn't known yet.
    pub runs: Option<bool>,
    /// The attributes, with the provider's defaults. Known values have the declared type.
    pub attrs: BTreeMap<String, PartialValue>,
}

/// Checks all steps and returns the schemas of their providers.
pub(crate) fn examine(config: &Config, faults: &mut Faults) -> BTreeMap<String, Arc<Schema>> {
    plan(config, &Members::new(), faults).schemas
}

/// Only rules read the inventory, so a helper has no `row`.
pub(super) fn require_rules_for_row(config: &Config, faults: &mut Faults) {
    let reads_row =
        |template: &StepTemplate| template.references().iter().any(|found| found.below("row").is_some());

    for step in config.steps.all().filter(|_| config.rules.is_none()) {
        if step.spec().is_ok_and(|spec| spec.when.iter().chain([&spec.attrs]).any(reads_row)) {
            let help = "let the helper return the value, and read it as `helper.configuration[…]`";
            faults.error(
                &step.path,
                "this step reads `row` (the inventory row), which only exists if `rules` is set",
                help,
            );
        }
    }
}

/// A renewal repeats a step unless it has `once: true`, and could then overwrite what the step has created.
pub(super) fn require_once_for_renewal(config: &Config, faults: &mut Faults) {
    for step in config.steps.all().filter(|_| config.renewal.enabled) {
        if !faults.is_set(&format!("{}.once", step.path)) {
            let what = format!("renewal is enabled, so the step {:?} must set `once`", step.name);
            let help = "add `once: true` to run it only for new servers, or `once: false` if it is idempotent and \
                        every renewal should repeat it";
            faults.error(&step.path, what, help);
        }
    }
}

/// Checks all steps and evaluates them as far as possible. `sample` has the values of `server` and `helper`
/// that are known.
pub(crate) fn plan<'c>(config: &'c Config, sample: &Members, faults: &mut Faults) -> PlannedSteps<'c> {
    let schemas = probe_and_check_providers(config, faults);
    let mut roots = root_types(*config.attempt.features);
    roots.extend(sample.iter().map(|(name, value)| (name.clone(), PartialValue::Known(value.clone()))));

    let mut configured = Vec::new();
    let mut known = Vec::new();
    for step in config.steps.all() {
        if let Ok(readable) =
            known_step(config, &without_invalid_templates(step, faults), schemas.get(&step.provider))
        {
            configured.push(step);
            known.push(readable);
        }
    }

    let resolved = configured.into_iter().zip(resolve_steps(&known, roots, false));
    let steps = resolved
        .filter_map(|(step, resolved)| plan_step(step, schemas.get(&step.provider), resolved, faults))
        .collect();
    PlannedSteps { steps, schemas }
}

/// Gets the schemas of all providers that steps use, and checks their configurations.
fn probe_and_check_providers(config: &Config, faults: &mut Faults) -> BTreeMap<String, Arc<Schema>> {
    let used: BTreeSet<&str> = config.steps.all().map(|step| step.provider.as_str()).collect();
    let used: Vec<&ProviderSettings> =
        config.providers.values().filter(|provider| used.contains(provider.name.as_str())).collect();

    let mut schemas = BTreeMap::new();
    let settings = used.iter().map(|used| (used.with_environment(), used.is_probed_by_describe()));
    let mut results = probe_schemas(settings.collect()).into_iter();
    for provider in used {
        let key = format!("providers.{}.source", provider.name);
        let Some(result) = results.next() else {
            faults.with_kind(FaultKind::Files, |faults| {
                faults.error(&key, "could not get the provider's schema", "");
            });
            continue;
        };

        match result {
            Ok((schema, warnings)) => {
                for warning in warnings {
                    faults
                        .with_kind(FaultKind::Files, |faults| faults.warning(&key, warning.to_string(), ""));
                }
                check_provider_config(provider, &schema, faults);
                schemas.insert(provider.name.clone(), schema);
            }
            Err(_) if has_program_error(provider, faults) => {}
            Err(error) => {
                let help = if provider.is_probed_by_describe() {
                    "run `quartermaster provider check PROGRAM` to test the provider"
                } else {
                    "run the provider with the argument `schema` and check its output; if it does not \
                     support this, set `compat.schema_probe: describe`"
                };
                faults.with_kind(FaultKind::Files, |faults| {
                    faults.error(&key, with_last_stderr_line(&error), help);
                });
            }
        }
    }
    schemas
}

fn has_program_error(provider: &ProviderSettings, faults: &Faults) -> bool {
    let entry = format!("providers.{}", provider.name);
    let source = format!("{entry}.source");
    faults.errors().filter_map(|fault| fault.key.as_deref()).any(|key| key == entry || key == source)
}

/// Checks whether the schema of a helper that is a provider fits the enabled features.
pub(super) fn examine_helper(config: &Config, faults: &mut Faults) {
    const KEY: &str = "helper";
    if config.helper_protocol != HelperProtocol::Provider {
        return;
    }

    let by_describe =
        config.providers.get(HELPER_PROVIDER).is_some_and(ProviderSettings::is_probed_by_describe);
    match probe_schemas(vec![(settings::helper_provider(config), by_describe)]).pop() {
        Some(Ok((schema, warnings))) => {
            for warning in warnings {
                faults.warning(KEY, format!("warning in the helper's schema: {warning}"), "");
            }
            for problem in schema_problems(&schema, *config.attempt.features) {
                let help = "see docs/providers/writing.md#a-provider-as-the-helper for the schema of a helper that is a provider";
                faults.error(KEY, format!("the helper cannot be used as a provider: {problem}"), help);
            }
            if config.helper_dry_run
                && let Some(why) = dry_run_obstacle(&schema)
            {
                let help = "declare `dry_run` as `bool` in the helper's schema, avoid side effects when it is true, and \
                     restart Quartermaster";
                faults.warning("helper_dry_run", why, help);
            }
        }
        Some(Err(error)) => {
            let help = "a provider must print its schema with the argument `schema`; if the helper is not a \
                        provider, run it with `quartermaster provider wrap -- HELPER`";
            faults.error(KEY, with_last_stderr_line(&error), help);
        }
        None => faults.error(KEY, "could not get the helper's schema", ""),
    }
}

/// The error with the last line that the program printed on standard error.
fn with_last_stderr_line(error: &CallError) -> String {
    match error.stderr.last() {
        Some(line) => format!("{}; last line on standard error: {line}", error.message()),
        None => error.message().to_owned(),
    }
}

/// Gets the schemas of these providers concurrently, from the cache if possible. The flag selects a
/// `describe` request instead of the subcommand `schema`. Empty if no async runtime could be started.
fn probe_schemas(providers: Vec<(ProviderSettings, bool)>) -> Vec<Result<SchemaWithWarnings, CallError>> {
    if providers.is_empty() {
        return Vec::new();
    }

    // On its own thread, because the caller may already be inside a runtime.
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        let probes = providers.iter().map(|(settings, by_describe)| cached_schema(settings, *by_describe));
        Some(runtime.block_on(futures::future::join_all(probes)))
    });
    thread.join().ok().flatten().unwrap_or_default()
}

/// Checks the settings in `providers.NAME.config` against the provider's schema.
fn check_provider_config(provider: &ProviderSettings, schema: &Schema, faults: &mut Faults) {
    let complaints = schema.config.check(&provider.config.0).err().unwrap_or_default();
    for ValidationError { path, message } in complaints {
        let help = "`quartermaster provider schema PROGRAM` shows the settings of the provider";
        let key = format!("providers.{}.config.{path}", provider.name);
        // A setting that is missing has no place in the file, so its error points at the provider.
        let key =
            if faults.place(&key).is_some() { key } else { format!("providers.{}.source", provider.name) };
        faults.error(&key, format!("config.{path}: {message}"), help);
    }
}

/// Checks one step. Returns `None` if its action isn't known.
fn plan_step<'c>(
    step: &'c StepConfig,
    schema: Option<&Arc<Schema>>,
    ResolvedStep { runs, mut attrs, problems }: ResolvedStep,
    faults: &mut Faults,
) -> Option<PlannedStep<'c>> {
    for StepProblem { part, attribute, error } in problems {
        let part = attribute.map_or_else(|| part.to_owned(), |name| format!("{part}.{name}"));
        report_step_errors(step, &part, vec![error], faults);
    }

    let action = schema.and_then(|schema| schema.actions.get(&step.action));
    if let Some(schema) = schema
        && action.is_none()
    {
        let known: Vec<&str> = schema.actions.keys().map(String::as_str).collect();
        let what = format!("provider {:?} has no action {:?}", step.provider, step.action);
        faults.error(&format!("{}.action", step.path), what, &format!("known: {}", known.join(", ")));
    }

    let action = action?.clone();
    if runs != Some(false) {
        check_attribute_names(step, &action, faults);
    }
    add_defaults(&mut attrs, step, &action, faults);
    Some(PlannedStep { config: step, action, runs, attrs })
}

/// Reports the templates that can't be read, and returns the step without them, so that its other mistakes show too.
fn without_invalid_templates(step: &StepConfig, faults: &mut Faults) -> StepConfig {
    let mut is_readable = |part: &str, value: &Value| {
        let complaints = StepTemplate::read(value).err();
        complaints.map(|complaints| report_step_errors(step, part, complaints, faults)).is_none()
    };

    let mut readable = step.clone();
    readable.when.take_if(|when| !is_readable("when", when));
    readable.attrs.retain(|name, value| is_readable(&format!("attrs.{name}"), value));
    readable
}

/// Reports the attributes that the action doesn't have, or has deprecated.
fn check_attribute_names(step: &StepConfig, action: &ActionSchema, faults: &mut Faults) {
    for name in step.attrs.keys() {
        let key = format!("{}.attrs.{name}", step.path);
        let Some(declared) = action.attrs.get(name) else {
            let known: Vec<&str> = action.attrs.keys().map(String::as_str).collect();
            let what = format!("action {:?} has no such attribute", step.action);
            faults.error(&key, what, &format!("known: {}", known.join(", ")));
            continue;
        };

        if let Some(why) = &declared.deprecated {
            faults.warning(&key, format!("this attribute is deprecated: {why}"), "");
        }
    }
}

/// Adds the defaults of the attributes that the step leaves out, and reports those that are required.
fn add_defaults(
    attrs: &mut BTreeMap<String, PartialValue>,
    step: &StepConfig,
    action: &ActionSchema,
    faults: &mut Faults,
) {
    for (name, attr) in action.attrs.iter().filter(|(name, _)| !step.attrs.contains_key(*name)) {
        match &attr.default {
            Some(default) => {
                attrs.insert(name.clone(), PartialValue::Known(default.clone()));
            }
            None if attr.required => {
                let what = format!("action {:?} requires the attribute `{name}`, {}", step.action, attr.ty);
                faults.error(&step.path, what, &format!("add `{name}: …` to attrs"));
            }
            None => {}
        }
    }
}

/// Reports what is wrong with a part of a step, such as `attrs.name`.
pub(crate) fn report_step_errors(
    step: &StepConfig,
    part: &str,
    complaints: Vec<ValidationError>,
    faults: &mut Faults,
) {
    for ValidationError { path, message } in complaints {
        let whole = format!("{}.{part}", step.path);
        let path = path.to_string();
        let dot = if path.is_empty() || path.starts_with('[') { "" } else { "." };
        let key = format!("{whole}{dot}{path}");

        // If a part of a value has no position of its own, report the position of the whole value.
        if path.is_empty() || faults.place(&key).is_some() {
            faults.error(&key, message, VALUES_HELP);
        } else {
            faults.error(&whole, format!("{path}: {message}"), VALUES_HELP);
        }
    }
}

#[cfg(test)]
#[path = "steps_tests.rs"]
mod tests;
