//! Merges the values of YAML files, and rewrites only the keys that change.

use std::collections::BTreeSet;
use std::ops::Range;

use quartermaster_runtime::config::yaml::{self, YamlError, YamlKey, YamlNode, YamlValue};
use serde_json::{Map, Value};

use super::{Merged, Side, conflict, join, whole_file};

pub(in crate::commands::site) fn values(text: &str) -> Result<Value, YamlError> {
    Ok(yaml::parse(text)?.root.as_ref().map_or_else(|| Map::new().into(), value_of))
}

fn value_of(node: &YamlNode) -> Value {
    match &node.value {
        YamlValue::Null => Value::Null,
        YamlValue::Bool(flag) => (*flag).into(),
        YamlValue::Integer(number) => (*number).into(),
        YamlValue::Float(number) => (*number).into(),
        YamlValue::Text(text) => text.as_str().into(),
        YamlValue::List(items) => items.iter().map(value_of).collect(),
        YamlValue::Map(entries) => {
            entries.iter().map(|(key, node)| (key.text.clone(), value_of(node))).collect()
        }
    }
}

/// A value on one line.
pub(in crate::commands::site) fn flow(value: &Value) -> String {
    match value {
        Value::String(text) => {
            let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
            if is_plain && values(text).is_ok_and(|read| read == *value) {
                text.clone()
            } else {
                value.to_string()
            }
        }
        Value::Array(items) => format!("[{}]", items.iter().map(flow).collect::<Vec<_>>().join(", ")),
        Value::Object(members) => {
            let entries: Vec<_> = members.iter().map(|(key, value)| entry(key, value)).collect();
            format!("{{{}}}", entries.join(", "))
        }
        _ => value.to_string(),
    }
}

fn entry(key: &str, value: &Value) -> String {
    format!("{}: {}", flow(&key.into()), flow(value))
}

pub(super) fn merge(base: &str, edited: &str, new: &str, winner: Side) -> Merged {
    let give_up = |why: &str| whole_file(winner.choose(edited, new), why);
    let versions = match [base, edited, new].map(values) {
        [Ok(base), Ok(edited), Ok(new)] => [base, edited, new],
        [_, Err(error), _] | [_, _, Err(error)] | [Err(error), _, _] => {
            return give_up(&format!("line {} is not valid YAML", error.place.line));
        }
    };

    let mut merge = ValueMerge { winner, conflicts: Vec::new() };
    let wanted = merge.value("", versions.each_ref().map(Some)).unwrap_or_default();

    // The first two also bring new comments along. Each result is read again, because an anchor can carry a change
    // to other keys.
    let candidates =
        [diffy::merge(base, edited, new).ok(), replace_lines(base, edited, new), rewrite(edited, &wanted)];
    match candidates.into_iter().flatten().find(|text| has_values(text, &wanted)) {
        Some(text) => Merged { text, conflicts: merge.conflicts },
        None => give_up("its layout can't be kept, for example because a changed value has an anchor"),
    }
}

fn has_values(text: &str, wanted: &Value) -> bool {
    let root = yaml::parse(text).ok().and_then(|document| document.root);
    root.is_some_and(|root| value_of(&root) == *wanted && !repeats_key(&root))
}

fn repeats_key(node: &YamlNode) -> bool {
    let YamlValue::Map(entries) = &node.value else { return false };
    let mut seen = BTreeSet::new();
    entries.iter().any(|(key, node)| !seen.insert(&key.text) || repeats_key(node))
}

/// For a change that adds and removes no line: replaces each changed line, wherever it is now.
fn replace_lines(base: &str, edited: &str, new: &str) -> Option<String> {
    let replacement =
        |line| base.lines().zip(new.lines()).find(|(old, _)| *old == line).map_or(line, |(_, new)| new);
    (base.lines().count() == new.lines().count()).then(|| join(edited.lines().map(replacement)))
}

struct ValueMerge {
    winner: Side,
    conflicts: Vec<String>,
}

impl ValueMerge {
    fn value(&mut self, path: &str, versions: [Option<&Value>; 3]) -> Option<Value> {
        let [base, edited, new] = versions;
        if base == new || edited == new {
            return edited.cloned();
        }
        if edited == base {
            return new.cloned();
        }

        if let [_, Some(Value::Object(edited)), Some(Value::Object(new))] = versions {
            let mut merged = Map::new();
            for key in edited.keys().chain(new.keys().filter(|key| !edited.contains_key(*key))) {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                if let Some(value) = self.value(&path, versions.map(|version| version?.get(key))) {
                    merged.insert(key.clone(), value);
                }
            }
            return Some(merged.into());
        }

        if let [Some(Value::Array(base)), Some(Value::Array(edited)), Some(Value::Array(new))] = versions
            && let Some(merged) = self.rules(path, base, edited, new)
        {
            return Some(merged);
        }

        self.conflicts.push(conflict(path, edited.map(flow).as_deref(), new.map(flow).as_deref()));
        self.winner.choose(edited, new).cloned()
    }

    /// Merges lists of maps in which items have changed in place. The operator may have added items and keys.
    fn rules(&mut self, path: &str, base: &[Value], edited: &[Value], new: &[Value]) -> Option<Value> {
        if base.len() != new.len() {
            return None;
        }

        let mut merged = edited.to_vec();
        for (base, new) in base.iter().zip(new).filter(|(base, new)| base != new) {
            let members = base.as_object()?;
            let is_same_item =
                |item: &&mut Value| members.iter().all(|(key, value)| item.get(key) == Some(value));

            let mut items = merged.iter_mut().filter(is_same_item);
            let (Some(item), None) = (items.next(), items.next()) else { return None };
            *item = self.value(path, [Some(base), Some(&*item), Some(new)])?;
        }
        Some(merged.into())
    }
}

/// Changes a text so that it has these values.
fn rewrite(text: &str, wanted: &Value) -> Option<String> {
    let root = yaml::parse(text).ok()?.root?;
    let mut editor = Editor { lines: text.lines().collect(), edits: Vec::new() };
    if !editor.block(&root, wanted) {
        let comments = editor.lines.iter().filter_map(|line| comment(line)).map(str::to_owned);
        return Some(join(comments.chain(wanted.as_object()?.iter().map(|(key, value)| entry(key, value)))));
    }

    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (range, new) in editor.edits.into_iter().rev() {
        lines.get(range.clone())?;
        lines.splice(range, new);
    }
    Some(join(lines))
}

struct Editor<'a> {
    lines: Vec<&'a str>,
    /// Lines and what replaces them, from top to bottom.
    edits: Vec<(Range<usize>, Vec<String>)>,
}

impl Editor<'_> {
    /// Edits a map or list that is written as an indented block. Returns false for any other value.
    fn block(&mut self, node: &YamlNode, wanted: &Value) -> bool {
        let earlier = self.edits.len();
        let is_done = match (&node.value, wanted) {
            (YamlValue::Map(entries), Value::Object(wanted)) => self.map(entries, wanted),
            (YamlValue::List(items), Value::Array(wanted)) if items.len() == wanted.len() => items
                .iter()
                .zip(wanted)
                .all(|(item, wanted)| value_of(item) == *wanted || self.block(item, wanted)),
            _ => false,
        };

        if !is_done {
            self.edits.truncate(earlier);
        }
        is_done
    }

    fn map(&mut self, entries: &[(YamlKey, YamlNode)], wanted: &Map<String, Value>) -> bool {
        let (Some((first, _)), Some((last, _))) = (entries.first(), entries.last()) else { return false };
        let mut above = self.lines.iter().take(first.place.line.saturating_sub(1)).rev();
        let is_in_braces =
            above.find(|line| has_content(line)).is_some_and(|line| line.trim_end().ends_with('{'));
        let keys_begin_lines =
            entries.iter().all(|(key, _)| self.prefix(key).chars().all(|c| " -".contains(c)));
        if is_in_braces || !keys_begin_lines || wanted.is_empty() {
            return false;
        }

        for (key, node) in entries {
            let value = wanted.get(&key.text);
            if !value.is_some_and(|value| value_of(node) == *value || self.block(node, value)) {
                self.replace(key, value);
            }
        }

        let indent = self.prefix(last).replace('-', " ");
        let added = wanted.iter().filter(|(name, _)| entries.iter().all(|(key, _)| key.text != **name));
        let end = self.extent(last).end;
        self.edits.push((end..end, added.map(|(key, value)| indent.clone() + &entry(key, value)).collect()));
        true
    }

    /// Replaces or removes an entry. Its comments move above it.
    fn replace(&mut self, key: &YamlKey, value: Option<&Value>) {
        let extent = self.extent(key);
        let prefix = self.prefix(key);

        let comments =
            self.lines.get(extent.clone()).unwrap_or_default().iter().filter_map(|line| comment(line));
        let mut lines: Vec<_> = comments.map(|comment| prefix.replace('-', " ") + comment).collect();
        lines.extend(value.map(|value| prefix + &entry(&key.text, value)));
        self.edits.push((extent, lines));
    }

    /// What precedes a key on its line.
    fn prefix(&self, key: &YamlKey) -> String {
        let line = self.lines.get(key.place.line.saturating_sub(1)).copied().unwrap_or_default();
        line.chars().take(key.place.column.saturating_sub(1)).collect()
    }

    /// The lines of a key and its value, counted from 0.
    fn extent(&self, key: &YamlKey) -> Range<usize> {
        let depth = key.place.column.saturating_sub(1);
        let continues = |line: &str| {
            let content = line.trim_start();
            let indent = line.len() - content.len();
            indent > depth
                || (indent == depth && (content.starts_with("- ") || content.starts_with([']', '}'])))
        };

        let below = self.lines.iter().enumerate().skip(key.place.line).filter(|(_, line)| has_content(line));
        let last = below.take_while(|(_, line)| continues(line)).last();
        key.place.line.saturating_sub(1)..last.map_or(key.place.line, |(index, _)| index + 1)
    }
}

fn has_content(line: &str) -> bool {
    line.trim_start().chars().next().is_some_and(|first| first != '#')
}

/// The end of a line without which it means the same.
fn comment(line: &str) -> Option<&str> {
    let meaning = values(line).ok();
    let mut splits = line.match_indices('#').filter_map(|(at, _)| line.split_at_checked(at));
    splits.find(|(before, _)| values(before).ok() == meaning).map(|(_, comment)| comment)
}
