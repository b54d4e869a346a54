//! Reads the steps of a deployment and creates their providers.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_actors::host::{SiteSteps, with_row_values_interpreted};
use quartermaster_actors::journal::RestoredState;
use quartermaster_actors::metrics::MetricsError;
use quartermaster_kit::provider::Schema;
use quartermaster_providers::provider::{ProviderHandle, ProviderSource};
use quartermaster_providers::steps::{
    KnownStep, Ledger, OnFailure, Providers, StepConfig, StepEntry, StepError, StepSpec,
};
use serde_json::Value;

use super::providers::ProviderFactory;
use super::settings::max_attempts;
use crate::config::settings::Config;

/// Frame fields that contain values, or messages from a provider that may repeat values.
const VALUE_FIELDS: [&str; 5] = ["attrs", "outputs", "config", "message", "detail"];

/// Creates all providers that steps use or that still have something to undo.
pub(super) fn step_providers(
    config: &Config,
    restored: &RestoredState,
    factory: &mut ProviderFactory,
) -> Result<Providers, MetricsError> {
    let mut used: BTreeSet<&str> = config.steps.all().map(|step| step.provider.as_str()).collect();
    let ledgers = restored.hosts.iter().filter_map(|host| host.steps.as_ref());
    // These are the saved ledgers of servers about which nothing else is known.
    let ledgers = ledgers.chain(restored.hosts_with_only_steps.iter().map(|(_, ledger)| ledger));
    used.extend(ledgers.flat_map(Ledger::entries).map(|entry: &StepEntry| entry.provider.as_str()));

    let mut handles = Vec::new();
    for provider in config.providers.values().filter(|provider| used.contains(provider.name.as_str())) {
        let mut settings = provider.with_environment();
        // Room for all servers that can be provisioned at once, so that no request is refused.
        settings.queue = max_attempts(config);
        if let ProviderSource::Program(program) = &settings.source {
            settings.code = vec![program.clone()];
        }

        // Leaked once per configured provider, because supervised actors need a static name.
        let name: &'static str = format!("provider_{}", provider.name).leak();
        handles.push(factory.create(name, settings, |frame| mask_values(frame, false))?);
    }
    Ok(Providers::new(handles))
}

/// Masks all values in a frame for the trace file. They come from a server's new configuration and from earlier steps,
/// so any of them may be secret.
fn mask_values(part: &mut Value, is_in_value_field: bool) {
    match part {
        Value::Object(members) => {
            for (name, part) in members {
                mask_values(part, is_in_value_field || VALUE_FIELDS.contains(&name.as_str()));
            }
        }
        Value::Array(items) => {
            for item in items {
                mask_values(item, is_in_value_field);
            }
        }
        Value::String(_) | Value::Number(_) if is_in_value_field => *part = "***".into(),
        _ => {}
    }
}

/// Parses the configured steps.
///
/// # Errors
/// A template or condition is invalid; `check` reports the same.
pub(crate) fn site(config: &Config) -> Result<SiteSteps, StepError> {
    let parse = |steps: &[StepConfig]| {
        let specs = steps.iter().map(|step| Ok(with_row_values_interpreted(step.spec()?)));
        specs.collect::<Result<Arc<[StepSpec]>, StepError>>()
    };
    Ok(SiteSteps { before: parse(&config.steps.before)?, after: parse(&config.steps.after)? })
}

/// Those of `providers` without which no renewal succeeds.
pub(super) fn needed_for_renewal(config: &Config, providers: &[ProviderHandle]) -> Vec<ProviderHandle> {
    let always_runs = |step: &&StepConfig| step.when.is_none() && !step.once;
    let steps = || config.steps.all().filter(always_runs).filter(|step| step.on_failure == OnFailure::Fail);
    providers
        .iter()
        .filter(|provider| steps().any(|step| step.provider == provider.name()))
        .cloned()
        .collect()
}

/// A step with what the schema of its provider says about it.
pub(crate) fn known_step(
    config: &Config,
    step: &StepConfig,
    schema: Option<&Arc<Schema>>,
) -> Result<KnownStep, StepError> {
    let source = config.providers.get(&step.provider).map(|provider| &provider.source);
    Ok(KnownStep {
        spec: with_row_values_interpreted(step.spec()?),
        once: step.once,
        action: schema.and_then(|schema| schema.actions.get(&step.action)).cloned(),
        is_builtin: matches!(source, Some(ProviderSource::Builtin(_))),
    })
}

/// The valid steps, with the schemas that were found when the configuration was checked.
pub(crate) fn known_steps(config: &Config) -> Vec<KnownStep> {
    let schema = |step: &StepConfig| config.providers.get(&step.provider)?.probed.as_ref();
    config.steps.all().filter_map(|step| known_step(config, step, schema(step)).ok()).collect()
}
