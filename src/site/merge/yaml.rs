//! The three-way merge of YAML files, which keeps the operator's comments and layout.
//!
//! [`ValueMerge`] first works out the values that the result must have, from the previous generated text
//! (`base`), the operator's `edited` copy and the `new` text. Then several ways to edit the copy are tried,
//! and the first whose result has exactly these values is used.

use std::collections::BTreeSet;
use std::ops::Range;

use quartermaster_common::config::yaml::{self, YamlError, YamlKey, YamlNode, YamlValue};
use serde_json::{Map, Value};

use super::{Merged, Side, describe_conflict, join, whole_file_conflict};

/// Parses YAML into JSON values. An empty document is an empty map.
pub(in crate::site) fn values(text: &str) -> Result<Value, YamlError> {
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

pub(in crate::site) fn flow_style(value: &Value) -> String {
    match value {
        Value::String(text) => {
            // Without quotes, a string such as `true` or `1` would be read as another type.
            let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
            if is_plain && values(text).is_ok_and(|read| read == *value) {
                text.clone()
            } else {
                // Unlike serde_json, this also escapes the characters that YAML refuses in quotes.
                quartermaster_kit::provider::Value::from(text.as_str()).to_json()
            }
        }
        Value::Array(items) => format!("[{}]", items.iter().map(flow_style).collect::<Vec<_>>().join(", ")),
        Value::Object(members) => {
            let entries: Vec<_> = members.iter().map(|(key, value)| entry(key, value)).collect();
            format!("{{{}}}", entries.join(", "))
        }
        _ => value.to_string(),
    }
}

fn entry(key: &str, value: &Value) -> String {
    format!("{}: {}", flow_style(&key.into()), flow_style(value))
}

pub(super) fn merge(base: &str, edited: &str, new: &str, winner: Side) -> Merged {
    let give_up = |why: &str| whole_file_conflict(winner.choose(edited, new), why);
    let versions = match [base, edited, new].map(values) {
        [Ok(base), Ok(edited), Ok(new)] => [base, edited, new],
        [_, Err(error), _] | [_, _, Err(error)] | [Err(error), _, _] => {
            return give_up(&format!("line {} is not valid YAML", error.place.line));
        }
    };

    let mut merge = ValueMerge { winner, conflicts: Vec::new() };
    let wanted = merge.merge_value("", versions.each_ref().map(Some)).unwrap_or_default();

    // The merges by line are preferred, because they also bring new comments along. Each result is read
    // again, because an anchor can carry a change to other keys.
    let candidates =
        [diffy::merge(base, edited, new).ok(), replace_lines(base, edited, new), rewrite(edited, &wanted)];
    match candidates.into_iter().flatten().find(|text| has_values(text, &wanted)) {
        Some(text) => Merged { text, conflicts: merge.conflicts },
        None => give_up(
            "the change can't be merged into this file, for example because a changed value has a \
             YAML anchor",
        ),
    }
}

fn has_values(text: &str, wanted: &Value) -> bool {
    let root = yaml::parse(text).ok().and_then(|document| document.root);
    root.is_some_and(|root| value_of(&root) == *wanted && !repeats_key(&root))
}

fn repeats_key(node: &YamlNode) -> bool {
    let YamlValue::Map(entries) = &node.value else { return false };

    let keys: BTreeSet<_> = entries.iter().map(|(key, _)| &key.text).collect();
    keys.len() < entries.len() || entries.iter().any(|(_, node)| repeats_key(node))
}

/// For a change that adds and removes no line: replaces each changed line, wherever it is now.
fn replace_lines(base: &str, edited: &str, new: &str) -> Option<String> {
    if base.lines().count() != new.lines().count() {
        return None;
    }

    let replacement =
        |line| base.lines().zip(new.lines()).find(|(old, _)| *old == line).map_or(line, |(_, new)| new);
    Some(join(edited.lines().map(replacement)))
}

/// Merges parsed values, and collects the conflicts.
struct ValueMerge {
    winner: Side,
    conflicts: Vec<String>,
}

impl ValueMerge {
    /// Merges the base, edited and new value at `path`. `None` stands for a key that is not set.
    fn merge_value(&mut self, path: &str, versions: [Option<&Value>; 3]) -> Option<Value> {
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
                if let Some(value) = self.merge_value(&path, versions.map(|version| version?.get(key))) {
                    merged.insert(key.clone(), value);
                }
            }
            return Some(merged.into());
        }

        if let [Some(Value::Array(base)), Some(Value::Array(edited)), Some(Value::Array(new))] = versions
            && let Some(merged) = self.merge_lists_of_maps(path, base, edited, new)
        {
            return Some(merged);
        }

        self.conflicts.push(describe_conflict(
            path,
            edited.map(flow_style).as_deref(),
            new.map(flow_style).as_deref(),
        ));
        self.winner.choose(edited, new).cloned()
    }

    /// Merges lists of maps in which items have changed in place. The operator may have added items and keys.
    fn merge_lists_of_maps(
        &mut self,
        path: &str,
        base: &[Value],
        edited: &[Value],
        new: &[Value],
    ) -> Option<Value> {
        if base.len() != new.len() {
            return None;
        }

        let mut merged = edited.to_vec();
        for (base, new) in base.iter().zip(new).filter(|(base, new)| base != new) {
            let members = base.as_object()?;
            let is_same_item =
                |item: &&mut Value| members.iter().all(|(key, value)| item.get(key) == Some(value));

            // The item must be recognisable: exactly one may have all the members that were generated.
            let mut items = merged.iter_mut().filter(is_same_item);
            let item = items.next()?;
            if items.next().is_some() {
                return None;
            }

            *item = self.merge_value(path, [Some(base), Some(&*item), Some(new)])?;
        }
        Some(merged.into())
    }
}

/// Changes a text so that it has these values.
fn rewrite(text: &str, wanted: &Value) -> Option<String> {
    let root = yaml::parse(text).ok()?.root?;
    let mut editor = Editor { lines: text.lines().collect(), edits: Vec::new() };

    let is_edited_in_place = editor.edit_block(&root, wanted);
    if !is_edited_in_place {
        // The layout is lost, but the comments are kept at the top.
        let comments = editor.lines.iter().filter_map(|line| trailing_comment(line)).map(str::to_owned);
        let entries = wanted.as_object()?.iter().map(|(key, value)| entry(key, value));
        return Some(join(comments.chain(entries)));
    }

    // From the bottom up, an edit doesn't shift the lines of those that remain.
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (range, new) in editor.edits.into_iter().rev() {
        // `splice` would panic on a range outside of the text.
        lines.get(range.clone())?;
        lines.splice(range, new);
    }
    Some(join(lines))
}

/// Collects the replacements of lines that give a text the wanted values.
struct Editor<'a> {
    lines: Vec<&'a str>,
    /// Lines and what replaces them, from top to bottom.
    edits: Vec<(Range<usize>, Vec<String>)>,
}

impl Editor<'_> {
    /// Edits a map or list that is written as an indented block. Returns false for any other value.
    fn edit_block(&mut self, node: &YamlNode, wanted: &Value) -> bool {
        let earlier = self.edits.len();
        let is_done = match (&node.value, wanted) {
            (YamlValue::Map(entries), Value::Object(wanted)) => self.edit_map(entries, wanted),
            (YamlValue::List(items), Value::Array(wanted)) => self.edit_list(items, wanted),
            _ => false,
        };

        if !is_done {
            self.edits.truncate(earlier);
        }
        is_done
    }

    /// Returns true if the node has the wanted value already, or could be edited to have it.
    fn keep_or_edit(&mut self, node: &YamlNode, wanted: &Value) -> bool {
        if value_of(node) == *wanted {
            return true;
        }
        self.edit_block(node, wanted)
    }

    /// Edits a list item by item. Returns false if its length changes, or if an item can't be edited.
    fn edit_list(&mut self, items: &[YamlNode], wanted: &[Value]) -> bool {
        if items.len() != wanted.len() {
            return false;
        }
        items.iter().zip(wanted).all(|(item, wanted)| self.keep_or_edit(item, wanted))
    }

    /// Edits a map entry by entry. Returns false if it is not an indented block, or would become empty.
    fn edit_map(&mut self, entries: &[(YamlKey, YamlNode)], wanted: &Map<String, Value>) -> bool {
        let Some((first, _)) = entries.first() else { return false };
        let Some((last, _)) = entries.last() else { return false };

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
            let is_done = match value {
                Some(value) => self.keep_or_edit(node, value),
                None => false,
            };
            if !is_done {
                self.replace(key, value);
            }
        }

        // New keys follow the last entry, with its indentation.
        let indent = self.prefix(last).replace('-', " ");
        let added = wanted.iter().filter(|(name, _)| entries.iter().all(|(key, _)| key.text != **name));
        let lines = added.map(|(key, value)| indent.clone() + &entry(key, value)).collect();
        let end = self.line_range(last).end;
        self.edits.push((end..end, lines));
        true
    }

    /// Replaces or removes an entry. Its comments move above it.
    fn replace(&mut self, key: &YamlKey, value: Option<&Value>) {
        let line_range = self.line_range(key);
        let prefix = self.prefix(key);

        let comments = self
            .lines
            .get(line_range.clone())
            .unwrap_or_default()
            .iter()
            .filter_map(|line| trailing_comment(line));
        let mut lines: Vec<_> = comments.map(|comment| prefix.replace('-', " ") + comment).collect();
        if let Some(value) = value {
            lines.push(prefix + &entry(&key.text, value));
        }
        self.edits.push((line_range, lines));
    }

    /// What precedes a key on its line.
    fn prefix(&self, key: &YamlKey) -> String {
        let line = self.lines.get(key.place.line.saturating_sub(1)).copied().unwrap_or_default();
        line.chars().take(key.place.column.saturating_sub(1)).collect()
    }

    /// The lines of a key and its value, counted from 0.
    fn line_range(&self, key: &YamlKey) -> Range<usize> {
        let depth = key.place.column.saturating_sub(1);
        let continues = |line: &str| {
            let content = line.trim_start();
            let indent = line.len() - content.len();
            // The items of a list and a closing bracket need not be indented more than their key.
            let may_align_with_key = content.starts_with("- ") || content.starts_with([']', '}']);
            indent > depth || (indent == depth && may_align_with_key)
        };

        let below = self.lines.iter().enumerate().skip(key.place.line).filter(|(_, line)| has_content(line));
        let last = below.take_while(|(_, line)| continues(line)).last();

        let start = key.place.line.saturating_sub(1);
        let end = last.map_or(key.place.line, |(index, _)| index + 1);
        start..end
    }
}

/// Whether the line is neither blank nor a comment.
fn has_content(line: &str) -> bool {
    line.trim_start().chars().next().is_some_and(|first| first != '#')
}

/// The comment at the end of a line. A `#` can also be part of a value, so the comment begins at the first
/// one where cutting the line doesn't change its meaning.
fn trailing_comment(line: &str) -> Option<&str> {
    let meaning = values(line).ok();
    let mut splits = line.match_indices('#').filter_map(|(at, _)| line.split_at_checked(at));
    splits.find(|(before, _)| values(before).ok() == meaning).map(|(_, comment)| comment)
}
