//! Parses and encodes the JSON of provider messages.
//!
//! We have our own parser because other libraries don't keep all digits of numbers, don't report repeated
//! names, and refuse incomplete surrogate pairs, which Go replaces with U+FFFD. Its recursion is safe because
//! [`json::check`] limits the nesting first.
//!
//! The encoder calculates the length first, so that messages that are too long are never built, and buffers
//! with secrets never grow, which would leave copies in memory.

use std::collections::btree_map::Entry;
use std::str::Chars;

use zeroize::Zeroizing;

use super::number::DigitBudget;
use super::{Limits, Members, Number, NumberError, Value};
use crate::json::{self, JsonError};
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
        /// The problem, such as `unterminated string`.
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
    pub repeated: Option<String>,
    /// An incomplete surrogate pair was replaced with U+FFFD.
    pub replaced: bool,
}

/// Parses a JSON value and the white space around it.
pub(super) fn parse(text: &str, limits: &Limits) -> Result<Parsed, SyntaxError> {
    json::check(text.as_bytes(), limits)?;
    let mut parser = JsonParser {
        text,
        at: 0,
        digits: DigitBudget::for_text(text.len()),
        repeated: None,
        replaced: false,
    };

    parser.space();
    let value = parser.value()?;
    parser.space();
    if parser.at < text.len() {
        return parser.fail("unexpected text after the value");
    }

    Ok(Parsed { value, repeated: parser.repeated, replaced: parser.replaced })
}

struct JsonParser<'a> {
    text: &'a str,
    at: usize,
    /// Numbers are stored without exponent, so a few bytes of text can become many digits. This limits the
    /// memory that they take in one document.
    digits: DigitBudget,
    repeated: Option<String>,
    replaced: bool,
}

impl<'a> JsonParser<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn fail<T>(&self, what: &'static str) -> Result<T, SyntaxError> {
        Err(SyntaxError::Grammar { offset: self.at, what })
    }

    fn space(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
    }

    /// Skips white space, `byte`, and more white space. Returns whether `byte` was there.
    fn accept(&mut self, byte: u8) -> bool {
        self.space();
        let found = self.peek() == Some(byte);
        if found {
            self.at += 1;
            self.space();
        }
        found
    }

    fn value(&mut self) -> Result<Value, SyntaxError> {
        match self.peek() {
            Some(b'{') => self.object(),
            Some(b'[') => self.list(),
            Some(b'"') => self.string().map(Value::from),
            Some(b'-' | b'0'..=b'9') => self.number(),
            Some(_) => self.word(),
            None => self.fail("unexpected end, expected a value"),
        }
    }

    fn word(&mut self) -> Result<Value, SyntaxError> {
        for (word, value) in [("null", Value::Null), ("true", true.into()), ("false", false.into())] {
            if self.rest().starts_with(word) {
                self.at += word.len();
                return Ok(value);
            }
        }
        self.fail("not a JSON value")
    }

    fn number(&mut self) -> Result<Value, SyntaxError> {
        let rest = self.rest();
        let is_part = |byte: u8| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        let end = rest.bytes().position(|byte| !is_part(byte)).unwrap_or(rest.len());
        let number = rest.get(..end).unwrap_or_default().parse::<Number>();

        let offset = self.at;
        self.at += end;
        let number = number.map_err(|source| SyntaxError::Number { offset, source })?;
        self.digits.take(&number, end)?;
        Ok(Value::Number(number))
    }

    fn list(&mut self) -> Result<Value, SyntaxError> {
        let mut items = Vec::new();
        self.accept(b'[');
        if self.accept(b']') {
            return Ok(Value::List(items));
        }

        loop {
            items.push(self.value()?);
            if self.accept(b']') {
                return Ok(Value::List(items));
            }
            if !self.accept(b',') {
                return self.fail("`,` or `]` is missing");
            }
        }
    }

    fn object(&mut self) -> Result<Value, SyntaxError> {
        let mut members = Members::new();
        self.accept(b'{');
        if self.accept(b'}') {
            return Ok(Value::Object(members));
        }

        loop {
            if self.peek() != Some(b'"') {
                return self.fail("expected a field name in quotes");
            }
            let name = self.string()?;
            if !self.accept(b':') {
                return self.fail("`:` is missing");
            }

            let value = self.value()?;
            let entry = members.entry(name);
            if let Entry::Occupied(entry) = &entry {
                self.repeated.get_or_insert_with(|| escape_bounded(entry.key(), 60));
            }
            *entry.or_default() = value;

            if self.accept(b'}') {
                return Ok(Value::Object(members));
            }
            if !self.accept(b',') {
                return self.fail("`,` or `}` is missing");
            }
        }
    }

    /// Parses a string. The opening quote must be next.
    fn string(&mut self) -> Result<String, SyntaxError> {
        self.at += 1;
        let rest = self.rest();
        let mut escapes = false;
        let mut bytes = rest.bytes().enumerate();
        while let Some((length, byte)) = bytes.next() {
            match byte {
                b'"' => {
                    let raw = rest.get(..length).unwrap_or_default();
                    let text = if escapes { self.unescape(raw)? } else { raw.to_owned() };
                    self.at += length + 1;
                    return Ok(text);
                }
                b'\\' => {
                    escapes = true;
                    bytes.next();
                }
                0..=0x1f => {
                    self.at += length;
                    return self.fail("control character in a string");
                }
                _ => {}
            }
        }

        self.fail("unterminated string")
    }

    /// Decodes escapes. The result is never longer than `raw`, so the buffer doesn't grow and leave copies of
    /// secrets in memory.
    fn unescape(&mut self, raw: &str) -> Result<String, SyntaxError> {
        let mut out = String::with_capacity(raw.len());
        let mut rest = raw;
        while let Some((before, after)) = rest.split_once('\\') {
            out.push_str(before);
            let mut after = after.chars();
            let character = match after.next() {
                Some(plain @ ('"' | '\\' | '/')) => Some(plain),
                Some('b') => Some('\u{8}'),
                Some('f') => Some('\u{c}'),
                Some('n') => Some('\n'),
                Some('r') => Some('\r'),
                Some('t') => Some('\t'),
                Some('u') => self.unicode(&mut after),
                _ => None,
            };
            let Some(character) = character else {
                self.at += raw.len() - rest.len() + before.len();
                return self.fail("invalid escape sequence");
            };

            out.push(character);
            rest = after.as_str();
        }

        out.push_str(rest);
        Ok(out)
    }

    /// Decodes `\uXXXX`, or two of them that form a surrogate pair.
    fn unicode(&mut self, after: &mut Chars<'_>) -> Option<char> {
        let first = hex4(after)?;
        if let Some(character) = char::from_u32(first) {
            return Some(character);
        }

        // `first` is a surrogate. Only a high one (below 0xdc00) that is followed by a low one is a
        // character.
        let mut ahead = after.clone();
        if first < 0xdc00 && ahead.next() == Some('\\') && ahead.next() == Some('u') {
            let second = hex4(&mut ahead)?;
            if (0xdc00..0xe000).contains(&second) {
                *after = ahead;
                return char::from_u32(0x1_0000 + ((first - 0xd800) << 10) + (second - 0xdc00));
            }
        }

        self.replaced = true;
        Some(char::REPLACEMENT_CHARACTER)
    }
}

fn hex4(text: &mut Chars<'_>) -> Option<u32> {
    (0..4).try_fold(0, |sum, _| Some(sum * 16 + text.next()?.to_digit(16)?))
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

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JsonStyle {
    /// For people.
    Plain,
    /// With numbers in canonical form.
    Canonical,
    /// For messages between host and provider. `<`, `>` and `&` are escaped, like in Go.
    Message,
}

/// The length of `part` in a message, in bytes, and its nesting.
pub(super) fn measure(part: &Part<'_>) -> (usize, usize) {
    let mut writer = Writer::new(None, JsonStyle::Message);
    writer.part(part);
    (writer.bytes, writer.deepest)
}

/// Encodes `part`, with capacity for `extra` more bytes. The text is wiped when dropped.
pub(super) fn write(part: &Part<'_>, style: JsonStyle, extra: usize) -> Zeroizing<String> {
    // The other styles are never longer than a message.
    let mut out = Zeroizing::new(String::with_capacity(measure(part).0 + extra));
    Writer::new(Some(&mut *out), style).part(part);
    out
}

struct Writer<'a> {
    /// `None` to only measure.
    out: Option<&'a mut String>,
    style: JsonStyle,
    bytes: usize,
    depth: usize,
    deepest: usize,
}

impl<'a> Writer<'a> {
    fn new(out: Option<&'a mut String>, style: JsonStyle) -> Self {
        Self { out, style, bytes: 0, depth: 0, deepest: 0 }
    }

    fn put(&mut self, text: &str) {
        self.bytes += text.len();
        if let Some(out) = &mut self.out {
            out.push_str(text);
        }
    }

    fn open(&mut self, bracket: &str) {
        self.put(bracket);
        self.depth += 1;
        self.deepest = self.deepest.max(self.depth);
    }

    fn close(&mut self, bracket: &str) {
        self.put(bracket);
        self.depth -= 1;
    }

    fn part(&mut self, part: &Part<'_>) {
        match part {
            Part::Value(value) => self.value(value),
            Part::Members(members) => self.members(members),
            Part::Text(text) => self.text(text),
            Part::Int(number) => self.put(&number.to_string()),
            Part::Count(number) => self.put(&number.to_string()),
            Part::Json(text) => self.json(text),
            Part::Fields(fields) => {
                self.object(fields.iter().map(|(name, part)| (*name, part)), Self::part);
            }
            Part::List(items) => self.list(items, Self::part),
        }
    }

    fn value(&mut self, value: &Value) {
        match value {
            Value::Null => self.put("null"),
            Value::Bool(flag) => self.put(if *flag { "true" } else { "false" }),
            Value::Number(number) if self.style == JsonStyle::Canonical => self.put(number.normal()),
            Value::Number(number) => self.put(number.as_str()),
            Value::String(text) => self.text(text),
            Value::List(items) => self.list(items, Self::value),
            Value::Object(members) => self.members(members),
        }
    }

    fn members(&mut self, members: &Members) {
        self.object(members.iter().map(|(name, value)| (name.as_str(), value)), Self::value);
    }

    fn list<T>(&mut self, items: &[T], each: impl Fn(&mut Self, &T)) {
        self.open("[");
        for (position, item) in items.iter().enumerate() {
            self.put(if position == 0 { "" } else { "," });
            each(self, item);
        }
        self.close("]");
    }

    fn object<'m, T: 'm>(
        &mut self,
        members: impl Iterator<Item = (&'m str, &'m T)>,
        each: impl Fn(&mut Self, &T),
    ) {
        self.open("{");
        for (position, (name, item)) in members.enumerate() {
            self.put(if position == 0 { "" } else { "," });
            self.text(name);
            self.put(":");
            each(self, item);
        }
        self.close("}");
    }

    /// Writes JSON text on one line: replaces line breaks and tabs between values with spaces, and escapes
    /// the other characters of `is_escaped`, which can only occur inside strings. Unlike
    /// [`text`](Self::text), it never escapes `<`, `>` and `&`.
    fn json(&mut self, text: &str) {
        // The first bytes of all escaped characters beyond ASCII are 0xc2 and 0xe2.
        let is_plain = |byte: u8| byte >= b' ' && !matches!(byte, 0x7f | 0xc2 | 0xe2);
        if text.bytes().all(is_plain) {
            return self.put(text);
        }

        self.replacing(text, is_escaped, |out, character| match character {
            '\0'..' ' => out.put(" "),
            other => out.escape(other),
        });
    }

    /// Writes a JSON string.
    fn text(&mut self, text: &str) {
        let is_message = self.style == JsonStyle::Message;
        let is_special = |character: char| match character {
            '"' | '\\' => true,
            '<' | '>' | '&' => is_message,
            other => is_escaped(other),
        };

        self.put("\"");
        self.replacing(text, is_special, |out, character| match character {
            '"' => out.put("\\\""),
            '\\' => out.put("\\\\"),
            '\n' => out.put("\\n"),
            '\r' => out.put("\\r"),
            '\t' => out.put("\\t"),
            '\u{8}' => out.put("\\b"),
            '\u{c}' => out.put("\\f"),
            other => out.escape(other),
        });
        self.put("\"");
    }

    fn escape(&mut self, character: char) {
        self.put(&format!("\\u{:04x}", u32::from(character)));
    }

    /// Writes `text`, but calls `replace` for each special character.
    fn replacing(
        &mut self,
        text: &str,
        is_special: impl Fn(char) -> bool,
        replace: impl Fn(&mut Self, char),
    ) {
        let mut rest = text;
        while let Some((plain, after)) = rest.find(&is_special).and_then(|at| rest.split_at_checked(at)) {
            self.put(plain);
            let mut after = after.chars();
            if let Some(character) = after.next() {
                replace(self, character);
            }
            rest = after.as_str();
        }
        self.put(rest);
    }
}

/// Control characters, and characters that some runtimes treat as line breaks (next line, line separator,
/// paragraph separator).
const fn is_escaped(character: char) -> bool {
    matches!(character, '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}')
}
