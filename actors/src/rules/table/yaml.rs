//! Converts an inventory in YAML to JSON with the same line numbers, so that `Table::parse` needs only one reader for
//! both formats and its errors still name the right line.
//!
//! A tree would need many times the memory of a large table, so `stream` writes the JSON straight from the events of
//! libyaml. Only if that fails does the parser of our configuration files read the text as a tree, which `tree` then
//! writes. Nesting and the bytes that aliases copy are limited.
//!
//! JSON has neither aliases nor YAML's merge key `<<`, so the writer expands both. An alias becomes a copy of its
//! anchor's JSON. A merge, such as `{<<: {site: a, rack: 1}, site: b}`, takes three steps:
//!
//! 1. The value of `<<` is written like any other value, but without its key.
//! 2. `complete` cuts that value out of the output again, and keeps it in `Collection::merged`.
//! 3. When the map ends, `merge` appends the kept fields that the map lacks. The result is `{"site":"b","rack":1}`.

use std::collections::{HashMap, HashSet};
use std::io::{BufReader, Read as _};
use std::panic::{AssertUnwindSafe, catch_unwind};

use libyaml_safer::{EventData, Parser, ScalarStyle};
use quartermaster_common::config::yaml::parse_inventory;
use quartermaster_common::config::yaml::{self, YamlNode, YamlValue};
use quartermaster_kit::provider::Value;
use zeroize::Zeroizing;

use super::{TableError, json};

// limit: an inventory: {} levels of YAML
const MAX_DEPTH: usize = 32;
/// How many bytes anchors and aliases may copy.
// limit: an inventory: aliases may copy {bytes}
const MAX_COPIED: usize = 64 << 20;
/// Maximum number of values in a file that is read as a tree.
const MAX_TREE_VALUES: usize = 2_000_000;
/// A scalar with one of these tags, such as `!!int`, is typed like an unquoted one. Any other tag makes it text.
const TYPE_TAGS: [&str; 4] = ["int", "float", "bool", "null"];

/// Gives text without quotes its type.
pub(super) type PlainScalar = fn(&str) -> Value;

/// Gives an unquoted scalar its type. Text that YAML would change, such as `no` or `1.10`, stays text.
pub(super) fn as_written(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => json::number(text),
    }
}

/// Converts YAML to JSON. The result is empty if the text has no document.
pub(super) fn to_json(text: &str, plain: PlainScalar) -> Result<Zeroizing<String>, TableError> {
    let mut writer = JsonWriter::new(text);
    if writer.stream(text, plain).is_some() {
        return Ok(writer.out);
    }

    // The reader of configuration files explains what is wrong, or knows the syntax that libyaml lacks.
    let document = parse_inventory(text, MAX_TREE_VALUES).map_err(|error| {
        let help =
            error.help.unwrap_or("indent with spaces, close all brackets, and put values with `*` in quotes");
        TableError::new(error.place.line, error.what, help)
    })?;
    if let Some(second) = document.second {
        return Err(TableError::new(
            second.line,
            "a second YAML document starts here",
            "keep one document in the file",
        ));
    }

    writer = JsonWriter::new(text);
    if let Some(mut root) = document.root {
        // The tree has given its values their types already. Those that YAML would change become text again,
        // so that `plain` decides about them.
        root.keep_as_written(text);
        writer
            .tree(&root, plain)
            .ok_or_else(|| TableError::new(1, "the YAML is nested too deeply", "use fewer levels"))?;
    }
    Ok(writer.out)
}

/// What a list or map expects next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    Item,
    Key,
    Value,
    /// The value of `<<`.
    Merged,
}

/// A list or map that has begun and not yet ended.
struct Collection {
    /// Its position in the output.
    start: usize,
    anchor: Option<String>,
    expected: Expected,
    has_entries: bool,
    /// The JSON of the maps that `<<` has named.
    merged: Vec<String>,
}

/// Writes the JSON. Its methods return `None` for invalid YAML and beyond the limits.
struct JsonWriter {
    out: Zeroizing<String>,
    /// The line that the output has reached.
    line: usize,
    open: Vec<Collection>,
    /// The JSON of each anchor, on one line.
    anchors: HashMap<String, String>,
    /// How many bytes anchors and aliases have copied so far.
    copied: usize,
}

impl JsonWriter {
    fn new(text: &str) -> Self {
        let out = Zeroizing::new(String::with_capacity(text.len() + text.len() / 2));
        Self { out, line: 1, open: Vec::new(), anchors: HashMap::new(), copied: 0 }
    }

    /// Writes the JSON from the events of libyaml. After `None`, the caller reads the text as a tree instead.
    fn stream(&mut self, text: &str, plain: PlainScalar) -> Option<()> {
        // The parser copies the prefix of this directive into every tag, so it needs the limits of the tree.
        if text.contains("%TAG") {
            return None;
        }

        // The parser mishandles a block scalar in a last line without a line end.
        let line_end = if text.ends_with('\n') { "" } else { "\n" };
        let mut parser = Parser::new();
        parser.set_input(BufReader::new(text.as_bytes().chain(line_end.as_bytes())));

        loop {
            // The parser panics on a few invalid texts.
            let event = catch_unwind(AssertUnwindSafe(|| parser.parse())).ok()?.ok()?;
            let line = usize::try_from(event.start_mark.line).ok()? + 1;

            match event.data {
                EventData::StreamEnd => return Some(()),
                EventData::DocumentStart { .. } if !self.out.is_empty() => return None,
                EventData::SequenceStart { anchor, .. } => self.begin(Expected::Item, anchor, line)?,
                EventData::MappingStart { anchor, .. } => self.begin(Expected::Key, anchor, line)?,
                EventData::SequenceEnd | EventData::MappingEnd => self.end()?,
                EventData::Alias { anchor } => {
                    let copy = self.anchors.get(&anchor)?.clone();
                    self.count_copy(&copy)?;
                    self.put(&copy, None, line)?;
                }
                EventData::Scalar { anchor, tag, mut value, style, .. } => {
                    // Remove the line end that was added above.
                    if event.end_mark.index > text.len() as u64 && value.ends_with('\n') {
                        value.pop();
                    }

                    let is_typed = match tag {
                        Some(tag) => tag
                            .strip_prefix("tag:yaml.org,2002:")
                            .is_some_and(|name| TYPE_TAGS.contains(&name)),
                        None => style == ScalarStyle::Plain,
                    };

                    let is_key = self.expected() == Some(Expected::Key);
                    if is_key && is_typed && value == "<<" {
                        self.open.last_mut()?.expected = Expected::Merged;
                        continue;
                    }

                    let value = if is_typed && !is_key { plain(&value) } else { value.into() };
                    self.put(&value.to_json(), anchor, line)?;
                }
                _ => {}
            }
        }
    }

    fn tree(&mut self, node: &YamlNode, plain: PlainScalar) -> Option<()> {
        let line = node.place.line;
        let value = match &node.value {
            YamlValue::List(items) => {
                self.begin(Expected::Item, None, line)?;
                for item in items {
                    self.tree(item, plain)?;
                }
                return self.end();
            }
            YamlValue::Map(entries) => {
                self.begin(Expected::Key, None, line)?;
                for (key, value) in entries {
                    self.put(&Value::from(key.text.as_str()).to_json(), None, key.place.line)?;
                    self.tree(value, plain)?;
                }
                return self.end();
            }
            YamlValue::Null => Value::Null,
            YamlValue::Bool(flag) => (*flag).into(),
            YamlValue::Integer(number) => (*number).into(),
            YamlValue::Float(number) => json::number(&number.to_string()),
            YamlValue::Text(text) if node.style() == yaml::ScalarStyle::Plain => plain(text),
            YamlValue::Text(text) => text.as_str().into(),
        };
        self.put(&value.to_json(), None, line)
    }

    fn expected(&self) -> Option<Expected> {
        self.open.last().map(|collection| collection.expected)
    }

    fn count_copy(&mut self, json: &str) -> Option<()> {
        self.copied += json.len();
        (self.copied <= MAX_COPIED).then_some(())
    }

    /// Writes what precedes a key or value, and returns its position. A value stays in the line of its key.
    fn separate(&mut self, line: usize) -> usize {
        if let Some(parent) = self.open.last_mut()
            && matches!(parent.expected, Expected::Item | Expected::Key)
        {
            if parent.has_entries {
                self.out.push(',');
            }
            parent.has_entries = true;

            self.out.extend(std::iter::repeat_n('\n', line.saturating_sub(self.line)));
            self.line = self.line.max(line);
        }
        self.out.len()
    }

    /// Writes a complete key or value.
    fn put(&mut self, json: &str, anchor: Option<String>, line: usize) -> Option<()> {
        let start = self.separate(line);
        self.out.push_str(json);
        self.complete(start, anchor)
    }

    fn begin(&mut self, expected: Expected, anchor: Option<String>, line: usize) -> Option<()> {
        let start = self.separate(line);
        self.out.push(if expected == Expected::Item { '[' } else { '{' });
        self.open.push(Collection { start, anchor, expected, has_entries: false, merged: Vec::new() });
        (self.open.len() <= MAX_DEPTH).then_some(())
    }

    fn end(&mut self) -> Option<()> {
        let collection = self.open.pop()?;
        self.out.push(if collection.expected == Expected::Item { ']' } else { '}' });
        if !collection.merged.is_empty() {
            self.merge(&collection)?;
        }
        self.complete(collection.start, collection.anchor)
    }

    /// Adds the merged fields that the map at the end of the output doesn't have itself.
    fn merge(&mut self, map: &Collection) -> Option<()> {
        let own = json::members(self.out.get(map.start..)?)?;
        let mut names: HashSet<String> = own.into_iter().map(|(name, _)| name.into_owned()).collect();

        // Remove the closing brace. The first field that is added under a name wins, so an earlier merged map
        // overrides a later one. Within one map, the last of repeated names must win, so its fields are reversed.
        self.out.pop();
        for merged in map.merged.iter().filter(|merged| *merged != "null") {
            for (name, value) in json::members(merged)?.into_iter().rev() {
                let comma = if names.is_empty() { "" } else { "," };
                if names.insert(name.to_string()) {
                    self.out.extend([comma, &Value::from(&*name).to_json(), ":", value]);
                }
            }
        }
        self.out.push('}');
        Some(())
    }

    /// Finishes the key or value between `start` and the end of the output: stores it under its anchor, and updates
    /// what the enclosing collection expects next.
    fn complete(&mut self, start: usize, anchor: Option<String>) -> Option<()> {
        if let Some(anchor) = anchor {
            let copy = self.out.get(start..)?.replace('\n', "");
            self.count_copy(&copy)?;
            self.anchors.insert(anchor, copy);
        }

        let Some(parent) = self.open.last_mut() else { return Some(()) };
        match parent.expected {
            Expected::Item => {}
            // JSON only has strings as keys.
            Expected::Key if !self.out.get(start..)?.starts_with('"') => return None,
            Expected::Key => {
                self.out.push(':');
                parent.expected = Expected::Value;
            }
            Expected::Value => parent.expected = Expected::Key,
            Expected::Merged => {
                // Take the value of `<<` out again, until the map's own fields are known.
                let merged = self.out.split_off(start);
                self.line -= merged.matches('\n').count();
                let maps = json::items(&merged).unwrap_or_else(|| vec![merged.as_str()]);
                parent.merged.extend(maps.into_iter().map(|map| map.replace('\n', "")));
                parent.expected = Expected::Key;
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_parsers_let_the_caller_type_plain_text() {
        let values = "- no\n- 'no'\n- !!str no\n- 010\n- 1:30\n";

        // A text that mentions `%TAG` is read as a tree.
        for comment in ["", "# %TAG\n"] {
            let json = to_json(&format!("{values}{comment}"), |text| format!("<{text}>").into()).unwrap();
            assert_eq!(json.replace('\n', ""), r#"["<no>","no","no","<010>","<1:30>"]"#, "{comment}");
        }
    }

    #[test]
    fn another_row_changes_no_value() {
        let rows = [
            "{site: own, <<: {site: default, rack: 1}}",
            "{<<: [{site: first}, {site: second}], rack: 2}",
            "{a: &x 1.10, b: *x, c: &y no, d: *y, e: &z {f: 010, g: 0x1f}, h: *z}",
            "{a: 1e3, b: .inf, c: 1_000, d: +1, e: 99999999999999999999, f: -0, g: 2001-01-01}",
            "{a: ~, b: , c: '', d: Null, e: TRUE, f: 'true', g: y}",
            "{a: !unsafe 12, b: !vault true, c: !!str 5, d: !!int '5', e: !!bool 'true'}",
            "{1: a, 1.10: b, no: c, '<<': d}",
        ];
        let first = |text: &str| {
            let json = to_json(text, as_written).unwrap();
            json::value(json::items(&json).unwrap()[0], json::Repeats::LastCounts).unwrap()
        };

        for row in rows {
            // libyaml lacks this syntax.
            assert_eq!(first(&format!("- {row}\n")), first(&format!("- {row}\n- {{ips: [::1]}}\n")), "{row}");
        }
        assert_eq!(first(&format!("- {}\n- [::1]\n", rows[0])).to_json(), r#"{"rack":1,"site":"own"}"#);
    }
}
