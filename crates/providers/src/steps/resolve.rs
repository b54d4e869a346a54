//! Works out what a step would ask of its provider. Runs, plans and preflight checks all use this, with the values
//! that they know.

use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::provider::{
    ActionSchema, AttrSchema, Declared as _, Members, Path, Type, ValidationError, Value, validate,
};

use super::{PartialValue, Scope, StepSpec, StepTemplate, TracedValue, inserted};

/// The maximum number of allowed values that an error lists.
const MAX_CHOICES_SHOWN: usize = 20;

/// A step, with what is known of it before it runs.
#[derive(Debug, Clone)]
pub struct KnownStep {
    pub spec: StepSpec,
    pub once: bool,
    pub action: Option<ActionSchema>,
    pub is_builtin: bool,
}

#[derive(Debug, Default)]
pub struct ResolvedStep {
    /// Whether its condition is true; `None` if that isn't known yet.
    pub runs: Option<bool>,
    pub attrs: BTreeMap<String, PartialValue>,
    pub problems: Vec<StepProblem>,
}

#[derive(Debug)]
pub struct StepProblem {
    /// `when` or `attrs`.
    pub part: &'static str,
    pub attribute: Option<String>,
    pub error: ValidationError,
}

impl fmt::Display for StepProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut error = self.error.clone();
        if let Some(name) = &self.attribute {
            error.path.0.splice(..0, Path::of(name).0);
        }
        write!(f, "{}: {error}", self.part)
    }
}

impl ResolvedStep {
    /// `None` unless all are known.
    pub(super) fn known_attrs(&self) -> Option<Members> {
        self.attrs.iter().map(|(name, value)| Some((name.clone(), value.known()?.clone()))).collect()
    }

    fn add_problems(&mut self, part: &'static str, attribute: Option<&String>, errors: Vec<ValidationError>) {
        self.problems.extend(errors.into_iter().map(|error| StepProblem {
            part,
            attribute: attribute.cloned(),
            error,
        }));
    }
}

/// Without `action`, the types of the attributes are left to the call.
pub(super) fn resolve_step(
    spec: &StepSpec,
    action: Option<&ActionSchema>,
    is_builtin: bool,
    scope: &Scope,
) -> ResolvedStep {
    let mut step = ResolvedStep::default();
    match spec.when.as_ref().map_or(Ok(Some(true)), |when| when.condition(scope)) {
        Ok(runs) => step.runs = runs,
        Err(errors) => step.add_problems("when", None, errors),
    }
    // What a skipped step refers to may be missing.
    if step.runs == Some(false) {
        return step;
    }

    match evaluate_each(&spec.attrs, scope) {
        Err(errors) => step.add_problems("attrs", None, errors),
        Ok(values) => {
            for (name, value) in values {
                let declared = action.and_then(|action| action.attrs.get(&name));
                match value.and_then(|value| check_declared(value, declared)) {
                    Ok(value) => drop(step.attrs.insert(name, value)),
                    Err(errors) => step.add_problems("attrs", Some(&name), errors),
                }
            }
        }
    }

    // Values in `${…}` must not become syntax in a path or command. Only for our own providers do we know how
    // attributes are read.
    let is_complete = step.problems.is_empty() && step.attrs.values().all(|value| value.known().is_some());
    if is_builtin
        && is_complete
        && let Err(error) = inserted::check_attributes(&TracedValue::of(&spec.attrs, scope))
    {
        step.add_problems("attrs", None, error_at_root(error.to_string()));
    }
    step
}

type Checked<T> = Result<T, Vec<ValidationError>>;

fn error_at_root(message: String) -> Vec<ValidationError> {
    vec![ValidationError { path: Path::default(), message }]
}

/// Evaluates the attributes separately, so that an error in one doesn't hide those in the others.
fn evaluate_each(attrs: &StepTemplate, scope: &Scope) -> Checked<Vec<(String, Checked<PartialValue>)>> {
    let members = match (attrs.evaluate(scope), attrs) {
        (Ok(PartialValue::Known(Value::Object(members))), _) => {
            members.into_iter().map(|(name, value)| (name, PartialValue::Known(value))).collect()
        }
        (Ok(PartialValue::Object(members)), _) => members,
        (Ok(_), _) => return Err(error_at_root("expected an object".to_owned())),
        (Err(errors), StepTemplate::Object(members)) => {
            let each: Vec<_> =
                members.iter().map(|(name, value)| (name.clone(), value.evaluate(scope))).collect();
            // If each one is valid, the error concerns the whole object.
            return if each.iter().any(|(_, value)| value.is_err()) { Ok(each) } else { Err(errors) };
        }
        (Err(errors), _) => return Err(errors),
    };
    Ok(members.into_iter().map(|(name, value)| (name, Ok(value))).collect())
}

/// Checks an attribute's type, and whether its value is allowed.
fn check_declared(value: PartialValue, declared: Option<&AttrSchema>) -> Checked<PartialValue> {
    let Some(declared) = declared else { return Ok(value) };
    value.check(&declared.ty)?;

    let Some(known) = value.known() else { return Ok(value) };
    let known = validate(&declared.ty, known)?;
    if declared.choices.is_empty() || known.is_null() || declared.choices.contains(&known) {
        return Ok(PartialValue::Known(known));
    }

    let allowed: Vec<String> = declared.choices.iter().take(MAX_CHOICES_SHOWN).map(Value::to_json).collect();
    Err(error_at_root(format!("the value is not one of the allowed values: {}", allowed.join(", "))))
}

/// Resolves all steps of a server in their order, without running any. A renewal skips those with `once`.
pub fn resolve_steps(
    steps: &[KnownStep],
    roots: BTreeMap<String, PartialValue>,
    is_renewal: bool,
) -> Vec<ResolvedStep> {
    let mut scope = Scope { roots, steps: BTreeMap::new() };
    let mut resolved = Vec::new();

    for KnownStep { spec, once, action, is_builtin } in steps {
        let step = if is_renewal && *once {
            ResolvedStep { runs: Some(false), ..ResolvedStep::default() }
        } else {
            resolve_step(spec, action.as_ref(), *is_builtin, &scope)
        };

        let is_skipped = step.runs == Some(false) || (spec.ignore_failure && !step.problems.is_empty());
        // An action that doesn't declare its outputs may return anything.
        let declared = action.as_ref().and_then(|action| action.outputs.as_ref());
        let outputs = if is_skipped {
            PartialValue::Known(Value::Null)
        } else {
            PartialValue::Unknown(declared.map_or(Type::Any, |outputs| outputs.ty.clone()))
        };
        scope.steps.insert(spec.name.clone(), outputs);
        resolved.push(step);
    }
    resolved
}

/// A step that would end a renewal.
#[derive(Debug)]
pub struct FailingStep {
    pub name: String,
    pub problem: String,
    /// If false, the step may be skipped at renewal.
    pub is_certain: bool,
}

pub fn failing_at_renewal(steps: &[KnownStep], roots: BTreeMap<String, PartialValue>) -> Vec<FailingStep> {
    let failure = |(known, mut step): (&KnownStep, ResolvedStep)| {
        if known.spec.ignore_failure || step.runs == Some(false) {
            return None;
        }
        // The call checks the same, such as a required attribute that is null.
        if let Some((action, attrs)) = known.action.as_ref().zip(step.known_attrs()) {
            step.add_problems("attrs", None, action.attrs.check(&attrs).err().unwrap_or_default());
        }

        let problem = step.problems.first()?;
        let is_certain = step.runs == Some(true) || problem.part == "when";
        Some(FailingStep { name: known.spec.name.clone(), problem: problem.to_string(), is_certain })
    };
    steps.iter().zip(resolve_steps(steps, roots, true)).filter_map(failure).collect()
}
