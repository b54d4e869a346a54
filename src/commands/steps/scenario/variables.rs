//! The values of variables. `--var` takes precedence over `--var-file`, then come the environment, the record of a run, and the
//! default.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quartermaster_kit::provider::{Limits, Type, ValidationError, Value, validate};
use quartermaster_providers::steps::PartialValue;
use secrecy::{ExposeSecret as _, SecretString};
use zeroize::Zeroizing;

use super::document::{Scenario, Variable};
use super::expression::Source;
use super::faults::LineFaults;
use super::load::{MAX_BYTES, read_text};
use super::read::Reader;
use super::values::{Evaluated, EvaluatedAttrs, constant};
use crate::commands::steps::StepsError;
use crate::commands::steps::record::{RecordedVariables, RunSecrets};

/// The prefix of variables in the environment. Providers never get them.
const PREFIX: &str = "QM_VAR_";
const LIMITS: Limits = Limits { max_bytes: MAX_BYTES, max_depth: 64, max_items: 1_000_000 };

#[derive(Debug, Clone, Default, clap::Args)]
pub struct VariableArgs {
    /// The value of a variable. Other users can see command lines, so put secrets in a file or in QM_VAR_NAME
    #[arg(long, value_name = "NAME=VALUE")]
    var: Vec<SecretString>,
    /// A file with `name = value` lines, or a JSON object if its name ends in .json. Later files take precedence
    #[arg(long, value_name = "FILE")]
    var_file: Vec<PathBuf>,
}

/// The values that were given by name, each with where it was given.
type Given = BTreeMap<String, (String, Value)>;

/// What an undo knows and needs.
#[derive(Debug, Clone, Copy)]
pub struct Resumed<'a> {
    pub recorded: &'a RecordedVariables,
    /// The names of the variables that must have a value.
    pub needed: &'a BTreeSet<String>,
}

impl VariableArgs {
    /// The values of the variables by name. Missing values and invalid defaults are added to `faults`; of those variables, only
    /// the type is known.
    pub(super) fn resolve(
        &self,
        scenario: &Scenario,
        resumed: Option<Resumed<'_>>,
        faults: &mut LineFaults,
    ) -> Result<EvaluatedAttrs, StepsError> {
        let recorded = resumed.iter().flat_map(|resumed| &resumed.recorded.values);
        let mut given: Given =
            recorded.map(|(name, value)| (name.clone(), ("the record".to_owned(), value.clone()))).collect();
        given.extend(self.given(scenario)?);
        let (mut values, mut errors) = (EvaluatedAttrs::new(), Vec::new());
        let is_needed = |name: &String| resumed.is_none_or(|resumed| resumed.needed.contains(name));
        for (name, variable) in scenario.variables.iter().filter(|(name, _)| is_needed(name)) {
            let is_lost = resumed.is_some_and(|resumed| resumed.recorded.lost.contains(name));
            let value = match (given.remove(name), &variable.default) {
                (Some((from, value)), _) => validate(&variable.ty, &value).map_or_else(
                    |found| {
                        let why = ValidationError::join(&found);
                        errors
                            .push(format!("{from}: the variable `{name}` is of type {}: {why}", variable.ty));
                        None
                    },
                    Some,
                ),
                (None, _) if is_lost => missing(name, variable, "cannot be read from the record", faults),
                (None, None) => missing(name, variable, "has no value and no default", faults),
                (None, Some(default)) => constant(default, faults).and_then(|value| {
                    let invalid = |found: Vec<_>| {
                        faults.reject(
                            default.line,
                            format!("the default of `{name}`: {}", ValidationError::join(&found)),
                        )
                    };
                    validate(&variable.ty, &value).map_or_else(invalid, Some)
                }),
            };
            let value = value.map_or_else(|| PartialValue::Unknown(variable.ty.clone()), PartialValue::Known);
            values.insert(name.clone(), Evaluated { value, is_secret: variable.sensitive });
        }
        if errors.is_empty() { Ok(values) } else { Err(StepsError::Usage(errors.join("\n"))) }
    }

    /// The values from the environment, the files and the command line.
    fn given(&self, scenario: &Scenario) -> Result<Given, StepsError> {
        let declared = |from: &str, name: &str| {
            scenario.variables.get(name).ok_or_else(|| {
                let known: Vec<&str> = scenario.variables.keys().map(String::as_str).collect();
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                StepsError::Usage(format!(
                    "{from}: there is no variable `{}`; known: {known}",
                    name.escape_debug()
                ))
            })
        };
        let mut given = Given::new();
        for (name, variable) in &scenario.variables {
            let from = format!("{PREFIX}{name}");
            let Some(text) = std::env::var_os(&from) else { continue };
            let text =
                text.into_string().map_err(|_| StepsError::Usage(format!("{from} is not valid UTF-8")))?;
            given.insert(name.clone(), (from, from_text(&variable.ty, &Zeroizing::new(text))));
        }
        for file in &self.var_file {
            for (from, name, value) in from_file(file)? {
                declared(&from, &name)?;
                given.insert(name, (from, value));
            }
        }
        for argument in &self.var {
            let Some((name, text)) = argument.expose_secret().split_once('=') else {
                return Err(StepsError::Usage("--var needs NAME=VALUE".to_owned()));
            };
            let value = from_text(&declared("--var", name)?.ty, text);
            given.insert(name.to_owned(), ("--var".to_owned(), value));
        }
        Ok(given)
    }
}

fn missing(name: &str, variable: &Variable, why: &str, faults: &mut LineFaults) -> Option<Value> {
    let options = if variable.sensitive { "--var-file" } else { "--var or --var-file" };
    faults.reject(variable.line, format!("the variable `{name}` {why}: set {PREFIX}{name}, or use {options}"))
}

/// A single value is taken as it is written. A list or an object is an HCL expression, such as `["a", "b"]`.
fn from_text(ty: &Type, text: &str) -> Value {
    let is_expression = match ty {
        Type::String | Type::Number | Type::Bool => false,
        Type::Any => text.trim_start().starts_with(['[', '{', '"']),
        _ => true,
    };
    let evaluate = || {
        // What isn't an expression is a string, which the check of its type then accepts or reports.
        let unreported = &mut LineFaults::default();
        constant(&Source::new(text).expression(&text.parse().ok()?, unreported)?, unreported)
    };
    is_expression.then(evaluate).flatten().unwrap_or_else(|| text.into())
}

/// Reads a file of variables. Returns the position, the name and the value of each.
fn from_file(file: &Path) -> Result<Vec<(String, String, Value)>, StepsError> {
    let (text, shown) = (read_text(file)?, file.display());
    if file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json")) {
        let why = match Value::from_json(&text, &LIMITS) {
            Ok(Value::Object(members)) => {
                return Ok(members
                    .into_iter()
                    .map(|(name, value)| (shown.to_string(), name, value))
                    .collect());
            }
            Ok(other) => format!("it is {}", other.kind()),
            Err(error) => error.to_string(),
        };
        return Err(StepsError::Usage(format!("{shown} must contain a JSON object: {why}")));
    }
    let mut faults = LineFaults::default();
    let mut reader = Reader { source: Source::new(&text), faults: &mut faults };
    let body = reader.source.parse(reader.faults).unwrap_or_default();
    let values = reader.attributes(&body, &[]).into_iter().filter_map(|attribute| {
        let from = format!("{shown}:{}", reader.source.line(attribute));
        Some((from, attribute.key.as_str().to_owned(), reader.constant(attribute)?))
    });
    let values = values.collect();
    let invalid = |_| StepsError::Usage(format!("{shown} must contain lines such as `name = \"value\"`"));
    faults.report(file, &RunSecrets::default()).map_err(invalid)?;
    Ok(values)
}
