//! The filters that write and read JSON.
//!
//! They write the layout of Python's `json.dumps`, so that a template gives the same bytes as in Ansible.

use std::fmt::Write as _;

use minijinja::Value;
use quartermaster_mesh_proto::plan::Format;
use quartermaster_mesh_proto::value::Json;

use super::encodings::{record_encoding, without_marks};
use super::operators::sorted;
use super::python::{
    JinjaResult, check_output_size, deep_size, items, members, string, template_error, text, type_error,
    type_name,
};
use super::{Builtin, Call};
use crate::template::jinja::ansible::stored::from_json;

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("to_json", "indent sort_keys ensure_ascii separators", dump),
    Builtin("to_nice_json", "indent sort_keys ensure_ascii", dump),
    Builtin("tojson", "indent", |call| Ok(Value::from_safe_string(dump(call)?.to_string()))),
    Builtin("from_json", "", |call| {
        let json = Json::read(string(&without_marks(call))?)
            .ok_or_else(|| template_error("the text is not JSON"))?;
        call.charge_all_levels(from_json(json.get(), &[])?)
    }),
];

#[derive(Default)]
struct JsonWriter {
    out: String,
    /// One level of indentation; `None` writes a single line.
    indent: Option<String>,
    comma: String,
    colon: String,
    sorts_keys: bool,
    is_ascii: bool,
    is_for_html: bool,
}

/// Fails if a part of the value is undefined, or has no form in JSON.
pub(super) fn check(value: &Value) -> JinjaResult<()> {
    deep_size(value, 0)?;
    JsonWriter::default().value(value, 0)
}

/// Implements three filters, each with the defaults of its original. `to_json` and `to_nice_json` are
/// Ansible's. `tojson` is Jinja's own, which also escapes the characters that are special in HTML.
fn dump(call: &Call<'_>) -> JinjaResult {
    let is_nice = call.name == "to_nice_json";
    let indent = match call.value_or("indent", is_nice.then_some(4)) {
        indent if indent.is_none() => None,
        indent if indent.as_str().is_some() => Some(indent.to_string()),
        _ => Some(" ".repeat(call.size_or("indent", 4)?)),
    };
    let separators = call.get("separators").map(items).transpose()?;
    let [comma, colon] = match separators.as_deref() {
        Some([comma, colon]) => [string(comma)?, string(colon)?],
        Some(_) => return Err(call.unsupported("separators")),
        None if is_nice || indent.is_some() => [",", ": "],
        None => [", ", ": "],
    };

    let mut writer = JsonWriter {
        out: String::new(),
        indent,
        comma: comma.to_owned(),
        colon: colon.to_owned(),
        sorts_keys: call.value_or("sort_keys", call.name != "to_json").is_true(),
        is_ascii: call.value_or("ensure_ascii", true).is_true(),
        is_for_html: call.name == "tojson",
    };

    let input = without_marks(call);
    deep_size(&input, 0)?;
    writer.value(&input, 0)?;
    record_encoding(call, &input, &writer.out, Some(Format::Json), ["\""; 2])
}

impl JsonWriter {
    fn value(&mut self, value: &Value, depth: usize) -> JinjaResult<()> {
        match type_name(value) {
            "str" | "Markup" | "date" => self.string(&text(value)?),
            "list" | "tuple" => {
                self.container(['[', ']'], items(value)?.into_iter().map(|item| (None, item)), depth)?;
            }
            "dict" => {
                let mut entries: Vec<_> = members(value)?.into_iter().collect();
                if self.sorts_keys {
                    entries = sorted(entries, false)?;
                }
                self.container(['{', '}'], entries.into_iter().map(|(key, item)| (Some(key), item)), depth)?;
            }
            _ => self.out.push_str(&scalar(value)?),
        }
        Ok(())
    }

    fn container(
        &mut self,
        [open, close]: [char; 2],
        entries: impl Iterator<Item = (Option<Value>, Value)>,
        depth: usize,
    ) -> JinjaResult<()> {
        self.out.push(open);
        let mut is_empty = true;
        for (key, item) in entries {
            if !is_empty {
                self.out.push_str(&self.comma);
            }
            is_empty = false;

            self.new_line(depth + 1)?;
            if let Some(key) = key {
                self.string(&scalar(&key)?);
                self.out.push_str(&self.colon);
            }
            self.value(&item, depth + 1)?;
        }

        if !is_empty {
            self.new_line(depth)?;
        }
        self.out.push(close);
        Ok(())
    }

    fn new_line(&mut self, depth: usize) -> JinjaResult<()> {
        if let Some(indent) = &self.indent {
            self.out.extend(["\n", &indent.repeat(depth)]);
        }
        check_output_size(self.out.len()).map(drop)
    }

    fn string(&mut self, text: &str) {
        for c in Json::string(text).get().chars() {
            let is_escaped = (self.is_ascii && c > '~') || (self.is_for_html && "<>&'".contains(c));
            if !is_escaped {
                self.out.push(c);
                continue;
            }
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(self.out, "\\u{unit:04x}");
            }
        }
    }
}

/// The text of a scalar in JSON and YAML, without quotes.
pub(super) fn scalar(value: &Value) -> JinjaResult<String> {
    match type_name(value) {
        "NoneType" => Ok("null".to_owned()),
        "bool" => Ok(value.is_true().to_string()),
        "int" | "float" | "str" | "date" | "bytes" => text(value),
        _ => Err(type_error("text, a number, a list or a mapping", value)),
    }
}
