//! JSON values in provider messages, and paths to their parts.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use zeroize::Zeroizing;

use super::json::{JsonStyle, Part, parse, write};
use super::{Limits, Number, SyntaxError};
use crate::text::escape_bounded;

/// The members of an object, sorted by name.
pub type Members = BTreeMap<String, Value>;

/// A JSON value. As in JSON, lists, sets and tuples are all lists, and maps and objects are both objects. The
/// declared [`Type`](super::Type) tells them apart.
///
/// Values can be secret: strings are wiped when dropped, and `Debug` only shows types and sizes.
///
/// ```
/// use quartermaster_kit::provider::{Limits, Value};
///
/// let record = Value::from_json(r#"{"ttl": 300, "name": "web1"}"#, &Limits::PROVIDER)?;
///
/// assert_eq!(record.get("ttl").and_then(Value::as_u64), Some(300));
/// assert_eq!(record.to_json(), r#"{"name":"web1","ttl":300}"#);
/// assert_eq!(format!("{record:?}"), "object of 2");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Value {
    /// `null`, which is valid for every type.
    #[default]
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// An integer or a decimal, with all its digits.
    Number(Number),
    /// Text, with its escapes decoded.
    String(Zeroizing<String>),
    /// A list, a set or a tuple.
    List(Vec<Value>),
    /// An object or a map. The order in which its members were written is not kept.
    Object(Members),
}

impl Value {
    /// An object without members: `{}`.
    pub const fn empty() -> Self {
        Self::Object(Members::new())
    }

    /// An object with these members.
    pub fn object<'a>(members: impl IntoIterator<Item = (&'a str, Self)>) -> Self {
        members.into_iter().collect()
    }

    /// A member of an object. `None` if it is missing, or if this is not an object.
    pub fn get(&self, name: &str) -> Option<&Self> {
        self.as_object()?.get(name)
    }

    /// A copy of a member that is a string.
    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.get(name)?.as_str().map(str::to_owned)
    }

    /// The name of its type in a message: `null`, `a bool`, `a number`, `a string`, `a list` or `an object`.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a bool",
            Self::Number(_) => "a number",
            Self::String(_) => "a string",
            Self::List(_) => "a list",
            Self::Object(_) => "an object",
        }
    }

    /// Roughly how many bytes of memory its content takes.
    pub fn footprint(&self) -> usize {
        // A map allocates room for eleven members at a time.
        const MEMBER: usize = size_of::<(String, Value)>();
        match self {
            Self::Null | Self::Bool(_) => 0,
            Self::Number(number) => number.as_str().len(),
            Self::String(text) => text.len(),
            Self::List(items) => items.iter().map(|item| size_of::<Self>() + item.footprint()).sum(),
            Self::Object(members) => {
                let content: usize = members.iter().map(|(name, value)| name.len() + value.footprint()).sum();
                content + members.len().next_multiple_of(11) * MEMBER
            }
        }
    }

    /// Whether this is `null`. Empty strings, lists and objects are not.
    pub const fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// The text, if this is a string. Other values are not converted.
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// The value, if this is a bool. The string `"true"` is not one.
    pub const fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(flag) = self { Some(*flag) } else { None }
    }

    /// The value, if this is a number. A string of digits is not one.
    pub const fn as_number(&self) -> Option<&Number> {
        if let Self::Number(number) = self { Some(number) } else { None }
    }

    /// The value, if this is a whole number in the range of `u64`. `2.0` counts as whole.
    pub fn as_u64(&self) -> Option<u64> {
        self.as_number()?.as_u64()
    }

    /// The items, if this is a list, a set or a tuple.
    pub fn as_list(&self) -> Option<&[Value]> {
        if let Self::List(items) = self { Some(items) } else { None }
    }

    /// The members, if this is an object or a map.
    pub const fn as_object(&self) -> Option<&Members> {
        if let Self::Object(members) = self { Some(members) } else { None }
    }

    /// Parses a JSON value and the white space around it. If a name is repeated, the last value counts.
    /// Incomplete surrogate pairs are replaced with U+FFFD.
    ///
    /// # Errors
    /// [`SyntaxError`], which doesn't repeat the text.
    pub fn from_json(text: &str, limits: &Limits) -> Result<Self, SyntaxError> {
        parse(text, limits).map(|parsed| parsed.value)
    }

    /// The value as compact JSON: keys are sorted, numbers are not changed, and characters that some runtimes
    /// treat as line breaks are escaped. The text isn't wiped when dropped.
    pub fn to_json(&self) -> String {
        std::mem::take(&mut *write(&Part::Value(self), JsonStyle::Plain, 0))
    }

    /// Like [`Value::to_json`], but with numbers in canonical form. Equal values have the same text, which
    /// gives sets a stable order and stable digests.
    pub fn to_canonical(&self) -> Zeroizing<String> {
        write(&Part::Value(self), JsonStyle::Canonical, 0)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(Zeroizing::new(text.to_owned()))
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::String(Zeroizing::new(text))
    }
}

impl From<bool> for Value {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}

impl From<Number> for Value {
    fn from(number: Number) -> Self {
        Self::Number(number)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Number(number.into())
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self::Number(number.into())
    }
}

impl From<Members> for Value {
    fn from(members: Members) -> Self {
        Self::Object(members)
    }
}

impl From<Vec<Value>> for Value {
    fn from(items: Vec<Value>) -> Self {
        Self::List(items)
    }
}

impl<K: Into<String>> FromIterator<(K, Value)> for Value {
    fn from_iter<I: IntoIterator<Item = (K, Value)>>(members: I) -> Self {
        Self::Object(members.into_iter().map(|(name, value)| (name.into(), value)).collect())
    }
}

impl FromIterator<Value> for Value {
    fn from_iter<I: IntoIterator<Item = Value>>(items: I) -> Self {
        Self::List(items.into_iter().collect())
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => out.write_str("null"),
            Self::Bool(_) => out.write_str("bool"),
            Self::Number(_) => out.write_str("number"),
            Self::String(text) => write!(out, "string of {}", text.len()),
            Self::List(items) => write!(out, "list of {}", items.len()),
            Self::Object(members) => write!(out, "object of {}", members.len()),
        }
    }
}

/// Maximum length of a name in a printed path, in characters.
const MAX_SHOWN_NAME: usize = 60;
/// Maximum length of a printed path, in characters.
const MAX_SHOWN_PATH: usize = 160;

/// A step of a path.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Segment {
    /// A member of an object or map.
    Key(String),
    /// An item of a list, set or tuple, from 0.
    Index(usize),
}

/// The path to a part of a value, printed as `records[1].ttl`. Empty for the whole value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Path(pub Vec<Segment>);

impl Path {
    /// The path of an attribute.
    pub fn of(name: &str) -> Self {
        Self(vec![Segment::Key(name.to_owned())])
    }

    /// The format in messages: a list of names and numbers.
    pub(super) fn to_part(&self) -> Part<'_> {
        let each = self.0.iter().map(|segment| match segment {
            Segment::Key(name) => Part::Text(name),
            Segment::Index(index) => Part::Count(u64::try_from(*index).unwrap_or(u64::MAX)),
        });
        Part::List(each.collect())
    }

    /// Decodes a path from a message.
    pub(super) fn from_value(value: &Value) -> Option<Self> {
        let segments = value.as_list()?.iter().map(|segment| match segment {
            Value::String(name) => Some(Segment::Key(name.to_string())),
            index => index.as_u64()?.try_into().ok().map(Segment::Index),
        });
        segments.collect::<Option<_>>().map(Self)
    }
}

impl fmt::Display for Path {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        for segment in &self.0 {
            match segment {
                Segment::Index(index) => write!(text, "[{index}]")?,
                Segment::Key(name) => {
                    let shown = escape_bounded(name, MAX_SHOWN_NAME);
                    match (crate::provider::is_name(name), text.is_empty()) {
                        (true, true) => text.push_str(&shown),
                        (true, false) => write!(text, ".{shown}")?,
                        (false, _) => write!(text, "[\"{shown}\"]")?,
                    }
                }
            }
            if text.len() > MAX_SHOWN_PATH {
                break;
            }
        }

        out.write_str(&escape_bounded(&text, MAX_SHOWN_PATH))
    }
}

/// A problem with part of a value. It doesn't repeat the value, which may be secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{message}", path_prefix(path))]
pub struct ValidationError {
    /// The part that is invalid; empty for the whole value.
    pub path: Path,
    /// Only contains types and declared names, never the value.
    pub message: String,
}

impl ValidationError {
    /// Several problems in one line.
    pub fn join(errors: &[Self]) -> String {
        errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }
}

fn path_prefix(path: &Path) -> String {
    if path.0.is_empty() { String::new() } else { format!("`{path}`: ") }
}
