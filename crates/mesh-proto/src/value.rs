//! JSON values in buckets and plans, and their text form in files.
//!
//! JSON cannot spell YAML's `no`, `0640` or `1_000`, so they are stored as strings. *Marks* after the JSON
//! say which strings Ansible would not take as plain text: these, and those with Jinja's syntax. The marks
//! are white space, so that every reader of JSON, including earlier releases, ignores them and gets the
//! strings.

use std::{borrow::Cow, fmt};

use quartermaster_kit::json::{self, Limits, type_name};
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

/// Begins the marks. A character follows for each string and key, in order: a tab if it is marked, or a
/// space.
const MARKS_START: &str = "\t\r\t\n";

/// A JSON value, exactly as stored. Don't use it for secrets, because `Debug` shows it.
#[derive(Clone)]
pub struct Json {
    raw: Box<RawValue>,
    marks: Box<[bool]>,
}

/// Why a value can't be converted to text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("the value is null")]
    Null,
    #[error("the value is neither JSON nor UTF-8 text")]
    NotText,
}

impl Json {
    /// Reads a value from a bucket: JSON, or any other UTF-8 text, which becomes a string. JSON that exceeds
    /// [`Limits::FRAME`] is also treated as text.
    ///
    /// # Errors
    /// [`ValueError::NotText`].
    pub fn from_bucket(bytes: &[u8]) -> Result<Self, ValueError> {
        let text = std::str::from_utf8(bytes).map_err(|_| ValueError::NotText)?;
        Ok(Self::read(text).unwrap_or_else(|| Self::string(text)))
    }

    /// Parses a JSON value. Returns `None` if it is invalid or exceeds the limits.
    pub fn read(text: &str) -> Option<Self> {
        json::check(text.as_bytes(), &Limits::FRAME).ok()?;
        let raw: Box<RawValue> = serde_json::from_str(text).ok()?;

        // A raw value may have escapes that are no text, such as half of a surrogate pair.
        if type_name(raw.get()) == "string" && serde_json::from_str::<String>(raw.get()).is_err() {
            return None;
        }

        let trailing_space = text.get(text.trim_end().len()..)?;
        let marks = trailing_space.strip_prefix(MARKS_START).unwrap_or_default();
        Some(Self { raw, marks: marks.bytes().map(|mark| mark == b'\t').collect() })
    }

    pub fn string(text: &str) -> Self {
        let raw = serde_json::value::to_raw_value(text);
        Self { raw: raw.unwrap_or_else(|_| RawValue::NULL.to_owned()), marks: Box::default() }
    }

    /// The JSON text, exactly as stored.
    pub fn get(&self) -> &str {
        self.raw.get()
    }

    /// Whether each string and key is marked, in order. Empty if none is.
    pub fn marks(&self) -> &[bool] {
        &self.marks
    }

    /// The text for files: strings without quotes and escapes, other values as JSON.
    ///
    /// # Errors
    /// [`ValueError::Null`].
    pub fn text(&self) -> Result<Cow<'_, str>, ValueError> {
        match type_name(self.get()) {
            "null" => Err(ValueError::Null),
            "string" => serde_json::from_str(self.get()).map(Cow::Owned).map_err(|_| ValueError::NotText),
            _ => Ok(Cow::Borrowed(self.get())),
        }
    }

    pub fn is_string(&self) -> bool {
        type_name(self.get()) == "string"
    }
}

/// The text to store for JSON with these marks.
pub fn with_marks(mut json: String, marks: &[bool]) -> String {
    if marks.contains(&true) {
        json.push_str(MARKS_START);
        json.extend(marks.iter().map(|is_marked| if *is_marked { '\t' } else { ' ' }));
    }
    json
}

/// Formats a stored value for people. One with marks becomes a line of YAML that would be stored the same
/// way.
pub fn shown(stored: &str) -> String {
    let Some(json) = Json::read(stored).filter(|json| !json.marks.is_empty()) else {
        return stored.to_owned();
    };

    let mut marks = json.marks.iter();
    let mut yaml = String::new();
    for token in tokens(json.get()) {
        let mark = if token.starts_with('"') { marks.next() } else { None };
        let is_marked = mark == Some(&true);

        match (is_marked, has_jinja(token)) {
            // A scalar such as `no` only has its type without quotes.
            (true, false) => yaml.push_str(token.trim_matches('"')),
            // Ansible's tag keeps a text from being run as a template.
            (false, true) => yaml.extend(["!unsafe ", token]),
            _ if matches!(token, "," | ":") => yaml.extend([token, " "]),
            _ => yaml.push_str(token),
        }
    }
    yaml
}

/// Splits valid JSON into punctuation and scalars, as they are written.
pub fn tokens(mut json: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        json = json.trim_start();
        let length = if json.starts_with(['[', ']', '{', '}', ',', ':']) {
            1
        } else {
            let mut values = serde_json::Deserializer::from_str(json).into_iter::<&RawValue>();
            let scalar = values.next()?.ok()?;
            scalar.get().len()
        };

        let (token, rest) = json.split_at_checked(length)?;
        json = rest;
        Some(token)
    })
}

impl From<&RawValue> for Json {
    fn from(raw: &RawValue) -> Self {
        Self { raw: raw.to_owned(), marks: Box::default() }
    }
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get() && self.marks == other.marks
    }
}

impl Eq for Json {}

impl fmt::Debug for Json {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Json({})", self.get())
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.raw.serialize(out)
    }
}

/// Whether Ansible would run this text as a template.
pub fn has_jinja(text: &str) -> bool {
    ["{{", "{%", "{#"].iter().any(|start| text.contains(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(stored: &[u8], text: Result<&str, ValueError>) {
        let value = Json::from_bucket(stored);
        let found = value.as_ref().map_err(|error| *error).and_then(Json::text);
        assert_eq!(found.as_deref().map_err(|error| *error), text, "{}", String::from_utf8_lossy(stored));
    }

    #[test]
    fn a_string_is_its_characters() {
        check(br#""forge""#, Ok("forge"));
        check(br#""a\n\"b\u00e9""#, Ok("a\n\"bé"));
        check(br#""""#, Ok(""));
    }

    #[test]
    fn everything_else_is_the_stored_text() {
        for text in ["3000", "9007199254740993", "1e400", "-0.10", "true", "[1, 2]", r#"{"b": 1,"a":[]}"#] {
            check(text.as_bytes(), Ok(text));
        }
        check(b" 3000\n", Ok("3000"));
    }

    #[test]
    fn null_has_no_text_and_is_not_empty() {
        check(b"null", Err(ValueError::Null));
    }

    #[test]
    fn what_is_no_json_counts_as_a_string() {
        for text in ["forge", "a\"b", "01", "", "\"", "\"\\ud800\"", "{\"a\":}", "3000 3000"] {
            check(text.as_bytes(), Ok(text));
        }
        let deep = "[".repeat(100_000);
        check(deep.as_bytes(), Ok(&deep));
    }

    #[test]
    fn bytes_that_are_no_text_are_refused() {
        check(b"\xff\xfe", Err(ValueError::NotText));
    }
}
