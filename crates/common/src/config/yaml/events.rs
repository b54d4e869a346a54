//! Reads the syntax of YAML as a stream of values, for the tree of a configuration file and for inventories,
//! which are too large for a tree.
//!
//! Nesting is limited here, so readers may recurse. Choria Provisioner and Ansible read YAML 1.1, and the parser
//! YAML 1.2. A spelling that means something else in each is an error.

use std::borrow::Cow;
use std::iter::Peekable;
use std::str::MatchIndices;

use granit_parser::{
    ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError, Span, StrInput, StructureStyle,
};

use super::{TextPosition, YamlError};

// limit: the YAML configuration: {} levels
// limit: a rules file: {} levels
// limit: an inventory: {} levels of YAML
const MAX_DEPTH: usize = 32;
/// The parser copies the prefix of a `%TAG` directive into every tag that uses it.
// limit: the YAML configuration: {bytes} for a `%TAG` line
const MAX_DIRECTIVE: usize = 1024;

const NEXT_LINE: char = '\u{85}';
/// These end a line in YAML 1.1, but are ordinary text in YAML 1.2.
const SEPARATORS: [char; 3] = [NEXT_LINE, '\u{2028}', '\u{2029}'];

/// The parser's number for an anchor (`&name`). A name that is defined again gets a new number.
pub type AnchorId = usize;

/// A scalar, an alias, or the start of a list or map.
pub struct YamlEvent<'t> {
    pub kind: EventKind<'t>,
    /// In its long form: `!!int` is `tag:yaml.org,2002:int`.
    pub tag: Option<String>,
    pub anchor: Option<AnchorId>,
    pub place: TextPosition,
}

pub enum EventKind<'t> {
    Scalar {
        text: Cow<'t, str>,
        /// It is neither quoted nor a block.
        is_plain: bool,
    },
    /// Its items follow.
    List,
    /// Its keys and values follow in turn.
    Map,
    Alias(AnchorId),
}

/// A list or map that has not ended yet.
struct OpenCollection<'t> {
    has_brackets: bool,
    anchor_name: Option<Cow<'t, str>>,
}

pub struct YamlEvents<'t> {
    text: &'t str,
    parser: Parser<'t, StrInput<'t>>,
    open: Vec<OpenCollection<'t>>,
    /// The [`SEPARATORS`] that no event has passed yet.
    separators: Peekable<MatchIndices<'t, [char; 3]>>,
}

impl<'t> YamlEvents<'t> {
    pub fn new(text: &'t str) -> Self {
        let last_line = text.rsplit('\n').next().unwrap_or_default();
        let options = granit_parser::options! {
            // These two make the parser agree with Choria Provisioner and Ansible.
            strict_indentation: false,
            block_scalar_eof_without_line_feed: !last_line.trim_start().is_empty(),
            emit_anchor_events: true,
            flow_nesting_limit: MAX_DEPTH,
            max_directive_bytes: MAX_DIRECTIVE,
        };
        let parser = Parser::new_from_str_with_options(text, options);
        Self { text, parser, open: Vec::new(), separators: text.match_indices(SEPARATORS).peekable() }
    }

    /// Starts the next document and returns its position, or `None` at the end of the text.
    pub fn next_document(&mut self) -> Result<Option<TextPosition>, YamlError> {
        while let Some((event, span)) = self.next_event()? {
            if matches!(event, Event::DocumentStart { .. }) {
                return Ok(Some(position(span)));
            }
        }
        Ok(None)
    }

    /// The next value of the innermost list, map or document, or `None` at its end.
    pub fn next_value(&mut self) -> Result<Option<YamlEvent<'t>>, YamlError> {
        let Some((event, span)) = self.next_event()? else { return Ok(None) };
        let tag = event.tag().map(|tag| [tag.handle(), tag.suffix()].concat());
        let anchor = event.anchor_id();

        // The parser reports the name and position of an anchor in an event after that of its value.
        let anchor_event = if anchor.is_some() { self.next_event()? } else { None };
        let (anchor_name, anchor_start) = match anchor_event {
            Some((Event::Anchor { name, .. }, span)) => (Some(name), Some(span.start)),
            _ => (None, None),
        };
        let start = [span.tag_start(), anchor_start].into_iter().flatten().min_by_key(Marker::index);
        let place = position(Span::new(start.unwrap_or(span.start), span.end));

        if anchor_name.is_some() && self.open.iter().any(|outer| outer.anchor_name == anchor_name) {
            let what = "this anchor has the same name as that of a list or mapping around it";
            return Err(YamlError::new(what, place, "rename one of them"));
        }

        let kind = match event {
            Event::Scalar { value, style, .. } => self.scalar(value, style, place)?,
            Event::SequenceStart { style, .. } | Event::MappingStart { style, .. } => {
                self.check_depth(1, place)?;
                self.open.push(OpenCollection { has_brackets: style == StructureStyle::Flow, anchor_name });
                if matches!(event, Event::MappingStart { .. }) { EventKind::Map } else { EventKind::List }
            }
            Event::Alias { anchor_id, .. } => EventKind::Alias(anchor_id),
            _ => {
                self.open.pop();
                return Ok(None);
            }
        };
        Ok(Some(YamlEvent { kind, tag, anchor, place }))
    }

    fn scalar(
        &self,
        text: Cow<'t, str>,
        style: ScalarStyle,
        place: TextPosition,
    ) -> Result<EventKind<'t>, YamlError> {
        let ScalarStyle::Plain { implicit: is_omitted, .. } = style else {
            return Ok(EventKind::Scalar { text, is_plain: false });
        };

        if text.starts_with('?') && self.open.last().is_some_and(|outer| outer.has_brackets) {
            let what = "inside brackets, `?` begins a key in some versions of YAML, and text in others";
            return Err(YamlError::new(what, place, "put the text in quotes, or remove the `?`"));
        }
        // The parser spells an omitted value as `~`.
        Ok(EventKind::Scalar { text: if is_omitted { "".into() } else { text }, is_plain: true })
    }

    /// Checks that a value with this many levels fits in at the current position.
    pub(super) fn check_depth(&self, levels: usize, place: TextPosition) -> Result<(), YamlError> {
        if self.open.len() + levels > MAX_DEPTH { Err(too_deep(place)) } else { Ok(()) }
    }

    fn next_event(&mut self) -> Result<Option<(Event<'t>, Span)>, YamlError> {
        let next = self.parser.next_event().transpose().map_err(|error| syntax_error(self.text, &error))?;
        if let Some((event, span)) = &next {
            self.check_separators(event, position(*span))?;
        }
        Ok(next)
    }

    /// Refuses the [`SEPARATORS`] up to the end of `event`, except where both versions of YAML give them the same
    /// meaning.
    fn check_separators(&mut self, event: &Event<'_>, place: TextPosition) -> Result<(), YamlError> {
        let end =
            if matches!(event, Event::DocumentEnd { .. }) { usize::MAX } else { place.offset + place.length };
        while let Some((offset, found)) = self.separators.next_if(|(offset, _)| *offset < end) {
            let is_quoted = offset > place.offset
                && matches!(
                    event.scalar(),
                    Some((_, ScalarStyle::SingleQuoted { .. } | ScalarStyle::DoubleQuoted { .. }))
                );
            let before = self.text.get(..offset).unwrap_or_default();
            let after = self.text.get(offset + found.len()..).unwrap_or_default();
            let touches_space =
                before.ends_with(char::is_whitespace) || after.starts_with(char::is_whitespace);

            if !is_quoted || touches_space || found.starts_with(NEXT_LINE) {
                let line = before.split('\n').count();
                let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
                return Err(YamlError::new(
                    format!(
                        "the invisible character {} ends a line in some versions of YAML",
                        found.escape_unicode()
                    ),
                    TextPosition { line, column, offset, length: found.len() },
                    r"remove it, or write it between double quotes as `\u0085`, `\u2028` or `\u2029`",
                ));
            }
        }
        Ok(())
    }
}

fn position(Span { start, end, .. }: Span) -> TextPosition {
    let offset = |marker: Marker| marker.byte_offset().unwrap_or_default();
    TextPosition {
        line: start.line(),
        column: start.col().saturating_add(1),
        offset: offset(start),
        length: offset(end).saturating_sub(offset(start)),
    }
}

fn too_deep(place: TextPosition) -> YamlError {
    let what = format!("the YAML document is nested more than {MAX_DEPTH} levels deep");
    YamlError::new(what, place, "use fewer levels")
}

fn syntax_error(text: &str, error: &ScanError) -> YamlError {
    let place = position(Span::empty(*error.marker()));
    // The parser reports this error where the scalar begins, in a line before the tab.
    let last_line = if matches!(error.kind(), ErrorKind::TabInPlainScalar) { usize::MAX } else { place.line };

    let help = match error.kind() {
        ErrorKind::UnknownAnchor => return YamlError::undefined_alias(place),
        ErrorKind::RecursionLimitExceeded => return too_deep(place),
        ErrorKind::DirectiveByteLimitExceeded { .. } => {
            let what = format!("the `%` directive is longer than {MAX_DIRECTIVE} bytes");
            return YamlError::new(what, place, "remove the directive");
        }
        ErrorKind::CommentNotSeparated => Some("put a space before `#`"),
        ErrorKind::UnexpectedCharacter { character } if character.is_control() => Some(
            r"remove the control character, or write it between double quotes as an escape such as `\x1b`",
        ),
        ErrorKind::UnknownQuotedScalarEscape => {
            Some(r"between double quotes, write a backslash as `\\`, and an apostrophe without a backslash")
        }
        _ => match tab_indent(text, last_line) {
            Some(tab) => {
                let what = "the line is indented with a tab; YAML only allows spaces";
                return YamlError::new(what, tab, "indent with spaces");
            }
            None => None,
        },
    };
    YamlError { what: format!("invalid YAML: {}", error.info()), place, help }
}

/// The first tab that indents a line, up to `last_line`. Tabs are the most common cause of a syntax error, but the
/// parser may only fail in a later line.
fn tab_indent(text: &str, last_line: usize) -> Option<TextPosition> {
    let mut offset = 0;
    for (line, content) in (1..=last_line).zip(text.split_inclusive('\n')) {
        let rest = content.trim_start_matches(' ');
        if rest.starts_with('\t') && !rest.trim().is_empty() {
            let at = content.len() - rest.len();
            return Some(TextPosition { line, column: at + 1, offset: offset + at, length: 1 });
        }
        offset += content.len();
    }
    None
}
