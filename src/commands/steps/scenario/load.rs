//! Loads a scenario with the values of its variables and the configurations and schemas of its providers.
//!
//! This lies between `read.rs`, which parses the HCL, and `check.rs`, which checks the actions. The providers
//! are converted to a [`Config`], so that they are checked and started like those of a YAML file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use quartermaster_kit::provider::{Members, Value};
use quartermaster_runtime::config::Severity;
use zeroize::Zeroizing;

use super::ScenarioArgs;
use super::document::Scenario;
use super::faults::LineFaults;
use super::read::read;
use super::values::{EvaluatedAttrs, Values, known_members, mask_secrets};
use crate::commands::provider::{cached_schema, explained};
use crate::commands::steps::StepsError;
use crate::commands::steps::record::RunSecrets;
use crate::commands::steps::session::Schemas;
use crate::config::loading::load_providers;
use crate::config::settings::Config;

/// Maximum size of a scenario or a file of variables.
// limit: an HCL scenario: {bytes}
pub const MAX_BYTES: usize = 16 << 20;
/// The settings of a provider whose default is different in a scenario: the section, the key and the value.
/// As in the earlier releases for which scenarios were written, providers inherit the environment and get
/// values in the old encoding.
const DEFAULTS: [(&str, &str, &str); 2] = [("env", "mode", "inherit"), ("compat", "values", "legacy")];

/// A scenario whose providers can be started, unless there are errors in `faults`.
#[derive(Debug)]
pub struct Loaded {
    pub scenario: Scenario,
    /// The absolute path of its file.
    pub file: PathBuf,
    pub variables: EvaluatedAttrs,
    /// The variables, for expressions.
    pub values: Values,
    pub config: Config,
    pub schemas: Schemas,
    pub faults: LineFaults,
}

impl Loaded {
    /// Loads the scenario of `plan` or `apply`.
    pub(crate) async fn from_args(args: &ScenarioArgs, secrets: &RunSecrets) -> Result<Self, StepsError> {
        let scenario = read_scenario(&args.file, args.scenario.as_deref())?;
        let mut faults = LineFaults::default();
        let variables = args.variables.resolve(&scenario, None, &mut faults)?;
        Self::new(scenario, &args.file, variables, faults, secrets).await
    }

    /// Gets the schemas of the providers, and evaluates their configurations. No provider is configured yet.
    pub async fn new(
        scenario: Scenario,
        file: &Path,
        variables: EvaluatedAttrs,
        mut faults: LineFaults,
        secrets: &RunSecrets,
    ) -> Result<Self, StepsError> {
        mask_secrets(&variables, secrets);
        let mut values = Values::default();
        for (name, variable) in &variables {
            values.insert(format!("var.{name}"), variable.clone());
        }

        let file = std::path::absolute(file).map_err(|source| StepsError::Read(file.to_owned(), source))?;
        let config = settings(&scenario, &file, &mut faults);
        let schemas = match &config {
            Some(config) => schemas(&scenario, config, &mut faults).await,
            None => None,
        };
        let Some((mut config, schemas)) = config.zip(schemas) else {
            faults.report(&file, secrets)?;
            return Err(StepsError::Faults);
        };

        for (name, provider) in &scenario.providers {
            let Some(settings) = config.providers.get_mut(name) else { continue };
            let Some(schema) = schemas.get(name) else { continue };

            let line = provider.config_line.unwrap_or(provider.line);
            let attrs =
                values.attributes(&provider.config, &schema.config, line, folder_of(&file), &mut faults);
            settings.config.0 = known_members(&attrs, secrets);
        }

        // Set last, because the configuration of a provider must not refer to actions.
        values.has_actions = true;
        Ok(Self { scenario, file, variables, values, config, schemas, faults })
    }
}

/// The folder at which the relative paths in a file begin.
pub(crate) fn folder_of(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new("/"))
}

pub(crate) fn is_yaml(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

/// Reads the scenario with this name, or the only one of the file. Prints its errors.
pub(crate) fn read_scenario(file: &Path, name: Option<&str>) -> Result<Scenario, StepsError> {
    let mut faults = LineFaults::default();
    let scenario = read(&read_text(file)?, name, &mut faults);
    let reported = faults.report(file, &RunSecrets::default());

    if scenario.is_none() && is_yaml(file) {
        return Err(StepsError::Input(format!(
            "{} is not an HCL file: use `quartermaster steps` for YAML",
            file.display()
        )));
    }
    reported?;
    scenario.ok_or(StepsError::Faults)
}

/// Reads a text file, which may contain secrets.
pub(crate) fn read_text(file: &Path) -> Result<Zeroizing<String>, StepsError> {
    quartermaster_runtime::file::read_text(file, MAX_BYTES as u64)
        .map_err(|source| StepsError::Read(file.to_owned(), source))
}

/// Reads `required_providers` like the section `providers` of a configuration. Returns `None` if it has
/// errors.
fn settings(scenario: &Scenario, file: &Path, faults: &mut LineFaults) -> Option<Config> {
    let entries = scenario
        .providers
        .iter()
        .map(|(name, provider)| (name.as_str(), with_defaults(provider.settings.clone())));
    let loaded = load_providers(&Zeroizing::new(Value::object(entries).to_json()), file);

    // Report each fault at the line of its provider in the HCL file.
    for fault in loaded.faults.list() {
        let key = fault.key.as_deref().unwrap_or_default();
        let key = key.strip_prefix("providers.").unwrap_or(key);
        let provider = key.split('.').next().and_then(|name| scenario.providers.get(name));
        let line = provider.map_or(1, |provider| provider.line);
        let help = fault.help.as_ref().map(|help| format!("; {help}")).unwrap_or_default();
        let what = format!("{key}: {}{help}", fault.what);
        match fault.severity {
            Severity::Error => faults.error(line, what),
            Severity::Warning => faults.warning(line, what),
        }
    }

    if loaded.faults.may_start() { loaded.config } else { None }
}

/// Adds those [`DEFAULTS`] that a provider's settings don't have.
fn with_defaults(mut settings: Members) -> Value {
    for (section, key, value) in DEFAULTS {
        let section = settings.entry(section.to_owned()).or_insert_with(Value::empty);
        if let Value::Object(section) = section {
            section.entry(key.to_owned()).or_insert_with(|| value.into());
        }
    }
    settings.into()
}

/// Asks all providers for their schemas. Returns `None` if one of them fails.
async fn schemas(scenario: &Scenario, config: &Config, faults: &mut LineFaults) -> Option<Schemas> {
    let asked = config.providers.iter().map(|(name, provider)| async move {
        let settings = provider.with_environment();
        (name, provider, cached_schema(&settings, provider.is_probed_by_describe()).await)
    });

    let mut schemas = BTreeMap::new();
    for (name, provider, answer) in join_all(asked).await {
        let line = scenario.providers.get(name).map_or(1, |provider| provider.line);
        match answer {
            Ok((schema, warnings)) => {
                for warning in warnings {
                    faults.warning(line, format!("the provider `{name}`: {warning}"));
                }
                schemas.insert(name.clone(), schema);
            }
            Err(error) => {
                let help = provider
                    .install_hint
                    .as_deref()
                    .unwrap_or("test the provider with `quartermaster provider check PROGRAM`");
                faults.error(
                    line,
                    format!("the provider `{name}` cannot be used: {}\n  {help}", explained(&error)),
                );
            }
        }
    }

    (schemas.len() == config.providers.len()).then_some(schemas)
}
