//! Converts an inventory in YAML to JSON with the same line numbers, so that `Table::parse` needs only one reader for
//! both formats and its errors still name the right line.
//!
//! A tree would need many times the memory of a large table, so the JSON is written straight from the parser's events.
//! JSON has neither aliases nor YAML's merge key `<<`, so the writer expands both, within a limit.

use std::collections::{HashMap, HashSet};

use quartermaster_common::config::TextPosition;
use quartermaster_common::config::yaml::YamlError;
use quartermaster_common::config::yaml::events::{AnchorId, EventKind, YamlEvent, YamlEvents};
use quartermaster_kit::provider::Value;
use zeroize::Zeroizing;

use super::{TableError, json};

/// How many bytes anchors and aliases may copy.
// limit: an inventory: aliases may copy {bytes}
const MAX_COPIED: usize = 64 << 20;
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
    let mut writer = JsonWriter {
        events: YamlEvents::new(text),
        plain,
        end_if_trailing_blank: text.ends_with([' ', '\t', '\r']).then_some(text.len()),
        out: Zeroizing::new(String::with_capacity(text.len() + text.len() / 2)),
        line: 1,
        anchors: HashMap::new(),
        copied: 0,
    };

    writer.document().map_err(|error| {
        let help =
            error.help.unwrap_or("indent with spaces, close all brackets, and put values with `*` in quotes");
        TableError::new(error.place.line, error.what, help)
    })?;
    Ok(writer.out)
}

struct JsonWriter<'t> {
    events: YamlEvents<'t>,
    plain: PlainScalar,
    /// The length of the text, if it ends with white space instead of a line feed.
    end_if_trailing_blank: Option<usize>,
    out: Zeroizing<String>,
    /// The line that the output has reached.
    line: usize,
    /// The JSON of each anchor, on one line.
    anchors: HashMap<AnchorId, String>,
    /// How many bytes anchors and aliases have copied so far.
    copied: usize,
}

impl JsonWriter<'_> {
    fn document(&mut self) -> Result<(), YamlError> {
        self.events.next_document()?;
        while let Some(root) = self.events.next_value()? {
            self.value(root)?;
        }

        match self.events.next_document()? {
            Some(second) => Err(YamlError::new(
                "a second YAML document starts here",
                second,
                "keep one document in the file",
            )),
            None => Ok(()),
        }
    }

    fn value(&mut self, event: YamlEvent<'_>) -> Result<(), YamlError> {
        let (start, is_typed) = (self.out.len(), is_typed(&event));
        match event.kind {
            EventKind::Scalar { text, .. } => {
                if text.ends_with('\n')
                    && self.end_if_trailing_blank == Some(event.place.offset + event.place.length)
                {
                    let what =
                        "the file ends with white space after this block, whose final line feed is ambiguous";
                    return Err(YamlError::new(what, event.place, "end the file with a line feed"));
                }
                let value = if is_typed { (self.plain)(&text) } else { text.into_owned().into() };
                self.out.push_str(&value.to_json());
            }
            EventKind::List => self.list()?,
            EventKind::Map => self.map()?,
            EventKind::Alias(anchor) => {
                let copy =
                    self.anchors.get(&anchor).ok_or_else(|| YamlError::undefined_alias(event.place))?;
                count_copy(&mut self.copied, copy, event.place)?;
                self.out.push_str(copy);
            }
        }

        if let Some(anchor) = event.anchor {
            let copy = self.written_since(start).replace('\n', "");
            count_copy(&mut self.copied, &copy, event.place)?;
            self.anchors.insert(anchor, copy);
        }
        Ok(())
    }

    fn list(&mut self) -> Result<(), YamlError> {
        self.out.push('[');
        while let Some(item) = self.events.next_value()? {
            self.separate(item.place.line);
            self.value(item)?;
        }
        self.out.push(']');
        Ok(())
    }

    fn map(&mut self) -> Result<(), YamlError> {
        let start = self.out.len();
        let mut merged = Vec::new();

        self.out.push('{');
        while let Some(key) = self.events.next_value()? {
            if matches!(&key.kind, EventKind::Scalar { text, is_plain: true } if text == "<<") {
                if key.tag.is_some() {
                    return Err(YamlError::new("the merge key `<<` has a tag", key.place, "remove the tag"));
                }
                merged.extend(self.merged_maps()?);
                continue;
            }

            self.key(key)?;
            let Some(value) = self.events.next_value()? else { break };
            self.value(value)?;
        }
        self.out.push('}');

        if !merged.is_empty() {
            self.add_missing_fields(start, &merged);
        }
        Ok(())
    }

    fn key(&mut self, mut key: YamlEvent<'_>) -> Result<(), YamlError> {
        // JSON only has strings as keys, so `1` and `true` stay text.
        if let EventKind::Scalar { is_plain, .. } = &mut key.kind {
            (*is_plain, key.tag) = (false, None);
        }

        let place = key.place;
        self.separate(place.line);
        let start = self.out.len();
        self.value(key)?;
        if !self.written_since(start).starts_with('"') {
            return Err(YamlError::key_is_not_text(place));
        }
        self.out.push(':');
        Ok(())
    }

    /// Reads the value of `<<`, and returns the JSON of each of its maps. The output is left as it was.
    fn merged_maps(&mut self) -> Result<Vec<String>, YamlError> {
        let Some(event) = self.events.next_value()? else { return Ok(Vec::new()) };
        let (start, line, place) = (self.out.len(), self.line, event.place);
        self.value(event)?;
        let merged = self.out.split_off(start).replace('\n', "");
        self.line = line;

        let maps = json::items(&merged).unwrap_or_else(|| vec![&merged]).into_iter();
        maps.filter(|map| *map != "null")
            .map(|map| {
                map.starts_with('{').then(|| map.to_owned()).ok_or_else(|| YamlError::merge_needs_map(place))
            })
            .collect()
    }

    /// Extends the map that begins at `start` and ends the output.
    fn add_missing_fields(&mut self, start: usize, merged: &[String]) {
        let own = json::members(self.written_since(start)).unwrap_or_default();
        let mut names: HashSet<String> = own.into_iter().map(|(name, _)| name.into_owned()).collect();

        // The first field that is added under a name wins, so an earlier merged map overrides a later one. Within
        // one map, the last of repeated names must win, so its fields are reversed.
        self.out.pop();
        for (name, value) in
            merged.iter().filter_map(|map| json::members(map)).flat_map(|map| map.into_iter().rev())
        {
            let comma = if names.is_empty() { "" } else { "," };
            if names.insert(name.to_string()) {
                self.out.extend([comma, &Value::from(&*name).to_json(), ":", value]);
            }
        }
        self.out.push('}');
    }

    /// Writes what precedes an item or a key in this line of the YAML. A value stays in the line of its key.
    fn separate(&mut self, line: usize) {
        if !self.out.ends_with(['[', '{']) {
            self.out.push(',');
        }
        self.out.extend(std::iter::repeat_n('\n', line.saturating_sub(self.line)));
        self.line = self.line.max(line);
    }

    fn written_since(&self, start: usize) -> &str {
        self.out.get(start..).unwrap_or_default()
    }
}

/// Whether the spelling of a scalar decides its type.
fn is_typed(event: &YamlEvent<'_>) -> bool {
    match &event.tag {
        Some(tag) => tag.strip_prefix("tag:yaml.org,2002:").is_some_and(|name| TYPE_TAGS.contains(&name)),
        None => matches!(event.kind, EventKind::Scalar { is_plain: true, .. }),
    }
}

fn count_copy(copied: &mut usize, json: &str, place: TextPosition) -> Result<(), YamlError> {
    *copied += json.len();
    if *copied > MAX_COPIED { Err(YamlError::expands_too_much(place)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json_of(yaml: &str) -> String {
        to_json(yaml, as_written).unwrap().replace('\n', "")
    }

    #[test]
    fn caller_types_plain_text() {
        let values = "- no\n- 'no'\n- !!str no\n- 010\n- 1:30\n";
        let json = to_json(values, |text| format!("<{text}>").into()).unwrap();
        assert_eq!(json.replace('\n', ""), r#"["<no>","no","no","<010>","<1:30>"]"#);
    }

    /// The expected values are those of release 0.6.0.
    #[test]
    fn rare_spellings_keep_their_meaning() {
        for (yaml, expected) in [
            ("{site: own, <<: {site: default, rack: 1}}", r#"{"site":"own","rack":1}"#),
            ("{<<: [{site: first}, {site: second}], rack: 2}", r#"{"rack":2,"site":"first"}"#),
            ("{a: &x 1.10, b: *x, c: &y no, d: *y}", r#"{"a":"1.10","b":"1.10","c":"no","d":"no"}"#),
            (
                "[1e3, .inf, 1_000, +1, 089, -0, 99999999999999999999]",
                r#"["1e3",".inf","1_000","+1","089","-0",99999999999999999999]"#,
            ),
            (
                "{a: ~, b: , c: '', d: Null, e: TRUE, f: 'true'}",
                r#"{"a":null,"b":null,"c":"","d":null,"e":true,"f":"true"}"#,
            ),
            ("[!unsafe 12, !vault true, !!str 5, !!int '5', !!str ]", r#"["12","true","5",5,""]"#),
            ("{1: a, 1.10: b, no: c, '<<': d}", r#"{"1":"a","1.10":"b","no":"c","<<":"d"}"#),
            ("ips: [::1]", r#"{"ips":["::1"]}"#),
            ("a: |\n  x", r#"{"a":"x"}"#),
            ("a: |\n  x\n", r#"{"a":"x\n"}"#),
        ] {
            assert_eq!(json_of(yaml), expected, "{yaml}");
        }
    }

    #[test]
    fn errors_name_their_line() {
        for (yaml, why) in [
            ("- a\n- {<<: 1}\n", "needs a mapping"),
            ("- a\n- !!merge <<: {a: 1}\n", "has a tag"),
            ("- a\n- {[b]: 1}\n", "cannot be a key"),
            ("- a\n- &b [*b]\n", "contains the alias"),
            ("- a\n---\n- b\n", "second YAML document"),
            ("a: |\n  x\n  ", "ends with white space"),
            ("  - a\n- b\n", "invalid YAML"),
        ] {
            let error = to_json(yaml, as_written).unwrap_err();
            assert!(error.line == 2 && error.what.contains(why), "{yaml}: {error:?}");
        }
    }
}
