//! The lines of a text, and edits of its spans.
//!
//! A *span* is a range of byte offsets. The editors of all formats describe their changes as [`SpanEdit`]s
//! of the unchanged text; [`SpanEdits`] applies them together, with the line endings that the file has.

use std::collections::BTreeMap;
use std::ops::Range;

/// Access to a text by byte offsets. An offset that is out of range gives an empty text.
pub(super) trait Spans {
    fn span(&self, range: Range<usize>) -> &str;
    fn after(&self, at: usize) -> &str;
    /// The number of the line, from 1.
    fn line_number(&self, at: usize) -> usize;
    fn line_start(&self, at: usize) -> usize;
    /// Before the line ending.
    fn line_end(&self, at: usize) -> usize;
    /// After the line ending.
    fn next_line(&self, at: usize) -> usize;
    /// The blanks at the start of the line.
    fn indentation(&self, at: usize) -> &str;
    /// The line ending of the first line; LF if it has none.
    fn line_ending(&self) -> &'static str;

    fn column(&self, at: usize) -> usize {
        at - self.line_start(at)
    }

    /// The whole lines that contain a span.
    fn lines_of(&self, range: Range<usize>) -> Range<usize> {
        self.line_start(range.start)..self.next_line(range.end)
    }

    /// Like `lines_of`, with an empty line before them.
    fn lines_with_empty_line_before(&self, range: Range<usize>) -> Range<usize> {
        let lines = self.lines_of(range);
        let before = self.line_start(lines.start.saturating_sub(1));
        let follows_empty_line = self.line_end(before) == before;
        if follows_empty_line { before..lines.end } else { lines }
    }
}

impl Spans for str {
    fn span(&self, range: Range<usize>) -> &str {
        self.get(range).unwrap_or_default()
    }

    fn after(&self, at: usize) -> &str {
        self.get(at..).unwrap_or_default()
    }

    fn line_number(&self, at: usize) -> usize {
        self.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1
    }

    fn line_start(&self, at: usize) -> usize {
        self.span(0..self.floor_char_boundary(at)).rfind('\n').map_or(0, |end| end + 1)
    }

    fn line_end(&self, at: usize) -> usize {
        let line = self.span(at..self.next_line(at));
        at + line.strip_suffix('\n').map_or(line, |line| line.strip_suffix('\r').unwrap_or(line)).len()
    }

    fn next_line(&self, at: usize) -> usize {
        self.after(at).find('\n').map_or(self.len(), |end| at + end + 1)
    }

    fn indentation(&self, at: usize) -> &str {
        let line = self.after(self.line_start(at));
        line.span(0..line.len() - line.trim_start_matches(BLANKS).len())
    }

    fn line_ending(&self) -> &'static str {
        if self.span(0..self.next_line(0)).trim_end_matches('\n').ends_with('\r') { "\r\n" } else { "\n" }
    }
}

pub(super) const BLANKS: [char; 2] = [' ', '\t'];

/// Replaces up to `from` blanks at the start of each line but the first by `to`.
pub(super) fn reindent(text: &str, from: usize, to: &str) -> String {
    let mut lines = text.split_inclusive('\n');
    let mut out = lines.next().unwrap_or_default().to_owned();
    for line in lines {
        let rest = line.after(line.indentation(0).len().min(from));
        let is_empty = rest.line_end(0) == 0;
        if !is_empty {
            out.push_str(to);
        }
        out.push_str(rest);
    }
    out
}

/// What the new text of an edit is. Insertions at one offset are made in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EditKind {
    /// Text of the file itself, with its own line endings.
    Original,
    Span,
    /// Whole lines, the most deeply nested first.
    Lines(std::cmp::Reverse<usize>),
    /// Whole lines after an empty one.
    Paragraph,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpanEdit {
    pub range: Range<usize>,
    pub text: String,
    pub kind: EditKind,
}

impl SpanEdit {
    pub(super) fn replace(range: Range<usize>, text: impl Into<String>) -> Self {
        Self { range, text: text.into(), kind: EditKind::Span }
    }

    pub(super) fn replace_verbatim(range: Range<usize>, text: impl Into<String>) -> Self {
        Self { range, text: text.into(), kind: EditKind::Original }
    }

    pub(super) fn remove(range: Range<usize>) -> Self {
        Self::replace(range, "")
    }

    /// Inserts lines. The last one has no ending.
    pub(super) const fn lines(at: usize, depth: usize, text: String) -> Self {
        Self { range: at..at, text, kind: EditKind::Lines(std::cmp::Reverse(depth)) }
    }

    pub(super) const fn paragraph(at: usize, text: String) -> Self {
        Self { range: at..at, text, kind: EditKind::Paragraph }
    }
}

/// The place of an edit. Edits are applied in the order of these fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EditPosition {
    start: usize,
    end: usize,
    kind: EditKind,
    /// The number of edits that were added before it.
    sequence: usize,
}

/// Edits that don't overlap, each with its new text.
#[derive(Default)]
pub(super) struct SpanEdits(BTreeMap<EditPosition, String>);

impl SpanEdits {
    /// Adds all of these edits, or none if one overlaps with an earlier one.
    pub(super) fn add(&mut self, edits: Vec<SpanEdit>) -> bool {
        if edits.iter().any(|edit| self.conflicts_with(edit)) {
            return false;
        }

        for SpanEdit { range, text, kind } in edits {
            let position = EditPosition { start: range.start, end: range.end, kind, sequence: self.0.len() };
            self.0.insert(position, text);
        }
        true
    }

    fn conflicts_with(&self, edit: &SpanEdit) -> bool {
        // Several new keys may each ask for the same header, which must be added only once.
        let is_repeated = edit.kind == EditKind::Paragraph && self.0.values().any(|text| *text == edit.text);

        // Of the edits that start before this one ends, the last one reaches furthest.
        let bound = EditPosition { start: edit.range.end, end: 0, kind: EditKind::Original, sequence: 0 };
        let previous = self.0.range(..bound).next_back();
        is_repeated || previous.is_some_and(|(position, _)| position.end > edit.range.start)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn apply(self, old: &str) -> String {
        let ending = old.line_ending();
        let mut out = String::with_capacity(old.len());
        let mut at = 0;

        for (EditPosition { start, end, kind, .. }, text) in self.0 {
            out.push_str(old.span(at..start));
            at = at.max(end);

            let is_whole_lines = matches!(kind, EditKind::Lines(_) | EditKind::Paragraph);
            if is_whole_lines && !out.is_empty() {
                if !out.ends_with('\n') {
                    out.push_str(ending);
                }
                if kind == EditKind::Paragraph {
                    out.push_str(ending);
                }
            }

            match kind {
                EditKind::Original => out.push_str(&text),
                _ => out.push_str(&text.replace("\r\n", "\n").replace('\n', ending)),
            }
            if is_whole_lines {
                out.push_str(ending);
            }
        }

        out + old.after(at)
    }
}
