//! The values of a text in any format, with their meanings and their places.
//!
//! The reader of each format builds a tree of [`TextNode`]s. The merge compares their meanings, and uses
//! their byte ranges to edit the text without touching its comments and layout.

use std::ops::Range;

use quartermaster_kit::provider::Number;

use super::text::{SpanEdit, Spans as _};
use super::{ManagedError, MergeInput};

// limit: a file that the engine writes or edits: {} levels
pub(super) const MAX_DEPTH: usize = 64;
// limit: a file that the engine writes or edits: {} values
pub(super) const MAX_VALUES: usize = 200_000;
/// A number keeps its spelling if expanding its exponent lengthens it by this many bytes or more.
const MAX_NUMBER_GROWTH: usize = 30;

#[derive(Debug, Clone, Default)]
pub(super) struct TextNode {
    /// The key, without quotes.
    pub name: String,
    /// The same for all spellings of the key.
    pub id: String,
    /// The key as it is written.
    pub key: Range<usize>,
    pub value: Range<usize>,
    pub form: NodeForm,
    pub body: NodeBody,
    /// The parts of an INI section or a TOML array of tables, which may be spread over the file. For an
    /// occurrence of an INI key, the text after the value, such as a comment.
    pub source_ranges: Vec<Range<usize>>,
}

#[derive(Debug, Clone)]
pub(super) enum NodeBody {
    Map(Vec<TextNode>),
    List(Vec<TextNode>),
    Text(String),
    /// A number, boolean, date or null, in its usual spelling.
    Literal(String),
}

impl Default for NodeBody {
    fn default() -> Self {
        Self::Map(Vec::new())
    }
}

impl NodeBody {
    pub(super) fn null() -> Self {
        Self::Literal("null".to_owned())
    }

    /// A decimal number in its shortest spelling, or another word as it is.
    pub(super) fn literal(text: &str) -> Self {
        let number = text
            .parse::<Number>()
            .ok()
            .filter(|number| number.as_str().len() < text.len() + MAX_NUMBER_GROWTH);
        Self::Literal(number.map_or_else(|| text.to_owned(), |number| number.normal().to_owned()))
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum NodeForm {
    /// Its members have their own lines.
    #[default]
    Lines,
    /// In brackets, or a scalar.
    Inline,
    /// A TOML table that exists only through dotted keys.
    Dotted,
    /// A TOML table that exists only through the headers below it, or an assignment that a shell may skip.
    Implicit,
    /// A YAML alias.
    Alias,
    /// A key of an INI file whose end is unclear.
    Unclear,
}

impl TextNode {
    pub(super) fn inline(value: Range<usize>, body: NodeBody) -> Self {
        Self { key: value.start..value.start, value, form: NodeForm::Inline, body, ..Self::default() }
    }

    pub(super) fn named(self, name: &str, key: Range<usize>) -> Self {
        Self { name: name.to_owned(), id: name.to_owned(), key, ..self }
    }

    pub(super) fn children(&self) -> &[Self] {
        if let NodeBody::Map(nodes) | NodeBody::List(nodes) = &self.body { nodes } else { &[] }
    }

    pub(crate) const fn is_map(&self) -> bool {
        matches!(self.body, NodeBody::Map(_))
    }

    pub(crate) fn is_empty_map_or_null(&self) -> bool {
        match &self.body {
            NodeBody::Map(members) => members.is_empty(),
            NodeBody::Literal(word) => word == "null",
            _ => false,
        }
    }

    pub(super) fn members(&self) -> &[Self] {
        if self.is_map() { self.children() } else { &[] }
    }

    pub(super) fn member(&self, id: &str) -> Option<&Self> {
        self.members().iter().find(|member| member.id == id)
    }

    /// From its key to the end of its value.
    pub(super) const fn entry_range(&self) -> Range<usize> {
        self.key.start..self.value.end
    }

    /// Ignores the order of a map's members.
    pub(super) fn has_same_meaning(&self, other: &Self) -> bool {
        fn sorted(members: &[TextNode]) -> Vec<&TextNode> {
            let mut members: Vec<&TextNode> = members.iter().collect();
            members.sort_by_key(|member| &member.id);
            members
        }

        match (&self.body, &other.body) {
            (NodeBody::Text(a), NodeBody::Text(b)) | (NodeBody::Literal(a), NodeBody::Literal(b)) => a == b,
            (NodeBody::List(a), NodeBody::List(b)) => {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.has_same_meaning(b))
            }
            (NodeBody::Map(a), NodeBody::Map(b)) => {
                a.len() == b.len()
                    && sorted(a).iter().zip(sorted(b)).all(|(a, b)| a.id == b.id && a.has_same_meaning(b))
            }
            _ => false,
        }
    }

    /// True if this node or one below it passes the test.
    pub(super) fn any(&self, test: &impl Fn(&Self) -> bool) -> bool {
        test(self) || self.children().iter().any(|child| child.any(test))
    }

    /// Removes a member of this map in brackets, with one comma.
    pub(crate) fn remove_inline(&self, member: &Self) -> SpanEdit {
        let members = self.children();
        let at = members.partition_point(|other| other.key.start < member.key.start);
        let previous = at.checked_sub(1).and_then(|at| members.get(at));

        SpanEdit::remove(match (previous, members.get(at + 1)) {
            (Some(previous), _) => previous.value.end..member.value.end,
            (None, Some(next)) => member.key.start..next.key.start,
            (None, None) => self.value.start + 1..self.value.end.saturating_sub(1),
        })
    }

    /// Adds a member to this map in brackets, which must not be empty. The member gets its own line if the
    /// last one has its own.
    pub(crate) fn add_inline(&self, text: &str, member: &str) -> Vec<SpanEdit> {
        let Some(last) = self.children().last() else { return Vec::new() };
        let indentation = text.indentation(last.key.start);
        let space = if text.column(last.key.start) == indentation.len() {
            format!("\n{indentation}")
        } else {
            // On one line, follow the style of the last member: a blank after its `:` or `=` means one after
            // the comma too.
            let spaced = text.span(last.key.start.saturating_sub(1)..last.value.start).ends_with(' ');
            if spaced { " " } else { "" }.to_owned()
        };
        vec![SpanEdit::replace(last.value.end..last.value.end, format!(",{space}{member}"))]
    }
}

/// A text while it is read, with the number of its values so far.
pub(super) struct TextReader<'a> {
    pub text: &'a str,
    input: MergeInput,
    format: &'static str,
    count: usize,
}

impl<'a> TextReader<'a> {
    pub(super) const fn new(input: MergeInput, format: &'static str, text: &'a str) -> Self {
        Self { text, input, format, count: 0 }
    }

    pub(super) fn error_at(&self, detail: &'static str, at: usize) -> ManagedError {
        ManagedError::Unreadable {
            text: self.input,
            format: self.format,
            detail,
            line: self.text.line_number(at),
        }
    }

    pub(super) fn count_against_limits(
        &mut self,
        values: usize,
        depth: usize,
        at: usize,
    ) -> Result<(), ManagedError> {
        self.count += values;
        if depth > MAX_DEPTH {
            return Err(self.error_at("it is nested too deeply", at));
        }
        if self.count > MAX_VALUES { Err(self.error_at("it has too many keys", at)) } else { Ok(()) }
    }
}
