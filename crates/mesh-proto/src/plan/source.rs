//! The text of a module's file, for what the decoded plan no longer shows: the line of each field, and which
//! fields were omitted.
//!
//! Errors name a *place*, such as `files[2].path`. The operator's commands turn that into a file and a line here.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_kit::text::escape_bounded;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::FieldError;
use crate::message::MAX_MEMBER;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleSource {
    /// The path of the file, as messages show it.
    pub name: String,
    text: Arc<str>,
    /// The places of unknown fields.
    pub unknown: Vec<String>,
}

/// An entry of `files` or `items`.
pub struct TemplateEntry {
    pub place: String,
    pub path: Option<String>,
    /// The field that names the template, and that name.
    pub template: Option<(&'static str, String)>,
    pub has_engine: bool,
}

/// A module's file is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", file.describe(fault))]
pub struct ModuleFileError {
    pub(super) file: ModuleSource,
    pub(super) fault: FieldError,
}

impl ModuleSource {
    pub fn new(name: &str, text: &[u8], unknown: Vec<String>) -> Self {
        Self { name: name.to_owned(), text: String::from_utf8_lossy(text).into(), unknown }
    }

    /// For example `module.json:7: files[0].path: is missing`.
    pub fn describe(&self, fault: &FieldError) -> String {
        format!("{}:{}: {fault}", self.name, self.line_of(&fault.place))
    }

    /// The line of a place. If that field is missing, it is the line of the object that lacks it, and in invalid
    /// JSON that of the syntax error.
    pub fn line_of(&self, place: &str) -> usize {
        if let Err(error) = serde_json::from_str::<IgnoredAny>(&self.text) {
            return error.line().max(1);
        }

        let mut value = self.text.trim_start();
        let mut rest = place;
        while let Some((inner, after)) = follow_first_part(value, rest) {
            (value, rest) = (inner, after);
        }

        // The value is a part of the text. The name of its field may be on an earlier line.
        let offset = value.as_ptr().addr().saturating_sub(self.text.as_ptr().addr());
        let before = self.text.get(..offset).unwrap_or_default();
        let before = before.trim_end().strip_suffix(':').map_or(before, str::trim_end);
        before.matches('\n').count() + 1
    }

    pub fn template_entries(&self) -> Vec<TemplateEntry> {
        let module: Value = serde_json::from_str(&self.text).unwrap_or_default();

        let mut entries = Vec::new();
        for list in ["files", "items"] {
            for (at, entry) in module.get(list).and_then(Value::as_array).into_iter().flatten().enumerate() {
                let text = |field| entry.get(field).and_then(Value::as_str).map(str::to_owned);
                let fields = ["jinja", "jinja2", "template"];
                let template = fields.into_iter().find_map(|field| Some((field, text(field)?)));

                let is_jinja = template.as_ref().is_some_and(|(field, _)| *field != "template");
                let has_engine = is_jinja || text("engine").is_some();
                entries.push(TemplateEntry {
                    place: format!("{list}[{at}]"),
                    path: text("path"),
                    template,
                    has_engine,
                });
            }
        }
        entries
    }
}

/// Follows the first part of a place. Returns the JSON there, and the rest of the place.
fn follow_first_part<'a, 'p>(json: &'a str, place: &'p str) -> Option<(&'a str, &'p str)> {
    if let Some(indexed) = place.strip_prefix('[') {
        let (index, rest) = indexed.split_once(']')?;
        let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return Some((items.get(index.parse::<usize>().ok()?)?.get(), rest));
    }

    // A name can contain a dot, so the longest one that fits is meant.
    let place = place.strip_prefix('.').unwrap_or(place);
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    let fitting = members.into_iter().filter_map(|(name, value)| {
        let rest = place.strip_prefix(&escape_bounded(&name, MAX_MEMBER))?;
        (rest.is_empty() || rest.starts_with(['.', '['])).then_some((value.get(), rest))
    });
    fitting.min_by_key(|(_, rest)| rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_have_their_lines() {
        let text = "\n{\"a\": 1,\r\n\"files\": [\n{},\n{\"a.b\":\n{\"c\": [0,\n1]},\n\"a\": 2}]}";
        let source = ModuleSource::new("m", text.as_bytes(), Vec::new());

        let places = ["", "a", "files", "files[0].path", "files[1].a.b", "files[1].a.b.c[1]", "files[1].a"];
        assert_eq!(places.map(|place| source.line_of(place)), [2, 2, 3, 4, 5, 7, 8]);
        assert_eq!(ModuleSource::new("m", b"{\n\"a\": 1,\n}", Vec::new()).line_of(""), 3);
    }
}
