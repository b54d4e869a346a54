//! Templates: bytes in which only `${kind:name}` is special.
//!
//! They are rendered in a single pass: inserted values are never parsed as templates.
//!
//! ```text
//! run  = "$" , { "$" } , "{" , kind , ":" , name , { "|" , filter } , "}" ;   (filters only where the file says so)
//! kind = lower , { lower | digit | "-" } ;
//! name = first , { rest } ;   first = rest - ( " " | "-" | "=" | "+" | "?" ) ;
//! rest = UTF-8 character - ( "{" | "}" | "$" | control ) ;
//! ```
//! Dollar signs are escaped by doubling them. If the number n of dollars before the brace is odd, the result
//! is (n-1)/2 dollars and the value. If n is even, the result is n/2 dollars and the rest as written.
//!
//! The rule for `first` keeps the forms of a shell, such as `${v:-x}`, from being placeholders.

mod filter;
pub mod jinja;
mod misses;

use std::fmt;
use std::sync::Arc;

use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::value::{Json, ValueError};

pub(crate) use self::filter::{FilterError, json_string};
pub use self::filter::{ValueFilter, chomped};
pub(crate) use self::misses::{broken_placeholders, near_misses, utf16_placeholder};

/// Longest placeholder, in bytes. Anything longer is text.
const MAX_PLACEHOLDER: usize = 4_096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    parts: Vec<TemplatePart>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum TemplatePart {
    Text(Vec<u8>),
    Placeholder(Placeholder),
}

/// `${kind:name}`, with optional filters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placeholder {
    /// The text before the first colon.
    pub kind: String,
    /// The text after the first colon, without filters.
    pub name: String,
    /// Applied from left to right.
    pub filters: Vec<ValueFilter>,
    /// Line number, starting at 1.
    pub line: usize,
    /// A Jinja template has a default for it, or needs it only in a branch.
    pub is_optional: bool,
}

/// A placeholder with an unknown filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {kind} {}: unknown filter `{}`", escape_bounded(name, 80), escape_bounded(filter, 40))]
pub struct TemplateError {
    /// Line number, starting at 1.
    pub line: usize,
    pub kind: String,
    pub name: String,
    pub filter: String,
}

impl Template {
    /// Parses a template. Without `filters`, a `|` is part of the name. A malformed placeholder is text, so
    /// the only possible error is an unknown filter.
    pub fn parse(bytes: &[u8], filters: bool) -> Result<Self, TemplateError> {
        let mut parts = Vec::new();
        let mut text = Vec::new();
        let mut line = 1;
        let mut rest = bytes;

        while let Some((&byte, after)) = rest.split_first() {
            if byte != b'$' {
                if byte == b'\n' {
                    line += 1;
                }
                text.push(byte);
                rest = after;
                continue;
            }

            let dollars = rest.iter().take_while(|byte| **byte == b'$').count();
            let (run, after) = rest.split_at_checked(dollars).unwrap_or((rest, &[]));
            let Some((kind, name, remainder)) = split_placeholder(after) else {
                text.extend_from_slice(run);
                rest = after;
                continue;
            };

            text.extend(std::iter::repeat_n(b'$', dollars / 2));
            let is_escaped = dollars % 2 == 0;
            if is_escaped {
                text.extend_from_slice(after.get(..after.len() - remainder.len()).unwrap_or_default());
            } else {
                if !text.is_empty() {
                    parts.push(TemplatePart::Text(std::mem::take(&mut text)));
                }
                parts.push(TemplatePart::Placeholder(Placeholder::parse(kind, name, filters, line)?));
            }
            rest = remainder;
        }

        if !text.is_empty() {
            parts.push(TemplatePart::Text(text));
        }
        Ok(Self { parts })
    }

    /// Returns the placeholders in order, including repeated ones.
    pub fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        self.parts.iter().filter_map(|part| match part {
            TemplatePart::Placeholder(placeholder) => Some(placeholder),
            TemplatePart::Text(_) => None,
        })
    }

    /// Replaces the placeholders with these texts, in order.
    pub fn join<'t>(&'t self, mut texts: impl Iterator<Item = &'t [u8]>) -> Vec<u8> {
        let pieces = self.parts.iter().map(|part| match part {
            TemplatePart::Text(text) => text.as_slice(),
            TemplatePart::Placeholder(_) => texts.next().unwrap_or_default(),
        });
        pieces.collect::<Vec<_>>().concat()
    }
}

/// A value at one place of a text. Both of its forms are kept, for the check that the program which parses
/// the rendered file gets what was meant.
#[derive(Debug, Clone, Default)]
pub struct InsertedValue {
    /// The text that the program should get when it parses the file.
    pub intended: Value,
    /// What stands in the file, with quotes and escapes.
    pub written: Value,
    /// The filter that turned `intended` into `written`.
    pub filter: Option<ValueFilter>,
    /// The quotes that this filter adds. The check puts them around the dummy value that it compares with.
    pub delimiters: [String; 2],
}

impl InsertedValue {
    /// Applies the filters from left to right.
    pub fn new(value: Value, filters: &[ValueFilter]) -> Result<Self, FilterError> {
        let mut inserted = Self { intended: value.clone(), written: value, ..Self::default() };
        for filter in filters {
            let written =
                Value::bytes(filter.apply(inserted.written.as_bytes(), inserted.written.is_json())?);
            inserted = match filter {
                // These two have changed nothing, so what is known of an earlier filter still holds.
                ValueFilter::Line => Self { written, ..inserted },
                ValueFilter::Chomp if written.as_bytes() == inserted.written.as_bytes() => inserted,
                // The program should read the result of these filters, while it undoes the quoting of others.
                ValueFilter::Chomp | ValueFilter::Base64 | ValueFilter::Urlencode => {
                    Self { intended: written.clone(), written, ..Self::default() }
                }
                _ => Self {
                    intended: inserted.written,
                    written,
                    filter: Some(*filter),
                    delimiters: filter.quotes().map(str::to_owned),
                },
            };
        }
        Ok(inserted)
    }
}

impl Placeholder {
    fn parse(kind: &str, name: &str, has_filters: bool, line: usize) -> Result<Self, TemplateError> {
        let kind = kind.to_owned();
        if !has_filters {
            return Ok(Self { kind, name: name.to_owned(), filters: Vec::new(), line, is_optional: false });
        }

        let mut words = name.split('|');
        let name = words.next().unwrap_or_default().to_owned();
        let mut filters = Vec::new();
        for word in words {
            match ValueFilter::parse(word) {
                Some(filter) => filters.push(filter),
                None => return Err(TemplateError { line, kind, name, filter: word.to_owned() }),
            }
        }
        Ok(Self { kind, name, filters, line, is_optional: false })
    }
}

/// Returns the kind and the name of the placeholder at the start of `bytes`, which begins with the brace, and
/// the rest. Returns `None` if the syntax doesn't match.
fn split_placeholder(bytes: &[u8]) -> Option<(&str, &str, &[u8])> {
    let body = bytes.strip_prefix(b"{")?;
    let end = body.iter().take(MAX_PLACEHOLDER).position(|byte| *byte == b'}')?;
    let (body, after) = body.split_at_checked(end)?;
    let (kind, name) = std::str::from_utf8(body).ok()?.split_once(':')?;

    let is_rest = |c: char| !matches!(c, '{' | '}' | '$') && !c.is_control();
    let is_kind = kind.starts_with(|c: char| c.is_ascii_lowercase())
        && kind.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    // A leading `|` would leave no name before the filters, so it is invalid with and without filters.
    let is_name = name.starts_with(|c| is_rest(c) && !matches!(c, ' ' | '-' | '=' | '+' | '?' | '|'))
        && name.chars().all(is_rest);
    (is_kind && is_name).then_some((kind, name, after.get(1..)?))
}

/// A value to insert into a file. It is shared without copying, and never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Value {
    bytes: Arc<Vec<u8>>,
    is_json: bool,
    /// False for the default, which stands for a missing value.
    exists: bool,
    /// For each string in the value, whether its YAML source had another type, such as the boolean of a bare
    /// `no`. Jinja templates need that type. See [`Json::marks`].
    marks: Arc<[bool]>,
}

impl Value {
    /// Creates a value from the vault or a collection.
    pub fn bytes(bytes: Vec<u8>) -> Self {
        Self { bytes: Arc::new(bytes), is_json: false, exists: true, marks: Arc::default() }
    }

    /// Converts a stored JSON value: a string to its characters, anything else to its JSON text. `null` is an
    /// error.
    pub fn stored(value: &Json) -> Result<Self, ValueError> {
        let text = value.text()?.into_owned();
        Ok(Self {
            bytes: Arc::new(text.into_bytes()),
            is_json: !value.is_string(),
            exists: true,
            marks: value.marks().into(),
        })
    }

    /// Only Jinja templates can use it.
    pub fn null() -> Self {
        Self { is_json: true, ..Self::bytes(b"null".to_vec()) }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns true if the bytes are JSON text of something other than a string.
    pub const fn is_json(&self) -> bool {
        self.is_json
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Value([redacted])")
    }
}

#[cfg(test)]
mod tests;
