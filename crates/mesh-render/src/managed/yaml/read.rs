//! Reads managed YAML files. It uses a port of libyaml, as most programs that read those files do.
//!
//! The parser's events become a tree of [`TextNode`]s with their byte ranges. An alias is a copy of its
//! anchor's value, and each copy counts against the reader's limits, so a small file can't fill the memory.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use libyaml_safer::{Event, EventData, Mark, Parser, ScalarStyle};
use quartermaster_common::config::yaml::ansible::Scalar;

use crate::managed::ManagedError;
use crate::managed::node::{NodeBody, NodeForm, TextNode, TextReader};
use crate::managed::text::Spans as _;

const INVALID: &str = "it is not valid YAML";
/// In the copy that an alias makes, this many bytes of text count as one more value.
const BYTES_PER_VALUE: usize = 64;

struct YamlReader<'a, 'p> {
    source: TextReader<'a>,
    parser: Parser<&'p [u8]>,
    anchors: BTreeMap<String, NodeBody>,
    last_event_end: usize,
}

/// Returns the root of each document.
pub(super) fn documents(source: TextReader<'_>) -> Result<Vec<TextNode>, ManagedError> {
    // The parser mishandles a block scalar in a last line without a line ending.
    let ended = [source.text, if source.text.ends_with('\n') { "" } else { "\n" }].concat();
    let mut parser = Parser::new();
    parser.set_input(ended.as_bytes());
    let mut reader = YamlReader { source, parser, anchors: BTreeMap::new(), last_event_end: 0 };

    let mut roots = Vec::new();
    loop {
        let event = reader.next()?;
        match event.data {
            EventData::StreamEnd => return Ok(roots),
            EventData::StreamStart { .. }
            | EventData::DocumentStart { .. }
            | EventData::DocumentEnd { .. } => {}
            _ => roots.push(reader.node(event, 0)?),
        }
    }
}

/// The number of values and the depth of a copy. A long text counts as several values.
fn count_and_depth(body: &NodeBody) -> (usize, usize) {
    match body {
        NodeBody::Text(text) | NodeBody::Literal(text) => (1 + text.len() / BYTES_PER_VALUE, 0),
        NodeBody::Map(nodes) | NodeBody::List(nodes) => nodes.iter().fold((1, 0), |(count, depth), node| {
            let (more, below) = count_and_depth(&node.body);
            (count + more + node.name.len() / BYTES_PER_VALUE, depth.max(below + 1))
        }),
    }
}

impl YamlReader<'_, '_> {
    fn offset(&self, mark: Mark) -> usize {
        usize::try_from(mark.index).unwrap_or(usize::MAX).min(self.source.text.len())
    }

    fn next(&mut self) -> Result<Event, ManagedError> {
        // The library panics on a few invalid texts, such as a comma directly after a tag.
        match catch_unwind(AssertUnwindSafe(|| self.parser.parse())) {
            Ok(Ok(event)) => {
                self.last_event_end = self.offset(event.end_mark);
                Ok(event)
            }
            Ok(Err(error)) => {
                let at = error.problem_mark().map_or(self.last_event_end, |mark| self.offset(mark));
                Err(self.source.error_at(INVALID, at))
            }
            Err(_) => Err(self.source.error_at(INVALID, self.last_event_end)),
        }
    }

    fn node(&mut self, event: Event, depth: usize) -> Result<TextNode, ManagedError> {
        let text = self.source.text;
        let start = self.offset(event.start_mark);
        self.source.count_against_limits(1, depth, start)?;

        let is_map = matches!(event.data, EventData::MappingStart { .. });
        let (node, anchor) = match event.data {
            EventData::Alias { anchor } => {
                let body = self
                    .anchors
                    .get(&anchor)
                    .ok_or_else(|| self.source.error_at("an alias has no anchor", start))?;
                let (count, below) = count_and_depth(body);
                self.source.count_against_limits(count, depth + below, start)?;
                (
                    TextNode {
                        form: NodeForm::Alias,
                        ..TextNode::inline(start..self.last_event_end, body.clone())
                    },
                    None,
                )
            }
            EventData::Scalar { anchor, tag, mut value, style, .. } => {
                let mut written = text.span(start..self.last_event_end);
                if matches!(style, ScalarStyle::Literal | ScalarStyle::Folded) {
                    // The line ending that `documents` has added is not a part of the value.
                    let is_unended =
                        self.last_event_end == text.len() && !written.trim_end_matches(' ').ends_with('\n');
                    if is_unended && value.ends_with('\n') {
                        value.pop();
                    }
                    written = trim_block_scalar(written, &value);
                }

                let body = match tag.as_deref() {
                    None if style == ScalarStyle::Plain => plain_scalar(value),
                    None | Some("tag:yaml.org,2002:str") => NodeBody::Text(value),
                    Some(tag) => NodeBody::Literal(format!("!<{tag}> {value}")),
                };
                (TextNode::inline(start..start + written.len(), body), anchor)
            }
            EventData::MappingStart { anchor, .. } | EventData::SequenceStart { anchor, .. } => {
                (self.collection(start, is_map, depth)?, anchor)
            }
            _ => return Err(self.source.error_at(INVALID, start)),
        };

        if let Some(anchor) = anchor {
            // The table of anchors holds a copy too.
            self.source.count_against_limits(count_and_depth(&node.body).0, depth, start)?;
            self.anchors.insert(anchor, node.body.clone());
        }
        Ok(node)
    }

    fn collection(&mut self, start: usize, is_map: bool, depth: usize) -> Result<TextNode, ManagedError> {
        let is_inline = self.source.text.span(start..self.last_event_end).ends_with(['[', '{']);
        let mut nodes: Vec<TextNode> = Vec::new();
        loop {
            let event = self.next()?;
            if matches!(event.data, EventData::MappingEnd | EventData::SequenceEnd) {
                break;
            }

            let name =
                if let EventData::Scalar { value, .. } = &event.data { Some(value.clone()) } else { None };
            let first = self.node(event, depth + 1)?;
            if !is_map {
                nodes.push(first);
                continue;
            }

            // A key that is a list, a map or an alias is not interpreted: its source text serves as its name.
            let name = name.unwrap_or_else(|| self.source.text.span(first.value.clone()).to_owned());
            let event = self.next()?;
            nodes.push(self.node(event, depth + 1)?.named(&name, first.value));
        }

        // Without brackets, the end event comes after any comments and empty lines that follow.
        let end = match nodes.last() {
            Some(last) if !is_inline => last.value.end,
            _ => self.last_event_end,
        };
        let body = if is_map { NodeBody::Map(nodes) } else { NodeBody::List(nodes) };
        Ok(TextNode {
            form: if is_inline { NodeForm::Inline } else { NodeForm::Lines },
            ..TextNode::inline(start..end, body)
        })
    }
}

/// Cuts the text of a block scalar at the end of its value's last line.
fn trim_block_scalar<'t>(written: &'t str, value: &str) -> &'t str {
    // The span includes the empty lines that follow. Only `+` makes them part of the value.
    let end = if value.ends_with("\n\n") {
        written.trim_end_matches(' ').len().saturating_sub(1)
    } else {
        written.trim_end().len()
    };

    let trimmed = written.span(0..written.line_end(end));
    trimmed.strip_suffix('\r').unwrap_or(trimmed)
}

/// A scalar without quotes is only a text if YAML 1.1 and 1.2 agree on that. Anything else is a `Literal`,
/// such as a number or a boolean, which never equals a quoted text.
fn plain_scalar(text: String) -> NodeBody {
    let word = match (Scalar::of(&text), text.as_str()) {
        (Scalar::Null, _) => "null",
        (Scalar::Bool(true), _) => "true",
        (Scalar::Bool(false), _) => "false",
        // Some readers refuse a tab.
        (_, word)
            if matches!(word, "=" | "<<") || word.contains('\t') || is_number(word) || is_date(word) =>
        {
            word
        }
        _ => return NodeBody::Text(text),
    };
    NodeBody::literal(word)
}

fn has_radix(digits: &str, radix: u32) -> bool {
    !digits.is_empty() && digits.chars().all(|c| c.is_digit(radix))
}

fn is_number(text: &str) -> bool {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return false;
    }

    let digits = unsigned.replace('_', "").to_ascii_lowercase();
    let is_base_60 = digits.split_once(':').is_some_and(|(first, rest)| {
        has_radix(first, 10)
            && rest.split(':').all(|part| {
                !part.contains(['e', '+', '-']) && part.parse().is_ok_and(|part: f64| part < 60.0)
            })
    });
    is_base_60
        || matches!(digits.as_str(), ".inf" | ".nan")
        || digits.parse::<f64>().is_ok()
        || [("0x", 16), ("0o", 8), ("0b", 2)]
            .iter()
            .any(|(prefix, radix)| digits.strip_prefix(prefix).is_some_and(|rest| has_radix(rest, *radix)))
}

fn is_date(text: &str) -> bool {
    let day = text.split(['T', 't', ' ']).next().unwrap_or_default();
    let parts: Vec<&str> = day.splitn(4, '-').collect();
    matches!(parts.as_slice(), [year, month, day] if year.len() == 4 && month.len() <= 2 && day.len() <= 2)
        && parts.iter().all(|part| has_radix(part, 10))
}
