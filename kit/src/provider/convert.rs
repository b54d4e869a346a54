//! Converts values to declared types, or returns all reasons why that isn't possible. Also wraps values of
//! type `any` inside other types together with their actual type, `{"value":…,"type":…}`, like the cty
//! library.
//!
//! The types are those that a provider program declares in its schema. cty is the Go library behind HCL's
//! values. Its JSON needs the wrapper wherever the declared type doesn't say how to decode a value.

use std::collections::BTreeMap;

use super::number::DigitBudget;
use super::{Field, Members, Number, Path, Segment, Type, ValidationError, Value};
use crate::text::escape_bounded;

/// Maximum number of problems reported for a value.
const MAX_ERRORS: usize = 100;

/// Converts `value` to `ty`.
///
/// - Numbers and bools become strings. Strings become numbers or bools if they contain one.
/// - Lists, sets and tuples can be converted into each other if their items can be converted.
/// - Sets are sorted and duplicates are removed.
/// - Objects become maps if all fields can be converted.
/// - Missing optional fields are set to `null`.
/// - `null` is valid for every type.
///
/// Other conversions are errors.
///
/// # Errors
/// Up to a hundred problems with their paths. They don't repeat the value.
pub fn validate(ty: &Type, value: &Value) -> Result<Value, Vec<ValidationError>> {
    validate_at(Path::default(), ty, value)
}

/// Like [`validate`], but paths begin with `path`.
pub(super) fn validate_at(path: Path, ty: &Type, value: &Value) -> Result<Value, Vec<ValidationError>> {
    let mut converter = Converter { path, errors: Vec::new(), digits: DigitBudget::for_text(0) };
    let value = converter.convert(ty, value);
    if converter.errors.is_empty() { Ok(value) } else { Err(converter.errors) }
}

struct Converter {
    path: Path,
    errors: Vec<ValidationError>,
    /// Limits how much strings such as `1e4000` may grow in total when they become numbers.
    digits: DigitBudget,
}

impl Converter {
    /// Returns `null` as a replacement for the value.
    fn report_error(&mut self, message: String) -> Value {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(ValidationError { path: self.path.clone(), message });
        }
        Value::Null
    }

    fn report_error_at(&mut self, segment: Segment, message: String) -> Value {
        self.path.0.push(segment);
        let value = self.report_error(message);
        self.path.0.pop();
        value
    }

    fn convert_at(&mut self, segment: Segment, ty: &Type, value: &Value) -> Value {
        if self.errors.len() >= MAX_ERRORS {
            return Value::Null;
        }

        self.path.0.push(segment);
        let value = self.convert(ty, value);
        self.path.0.pop();
        value
    }

    fn convert(&mut self, ty: &Type, value: &Value) -> Value {
        match (ty, value) {
            (_, Value::Null) => Value::Null,
            (Type::Any, value)
            | (Type::String, value @ Value::String(_))
            | (Type::Number, value @ Value::Number(_))
            | (Type::Bool, value @ Value::Bool(_)) => value.clone(),
            (Type::String, Value::Number(number)) => number.normal().into(),
            (Type::String, Value::Bool(flag)) => flag.to_string().into(),
            (Type::Number, Value::String(text)) => match text.parse::<Number>() {
                Ok(number) => match self.digits.charge(&number, text.len()) {
                    Ok(()) => number.into(),
                    Err(error) => self.report_error(error.to_string()),
                },
                Err(_) => {
                    self.report_error("expected a number, found a string that is not a number".to_owned())
                }
            },
            (Type::Bool, Value::String(text)) => match text.as_str() {
                "true" | "1" => true.into(),
                "false" | "0" => false.into(),
                _ => self.report_error(
                    "expected a bool, found a string that is neither true nor false".to_owned(),
                ),
            },
            (Type::List(item), Value::List(items)) => self.items(item, items).into(),
            (Type::Set(item), Value::List(items)) => into_sorted_set(self.items(item, items)),
            (Type::Tuple(types), Value::List(items)) => self.tuple(types, items),
            (Type::Map(item), Value::Object(members)) => members
                .iter()
                .map(|(name, value)| (name.clone(), self.convert_at(Segment::Key(name.clone()), item, value)))
                .collect(),
            (Type::Object(fields), Value::Object(members)) => self.object(fields, members),
            (ty, value) => self.report_error(format!("expected {}, found {}", ty.noun(), kind_noun(value))),
        }
    }

    fn items(&mut self, ty: &Type, items: &[Value]) -> Vec<Value> {
        let each = items.iter().enumerate();
        each.map(|(index, item)| self.convert_at(Segment::Index(index), ty, item)).collect()
    }

    fn tuple(&mut self, types: &[Type], items: &[Value]) -> Value {
        if types.len() != items.len() {
            let (expected, found) = (types.len(), items.len());
            return self.report_error(format!(
                "expected a tuple of length {expected}, found a list of length {found}"
            ));
        }

        let each = types.iter().zip(items).enumerate();
        each.map(|(index, (ty, item))| self.convert_at(Segment::Index(index), ty, item)).collect()
    }

    fn object(&mut self, fields: &BTreeMap<String, Field>, members: &Members) -> Value {
        for name in members.keys().filter(|name| !fields.contains_key(*name)) {
            let known: Vec<&str> = fields.keys().map(String::as_str).take(20).collect();
            let known = escape_bounded(&known.join(", "), 120);
            self.report_error_at(Segment::Key(name.clone()), format!("unknown field; known: {known}"));
        }

        let each = fields.iter().map(|(name, field)| {
            let segment = Segment::Key(name.clone());
            let value = match members.get(name) {
                Some(value) => self.convert_at(segment, &field.ty, value),
                None if field.optional => Value::Null,
                None => self.report_error_at(segment, format!("expected {}, found nothing", field.ty.noun())),
            };
            (name.clone(), value)
        });
        each.collect()
    }
}

/// Sorts by canonical JSON and removes duplicates.
fn into_sorted_set(items: Vec<Value>) -> Value {
    let mut by_canonical_text: Vec<_> = items.into_iter().map(|item| (item.to_canonical(), item)).collect();
    by_canonical_text.sort_by(|left, right| left.0.cmp(&right.0));
    by_canonical_text.dedup_by(|later, first| later.0 == first.0);
    by_canonical_text.into_iter().map(|(_, item)| item).collect()
}

/// The kind of a value without its article, such as `string`.
fn kind_noun(value: &Value) -> &'static str {
    let kind = value.kind();
    kind.split_once(' ').map_or(kind, |(_, noun)| noun)
}

/// Prepares `value`, which was converted to `ty`, for sending: wraps every part of type `any` together with
/// its actual type. If `ty` itself is `any`, the value is not wrapped. Neither is null, because it has no
/// type.
pub(super) fn wrap_any(ty: &Type, value: Value) -> Value {
    if has_nested_any(ty) { wrap_every_any(ty, &value) } else { value }
}

/// Reverses [`wrap_any`]. Other values are not changed.
pub(super) fn unwrap_any(ty: &Type, value: Value) -> Value {
    if has_nested_any(ty) { unwrap_every_any(ty, &value) } else { value }
}

/// Like [`wrap_any`], but also if `ty` itself is `any`.
pub(super) fn wrap_every_any(ty: &Type, value: &Value) -> Value {
    map_any_parts(ty, value, &|value| match value {
        Value::Null => Value::Null,
        value => Value::object([("value", value.clone()), ("type", type_of(value))]),
    })
}

/// Reverses [`wrap_every_any`]. Other values are not changed.
pub(super) fn unwrap_every_any(ty: &Type, value: &Value) -> Value {
    map_any_parts(ty, value, &|value| match value {
        Value::Object(members) if members.len() == 2 && members.get("type").is_some_and(is_type) => {
            members.get("value").unwrap_or(value).clone()
        }
        value => value.clone(),
    })
}

fn has_nested_any(ty: &Type) -> bool {
    *ty != Type::Any && has_any(ty)
}

fn has_any(ty: &Type) -> bool {
    match ty {
        Type::Any => true,
        Type::String | Type::Number | Type::Bool => false,
        Type::List(item) | Type::Set(item) | Type::Map(item) => has_any(item),
        Type::Tuple(items) => items.iter().any(has_any),
        Type::Object(fields) => fields.values().any(|field| has_any(&field.ty)),
    }
}

/// Applies `change` to every part of type `any`.
fn map_any_parts(ty: &Type, value: &Value, change: &dyn Fn(&Value) -> Value) -> Value {
    match (ty, value) {
        (Type::Any, value) => change(value),
        (Type::List(item) | Type::Set(item), Value::List(items)) => {
            items.iter().map(|value| map_any_parts(item, value, change)).collect()
        }
        (Type::Tuple(types), Value::List(items)) if types.len() == items.len() => {
            types.iter().zip(items).map(|(ty, value)| map_any_parts(ty, value, change)).collect()
        }
        (Type::Map(item), Value::Object(members)) => {
            members.iter().map(|(name, value)| (name.clone(), map_any_parts(item, value, change))).collect()
        }
        (Type::Object(fields), Value::Object(members)) => {
            let each = members.iter().map(|(name, value)| match fields.get(name) {
                Some(field) => (name.clone(), map_any_parts(&field.ty, value, change)),
                None => (name.clone(), value.clone()),
            });
            each.collect()
        }
        (_, value) => value.clone(),
    }
}

/// The type of a value in cty's JSON format. Lists are tuples there, and null has the dynamic type.
fn type_of(value: &Value) -> Value {
    match value {
        Value::Null => "dynamic".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::List(items) => Value::List(vec!["tuple".into(), items.iter().map(type_of).collect()]),
        Value::Object(members) => {
            let fields = members.iter().map(|(name, value)| (name.clone(), type_of(value))).collect();
            Value::List(vec!["object".into(), fields])
        }
    }
}

/// Whether `value` is a type in cty's JSON format.
fn is_type(value: &Value) -> bool {
    match value {
        Value::String(name) => matches!(name.as_str(), "bool" | "number" | "string" | "dynamic"),
        Value::List(parts) => match parts.as_slice() {
            [Value::String(kind), of] => match kind.as_str() {
                "list" | "set" | "map" => is_type(of),
                "tuple" => of.as_list().is_some_and(|types| types.iter().all(is_type)),
                "object" => of.as_object().is_some_and(|fields| fields.values().all(is_type)),
                _ => false,
            },
            // Objects with optional fields list them in a third element.
            [Value::String(kind), Value::Object(fields), Value::List(_)] => {
                kind.as_str() == "object" && fields.values().all(is_type)
            }
            _ => false,
        },
        _ => false,
    }
}
