//! The values to which expressions refer, and the evaluation of attributes against their declarations.
//!
//! The same code serves the plan of an HCL scenario and its run. In a plan, only the types of the actions'
//! outputs are known, so every result is a [`PartialValue`]. A result is secret if anything that it refers to
//! is.
//!
//! All references are checked before an expression is evaluated, because evaluation skips the branch of a
//! condition that isn't taken. In a teardown, `self` stands for the outputs of its action.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use quartermaster_kit::provider::{AttrSchema, Attrs, Declared as _, Members, Segment, Type, Value};
use quartermaster_providers::provider::absolute_paths;
use quartermaster_providers::steps::{PartialValue, Scope};
use quartermaster_runtime::suggest::near;

use super::document::Attributes;
use super::expression::{Expression, name_of};
use super::faults::LineFaults;
use crate::commands::steps::record::RunSecrets;

/// A value as far as it is known.
#[derive(Debug, Clone)]
pub struct Evaluated {
    pub value: PartialValue,
    /// It is declared as sensitive, or is computed from something that is.
    pub is_secret: bool,
}

pub type EvaluatedAttrs = BTreeMap<String, Evaluated>;

/// Masks the known values of the secret attributes from now on.
pub(super) fn mask_secrets(attrs: &EvaluatedAttrs, secrets: &RunSecrets) {
    secrets.add(attrs.values().filter(|attr| attr.is_secret).filter_map(|attr| attr.value.known()));
}

/// The attributes whose values are known. The secret ones are masked from now on.
pub(crate) fn known_members(attrs: &EvaluatedAttrs, secrets: &RunSecrets) -> Members {
    mask_secrets(attrs, secrets);
    attrs.iter().filter_map(|(name, attr)| Some((name.clone(), attr.value.known()?.clone()))).collect()
}

/// Evaluates an expression that may not have references.
pub fn constant(expression: &Expression, faults: &mut LineFaults) -> Option<Value> {
    if let Some((line, reference)) = expression.references.first() {
        return faults.reject(
            *line,
            format!("`{reference}`: references cannot be used here; write a literal value, and put strings in quotes"),
        );
    }
    Values::default().evaluate(expression, faults)?.value.known().cloned()
}

/// Values by their whole names: `var.NAME`, `action.TYPE.NAME` and `self`.
#[derive(Debug, Clone, Default)]
pub struct Values {
    scope: Scope,
    secret: BTreeSet<String>,
    /// The names of the actions that declare no outputs.
    without_outputs: BTreeSet<String>,
    /// Whether actions may be referred to.
    pub has_actions: bool,
}

impl Values {
    pub fn insert(&mut self, name: String, Evaluated { value, is_secret }: Evaluated) {
        if is_secret {
            self.secret.insert(name.clone());
        }
        self.scope.roots.insert(name, value);
    }

    /// Sets the outputs of an action, or only their type if `outputs` isn't known yet.
    pub(crate) fn insert_outputs(
        &mut self,
        name: String,
        declared: Option<&AttrSchema>,
        outputs: Option<Members>,
    ) {
        let value = match (outputs, declared) {
            (Some(outputs), _) => PartialValue::Known(outputs.into()),
            (None, Some(declared)) => PartialValue::Unknown(declared.ty.clone()),
            (None, None) => {
                self.without_outputs.insert(name);
                return;
            }
        };

        let is_secret = declared.is_some_and(|declared| declared.sensitive);
        self.insert(name, Evaluated { value, is_secret });
    }

    /// Evaluates an expression. Returns `None` after adding its errors to `faults`.
    pub fn evaluate(&self, expression: &Expression, faults: &mut LineFaults) -> Option<Evaluated> {
        // Check every reference first, because evaluation skips the branch of a condition that isn't taken.
        let mut is_complete = true;
        for (line, reference) in &expression.references {
            if !self.scope.roots.contains_key(name_of(reference)) {
                faults.error(*line, format!("`{reference}`: {}", self.missing(name_of(reference))));
                is_complete = false;
            }
        }
        if !is_complete {
            return None;
        }

        let is_secret = expression.names().any(|(_, name)| self.secret.contains(name));
        match expression.template.evaluate(&self.scope) {
            Ok(value) => Some(Evaluated { value, is_secret }),
            Err(errors) => {
                for error in errors {
                    let mut references = expression.references.iter();
                    let cause = references.find(|(_, reference)| reference.causes(&error, &self.scope));
                    faults.error(cause.map_or(expression.line, |(line, _)| *line), error.message);
                }
                None
            }
        }
    }

    /// Why there is no value with this name.
    fn missing(&self, name: &str) -> String {
        let (root, rest) = name.split_once('.').unwrap_or((name, ""));
        let kind = match (root, rest) {
            ("action" | "self", _) if !self.has_actions => {
                return format!(
                    "`{root}` cannot be used here: providers are configured before any action runs, so use a variable"
                );
            }
            _ if self.without_outputs.contains(name) => return "the action declares no outputs".to_owned(),
            ("var", "") => return "incomplete reference: write var.NAME".to_owned(),
            ("action", "") => return "incomplete reference: write action.TYPE.NAME".to_owned(),
            ("var", _) => "variable",
            ("action", _) => "action",
            ("self", _) => return "`self` can only be used in a `teardown`".to_owned(),
            ("component", _) => return "components are not supported".to_owned(),
            _ => {
                return format!(
                    "there is no `{root}`: start a reference with `var` or `action`, or put a string in quotes"
                );
            }
        };

        let known = self.scope.roots.keys().filter_map(|known| known.strip_prefix(root)?.strip_prefix('.'));
        match near(rest, known) {
            Some(nearest) => format!("there is no {kind} `{rest}`; did you mean `{nearest}`?"),
            None => format!("there is no {kind} `{rest}`: add a block that declares it"),
        }
    }

    /// Evaluates the attributes of the block in this line, converts them to their declared types, and adds
    /// the defaults. Relative paths begin at `folder`. The result is incomplete if there are errors.
    pub fn attributes(
        &self,
        given: &Attributes,
        declared: &Attrs,
        line: usize,
        folder: &Path,
        faults: &mut LineFaults,
    ) -> EvaluatedAttrs {
        let mut evaluated = EvaluatedAttrs::new();
        let mut known = Members::new();
        // The declarations of the attributes that are known or not given. Of the others, only the type can be
        // checked.
        let mut checkable = declared.clone();

        for (name, expression) in given {
            let attr = declared.get(name);
            if let Some(why) = attr.and_then(|attr| attr.deprecated.as_ref()) {
                faults.warning(expression.line, format!("`{name}` is deprecated: {why}"));
            }

            let Some(mut found) = self.evaluate(expression, faults) else {
                checkable.remove(name);
                continue;
            };
            if found.value.known().is_none()
                && let Some(attr) = attr
            {
                checkable.remove(name);
                check_type(name, &mut found.value, &attr.ty, expression.line, faults);
            } else {
                // An undeclared attribute goes here even if its value is unknown, so that `check` reports it.
                known.insert(name.clone(), found.value.known().cloned().unwrap_or_default());
            }
            evaluated.insert(name.clone(), found);
        }

        absolute_paths(declared, &mut known, folder);
        match checkable.check(&known) {
            Ok(checked) => {
                for (name, value) in checked {
                    let is_secret = evaluated.get(&name).is_some_and(|found| found.is_secret);
                    evaluated.insert(name, Evaluated { value: PartialValue::Known(value), is_secret });
                }
            }
            Err(errors) => {
                for error in errors {
                    faults.error(line_of(&error.path.0, given).unwrap_or(line), error.to_string());
                }
            }
        }

        for (name, found) in &mut evaluated {
            found.is_secret |= declared.get(name).is_some_and(|attr| attr.sensitive);
        }
        evaluated
    }
}

/// Checks an attribute that isn't fully known against its declared type. A wholly unknown one takes that
/// type.
fn check_type(name: &str, value: &mut PartialValue, ty: &Type, line: usize, faults: &mut LineFaults) {
    if let Err(errors) = value.check(ty) {
        for mut error in errors {
            error.path.0.insert(0, Segment::Key(name.to_owned()));
            faults.error(line, error.to_string());
        }
    }

    if matches!(value, PartialValue::Unknown(_)) && *ty != Type::Any {
        *value = PartialValue::Unknown(ty.clone());
    }
}

/// The line of the attribute with which a path begins, if it is given.
pub fn line_of(path: &[Segment], given: &Attributes) -> Option<usize> {
    let Segment::Key(name) = path.first()? else { return None };
    Some(given.get(name)?.line)
}
