//! Lists the settings of a YAML text with a full YAML parser.

use saphyr_parser::{Event, Parser, Span};
use zeroize::Zeroizing;

use super::ManagedError;
use super::settings::SettingsReader;

/// What the parser expects next in the innermost open collection.
enum OpenCollection {
    FirstKey,
    Key,
    Value,
    /// The list item with this index.
    Item(usize),
}

/// Collects all values, including those in lists. A new document counts as an additional setting.
pub(super) fn keys(bytes: &[u8], found: &mut SettingsReader) -> Result<(), ManagedError> {
    let text = std::str::from_utf8(bytes).map_err(|_| found.refuse("it is not UTF-8", 1))?;
    let offsets: Vec<usize> = text.char_indices().map(|(at, _)| at).chain([text.len()]).collect();
    let written = |span: Span| {
        let offset = |index: usize| offsets.get(index).copied().unwrap_or(text.len());
        text.get(offset(span.start.index())..offset(span.end.index())).unwrap_or_default().trim()
    };
    let shape = shape(text);
    let mut open: Vec<OpenCollection> = Vec::new();
    let mut documents = 0;
    for event in Parser::new_from_str(&shape) {
        let (event, span) =
            event.map_err(|error| found.refuse("it is not valid YAML", error.marker().line().max(1)))?;
        let is_key = matches!(open.last(), Some(OpenCollection::FirstKey | OpenCollection::Key));
        match event {
            Event::DocumentStart(_) => {
                if documents > 0 {
                    found.value_at("---", "")?;
                }
                documents += 1;
            }
            Event::Scalar(..) | Event::Alias(_) if is_key => {
                found.enter(written(span).trim_matches(['"', '\'']))?;
                open.pop();
                open.push(OpenCollection::Value);
            }
            Event::SequenceStart(..) | Event::MappingStart(..) if is_key => {
                return Err(found.refuse("it has a list or a map as a key", span.start.line()));
            }
            Event::Scalar(..) | Event::Alias(_) => {
                begin(open.last(), found)?;
                // The anchor ID is part of the value: an alias refers to the latest anchor with its name.
                let anchor =
                    if let Event::Alias(anchor) = event { anchor.to_string() } else { String::new() };
                found.value(&Zeroizing::new([written(span), &anchor].concat()))?;
                end(open.last_mut(), found);
            }
            Event::SequenceStart(..) | Event::MappingStart(..) => {
                begin(open.last(), found)?;
                let is_list = matches!(event, Event::SequenceStart(..));
                open.push(if is_list { OpenCollection::Item(0) } else { OpenCollection::FirstKey });
            }
            Event::SequenceEnd | Event::MappingEnd => {
                if let Some(OpenCollection::Item(0) | OpenCollection::FirstKey) = open.pop() {
                    found.value("")?;
                }
                end(open.last_mut(), found);
            }
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => {}
        }
    }
    Ok(())
}

/// Called before each value in a collection.
fn begin(within: Option<&OpenCollection>, found: &mut SettingsReader) -> Result<(), ManagedError> {
    if let Some(OpenCollection::Item(number)) = within { found.enter(&number.to_string()) } else { Ok(()) }
}

/// Called after each value in a collection.
fn end(within: Option<&mut OpenCollection>, found: &mut SettingsReader) {
    if let Some(within) = within {
        found.leave();
        *within = if let OpenCollection::Item(number) = within {
            OpenCollection::Item(*number + 1)
        } else {
            OpenCollection::Key
        };
    }
}

/// Replaces letters and digits with placeholders, so that no secrets get into the parser's buffers, which are not wiped.
///
/// Characters with a meaning in YAML are kept: block indicators such as `|2`, escapes and directives. To match YAML 1.1 and
/// other parsers, tabs within a line become spaces and Unicode line separators become line feeds.
fn shape(text: &str) -> Zeroizing<String> {
    let mut shape = Zeroizing::new(String::with_capacity(text.len()));
    for line in text.split_inclusive('\n') {
        let is_directive = line.starts_with('%');
        // Number of following characters that belong to an escape sequence.
        let (mut before, mut is_indentation, mut escaped) = ('\n', true, 0_usize);
        for c in line.chars() {
            is_indentation &= matches!(c, ' ' | '\t');
            shape.push(match c {
                '\u{85}' | '\u{2028}' | '\u{2029}' => '\n',
                _ if is_directive || escaped > 0 => c,
                '\t' if !is_indentation => ' ',
                '0'..='9' if !matches!(before, '|' | '>' | '+' | '-') => '0',
                'a'..='f' | 'A'..='F' => 'a',
                _ if c.is_alphabetic() => 'g',
                _ => c,
            });
            escaped = match (before, c) {
                (_, '\\') if escaped == 0 => 1,
                ('\\', 'x') if escaped == 1 => 2,
                ('\\', 'u') if escaped == 1 => 4,
                ('\\', 'U') if escaped == 1 => 8,
                _ => escaped.saturating_sub(1),
            };
            before = c;
        }
    }
    shape
}
