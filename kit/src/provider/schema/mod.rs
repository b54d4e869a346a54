//! The schema of a provider, and the validation of attributes and outputs with it.
//!
//! In messages, a value of type `any` can have a *wrapper* that names its actual type:
//! `{"value":…,"type":…}`. Validation works on values without wrappers, so they are removed before it and
//! added after it.

mod any;
mod migrate;
mod read;
mod write;

pub use any::AnyEncoding;
pub use migrate::PathMarks;
pub use read::{SchemaError, SchemaFault};

use std::collections::BTreeMap;
use std::time::Duration;

use super::convert::{validate_at, wrap_any};
use super::wire::shown;
use super::{Extensions, Invocation, Members, Path, Type, ValidationError, Value, Warning};
use crate::text::escape_bounded;

/// The attributes of a configuration or an action, by name. [`Declared`] checks values against them.
pub type Attrs = BTreeMap<String, AttrSchema>;

/// What a provider declares about itself: its configuration, its actions and its extensions.
///
/// ```
/// use quartermaster_kit::provider::{Declared as _, Members, Schema, Value};
///
/// let printed = br#"{"name": "dns", "version": "1.0.0", "protocol": "1", "actions": {"add": {"attrs": {
///     "name": {"type": "string", "required": true},
///     "ttl": {"type": "number", "default": 300}
/// }}}}"#;
/// let schema = Schema::from_probe(printed)?.value;
/// let attrs = &schema.actions["add"].attrs;
///
/// let given = Members::from([("name".to_owned(), Value::from("web1"))]);
/// assert_eq!(attrs.check(&given).unwrap()["ttl"].as_u64(), Some(300));
///
/// let errors = attrs.check(&Members::new()).unwrap_err();
/// assert_eq!(errors[0].to_string(), "`name`: required, expected string");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Schema {
    /// What the provider calls itself. A schema with an empty name is refused.
    pub name: String,
    /// Can be any text.
    pub version: String,
    /// Attributes of `configure`.
    pub config: Attrs,
    /// What `execute` can run, by name.
    pub actions: BTreeMap<String, ActionSchema>,
    /// Declared extensions of the protocol; `None` if there are none.
    pub extensions: Option<Extensions>,
    /// Supported protocol versions; empty if the provider only declares the one it uses.
    pub protocols: Vec<String>,
}

/// The inputs and outputs of an action, and how a host may call it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ActionSchema {
    /// What the action does, for people. May be empty.
    pub description: String,
    /// Inputs of the action.
    pub attrs: Attrs,
    /// Outputs of the action; `None` if not declared, so that any outputs are valid.
    pub outputs: Option<AttrSchema>,
    /// Whether the action can be safely repeated with the same attributes.
    pub idempotent: bool,
    /// Timeout, unless the step sets one. Zero means no timeout.
    pub timeout: Option<Duration>,
    /// No other call may run at the same time.
    pub exclusive: bool,
    /// Whether the action returns an undo, if declared.
    pub returns_undo: Option<bool>,
}

/// An attribute, or the outputs of an action.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttrSchema {
    /// The type to which values are converted; `any` if none is declared.
    pub ty: Type,
    /// Whether the value must not be null. It may only be omitted if there is a default.
    pub required: bool,
    /// As declared. Converted to the type when used.
    pub default: Option<Value>,
    /// May be empty.
    pub description: String,
    /// Values are masked wherever they are shown.
    pub sensitive: bool,
    /// Relative paths are resolved against the directory of the file that contains them.
    pub is_path: bool,
    /// Why the attribute should no longer be used.
    pub deprecated: Option<String>,
    /// Allowed values, converted to the type. Empty if all values are allowed.
    pub choices: Vec<Value>,
    /// Where values of type `any` are sent with their type. A host sets it; a schema doesn't declare it.
    pub any_encoding: AnyEncoding,
    /// How the schema marked a path, for stored digests. Comparisons ignore it.
    pub path_marks: PathMarks,
}

impl AttrSchema {
    /// Creates an optional attribute.
    pub fn new(ty: Type) -> Self {
        Self { ty, ..Self::default() }
    }
}

impl ActionSchema {
    /// Converts outputs to their declared types and removes the wrappers of `any` values. Missing outputs
    /// become null.
    ///
    /// # Errors
    /// All differences from the declaration. The action was executed nevertheless.
    pub fn read_outputs(&self, outputs: &Members) -> Result<Members, Vec<ValidationError>> {
        let Some(declared @ AttrSchema { ty, .. }) = &self.outputs else { return Ok(outputs.clone()) };

        let mut outputs = outputs.clone();
        if let Type::Object(fields) = ty {
            for name in fields.keys() {
                outputs.entry(name.clone()).or_default();
            }
        }

        let outputs = declared.any_encoding.read(ty, Value::Object(outputs));
        match validate_at(Path::default(), ty, &outputs)? {
            Value::Object(outputs) => Ok(outputs),
            _ => Ok(Members::new()),
        }
    }

    /// Prepares outputs for sending. For providers.
    pub fn write_outputs(&self, outputs: Members) -> Members {
        let Some(declared) = &self.outputs else { return outputs };
        match wrap_any(&declared.ty, Value::Object(outputs)) {
            Value::Object(outputs) => outputs,
            _ => Members::new(),
        }
    }
}

impl Schema {
    /// Validates an undo returned by a provider and removes the wrappers of `any` values from its attributes.
    /// Returns a warning if it is invalid; Orchard fails the step in this case.
    pub fn read_undo(&self, undo: &mut Invocation) -> Option<Warning> {
        let wrong = |undo: &Invocation, what: String| Warning::BadUndo { action: shown(&undo.action), what };
        let Some(declared) = self.actions.get(&undo.action) else {
            return Some(wrong(undo, "which the schema does not declare".to_owned()));
        };

        undo.attrs = declared.attrs.read(std::mem::take(&mut undo.attrs));
        let errors = declared.attrs.check(&undo.attrs).err()?;
        let first = errors.first().map_or_default(ToString::to_string);
        Some(wrong(undo, format!("but its attributes are invalid: {first}")))
    }

    /// Prepares an undo for sending. For providers.
    pub fn write_undo(&self, undo: Invocation) -> Invocation {
        match self.actions.get(&undo.action) {
            Some(declared) => Invocation { attrs: declared.attrs.write(undo.attrs), ..undo },
            None => undo,
        }
    }

    fn all_attrs(&mut self) -> impl Iterator<Item = &mut AttrSchema> {
        let actions = self.actions.values_mut();
        let of_actions = actions.flat_map(|action| action.attrs.values_mut().chain(&mut action.outputs));
        self.config.values_mut().chain(of_actions)
    }
}

/// Operations on values with declared attributes.
pub trait Declared {
    /// Validates values and converts them to their declared types. Missing attributes get their default or
    /// are omitted if there is none. `null` is kept.
    ///
    /// # Errors
    /// All problems with their paths: missing required attributes, unknown attributes, wrong types, and
    /// values that are not allowed.
    fn check(&self, given: &Members) -> Result<Members, Vec<ValidationError>>;

    /// Prepares validated values for sending: wraps values of type `any` inside other types.
    fn write(&self, checked: Members) -> Members;

    /// Reverses [`write`](Self::write).
    fn read(&self, written: Members) -> Members;

    /// Returns the values of sensitive attributes.
    fn sensitive<'a>(&'a self, given: &'a Members) -> Vec<&'a Value>;
}

impl Declared for Attrs {
    fn check(&self, given: &Members) -> Result<Members, Vec<ValidationError>> {
        let mut errors = Vec::new();
        let mut checked = Members::new();

        for name in given.keys().filter(|name| !self.contains_key(*name)) {
            errors.push(ValidationError { path: Path::of(name), message: unknown_attribute(self) });
        }
        for (name, attr) in self {
            match attr.value(name, given.get(name)) {
                Ok(value) => checked.extend(value.map(|value| (name.clone(), value))),
                Err(found) => errors.extend(found),
            }
        }

        if errors.is_empty() { Ok(checked) } else { Err(errors) }
    }

    fn write(&self, checked: Members) -> Members {
        map_values(self, checked, AnyEncoding::write)
    }

    fn read(&self, written: Members) -> Members {
        map_values(self, written, AnyEncoding::read)
    }

    fn sensitive<'a>(&'a self, given: &'a Members) -> Vec<&'a Value> {
        let hidden = self.iter().filter(|(_, attr)| attr.sensitive);
        hidden.filter_map(|(name, _)| given.get(name)).collect()
    }
}

impl AttrSchema {
    /// Validates one attribute. Returns `None` if it is omitted.
    fn value(&self, name: &str, given: Option<&Value>) -> Result<Option<Value>, Vec<ValidationError>> {
        let complain = |message: String| Err(vec![ValidationError { path: Path::of(name), message }]);
        match given.or(self.default.as_ref()) {
            None | Some(Value::Null) if self.required => {
                complain(format!("required, expected {}", escape_bounded(&self.ty.to_string(), 80)))
            }
            None => Ok(None),
            Some(Value::Null) => Ok(Some(Value::Null)),
            Some(value) => {
                let value = validate_at(Path::of(name), &self.ty, value)?;
                if self.choices.is_empty() || self.choices.contains(&value) {
                    return Ok(Some(value));
                }

                let allowed: Vec<String> = self.choices.iter().take(20).map(Value::to_json).collect();
                let allowed = escape_bounded(&allowed.join(", "), 120);
                complain(format!("must be one of: {allowed}"))
            }
        }
    }
}

/// Applies `change` to all declared values.
fn map_values(attrs: &Attrs, values: Members, change: fn(AnyEncoding, &Type, Value) -> Value) -> Members {
    let each = values.into_iter().map(|(name, value)| match attrs.get(&name) {
        Some(attr) => (name, change(attr.any_encoding, &attr.ty, value)),
        None => (name, value),
    });
    each.collect()
}

fn unknown_attribute(attrs: &Attrs) -> String {
    if attrs.is_empty() {
        return "unknown attribute; the schema declares no attributes".to_owned();
    }
    let known: Vec<String> = attrs.keys().take(20).map(|name| shown(name)).collect();
    format!("unknown attribute; known: {}", escape_bounded(&known.join(", "), 120))
}
