//! Python's values, and their text, for Jinja templates that must give the same results as in Ansible.
//!
//! MiniJinja's own lists can't change and its maps are sorted, so [`List`] and [`Dict`] replace them. The
//! functions here create such values, check their types and sizes, and print them like `str` and `repr`.

use std::fmt::{self, Write as _};
use std::sync::{Arc, LazyLock};

use fancy_regex::Regex;
use indexmap::IndexMap;
use minijinja::value::{DynObject, Enumerator, Object, ObjectRepr, Tuple, ValueKind};
use minijinja::{Error, Value};
use parking_lot::Mutex;
use quartermaster_kit::text::escape_bounded;

pub(super) use crate::template::jinja::budget::ITEM_SIZE;
use crate::template::jinja::budget::count_visits;
use crate::template::jinja::extent::RecordedExtent;
pub(super) use crate::template::jinja::template_error;
use crate::template::jinja::{MAX_OUTPUT, MAX_RECURSION, NOT_TEXT};

pub(super) type JinjaResult<T = Value> = Result<T, Error>;
pub(super) type Members = IndexMap<Value, Value>;

pub(super) const TOO_LARGE: &str = "a value is larger than 8 MiB, or nested too deeply";
/// In characters. An error shows less than this of the path to an undefined value.
const MAX_PATH: usize = 200;

#[derive(Debug)]
pub(super) struct List(pub Mutex<Vec<Value>>, RecordedExtent);

#[derive(Debug)]
pub(super) struct Dict(pub Mutex<Members>, RecordedExtent);

/// A date without quotes in YAML.
#[derive(Debug)]
pub(super) struct Date(pub String);

/// Ansible's `omit`. It can be compared, and prints as nothing.
#[derive(Debug)]
pub(super) struct Omit;

/// An undefined value. It passes through members and filters, and is an error where it is used.
#[derive(Debug, Clone, thiserror::Error)]
#[error("`{}` is undefined", escape_bounded(path, 120))]
pub(super) struct UndefinedValue {
    /// As it is written in the template.
    pub path: String,
    /// If a whole input such as `config.port` is missing, and not just a member of one: its index among the
    /// template's inputs. This tells the caller which value the template waits for.
    pub reference: Option<usize>,
}

impl Object for List {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.0.lock().get(key.as_usize()?).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(self.0.lock().len())
    }
}

impl Object for Dict {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let key = require_hashable(key).ok()?;
        self.0.lock().get(&key).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.0.lock().keys().cloned().collect())
    }

    fn enumerator_len(self: &Arc<Self>) -> Option<usize> {
        Some(self.0.lock().len())
    }
}

impl Object for Date {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn render(self: &Arc<Self>, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl Object for Omit {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }
}

impl Object for UndefinedValue {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }
}

pub(super) fn list<T: Into<Value>>(items: impl IntoIterator<Item = T>) -> Value {
    Value::from_object(List(
        Mutex::new(items.into_iter().map(Into::into).collect()),
        RecordedExtent::default(),
    ))
}

pub(super) fn tuple<T: Into<Value>>(items: impl IntoIterator<Item = T>) -> Value {
    Tuple::new(items.into_iter().map(Into::into).collect()).into()
}

pub(super) fn dict(members: impl IntoIterator<Item = (Value, Value)>) -> JinjaResult {
    let members = members.into_iter().map(|(key, value)| Ok((require_hashable(&key)?, value)));
    Ok(Value::from_object(Dict(Mutex::new(members.collect::<JinjaResult<_>>()?), RecordedExtent::default())))
}

pub(in crate::template::jinja) fn recorded_extent(object: &DynObject) -> Option<&RecordedExtent> {
    if let Some(Dict(_, extent)) = object.downcast_ref::<Dict>() {
        return Some(extent);
    }
    object.downcast_ref::<List>().map(|List(_, extent)| extent)
}

pub(super) fn shortened(path: &str) -> String {
    path.chars().take(MAX_PATH).collect()
}

pub(super) fn undefined_value(path: &str) -> Value {
    Value::from_object(UndefinedValue { path: shortened(path), reference: None })
}

pub(super) fn is_object<T: 'static>(value: &Value) -> bool {
    value.downcast_object_ref::<T>().is_some()
}

pub(super) fn require_defined(value: &Value) -> JinjaResult {
    match value.downcast_object_ref::<UndefinedValue>() {
        Some(missing) => Err(template_error(missing.to_string()).with_source(missing.clone())),
        None => Ok(value.clone()),
    }
}

/// Returns the value if Python allows it as the key of a map.
pub(super) fn require_hashable(key: &Value) -> JinjaResult {
    if key.is_tuple() {
        for part in items(key)? {
            count_visits(1)?;
            require_hashable(&part)?;
        }
    } else if matches!(key.kind(), ValueKind::Seq | ValueKind::Map) {
        return Err(type_error("a key", key));
    }
    require_defined(key)
}

pub(super) fn type_name(value: &Value) -> &'static str {
    match value.kind() {
        ValueKind::None => "NoneType",
        ValueKind::Bool => "bool",
        ValueKind::Number if value.is_integer() => "int",
        ValueKind::Number => "float",
        ValueKind::String if value.is_safe() => "Markup",
        ValueKind::String => "str",
        ValueKind::Bytes => "bytes",
        ValueKind::Seq if value.is_tuple() => "tuple",
        ValueKind::Iterable => "range",
        _ if is_object::<List>(value) => "list",
        _ if is_object::<Dict>(value) => "dict",
        _ if is_object::<Date>(value) => "date",
        _ => "object",
    }
}

/// The error for a value of the wrong type, or for an undefined one.
pub(super) fn type_error(what: &str, found: &Value) -> Error {
    if let Err(undefined) = require_defined(found) {
        return undefined;
    }
    template_error(format!("expected {what}, but found a value of the type `{}`", type_name(found)))
}

/// A value that must be text already.
pub(super) fn string(value: &Value) -> JinjaResult<&str> {
    value.as_str().ok_or_else(|| type_error("text", value))
}

pub(super) fn integer(value: &Value) -> JinjaResult<i128> {
    match value.kind() {
        ValueKind::Bool => Ok(value.is_true().into()),
        _ if value.is_integer() => value.clone().try_into(),
        _ => Err(type_error("an integer", value)),
    }
}

pub(super) fn is_number(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Bool | ValueKind::Number)
}

pub(super) fn is_float(value: &Value) -> bool {
    value.is_number() && !value.is_integer()
}

pub(super) fn float(value: &Value) -> JinjaResult<f64> {
    match value.kind() {
        ValueKind::Bool => Ok(value.is_true().into()),
        ValueKind::Number => value.clone().try_into(),
        _ => Err(type_error("a number", value)),
    }
}

pub(super) fn items(value: &Value) -> JinjaResult<Vec<Value>> {
    if let Some(list) = value.downcast_object_ref::<List>() {
        return Ok(list.0.lock().clone());
    }

    match require_defined(value)?.try_iter() {
        Ok(items) if !value.is_none() => Ok(items.collect()),
        _ => Err(type_error("a list", value)),
    }
}

pub(super) fn members(value: &Value) -> JinjaResult<Members> {
    let found = value.downcast_object_ref::<Dict>().ok_or_else(|| type_error("a mapping", value))?;
    Ok(found.0.lock().clone())
}

/// Refuses a size before it is allocated.
pub(super) fn check_output_size(bytes: usize) -> JinjaResult<usize> {
    if bytes > MAX_OUTPUT { Err(template_error(TOO_LARGE)) } else { Ok(bytes) }
}

/// The size of a value with all that it contains, for work that goes through all of it, such as printing.
/// Fails if that is too much, as for a list that contains itself.
pub(super) fn deep_size(value: &Value, depth: usize) -> JinjaResult<usize> {
    if depth > MAX_RECURSION {
        return Err(template_error(TOO_LARGE));
    }
    count_visits(1)?;

    let children = match value.kind() {
        ValueKind::Seq => items(value)?,
        _ if is_object::<Dict>(value) => members(value)?.into_iter().flat_map(<[_; 2]>::from).collect(),
        _ => return check_output_size(value.as_bytes().map_or(0, <[u8]>::len)),
    };
    children
        .iter()
        .try_fold(0, |size, child| check_output_size(size + ITEM_SIZE + deep_size(child, depth + 1)?))
}

/// Python's `str`.
pub(super) fn text(value: &Value) -> JinjaResult<String> {
    let value = require_defined(value)?;
    if value.kind() == ValueKind::String || is_object::<Date>(&value) {
        return Ok(value.to_string());
    }

    deep_size(&value, 0)?;
    repr(&value, true)
}

/// What `{{ … }}` writes: nothing for none, and tuples as lists.
pub(super) fn printed(value: &Value) -> JinjaResult<String> {
    match value.kind() {
        _ if value.is_none() || is_object::<Omit>(value) => Ok(String::new()),
        ValueKind::Seq | ValueKind::Map => {
            deep_size(value, 0)?;
            repr(value, false)
        }
        _ => text(value),
    }
}

fn repr(value: &Value, keeps_tuples: bool) -> JinjaResult<String> {
    let inner = |item: &Value| repr(item, keeps_tuples);
    Ok(match type_name(value) {
        "NoneType" | "bool" | "int" => value.to_string(),
        "float" => float_text(float(value)?),
        "str" => string_repr(value),
        "bytes" => return Err(template_error(NOT_TEXT)),
        "list" | "tuple" => {
            let parts = items(value)?.iter().map(inner).collect::<JinjaResult<Vec<_>>>()?;
            match (keeps_tuples && value.is_tuple(), parts.as_slice()) {
                (true, [only]) => format!("({only},)"),
                (true, _) => format!("({})", parts.join(", ")),
                (false, _) => format!("[{}]", parts.join(", ")),
            }
        }
        "dict" => {
            let mut parts = Vec::new();
            for (key, item) in members(value)? {
                parts.push(format!("{}: {}", repr(&key, true)?, inner(&item)?));
            }
            format!("{{{}}}", parts.join(", "))
        }
        _ => return Err(type_error("a value that can be printed", value)),
    })
}

/// MiniJinja quotes like Python, but escapes only control characters.
fn string_repr(value: &Value) -> String {
    static INVISIBLE: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(r"[\p{C}\p{Z}]").ok());
    let is_invisible = |c: char| {
        INVISIBLE.as_ref().is_some_and(|class| class.is_match(c.to_string().as_str()).unwrap_or(false))
    };

    let mut out = String::new();
    for c in format!("{value:?}").chars() {
        let _ = match u32::from(c) {
            _ if c.is_ascii() || !is_invisible(c) => out.write_char(c),
            code @ ..=0xff => write!(out, "\\x{code:02x}"),
            code @ 0x100..=0xffff => write!(out, "\\u{code:04x}"),
            code => write!(out, "\\U{code:08x}"),
        };
    }
    out
}

/// Rust changes to an exponent at the same sizes as Python, but writes it without sign and padding.
pub(super) fn float_text(number: f64) -> String {
    let text = format!("{number:?}").to_lowercase();
    if let Some((digits, exponent)) = text.split_once('e')
        && let Ok(exponent) = exponent.parse::<i32>()
    {
        return format!("{digits}e{exponent:+03}");
    }
    text
}

/// Text for HTML. What is escaped already stays as it is.
pub(super) fn escaped(value: &Value) -> JinjaResult<String> {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
    let text = text(value)?;
    if value.is_safe() {
        return Ok(text);
    }
    Ok(entities.into_iter().fold(text, |text, (c, entity)| text.replace(c, entity)))
}
