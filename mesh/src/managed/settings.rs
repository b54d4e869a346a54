//! Lists the settings of a text in any format. Used to check that filled or merged content still has the expected keys.

use std::collections::BTreeSet;
use std::ops::Bound;

use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{Keys, ManagedError, MergeInput, read_settings};
use crate::wire::plan::Format;

const MAX_KEYS: usize = 200_000;
const MAX_DEPTH: usize = 64;
/// Pseudo-key for effects of a line beyond its own setting.
const SIDE_EFFECTS: &str = "(side effects)";
/// All characters that some program treats as a line end. The list is that of Python's `splitlines`.
pub(super) const LINE_ENDS: [char; 10] =
    ['\n', '\r', '\u{b}', '\u{c}', '\u{1c}', '\u{1d}', '\u{1e}', '\u{85}', '\u{2028}', '\u{2029}'];

/// A value and its path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Zeroize, ZeroizeOnDrop)]
pub struct Setting {
    /// Sections, keys and list indexes, outermost first.
    pub path: Vec<String>,
    /// The value as written in the file.
    pub value: String,
}

/// The settings of a filled text, in order.
///
/// # Errors
/// [`ManagedError`] if the text is invalid in this format.
pub fn settings(format: Format, text: &[u8]) -> Result<Vec<Setting>, ManagedError> {
    settings_of(MergeInput::Fragment, format, text)
}

fn settings_of(whose: MergeInput, format: Format, text: &[u8]) -> Result<Vec<Setting>, ManagedError> {
    let mut found = SettingsReader { whose, format, at: Vec::new(), settings: Vec::new() };
    read_settings(format, text, &mut found)?;
    Ok(found.settings)
}

/// The settings found so far, and the parser's current path.
pub(super) struct SettingsReader {
    pub(super) whose: MergeInput,
    format: Format,
    at: Vec<String>,
    settings: Vec<Setting>,
}

impl SettingsReader {
    pub(super) fn refuse(&self, detail: &'static str, line: usize) -> ManagedError {
        ManagedError::unreadable(self.whose, self.format.as_text_str(), detail, line)
    }

    /// Descends into a section, key or list item.
    pub(super) fn enter(&mut self, part: &str) -> Result<(), ManagedError> {
        if self.at.len() == MAX_DEPTH {
            return Err(self.refuse("it is nested too deeply", 1));
        }
        self.at.push(part.to_owned());
        Ok(())
    }

    /// Returns to the parent.
    pub(super) fn leave(&mut self) {
        self.at.pop();
    }

    /// Adds a value at the current path.
    pub(super) fn value(&mut self, value: &str) -> Result<(), ManagedError> {
        if self.settings.len() == MAX_KEYS {
            return Err(self.refuse("it has too many keys", 1));
        }
        self.settings.push(Setting { path: self.at.clone(), value: value.to_owned() });
        Ok(())
    }

    /// Adds a value below the current path.
    pub(super) fn value_at(&mut self, part: &str, value: &str) -> Result<(), ManagedError> {
        self.within(part, |found| found.value(value))
    }

    /// Calls `read` inside of a section, key or list item.
    pub(super) fn within(
        &mut self,
        part: &str,
        read: impl FnOnce(&mut Self) -> Result<(), ManagedError>,
    ) -> Result<(), ManagedError> {
        self.enter(part)?;
        read(self)?;
        self.leave();
        Ok(())
    }

    /// Adds the effects of a line beyond its own setting, if any; see [`side_effects`].
    pub(super) fn end_of_line(&mut self, line: &str, may_be_shell: bool) -> Result<(), ManagedError> {
        let effects = Zeroizing::new(side_effects(line, may_be_shell));
        if effects.is_empty() { Ok(()) } else { self.value_at(SIDE_EFFECTS, &effects) }
    }
}

/// Returns the characters of a line that may affect more than its own setting.
///
/// These are a backslash at the end and an unclosed quote, which continue in the next line, and shell metacharacters after
/// `NAME=`. In a shell assignment a quote can start anywhere, otherwise only at the start of a word.
fn side_effects(line: &str, may_be_shell: bool) -> String {
    let is_blank = |c: char| c.is_ascii_whitespace();
    let assigned = line
        .split_once('=')
        .filter(|(name, value)| may_be_shell && !name.ends_with(is_blank) && !value.starts_with(is_blank));
    let (mut open, mut is_word_start, mut is_escaped) = (None, true, false);
    let mut effects = String::new();
    for c in assigned.map_or(line, |(_, value)| value).trim_end().chars() {
        if !std::mem::take(&mut is_escaped) {
            match (open, c) {
                (Some(quote), _) if quote == c => open = None,
                (None, '"' | '\'') if assigned.is_some() || is_word_start => open = Some(c),
                (None, ';' | '&' | '|' | '<' | '>' | '(' | ')' | ' ' | '\t')
                | (None | Some('"'), '$' | '`')
                    if assigned.is_some() =>
                {
                    effects.push(c);
                }
                _ => is_escaped = c == '\\' && open != Some('\''),
            }
        }
        is_word_start = is_blank(c) || matches!(c, '=' | '"' | '\'');
    }
    effects.extend(is_escaped.then_some('\\'));
    effects.extend(open);
    effects
}

/// Blocks have no known syntax, so each line counts as a setting.
pub(super) fn lines(text: &[u8], found: &mut SettingsReader) -> Result<(), ManagedError> {
    let text = Zeroizing::new(String::from_utf8_lossy(text).into_owned());
    for line in text.split(LINE_ENDS) {
        found.value_at("line", line)?;
        found.end_of_line(line, true)?;
    }
    Ok(())
}

/// Checks that a merged text has all keys of the filled part, and that no keys except `ours` were added or removed.
///
/// # Errors
/// [`ManagedError`] if a text is invalid or the keys don't match.
pub(super) fn check_merged(
    format: Format,
    (before, filled, merged): (&[u8], &[u8], &[u8]),
    ours: &Keys,
) -> Result<(), ManagedError> {
    if format == Format::Block {
        return Ok(());
    }
    let set = |whose, text| {
        let settings = settings_of(whose, format, text)?;
        // Side effects of the filled part were already checked when it was filled.
        let settings =
            settings.iter().filter(|setting| setting.path.last().is_none_or(|last| last != SIDE_EFFECTS));
        Ok::<BTreeSet<Vec<String>>, _>(settings.map(|setting| setting.path.clone()).collect())
    };
    let (before, filled) = (set(MergeInput::Target, before)?, set(MergeInput::Fragment, filled)?);
    let broken = || ManagedError::Broken { format: format.name() };
    let merged = set(MergeInput::Target, merged).map_err(|_| broken())?;
    let is_ours = |key: &Vec<String>| {
        filled.contains(key)
            || (1..=key.len()).any(|end| key.get(..end).is_some_and(|way| ours.contains(way)))
    };
    // A table may become empty or non-empty through the engine's keys. It still counts as the same table.
    let has = |all: &BTreeSet<Vec<String>>, key: &Vec<String>| {
        let from = (Bound::Included(key), Bound::Unbounded);
        all.range::<Vec<String>, _>(from).next().is_some_and(|next| next.starts_with(key))
    };
    let is_good = filled.iter().all(|key| has(&merged, key))
        && before.iter().all(|key| is_ours(key) || has(&merged, key))
        && merged.iter().all(|key| is_ours(key) || has(&before, key));
    if is_good { Ok(()) } else { Err(broken()) }
}
