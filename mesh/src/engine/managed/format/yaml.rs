//! Manages the top-level keys of a YAML block mapping. Each key is replaced with all its lines.

use std::collections::BTreeSet;
use std::ops::Range;

use zeroize::Zeroizing;

use super::lines::{Buffer, bare, close_last_line, ending, is_blank_line, lines, push_lines};
use super::{Keys, ManagedError, MergeInput};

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
    let touched: BTreeSet<&str> = before
        .iter()
        .filter_map(|path| path.first())
        .map(String::as_str)
        .chain(keys.iter().copied())
        .collect();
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
    let mut placed = BTreeSet::new();
    let mut out = rebuilt(&mapping, |key| {
        placed.insert(key.to_owned());
        let last_without_end =
            mapping.entries.last().is_some_and(|e| e.key == key) && !target.ends_with(b"\n");
        match ours_as_text(key) {
            Some(text) if last_without_end => Some(trimmed_if_same(text, &mapping, key, ending)),
            Some(text) => Some(text),
            None if touched.contains(key) => Some(Zeroizing::default()),
            None => None,
        }
    });
    for entry in wanted.entries.iter().filter(|entry| !placed.contains(&entry.key)) {
        close_last_line(&mut out, ending);
        out.push(&ours_as_text(&entry.key).unwrap_or_default());
    }
    no_anchor_crosses(&read(MergeInput::Target, out.as_slice())?, &keys)?;
    Ok((out.take(), keys.iter().map(|key| vec![(*key).to_owned()]).collect()))
}

/// Keeps the last line without a line ending if its content is already correct.
fn trimmed_if_same(
    text: Zeroizing<Vec<u8>>,
    mapping: &Mapping<'_>,
    key: &str,
    ending: &[u8],
) -> Zeroizing<Vec<u8>> {
    let old = mapping.entries.iter().find(|entry| entry.key == key).map(|entry| mapping.text(entry));
    match old {
        Some(old) if text.strip_suffix(ending) == Some(old.as_slice()) => old,
        _ => text,
    }
}

pub(super) fn withdraw(target: &[u8], ours: &Keys) -> Result<Vec<u8>, ManagedError> {
    let mapping = read(MergeInput::Target, target)?;
    let keys: BTreeSet<&str> = ours.iter().filter_map(|path| path.first()).map(String::as_str).collect();
    no_anchor_crosses(&mapping, &keys)?;
    Ok(rebuilt(&mapping, |key| keys.contains(key).then(Zeroizing::default)).take())
}
