//! Reads and edits TOML, as the [`Syntax`] with which `edit` merges keys into a file.
//!
//! `toml_edit` only parses; the edits are made on spans of the text. A *block* is a header with the lines of
//! its values. An array of tables counts as one value, and its blocks are the source ranges of its node. An
//! *implicit* table has no header, and exists only through those below it.
//!
//! A node's *form* is `Inline` for a value after `=`, `Lines` for a table with a header and for the root, and
//! `Dotted` for a table that exists through keys such as `a.b = 1`.

use std::ops::Range;

use toml_edit::{Document, Item, Key, Table, TableLike, Value};

use super::edit::{EditResult, NodeInText, Syntax};
use super::node::{NodeBody, NodeForm, TextNode, TextReader};
use super::text::{SpanEdit, Spans as _};
use super::{ManagedError, MergeInput, OriginalText};

pub(super) struct TomlSyntax;

/// The two kinds of [`OriginalText`]: the text after `=`, or whole blocks.
const VALUE: usize = 0;
const TABLES: usize = 1;

fn members(
    reader: &mut TextReader<'_>,
    table: &dyn TableLike,
    depth: usize,
) -> Result<NodeBody, ManagedError> {
    let mut nodes = Vec::new();
    for (name, item) in table.iter() {
        let key = table.key(name).and_then(Key::span).unwrap_or_default();
        let node = match item {
            Item::None => continue,
            Item::Value(value) => value_node(reader, value, depth + 1)?,
            Item::Table(table) => table_node(reader, table, depth + 1)?,
            Item::ArrayOfTables(tables) => {
                let tables = tables.iter().map(|table| table_node(reader, table, depth + 2));
                let mut list = TextNode {
                    body: NodeBody::List(tables.collect::<Result<_, _>>()?),
                    ..TextNode::default()
                };
                list.source_ranges = blocks(reader.text, &list);
                list
            }
        };
        nodes.push(node.named(name, key));
    }
    Ok(NodeBody::Map(nodes))
}

/// A table with a header has the span from there to its last value.
fn table_node(reader: &mut TextReader<'_>, table: &Table, depth: usize) -> Result<TextNode, ManagedError> {
    let start = table.span().unwrap_or_default().start;
    reader.count_against_limits(1, depth, start)?;

    let form = match table {
        _ if depth == 0 => NodeForm::Lines,
        _ if table.is_dotted() => NodeForm::Dotted,
        _ if table.is_implicit() => NodeForm::Implicit,
        _ => NodeForm::Lines,
    };

    let mut node = TextNode { form, body: members(reader, table, depth)?, ..TextNode::default() };
    node.value = start..direct_values(&node).map(|value| value.value.end).max().unwrap_or(start);
    Ok(node)
}

/// The members that are in the lines of this table.
fn direct_values(table: &TextNode) -> impl Iterator<Item = &TextNode> {
    table.members().iter().filter(|member| matches!(member.form, NodeForm::Inline | NodeForm::Dotted))
}

/// The headers with their values in and below a node, in order. Those with only comments between them are
/// joined.
fn blocks(text: &str, node: &TextNode) -> Vec<Range<usize>> {
    fn collect(text: &str, node: &TextNode, found: &mut Vec<Range<usize>>) {
        if node.is_map() && node.form == NodeForm::Lines {
            found.push(text.line_start(node.value.start)..text.line_end(node.value.end));
        }
        for child in node.children().iter().filter(|child| child.form != NodeForm::Inline) {
            collect(text, child, found);
        }
    }

    let mut found = Vec::new();
    collect(text, node, &mut found);
    found.sort_by_key(|block| block.start);

    let is_empty_or_comment = |line: &str| line.trim_start().chars().next().is_none_or(|c| c == '#');
    let mut joined: Vec<Range<usize>> = Vec::new();
    for block in found {
        if let Some(previous) = joined.last_mut()
            && text.span(previous.end..block.start).lines().all(is_empty_or_comment)
        {
            previous.end = block.end;
        } else {
            joined.push(block);
        }
    }
    joined
}

fn value_node(reader: &mut TextReader<'_>, value: &Value, depth: usize) -> Result<TextNode, ManagedError> {
    let span = value.span().unwrap_or_default();
    reader.count_against_limits(1, depth, span.start)?;

    let body = match value {
        Value::InlineTable(table) => members(reader, table, depth)?,
        Value::Array(items) => NodeBody::List(
            items.iter().map(|item| value_node(reader, item, depth + 1)).collect::<Result<_, _>>()?,
        ),
        // Programs differ in whether a multi-line string keeps the CRLF of its file, so that must not count
        // as a difference between values.
        Value::String(text) if reader.text.span(span.clone()).contains("\r\n") => {
            NodeBody::Text(text.value().replace("\r\n", "\n"))
        }
        Value::String(text) => NodeBody::Text(text.value().clone()),
        Value::Integer(number) => NodeBody::Literal(number.value().to_string()),
        Value::Float(number) => NodeBody::Literal(format!("{:?}", number.value())),
        Value::Boolean(flag) => NodeBody::Literal(flag.value().to_string()),
        Value::Datetime(time) => NodeBody::Literal(time.value().to_string()),
    };

    let mut node = TextNode::inline(span, body);
    if value.as_inline_table().is_some_and(toml_edit::InlineTable::is_dotted) {
        node.value.end = node.members().iter().map(|member| member.value.end).max().unwrap_or_default();
        node.form = NodeForm::Dotted;
    }
    Ok(node)
}

/// True if a string has the escape `\e` or `\x` of TOML 1.1, for which many programs reject the whole file.
pub(super) fn has_toml_1_1_escapes(text: &str, root: &TextNode) -> bool {
    root.any(&|node| {
        let written = text.span(node.value.clone());
        matches!(node.body, NodeBody::Text(_))
            && written.starts_with('"')
            && ["\\e", "\\x"].iter().any(|escape| written.replace("\\\\", "").contains(escape))
    })
}

/// Adds quotes where they are needed.
fn dotted_key<'n>(nodes: impl IntoIterator<Item = &'n TextNode>) -> String {
    let keys: Vec<String> = nodes.into_iter().map(|node| Key::new(&node.name).to_string()).collect();
    keys.join(".")
}

/// Any value, written as it may stand after `=`.
fn inline(new: NodeInText<'_>) -> String {
    let item = |node: &TextNode| inline(new.with_node(node));
    let nodes = new.node.children().iter();
    match new.node.body {
        _ if new.node.form == NodeForm::Inline => new.value().to_owned(),
        NodeBody::List(_) => format!("[{}]", nodes.map(item).collect::<Vec<_>>().join(", ")),
        _ => format!(
            "{{ {} }}",
            nodes
                .map(|node| format!("{} = {}", dotted_key([node]), item(node)))
                .collect::<Vec<_>>()
                .join(", ")
        ),
    }
}

fn joined_blocks(new: NodeInText<'_>) -> String {
    new.node.source_ranges.iter().map(|block| new.text.span(block.clone())).collect::<Vec<_>>().join("\n")
}

/// Appends a table, or an array of them, with all below it.
fn append(end: usize, new: NodeInText<'_>, path: &str, edits: &mut Vec<SpanEdit>) {
    if !new.node.is_map() {
        edits.push(SpanEdit::paragraph(end, joined_blocks(new)));
        return;
    }

    let (values, tables): (Vec<_>, Vec<_>) =
        new.node.members().iter().partition(|node| node.form == NodeForm::Inline);
    // A table that only contains other tables needs no header.
    if !values.is_empty() || tables.is_empty() {
        let lines =
            values.iter().map(|node| format!("\n{} = {}", dotted_key([*node]), new.with_node(node).value()));
        edits.push(SpanEdit::paragraph(end, format!("[{path}]{}", lines.collect::<Vec<_>>().concat())));
    }

    for table in tables {
        append(end, new.with_node(table), &format!("{path}.{}", dotted_key([table])), edits);
    }
}

/// The offset before the first header and the comments directly above it, or else the end of the text.
fn before_first_header(text: &str, tables: &[&TextNode]) -> usize {
    let members = tables.iter().flat_map(|root| root.members());
    let headers = members.flat_map(|table| blocks(text, table)).map(|block| block.start);

    let mut at = headers.min().unwrap_or(text.len());
    while at > 0 && at < text.len() && text.after(text.line_start(at - 1)).starts_with('#') {
        at = text.line_start(at - 1);
    }
    at
}

/// Adds a line to the last of these tables, which must not be implicit. `tables` begins with the root.
///
/// The line follows the table's last value, or else its header. The root has no header, and its values must
/// precede all headers. Dotted tables have none either, so their names become part of the key.
fn add_line(text: &str, tables: &[&TextNode], name: &TextNode, value: &str) -> SpanEdit {
    let header = tables.iter().rposition(|table| table.form != NodeForm::Dotted).unwrap_or_default();
    let key = dotted_key(tables.iter().skip(header + 1).copied().chain([name]));

    let last = tables.last().and_then(|table| direct_values(table).max_by_key(|value| value.value.end));
    let at = match (last, tables) {
        (Some(last), _) => text.next_line(last.value.end),
        (None, [_, .., table]) => text.next_line(table.value.start),
        (None, _) => before_first_header(text, tables),
    };

    let indentation = last.map_or("", |last| text.indentation(last.key.start));
    SpanEdit::lines(at, tables.len(), format!("{indentation}{key} = {value}"))
}

impl Syntax for TomlSyntax {
    fn name(&self) -> &'static str {
        "toml"
    }

    fn read(&self, input: MergeInput, text: &str) -> Result<TextNode, ManagedError> {
        let mut reader = TextReader::new(input, self.name(), text);
        let document = Document::parse(text).map_err(|error| {
            reader.error_at("it is not valid TOML", error.span().unwrap_or_default().start)
        })?;
        table_node(&mut reader, document.as_table(), 0)
    }

    /// A table in braces isn't merged key by key.
    fn counts_as_one_value(&self, map: NodeInText<'_>) -> bool {
        map.node.form == NodeForm::Inline
    }

    fn add(&self, map: NodeInText<'_>, new: NodeInText<'_>) -> EditResult {
        let tables = [map.parents, &[map.node]].concat();
        let path = dotted_key(tables.iter().skip(1).copied());
        // TOML doesn't allow a table in braces to be extended from outside, so the key goes into the braces.
        if let Some(at) = tables.iter().rposition(|table| table.form == NodeForm::Inline) {
            let key = dotted_key(tables.iter().skip(at + 1).copied().chain([new.node]));
            let member = format!("{key} = {}", inline(new));
            return Ok(tables.get(at).map_or_default(|table| table.add_inline(map.text, &member)));
        }

        let mut edits = Vec::new();
        if new.node.form != NodeForm::Inline {
            let new_path = dotted_key(tables.iter().skip(1).copied().chain([new.node]));
            append(map.text.len(), new, &new_path, &mut edits);
        } else if map.node.form == NodeForm::Implicit {
            // The table needs a header first. The next round adds the value.
            edits.push(SpanEdit::paragraph(map.text.len(), format!("[{path}]")));
        } else {
            edits.push(add_line(map.text, &tables, new.node, new.value()));
        }
        Ok(edits)
    }

    fn replace(&self, old: NodeInText<'_>, new: NodeInText<'_>, _: Option<&OriginalText>) -> EditResult {
        if old.node.form == NodeForm::Inline {
            return Ok(vec![SpanEdit::replace(old.node.value.clone(), inline(new))]);
        }
        if !old.node.source_ranges.is_empty() && !matches!(new.node.body, NodeBody::List(_)) {
            return Err(ManagedError::OtherKind { line: old.line() });
        }

        // A new array of tables takes the place of the old one's first block. In all other cases, the new
        // text can't stand where the old one did.
        let mut source_ranges = old.node.source_ranges.iter().cloned();
        let first = match source_ranges.next() {
            Some(first) if !new.node.source_ranges.is_empty() => first,
            // The next round adds the value.
            _ => return Ok(self.remove(old)),
        };
        let removals = source_ranges.map(|block| SpanEdit::remove(old.text.lines_of(block)));
        Ok(removals.chain([SpanEdit::replace(first, joined_blocks(new))]).collect())
    }

    fn save_original(&self, old: NodeInText<'_>) -> OriginalText {
        if old.node.form == NodeForm::Inline {
            return vec![(VALUE, old.value().to_owned())];
        }
        blocks(old.text, old.node)
            .into_iter()
            .map(|block| (TABLES, old.text.span(block).to_owned()))
            .collect()
    }

    /// Restores the text in place if the claimed node is of the same kind: a value, or an array of tables.
    /// Otherwise the node is removed, and a value returns to its table, while blocks go to the end of the
    /// file.
    fn restore_original(&self, claimed: NodeInText<'_>, old: &OriginalText) -> EditResult {
        let mut source_ranges = claimed.node.source_ranges.iter().cloned();
        let texts =
            || old.iter().map(|(_, text)| text.as_str()).collect::<Vec<_>>().join(claimed.text.line_ending());

        let new = match (old.first(), source_ranges.next()) {
            (Some((VALUE, text)), _) if claimed.node.form == NodeForm::Inline => {
                return Ok(vec![SpanEdit::replace_verbatim(claimed.node.value.clone(), text)]);
            }
            (Some((VALUE, text)), _) => add_line(claimed.text, claimed.parents, claimed.node, text),
            (_, Some(first)) => {
                let removals = source_ranges.map(|block| SpanEdit::remove(claimed.text.lines_of(block)));
                return Ok(removals.chain([SpanEdit::replace_verbatim(first, texts())]).collect());
            }
            (_, None) => SpanEdit::paragraph(claimed.text.len(), texts()),
        };
        Ok(self.remove(claimed).into_iter().chain([new]).collect())
    }

    fn remove(&self, claimed: NodeInText<'_>) -> Vec<SpanEdit> {
        let NodeInText { text, node, .. } = claimed;
        match (claimed.inline_parent(), node.form) {
            (Some(parent), _) => vec![parent.remove_inline(node)],
            (None, NodeForm::Inline) => vec![SpanEdit::remove(text.lines_of(node.entry_range()))],
            (None, NodeForm::Lines) if node.is_map() => {
                vec![SpanEdit::remove(text.lines_with_empty_line_before(node.value.clone()))]
            }
            (None, _) => node
                .source_ranges
                .iter()
                .map(|block| SpanEdit::remove(text.lines_with_empty_line_before(block.clone())))
                .collect(),
        }
    }

    fn has_no_foreign_content(&self, map: NodeInText<'_>) -> bool {
        map.node.is_map() && direct_values(map.node).next().is_none()
    }
}
