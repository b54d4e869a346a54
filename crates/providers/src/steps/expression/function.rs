//! The functions of expressions in `${…}`, except `try`.
//!
//! Their arguments are often cells of an inventory, in which a number or a boolean may be written as text.
//! While a configuration is only checked, an argument may be known by its type alone, and then so is the
//! result.

use quartermaster_kit::provider::{Type, Value};

use super::parse::SyntaxError;
use super::{Checked, PartialValue, Scope, StepTemplate, cell, error_at_root};

const NEEDS_LIST: &str = "the first argument of `contains` must be a list; use `split(\",\", TEXT)` to turn \
    text into a list";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepFunction {
    Lower,
    Split,
    Contains,
    /// `[N]` after a call.
    Item(usize),
    /// Whether a cell of an inventory means the second argument. Rules use it for `==`.
    CellEquals,
    /// A cell of an inventory as true or false, or null if it is empty. Rules use it in conditions.
    CellFlag,
    Slug,
}

impl StepFunction {
    pub(super) fn named(name: &str) -> Option<Self> {
        match name {
            "lower" => Some(Self::Lower),
            "slug" => Some(Self::Slug),
            "split" => Some(Self::Split),
            "contains" => Some(Self::Contains),
            _ => None,
        }
    }

    /// Checks the arguments as they are written, because `try` would hide these mistakes later.
    pub(super) fn call(self, arguments: Vec<StepTemplate>) -> Result<StepTemplate, SyntaxError> {
        let is_valid = match (self, arguments.as_slice()) {
            // Splitting a constant by a reference suggests that the arguments are swapped.
            (Self::Split, [separator, StepTemplate::Literal(_)]) => separator.references().is_empty(),
            (Self::Lower | Self::Slug, [_]) | (Self::Split | Self::Contains, [_, _]) => true,
            _ => false,
        };
        if is_valid {
            Ok(StepTemplate::Call(self, arguments))
        } else {
            Err(SyntaxError::Arguments { usage: self.usage() })
        }
    }

    const fn usage(self) -> &'static str {
        match self {
            Self::Lower => "write `lower(TEXT)`",
            Self::Slug => "write `slug(TEXT)`",
            Self::Split => "write `split(SEPARATOR, TEXT)`",
            Self::Contains => "write `contains(LIST, VALUE)`",
            Self::Item(_) => "only a list can be indexed with a number",
            Self::CellEquals | Self::CellFlag => "wrong number of arguments",
        }
    }

    pub(super) fn evaluate(self, arguments: &[StepTemplate], scope: &Scope) -> Checked<PartialValue> {
        let values =
            arguments.iter().map(|argument| argument.evaluate(scope)).collect::<Checked<Vec<_>>>()?;
        let known: Option<Vec<&Value>> = values.iter().map(PartialValue::known).collect();

        let result = match known {
            Some(known) => self.apply(arguments, &known).map(PartialValue::Known),
            None => self.result_type(&values).map(PartialValue::Unknown),
        };
        result.map_err(|what| match arguments.iter().flat_map(StepTemplate::references).next() {
            Some(reference) => error_at_root(format!("`{reference}`: {what}")),
            None => error_at_root(what),
        })
    }

    fn result_type(self, values: &[PartialValue]) -> Result<Type, &'static str> {
        let begins_with_text = values.first().is_some_and(|first| first.ty() == Type::String);
        match self {
            Self::Contains if begins_with_text => Err(NEEDS_LIST),
            Self::Item(_) if begins_with_text => Err(self.usage()),
            Self::Lower | Self::Slug if begins_with_text => Ok(Type::String),
            Self::Lower | Self::Slug | Self::Item(_) => Ok(Type::Any),
            Self::Split => Ok(Type::List(Box::new(Type::String))),
            Self::Contains | Self::CellEquals | Self::CellFlag => Ok(Type::Bool),
        }
    }

    fn apply(self, arguments: &[StepTemplate], values: &[&Value]) -> Result<Value, &'static str> {
        let is_constant = |position: usize| {
            arguments.get(position).is_some_and(|argument| argument.references().is_empty())
        };

        // Compared with a constant, null and empty text are the same. Between two references they differ: a
        // cell that is not filled in yet must not match a value that the server lacks, such as a host key.
        let has_constant = is_constant(0) || is_constant(1);
        let equals = |value: &Value, other: &Value| {
            if cell::is_empty(value) && !has_constant {
                Ok(value == other)
            } else {
                cell::equals(value, other)
            }
        };

        match (self, values) {
            (Self::Lower, [value]) => lower(value),
            (Self::Slug, [value]) => lower(value).map(slug),
            (Self::Split, [separator, value]) => split(separator, value),
            // `equals` takes the cell first. With a constant list that is the value, otherwise the item.
            (Self::Contains, [list, value]) if is_constant(0) => {
                contains(list, |item| equals(value, item)).map(Value::from)
            }
            (Self::Contains, [list, value]) => contains(list, |item| equals(item, value)).map(Value::from),
            (Self::Item(index), [Value::List(items)]) => {
                items.get(index).cloned().ok_or("the index is out of range: the list has too few items")
            }
            (Self::CellEquals, [value, other]) => equals(value, other).map(Value::from),
            (Self::CellFlag, [value]) if cell::is_empty(value) => Ok(Value::Null),
            (Self::CellFlag, [value]) => cell::flag(value).map(Value::from),
            _ => Err(self.usage()),
        }
    }
}

/// Whether a function in this template refuses a value that exists. If `try` hid that, a value that is not
/// understood would silently give the default. An index that fails counts as a missing value.
pub(super) fn refuses_value(template: &StepTemplate, scope: &Scope) -> bool {
    if let StepTemplate::Call(function, arguments) = template
        && !matches!(function, StepFunction::Item(_))
        && arguments.iter().all(|argument| argument.evaluate(scope).is_ok())
    {
        return function.evaluate(arguments, scope).is_err();
    }
    template.parts().into_iter().any(|part| refuses_value(part, scope))
}

fn lower(value: &Value) -> Result<Value, &'static str> {
    if let Value::List(items) = value {
        return items.iter().map(lower).collect();
    }
    Ok(cell::text(value)
        .ok_or("`lower` needs text or a list, but the value is a mapping")?
        .to_lowercase()
        .into())
}

/// A list stays as it is, so that one rule fits inventories with and without lists.
fn split(separator: &Value, value: &Value) -> Result<Value, &'static str> {
    let separator = separator.as_str().filter(|text| !text.is_empty());
    let separator = separator.ok_or("the separator of `split` must be non-empty text")?;

    if let Value::List(_) = value {
        return Ok(value.clone());
    }
    if cell::is_empty(value) {
        return Ok(Value::List(Vec::new()));
    }

    let text = cell::text(value).ok_or("`split` needs text, but the value is a mapping")?;
    Ok(text.split(separator).map(|item| Value::from(item.trim())).collect())
}

/// Text is refused: `db` is a part of the text `nodb`, but not an item of the same value as a list.
fn contains(
    list: &Value,
    is_wanted: impl Fn(&Value) -> Result<bool, &'static str>,
) -> Result<bool, &'static str> {
    if cell::is_empty(list) {
        return Ok(false);
    }

    // An item that can't be compared only matters if no other one matches.
    let mut result = Ok(false);
    for item in list.as_list().ok_or(NEEDS_LIST)? {
        match is_wanted(item) {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            Err(what) => result = Err(what),
        }
    }
    result
}

/// Joins the words of a text, or of each text in a list, with hyphens.
fn slug(value: Value) -> Value {
    match &value {
        Value::String(text) => {
            let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
            words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-").into()
        }
        Value::List(items) => items.iter().cloned().map(slug).collect(),
        _ => value,
    }
}
