//! Values with references in `${…}`, as written in the configuration file, and their evaluation.
//!
//! `parse.rs` reads them. While some of the referenced values are only known by their type, the result is a
//! [`PartialValue`] (`partial.rs`), so types can be checked before any step runs.
//!
//! A reference begins with a *root*, such as `server`, `helper` (the response for that server) or `steps` (the
//! outputs of earlier steps).

mod cell;
mod function;
mod parse;
mod partial;
mod text;

pub use function::StepFunction;
pub use partial::PartialValue;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::provider::{
    Members, Number, Path, Segment, Type, ValidationError, Value, is_name, validate,
};

use self::partial::LookupError;

const REPEATED_NAME: &str = "two fields of an object have the same name";

/// A value that may contain expressions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepTemplate {
    Literal(Value),
    /// A string with expressions in it.
    Text(Vec<StepTemplate>),
    List(Vec<StepTemplate>),
    Object(BTreeMap<String, StepTemplate>),
    /// An object in which at least one name is an expression: the name and the value of each member.
    ComputedObject(Vec<[StepTemplate; 2]>),
    Reference(StepReference),
    /// `condition ? value : other value`.
    Conditional(Box<[StepTemplate; 3]>),
    Not(Box<StepTemplate>),
    /// `try(…)`: the first argument that has a value.
    Try(Vec<StepTemplate>),
    Binary(BinaryOperator, Box<[StepTemplate; 2]>),
    Call(StepFunction, Vec<StepTemplate>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BinaryOperator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    And,
    Or,
}

/// A reference such as `steps.record.addresses[0]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepReference {
    /// The first element is the root.
    pub path: Vec<Segment>,
}

impl StepReference {
    /// The rest of the path, if it begins with `root`.
    pub fn below(&self, root: &str) -> Option<&[Segment]> {
        let (first, rest) = self.path.split_first()?;
        matches!(first, Segment::Key(name) if name == root).then_some(rest)
    }

    /// Whether evaluating this reference alone fails with this error.
    pub fn causes(&self, error: &ValidationError, scope: &Scope) -> bool {
        let alone = StepTemplate::Reference(self.clone()).evaluate(scope);
        alone.is_err_and(|errors| errors.iter().any(|own| own.message == error.message))
    }
}

impl fmt::Display for StepReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, segment) in self.path.iter().enumerate() {
            match segment {
                Segment::Key(name) if position == 0 => f.write_str(name)?,
                Segment::Key(name) if is_name(name) => write!(f, ".{name}")?,
                Segment::Key(name) => write!(f, "[{name:?}]")?,
                Segment::Index(index) => write!(f, "[{index}]")?,
            }
        }
        Ok(())
    }
}

impl StepTemplate {
    /// Parses all strings in a value.
    ///
    /// # Errors
    /// Returns every invalid string with its path. Contains no values, which may be secret.
    pub fn read(value: &Value) -> Checked<Self> {
        Self::read_with(value, &["server", "machine", "helper", "row", "steps"])
    }

    /// Like [`Self::read`], where references begin with one of these names.
    pub fn read_with(value: &Value, roots: &[&str]) -> Checked<Self> {
        let read = |part| Self::read_with(part, roots);
        match value {
            Value::List(items) => map_items(items, read).map(Self::List),
            Value::Object(members) => {
                map_members(members, |part| Self::read_with(part, roots)).map(Self::Object)
            }
            Value::String(text) => {
                parse::parse(text, roots).map_err(|error| error_at_root(error.to_string()))
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => Ok(Self::Literal(value.clone())),
        }
    }

    /// All references, in the order in which they are written.
    pub fn references(&self) -> Vec<&StepReference> {
        match self {
            Self::Reference(reference) => vec![reference],
            _ => self.parts().into_iter().flat_map(Self::references).collect(),
        }
    }

    /// The values that this one directly consists of.
    pub fn parts(&self) -> Vec<&Self> {
        match self {
            Self::Literal(_) | Self::Reference(_) => Vec::new(),
            Self::Text(parts) | Self::List(parts) | Self::Try(parts) | Self::Call(_, parts) => {
                parts.iter().collect()
            }
            Self::Object(members) => members.values().collect(),
            Self::ComputedObject(members) => members.iter().flatten().collect(),
            Self::Conditional(parts) => parts.iter().collect(),
            Self::Not(inner) => vec![inner],
            Self::Binary(_, both) => both.iter().collect(),
        }
    }

    /// Like [`Self::parts`], to change them.
    pub fn parts_mut(&mut self) -> Vec<&mut Self> {
        match self {
            Self::Literal(_) | Self::Reference(_) => Vec::new(),
            Self::Text(parts) | Self::List(parts) | Self::Try(parts) | Self::Call(_, parts) => {
                parts.iter_mut().collect()
            }
            Self::Object(members) => members.values_mut().collect(),
            Self::ComputedObject(members) => members.iter_mut().flatten().collect(),
            Self::Conditional(parts) => parts.iter_mut().collect(),
            Self::Not(inner) => vec![inner],
            Self::Binary(_, both) => both.iter_mut().collect(),
        }
    }
}

/// A result, or all errors with their paths.
type Checked<T> = Result<T, Vec<ValidationError>>;

fn map_items<T, U>(items: impl IntoIterator<Item = T>, each: impl Fn(T) -> Checked<U>) -> Checked<Vec<U>> {
    collect(items.into_iter().enumerate().map(|(index, item)| (Segment::Index(index), each(item))))
}

fn map_members<T, U>(
    members: &BTreeMap<String, T>,
    each: impl Fn(&T) -> Checked<U>,
) -> Checked<BTreeMap<String, U>> {
    let values = collect(members.iter().map(|(name, value)| (Segment::Key(name.clone()), each(value))))?;
    Ok(members.keys().cloned().zip(values).collect())
}

fn error_at_root(message: impl Into<String>) -> Vec<ValidationError> {
    vec![ValidationError { path: Path::default(), message: message.into() }]
}

/// Collects the parts of a list or an object. If some have errors, returns the errors of all parts, with
/// their paths.
fn collect<T>(parts: impl IntoIterator<Item = (Segment, Checked<T>)>) -> Checked<Vec<T>> {
    let (mut found, mut errors) = (Vec::new(), Vec::new());

    for (segment, part) in parts {
        match part {
            Ok(part) => found.push(part),
            Err(below) => errors.extend(below.into_iter().map(|mut error| {
                error.path.0.insert(0, segment.clone());
                error
            })),
        }
    }

    if errors.is_empty() { Ok(found) } else { Err(errors) }
}

/// The values that expressions can refer to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    /// The values of all roots but `steps`, such as `server` and `helper`.
    pub roots: BTreeMap<String, PartialValue>,
    /// Outputs of earlier steps; null for a step without outputs, because it was skipped or its failure was
    /// ignored.
    pub steps: BTreeMap<String, PartialValue>,
}

impl Scope {
    pub fn known(roots: Members) -> Self {
        let roots = roots.into_iter().map(|(name, value)| (name, PartialValue::Known(value)));
        Self { roots: roots.collect(), steps: BTreeMap::new() }
    }

    fn find(&self, reference: &StepReference) -> Result<PartialValue, LookupError> {
        match reference.path.as_slice() {
            [Segment::Key(root), Segment::Key(step), path @ ..] if root == "steps" => {
                let outputs = self.steps.get(step).ok_or_else(|| {
                    let known: Vec<&str> = self.steps.keys().map(String::as_str).collect();
                    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                    LookupError::UnknownStep { known }
                })?;
                // A step without outputs is null, and so is every path below it.
                outputs.at(path, true)
            }
            [Segment::Key(root), path @ ..] if root != "steps" => {
                self.roots.get(root).ok_or(LookupError::Missing)?.at(path, false)
            }
            _ => Err(LookupError::UnnamedStep),
        }
    }
}

impl StepTemplate {
    /// Evaluates the value as far as the values in `scope` are known.
    ///
    /// # Errors
    /// What is missing or has the wrong type, with its path. Contains no values, which may be secret.
    pub fn evaluate(&self, scope: &Scope) -> Checked<PartialValue> {
        match self {
            Self::Literal(value) => Ok(PartialValue::Known(value.clone())),
            Self::Reference(reference) => {
                scope.find(reference).map_err(|what| error_at_root(format!("`{reference}`: {what}")))
            }
            Self::List(items) => map_items(items, |item| item.evaluate(scope)).map(PartialValue::list),
            Self::Object(members) => {
                map_members(members, |item| item.evaluate(scope)).map(PartialValue::object)
            }
            Self::ComputedObject(members) => evaluate_computed_object(members, scope),
            Self::Text(parts) => evaluate_text(parts, scope),
            Self::Conditional(parts) => {
                let [condition, value, other] = parts.as_ref();
                match condition.evaluate_flag(scope)? {
                    Some(true) => value.evaluate(scope),
                    Some(false) => other.evaluate(scope),
                    None => Ok(any_of(&[value.evaluate(scope)?, other.evaluate(scope)?])),
                }
            }
            Self::Not(inner) => Ok(known_flag(inner.evaluate_flag(scope)?.map(|flag| !flag))),
            Self::Try(items) => evaluate_try(items, scope),
            Self::Binary(operator, both) => evaluate_binary(*operator, both, scope).map(known_flag),
            Self::Call(function, arguments) => function.evaluate(arguments, scope),
        }
    }

    /// Evaluates the value as the condition of a step. Returns `None` if it isn't known yet.
    ///
    /// # Errors
    /// Like [`Self::evaluate`], and if the result is neither true nor false.
    pub fn condition(&self, scope: &Scope) -> Checked<Option<bool>> {
        // A plain string is probably an expression without its `${…}`, so the error says that.
        if let Self::Literal(Value::String(_)) = self {
            let error = |_| error_at_root("expected true, false or an expression in `${…}`");
            return self.evaluate_flag(scope).map_err(error);
        }
        self.evaluate_flag(scope)
    }

    fn evaluate_flag(&self, scope: &Scope) -> Checked<Option<bool>> {
        let flag = self.evaluate_as(scope, &Type::Bool, "expected true or false")?;
        Ok(flag.and_then(|flag| flag.as_bool()))
    }

    fn evaluate_number(&self, scope: &Scope) -> Checked<Option<Number>> {
        let number = self.evaluate_as(scope, &Type::Number, "expected a number")?;
        Ok(number.and_then(|number| number.as_number().cloned()))
    }

    /// Evaluates to a value of this type. Returns `None` if it isn't known yet, and the error `expected` if
    /// it can't be converted.
    fn evaluate_as(&self, scope: &Scope, ty: &Type, expected: &str) -> Checked<Option<Value>> {
        let converted = match self.evaluate(scope)? {
            PartialValue::Known(Value::Null) => None,
            PartialValue::Known(value) => validate(ty, &value).ok().map(Some),
            unknown => unknown.check(ty).is_ok().then_some(None),
        };
        converted.ok_or_else(|| error_at_root(expected))
    }
}

fn known_flag(flag: Option<bool>) -> PartialValue {
    flag.map_or(PartialValue::Unknown(Type::Bool), |flag| PartialValue::Known(flag.into()))
}

fn evaluate_text(parts: &[StepTemplate], scope: &Scope) -> Checked<PartialValue> {
    let mut all = Some(String::new());

    for part in parts {
        let expected = "only a string, a number or a bool can be part of a string";
        match (part.evaluate_as(scope, &Type::String, expected)?, &mut all) {
            (Some(text), Some(all)) => all.push_str(text.as_str().unwrap_or_default()),
            _ => all = None,
        }
    }

    Ok(all.map_or(PartialValue::Unknown(Type::String), |text| PartialValue::Known(text.into())))
}

/// Errors don't contain the names, which may be secret.
fn evaluate_computed_object(members: &[[StepTemplate; 2]], scope: &Scope) -> Checked<PartialValue> {
    let (mut object, mut has_unknown_name) = (BTreeMap::new(), false);

    for [name, value] in members {
        let expected = "only a string, a number or a bool can be a field name";
        let value = value.evaluate(scope)?;
        let Some(name) = name.evaluate_as(scope, &Type::String, expected)? else {
            has_unknown_name = true;
            continue;
        };
        if object.insert(name.as_str().unwrap_or_default().to_owned(), value).is_some() {
            return Err(error_at_root(REPEATED_NAME));
        }
    }

    Ok(if has_unknown_name { PartialValue::Unknown(Type::Any) } else { PartialValue::object(object) })
}

/// Returns the first argument that has a value. One that isn't known yet may turn out to have none, so the
/// next one may be used.
fn evaluate_try(items: &[StepTemplate], scope: &Scope) -> Checked<PartialValue> {
    let (mut found, mut error) = (Vec::new(), error_at_root("`try` needs an argument"));

    for item in items {
        match item.evaluate(scope) {
            Ok(value) => {
                let is_known = value.known().is_some();
                found.push(value);
                if is_known {
                    break;
                }
            }
            // `try` covers missing values. If a function refuses a value that exists, going on would silently
            // replace that value with the default.
            Err(errors) if function::refuses_value(item, scope) => return Err(errors),
            Err(errors) => error = errors,
        }
    }

    if found.is_empty() { Err(error) } else { Ok(any_of(&found)) }
}

/// A value that may turn out to be any of these.
fn any_of(values: &[PartialValue]) -> PartialValue {
    if let [value] = values {
        return value.clone();
    }

    let mut types: Vec<Type> = values.iter().map(PartialValue::ty).collect();
    types.dedup();
    PartialValue::Unknown(if let [ty] = types.as_slice() { ty.clone() } else { Type::Any })
}

fn evaluate_binary(
    operator: BinaryOperator,
    both: &[StepTemplate; 2],
    scope: &Scope,
) -> Checked<Option<bool>> {
    let [left, right] = both;

    if let BinaryOperator::And | BinaryOperator::Or = operator {
        // The value with which one side decides the result: true for `||`, false for `&&`.
        let decisive_value = operator == BinaryOperator::Or;
        let left = left.evaluate_flag(scope)?;
        // The right side isn't evaluated if the left one decides, which allows `a.b == null || a.b.c > 1`.
        if left == Some(decisive_value) {
            return Ok(left);
        }
        let right = right.evaluate_flag(scope)?;
        return Ok(if right == Some(decisive_value) { right } else { left.and(right) });
    }

    if let BinaryOperator::Equal | BinaryOperator::NotEqual = operator {
        let (left, right) = (left.evaluate(scope)?, right.evaluate(scope)?);
        let equal = left.known().zip(right.known()).map(|(left, right)| left == right);
        return Ok(equal.map(|equal| equal == (operator == BinaryOperator::Equal)));
    }

    let numbers = left.evaluate_number(scope)?.zip(right.evaluate_number(scope)?);
    Ok(numbers.map(|(left, right)| {
        let order = compare(&left, &right);
        match operator {
            BinaryOperator::Less => order.is_lt(),
            BinaryOperator::LessOrEqual => order.is_le(),
            BinaryOperator::Greater => order.is_gt(),
            _ => order.is_ge(),
        }
    }))
}

/// Compares two numbers of any size exactly.
fn compare(left: &Number, right: &Number) -> Ordering {
    let (left, right) = (left.normal(), right.normal());

    // The normal form has no padding zeros, so a longer whole part is larger, and the rest compares as text.
    let sort_key = |number: &str| {
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        (whole.len(), whole.to_owned(), fraction.to_owned())
    };

    match (left.strip_prefix('-'), right.strip_prefix('-')) {
        (None, None) => sort_key(left).cmp(&sort_key(right)),
        (Some(left), Some(right)) => sort_key(right).cmp(&sort_key(left)),
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
    }
}
