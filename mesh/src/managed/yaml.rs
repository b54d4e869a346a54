//! Manages the top-level keys of a YAML block mapping. Each key is replaced with all its lines. To check the result, a full YAML
//! parser lists all settings.

use std::collections::BTreeSet;
use std::ops::Range;

use saphyr_parser::{Event, Parser, Span};
use zeroize::Zeroizing;

use super::settings::SettingsReader;
use super::{
    Buffer, Keys, ManagedError, MergeInput, bare, close_last_line, ending, is_blank_line, lines, push_lines,
};

const FORMAT: &str = "a YAML block mapping";

/// A top-level key and its lines.
#[derive(Debug)]
struct TopLevelKey {
    /// The key without quotes.
    key: String,
    /// Without trailing blank lines and top-level comments.
    lines: Range<usize>,
}

#[derive(Debug)]
struct Mapping<'a> {
    /// All lines with their endings.
    lines: Vec<&'a [u8]>,
    /// In the order of the file.
    entries: Vec<TopLevelKey>,
}

impl Mapping<'_> {
    fn text(&self, entry: &TopLevelKey) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.lines.get(entry.lines.clone()).unwrap_or_default().concat())
    }

    /// The names of all anchors (`&`) or aliases (`*`) in an entry.
    fn names(&self, entry: &TopLevelKey, sign: char) -> Vec<String> {
        let text = Zeroizing::new(String::from_utf8_lossy(&self.text(entry)).into_owned());
        let mut before = ' ';
        let mut found = Vec::new();
        for (at, c) in text.char_indices() {
            if c == sign && (before.is_whitespace() || "[{,:-".contains(before)) {
                let rest = text.get(at + 1..).unwrap_or_default();
                let end = rest.find(|c: char| c.is_whitespace() || "[]{},".contains(c)).unwrap_or(rest.len());
                found.extend(rest.get(..end).filter(|name| !name.is_empty()).map(str::to_owned));
            }
            before = c;
        }
        found
    }
}

/// Parses the key at the start of a top-level line: plain or quoted, followed by a colon and a space or the end of the line.
fn key(line: &str) -> Option<String> {
    let ends = |rest: &str| rest.is_empty() || rest.starts_with([' ', '\t']);
    for quote in ['"', '\''] {
        if let Some(rest) = line.strip_prefix(quote) {
            let (name, after) = rest.split_once(quote)?;
            let after = after.trim_start().strip_prefix(':')?;
            // Quoted keys with escapes are not supported.
            return (ends(after) && !name.contains('\\') && !name.is_empty()).then(|| name.to_owned());
        }
    }
    if line.starts_with(['-', '?', ':', '{', '}', '[', ']', ',', '&', '*', '!', '|', '>', '%', '@', '`']) {
        return None;
    }
    let (at, _) = line.match_indices(':').find(|(at, _)| line.get(at + 1..).is_some_and(ends))?;
    let name = line.get(..at)?.trim_end();
    (!name.is_empty() && !name.contains(" #")).then(|| name.to_owned())
}

/// Splits a text into its top-level keys. Parses only enough to find where they start and end, and rejects everything that is
/// ambiguous.
///
/// # Errors
/// [`ManagedError`] if the text has several documents, its root is not a block mapping, or a line is ambiguous.
fn read(text: MergeInput, bytes: &[u8]) -> Result<Mapping<'_>, ManagedError> {
    let refuse = |detail, at: usize| ManagedError::unreadable(text, FORMAT, detail, at + 1);
    if std::str::from_utf8(bytes).is_err() {
        return Err(refuse("it is not UTF-8", 0));
    }
    let lines = lines(bytes);
    let mut entries: Vec<TopLevelKey> = Vec::new();
    let mut has_begun = false;
    for (at, whole) in lines.iter().enumerate() {
        let line = std::str::from_utf8(bare(whole)).unwrap_or_default();
        if is_blank_line(whole) || line.starts_with('#') {
            continue;
        }
        if line == "---" || line.starts_with("--- #") {
            if has_begun || !entries.is_empty() {
                return Err(refuse("it has several documents", at));
            }
            has_begun = true;
            continue;
        }
        if line.starts_with("---") || line.starts_with("...") {
            return Err(refuse("it contains document markers", at));
        }
        if line.starts_with('%') && entries.is_empty() && !has_begun {
            continue;
        }
        let goes_on = line.starts_with([' ', '\t']) || line == "-" || line.starts_with("- ");
        if goes_on {
            // An indented comment belongs to the key above it, or to the start of the file.
            match entries.last_mut() {
                Some(entry) => entry.lines.end = at + 1,
                None if line.trim_start().starts_with('#') => {}
                None => return Err(refuse("its root is not a mapping that begins in the first column", at)),
            }
            continue;
        }
        let key = key(line).ok_or_else(|| refuse("a line of the root is not a simple key", at))?;
        entries.push(TopLevelKey { key, lines: at..at + 1 });
    }
    Ok(Mapping { lines, entries })
}

/// Returns an error if one of `keys` occurs twice.
fn check_unique(text: MergeInput, mapping: &Mapping<'_>, keys: &BTreeSet<&str>) -> Result<(), ManagedError> {
    let mut seen = BTreeSet::new();
    for entry in mapping.entries.iter().filter(|entry| keys.contains(entry.key.as_str())) {
        if !seen.insert(entry.key.as_str()) {
            return Err(ManagedError::Doubled { text, line: entry.lines.start + 1 });
        }
    }
    Ok(())
}

/// Returns an error if an anchor is shared between one of `keys` and another key.
fn no_anchor_crosses(mapping: &Mapping<'_>, keys: &BTreeSet<&str>) -> Result<(), ManagedError> {
    let is_ours = |key: &str| keys.contains(key);
    for user in &mapping.entries {
        for name in mapping.names(user, '*') {
            let crosses = mapping.entries.iter().any(|definer| {
                definer.lines.start != user.lines.start
                    && (is_ours(&definer.key) || is_ours(&user.key))
                    && mapping.names(definer, '&').contains(&name)
            });
            if crosses {
                return Err(ManagedError::Anchor { line: user.lines.start + 1 });
            }
        }
    }
    Ok(())
}

/// Rebuilds the file. `put` returns the new text of an entry, or `None` to keep it.
fn rebuilt(mapping: &Mapping<'_>, mut put: impl FnMut(&str) -> Option<Zeroizing<Vec<u8>>>) -> Buffer {
    let (mut out, mut at) = (Buffer::default(), 0);
    for entry in &mapping.entries {
        out.push_all(mapping.lines.get(at..entry.lines.start).unwrap_or_default().iter().copied());
        out.push(&put(&entry.key).unwrap_or_else(|| mapping.text(entry)));
        at = entry.lines.end;
    }
    out.push_all(mapping.lines.get(at..).unwrap_or_default().iter().copied());
    out
}

pub(super) fn merge(target: &[u8], fragment: &[u8], before: &Keys) -> Result<(Vec<u8>, Keys), ManagedError> {
    let wanted = read(MergeInput::Fragment, fragment)?;
    let mapping = read(MergeInput::Target, target)?;
    let keys: BTreeSet<&str> = wanted.entries.iter().map(|entry| entry.key.as_str()).collect();
    let mut touched = keys.clone();
    touched.extend(before.iter().filter_map(|path| path.first()).map(String::as_str));
    check_unique(MergeInput::Fragment, &wanted, &keys)?;
    check_unique(MergeInput::Target, &mapping, &touched)?;
    no_anchor_crosses(&mapping, &touched)?;
    let ending = ending(target);
    let ours_as_text = |key: &str| {
        let entry = wanted.entries.iter().find(|entry| entry.key == key)?;
        let mut text = Buffer::default();
        push_lines(&mut text, &wanted.text(entry), ending);
        Some(Zeroizing::new(text.take()))
    };
    let unclosed = mapping.entries.last().filter(|_| !target.ends_with(b"\n"));
    let mut out = rebuilt(&mapping, |key| {
        let Some(text) = ours_as_text(key) else { return touched.contains(key).then(Zeroizing::default) };
        // The last line stays without a line ending if its content is already correct.
        let old = unclosed.filter(|last| last.key == key).map(|last| mapping.text(last));
        Some(old.filter(|old| text.strip_suffix(ending) == Some(old.as_slice())).unwrap_or(text))
    });
    let existing: BTreeSet<&String> = mapping.entries.iter().map(|entry| &entry.key).collect();
    for entry in wanted.entries.iter().filter(|entry| !existing.contains(&entry.key)) {
        close_last_line(&mut out, ending);
        out.push(&ours_as_text(&entry.key).unwrap_or_default());
    }
    no_anchor_crosses(&read(MergeInput::Target, out.as_slice())?, &keys)?;
    Ok((out.take(), keys.iter().map(|key| vec![(*key).to_owned()]).collect()))
}

pub(super) fn withdraw(target: &[u8], ours: &Keys) -> Result<Vec<u8>, ManagedError> {
    let mapping = read(MergeInput::Target, target)?;
    let keys: BTreeSet<&str> = ours.iter().filter_map(|path| path.first()).map(String::as_str).collect();
    no_anchor_crosses(&mapping, &keys)?;
    Ok(rebuilt(&mapping, |key| keys.contains(key).then(Zeroizing::default)).take())
}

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
