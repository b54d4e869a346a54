//! Reads and edits JSON, as the [`Syntax`] with which `edit` merges keys into a file.
//!
//! Only the spans of changed values are rewritten, and new members copy the layout of their neighbours.

use quartermaster_kit::json::members;
use serde_json::value::RawValue;

use super::edit::{EditResult, NodeInText, Syntax};
use super::node::{NodeBody, TextNode, TextReader};
use super::text::{SpanEdit, Spans as _, reindent};
use super::{ManagedError, MergeInput, OriginalText};

pub(super) struct JsonSyntax;

/// The offset of a value in the text from which the parser has borrowed it.
fn offset_in(text: &str, raw: &RawValue) -> usize {
    raw.get().as_ptr().addr().saturating_sub(text.as_ptr().addr())
}

/// Builds the tree of a value, with the span of each part.
fn read_node(reader: &mut TextReader<'_>, raw: &RawValue, depth: usize) -> Result<TextNode, ManagedError> {
    let json = raw.get();
    let start = offset_in(reader.text, raw);
    reader.count_against_limits(1, depth, start)?;

    let mut nodes = Vec::new();
    let body = if json.starts_with('{') {
        for (key, value) in members(json).map_err(|_| reader.error_at(INVALID, start))? {
            let at = offset_in(reader.text, key);
            let name: String = serde_json::from_str(key.get()).unwrap_or_else(|_| key.get().to_owned());
            nodes.push(read_node(reader, value, depth + 1)?.named(&name, at..at + key.get().len()));
        }
        NodeBody::Map(nodes)
    } else if json.starts_with('[') {
        for item in
            serde_json::from_str::<Vec<&RawValue>>(json).map_err(|_| reader.error_at(INVALID, start))?
        {
            nodes.push(read_node(reader, item, depth + 1)?);
        }
        NodeBody::List(nodes)
    } else {
        serde_json::from_str(json).map_or_else(|_| NodeBody::literal(json), NodeBody::Text)
    };

    Ok(TextNode::inline(start..start + json.len(), body))
}

const INVALID: &str = "it is not valid JSON";

/// How the file writes objects.
struct JsonLayout<'a> {
    /// One level of indentation; `None` to stay on the line.
    step: Option<&'a str>,
    colon: &'a str,
}

impl<'a> JsonLayout<'a> {
    /// Takes the layout from the nearest object that has a member.
    fn of(at: NodeInText<'a>) -> Self {
        let mut maps = at.parents.iter().copied().chain([at.node]).rev();
        let Some((map, last)) = maps.find_map(|map| Some((map, map.members().last()?))) else {
            return Self { step: Some("  "), colon: ": " };
        };

        let outer = at.text.indentation(map.value.start);
        let inner = at.text.indentation(last.key.start);
        let has_lines = at.text.column(last.key.start) == inner.len();
        let colon = at.text.span(last.key.end..last.value.start);
        Self {
            step: has_lines.then(|| inner.strip_prefix(outer).unwrap_or(inner)),
            colon: if colon.contains('\n') { ": " } else { colon },
        }
    }

    /// Writes an object in this layout. Other values keep the template's text, and are only indented anew.
    fn value(&self, new: NodeInText<'_>, indentation: &str) -> String {
        if new.node.members().is_empty() {
            return reindent(new.value(), new.text.indentation(new.node.value.start).len(), indentation);
        }

        let inner = [indentation, self.step.unwrap_or_default()].concat();
        let members: Vec<String> =
            new.node.members().iter().map(|node| self.member(new.with_node(node), &inner)).collect();
        match self.step {
            Some(_) => format!("{{\n{inner}{}\n{indentation}}}", members.join(&format!(",\n{inner}"))),
            None => format!("{{{}}}", members.join(if self.colon.ends_with(' ') { ", " } else { "," })),
        }
    }

    fn member(&self, new: NodeInText<'_>, indentation: &str) -> String {
        [new.key(), self.colon, &self.value(new, indentation)].concat()
    }
}

impl Syntax for JsonSyntax {
    fn name(&self) -> &'static str {
        "json"
    }

    fn read(&self, input: MergeInput, text: &str) -> Result<TextNode, ManagedError> {
        // An empty file counts as null, which `replace` then fills. An empty template is an error.
        if input == MergeInput::Target && text.trim_ascii().is_empty() {
            return Ok(TextNode::inline(0..text.len(), NodeBody::null()));
        }

        let raw = serde_json::from_str(text).map_err(|error| ManagedError::Unreadable {
            text: input,
            format: self.name(),
            detail: INVALID,
            line: error.line().max(1),
        })?;
        read_node(&mut TextReader::new(input, self.name(), text), raw, 0)
    }

    fn add(&self, map: NodeInText<'_>, new: NodeInText<'_>) -> EditResult {
        let last = map.node.members().last().map_or(0, |last| last.key.start);
        Ok(map.node.add_inline(map.text, &JsonLayout::of(map).member(new, map.text.indentation(last))))
    }

    fn replace(&self, old: NodeInText<'_>, new: NodeInText<'_>, _: Option<&OriginalText>) -> EditResult {
        let layout = JsonLayout::of(old);
        let is_empty_file = old.value().trim_ascii().is_empty();
        let value = if is_empty_file {
            layout.value(new, "") + "\n"
        } else {
            layout.value(new, old.text.indentation(old.node.key.start))
        };
        Ok(vec![SpanEdit::replace(old.node.value.clone(), value)])
    }

    fn save_original(&self, old: NodeInText<'_>) -> OriginalText {
        // Other formats save several numbered texts. JSON needs only one, and ignores its number.
        vec![(0, old.value().to_owned())]
    }

    fn restore_original(&self, claimed: NodeInText<'_>, old: &OriginalText) -> EditResult {
        // A blank old text means that the whole file was empty.
        let range = |text: &str| {
            if text.trim_ascii().is_empty() { 0..claimed.text.len() } else { claimed.node.value.clone() }
        };
        Ok(old.iter().map(|(_, text)| SpanEdit::replace_verbatim(range(text), text)).collect())
    }

    fn remove(&self, claimed: NodeInText<'_>) -> Vec<SpanEdit> {
        claimed.inline_parent().map(|parent| parent.remove_inline(claimed.node)).into_iter().collect()
    }
}
