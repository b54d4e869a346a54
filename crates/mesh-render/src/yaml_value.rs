//! Converts a value in YAML to the text that is stored for it, which keeps its type, spelling and order.
//!
//! The stored text is JSON, with one mark for each string. A string is marked if Ansible would read more than
//! text there: a scalar without quotes such as `yes` or `0640`, or text that contains Jinja.

use std::collections::BTreeSet;

use quartermaster_common::config::yaml::ansible::Scalar;
use quartermaster_common::config::yaml::{ScalarStyle, YamlKey, YamlNode, YamlValue, parse_data};
use quartermaster_mesh_proto::value::{Json, has_jinja, with_marks};

const MAX_NODES: usize = 1_000_000;

struct Writer<'a> {
    source: &'a str,
    json: String,
    marks: Vec<bool>,
}

/// `node` is from the file `source`, after [`YamlNode::keep_as_written`]. That has turned into text the
/// numbers and booleans whose spelling would be lost, such as `1.10` and `no`.
pub fn stored_text(node: &YamlNode, source: &str) -> Result<String, &'static str> {
    let mut writer = Writer { source, json: String::new(), marks: Vec::new() };
    writer.node(node)?;
    Ok(with_marks(writer.json, &writer.marks))
}

/// The stored text for a document that is one value.
pub fn read_value(yaml: &str) -> Option<String> {
    let mut root = parse_data(yaml, MAX_NODES).ok()?.root?;
    root.keep_as_written(yaml);
    stored_text(&root, yaml).ok()
}

/// The line of the first number that Jinja prints in another spelling, with a warning.
pub fn respelled_number(node: &YamlNode) -> Option<(usize, String)> {
    match &node.value {
        YamlValue::List(items) => items.iter().find_map(respelled_number),
        YamlValue::Map(entries) => entries.iter().find_map(|(_, node)| respelled_number(node)),
        YamlValue::Text(text) if node.style() == ScalarStyle::Plain => {
            Some((node.place.line, respelling(text)?))
        }
        _ => None,
    }
}

/// A warning for a number such as `1.10` or `0640`.
pub fn respelling(text: &str) -> Option<String> {
    let usual = match Scalar::of(text) {
        Scalar::Integer(number) => number.to_string(),
        Scalar::Float(number) => format!("{number:?}"),
        _ => return None,
    };
    (usual != text).then(|| format!("in Jinja templates, {text} is the number {usual}"))
}

impl Writer<'_> {
    fn node(&mut self, node: &YamlNode) -> Result<(), &'static str> {
        match &node.value {
            YamlValue::Null => self.json.push_str("null"),
            YamlValue::Bool(flag) => self.json.push_str(&flag.to_string()),
            YamlValue::Integer(number) => self.json.push_str(&number.to_string()),
            YamlValue::Float(number) => self.json.push_str(&number.to_string()),
            YamlValue::Text(text) => {
                let is_typed = node.style() == ScalarStyle::Plain && Scalar::of(text) != Scalar::Text;
                // Ansible's tag `!unsafe` says that a text is not a template.
                let is_template = node.style() != ScalarStyle::Unsafe && has_jinja(text);
                self.string(text, is_typed || is_template);
            }
            YamlValue::List(items) => {
                self.json.push('[');
                for (at, item) in items.iter().enumerate() {
                    if at > 0 {
                        self.json.push(',');
                    }
                    self.node(item)?;
                }
                self.json.push(']');
            }
            YamlValue::Map(entries) => self.map(entries)?,
        }
        Ok(())
    }

    fn map(&mut self, entries: &[(YamlKey, YamlNode)]) -> Result<(), &'static str> {
        let mut seen = BTreeSet::new();
        self.json.push('{');
        for (YamlKey { text, place }, node) in entries {
            if !seen.is_empty() {
                self.json.push(',');
            }
            if !seen.insert(text) {
                return Err("has a duplicate key");
            }

            // A key has no style, so only the source shows whether it was written without quotes.
            let is_plain = self.source.get(place.offset..place.offset + place.length) == Some(text);
            self.string(text, is_plain && Scalar::of(text) != Scalar::Text);
            self.json.push(':');
            self.node(node)?;
        }
        self.json.push('}');
        Ok(())
    }

    fn string(&mut self, text: &str, is_marked: bool) {
        self.json.push_str(Json::string(text).get());
        self.marks.push(is_marked);
    }
}
