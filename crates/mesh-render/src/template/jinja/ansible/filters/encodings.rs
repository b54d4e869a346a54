//! Ansible's filters that quote, encode or hash a value. The run notes their inputs, in order to check that a
//! secret reaches its program unchanged.
//!
//! The check parses the finished file, and compares what a program would read with what was meant: the value
//! before it was quoted. For that the template runs again, and prints numbered marks in place of its outputs.

use aws_lc_rs::digest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::Digest as _;
use minijinja::Value;
use minijinja::value::ValueKind;
use quartermaster_mesh_proto::plan::Format;

use super::operators::is_sequence;
use super::python::{Dict, Outcome, is, refuse, text};
use super::{Builtin, Call, json, maps};
use crate::template::jinja::budget::check_size;
use crate::template::jinja::{text_value, to_stored};
use crate::template::{Inserted, ValueFilter};

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("quote", "", quote),
    Builtin("b64encode", "", |call| Ok(encoded(call, ValueFilter::Base64, call.input)?.into())),
    Builtin("b64decode", "", |call| {
        let digits: String = call.text()?.split_whitespace().collect();
        let bytes = STANDARD.decode(digits).map_err(|_| refuse("a value is not base64"))?;
        Ok(String::from_utf8(bytes).map_or_else(|error| Value::from_bytes(error.into_bytes()), Value::from))
    }),
    Builtin("urlencode", "", urlencode),
    Builtin("hash", "hashtype", |call| hash(call, call.string_or("hashtype", "sha1")?)),
    Builtin("sha1 checksum", "", |call| hash(call, "sha1")),
    Builtin("md5", "", |call| hash(call, "md5")),
];

/// Applies a filter of the mesh's simpler templates, which only have placeholders, such as `toml` or `shell`.
/// An input that has an undefined part or no form in JSON is refused first.
pub(super) fn of_placeholders(call: &Call<'_>) -> Outcome {
    let filter = ValueFilter::parse(call.name).ok_or_else(|| refuse("unknown filter"))?;
    if call.input.as_bytes().is_none() {
        json::check(call.input)?;
    }
    Ok(call.context.run.lock().apply(filter, call.input)?.into())
}

/// The input with its marks replaced by what they stand for. The output of a macro can have marks, and
/// quoting or hashing those would give another result than for the real text.
pub(super) fn without_marks(call: &Call<'_>) -> Value {
    let run = call.context.run.lock();
    match call.input.as_str() {
        Some(text) if run.has_marks => run.without_marks(text).into(),
        _ => call.input.clone(),
    }
}

/// Notes that a program should read `written` as `meant`, and returns `written`. `format` is the syntax of
/// its quoting, and `around` is what the filter writes before and after the value.
pub(super) fn record_encoding(
    call: &Call<'_>,
    meant: &Value,
    written: &str,
    format: Option<Format>,
    around: [&str; 2],
) -> Outcome {
    let meant = to_stored(meant)?;
    let inserted = Inserted {
        meant: meant.clone(),
        written: text_value(written),
        filter: format.map(ValueFilter::Quote),
        around: around.map(str::to_owned),
    };
    Ok(call.context.run.lock().note_filter(meant.as_bytes(), inserted)?.into())
}

fn encoded(call: &Call<'_>, filter: ValueFilter, value: &Value) -> Outcome<String> {
    let value = if value.kind() == ValueKind::Bytes { value.clone() } else { text(value)?.into() };
    call.context.run.lock().apply(filter, &value)
}

/// Quotes for a shell, like Python's `shlex.quote`.
fn quote(call: &Call<'_>) -> Outcome {
    let meant = if call.input.is_none() { String::new() } else { text(&without_marks(call))? };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_@%+=:,./-".contains(c);
    if !meant.is_empty() && meant.chars().all(is_plain) {
        return Ok(meant.into());
    }

    let written = format!("'{}'", meant.replace('\'', r#"'"'"'"#));
    record_encoding(call, &meant.into(), &written, Some(Format::Env), ["'"; 2])
}

/// As in Jinja, a single value keeps its slashes. A map or a list of pairs becomes a query, with `+` for
/// spaces.
fn urlencode(call: &Call<'_>) -> Outcome {
    let encode = |value: &Value| encoded(call, ValueFilter::Urlencode, value);
    if !is::<Dict>(call.input) && !is_sequence(call.input) {
        return Ok(encode(call.input)?.replace("%2F", "/").into());
    }

    let mut query = Vec::new();
    let mut size = 0;
    for (key, value) in maps::entries(call.input)? {
        let pair = format!("{}={}", encode(&key)?, encode(&value)?);
        size += pair.len();
        check_size(size)?;
        query.push(pair);
    }
    Ok(query.join("&").replace("%20", "+").into())
}

fn hash(call: &Call<'_>, name: &str) -> Outcome {
    let text = text(&without_marks(call))?;
    let algorithm = match name {
        "md5" => return Ok(hex::encode(md5::Md5::digest(text)).into()),
        "sha1" => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        "sha224" => &digest::SHA224,
        "sha256" => &digest::SHA256,
        "sha384" => &digest::SHA384,
        "sha512" => &digest::SHA512,
        _ => return Err(call.unsupported("hashtype")),
    };
    Ok(hex::encode(digest::digest(algorithm, text.as_bytes())).into())
}
