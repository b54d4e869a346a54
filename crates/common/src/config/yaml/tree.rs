//! Builds the tree of a YAML document from its events. Aliases can make a small file expand enormously, so
//! copies count against the limits before they are made.

use std::collections::HashMap;

use super::events::{AnchorId, EventKind, YamlEvent, YamlEvents};
use super::merge::{Entries, merged_maps, override_entries, replace_entries};
use super::scalar::{CORE_TAGS, resolve, style};
use super::{ScalarStyle, TextPosition, YamlDocument, YamlError, YamlKey, YamlNode, YamlValue};

/// How many bytes of text anchors and aliases may copy, beyond the length of the file.
// limit: the YAML configuration: copies by aliases may add {bytes} of text
// limit: a rules file: copies by aliases may add {bytes} of text
const MAX_COPIED: usize = 4 << 20;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    /// For configuration, like the library of the Choria Provisioner, whose files must keep their meaning:
    /// unknown tags are accepted, and a merge key overrides the entries before it.
    Choria,
    /// For [`super::parse_data`]: unknown tags are errors, and a map's own entries override merged ones.
    Data,
}

#[derive(Clone, Copy)]
struct NodeSize {
    nodes: usize,
    bytes: usize,
    depth: usize,
}

impl NodeSize {
    fn of(value: &YamlValue) -> Self {
        let empty = Self { nodes: 1, bytes: 0, depth: 1 };
        match value {
            YamlValue::List(items) => items.iter().fold(empty, |size, item| size.with_item(0, item)),
            YamlValue::Map(entries) => {
                entries.iter().fold(empty, |size, (key, item)| size.with_item(key.text.len(), item))
            }
            YamlValue::Text(text) => Self { nodes: 1, bytes: text.len(), depth: 0 },
            _ => Self { nodes: 1, bytes: 0, depth: 0 },
        }
    }

    fn with_item(self, key_bytes: usize, item: &YamlNode) -> Self {
        let item = Self::of(&item.value);
        Self {
            nodes: self.nodes + item.nodes,
            bytes: self.bytes + key_bytes + item.bytes,
            depth: self.depth.max(item.depth + 1),
        }
    }
}

struct TreeBuilder<'t> {
    events: YamlEvents<'t>,
    dialect: Dialect,
    anchors: HashMap<AnchorId, (YamlNode, NodeSize)>,
    max_nodes: usize,
    max_copied: usize,
    nodes: usize,
    /// The nodes of the values that anchors keep, and of the maps that merge keys rearrange. This bounds the
    /// work. A node can count several times, so the limit is a multiple of `max_nodes`.
    handled_nodes: usize,
    copied_bytes: usize,
}

pub(super) fn build(dialect: Dialect, text: &str, max_nodes: usize) -> Result<YamlDocument, YamlError> {
    let mut builder = TreeBuilder {
        events: YamlEvents::new(text),
        dialect,
        anchors: HashMap::new(),
        max_nodes,
        max_copied: text.len().saturating_add(MAX_COPIED),
        nodes: 0,
        handled_nodes: 0,
        copied_bytes: 0,
    };

    builder.events.next_document()?;
    let root = builder.items()?.pop();
    // Like in Choria Provisioner, errors after the end of the first document don't matter.
    Ok(YamlDocument { root, second: builder.events.next_document().unwrap_or_default() })
}

impl<'t> TreeBuilder<'t> {
    fn next_value(&mut self) -> Result<Option<YamlEvent<'t>>, YamlError> {
        let event = self.events.next_value()?;
        if self.dialect == Dialect::Data
            && let Some(event) = &event
            && let Some(tag) = unknown_tag(event)
        {
            let what =
                format!("the tag `{}` is not supported here", tag.replace(CORE_TAGS, "!!").escape_debug());
            let help = "remove the tag, or put text that begins with `!` in quotes";
            return Err(YamlError::new(what, event.place, help));
        }
        Ok(event)
    }

    fn node(&mut self, event: YamlEvent<'_>) -> Result<YamlNode, YamlError> {
        let place = event.place;
        let collection = |value| YamlNode { place, value, source: place, style: ScalarStyle::Plain };
        let node = match event.kind {
            EventKind::Scalar { text, is_plain } => {
                scalar(text.into(), is_plain, event.tag.as_deref(), place)
            }
            EventKind::List => collection(YamlValue::List(self.items()?)),
            EventKind::Map => collection(YamlValue::Map(self.entries()?)),
            EventKind::Alias(anchor) => self.copy_anchored(anchor, place)?,
        };

        self.nodes += 1;
        self.check_size(place)?;
        if let Some(anchor) = event.anchor {
            self.remember_anchor(anchor, &node)?;
        }
        Ok(node)
    }

    fn items(&mut self) -> Result<Vec<YamlNode>, YamlError> {
        let mut items = Vec::new();
        while let Some(event) = self.next_value()? {
            items.push(self.node(event)?);
        }
        Ok(items)
    }

    fn entries(&mut self) -> Result<Entries, YamlError> {
        let (mut own, mut merged) = (Entries::new(), Entries::new());
        while let Some(event) = self.next_value()? {
            let is_merge = matches!(&event.kind, EventKind::Scalar { text, is_plain: true } if text == "<<");
            let key = self.key(event)?;
            let Some(event) = self.next_value()? else { break };
            let value = self.node(event)?;

            if !is_merge {
                own.push((key, value));
            } else if self.dialect == Dialect::Choria {
                self.handled_nodes += own.len();
                replace_entries(&mut own, merged_maps(value)?);
            } else {
                // Reversed, because the first map takes precedence, and later entries of `merged` win.
                merged.extend(merged_maps(value)?.into_iter().rev().flatten());
            }
        }
        Ok(override_entries(merged, own))
    }

    fn key(&mut self, event: YamlEvent<'_>) -> Result<YamlKey, YamlError> {
        let place = event.place;
        match event.kind {
            EventKind::Scalar { text, is_plain } => {
                if let Some(anchor) = event.anchor {
                    self.remember_anchor(
                        anchor,
                        &scalar(text.to_string(), is_plain, event.tag.as_deref(), place),
                    )?;
                }
                Ok(YamlKey { text: text.into(), place })
            }
            // Reading a list or map first reports a syntax error in it, which is the more likely mistake.
            _ => match self.node(event)?.value {
                YamlValue::Text(text) => Ok(YamlKey { text, place }),
                _ => Err(YamlError::key_is_not_text(place)),
            },
        }
    }

    fn check_size(&self, place: TextPosition) -> Result<(), YamlError> {
        if self.nodes > self.max_nodes {
            let what = format!("the YAML document has more than {} values", self.max_nodes);
            Err(YamlError::new(what, place, "shorten the document; an alias counts as a copy of its value"))
        } else if self.copied_bytes > self.max_copied || self.handled_nodes / 8 > self.max_nodes {
            Err(YamlError::expands_too_much(place))
        } else {
            Ok(())
        }
    }

    fn remember_anchor(&mut self, anchor: AnchorId, node: &YamlNode) -> Result<(), YamlError> {
        let size = NodeSize::of(&node.value);
        self.handled_nodes += size.nodes;
        self.copied_bytes += size.bytes;
        self.check_size(node.place)?;

        self.anchors.insert(anchor, (node.clone(), size));
        Ok(())
    }

    /// The value of an alias (`*name`). Its `place` becomes that of the alias; `source` stays the anchor's.
    fn copy_anchored(&mut self, anchor: AnchorId, place: TextPosition) -> Result<YamlNode, YamlError> {
        let (node, size) = self.anchors.get(&anchor).ok_or_else(|| YamlError::undefined_alias(place))?;
        self.nodes += size.nodes;
        self.copied_bytes += size.bytes;
        self.events.check_depth(size.depth, place)?;
        self.check_size(place)?;
        Ok(YamlNode { place, ..node.clone() })
    }
}

fn scalar(text: String, is_plain: bool, tag: Option<&str>, place: TextPosition) -> YamlNode {
    let style = style(&text, is_plain, tag).unwrap_or(ScalarStyle::Text);
    YamlNode { place, value: resolve(text, is_plain, tag), source: place, style }
}

fn unknown_tag<'e>(event: &'e YamlEvent<'_>) -> Option<&'e str> {
    let tag = event.tag.as_deref()?;
    let is_known = match &event.kind {
        EventKind::List => tag.strip_prefix(CORE_TAGS) == Some("seq"),
        EventKind::Map => tag.strip_prefix(CORE_TAGS) == Some("map"),
        EventKind::Scalar { text, is_plain } => style(text, *is_plain, Some(tag)).is_some(),
        EventKind::Alias(_) => true,
    };
    (!is_known).then_some(tag)
}
