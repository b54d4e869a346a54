//! Builds the tree from the events of a parser. Copies count against the limits before they are made.

use std::collections::{HashMap, HashSet};

use super::scalar::resolve;
use super::{TextPosition, YamlDocument, YamlError, YamlKey, YamlNode, YamlValue};

const MAX_DEPTH: usize = 32;
/// How many bytes of text anchors and aliases may copy, beyond the length of the file.
const MAX_COPIED: usize = 4 << 20;

/// What both parsers report.
pub(super) enum YamlEvent {
    DocumentStart,
    DocumentEnd,
    List {
        anchor: Option<String>,
    },
    Map {
        anchor: Option<String>,
    },
    /// The end of a list or map.
    End,
    Scalar {
        text: String,
        is_plain: bool,
        tag: Option<String>,
        anchor: Option<String>,
    },
    Alias(String),
}

enum OpenNode {
    List(Vec<YamlNode>),
    /// `key` waits for its value; with `true` it is the merge key `<<`.
    Map {
        entries: Vec<(YamlKey, YamlNode)>,
        key: Option<(YamlKey, bool)>,
    },
}

#[derive(Clone, Copy, Default)]
struct NodeSize {
    nodes: usize,
    bytes: usize,
    depth: usize,
}

impl NodeSize {
    fn of(value: &YamlValue) -> Self {
        let empty = Self { nodes: 1, bytes: 0, depth: 1 };
        match value {
            YamlValue::List(items) => items.iter().fold(empty, |size, item| size.with(0, item)),
            YamlValue::Map(entries) => {
                entries.iter().fold(empty, |size, (key, item)| size.with(key.text.len(), item))
            }
            YamlValue::Text(text) => Self { nodes: 1, bytes: text.len(), depth: 0 },
            _ => Self { nodes: 1, bytes: 0, depth: 0 },
        }
    }

    fn with(self, key_bytes: usize, item: &YamlNode) -> Self {
        let item = Self::of(&item.value);
        Self {
            nodes: self.nodes + item.nodes,
            bytes: self.bytes + key_bytes + item.bytes,
            depth: self.depth.max(item.depth + 1),
        }
    }
}

#[derive(Default)]
pub(super) struct TreeBuilder<'t> {
    /// The file, without a line end that was added for the parsers.
    text: &'t str,
    open: Vec<(OpenNode, TextPosition, Option<String>)>,
    anchors: HashMap<String, (YamlValue, NodeSize, TextPosition)>,
    root: Option<YamlNode>,
    second: Option<TextPosition>,
    has_ended: bool,
    last_line: usize,
    max_nodes: usize,
    max_copied: usize,
    nodes: usize,
    /// The nodes of the values that anchors keep, and of the maps that merge keys rearrange.
    handled_nodes: usize,
    copied_bytes: usize,
}

const fn refusal(what: String, place: TextPosition, help: &'static str) -> YamlError {
    YamlError { what, place, help: Some(help) }
}

impl<'t> TreeBuilder<'t> {
    pub fn new(text: &'t str, max_nodes: usize) -> Self {
        Self { text, max_nodes, max_copied: text.len().saturating_add(MAX_COPIED), ..Self::default() }
    }

    /// The first document is complete, so later errors don't matter.
    pub const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Nothing more has to be read.
    pub const fn is_done(&self) -> bool {
        self.second.is_some()
    }

    /// The line of the last event.
    pub const fn last_line(&self) -> usize {
        self.last_line
    }

    pub fn finish(self) -> YamlDocument {
        YamlDocument { root: self.root, second: self.second }
    }

    pub fn take(&mut self, event: YamlEvent, place: TextPosition) -> Result<(), YamlError> {
        self.last_line = place.line;
        match event {
            YamlEvent::DocumentStart => self.second = self.has_ended.then_some(place),
            YamlEvent::DocumentEnd => self.has_ended = true,
            YamlEvent::List { anchor } => self.begin(OpenNode::List(Vec::new()), place, anchor)?,
            YamlEvent::Map { anchor } => {
                self.begin(OpenNode::Map { entries: Vec::new(), key: None }, place, anchor)?;
            }
            YamlEvent::End => match self.open.pop() {
                Some((OpenNode::List(items), start, anchor)) => {
                    self.add(YamlValue::List(items), start, anchor)?;
                }
                Some((OpenNode::Map { entries, .. }, start, anchor)) => {
                    self.add(YamlValue::Map(entries), start, anchor)?;
                }
                None => {}
            },
            YamlEvent::Scalar { mut text, is_plain, tag, anchor } => {
                if self.has_added_line_end(&text, place) {
                    text.pop();
                }
                if !self.needs_key() {
                    return self.add(resolve(text, is_plain, tag.as_deref()), place, anchor);
                }
                if let Some(anchor) = anchor {
                    self.keep(anchor, &resolve(text.clone(), is_plain, tag.as_deref()), place)?;
                }
                let is_merge = is_plain && text == "<<";
                self.set_key(text, is_merge, place);
            }
            YamlEvent::Alias(anchor) => match self.copy(&anchor, place)? {
                YamlNode { value: YamlValue::Text(text), .. } if self.needs_key() => {
                    self.set_key(text, false, place);
                }
                node => self.add_node(node, None)?,
            },
        }
        Ok(())
    }

    fn has_added_line_end(&self, scalar: &str, place: TextPosition) -> bool {
        let last_line = || self.text.rsplit('\n').next().map(str::trim_start).filter(|line| !line.is_empty());
        place.offset + place.length > self.text.len()
            && scalar.strip_suffix('\n').zip(last_line()).is_some_and(|(scalar, line)| scalar.ends_with(line))
    }

    fn needs_key(&self) -> bool {
        matches!(self.open.last(), Some((OpenNode::Map { key: None, .. }, ..)))
    }

    /// Keys are always strings.
    fn set_key(&mut self, text: String, is_merge: bool, place: TextPosition) {
        if let Some((OpenNode::Map { key, .. }, ..)) = self.open.last_mut() {
            *key = Some((YamlKey { text, place }, is_merge));
        }
    }

    fn begin(
        &mut self,
        what: OpenNode,
        place: TextPosition,
        anchor: Option<String>,
    ) -> Result<(), YamlError> {
        self.check(1, place)?;
        if let Some(anchor) = &anchor {
            self.anchors.remove(anchor);
        }
        self.open.push((what, place, anchor));
        Ok(())
    }

    /// Checks the limits, for a value of this depth at the current position.
    fn check(&self, depth: usize, place: TextPosition) -> Result<(), YamlError> {
        if self.open.len() + depth > MAX_DEPTH {
            let what = format!("it is nested more than {MAX_DEPTH} levels deep");
            Err(refusal(what, place, "use fewer levels"))
        } else if self.nodes > self.max_nodes {
            let what = format!("it has more than {} values", self.max_nodes);
            Err(refusal(what, place, "shorten it; an alias counts as a copy of its value"))
        } else if self.copied_bytes > self.max_copied || self.handled_nodes / 8 > self.max_nodes {
            let what = "its anchors, aliases and merge keys copy too much".to_owned();
            Err(refusal(what, place, "use fewer of them, or for smaller values"))
        } else {
            Ok(())
        }
    }

    fn keep(&mut self, anchor: String, value: &YamlValue, place: TextPosition) -> Result<(), YamlError> {
        let size = NodeSize::of(value);
        self.handled_nodes += size.nodes;
        self.copied_bytes += size.bytes;
        self.check(0, place)?;
        self.anchors.insert(anchor, (value.clone(), size, place));
        Ok(())
    }

    fn copy(&mut self, anchor: &str, place: TextPosition) -> Result<YamlNode, YamlError> {
        let Some((value, size, source)) = self.anchors.get(anchor) else {
            let what = "this alias refers to no complete value before it".to_owned();
            return Err(refusal(
                what,
                place,
                "mark the value with `&name`, or put text that begins with `*` in quotes",
            ));
        };
        self.nodes += size.nodes;
        self.copied_bytes += size.bytes;
        self.check(size.depth, place)?;
        Ok(YamlNode { place, value: value.clone(), source: *source })
    }

    fn add(
        &mut self,
        value: YamlValue,
        place: TextPosition,
        anchor: Option<String>,
    ) -> Result<(), YamlError> {
        self.add_node(YamlNode { place, value, source: place }, anchor)
    }

    fn add_node(&mut self, node: YamlNode, anchor: Option<String>) -> Result<(), YamlError> {
        let place = node.place;
        self.nodes += 1;
        self.check(0, place)?;
        if let Some(anchor) = anchor {
            self.keep(anchor, &node.value, place)?;
        }
        match self.open.last_mut() {
            Some((OpenNode::List(items), ..)) => items.push(node),
            Some((OpenNode::Map { entries, key }, ..)) => match key.take() {
                Some((_, true)) => {
                    self.handled_nodes += entries.len();
                    merge(entries, node)?;
                }
                Some((key, false)) => entries.push((key, node)),
                None => {
                    let what = "a list or map cannot be a key".to_owned();
                    return Err(refusal(what, place, "put text that begins with `{` or `[` in quotes"));
                }
            },
            None => self.root = Some(node),
        }
        Ok(())
    }
}

/// Resolves a merge key: inserts the entries of a map, or of each map in a list. Among these, the first one takes precedence.
fn merge(entries: &mut Vec<(YamlKey, YamlNode)>, node: YamlNode) -> Result<(), YamlError> {
    let maps = match node.value {
        YamlValue::List(maps) => maps,
        _ => vec![node],
    };
    let (mut names, mut merged) = (HashSet::new(), Vec::new());
    for map in maps {
        let found = match map.value {
            YamlValue::Map(found) => found,
            YamlValue::Null => continue,
            other => {
                let what = format!("`<<` needs a map, but this is {}", other.kind());
                return Err(refusal(
                    what,
                    map.place,
                    "write `<<: *name` for a map that is marked with `&name`",
                ));
            }
        };
        // Within one map, the last entry of a key counts.
        let first_new = merged.len();
        merged.extend(found.into_iter().rev().filter(|(key, _)| names.insert(key.text.clone())));
        merged.get_mut(first_new..).unwrap_or_default().reverse();
    }
    entries.retain(|(key, _)| !names.contains(&key.text));
    entries.append(&mut merged);
    Ok(())
}
