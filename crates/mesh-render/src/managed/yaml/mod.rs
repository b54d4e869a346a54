//! Edits YAML, as the [`Syntax`] with which `edit` merges keys into a file.
//!
//! A new value is copied as the template writes it, and indented for its place. Where that isn't possible, as
//! inside of brackets, it is written *inline*: on one line, in YAML's flow style.

mod read;

use super::edit::{EditResult, NodeInText, Syntax};
use super::node::{NodeBody, NodeForm, TextNode, TextReader};
use super::text::{BLANKS, SpanEdit, Spans as _, reindent};
use super::{ManagedError, MergeInput, OriginalText};

pub(super) struct YamlSyntax {
    pub replaces_top_level_keys: bool,
    /// Write new values on one line. That also works where a block would take in the comments after it.
    pub writes_inline: bool,
    /// Numbers and booleans must have the same spelling. Some readers tell `1.10` from `1.1`, and `off` from
    /// `no`.
    pub compares_spelling: bool,
}

/// Reads any YAML, as the list of its documents.
pub(super) fn documents(input: MergeInput, text: &str) -> Result<Vec<TextNode>, ManagedError> {
    read::documents(TextReader::new(input, "yaml", text))
}

fn quoted(text: &str) -> String {
    crate::template::json_string(text)
}

/// A value on one line, as it may stand in brackets.
fn inline(new: NodeInText<'_>) -> String {
    let nodes = new.node.children().iter();
    let written = new.value();
    match &new.node.body {
        NodeBody::Map(_) => {
            format!(
                "{{{}}}",
                nodes.map(|node| inline_member(new.with_node(node))).collect::<Vec<_>>().join(", ")
            )
        }
        NodeBody::List(_) => {
            format!("[{}]", nodes.map(|node| inline(new.with_node(node))).collect::<Vec<_>>().join(", "))
        }
        NodeBody::Text(text) => quoted(text),
        NodeBody::Literal(word) if written.is_empty() || written.starts_with(['*', '&']) => word.clone(),
        NodeBody::Literal(_) => written.to_owned(),
    }
}

fn inline_member(new: NodeInText<'_>) -> String {
    let is_safe =
        new.key().starts_with(['"', '\'']) || !new.key().contains([',', '[', ']', '{', '}', ':', '?', '\n']);
    format!("{}: {}", if is_safe { new.key().to_owned() } else { quoted(&new.node.name) }, inline(new))
}

/// The offset after the colon of a key.
fn after_colon(entry: NodeInText<'_>) -> usize {
    let between = entry.text.span(entry.node.key.end..entry.node.value.start);
    entry.node.key.end + between.find(':').map_or(0, |at| at + 1)
}

/// The comment on the line of a key whose value begins below it, with the blanks before it.
fn key_comment(entry: NodeInText<'_>) -> &str {
    let rest = entry.text.span(after_colon(entry)..entry.text.line_end(after_colon(entry)));
    let value = rest.trim_start();
    if value.starts_with(['|', '>']) {
        return value.trim_start_matches(|c| !BLANKS.contains(&c));
    }
    if value.starts_with('#') && entry.node.value.start > after_colon(entry) + rest.len() { rest } else { "" }
}

impl YamlSyntax {
    /// What follows the colon, for a key in this column.
    fn text_after_colon(&self, new: NodeInText<'_>, column: usize) -> String {
        let has_colon = after_colon(new) != new.node.key.end;
        // An alias is written out, because its anchor is in the template and may not be in the file.
        if self.writes_inline || new.node.any(&|node| node.form == NodeForm::Alias) || !has_colon {
            return format!(" {}", inline(new));
        }

        let written = new.text.span(after_colon(new)..new.node.value.end);
        let space = if written.is_empty() || written.starts_with(char::is_whitespace) { "" } else { " " };
        reindent(&[space, written].concat(), new.text.column(new.node.key.start), &" ".repeat(column))
    }

    /// Replaces the value of a key that isn't in brackets, and keeps the spacing and the comment of its line.
    fn replace_in_block(&self, old: NodeInText<'_>, new: NodeInText<'_>) -> SpanEdit {
        let mut tail = self.text_after_colon(new, old.text.column(old.node.key.start));

        let gap = old.text.span(after_colon(old)..old.node.value.start);
        let value = tail.trim_start_matches(BLANKS);
        let was_on_key_line = !gap.is_empty() && gap.trim_matches(BLANKS).is_empty();
        if was_on_key_line && value.line_end(0) > 0 {
            tail = [gap, value].concat();
        }

        let comment = key_comment(old);
        if self.writes_inline || key_comment(new).is_empty() {
            tail.insert_str(tail.line_end(0), comment);
        }

        // A comment after the old value stays on the line of the key.
        let mut range = after_colon(old)..old.node.value.end;
        let is_block = new.node.form == NodeForm::Lines || tail.trim_start().starts_with(['|', '>']);
        if comment.is_empty() && tail.contains('\n') && is_block {
            let rest = old.text.span(range.end..old.text.line_end(range.end));
            tail.insert_str(tail.line_end(0), rest);
            range.end += rest.len();
        }

        SpanEdit::replace(range, tail)
    }
}

/// Where a new key of a map goes: after its last value and the comments that belong to that value.
fn insertion_point(map: NodeInText<'_>, column: usize) -> usize {
    let text = map.text;
    let Some(last) = map.node.members().last() else { return text.len() };

    let mut at = text.next_line(last.value.end);
    loop {
        let line = text.span(at..text.next_line(at));
        let is_comment = line.trim_start().starts_with('#') && line.indentation(0).len() >= column;
        let belongs_to_map = is_comment || (map.parents.is_empty() && line.trim().is_empty());
        if at == text.len() || !belongs_to_map {
            return at;
        }
        at += line.len();
    }
}

impl Syntax for YamlSyntax {
    fn name(&self) -> &'static str {
        "yaml"
    }

    fn read(&self, input: MergeInput, text: &str) -> Result<TextNode, ManagedError> {
        let mut roots = documents(input, text)?.into_iter();
        let root = roots.next().filter(|root| !root.value.is_empty()).unwrap_or_default();
        match roots.next() {
            Some(second) => Err(TextReader::new(input, self.name(), text)
                .error_at("it has several documents", second.value.start)),
            None => Ok(root),
        }
    }

    fn counts_as_one_value(&self, _: NodeInText<'_>) -> bool {
        self.replaces_top_level_keys
    }

    fn lets_maps_replace_values(&self) -> bool {
        true
    }

    fn has_same_value(&self, old: NodeInText<'_>, new: NodeInText<'_>) -> bool {
        // Null may have any spelling.
        let is_spelled = matches!(new.node.body, NodeBody::Literal(_))
            && !new.node.is_empty_map_or_null()
            && new.node.form != NodeForm::Alias;
        let needs_respelling = self.compares_spelling && is_spelled && old.value() != new.value();
        old.node.has_same_meaning(new.node) && !needs_respelling
    }

    fn add(&self, map: NodeInText<'_>, new: NodeInText<'_>) -> EditResult {
        // YAML's merge key `<<` is shallow. If it provides a map of this name, ours would hide all its keys.
        if new.node.is_map()
            && !self.replaces_top_level_keys
            && let Some(merged) = map.node.member("<<")
            && merged.children().iter().chain([merged]).any(|from| from.member(&new.node.id).is_some())
        {
            return Err(ManagedError::Anchor { line: map.with_node(merged).line() });
        }

        if map.node.form == NodeForm::Inline {
            return Ok(map.node.add_inline(map.text, &inline_member(new)));
        }

        let column = map.node.members().first().map_or(0, |first| map.text.column(first.key.start));
        let lines = [&" ".repeat(column), new.key(), ":", &self.text_after_colon(new, column)].concat();
        Ok(vec![SpanEdit::lines(insertion_point(map, column), map.parents.len(), lines)])
    }

    fn replace(&self, old: NodeInText<'_>, new: NodeInText<'_>, _: Option<&OriginalText>) -> EditResult {
        if old.parents.is_empty() {
            return Ok(vec![SpanEdit::replace(old.node.value.clone(), inline(new))]);
        }

        // A block scalar that ends the file without a line ending would gain one, and so change its value, if
        // it was later restored above another key.
        let is_unended = |node: &TextNode| {
            let written = old.with_node(node).value();
            node.value.end == old.text.len()
                && written.starts_with(['|', '>'])
                && !written.span(0..written.line_end(0)).contains('-')
        };
        if old.node.any(&is_unended) {
            return Err(TextReader::new(MergeInput::Target, self.name(), old.text)
                .error_at("its last line does not end with a newline", old.text.len()));
        }

        if old.inline_parent().is_some() {
            let between = old.text.span(old.node.key.end..old.node.value.start);
            let colon = if between.contains(':') && !old.node.value.is_empty() { between } else { ": " };
            return Ok(vec![SpanEdit::replace(
                old.node.key.end..old.node.value.end,
                [colon, &inline(new)].concat(),
            )]);
        }

        Ok(vec![self.replace_in_block(old, new)])
    }

    /// The entry up to the end of its last line, and its column.
    fn save_original(&self, old: NodeInText<'_>) -> OriginalText {
        let is_inline = old.parents.is_empty() || old.inline_parent().is_some();
        let end = if is_inline { old.node.value.end } else { old.text.line_end(old.node.value.end) };
        vec![(old.text.column(old.node.key.start), old.text.span(old.node.key.start..end).to_owned())]
    }

    fn restore_original(&self, claimed: NodeInText<'_>, old: &OriginalText) -> EditResult {
        let Some((column, text)) = old.first() else { return Ok(Vec::new()) };
        let mut entry = claimed.node.entry_range();
        if claimed.parents.is_empty() {
            return Ok(vec![SpanEdit::replace_verbatim(entry, text)]);
        }

        if claimed.inline_parent().is_none() {
            entry.end = claimed.text.line_end(entry.end);
            let now = claimed.text.column(entry.start);
            let text = if now == *column { text.clone() } else { reindent(text, *column, &" ".repeat(now)) };
            return Ok(vec![SpanEdit::replace_verbatim(entry, text)]);
        }

        // The file's program may have rewritten the parent in brackets since. If the saved text would mean
        // something else there, it is converted to the inline form.
        let block = reindent(text, *column, "") + "\n";
        let bracketed = format!("{{{text}}}");
        if let Ok(original) = self.read(MergeInput::Target, &block)
            && !self.read(MergeInput::Target, &bracketed).is_ok_and(|root| root.has_same_meaning(&original))
            && let Some(node) = original.members().first()
        {
            let member = inline_member(NodeInText { text: &block, node, parents: &[] });
            return Ok(vec![SpanEdit::replace_verbatim(entry, member)]);
        }
        Ok(vec![SpanEdit::replace_verbatim(entry, text)])
    }

    fn remove(&self, claimed: NodeInText<'_>) -> Vec<SpanEdit> {
        match claimed.inline_parent() {
            Some(parent) => vec![parent.remove_inline(claimed.node)],
            None => vec![SpanEdit::remove(claimed.text.lines_of(claimed.node.entry_range()))],
        }
    }
}
