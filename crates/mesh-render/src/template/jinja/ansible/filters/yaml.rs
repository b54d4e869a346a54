//! The filters that write and read YAML.
//!
//! A value is turned into events for libyaml's emitter, which Ansible uses too, so the layout is the same. Where
//! the results would differ, the filter fails.

use std::io;

use libyaml_safer::{Emitter, Encoding, ErrorKind, Event, MappingStyle, ScalarStyle, SequenceStyle};
use minijinja::Value;
use minijinja::value::ValueKind;
use quartermaster_common::config::yaml::ansible::Scalar;
use quartermaster_mesh_proto::value::Json;

use super::encodings::without_marks;
use super::operators::sorted;
use super::python::{
    Dict, JinjaResult, List, TOO_LARGE, check_output_size, deep_size, is_float, items, members,
    template_error,
};
use super::{Builtin, Call, json};
use crate::template::jinja::ansible::stored::from_json;
use crate::yaml_value::read_value;

pub(super) const FILTERS: &[Builtin] = &[
    Builtin(
        "to_yaml to_nice_yaml",
        "indent width sort_keys default_flow_style explicit_start explicit_end",
        dump,
    ),
    Builtin("from_yaml", "", |call| {
        let input = without_marks(call);
        let Some(text) = input.as_str() else { return Ok(input) };
        if text.trim().is_empty() {
            return Ok(().into());
        }

        let json = read_value(text).and_then(|stored| Json::read(&stored));
        let json =
            json.ok_or_else(|| template_error("the text is not YAML, or has a tag or a repeated key"))?;
        // These marks say which strings had another type in YAML, such as `yes` without quotes.
        call.charge_all_levels(from_json(json.get(), json.marks())?)
    }),
];

struct YamlWriter {
    events: Vec<Event>,
    sorts_keys: bool,
    /// With `None`, only lists and maps of scalars are in brackets.
    is_flow: Option<bool>,
    visited_addresses: std::collections::BTreeSet<usize>,
}

/// Takes the emitter's text up to the limit. Indentation can make it many times as large as the value.
#[derive(Default)]
struct BoundedText(Vec<u8>);

impl io::Write for BoundedText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_output_size(self.0.len() + bytes.len()).map_err(io::Error::other)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn dump(call: &Call<'_>) -> JinjaResult {
    let is_nice = call.name == "to_nice_yaml";
    let is_flow = match call.get("default_flow_style") {
        Some(style) => Some(style.is_true()),
        None if is_nice => Some(false),
        None => None,
    };
    let mut writer = YamlWriter {
        events: vec![
            Event::stream_start(Encoding::Utf8),
            Event::document_start(None, &[], !call.flag("explicit_start")),
        ],
        sorts_keys: call.value_or("sort_keys", true).is_true(),
        is_flow,
        visited_addresses: std::collections::BTreeSet::new(),
    };

    deep_size(call.input, 0)?;
    writer.value(&without_marks(call))?;
    writer.events.extend([Event::document_end(!call.flag("explicit_end")), Event::stream_end()]);

    let width = if call.get("width").is_some() { call.limit("width")? } else { 80 };
    let indent = call.size_or("indent", if is_nice { 4 } else { 2 })?;
    let mut out = BoundedText::default();
    let mut emitter = Emitter::new();
    emitter.set_output(&mut out);
    emitter.set_unicode(true);
    emitter.set_indent(indent.try_into().unwrap_or(2));
    emitter.set_width(width.try_into().unwrap_or(-1));

    for event in writer.events {
        emitter.emit(event).map_err(|error| match error.kind() {
            ErrorKind::Io => template_error(TOO_LARGE),
            _ => template_error(format!("the value cannot be written as YAML: {}", error.problem())),
        })?;
    }
    drop(emitter);
    Ok(String::from_utf8_lossy(&out.0).into())
}

fn is_container(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Seq | ValueKind::Map)
}

impl YamlWriter {
    fn value(&mut self, value: &Value) -> JinjaResult<()> {
        if !is_container(value) {
            return self.scalar(value);
        }

        let list = value.downcast_object_ref::<List>().map(|list| std::ptr::from_ref(list).addr());
        let map = value.downcast_object_ref::<Dict>().map(|map| std::ptr::from_ref(map).addr());
        if let Some(address) = list.or(map)
            && !self.visited_addresses.insert(address)
        {
            return Err(template_error(
                "the same list or mapping occurs twice, for which Ansible would write a YAML anchor: put \
                 `to_json | from_json` before this filter",
            ));
        }

        let is_map = value.kind() == ValueKind::Map;
        let children = if is_map { self.keys_and_values(value)? } else { items(value)? };
        let is_flow = self.is_flow.unwrap_or_else(|| !children.iter().any(is_container));
        self.events.push(match (is_map, is_flow) {
            (true, true) => Event::mapping_start(None, None, true, MappingStyle::Flow),
            (true, false) => Event::mapping_start(None, None, true, MappingStyle::Block),
            (false, true) => Event::sequence_start(None, None, true, SequenceStyle::Flow),
            (false, false) => Event::sequence_start(None, None, true, SequenceStyle::Block),
        });
        for child in &children {
            self.value(child)?;
        }
        self.events.push(if is_map { Event::mapping_end() } else { Event::sequence_end() });
        Ok(())
    }

    fn keys_and_values(&self, map: &Value) -> JinjaResult<Vec<Value>> {
        let mut entries: Vec<_> = members(map)?.into_iter().collect();
        if self.sorts_keys {
            // Keys of different types keep their order.
            entries = sorted(entries.clone(), false).unwrap_or(entries);
        }
        Ok(entries.into_iter().flat_map(<[_; 2]>::from).collect())
    }

    fn scalar(&mut self, value: &Value) -> JinjaResult<()> {
        let mut text = json::scalar(value)?;
        // YAML 1.1 only reads a number with an exponent as a float if it has a point.
        if is_float(value) && !text.contains('.') {
            text = text.replace('e', ".0e");
        }

        // The two emitters disagree on whether these need an escape.
        if text.contains(|c: char| c > '\u{ffff}') {
            return Err(template_error(
                "characters such as emoji cannot be written to YAML the way Ansible writes \
                them: use `to_json`",
            ));
        }

        // A text that YAML would read as another type needs quotes.
        let may_be_plain = value.as_str().is_none() || Scalar::of(&text) == Scalar::Text;
        self.events.push(Event::scalar(None, None, &text, may_be_plain, true, ScalarStyle::Plain));
        Ok(())
    }
}
