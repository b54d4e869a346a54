//! Builds the tree of a YAML document from the events of a parser. Aliases can make a small file expand
//! enormously, so copies count against the limits before they are made.

use std::collections::{HashMap, HashSet};

use super::merge::{Entries, override_entries};
use super::scalar::{CORE_TAGS, resolve, style};
use super::{ScalarStyle, TextPosition, YamlDocument, YamlError, YamlKey, YamlNode, YamlValue};

// limit: the YAML configuration: {} levels
// limit: a rules file: {} levels
const MAX_DEPTH: usize = 32;
/// How many bytes of text anchors and aliases may copy, beyond the length of the file.
// limit: the YAML configuration: copies by aliases may add {bytes} of text
// limit: a rules file: copies by aliases may add {bytes} of text
const MAX_COPIED: usize = 4 << 20;

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Dialect {
    /// For configuration, like the library of the Choria Provisioner, whose files must keep their meaning:
    /// unknown tags are accepted, and a merge key overrides the entries before it.
    #[default]
    Choria,
    /// For [`super::parse_data`]: unknown tags are errors, and a map's own entries override merged ones.
    Data,
    /// For inventories: unknown tags are accepted, and a map's own entries override merged ones.
    Inventory,
}

/// What both parsers report: the strict one, and the lenient one for files of the Choria Provisioner.
pub(super) enum YamlEvent {
    DocumentStart,
    DocumentEnd,
    List {
        tag: Option<String>,
        anchor: Option<String>,
    },
    Map {
        tag: Option<String>,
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

impl YamlEvent {
    fn unknown_tag(&self) -> Option<&str> {
        let (tag, is_known) = match self {
            Self::List { tag: Some(tag), .. } => (tag, tag.strip_prefix(CORE_TAGS) == Some("seq")),
            Self::Map { tag: Some(tag), .. } => (tag, tag.strip_prefix(CORE_TAGS) == Some("map")),
            Self::Scalar { tag: Some(tag), text, is_plain, .. } => {
                (tag, style(text, *is_plain, Some(tag)).is_some())
            }
            _ => return None,
        };
        (!is_known).then_some(tag.as_str())
    }
}

enum OpenNode {
    List(Vec<YamlNode>),
    /// `key` waits for its value; with `true` it is the merge key `<<`.
    Map {
        entries: Vec<(YamlKey, YamlNode)>,
        key: Option<(YamlKey, bool)>,
        /// From merge keys, except with [`Dialect::Choria`].
        merged: Entries,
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
    /// The lists and maps that have not ended yet, the outermost first, each with its start and its anchor.
    open: Vec<(OpenNode, TextPosition, Option<String>)>,
    anchors: HashMap<String, (YamlNode, NodeSize)>,
    dialect: Dialect,
    root: Option<YamlNode>,
    /// The start of a second document, which is not read.
    second: Option<TextPosition>,
    has_ended: bool,
    last_line: usize,
    max_nodes: usize,
    max_copied: usize,
    nodes: usize,
    /// The nodes of the values that anchors keep, and of the maps that merge keys rearrange. This bounds the
    /// work. A node can count several times, so the limit is a multiple of `max_nodes`.
    handled_nodes: usize,
    copied_bytes: usize,
}

const fn refusal(what: String, place: TextPosition, help: &'static str) -> YamlError {
    YamlError { what, place, help: Some(help) }
}

impl<'t> TreeBuilder<'t> {
    pub(super) fn new(dialect: Dialect, text: &'t str, max_nodes: usize) -> Self {
        Self {
            dialect,
            text,
            max_nodes,
            max_copied: text.len().saturating_add(MAX_COPIED),
            ..Self::default()
        }
    }

    /// The first document is complete, so later errors don't matter.
    pub(super) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Nothing more has to be read.
    pub(super) const fn is_done(&self) -> bool {
        self.second.is_some()
    }

    /// The line of the last event.
    pub(super) const fn last_line(&self) -> usize {
        self.last_line
    }

    pub(super) fn finish(self) -> YamlDocument {
        YamlDocument { root: self.root, second: self.second }
    }

    pub(super) fn take(&mut self, event: YamlEvent, place: TextPosition) -> Result<(), YamlError> {
        self.last_line = place.line;
        if self.dialect == Dialect::Data
            && let Some(tag) = event.unknown_tag()
        {
            let what =
                format!("the tag `{}` is not supported here", tag.replace(CORE_TAGS, "!!").escape_debug());
            return Err(refusal(what, place, "remove the tag, or put text that begins with `!` in quotes"));
        }

        match event {
            YamlEvent::DocumentStart => self.second = self.has_ended.then_some(place),
            YamlEvent::DocumentEnd => self.has_ended = true,
            YamlEvent::List { anchor, .. } => self.begin(OpenNode::List(Vec::new()), place, anchor)?,
            YamlEvent::Map { anchor, .. } => {
                self.begin(
                    OpenNode::Map { entries: Vec::new(), key: None, merged: Vec::new() },
                    place,
                    anchor,
                )?;
            }
            YamlEvent::End => match self.open.pop() {
                Some((OpenNode::List(items), start, anchor)) => {
                    self.add(YamlValue::List(items), start, anchor)?;
                }
                Some((OpenNode::Map { entries, merged, .. }, start, anchor)) => {
                    self.add(YamlValue::Map(override_entries(merged, entries)), start, anchor)?;
                }
                None => {}
            },
            YamlEvent::Scalar { mut text, is_plain, tag, anchor } => {
                if self.has_added_line_end(&text, place) {
                    text.pop();
                }
                let style = style(&text, is_plain, tag.as_deref()).unwrap_or(ScalarStyle::Text);
                let node = |text| YamlNode {
                    place,
                    value: resolve(text, is_plain, tag.as_deref()),
                    source: place,
                    style,
                };

                if !self.needs_key() {
                    return self.add_node(node(text), anchor);
                }

                if let Some(anchor) = anchor {
                    self.keep(anchor, &node(text.clone()))?;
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

    /// Whether a block scalar at the end of the file includes the line feed that was added for the parsers.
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

        // The name now stands for this unfinished value, so an alias inside of it must not find an earlier
        // one.
        if let Some(anchor) = &anchor {
            self.anchors.remove(anchor);
        }

        self.open.push((what, place, anchor));
        Ok(())
    }

    /// Checks the limits, for a value of this depth at the current position.
    fn check(&self, depth: usize, place: TextPosition) -> Result<(), YamlError> {
        if self.open.len() + depth > MAX_DEPTH {
            let what = format!("the YAML document is nested more than {MAX_DEPTH} levels deep");
            Err(refusal(what, place, "use fewer levels"))
        } else if self.nodes > self.max_nodes {
            let what = format!("the YAML document has more than {} values", self.max_nodes);
            Err(refusal(what, place, "shorten the document; an alias counts as a copy of its value"))
        } else if self.copied_bytes > self.max_copied || self.handled_nodes / 8 > self.max_nodes {
            let what =
                "the anchors, aliases and merge keys of the YAML document expand to too much data".to_owned();
            Err(refusal(what, place, "use fewer aliases, or use them for smaller values"))
        } else {
            Ok(())
        }
    }

    /// Remembers the value of an anchor (`&name`).
    fn keep(&mut self, anchor: String, node: &YamlNode) -> Result<(), YamlError> {
        let size = NodeSize::of(&node.value);
        self.handled_nodes += size.nodes;
        self.copied_bytes += size.bytes;
        self.check(0, node.place)?;

        self.anchors.insert(anchor, (node.clone(), size));
        Ok(())
    }

    /// The value of an alias (`*name`). Its `place` becomes that of the alias; `source` stays the anchor's.
    fn copy(&mut self, anchor: &str, place: TextPosition) -> Result<YamlNode, YamlError> {
        let Some((node, size)) = self.anchors.get(anchor) else {
            let what = "this alias refers to an anchor that is not defined earlier, or to a value that \
                contains the alias"
                .to_owned();
            return Err(refusal(
                what,
                place,
                "define the anchor with `&name` first, or put text that begins with `*` in quotes",
            ));
        };

        self.nodes += size.nodes;
        self.copied_bytes += size.bytes;
        self.check(size.depth, place)?;
        Ok(YamlNode { place, ..node.clone() })
    }

    fn add(
        &mut self,
        value: YamlValue,
        place: TextPosition,
        anchor: Option<String>,
    ) -> Result<(), YamlError> {
        self.add_node(YamlNode { place, value, source: place, style: ScalarStyle::Plain }, anchor)
    }

    fn add_node(&mut self, node: YamlNode, anchor: Option<String>) -> Result<(), YamlError> {
        let place = node.place;
        self.nodes += 1;
        self.check(0, place)?;
        if let Some(anchor) = anchor {
            self.keep(anchor, &node)?;
        }

        match self.open.last_mut() {
            Some((OpenNode::List(items), ..)) => items.push(node),
            Some((OpenNode::Map { entries, key, merged }, ..)) => match key.take() {
                Some((_, true)) if self.dialect != Dialect::Choria => {
                    // Reversed, because the first map takes precedence, and later entries of `merged` win.
                    merged.extend(merged_maps(node)?.into_iter().rev().flatten());
                }
                Some((_, true)) => {
                    self.handled_nodes += entries.len();
                    merge(entries, node)?;
                }
                Some((key, false)) => entries.push((key, node)),
                None => {
                    let what = "a list or mapping cannot be a key".to_owned();
                    return Err(refusal(what, place, "put text that begins with `{` or `[` in quotes"));
                }
            },
            None => self.root = Some(node),
        }
        Ok(())
    }
}

/// The value of a merge key: a map, or a list of maps.
fn merged_maps(node: YamlNode) -> Result<Vec<Entries>, YamlError> {
    let maps = match node.value {
        YamlValue::List(maps) => maps,
        _ => vec![node],
    };

    let entries = |map: YamlNode| match map.value {
        YamlValue::Map(found) => Ok(found),
        YamlValue::Null => Ok(Vec::new()),
        other => {
            let what = format!("the merge key `<<` needs a mapping, but the value is {}", other.kind());
            Err(refusal(what, map.place, "write `<<: *name`, where `&name` is the anchor of a mapping"))
        }
    };
    maps.into_iter().map(entries).collect()
}

/// Resolves a merge key: inserts the entries of a map, or of each map in a list. Among these, the first one
/// takes precedence.
fn merge(entries: &mut Vec<(YamlKey, YamlNode)>, node: YamlNode) -> Result<(), YamlError> {
    let (mut names, mut merged) = (HashSet::new(), Vec::new());
    for found in merged_maps(node)? {
        // Within one map, the last entry of a key counts.
        let first_new = merged.len();
        merged.extend(found.into_iter().rev().filter(|(key, _)| names.insert(key.text.clone())));
        merged.get_mut(first_new..).unwrap_or_default().reverse();
    }

    entries.retain(|(key, _)| !names.contains(&key.text));
    entries.append(&mut merged);
    Ok(())
}
