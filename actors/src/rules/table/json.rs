//! Takes JSON apart into slices of its text, so that only the row of one server is decoded. The inventory readers use
//! this for JSON, and for YAML after converting it.
//!
//! An inventory can be large, and a tree of all its values would be much larger. [`documents`] checks the syntax; the
//! other functions expect the text of one valid value, without white space around it. Decoding is limited in size and
//! depth.

use std::borrow::Cow;

use quartermaster_kit::provider::{Limits, Members, Number, Value};
use serde_json::value::RawValue;

use super::index::RowDefect;

/// Maximum length of a value that is decoded, in bytes. It takes many times that in memory.
pub(super) const MAX_VALUE: usize = 4 << 20;
const MAX_DEPTH: usize = Limits::PROVIDER.max_depth;

/// A field of an object: its name, and the JSON text of its value.
pub(super) type Member<'t> = (Cow<'t, str>, &'t str);

/// Checks the syntax. A text may have several values in a row, such as pages or JSON Lines.
pub(super) fn documents(text: &str) -> Result<Vec<&str>, serde_json::Error> {
    let stream = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>();
    stream.map(|document| document.map(RawValue::get)).collect()
}

/// The fields in the order of the text, including repeated names. `None` if this is not an object.
pub(super) fn members(json: &str) -> Option<Vec<Member<'_>>> {
    if !json.starts_with('{') {
        return None;
    }
    let members = quartermaster_kit::json::members(json).ok()?.into_iter();
    Some(members.map(|(name, value)| (scalar(name.get()).unwrap_or_default(), value.get())).collect())
}

/// `None` if this is not a list.
pub(super) fn items(json: &str) -> Option<Vec<&str>> {
    if !json.starts_with('[') {
        return None;
    }
    let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    Some(items.into_iter().map(RawValue::get).collect())
}

/// The value with this name, or else at this path with dots. Case is ignored.
pub(super) fn at<'t>(object: &[Member<'t>], path: &str) -> Option<&'t str> {
    let named = |wanted: &str| object.iter().rfind(|(name, _)| name.eq_ignore_ascii_case(wanted));
    if let Some((_, value)) = named(path) {
        return Some(value);
    }

    let (first, rest) = path.split_once('.')?;
    let (_, inner) = named(first)?;
    at(&members(inner)?, rest)
}

/// A string, number or boolean as text.
pub(super) fn scalar(json: &str) -> Option<Cow<'_, str>> {
    if json == "null" || json.starts_with(['[', '{']) {
        return None;
    }
    if !json.contains('\\') {
        return Some(json.trim_matches('"').into());
    }

    // Unlike a `String`, a `Value` accepts half of a surrogate pair, as in a note that was cut off.
    let value = Value::from_json(json, &Limits::PROVIDER).ok()?;
    Some(value.as_str()?.to_owned().into())
}

/// A number whose spelling would change, such as the version `1.10`, stays text.
pub(super) fn number(written: &str) -> Value {
    match written.parse::<Number>() {
        Ok(number) if number.normal() == written => number.into(),
        _ => written.into(),
    }
}

/// What happens if an object has different values for one name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeats {
    Refuse,
    LastCounts,
}

pub(super) fn value(json: &str, repeats: Repeats) -> Result<Value, RowDefect> {
    if json.len() > MAX_VALUE {
        return Err(RowDefect::TooLarge);
    }
    nested_value(json, repeats, 0)
}

fn nested_value(json: &str, repeats: Repeats, depth: usize) -> Result<Value, RowDefect> {
    if depth > MAX_DEPTH {
        return Err(RowDefect::TooDeep);
    }

    if let Some(items) = items(json) {
        return items.into_iter().map(|item| nested_value(item, repeats, depth + 1)).collect();
    }

    if let Some(members) = members(json) {
        let mut object = Members::new();
        for (name, json) in members {
            let value = nested_value(json, repeats, depth + 1)?;
            if repeats == Repeats::Refuse && object.get(&*name).is_some_and(|earlier| *earlier != value) {
                return Err(RowDefect::RepeatedMember);
            }
            object.insert(name.into_owned(), value);
        }
        return Ok(object.into());
    }

    Ok(match json {
        "null" => Value::Null,
        "true" => true.into(),
        "false" => false.into(),
        _ if json.starts_with('"') => scalar(json).unwrap_or_default().into_owned().into(),
        _ => number(json),
    })
}
