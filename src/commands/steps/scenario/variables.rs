//! Finds the values of an HCL scenario's variables, and checks them against their types.
//!
//! `--var` takes precedence over `--var-file`. Then come the environment, for an undo the record of the run,
//! and the default. The record only has the values of variables that are not sensitive.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quartermaster_kit::provider::{Limits, Type, ValidationError, Value, validate};
use quartermaster_providers::steps::PartialValue;
use secrecy::{ExposeSecret as _, SecretString};
use zeroize::Zeroizing;

use super::document::{Scenario, Variable};
use super::expression::{Expression, Source};
use super::faults::LineFaults;
use super::load::{MAX_BYTES, read_text};
use super::read::Reader;
use super::values::{Evaluated, EvaluatedAttrs, constant};
use crate::commands::steps::StepsError;
use crate::commands::steps::record::{RecordedVariables, RunSecrets};

/// The prefix of variables in the environment. Providers never get them.
const PREFIX: &str = "QM_VAR_";
// limit: an HCL scenario: {} levels in a JSON file of variables
const MAX_DEPTH: usize = 64;
const LIMITS: Limits = Limits { max_bytes: MAX_BYTES, max_depth: MAX_DEPTH, max_items: 1_000_000 };

#[derive(Debug, Clone, Default, clap::Args)]
pub struct VariableArgs {
    /// Set a variable. Other users can see command lines, so put secrets in a file or in QM_VAR_NAME
    #[arg(long, value_name = "NAME=VALUE")]
    var: Vec<SecretString>,
    /// A file with `name = value` lines, or a JSON object if its name ends in .json. Later files take
    /// precedence
    #[arg(long, value_name = "FILE")]
    var_file: Vec<PathBuf>,
}

/// A value whose type isn't checked yet.
struct GivenValue {
    /// Where it was given, for messages.
    from: String,
    value: Value,
}

/// The given values by the names of their variables.
type Given = BTreeMap<String, GivenValue>;

/// What an undo knows and needs.
#[derive(Debug, Clone, Copy)]
pub struct Resumed<'a> {
    pub recorded: &'a RecordedVariables,
    /// The names of the variables that must have a value.
    pub needed: &'a BTreeSet<String>,
}

impl VariableArgs {
    /// The values of the variables by name. Missing values and invalid defaults are added to `faults`; of
    /// those variables, only the type is known.
    pub(super) fn resolve(
        &self,
        scenario: &Scenario,
        resumed: Option<Resumed<'_>>,
        faults: &mut LineFaults,
    ) -> Result<EvaluatedAttrs, StepsError> {
        let mut given = Given::new();
        if let Some(resumed) = resumed {
            for (name, value) in &resumed.recorded.values {
                given.insert(
                    name.clone(),
                    GivenValue { from: "the run record".to_owned(), value: value.clone() },
                );
            }
        }
        given.extend(self.given(scenario)?);

        let mut values = EvaluatedAttrs::new();
        let mut errors = Vec::new();
        for (name, variable) in &scenario.variables {
            let is_needed = resumed.is_none_or(|resumed| resumed.needed.contains(name));
            if !is_needed {
                continue;
            }

            // A recorded value that can't be decrypted may have differed from the default.
            let is_lost = resumed.is_some_and(|resumed| resumed.recorded.lost.contains(name));
            let value = match (given.remove(name), &variable.default) {
                (Some(GivenValue { from, value }), _) => match validate(&variable.ty, &value) {
                    Ok(value) => Some(value),
                    Err(found) => {
                        let why = ValidationError::join(&found);
                        errors.push(format!(
                            "{from}: the variable `{name}` must be of type {}: {why}",
                            variable.ty
                        ));
                        None
                    }
                },
                (None, _) if is_lost => missing(name, variable, "cannot be read from the run record", faults),
                (None, None) => missing(name, variable, "has no value and no default", faults),
                (None, Some(default)) => default_value(name, &variable.ty, default, faults),
            };

            let value = value.map_or_else(|| PartialValue::Unknown(variable.ty.clone()), PartialValue::Known);
            values.insert(name.clone(), Evaluated { value, is_secret: variable.sensitive });
        }

        if errors.is_empty() { Ok(values) } else { Err(StepsError::Usage(errors.join("\n"))) }
    }

    /// The values from the environment, the files and the command line.
    fn given(&self, scenario: &Scenario) -> Result<Given, StepsError> {
        let mut given = Given::new();
        for (name, variable) in &scenario.variables {
            let from = format!("{PREFIX}{name}");
            let Some(text) = std::env::var_os(&from) else { continue };
            let text =
                text.into_string().map_err(|_| StepsError::Usage(format!("{from} is not valid UTF-8")))?;
            let value = from_text(&variable.ty, &Zeroizing::new(text));
            given.insert(name.clone(), GivenValue { from, value });
        }

        for file in &self.var_file {
            for (name, value) in from_file(file)? {
                declared(scenario, &value.from, &name)?;
                given.insert(name, value);
            }
        }

        for argument in &self.var {
            let Some((name, text)) = argument.expose_secret().split_once('=') else {
                return Err(StepsError::Usage("--var needs NAME=VALUE".to_owned()));
            };
            let variable = declared(scenario, "--var", name)?;
            let value = from_text(&variable.ty, text);
            given.insert(name.to_owned(), GivenValue { from: "--var".to_owned(), value });
        }

        Ok(given)
    }
}

/// The declaration of a variable for which `from` has a value.
fn declared<'s>(scenario: &'s Scenario, from: &str, name: &str) -> Result<&'s Variable, StepsError> {
    if let Some(variable) = scenario.variables.get(name) {
        return Ok(variable);
    }

    let known: Vec<&str> = scenario.variables.keys().map(String::as_str).collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(StepsError::Usage(format!("{from}: there is no variable `{}`; known: {known}", name.escape_debug())))
}

fn default_value(name: &str, ty: &Type, default: &Expression, faults: &mut LineFaults) -> Option<Value> {
    let value = constant(default, faults)?;
    match validate(ty, &value) {
        Ok(value) => Some(value),
        Err(errors) => faults.reject(
            default.line,
            format!("the default of `{name}` is invalid: {}", ValidationError::join(&errors)),
        ),
    }
}

/// Reports a variable without a value, and returns `None`.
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
    if is_expression && let Some(value) = parse_constant(text) {
        return value;
    }

    // What isn't an expression is a string, which the check of its type then accepts or reports.
    text.into()
}

/// Evaluates `text` as an HCL expression without references. Errors are not reported.
fn parse_constant(text: &str) -> Option<Value> {
    let mut unreported = LineFaults::default();
    let expression = Source::new(text).expression(&text.parse().ok()?, &mut unreported)?;
    constant(&expression, &mut unreported)
}

/// Reads a file of variables. Returns the name and the value of each.
fn from_file(file: &Path) -> Result<Vec<(String, GivenValue)>, StepsError> {
    let text = read_text(file)?;
    let is_json = file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json"));
    if is_json { from_json(&text, file) } else { from_hcl(&text, file) }
}

fn from_json(text: &str, file: &Path) -> Result<Vec<(String, GivenValue)>, StepsError> {
    let shown = file.display();
    let invalid = |why: String| StepsError::Usage(format!("{shown} must contain a JSON object: {why}"));
    let members = match Value::from_json(text, &LIMITS) {
        Ok(Value::Object(members)) => members,
        Ok(other) => return Err(invalid(format!("found {}", other.kind()))),
        Err(error) => return Err(invalid(error.to_string())),
    };

    let values =
        members.into_iter().map(|(name, value)| (name, GivenValue { from: shown.to_string(), value }));
    Ok(values.collect())
}

fn from_hcl(text: &str, file: &Path) -> Result<Vec<(String, GivenValue)>, StepsError> {
    let shown = file.display();
    let mut faults = LineFaults::default();
    let mut reader = Reader { source: Source::new(text), faults: &mut faults };
    let body = reader.source.parse(reader.faults).unwrap_or_default();

    let mut values = Vec::new();
    for attribute in reader.attributes(&body, &[]) {
        let Some(value) = reader.constant(attribute) else { continue };
        let from = format!("{shown}:{}", reader.source.line(attribute));
        values.push((attribute.key.as_str().to_owned(), GivenValue { from, value }));
    }

    let invalid = |_| StepsError::Usage(format!("{shown} must contain lines such as `name = \"value\"`"));
    faults.report(file, &RunSecrets::default()).map_err(invalid)?;
    Ok(values)
}
