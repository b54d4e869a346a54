//! Edits YAML.

mod read;

use super::edit::{Edited, Placed, Syntax};
use super::node::{NodeBody, NodeForm, TextNode, TextReader};
use super::text::{BLANKS, SpanEdit, Spans as _, reindent};
use super::{ManagedError, MergeInput, OldText};

pub(super) struct YamlSyntax {
    /// Each top-level key counts as one value.
    pub replaces: bool,
    /// Write new values on one line. That also works where a block would take in the comments after it.
    pub is_inline: bool,
    /// Numbers and booleans must have the same spelling. Some readers tell `1.10` from `1.1`, and `off` from `no`.
    pub is_exact: bool,
}

/// Reads any YAML, as the list of its documents.
pub(super) fn documents(whose: MergeInput, text: &str) -> Result<Vec<TextNode>, ManagedError> {
    read::documents(TextReader::new(whose, "yaml", text))
}

fn quoted(text: &str) -> String {
    crate::template::json_string(text)
}

/// A value on one line, as it may stand in brackets.
fn inline(new: Placed<'_>) -> String {
    let (nodes, written) = (new.node.children().iter(), new.value());
    match &new.node.body {
        NodeBody::Map(_) => {
            format!("{{{}}}", nodes.map(|node| inline_member(new.at(node))).collect::<Vec<_>>().join(", "))
        }
        NodeBody::List(_) => {
            format!("[{}]", nodes.map(|node| inline(new.at(node))).collect::<Vec<_>>().join(", "))
        }
        NodeBody::Text(text) => quoted(text),
        NodeBody::Word(word) if written.is_empty() || written.starts_with(['*', '&']) => word.clone(),
        NodeBody::Word(_) => written.to_owned(),
    }
}

fn inline_member(new: Placed<'_>) -> String {
    let is_safe =
        new.key().starts_with(['"', '\'']) || !new.key().contains([',', '[', ']', '{', '}', ':', '?', '\n']);
    format!("{}: {}", if is_safe { new.key().to_owned() } else { quoted(&new.node.name) }, inline(new))
}

/// The offset after the colon of a key.
fn after_colon(of: Placed<'_>) -> usize {
    let between = of.text.span(of.node.key.end..of.node.value.start);
    of.node.key.end + between.find(':').map_or(0, |at| at + 1)
}

/// The comment on the line of a key whose value begins below it, with the blanks before it.
fn key_comment(of: Placed<'_>) -> &str {
    let rest = of.text.span(after_colon(of)..of.text.line_end(after_colon(of)));
    let value = rest.trim_start();
    if value.starts_with(['|', '>']) {
        return value.trim_start_matches(|c| !BLANKS.contains(&c));
    }
    if value.starts_with('#') && of.node.value.start > after_colon(of) + rest.len() { rest } else { "" }
}

impl YamlSyntax {
    /// What follows the colon, for a key in this column.
    fn tail(&self, new: Placed<'_>, column: usize) -> String {
        if self.is_inline
            || new.node.any(&|node| node.form == NodeForm::Alias)
            || after_colon(new) == new.node.key.end
        {
            return format!(" {}", inline(new));
        }
        let written = new.text.span(after_colon(new)..new.node.value.end);
        let space = if written.is_empty() || written.starts_with(char::is_whitespace) { "" } else { " " };
        reindent(&[space, written].concat(), new.text.column(new.node.key.start), &" ".repeat(column))
    }
}

/// Where a new key of a map goes: after its last value and the comments that belong to that.
fn end_of(map: Placed<'_>, column: usize) -> usize {
    let text = map.text;
    let Some(last) = map.node.members().last() else { return text.len() };
    let mut at = text.next_line(last.value.end);
    loop {
        let line = text.span(at..text.next_line(at));
        let is_comment = line.trim_start().starts_with('#') && line.indentation(0).len() >= column;
        if at == text.len() || !(is_comment || map.parents.is_empty() && line.trim().is_empty()) {
            return at;
        }
        at += line.len();
    }
}

impl Syntax for YamlSyntax {
    fn name(&self) -> &'static str {
        "yaml"
    }

    fn read(&self, whose: MergeInput, text: &str) -> Result<TextNode, ManagedError> {
        let mut roots = documents(whose, text)?.into_iter();
        let root = roots.next().filter(|root| !root.value.is_empty()).unwrap_or_default();
        match roots.next() {
            Some(second) => Err(TextReader::new(whose, self.name(), text)
                .refuse("it has several documents", second.value.start)),
            None => Ok(root),
        }
    }

    fn is_whole(&self, _: Placed<'_>) -> bool {
        self.replaces
    }

    fn lets_maps_replace_values(&self) -> bool {
        true
    }

    fn is_same(&self, old: Placed<'_>, new: Placed<'_>) -> bool {
        let is_spelled = matches!(new.node.body, NodeBody::Word(_))
            && !new.node.is_vacant()
            && new.node.form != NodeForm::Alias;
        old.node.means(new.node) && !(self.is_exact && is_spelled && old.value() != new.value())
    }

    fn add(&self, map: Placed<'_>, new: Placed<'_>) -> Edited {
        // An own key would hide all that a merge key provides below it.
        if let Some(merged) = map.node.member("<<").filter(|_| new.node.is_map() && !self.replaces)
            && merged.children().iter().chain([merged]).any(|from| from.member(&new.node.id).is_some())
        {
            return Err(ManagedError::Anchor { line: map.at(merged).line() });
        }
        if map.node.form == NodeForm::Inline {
            return Ok(map.node.add_inline(map.text, &inline_member(new)));
        }
        let column = map.node.members().first().map_or(0, |first| map.text.column(first.key.start));
        let lines = [&" ".repeat(column), new.key(), ":", &self.tail(new, column)].concat();
        Ok(vec![SpanEdit::lines(end_of(map, column), map.parents.len(), lines)])
    }

    fn replace(&self, old: Placed<'_>, new: Placed<'_>, _: Option<&OldText>) -> Edited {
        if old.parents.is_empty() {
            return Ok(vec![SpanEdit::replace(old.node.value.clone(), inline(new))]);
        }
        // Without a line ending, such a block would mean something else if it returned above another key.
        let is_unended = |node: &TextNode| {
            let written = old.at(node).value();
            node.value.end == old.text.len()
                && written.starts_with(['|', '>'])
                && !written.span(0..written.line_end(0)).contains('-')
        };
        if old.node.any(&is_unended) {
            return Err(TextReader::new(MergeInput::Target, self.name(), old.text)
                .refuse("its last line has no ending", old.text.len()));
        }
        if old.inline_parent().is_some() {
            let between = old.text.span(old.node.key.end..old.node.value.start);
            let colon = if between.contains(':') && !old.node.value.is_empty() { between } else { ": " };
            return Ok(vec![SpanEdit::replace(
                old.node.key.end..old.node.value.end,
                [colon, &inline(new)].concat(),
            )]);
        }
        let mut tail = self.tail(new, old.text.column(old.node.key.start));
        let gap = old.text.span(after_colon(old)..old.node.value.start);
        let value = tail.trim_start_matches(BLANKS);
        if !gap.is_empty() && gap.trim_matches(BLANKS).is_empty() && value.line_end(0) > 0 {
            tail = [gap, value].concat();
        }
        let comment = key_comment(old);
        if self.is_inline || key_comment(new).is_empty() {
            tail.insert_str(tail.line_end(0), comment);
        }
        let mut range = after_colon(old)..old.node.value.end;
        // A comment after the old value stays on the line of the key.
        let rest = old.text.span(range.end..old.text.line_end(range.end));
        if comment.is_empty()
            && tail.contains('\n')
            && (new.node.form == NodeForm::Lines || tail.trim_start().starts_with(['|', '>']))
        {
            tail.insert_str(tail.line_end(0), rest);
            range.end += rest.len();
        }
        Ok(vec![SpanEdit::replace(range, tail)])
    }

    /// The entry up to the end of its last line, and its column.
    fn old_text(&self, old: Placed<'_>) -> OldText {
        let is_inline = old.parents.is_empty() || old.inline_parent().is_some();
        let end = if is_inline { old.node.value.end } else { old.text.line_end(old.node.value.end) };
        vec![(old.text.column(old.node.key.start), old.text.span(old.node.key.start..end).to_owned())]
    }

    fn restore(&self, ours: Placed<'_>, old: &OldText) -> Edited {
        let Some((column, text)) = old.first() else { return Ok(Vec::new()) };
        let mut entry = ours.node.entry();
        if ours.parents.is_empty() {
            return Ok(vec![SpanEdit::restore(entry, text)]);
        }
        if ours.inline_parent().is_none() {
            entry.end = ours.text.line_end(entry.end);
            let now = ours.text.column(entry.start);
            let text = if now == *column { text.clone() } else { reindent(text, *column, &" ".repeat(now)) };
            return Ok(vec![SpanEdit::restore(entry, text)]);
        }
        // The program may have saved a block in brackets since.
        let (block, bracketed) = (reindent(text, *column, "") + "\n", format!("{{{text}}}"));
        let was = self.read(MergeInput::Target, &block).ok();
        let fits = |was: &TextNode| self.read(MergeInput::Target, &bracketed).is_ok_and(|is| is.means(was));
        let member = was.as_ref().filter(|was| !fits(was)).and_then(|was| was.members().first());
        let text = member
            .map_or_else(|| text.clone(), |node| inline_member(Placed { text: &block, node, parents: &[] }));
        Ok(vec![SpanEdit::restore(entry, text)])
    }

    fn remove(&self, ours: Placed<'_>) -> Vec<SpanEdit> {
        let lines = || SpanEdit::remove(ours.text.lines_of(ours.node.entry()));
        vec![ours.inline_parent().map_or_else(lines, |parent| parent.remove_inline(ours.node))]
    }
}
