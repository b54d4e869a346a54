//! Parses and encodes the JSON of provider messages.
//!
//! serde_json reads and writes the syntax. Values are taken apart as raw text, which keeps all digits of numbers
//! and shows repeated names. The recursion is safe because [`json::check`] limits the nesting first.
//!
//! The encoder calculates the length first, so that messages that are too long are never built, and buffers
//! with secrets never grow, which would leave copies in memory.

use std::collections::btree_map::Entry;
use std::{fmt, io};

use serde::de::Visitor;
use serde::{Deserialize as _, Deserializer as _, Serialize, Serializer};
use serde_json::ser::Formatter;
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use super::number::{DigitBudget, normal};
use super::{Limits, Members, NumberError, Value};
use crate::json::{self, ByteCounter, JsonError};
use crate::text::escape_bounded;

/// Why a text is not valid JSON. Messages don't repeat the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// The text is too long, nested too deeply, or contains too many values.
    #[error(transparent)]
    Limit(#[from] JsonError),
    /// The text doesn't follow the grammar of JSON.
    #[error("{what} at byte {offset}")]
    Grammar {
        /// In bytes, from the start of the text.
        offset: usize,
        /// The problem, such as `unexpected character`.
        what: &'static str,
    },
    /// A number is invalid or not supported.
    #[error("{source} at byte {offset}")]
    Number {
        /// In bytes, from the start of the text.
        offset: usize,
        /// Why the number was refused.
        source: NumberError,
    },
}

/// A parsed value, and deviations that were tolerated.
pub(super) struct Parsed {
    pub value: Value,
    /// The first repeated name in an object, escaped and shortened. The last value counts.
    pub repeated_name: Option<String>,
    /// An incomplete surrogate pair was replaced with U+FFFD.
    pub has_replaced_surrogate: bool,
}

/// Parses a JSON value and the white space around it.
pub(super) fn parse(text: &str, limits: &Limits) -> Result<Parsed, SyntaxError> {
    json::check(text.as_bytes(), limits)?;

    let mut parser = serde_json::Deserializer::from_str(text);
    let raw = <&RawValue>::deserialize(&mut parser).map_err(|error| grammar_error(text, &error))?;
    parser.end().map_err(|error| SyntaxError::Grammar {
        offset: offset_of(text, &error),
        what: "unexpected text after the value",
    })?;

    let mut reader = ValueReader {
        text,
        digits: DigitBudget::for_text(text.len()),
        repeated_name: None,
        has_replaced_surrogate: false,
    };
    let value = reader.value(raw.get())?;
    Ok(Parsed {
        value,
        repeated_name: reader.repeated_name,
        has_replaced_surrogate: reader.has_replaced_surrogate,
    })
}

fn grammar_error(text: &str, error: &serde_json::Error) -> SyntaxError {
    if error.is_eof() {
        SyntaxError::Grammar { offset: text.len(), what: "unexpected end" }
    } else {
        SyntaxError::Grammar { offset: offset_of(text, error), what: "invalid syntax" }
    }
}

fn offset_of(text: &str, error: &serde_json::Error) -> usize {
    let lines_before = text.split_inclusive('\n').take(error.line().saturating_sub(1));
    (lines_before.map(str::len).sum::<usize>() + error.column()).saturating_sub(1)
}

struct ValueReader<'a> {
    text: &'a str,
    digits: DigitBudget,
    repeated_name: Option<String>,
    has_replaced_surrogate: bool,
}

impl ValueReader<'_> {
    /// `raw` is a part of `text` that is one valid value.
    fn value(&mut self, raw: &str) -> Result<Value, SyntaxError> {
        let invalid = |error| grammar_error(raw, &error);
        Ok(match raw.as_bytes().first() {
            Some(b'{') => self.object(json::members(raw).map_err(invalid)?)?.into(),
            Some(b'[') => {
                let items: Vec<&RawValue> = serde_json::from_str(raw).map_err(invalid)?;
                items.into_iter().map(|item| self.value(item.get())).collect::<Result<_, _>>()?
            }
            Some(b'"') => self.string(raw)?.into(),
            Some(b'n') => Value::Null,
            Some(b't' | b'f') => (raw == "true").into(),
            _ => {
                let offset = raw.as_ptr().addr().saturating_sub(self.text.as_ptr().addr());
                let number = raw.parse().map_err(|source| SyntaxError::Number { offset, source })?;
                self.digits.charge(&number, raw.len())?;
                Value::Number(number)
            }
        })
    }

    fn object(&mut self, raw: Vec<(&RawValue, &RawValue)>) -> Result<Members, SyntaxError> {
        let mut members = Members::new();
        for (name, value) in raw {
            let entry = members.entry(self.string(name.get())?);
            let value = self.value(value.get())?;
            if let Entry::Occupied(entry) = &entry {
                self.repeated_name.get_or_insert_with(|| escape_bounded(entry.key(), 60));
            }
            *entry.or_default() = value;
        }
        Ok(members)
    }

    fn string(&mut self, raw: &str) -> Result<String, SyntaxError> {
        serde_json::Deserializer::from_str(raw)
            .deserialize_bytes(LossyString { has_replaced_surrogate: &mut self.has_replaced_surrogate })
            .map_err(|error| grammar_error(raw, &error))
    }
}

/// Reads half of a surrogate pair as U+FFFD, like Go. serde_json only accepts one if it is asked for bytes, and
/// then gives three bytes that are not UTF-8, of which the first is 0xed.
struct LossyString<'a> {
    has_replaced_surrogate: &'a mut bool,
}

impl Visitor<'_> for LossyString<'_> {
    type Value = String;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<String, E> {
        let mut text = String::with_capacity(bytes.len());
        for chunk in bytes.utf8_chunks() {
            text.push_str(chunk.valid());
            if chunk.invalid().starts_with(&[0xed]) {
                text.push(char::REPLACEMENT_CHARACTER);
                *self.has_replaced_surrogate = true;
            }
        }
        Ok(text)
    }
}

/// Something to encode: a value, or a structure around values with a fixed order of names.
pub(super) enum Part<'a> {
    Value(&'a Value),
    /// An object with values.
    Members(&'a Members),
    Text(&'a str),
    Int(i64),
    /// A non-negative integer.
    Count(u64),
    /// Text that already is JSON and contains exactly one value.
    Json(&'a str),
    /// An object that keeps the given order of names.
    Fields(Vec<(&'a str, Part<'a>)>),
    List(Vec<Part<'a>>),
}

impl Serialize for Part<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Value(Value::Null) => out.serialize_unit(),
            Self::Value(Value::Bool(flag)) => flag.serialize(out),
            Self::Value(Value::Number(number)) => Part::Json(number.as_str()).serialize(out),
            Self::Value(Value::String(text)) => out.serialize_str(text),
            Self::Value(Value::List(items)) => out.collect_seq(items.iter().map(Part::Value)),
            Self::Value(Value::Object(members)) => Part::Members(members).serialize(out),
            Self::Members(members) => {
                out.collect_map(members.iter().map(|(name, value)| (name, Part::Value(value))))
            }
            Self::Text(text) => text.serialize(out),
            Self::Int(number) => number.serialize(out),
            Self::Count(number) => number.serialize(out),
            // `StyleFormatter` writes bytes as they are. A `RawValue` would parse the text again.
            Self::Json(text) => out.serialize_bytes(text.as_bytes()),
            Self::Fields(fields) => out.collect_map(fields.iter().map(|(name, part)| (name, part))),
            Self::List(items) => items.serialize(out),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JsonStyle {
    /// For people.
    Plain,
    /// With numbers in canonical form. Only for [`Part::Value`].
    Canonical,
    /// For messages between host and provider. `<`, `>` and `&` are escaped, like in Go.
    Message,
}

/// The length of `part` in a message, in bytes, and its nesting.
pub(super) fn measure(part: &Part<'_>) -> (usize, usize) {
    let mut length = ByteCounter(0);
    let depth = encode(part, JsonStyle::Message, &mut length);
    (length.0, depth)
}

/// Encodes `part`, with capacity for `extra` more bytes. The text is wiped when dropped.
pub(super) fn write(part: &Part<'_>, style: JsonStyle, extra: usize) -> Zeroizing<String> {
    // The other styles are never longer than a message.
    let mut out = Vec::with_capacity(measure(part).0 + extra);
    encode(part, style, &mut out);
    Zeroizing::new(String::from_utf8(out).unwrap_or_default())
}

/// Returns the nesting of `part`.
#[expect(clippy::expect_used, reason = "all maps have string keys, and writing to memory can't fail")]
fn encode(part: &Part<'_>, style: JsonStyle, out: impl io::Write) -> usize {
    let mut deepest = 0;
    let formatter = StyleFormatter { style, depth: 0, deepest: &mut deepest };
    part.serialize(&mut serde_json::Serializer::with_formatter(out, formatter))
        .expect("a part is always JSON");
    deepest
}

/// Escapes more characters than JSON requires. Stored digests of schemas depend on exactly these escapes.
struct StyleFormatter<'a> {
    style: JsonStyle,
    depth: usize,
    deepest: &'a mut usize,
}

impl StyleFormatter<'_> {
    fn descend(&mut self) {
        self.depth += 1;
        *self.deepest = self.depth.max(*self.deepest);
    }
}

impl Formatter for StyleFormatter<'_> {
    fn begin_array<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.descend();
        out.write_all(b"[")
    }

    fn end_array<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.depth -= 1;
        out.write_all(b"]")
    }

    fn begin_object<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.descend();
        out.write_all(b"{")
    }

    fn end_object<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.depth -= 1;
        out.write_all(b"}")
    }

    fn write_string_fragment<W: io::Write + ?Sized>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        let is_message = self.style == JsonStyle::Message;
        write_escaped(out, text, |c| is_escaped(c) || (is_message && matches!(c, '<' | '>' | '&')))
    }

    /// Writes a [`Part::Json`].
    fn write_byte_array<W: io::Write + ?Sized>(&mut self, out: &mut W, json: &[u8]) -> io::Result<()> {
        // The first bytes of all escaped characters beyond ASCII are 0xc2 and 0xe2.
        let is_plain = |byte: &u8| *byte >= b' ' && !matches!(byte, 0x7f | 0xc2 | 0xe2);
        let text = || std::str::from_utf8(json).map_err(io::Error::other);
        match self.style {
            JsonStyle::Canonical => out.write_all(normal(text()?).as_bytes()),
            _ if json.iter().all(is_plain) => out.write_all(json),
            _ => write_escaped(out, text()?, is_escaped),
        }
    }
}

/// Writes `text` with `\uXXXX` for each special character. Line breaks and tabs become spaces: serde_json has
/// escaped those in strings, so these are between values.
fn write_escaped<W: io::Write + ?Sized>(
    out: &mut W,
    text: &str,
    is_special: impl Fn(char) -> bool,
) -> io::Result<()> {
    for piece in text.split_inclusive(&is_special) {
        let mut before = piece.chars();
        match before.next_back().filter(|last| is_special(*last)) {
            Some('\0'..' ') => write!(out, "{} ", before.as_str())?,
            Some(special) => write!(out, "{}\\u{:04x}", before.as_str(), u32::from(special))?,
            None => out.write_all(piece.as_bytes())?,
        }
    }
    Ok(())
}

/// Control characters, and characters that some runtimes treat as line breaks (next line, line separator,
/// paragraph separator).
const fn is_escaped(character: char) -> bool {
    matches!(character, '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}')
}
