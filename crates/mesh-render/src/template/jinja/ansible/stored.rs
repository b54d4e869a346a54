//! Converts stored values to those of a template, with the types that Ansible gives them.
//!
//! Values are stored as JSON, with one mark for each of their strings. A marked string was more than text in
//! the YAML that it came from, such as `yes` or `0640` without quotes, and gets its type back here.

use minijinja::Value as JinjaValue;
use quartermaster_common::config::yaml::ansible::Scalar;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::value::{has_jinja, tokens};

use super::python::{Date, JinjaResult, UndefinedValue, dict, list, template_error};
use crate::template::jinja::MAX_RECURSION;
use crate::template::jinja::budget::error_text;
use crate::template::{Placeholder, Value};

/// A value that can't be converted becomes an error where the template reads it.
pub(super) fn to_jinja_value(reference_index: usize, found: &Placeholder, value: &Value) -> JinjaValue {
    let path = format!("{}.{}", found.kind, found.name);
    if !value.exists {
        return JinjaValue::from_object(UndefinedValue { path, reference: Some(reference_index) });
    }
    let Ok(text) = std::str::from_utf8(value.as_bytes()) else {
        return JinjaValue::from_bytes(value.as_bytes().to_vec());
    };

    // The list of the modules that use this one's service is JSON, but arrives as plain bytes.
    let converted = if value.is_json() || found.kind == Kind::Consumers.name() {
        from_json(text, &value.marks)
    } else if value.marks.contains(&true) {
        from_yaml(text)
    } else {
        Ok(text.into())
    };
    converted.unwrap_or_else(|error| {
        template_error(format!("`{}`: {}", path.escape_debug(), error_text(&error))).into()
    })
}

/// The JSON must be valid.
pub(super) fn from_json(json: &str, marks: &[bool]) -> JinjaResult {
    let mut marks = marks.iter();
    // `items` belongs to the innermost open list or map, and `outer` has the items of those around it.
    let mut outer = Vec::new();
    let mut items = Vec::new();

    for token in tokens(json) {
        match token {
            "," | ":" => {}
            "[" | "{" if outer.len() >= MAX_RECURSION => {
                return Err(template_error("the value is nested too deeply"));
            }
            "[" | "{" => outer.push(std::mem::take(&mut items)),
            "]" | "}" => {
                let inner = items;
                items = outer.pop().unwrap_or_default();
                items.push(if token == "]" { list(inner) } else { from_alternating(&inner)? });
            }
            _ if token.starts_with('"') => {
                let text: String = serde_json::from_str(token)
                    .map_err(|_| template_error("a string is not valid Unicode"))?;
                let is_marked = marks.next() == Some(&true);
                items.push(if is_marked { from_yaml(&text)? } else { text.into() });
            }
            // YAML 1.1 would read a float such as `1e3` as text. It agrees with JSON on integers, booleans
            // and null.
            _ => items.push(match token.parse::<f64>() {
                Ok(number) if token.contains(['.', 'e', 'E']) => number.into(),
                _ => from_yaml(token)?,
            }),
        }
    }

    items.pop().ok_or_else(|| template_error("the value is not JSON"))
}

/// A map from keys and values in turn.
pub(super) fn from_alternating(items: &[JinjaValue]) -> JinjaResult {
    dict(items.as_chunks::<2>().0.iter().cloned().map(Into::into))
}

fn from_yaml(text: &str) -> JinjaResult {
    Ok(match Scalar::of(text) {
        Scalar::Null => ().into(),
        Scalar::Bool(flag) => flag.into(),
        Scalar::Integer(number) => number.into(),
        Scalar::Float(number) => number.into(),
        Scalar::Date => JinjaValue::from_object(Date(text.to_owned())),
        Scalar::Unsupported => {
            return Err(template_error(
                "YAML parses this value as a timestamp or a special number, which is not supported: put it in quotes",
            ));
        }
        // Ansible would evaluate it, so taking it for text would silently give another result.
        Scalar::Text if has_jinja(text) => {
            return Err(template_error(
                "a value cannot contain Jinja syntax: write the rendered result instead, or tag literal text \
                 with `!unsafe`",
            ));
        }
        Scalar::Text => text.into(),
    })
}
