//! Encodes and decodes the JSON messages of the mesh.
//!
//! `encode` and `decode` go by a message's serde type. `Fields` reads an object field by field instead, so that
//! each error can name its *place*: the path to the value, such as `files[2].path`.

use std::collections::BTreeMap;

use quartermaster_kit::json;
use quartermaster_kit::json::{JsonError, Limits, to_secret_bytes, type_name};
use quartermaster_kit::text::escape_bounded;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

pub fn encode(message: &impl Serialize) -> Vec<u8> {
    // The kit's encoder can't fail. Taking the buffer out of its wrapper saves a copy.
    std::mem::take(&mut to_secret_bytes(message))
}

/// Decodes a message after checking it against [`Limits::FRAME`].
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, FieldError> {
    json::check(body, &Limits::FRAME).map_err(|error| FieldError::json("", &error))?;
    serde_json::from_slice(body).map_err(|error| FieldError::json("", &JsonError::invalid(&error)))
}

/// Implements `Serialize` and `Deserialize` with `Display` and `FromStr`.
#[macro_export]
macro_rules! as_string {
    ($name:ty) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                <String as serde::Deserialize>::deserialize(from)?.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

/// Maximum length of a place in messages, in characters.
const MAX_PLACE: usize = 160;

/// An error and its place, such as `provisioning.files[2].path: is not absolute`. Doesn't repeat the value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{what}", place_prefix(place))]
pub struct FieldError {
    /// The path to the value; empty for the whole document.
    pub place: String,
    pub what: String,
}

fn place_prefix(place: &str) -> String {
    if place.is_empty() { String::new() } else { format!("{}: ", escape_bounded(place, MAX_PLACE)) }
}

impl FieldError {
    pub fn new(place: impl Into<String>, what: impl Into<String>) -> Self {
        Self { place: place.into(), what: what.into() }
    }

    /// The document is not valid JSON or has the wrong fields.
    pub(super) fn json(place: &str, error: &JsonError) -> Self {
        Self::new(place, error.to_string())
    }
}

/// Returns `what` as the problem with a value unless `is_good` is true. For [`Fields::checked_text`].
pub(super) const fn ensure(is_good: bool, what: &'static str) -> Result<(), &'static str> {
    if is_good { Ok(()) } else { Err(what) }
}

/// Maximum length of a field's name in errors, in characters.
pub(super) const MAX_MEMBER: usize = 60;

/// The fields of an object that have not been read yet. `null` counts as missing, and the last of
/// repeated fields counts.
///
/// Derive `Deserialize` instead where the JSON has the shape of the type. This is for JSON in which one field
/// decides which others apply, or which others write, such as a plan. Deriving that takes a second type for each
/// object, refuses repeated fields, and reports a missing field at the place of its object.
#[derive(Debug)]
pub(super) struct Fields<'a> {
    place: String,
    members: BTreeMap<String, &'a RawValue>,
}

impl<'a> Fields<'a> {
    /// Parses a whole document within `limits`.
    pub(super) fn read(bytes: &'a [u8], limits: &Limits) -> Result<Self, FieldError> {
        json::object(bytes, limits)
            .map(|members| Self { place: String::new(), members })
            .map_err(|error| FieldError::json("", &error))
    }

    /// Reads an object inside a document that was already checked against limits.
    pub(super) fn of(value: &'a RawValue, place: String) -> Result<Self, FieldError> {
        Ok(Self { members: decode_at(&place, value, "an object")?, place })
    }

    pub(super) fn place_of(&self, member: &str) -> String {
        let member = escape_bounded(member, MAX_MEMBER);
        if self.place.is_empty() { member } else { format!("{}.{member}", self.place) }
    }

    pub(super) fn field_error(&self, member: &str, what: impl Into<String>) -> FieldError {
        FieldError::new(self.place_of(member), what)
    }

    pub(crate) fn ensure(&self, is_good: bool, member: &str, what: &str) -> Result<(), FieldError> {
        if is_good { Ok(()) } else { Err(self.field_error(member, what)) }
    }

    /// The JSON of a field, which counts as read from then on.
    pub(super) fn take(&mut self, member: &str) -> Option<&'a RawValue> {
        self.members.remove(member).filter(|value| type_name(value.get()) != "null")
    }

    fn take_as<T: Deserialize<'a>>(&mut self, member: &str, expected: &str) -> Result<Option<T>, FieldError> {
        self.take(member).map(|value| decode_at(&self.place_of(member), value, expected)).transpose()
    }

    pub(super) fn text(&mut self, member: &str) -> Result<Option<String>, FieldError> {
        self.take_as(member, "a string")
    }

    pub(super) fn required_text(&mut self, member: &str) -> Result<String, FieldError> {
        self.text(member)?.ok_or_else(|| self.field_error(member, "is missing"))
    }

    pub(super) fn checked_text(
        &mut self,
        member: &str,
        is_good: impl FnOnce(&str) -> Result<(), &'static str>,
    ) -> Result<Option<String>, FieldError> {
        self.parsed_text(member, |text| is_good(text).map(|()| text.to_owned()))
    }

    pub(super) fn parsed_text<T>(
        &mut self,
        member: &str,
        parse: impl FnOnce(&str) -> Result<T, &'static str>,
    ) -> Result<Option<T>, FieldError> {
        let Some(text) = self.text(member)? else { return Ok(None) };

        parse(&text).map(Some).map_err(|what| self.field_error(member, what))
    }

    pub(crate) fn required_checked_text(
        &mut self,
        member: &str,
        is_good: impl FnOnce(&str) -> Result<(), &'static str>,
    ) -> Result<String, FieldError> {
        self.checked_text(member, is_good)?.ok_or_else(|| self.field_error(member, "is missing"))
    }

    /// A boolean; false if missing.
    pub(super) fn flag(&mut self, member: &str) -> Result<bool, FieldError> {
        Ok(self.take_as(member, "a boolean")?.unwrap_or_default())
    }

    /// An integer from 0 to 2^64-1.
    pub(super) fn integer(&mut self, member: &str) -> Result<Option<u64>, FieldError> {
        let parsed = self.take(member).map(|value| value.get().parse()).transpose();
        parsed.map_err(|_| self.field_error(member, "is not a non-negative integer"))
    }

    pub(crate) fn required_integer(&mut self, member: &str) -> Result<u64, FieldError> {
        self.integer(member)?.ok_or_else(|| self.field_error(member, "is missing"))
    }

    /// The items of a list with their places; empty if missing.
    pub(super) fn list(&mut self, member: &str) -> Result<Vec<(String, &'a RawValue)>, FieldError> {
        let items: Vec<&RawValue> = self.take_as(member, "a list")?.unwrap_or_default();
        let place = self.place_of(member);
        Ok(items.into_iter().enumerate().map(|(at, item)| (format!("{place}[{at}]"), item)).collect())
    }

    /// A list of strings with their places; empty if missing.
    pub(super) fn texts(&mut self, member: &str) -> Result<Vec<(String, String)>, FieldError> {
        let items = self.list(member)?.into_iter();
        items.map(|(place, item)| decode_at(&place, item, "a string").map(|text| (place, text))).collect()
    }

    /// An object; `None` if missing.
    pub(super) fn object(&mut self, member: &str) -> Result<Option<Fields<'a>>, FieldError> {
        let place = self.place_of(member);
        self.take(member).map(|value| Fields::of(value, place)).transpose()
    }

    /// Includes fields that are `null`.
    pub(super) fn into_unread(self) -> impl Iterator<Item = (String, &'a RawValue)> {
        self.members.into_iter()
    }

    pub(crate) fn collect_unknown(&self, unknown: &mut Vec<String>) {
        unknown.extend(self.members.keys().map(|member| self.place_of(member)));
    }
}

/// Decodes a value whose type is named by `expected`, such as `a string`. serde's own error would quote the value.
fn decode_at<'a, T: Deserialize<'a>>(
    place: &str,
    value: &'a RawValue,
    expected: &str,
) -> Result<T, FieldError> {
    serde_json::from_str(value.get()).map_err(|error| {
        let what = match type_name(value.get()) {
            // The only mistake that a raw string or name can still have.
            _ if error.is_syntax() && value.get().starts_with(['"', '{']) => {
                "contains half of a Unicode surrogate pair".to_owned()
            }
            "null" => format!("is null, not {expected}"),
            "object" => format!("is an object, not {expected}"),
            other => format!("is a {other}, not {expected}"),
        };
        FieldError::new(place, what)
    })
}
