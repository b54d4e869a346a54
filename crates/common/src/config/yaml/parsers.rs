//! The two parsers of the syntax.
//!
//! saphyr follows YAML 1.2 strictly. The Choria Provisioner uses a port of libyaml, which tolerates much that
//! people write, such as a closing bracket in the first column or a tab after a colon, and lacks some of YAML
//! 1.2. A file that either one reads is accepted.

use std::panic::{AssertUnwindSafe, catch_unwind};

use libyaml_safer::{EventData, Mark};
use saphyr_parser::{Event, Marker, ScalarStyle};

use super::tree::{TreeBuilder, YamlEvent};
use super::{TextPosition, YamlError};

fn syntax_error(what: &str, place: TextPosition) -> YamlError {
    YamlError { what: format!("invalid YAML: {what}"), place, help: None }
}

/// Refuses a long `%TAG` directive. Both parsers copy its prefix into every tag that uses it, so a small file
/// could take a lot of memory.
pub(super) fn check_tag_prefixes(text: &str) -> Result<(), YamlError> {
    // limit: the YAML configuration: {bytes} for a `%TAG` line
    const MAX_DIRECTIVE: usize = 1024;

    let mut offset = 0;
    for (line, content) in (1..).zip(text.split_inclusive(['\n', '\r'])) {
        if content.len() > MAX_DIRECTIVE && content.trim_start_matches('\u{feff}').starts_with("%TAG") {
            return Err(YamlError {
                what: format!("the `%TAG` directive is longer than {MAX_DIRECTIVE} bytes"),
                place: TextPosition { line, column: 1, offset, length: 1 },
                help: Some("remove the directive"),
            });
        }
        offset += content.len();
    }
    Ok(())
}

pub(super) fn read_strictly(text: &str, tree: &mut TreeBuilder<'_>) -> Result<(), YamlError> {
    // The parser counts characters, but positions are in bytes.
    let offsets: Vec<usize> =
        if text.is_ascii() { Vec::new() } else { text.char_indices().map(|(at, _)| at).collect() };
    let offset = |mark: Marker| {
        if offsets.is_empty() {
            mark.index().min(text.len())
        } else {
            offsets.get(mark.index()).copied().unwrap_or(text.len())
        }
    };
    let place = |start: Marker, end: Marker| TextPosition {
        line: start.line(),
        column: start.col().saturating_add(1),
        offset: offset(start),
        length: offset(end).saturating_sub(offset(start)),
    };
    let named = |anchor: usize| (anchor > 0).then(|| anchor.to_string());

    let mut parser = saphyr_parser::Parser::new_from_str(text);
    while let Some(next) = parser.next_event().filter(|_| !tree.is_done()) {
        let (event, span) = match next {
            Ok(found) => found,
            // Only the first document is used, so errors after its end don't matter.
            Err(_) if tree.has_ended() => break,
            Err(error) => return Err(syntax_error(error.info(), place(*error.marker(), *error.marker()))),
        };

        let event = match event {
            Event::DocumentStart(_) => YamlEvent::DocumentStart,
            Event::DocumentEnd => YamlEvent::DocumentEnd,
            Event::SequenceStart(anchor, tag) => YamlEvent::List {
                anchor: named(anchor),
                tag: tag.map(|tag| format!("{}{}", tag.handle, tag.suffix)),
            },
            Event::MappingStart(anchor, tag) => YamlEvent::Map {
                anchor: named(anchor),
                tag: tag.map(|tag| format!("{}{}", tag.handle, tag.suffix)),
            },
            Event::SequenceEnd | Event::MappingEnd => YamlEvent::End,
            Event::Scalar(text, style, anchor, tag) => YamlEvent::Scalar {
                text: text.into_owned(),
                is_plain: style == ScalarStyle::Plain,
                tag: tag.map(|tag| format!("{}{}", tag.handle, tag.suffix)),
                anchor: named(anchor),
            },
            Event::Alias(anchor) => YamlEvent::Alias(anchor.to_string()),
            Event::StreamEnd => break,
            _ => continue,
        };

        tree.take(event, place(span.start, span.end))?;
    }
    Ok(())
}

/// Go's library reads `\'` between double quotes as an apostrophe, but ours refuse it. This replaces it by
/// `\a` (bell), which has the same length and so keeps all positions; the caller turns the bells back.
/// Returns `None` if nothing was replaced.
fn with_bells_for_apostrophes(text: &str) -> Option<String> {
    const MAX_ESCAPES: usize = 100;

    let first_error = |text: &str| {
        let mut parser = libyaml_safer::Parser::new();
        parser.set_input(text.as_bytes());
        loop {
            match catch_unwind(AssertUnwindSafe(|| parser.parse())).ok()? {
                Ok(event) if matches!(event.data, EventData::StreamEnd) => return None,
                Ok(_) => {}
                Err(error) => return usize::try_from(error.problem_mark()?.index).ok(),
            }
        }
    };

    // A real bell could not be told from ours.
    let has_bells = ["\\a", "\\x07", "\\u0007", "\\U00000007"].iter().any(|bell| text.contains(bell));
    if has_bells || text.len() > super::LARGE_TEXT || !text.contains("\\'") {
        return None;
    }

    // Only the parser knows which `\'` are between double quotes: those at which it fails.
    let mut changed = text.to_owned();
    for _ in 0..MAX_ESCAPES {
        let Some(at) = first_error(&changed).filter(|at| changed.get(*at..at + 2) == Some("\\'")) else {
            break;
        };
        changed.replace_range(at..at + 2, "\\a");
    }
    (changed != text).then_some(changed)
}

pub(super) fn read_leniently(text: &str, tree: &mut TreeBuilder<'_>) -> Result<(), YamlError> {
    let with_bells = with_bells_for_apostrophes(text);
    let text = with_bells.as_deref().unwrap_or(text);

    let number = |count: u64| usize::try_from(count).unwrap_or(usize::MAX);
    let place = |start: Mark, end: Mark| TextPosition {
        line: number(start.line).saturating_add(1),
        column: number(start.column).saturating_add(1),
        offset: number(start.index).min(text.len()),
        length: number(end.index).min(text.len()).saturating_sub(number(start.index)),
    };

    let mut parser = libyaml_safer::Parser::new();
    parser.set_input(text.as_bytes());
    let mut last = Mark::default();
    while !tree.is_done() {
        // The library panics on a few invalid texts, such as a comma directly after a tag.
        let event = match catch_unwind(AssertUnwindSafe(|| parser.parse())) {
            Ok(Ok(event)) => event,
            _ if tree.has_ended() => break,
            Ok(Err(error)) => {
                // A scanner's problem is often the end of the file, and its context the quote that was never
                // closed.
                let context =
                    error.context_mark().filter(|_| error.kind() == libyaml_safer::ErrorKind::Scanner);
                let mark = context.or(error.problem_mark()).unwrap_or(last);
                let what = format!("{} {}", error.problem(), error.context().unwrap_or_default());
                return Err(syntax_error(what.trim_end(), place(mark, mark)));
            }
            Err(_) => return Err(syntax_error("the next value cannot be read", place(last, last))),
        };

        let found = match event.data {
            EventData::DocumentStart { .. } => YamlEvent::DocumentStart,
            EventData::DocumentEnd { .. } => YamlEvent::DocumentEnd,
            EventData::SequenceStart { anchor, tag, .. } => YamlEvent::List { anchor, tag },
            EventData::MappingStart { anchor, tag, .. } => YamlEvent::Map { anchor, tag },
            EventData::SequenceEnd | EventData::MappingEnd => YamlEvent::End,
            EventData::Scalar { anchor, tag, value, style, .. } => YamlEvent::Scalar {
                text: if with_bells.is_some() { value.replace('\u{7}', "'") } else { value },
                is_plain: style == libyaml_safer::ScalarStyle::Plain,
                tag,
                anchor,
            },
            EventData::Alias { anchor } => YamlEvent::Alias(anchor),
            EventData::StreamStart { .. } => continue,
            EventData::StreamEnd => break,
        };

        last = event.end_mark;
        tree.take(found, place(event.start_mark, last))?;
    }
    Ok(())
}

/// Tabs are the most common cause of a syntax error, but the parsers rarely mention them. Reports the first
/// line up to the error that is indented with one. An error with `help` is not about the syntax, and stays.
pub(super) fn explain(text: &str, error: YamlError) -> YamlError {
    let mut offset = 0;
    for (line, content) in
        (1..=error.place.line).zip(text.split_inclusive('\n')).filter(|_| error.help.is_none())
    {
        let rest = content.trim_start_matches(' ');
        if rest.starts_with('\t') && !rest.trim().is_empty() {
            let at = content.len() - rest.len();
            let place = TextPosition { line, column: at + 1, offset: offset + at, length: 1 };
            let what = "the line is indented with a tab; YAML only allows spaces".to_owned();
            return YamlError { what, place, help: Some("indent with spaces") };
        }
        offset += content.len();
    }

    YamlError { place: TextPosition { offset: error.place.offset.min(text.len()), ..error.place }, ..error }
}
