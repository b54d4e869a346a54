//! Templates: bytes in which only `${kind:name}` is special.
//!
//! They are filled in a single pass: inserted values are never parsed as templates.
//!
//! ```text
//! run  = "$" , { "$" } , "{" , kind , ":" , name , { "|" , filter } , "}" ;   (filters only where the file says so)
//! kind = lower , { lower | digit | "-" } ;
//! name = first , { rest } ;   first = rest - ( " " | "-" | "=" | "+" | "?" ) ;
//! rest = UTF-8 character - ( "{" | "}" | "$" | control ) ;
//! ```
//! Dollar signs are escaped by doubling them. If the number n of dollars before the brace is odd, the result is (n-1)/2 dollars
//! and the value. If n is even, the result is n/2 dollars and the rest as written.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_kit::text::escape_bounded;
use zeroize::Zeroizing;

use crate::wire::value::{Json, ValueError};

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
    /// Parses a template. Without `filters`, a `|` is part of the name. A malformed placeholder is text, so the only possible
    /// error is an unknown filter.
    pub fn parse(bytes: &[u8], filters: bool) -> Result<Self, TemplateError> {
        let mut parts = Vec::new();
        let mut text = Vec::new();
        let mut line = 1;
        let mut rest = bytes;
        while let Some((&byte, after)) = rest.split_first() {
            if byte != b'$' {
                line += usize::from(byte == b'\n');
                text.push(byte);
                rest = after;
                continue;
            }
            let dollars = rest.iter().take_while(|byte| **byte == b'$').count();
            let (run, after) = rest.split_at_checked(dollars).unwrap_or((rest, &[]));
            let Some((kind, name, after_it)) = split_placeholder(after) else {
                text.extend_from_slice(run);
                rest = after;
                continue;
            };
            text.extend(std::iter::repeat_n(b'$', dollars / 2));
            if dollars % 2 == 0 {
                text.extend_from_slice(after.get(..after.len() - after_it.len()).unwrap_or_default());
            } else {
                if !text.is_empty() {
                    parts.push(TemplatePart::Text(std::mem::take(&mut text)));
                }
                parts.push(TemplatePart::Placeholder(Placeholder::parse(kind, name, filters, line)?));
            }
            rest = after_it;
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

    /// Replaces every placeholder with its value. Fails with the first placeholder of which a filter rejects the value.
    pub fn fill(
        &self,
        mut value: impl FnMut(&Placeholder) -> Value,
    ) -> Result<Zeroizing<Vec<u8>>, (&Placeholder, FilterError)> {
        let values = self.placeholders().map(|placeholder| {
            let filtered = placeholder.filters.iter().try_fold(value(placeholder), |value, filter| {
                filter.apply(value.as_bytes(), value.is_json()).map(Value::bytes)
            });
            filtered.map_err(|error| (placeholder, error))
        });
        let values = values.collect::<Result<Vec<_>, _>>()?;
        let mut values = values.iter();
        let pieces = self.parts.iter().map(|part| match part {
            TemplatePart::Text(text) => text.as_slice(),
            TemplatePart::Placeholder(_) => values.next().map(Value::as_bytes).unwrap_or_default(),
        });
        let pieces: Vec<&[u8]> = pieces.collect();
        // This allocates the whole length first, so no part of a secret remains in a buffer that had to grow.
        Ok(Zeroizing::new(pieces.concat()))
    }
}

impl Placeholder {
    fn parse(kind: &str, name: &str, has_filters: bool, line: usize) -> Result<Self, TemplateError> {
        let kind = kind.to_owned();
        if !has_filters {
            return Ok(Self { kind, name: name.to_owned(), filters: Vec::new(), line });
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
        Ok(Self { kind, name, filters, line })
    }
}

/// Returns the kind and the name of the placeholder at the start of `bytes`, which begins with the brace, and the rest. Returns
/// `None` if the syntax doesn't match.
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

/// A value to insert into a file. It is shared without copying, never printed, and zeroed when the last reference is dropped.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Value {
    bytes: Arc<Zeroizing<Vec<u8>>>,
    is_json: bool,
}

impl Value {
    /// Creates a value from the vault or a collection.
    pub fn bytes(bytes: Zeroizing<Vec<u8>>) -> Self {
        Self { bytes: Arc::new(bytes), is_json: false }
    }

    /// Converts a stored JSON value: a string to its characters, anything else to its JSON text. `null` is an error.
    pub fn stored(value: &Json) -> Result<Self, ValueError> {
        let text = value.text()?.into_owned();
        Ok(Self { bytes: Arc::new(Zeroizing::new(text.into_bytes())), is_json: !value.is_string() })
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns true if the bytes are JSON text of something other than a string.
    pub(crate) const fn is_json(&self) -> bool {
        self.is_json
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Value([redacted])")
    }
}

/// Converts a value for the format of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueFilter {
    /// A JSON string with its quotes, also valid in YAML. A stored value that is not a string is inserted as JSON.
    Json,
    /// A TOML basic string with its quotes.
    Toml,
    /// A single-quoted shell word.
    Shell,
    Base64,
    /// The unchanged value, which must be a single line.
    Line,
}

/// Why a filter rejects a value. It never contains the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// `json` and `toml` require UTF-8.
    #[error("the value is not UTF-8")]
    NotText,
    /// `line` allows no CR, LF or NUL, `shell` no NUL.
    #[error("the value contains a character that is not allowed here (CR, LF or NUL)")]
    Forbidden,
}

impl ValueFilter {
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "json" => Some(Self::Json),
            "toml" => Some(Self::Toml),
            "shell" => Some(Self::Shell),
            "base64" => Some(Self::Base64),
            "line" => Some(Self::Line),
            _ => None,
        }
    }

    /// Applies the filter. `is_json` says that the value is JSON text of something other than a string.
    fn apply(self, value: &[u8], is_json: bool) -> Result<Zeroizing<Vec<u8>>, FilterError> {
        let text = || std::str::from_utf8(value).map_err(|_| FilterError::NotText);
        match self {
            Self::Json if is_json => Ok(Zeroizing::new(value.to_vec())),
            Self::Json => text().map(|text| quoted(text, json_escape)),
            Self::Toml => text().map(|text| quoted(text, toml_escape)),
            Self::Shell => shell(value),
            Self::Base64 => {
                let mut out = Zeroizing::new(vec![0; value.len().div_ceil(3) * 4]);
                // The buffer has exactly the encoded length, so this can't fail.
                let _ = STANDARD.encode_slice(value, &mut out);
                Ok(out)
            }
            Self::Line if value.iter().any(|byte| matches!(byte, b'\r' | b'\n' | 0)) => {
                Err(FilterError::Forbidden)
            }
            Self::Line => Ok(Zeroizing::new(value.to_vec())),
        }
    }
}

/// An escape has at most six bytes per byte of input, so the buffer never grows and leaves no copy in memory.
fn quoted(text: &str, escape: fn(char) -> Option<&'static str>) -> Zeroizing<Vec<u8>> {
    let mut out = Zeroizing::new(Vec::with_capacity(text.len() * 6 + 2));
    out.push(b'"');
    for character in text.chars() {
        if let Some(short) = escape(character) {
            out.extend_from_slice(short.as_bytes());
        } else if character < ' ' || character == '\u{7f}' {
            out.extend_from_slice(format!("\\u{:04x}", u32::from(character)).as_bytes());
        } else {
            out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
    out.push(b'"');
    out
}

fn json_escape(character: char) -> Option<&'static str> {
    match character {
        // YAML treats these characters as line breaks. JSON allows the escapes.
        '\u{85}' => Some("\\u0085"),
        '\u{2028}' => Some("\\u2028"),
        '\u{2029}' => Some("\\u2029"),
        other => toml_escape(other),
    }
}

fn toml_escape(character: char) -> Option<&'static str> {
    match character {
        '"' => Some("\\\""),
        '\\' => Some("\\\\"),
        '\n' => Some("\\n"),
        '\r' => Some("\\r"),
        '\t' => Some("\\t"),
        _ => None,
    }
}

fn shell(value: &[u8]) -> Result<Zeroizing<Vec<u8>>, FilterError> {
    if value.contains(&0) {
        return Err(FilterError::Forbidden);
    }
    let mut out = Zeroizing::new(Vec::with_capacity(value.len() * 4 + 2));
    out.push(b'\'');
    for byte in value {
        if *byte == b'\'' {
            out.extend_from_slice(br"'\''");
        } else {
            out.push(*byte);
        }
    }
    out.push(b'\'');
    Ok(out)
}

#[cfg(test)]
mod tests;
