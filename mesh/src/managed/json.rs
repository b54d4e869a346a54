//! Manages values in JSON files. Preserves the order of members and the exact text of other values, including numbers.

use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use super::settings::SettingsReader;
use super::{Buffer, Keys, ManagedError, MergeInput, StaleKeys};

const FORMAT: &str = "a JSON object";
const MAX_DEPTH: usize = 64;
/// Default indentation for files that have none.
const INDENT: &str = "  ";

/// Objects are parsed recursively. All other values are stored as text.
#[derive(Debug, Clone, PartialEq)]
enum JsonNode {
    Object(Vec<(String, JsonNode)>),
    Leaf(Zeroizing<String>),
}

/// The members of an object in their original order.
struct JsonMembers<'a>(Vec<(String, &'a RawValue)>);

impl<'de> serde::Deserialize<'de> for JsonMembers<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct InOrder;
        impl<'de> Visitor<'de> for InOrder {
            type Value = JsonMembers<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonMembers<'de>, A::Error> {
                let mut members = Vec::new();
                while let Some(member) = map.next_entry()? {
                    members.push(member);
                }
                Ok(JsonMembers(members))
            }
        }
        deserializer.deserialize_map(InOrder)
    }
}

fn object(text: MergeInput, json: &str, depth: usize) -> Result<Vec<(String, JsonNode)>, ManagedError> {
    let refuse = |detail, line| ManagedError::unreadable(text, FORMAT, detail, line);
    if depth > MAX_DEPTH {
        return Err(refuse("it is nested too deeply", 1));
    }
    let members: JsonMembers<'_> =
        serde_json::from_str(json).map_err(|error| refuse("it is not valid JSON", error.line().max(1)))?;
    let mut nodes: Vec<(String, JsonNode)> = Vec::new();
    for (key, value) in members.0 {
        if nodes.iter().any(|(other, _)| *other == key) {
            return Err(refuse("a member is listed twice", 1));
        }
        let node = if value.get().starts_with('{') {
            JsonNode::Object(object(text, value.get(), depth + 1)?)
        } else {
            JsonNode::Leaf(Zeroizing::new(value.get().to_owned()))
        };
        nodes.push((key, node));
    }
    Ok(nodes)
}

/// Collects all values, including those in arrays.
pub(super) fn keys(bytes: &[u8], found: &mut SettingsReader) -> Result<(), ManagedError> {
    let json = std::str::from_utf8(bytes).map_err(|_| found.refuse("it is not UTF-8", 1))?;
    if found.whose == MergeInput::Target && json.trim().is_empty() {
        return found.value("");
    }
    value_keys(json.trim(), found)
}

fn value_keys(json: &str, found: &mut SettingsReader) -> Result<(), ManagedError> {
    let broken = |error: serde_json::Error| found.refuse("it is not valid JSON", error.line().max(1));
    let members = match json.as_bytes().first() {
        Some(b'{') => serde_json::from_str::<JsonMembers<'_>>(json).map_err(broken)?.0,
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(json).map_err(broken)?;
            items.into_iter().enumerate().map(|(at, item)| (at.to_string(), item)).collect()
        }
        _ => {
            serde_json::from_str::<&RawValue>(json).map_err(broken)?;
            Vec::new()
        }
    };
    if members.is_empty() {
        return found.value(json);
    }
    for (key, value) in members {
        found.within(&key, |found| value_keys(value.get(), found))?;
    }
    Ok(())
}

fn parse(text: MergeInput, bytes: &[u8]) -> Result<JsonNode, ManagedError> {
    let json = std::str::from_utf8(bytes)
        .map_err(|_| ManagedError::unreadable(text, FORMAT, "it is not UTF-8", 1))?;
    if text == MergeInput::Target && json.trim().is_empty() {
        return Ok(JsonNode::Object(Vec::new()));
    }
    Ok(JsonNode::Object(object(text, json, 0)?))
}

impl JsonNode {
    fn members(&mut self) -> Option<&mut Vec<(String, Self)>> {
        match self {
            Self::Object(members) => Some(members),
            Self::Leaf(_) => None,
        }
    }

    fn get(&mut self, key: &str) -> Option<&mut Self> {
        self.members()?.iter_mut().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    fn at(&mut self, path: &[String]) -> Option<&mut Self> {
        path.iter().try_fold(self, |node, part| node.get(part))
    }

    /// Removes the value at `path` if `may` returns true for it.
    fn remove(&mut self, path: &[String], may: impl Fn(&Self) -> bool) {
        let Some((last, parents)) = path.split_last() else { return };
        if let Some(members) = self.at(parents).and_then(Self::members) {
            members.retain(|(name, node)| name != last || !may(node));
        }
    }

    fn is_empty_object(&self) -> bool {
        matches!(self, Self::Object(members) if members.is_empty())
    }

    fn leaves(&self, at: &[String], out: &mut Vec<(Vec<String>, Self)>) {
        match self {
            Self::Object(members) if !members.is_empty() => {
                for (key, node) in members {
                    let path: Vec<String> = at.iter().cloned().chain([key.clone()]).collect();
                    node.leaves(&path, out);
                }
            }
            leaf if !at.is_empty() => out.push((at.to_vec(), leaf.clone())),
            _ => {}
        }
    }

    /// Sets a value, and adds the containers that it creates to `ours`.
    fn set(&mut self, path: &[String], leaf: &Self, ours: &mut Keys) -> Result<(), ManagedError> {
        let detail = "a managed key is an object in only one of the two";
        let other_kind = || ManagedError::unreadable(MergeInput::Target, FORMAT, detail, 1);
        let mut node = self;
        let Some((last, parents)) = path.split_last() else { return Ok(()) };
        for (depth, part) in parents.iter().enumerate() {
            let members = node.members().ok_or_else(other_kind)?;
            if !members.iter().any(|(name, _)| name == part) {
                members.push((part.clone(), Self::Object(Vec::new())));
                ours.insert(path.iter().take(depth + 1).cloned().collect());
            }
            node = node.get(part).ok_or_else(other_kind)?;
        }
        let members = node.members().ok_or_else(other_kind)?;
        match members.iter_mut().find(|(name, _)| name == last).map(|(_, old)| (old, leaf)) {
            Some((old @ Self::Leaf(_), Self::Leaf(_))) => *old = leaf.clone(),
            Some((Self::Object(_), Self::Object(_))) => {}
            Some(_) => return Err(other_kind()),
            None => members.push((last.clone(), leaf.clone())),
        }
        Ok(())
    }

    fn print(&self, layout: &Layout, depth: usize, out: &mut Buffer) {
        let members = match self {
            Self::Leaf(text) => return out.push(text.as_bytes()),
            Self::Object(members) if members.is_empty() => return out.push(b"{}"),
            Self::Object(members) => members,
        };
        out.push(b"{");
        for (at, (key, node)) in members.iter().enumerate() {
            if at > 0 {
                out.push(b",");
            }
            layout.new_line(depth + 1, out);
            out.push(serde_json::Value::from(key.as_str()).to_string().as_bytes());
            out.push(if layout.indent.is_some() { b": ".as_slice() } else { b":" });
            node.print(layout, depth + 1, out);
        }
        layout.new_line(depth, out);
        out.push(b"}");
    }
}

struct Layout {
    /// `None` if the file is a single line.
    indent: Option<String>,
    ending: &'static str,
    ends_with_line: bool,
}

impl Layout {
    fn of(text: &str) -> Self {
        let ending = if text.contains("\r\n") { "\r\n" } else { "\n" };
        let trimmed = text.trim();
        let first = text.lines().skip(1).find(|line| !line.trim().is_empty());
        let indent = match first {
            Some(line) => {
                let indent: String = line.chars().take_while(|c| *c == ' ' || *c == '\t').collect();
                Some(if indent.is_empty() { INDENT.to_owned() } else { indent })
            }
            None if trimmed.len() > 2 => None,
            None => Some(INDENT.to_owned()),
        };
        Self { indent, ending, ends_with_line: trimmed.is_empty() || text.ends_with('\n') }
    }

    fn new_line(&self, depth: usize, out: &mut Buffer) {
        if let Some(indent) = &self.indent {
            out.push(self.ending.as_bytes());
            out.push(indent.repeat(depth).as_bytes());
        }
    }

    fn print(&self, root: &JsonNode) -> Vec<u8> {
        let mut out = Buffer::default();
        root.print(self, 0, &mut out);
        if self.ends_with_line {
            out.push(self.ending.as_bytes());
        }
        out.take()
    }
}

pub(super) fn merge(target: &[u8], fragment: &[u8], before: &Keys) -> Result<(Vec<u8>, Keys), ManagedError> {
    let mut wanted = Vec::new();
    parse(MergeInput::Fragment, fragment)?.leaves(&[], &mut wanted);
    let original = parse(MergeInput::Target, target)?;
    let mut root = original.clone();
    let leaves = wanted.iter().map(|(path, leaf)| (path.as_slice(), matches!(leaf, JsonNode::Object(_))));
    let (stale, mut ours) = StaleKeys::of(before, leaves);
    for path in &stale.leaves {
        root.remove(path, |node| matches!(node, JsonNode::Leaf(_)));
    }
    for path in stale.containers.iter().rev() {
        root.remove(path, JsonNode::is_empty_object);
    }
    for (path, leaf) in &wanted {
        root.set(path, leaf, &mut ours)?;
    }
    let is_written = !target.iter().all(u8::is_ascii_whitespace);
    if root == original && is_written {
        return Ok((target.to_vec(), ours));
    }
    let layout = Layout::of(std::str::from_utf8(target).unwrap_or_default());
    Ok((layout.print(&root), ours))
}
