//! Ansible's filters that quote, encode or hash a value. The run records their inputs, in order to check that
//! a secret reaches its program unchanged.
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
use super::python::{Dict, JinjaResult, is_object, template_error, text};
use super::{Builtin, Call, json, maps};
use crate::template::jinja::budget::check_size;
use crate::template::jinja::{text_value, to_placeholder_value};
use crate::template::{InsertedValue, ValueFilter};

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("quote", "", quote),
    Builtin("b64encode", "", |call| Ok(encoded(call, ValueFilter::Base64, call.input)?.into())),
    Builtin("b64decode", "", |call| {
        let digits: String = call.text()?.split_whitespace().collect();
        let bytes = STANDARD.decode(digits).map_err(|_| template_error("a value is not base64"))?;
        Ok(String::from_utf8(bytes).map_or_else(|error| Value::from_bytes(error.into_bytes()), Value::from))
    }),
    Builtin("urlencode", "", urlencode),
    Builtin("hash", "hashtype", |call| hash(call, call.string_or("hashtype", "sha1")?)),
    Builtin("sha1 checksum", "", |call| hash(call, "sha1")),
    Builtin("md5", "", |call| hash(call, "md5")),
];

/// Applies a filter of the mesh's simpler templates, which only have placeholders, such as `toml` or `shell`.
/// An input that has an undefined part or no form in JSON is refused first.
pub(super) fn apply_placeholder_filter(call: &Call<'_>) -> JinjaResult {
    let filter = ValueFilter::parse(call.name).ok_or_else(|| template_error("unknown filter"))?;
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
        Some(text) if run.prints_marks => run.without_marks(text).into(),
        _ => call.input.clone(),
    }
}

/// Records that a program should read `written` as `intended`, and returns `written`. `format` is the syntax
/// of its quoting.
pub(super) fn record_encoding(
    call: &Call<'_>,
    intended: &Value,
    written: &str,
    format: Option<Format>,
    delimiters: [&str; 2],
) -> JinjaResult {
    let intended = to_placeholder_value(intended)?;
    let inserted = InsertedValue {
        intended: intended.clone(),
        written: text_value(written),
        filter: format.map(ValueFilter::Quote),
        delimiters: delimiters.map(str::to_owned),
    };
    Ok(call.context.run.lock().record_filter_result(intended.as_bytes(), inserted)?.into())
}

fn encoded(call: &Call<'_>, filter: ValueFilter, value: &Value) -> JinjaResult<String> {
    let value = if value.kind() == ValueKind::Bytes { value.clone() } else { text(value)?.into() };
    call.context.run.lock().apply(filter, &value)
}

/// Quotes for a shell, like Python's `shlex.quote`.
fn quote(call: &Call<'_>) -> JinjaResult {
    let intended = if call.input.is_none() { String::new() } else { text(&without_marks(call))? };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_@%+=:,./-".contains(c);
    if !intended.is_empty() && intended.chars().all(is_plain) {
        return Ok(intended.into());
    }

    let written = format!("'{}'", intended.replace('\'', r#"'"'"'"#));
    record_encoding(call, &intended.into(), &written, Some(Format::Env), ["'"; 2])
}

/// As in Jinja, a single value keeps its slashes. A map or a list of pairs becomes a query, with `+` for
/// spaces.
fn urlencode(call: &Call<'_>) -> JinjaResult {
    let encode = |value: &Value| encoded(call, ValueFilter::Urlencode, value);
    if !is_object::<Dict>(call.input) && !is_sequence(call.input) {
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

fn hash(call: &Call<'_>, name: &str) -> JinjaResult {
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
