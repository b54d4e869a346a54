//! Parses untrusted JSON within limits, and produces the form with sorted keys in which a helper gets a server's
//! data.
//!
//! All decoders of this package use this module, as do those of `proto` and the mesh. It checks size, nesting and
//! number of values before allocating memory for the content, and its errors never repeat the content.

use std::{collections::BTreeMap, fmt, io, marker::PhantomData};

use base64::{display::Base64Display, engine::general_purpose::STANDARD};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor, value::MapAccessDeserializer},
};
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use crate::text::escape_bounded;

// limit: a message from a server: {bytes}
const FRAME_BYTES: usize = 8 * 1024 * 1024;
// limit: a message from a server: {} levels
const FRAME_DEPTH: usize = 64;
// limit: a message from a server: {} values
const FRAME_ITEMS: usize = 200_000;

// limit: an event from a server: {bytes}
const EVENT_BYTES: usize = 64 * 1024;
// limit: an event from a server: {} levels
const EVENT_DEPTH: usize = 16;
// limit: an event from a server: {} values
const EVENT_ITEMS: usize = 2_000;

// limit: a message from a provider: {} levels
// limit: a provider's schema: {} levels
// limit: `--server`, `--helper`, `--config @FILE`: {} levels
// limit: an inventory: {} levels of JSON
const PROVIDER_DEPTH: usize = 128;
// limit: a message from a provider: {} values
// limit: a provider's schema: {} values
// limit: `--server`, `--helper`, `--config @FILE`: {} values
const PROVIDER_ITEMS: usize = 200_000;
// limit: a provider's schema: {bytes}
const SCHEMA_BYTES: usize = 4 * 1024 * 1024;

/// Limits for a JSON document, checked before parsing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum length, in bytes.
    pub max_bytes: usize,
    /// Maximum nesting of objects and lists. A flat object has depth 1.
    pub max_depth: usize,
    /// Maximum number of values in the whole document, counted as opening brackets plus commas.
    pub max_items: usize,
}

impl Limits {
    /// For messages from the broker and each layer inside them: 8 MiB, 64 levels, 200,000 values.
    pub const FRAME: Self = Self { max_bytes: FRAME_BYTES, max_depth: FRAME_DEPTH, max_items: FRAME_ITEMS };
    /// For lifecycle events and other small messages: 64 KiB, 16 levels, 2,000 values.
    pub const EVENT: Self = Self { max_bytes: EVENT_BYTES, max_depth: EVENT_DEPTH, max_items: EVENT_ITEMS };
    /// For single lines from a provider: 16 MiB, 128 levels, 200,000 values.
    pub const PROVIDER: Self =
        Self { max_bytes: 16 * 1024 * 1024, max_depth: PROVIDER_DEPTH, max_items: PROVIDER_ITEMS };
    /// For the output of a provider's `schema` subcommand: 4 MiB, 128 levels, 200,000 values.
    pub const PROVIDER_SCHEMA: Self = Self { max_bytes: SCHEMA_BYTES, ..Self::PROVIDER };
}

/// Why a JSON document was refused. Messages don't repeat its content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JsonError {
    /// The document exceeds [`Limits::max_bytes`].
    #[error("JSON of {size} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// Its length, in bytes.
        size: usize,
        /// The maximum length, in bytes.
        limit: usize,
    },
    /// The document exceeds [`Limits::max_depth`].
    #[error("JSON is nested deeper than {limit} levels")]
    TooDeep {
        /// The maximum nesting of objects and lists.
        limit: usize,
    },
    /// The document exceeds [`Limits::max_items`].
    #[error("JSON has more than {limit} values")]
    TooMany {
        /// The maximum number of values.
        limit: usize,
    },
    /// Numbers are stored without exponent.
    #[error("JSON has numbers whose exponents add more than {limit} digits in total")]
    TooManyDigits {
        /// How many digits the exponents of a document of this length may add.
        limit: usize,
    },
    /// The document is not valid JSON or has the wrong fields or types.
    #[error("{detail}")]
    Invalid {
        /// The problem and its position, without text from the document.
        detail: String,
    },
}

impl JsonError {
    /// Converts a parser's error, and leaves out the values that it quotes.
    pub fn invalid(error: &serde_json::Error) -> Self {
        Self::Invalid { detail: describe(error) }
    }
}

/// Checks `bytes` against `limits` in one pass, without allocating. Passing doesn't mean that the bytes are
/// valid JSON, only that it is safe to parse them.
///
/// # Errors
/// [`JsonError::TooLarge`], [`JsonError::TooDeep`] or [`JsonError::TooMany`].
pub fn check(bytes: &[u8], limits: &Limits) -> Result<(), JsonError> {
    if bytes.len() > limits.max_bytes {
        return Err(JsonError::TooLarge { size: bytes.len(), limit: limits.max_bytes });
    }

    let (mut depth, mut items) = (0_usize, 0_usize);
    let mut bytes = bytes.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {
                bytes = after_string(bytes.as_slice()).iter();
                continue;
            }
            b'{' | b'[' => {
                depth += 1;
                items += 1;
            }
            b'}' | b']' => depth = depth.saturating_sub(1),
            b',' => items += 1,
            _ => continue,
        }

        if depth > limits.max_depth {
            return Err(JsonError::TooDeep { limit: limits.max_depth });
        }
        if items > limits.max_items {
            return Err(JsonError::TooMany { limit: limits.max_items });
        }
    }

    Ok(())
}

/// What follows the closing quote, given what follows the opening one. Most of a message is one long string.
fn after_string(mut rest: &[u8]) -> &[u8] {
    while let Some(at) = memchr::memchr2(b'"', b'\\', rest) {
        if rest.get(at) == Some(&b'"') {
            return rest.get(at + 1..).unwrap_or_default();
        }
        rest = rest.get(at + 2..).unwrap_or_default();
    }
    &[]
}

/// Returns `text` as compact JSON with sorted keys. Numbers and strings are not changed, because facts may
/// contain integers beyond 2^53. If a key is repeated, the last value counts, like in the Choria Provisioner.
///
/// # Errors
/// `text` exceeds [`Limits::FRAME`], or is not exactly one JSON value ([`JsonError::Invalid`]).
pub fn sorted(text: &str) -> Result<String, JsonError> {
    check(text.as_bytes(), &Limits::FRAME)?;
    let raw: &RawValue = serde_json::from_str(text).map_err(|error| JsonError::invalid(&error))?;

    let mut out = String::with_capacity(text.len());
    write_sorted(raw.get(), &mut out)?;
    Ok(out)
}

/// Recursive. [`sorted`] has already limited the nesting.
fn write_sorted(text: &str, out: &mut String) -> Result<(), JsonError> {
    let text = text.trim_ascii();
    if text.starts_with('{') {
        let fields: BTreeMap<String, &RawValue> =
            serde_json::from_str(text).map_err(|error| JsonError::invalid(&error))?;
        for (position, (key, value)) in fields.iter().enumerate() {
            out.push(if position == 0 { '{' } else { ',' });
            out.push_str(&serde_json::to_string(key).map_err(|error| JsonError::invalid(&error))?);
            out.push(':');
            write_sorted(value.get(), out)?;
        }
        out.push_str(if fields.is_empty() { "{}" } else { "}" });
    } else if text.starts_with('[') {
        let items: Vec<&RawValue> = serde_json::from_str(text).map_err(|error| JsonError::invalid(&error))?;
        for (position, value) in items.iter().enumerate() {
            out.push(if position == 0 { '[' } else { ',' });
            write_sorted(value.get(), out)?;
        }
        out.push_str(if items.is_empty() { "[]" } else { "]" });
    } else {
        out.push_str(text);
    }

    Ok(())
}

/// The names and values of a JSON object as slices of `text`, in their order and including repeated names.
/// Names keep their quotes and escapes.
///
/// # Errors
/// `text` is not exactly one JSON object.
pub fn members(text: &str) -> Result<Vec<(&RawValue, &RawValue)>, serde_json::Error> {
    struct InOrder;
    impl<'de> Visitor<'de> for InOrder {
        type Value = Vec<(&'de RawValue, &'de RawValue)>;

        fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
            out.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }

    let mut parser = serde_json::Deserializer::from_str(text);
    let members = parser.deserialize_map(InOrder)?;
    parser.end().map(|()| members)
}

/// Decodes a JSON object within `limits`. Unlike serde, it doesn't accept a list for a struct.
pub fn object<'de, T: Deserialize<'de>>(bytes: &'de [u8], limits: &Limits) -> Result<T, JsonError> {
    check(bytes, limits)?;
    serde_json::from_slice::<Object<T>>(bytes)
        .map(|object| object.0)
        .map_err(|error| JsonError::invalid(&error))
}

/// Encodes compact JSON into a buffer that is wiped when dropped. Its length is calculated first: if the
/// buffer had to grow, copies of secrets would remain in memory.
pub fn to_secret_bytes<T: Serialize + ?Sized>(value: &T) -> Zeroizing<Vec<u8>> {
    let mut length = ByteCounter(0);
    write(&mut length, value);
    let mut out = Zeroizing::new(Vec::with_capacity(length.0));
    write(&mut *out, value);
    out
}

/// Like [`to_secret_bytes`], but returns a string.
pub fn to_secret_text<T: Serialize + ?Sized>(value: &T) -> Zeroizing<String> {
    let mut bytes = to_secret_bytes(value);
    Zeroizing::new(String::from_utf8(std::mem::take(&mut *bytes)).unwrap_or_default())
}

/// For `serialize_with`: encodes bytes as base64 while writing, without another copy in memory.
pub fn as_base64<T: AsRef<[u8]>, S: Serializer>(bytes: &T, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&Base64Display::new(bytes.as_ref(), &STANDARD))
}

/// For `serialize_with`: writes the text of `Display`.
pub fn as_text<T: fmt::Display, S: Serializer>(value: &T, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(value)
}

#[expect(clippy::expect_used, reason = "all maps have string keys, and writing to memory can't fail")]
fn write<T: Serialize + ?Sized>(out: impl io::Write, value: &T) {
    serde_json::to_writer(out, value).expect("a plain shape always becomes JSON");
}

pub(crate) struct ByteCounter(pub(crate) usize);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A `T` that must be a JSON object. Derived `Deserialize` implementations also accept a list of the fields.
#[derive(Default)]
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OnlyMap<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for OnlyMap<T> {
            type Value = Object<T>;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }
        }

        deserializer.deserialize_map(OnlyMap(PhantomData))
    }
}

impl<T: Serialize> Serialize for Object<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

/// The type of a JSON value, determined by its first character: `string`, `number`, `bool`, `null`, `object`
/// or `list`.
pub fn type_name(text: &str) -> &'static str {
    match text.trim_ascii_start().as_bytes().first() {
        Some(b'"') => "string",
        Some(b'{') => "object",
        Some(b'[') => "list",
        Some(b't' | b'f') => "bool",
        Some(b'n') => "null",
        Some(b'-' | b'0'..=b'9') => "number",
        _ => "nothing",
    }
}

/// The parser's message without values from the document. They could be secret, very long, or contain control
/// characters.
fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let place = format!(" at line {} column {}", error.line(), error.column());
    let text = text.strip_suffix(&place).unwrap_or(&text);

    let what = match text.split_once(": ") {
        Some((fault @ ("invalid type" | "invalid value"), rest)) => {
            let kind = rest.split([' ', ',']).next().unwrap_or_default();
            match rest.rsplit_once(", expected ") {
                Some((_, expected)) => format!("{fault} {kind}, expected {expected}"),
                None => format!("{fault} {kind}"),
            }
        }
        _ if text.starts_with("unknown variant") => "unknown variant".to_owned(),
        _ => text.to_owned(),
    };

    format!("{}{place}", escape_bounded(&what, 120))
}

#[cfg(test)]
mod tests;
