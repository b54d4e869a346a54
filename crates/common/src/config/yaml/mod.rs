//! Parses YAML into a tree that records the position of every value.
//!
//! `events` reads the syntax, `tree` builds the values within limits, and `scalar` gives them their types.
//! Only the first document is used; aliases and merge keys are resolved.

pub mod ansible;
pub mod events;
mod merge;
mod scalar;
mod tree;

use self::tree::{Dialect, build};
use super::fault::TextPosition;

#[derive(Debug, Clone, PartialEq)]
pub struct YamlNode {
    pub place: TextPosition,
    pub value: YamlValue,
    /// Where the value is written. For an alias, that is at its anchor.
    source: TextPosition,
    style: ScalarStyle,
}

/// How a scalar is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScalarStyle {
    /// Its spelling decides its type.
    Plain,
    /// In quotes, as a block, or with the tag `!!str`.
    Text,
    /// With Ansible's tag `!unsafe`: text that is not a template.
    Unsafe,
}

impl YamlNode {
    pub const fn style(&self) -> ScalarStyle {
        self.style
    }

    /// Turns numbers and booleans into text where YAML would change them, such as `1.10`, `0640` and `no`.
    /// `text` is the file.
    pub fn keep_as_written(&mut self, text: &str) {
        let canonical = match &mut self.value {
            YamlValue::List(items) => return items.iter_mut().for_each(|item| item.keep_as_written(text)),
            YamlValue::Map(entries) => {
                return entries.iter_mut().for_each(|(_, node)| node.keep_as_written(text));
            }
            YamlValue::Null | YamlValue::Text(_) => return,
            YamlValue::Bool(flag) => flag.to_string(),
            YamlValue::Integer(number) => number.to_string(),
            YamlValue::Float(number) => number.to_string(),
        };

        let written = text.get(self.source.offset..self.source.offset.saturating_add(self.source.length));
        // An anchor or a tag may come first.
        if let Some(written) = written
            .and_then(|written| written.split_whitespace().next_back())
            .map(|written| written.trim_matches(['"', '\'']))
            .filter(|written| !written.eq_ignore_ascii_case(&canonical))
        {
            self.value = YamlValue::Text(written.to_owned());
        }
    }

    /// Where to report problems with this value of `key`: at the key if the value is empty or on another
    /// line.
    pub const fn position(&self, key: &YamlKey) -> TextPosition {
        if self.place.line == key.place.line && self.place.length > 0 { self.place } else { key.place }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum YamlValue {
    /// `null`, `~` or an empty value.
    Null,
    Bool(bool),
    Integer(i64),
    /// Any other number, including integers that exceed `i64`.
    Float(f64),
    Text(String),
    List(Vec<YamlNode>),
    /// The entries in the order of the file, including duplicates.
    Map(Vec<(YamlKey, YamlNode)>),
}

impl YamlValue {
    /// The type for messages.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a boolean",
            Self::Integer(_) | Self::Float(_) => "a number",
            Self::Text(_) => "text",
            Self::List(_) => "a list",
            Self::Map(_) => "a mapping",
        }
    }
}

/// A key of a map. Numbers and booleans are converted to strings, like in the Choria Provisioner.
#[derive(Debug, Clone, PartialEq)]
pub struct YamlKey {
    pub text: String,
    pub place: TextPosition,
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{what}")]
pub struct YamlError {
    pub what: String,
    pub place: TextPosition,
    /// How to fix it. `None` for syntax errors, whose likely cause depends on the kind of file.
    pub help: Option<&'static str>,
}

impl YamlError {
    pub fn new(what: impl Into<String>, place: TextPosition, help: &'static str) -> Self {
        Self { what: what.into(), place, help: Some(help) }
    }

    pub fn undefined_alias(place: TextPosition) -> Self {
        let what = "this alias refers to an anchor that is not defined earlier, or to a value that contains the alias";
        Self::new(
            what,
            place,
            "define the anchor with `&name` first, or put text that begins with `*` in quotes",
        )
    }

    pub fn key_is_not_text(place: TextPosition) -> Self {
        Self::new(
            "a list or mapping cannot be a key",
            place,
            "put text that begins with `{` or `[` in quotes",
        )
    }

    pub fn merge_needs_map(place: TextPosition) -> Self {
        let what = "the merge key `<<` needs a mapping or a list of mappings";
        Self::new(what, place, "write `<<: *name`, where `&name` is the anchor of a mapping")
    }

    pub fn expands_too_much(place: TextPosition) -> Self {
        let what = "the anchors, aliases and merge keys of the YAML document expand to too much data";
        Self::new(what, place, "use fewer aliases, or use them for smaller values")
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct YamlDocument {
    /// The first document; `None` if there is none.
    pub root: Option<YamlNode>,
    /// The start of a second document, which is ignored.
    pub second: Option<TextPosition>,
}

/// Maximum number of nodes, including copies made by aliases.
// limit: the YAML configuration: {} values, where an alias counts as a copy
// limit: a rules file: {} values, where an alias counts as a copy
const MAX_NODES: usize = 20_000;

/// Parses `text`.
///
/// # Errors
/// A syntax error with its position, or too many, too large or too deeply nested values.
pub fn parse(text: &str) -> Result<YamlDocument, YamlError> {
    parse_up_to(text, MAX_NODES)
}

/// Like [`parse`], for data with up to this many values.
pub fn parse_up_to(text: &str, max_nodes: usize) -> Result<YamlDocument, YamlError> {
    build(Dialect::Choria, text, max_nodes)
}

/// Like [`parse_up_to`], for data that is passed on. Unknown tags are errors, and a map's own entries
/// override those of a merge key.
pub fn parse_data(text: &str, max_nodes: usize) -> Result<YamlDocument, YamlError> {
    build(Dialect::Data, text, max_nodes)
}

#[cfg(test)]
mod tests;
