//! The provider steps of a site.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_actors::host::SiteSteps;
use quartermaster_actors::journal::RestoredState;
use quartermaster_actors::metrics::MetricsError;
use quartermaster_providers::steps::{Ledger, Providers, StepConfig, StepEntry, StepError, StepSpec};
use serde_json::Value;

use super::providers::ProviderFactory;
use super::settings::max_cycles;
use crate::config::Config;

/// Frame fields that contain values, or messages from a provider that may repeat values.
const VALUE_FIELDS: [&str; 5] = ["attrs", "outputs", "config", "message", "detail"];

/// Creates all providers that steps use or that still have something to undo.
pub(super) fn step_providers(
    config: &Config,
    found: &RestoredState,
    factory: &mut ProviderFactory,
) -> Result<Providers, MetricsError> {
    let mut used: BTreeSet<&str> = config.steps.all().map(|step| step.provider.as_str()).collect();
    let ledgers = found.hosts.iter().filter_map(|host| host.steps.as_ref());
    let ledgers = ledgers.chain(found.only_steps.iter().map(|(_, ledger)| ledger));
    used.extend(ledgers.flat_map(Ledger::entries).map(|entry: &StepEntry| entry.provider.as_str()));
    let mut handles = Vec::new();
    for provider in config.providers.values().filter(|provider| used.contains(provider.name.as_str())) {
        let mut settings = provider.with_environment();
        // Room for every possible cycle, so the runner never refuses a request.
        settings.queue = max_cycles(config);
        // Leaked once per configured provider, because slots need a static name.
        let name: &'static str = format!("provider_{}", provider.name).leak();
        handles.push(factory.create(name, settings, |frame| mask_values(frame, false))?);
    }
    Ok(Providers::new(handles))
}

/// Masks all values in a frame, because they come from helper replies and step outputs.
fn mask_values(part: &mut Value, is_value: bool) {
    match part {
        Value::Object(members) => {
            for (name, part) in members {
                mask_values(part, is_value || VALUE_FIELDS.contains(&name.as_str()));
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| mask_values(item, is_value)),
        Value::String(_) | Value::Number(_) if is_value => *part = "***".into(),
        _ => {}
    }
}

/// Parses the configured steps.
///
/// # Errors
/// A template or condition is invalid; `check` reports the same.
pub fn site(config: &Config) -> Result<SiteSteps, StepError> {
    let all =
        |steps: &[StepConfig]| steps.iter().map(StepConfig::spec).collect::<Result<Arc<[StepSpec]>, _>>();
    Ok(SiteSteps { before: all(&config.steps.before)?, after: all(&config.steps.after)? })
}
