//! Masks secrets in logs, errors, traces and records.
//!
//! A program may print a secret in an encoded form. So the text is decoded in each known way, with the
//! original position of every byte. Where a decoded form contains a secret, those positions are masked.

use std::fmt;

use zeroize::Zeroizing;

use super::Value;
use crate::text::escape_bounded;

/// Replaces a secret.
const MASKED: &str = "***";
/// Maximum length of an excerpt, in bytes.
const MAX_EXCERPT: usize = 200;
/// Minimum length of a line to mask separately in secrets with several lines, in bytes.
const MIN_LINE: usize = 8;
/// Minimum length of a secret to search for in base64 and hex, in bytes. Shorter ones would match normal
/// words.
const MIN_ENCODED: usize = 4;
/// Number of layers of escapes to decode, for example JSON inside a JSON string.
const MAX_ESCAPE_LAYERS: usize = 2;
/// Maximum length of an encoded byte of a secret, in bytes. Each layer can multiply it by six.
const MAX_ENCODED_BYTE: usize = 36;
/// Maximum length of an HTML entity, in bytes.
const LONGEST_ENTITY: usize = 10;
/// Longer secrets are split into pieces of this length, in bytes. This limits how far a chunk must overlap
/// the next one.
const MAX_SECRET_PART: usize = 512;
/// Number of bytes decoded at a time, to limit the memory for long texts.
const CHUNK: usize = 256 * 1024;

/// Masks secrets in text: all strings and numbers of the given values, and the longer lines of secrets with
/// several lines. Also finds secrets that are encoded in base64 or hex, or contain escapes of JSON, URLs or
/// HTML. `true`, `false` and null are not treated as secrets.
///
/// ```
/// use quartermaster_kit::provider::{Mask, Value};
/// let mask = Mask::new([&Value::from("café/1")]);
/// assert_eq!(mask.text(r#"{"a":"caf\u00e9\/1","b":"Y2Fmw6kvMQ=="}"#), r#"{"a":"***","b":"***=="}"#);
/// ```
#[derive(Clone, Default)]
pub struct Mask {
    /// Sorted, without duplicates.
    secrets: Vec<Zeroizing<Vec<u8>>>,
    /// A bit set of the first bytes of all secrets, for skipping most positions of a text quickly.
    first_bytes: [u64; 4],
}

impl Mask {
    /// Masks everything in these values.
    pub fn new<'a>(values: impl IntoIterator<Item = &'a Value>) -> Self {
        let mut mask = Self::default();
        mask.cover(values);
        mask
    }

    /// Also masks everything in these values.
    pub fn cover<'a>(&mut self, values: impl IntoIterator<Item = &'a Value>) {
        for value in values {
            collect(value, &mut self.secrets);
        }
        self.secrets.sort_by(|left, right| left.as_slice().cmp(right));
        self.secrets.dedup();

        for first in self.secrets.iter().filter_map(|secret| secret.first()) {
            if let Some(bits) = self.first_bytes.get_mut(usize::from(first >> 6)) {
                *bits |= 1 << (first & 63);
            }
        }
    }

    fn may_start_secret(&self, byte: u8) -> bool {
        self.first_bytes.get(usize::from(byte >> 6)).is_some_and(|bits| (bits >> (byte & 63)) & 1 == 1)
    }

    /// Returns `text` with all secrets masked.
    pub fn text(&self, text: &str) -> String {
        self.beginning(text, text.len())
    }

    /// Like [`Mask::text`], for the first `length` bytes. Secrets that begin there are masked even if they
    /// end later.
    pub fn beginning(&self, text: &str, length: usize) -> String {
        let length = text.floor_char_boundary(length);
        if self.secrets.is_empty() {
            return text.get(..length).unwrap_or_default().to_owned();
        }

        let hidden = self.secret_positions(text.as_bytes(), length);
        let mut out = String::with_capacity(length);
        let mut was_hidden = false;
        for (at, character) in text.char_indices().take_while(|(at, _)| *at < length) {
            let is_hidden = hidden.get(at).copied().unwrap_or_default();
            match (is_hidden, was_hidden) {
                (false, _) => out.push(character),
                (true, false) => out.push_str(MASKED),
                (true, true) => {}
            }
            was_hidden = is_hidden;
        }

        out
    }

    /// For each of the first `length` bytes, whether it belongs to a secret.
    fn secret_positions(&self, text: &[u8], length: usize) -> Vec<bool> {
        let mut hidden = vec![false; length];
        for start in (0..length).step_by(CHUNK) {
            // A secret can begin in this chunk and end after it.
            let end = (length.min(start + CHUNK) + MAX_SECRET_PART * MAX_ENCODED_BYTE).min(text.len());
            let chunk = DecodedText::plain(text.get(start..end).unwrap_or_default());
            self.mark_in_all_encodings(
                &chunk,
                MAX_ESCAPE_LAYERS,
                hidden.get_mut(start..).unwrap_or_default(),
            );
        }
        hidden
    }

    /// Marks the secrets in `text` and in its base64 and hex, and repeats that after decoding each of up to
    /// `layers` layers of escapes.
    fn mark_in_all_encodings(&self, text: &DecodedText, layers: usize, hidden: &mut [bool]) {
        self.mark_secrets(text, 1, hidden);
        text.decoded_digits().for_each(|decoded| self.mark_secrets(&decoded, MIN_ENCODED, hidden));
        if layers > 0 {
            text.decoded_escapes()
                .for_each(|decoded| self.mark_in_all_encodings(&decoded, layers - 1, hidden));
        }
    }

    /// Marks all secrets in `text` with at least `shortest` bytes.
    fn mark_secrets(&self, text: &DecodedText, shortest: usize, hidden: &mut [bool]) {
        let mut done = 0;
        for (at, _) in text.bytes.iter().enumerate().filter(|(_, byte)| self.may_start_secret(**byte)) {
            let found = self.longest_at(text.bytes.get(at..).unwrap_or_default());
            let place = found.filter(|length| *length >= shortest).and_then(|length| text.place(at, length));
            if let Some((start, end)) = place {
                let end = end.min(hidden.len());
                // Skip bytes that are already marked, so that overlapping secrets don't take more time.
                hidden.get_mut(start.max(done)..end).unwrap_or_default().fill(true);
                done = done.max(end);
            }
        }
    }

    /// The length of the longest secret at the start of `text`.
    fn longest_at(&self, mut text: &[u8]) -> Option<usize> {
        loop {
            // A prefix of `text` never sorts after it, so the last secret that doesn't is the best candidate.
            let after = self.secrets.partition_point(|secret| secret.as_slice() <= text);
            let nearest = self.secrets.get(after.checked_sub(1)?)?.as_slice();
            let common = nearest.iter().zip(text).take_while(|(left, right)| left == right).count();
            if common == nearest.len() {
                return Some(common);
            }

            // A shorter match can only be within the common prefix.
            text = text.get(..common)?;
        }
    }

    /// Masks all strings, numbers and names in `value`, for traces and records.
    pub fn value(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => self.text(text).into(),
            Value::Number(number) => {
                let shown = self.text(number.as_str());
                if shown == number.as_str() { value.clone() } else { shown.into() }
            }
            Value::List(items) => items.iter().map(|item| self.value(item)).collect(),
            Value::Object(members) => {
                members.iter().map(|(name, value)| (self.text(name), self.value(value))).collect()
            }
            Value::Null | Value::Bool(_) => value.clone(),
        }
    }
}

impl fmt::Debug for Mask {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Mask of {}", self.secrets.len())
    }
}

fn collect(value: &Value, secrets: &mut Vec<Zeroizing<Vec<u8>>>) {
    let mut add = |text: &str| {
        // The last piece overlaps the one before, because a short rest would match unrelated text.
        let last = text.len().saturating_sub(MAX_SECRET_PART);
        for start in (0..text.len()).step_by(MAX_SECRET_PART) {
            let rest = text.as_bytes().get(start.min(last)..).unwrap_or_default();
            secrets.push(Zeroizing::new(rest.get(..MAX_SECRET_PART).unwrap_or(rest).to_vec()));
        }
    };

    match value {
        Value::String(text) => {
            add(text);
            add(text.trim());
            if text.contains(' ') {
                // HTML forms encode spaces as `+`.
                add(&Zeroizing::new(text.replace(' ', "+")));
            }
            if text.contains('\n') {
                text.lines().map(str::trim).filter(|line| line.len() >= MIN_LINE).for_each(add);
            }
        }
        Value::Number(number) => {
            add(number.as_str());
            add(number.normal());
        }
        Value::List(items) => items.iter().for_each(|item| collect(item, secrets)),
        Value::Object(members) => members.values().for_each(|value| collect(value, secrets)),
        Value::Null | Value::Bool(_) => {}
    }
}

/// The start of an invalid line, for error details: masked, escaped, and at most 200 bytes of the line.
pub fn excerpt(line: &[u8], mask: &Mask) -> String {
    let text = String::from_utf8_lossy(line);
    let shown = escape_bounded(&mask.beginning(&text, MAX_EXCERPT), MAX_EXCERPT * 10);
    let cut = if text.len() > MAX_EXCERPT { "…" } else { "" };
    format!("{shown}{cut}")
}

/// Decoded bytes and their positions in the original text.
#[derive(Default)]
struct DecodedText {
    bytes: Zeroizing<Vec<u8>>,
    /// Start and end of each byte in the original text.
    places: Vec<(usize, usize)>,
}

/// An encoding with digits: the number of bits per digit, and the value of each digit.
struct Digits {
    bits: u32,
    value_of: fn(u8) -> Option<u8>,
}

/// Base64 with the standard and the URL-safe alphabet.
const BASE64: Digits = Digits {
    bits: 6,
    value_of: |byte| match byte {
        b'A'..=b'Z' => Some(byte - b'A'),
        b'a'..=b'z' => Some(byte - b'a' + 26),
        b'0'..=b'9' => Some(byte - b'0' + 52),
        b'+' | b'-' => Some(62),
        b'/' | b'_' => Some(63),
        _ => None,
    },
};

const HEXADECIMAL: Digits = Digits {
    bits: 4,
    value_of: |byte| char::from(byte).to_digit(16).and_then(|digit| digit.try_into().ok()),
};

impl DecodedText {
    /// The text itself, not decoded.
    fn plain(text: &[u8]) -> Self {
        let places = (0..text.len()).map(|at| (at, at + 1)).collect();
        Self { bytes: Zeroizing::new(text.to_vec()), places }
    }

    /// The position of `length` decoded bytes in the original text.
    fn place(&self, start: usize, length: usize) -> Option<(usize, usize)> {
        let last = start.checked_add(length)?.checked_sub(1)?;
        Some((self.places.get(start)?.0, self.places.get(last)?.1))
    }

    /// Decodes one layer of escapes. Returns one result for each type of escape in the text.
    fn decoded_escapes(&self) -> impl Iterator<Item = Self> {
        [(b'\\', backslash as fn(&[u8]) -> Escape), (b'%', percent), (b'&', entity)]
            .into_iter()
            .filter(|(mark, _)| self.bytes.contains(mark))
            .map(|(mark, decode)| self.decode(mark, decode))
    }

    fn decode(&self, mark: u8, decode: fn(&[u8]) -> Escape) -> Self {
        let mut out = Self::default();
        let mut at = 0;
        while let Some(rest) = self.bytes.get(at..).filter(|rest| !rest.is_empty()) {
            let escape = if rest.first() == Some(&mark) { decode(rest) } else { Escape::none(rest) };
            if let Some(place) = self.place(at, escape.length) {
                out.bytes.extend_from_slice(escape.bytes());
                out.places.resize(out.bytes.len(), place);
            }
            at += escape.length;
        }

        out
    }

    /// Decodes all sequences of digits as base64 and hex, with every possible offset. Line breaks inside a
    /// sequence are ignored.
    fn decoded_digits(&self) -> impl Iterator<Item = Self> {
        [&BASE64, &HEXADECIMAL].into_iter().flat_map(move |digits| {
            // The number of digits after which a byte starts with a new digit again.
            let period = if digits.bits == 6 { 4 } else { 2 };
            (0..period).map(move |skipped| self.decode_digits(digits, skipped))
        })
    }

    /// Ignores the first `skipped` digits of each sequence, because encoded data may directly follow other
    /// characters that look like digits.
    fn decode_digits(&self, digits: &Digits, skipped: usize) -> Self {
        let mut out = Self::default();
        // `run` counts the digits in a row. The lowest `bits` bits of `pending` belong to the next byte,
        // which begins at `start` in the original text.
        let (mut run, mut pending, mut bits, mut start) = (0, 0_u32, 0, 0);
        for (byte, (from, to)) in self.bytes.iter().zip(&self.places) {
            let Some(digit) = (digits.value_of)(*byte) else {
                if !matches!(byte, b'\r' | b'\n') {
                    (run, bits) = (0, 0);
                }
                continue;
            };

            run += 1;
            if run <= skipped {
                continue;
            }

            if bits == 0 {
                start = *from;
            }
            pending = (pending << digits.bits) | u32::from(digit);
            bits += digits.bits;

            if bits >= 8 {
                bits -= 8;
                let [.., byte] = (pending >> bits).to_be_bytes();
                out.bytes.push(byte);
                out.places.push((start, *to));
                start = *from;
            }
        }

        out
    }
}

/// A decoded escape.
struct Escape {
    decoded: [u8; 4],
    /// Number of valid bytes in `decoded`.
    used: usize,
    /// Length of the escape in the text, in bytes.
    length: usize,
}

impl Escape {
    const fn byte(byte: u8, length: usize) -> Self {
        Self { decoded: [byte, 0, 0, 0], used: 1, length }
    }

    fn none(text: &[u8]) -> Self {
        Self::byte(text.first().copied().unwrap_or_default(), 1)
    }

    fn character(character: char, length: usize) -> Self {
        let mut decoded = [0; 4];
        let used = character.encode_utf8(&mut decoded).len();
        Self { decoded, used, length }
    }

    fn bytes(&self) -> &[u8] {
        self.decoded.get(..self.used).unwrap_or_default()
    }
}

/// Decodes `%41`.
fn percent(text: &[u8]) -> Escape {
    hexadecimal(text, 1).map_or_else(|| Escape::none(text), |[byte]| Escape::byte(byte, 3))
}

/// Decodes `&amp;`, `&#39;` and `&#x27;`.
fn entity(text: &[u8]) -> Escape {
    let decoded = || {
        let end = text.iter().take(LONGEST_ENTITY).position(|byte| *byte == b';')?;
        let character = match std::str::from_utf8(text.get(1..end)?).ok()? {
            "amp" => '&',
            "lt" => '<',
            "gt" => '>',
            "quot" => '"',
            "apos" => '\'',
            name => {
                let digits = name.strip_prefix('#')?;
                let code = digits
                    .strip_prefix(['x', 'X'])
                    .map_or_else(|| digits.parse(), |hex| u32::from_str_radix(hex, 16));
                char::from_u32(code.ok()?)?
            }
        };
        Some(Escape::character(character, end + 1))
    };

    decoded().unwrap_or_else(|| Escape::none(text))
}

/// Decodes `\n`, `\/`, `\x41`, `\u0041` and `\u{41}`.
fn backslash(text: &[u8]) -> Escape {
    let character = match text.get(1) {
        Some(b'n') => b'\n',
        Some(b'r') => b'\r',
        Some(b't') => b'\t',
        Some(b'b') => 8,
        Some(b'f') => 12,
        Some(b'x') => {
            return hexadecimal(text, 2)
                .map_or_else(|| Escape::byte(b'x', 2), |[byte]| Escape::byte(byte, 4));
        }
        Some(b'u') => return unicode(text).unwrap_or_else(|| Escape::byte(b'u', 2)),
        Some(other) => *other,
        None => return Escape::none(text),
    };
    Escape::byte(character, 2)
}

fn unicode(text: &[u8]) -> Option<Escape> {
    if text.get(2) == Some(&b'{') {
        let digits = text.get(3..)?.iter().take(7).position(|byte| *byte == b'}')?;
        let code = std::str::from_utf8(text.get(3..3 + digits)?).ok()?;
        let character = char::from_u32(u32::from_str_radix(code, 16).ok()?)?;
        return Some(Escape::character(character, digits + 4));
    }

    let first = u16::from_be_bytes(hexadecimal(text, 2)?);
    let second = text.get(6..8).filter(|next| *next == b"\\u").and_then(|_| hexadecimal(text, 8));
    let units = [first, second.map_or(0, u16::from_be_bytes)];
    let character = char::decode_utf16(units).next()?.unwrap_or(char::REPLACEMENT_CHARACTER);
    Some(Escape::character(character, if character.len_utf16() == 2 { 12 } else { 6 }))
}

/// Decodes `N` bytes from the hex digits at `at`.
fn hexadecimal<const N: usize>(text: &[u8], at: usize) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text.get(at..at + 2 * N)?, &mut bytes).ok()?;
    Some(bytes)
}
