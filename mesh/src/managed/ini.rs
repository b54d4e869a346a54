//! Manages keys in INI files. Edits individual lines and preserves comments, order and all other content.
//!
//! Also lists the settings of an INI text, for the check that filled or merged content still has the expected keys.

use std::collections::BTreeSet;

use zeroize::{Zeroize as _, Zeroizing};

use super::settings::{LINE_ENDS, SettingsReader};
use super::{Keys, ManagedError, MergeInput, bare, ending, is_blank_line, lines};

enum IniLine<'a> {
    Section(&'a str),
    Key {
        key: &'a str,
        value: &'a str,
    },
    /// A comment or a blank line.
    Ignored,
    Other,
}

fn kind(line: &str) -> IniLine<'_> {
    let text = line.trim();
    if text.is_empty() || text.starts_with(['#', ';']) {
        return IniLine::Ignored;
    }
    if let Some(name) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return IniLine::Section(name.trim());
    }
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => IniLine::Key { key: key.trim(), value: value.trim() },
        _ => IniLine::Other,
    }
}

fn utf8(text: MergeInput, bytes: &[u8]) -> Result<&str, ManagedError> {
    std::str::from_utf8(bytes).map_err(|error| {
        let line = lines(bytes.get(..error.valid_up_to()).unwrap_or_default()).len().max(1);
        ManagedError::unreadable(text, "an INI file", "it is not UTF-8", line)
    })
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// Collects all sections, keys and other lines, because some programs interpret those too.
pub(super) fn keys(bytes: &[u8], found: &mut SettingsReader) -> Result<(), ManagedError> {
    let text = utf8(found.whose, bytes)?;
    let (mut section, mut last) = ("", None);
    for line in text.split(LINE_ENDS) {
        let is_deeper = last.filter(|(_, depth)| indentation(line) > *depth);
        match kind(line) {
            IniLine::Section(name) => {
                (section, last) = (name, None);
                found.value_at(name, "")?;
                // Some programs end the section name at the first bracket.
                if let Some((_, rest)) = name.split_once(']') {
                    found.value_at(rest, "")?;
                }
            }
            IniLine::Ignored => {}
            kind => {
                found.enter(section)?;
                match (is_deeper, pair(line)) {
                    // A line that is indented deeper than the key above continues its value.
                    (Some((key, _)), _) if matches!(kind, IniLine::Other) => {
                        found.within(key, |found| found.value_at(line.trim(), ""))?;
                    }
                    (_, Some((key, value))) if !key.trim().is_empty() => {
                        last = Some((key.trim(), indentation(line)));
                        found.value_at(key.trim(), value.trim())?;
                    }
                    _ => found.value_at(line.trim(), "")?,
                }
                found.leave();
            }
        }
        found.end_of_line(line, section.is_empty())?;
    }
    Ok(())
}

/// Splits a line into key and value. Some programs accept a colon instead of `=`.
fn pair(line: &str) -> Option<(&str, &str)> {
    let by_sign = line.split_once('=');
    let by_colon = line.split_once(": ").filter(|(key, _)| !key.contains('='));
    by_colon.or(by_sign)
}

/// A key of the fragment, with its original line. `section` is empty for keys before the first section.
struct FragmentKey<'a> {
    section: &'a str,
    key: &'a str,
    value: &'a str,
    line: &'a str,
}

fn wanted(fragment: &[u8]) -> Result<Vec<FragmentKey<'_>>, ManagedError> {
    let text = utf8(MergeInput::Fragment, fragment)?;
    let (mut found, mut seen, mut section) = (Vec::new(), BTreeSet::new(), "");
    for (at, line) in text.lines().enumerate() {
        match kind(line) {
            IniLine::Section(name) => section = name,
            IniLine::Key { key, value } => {
                if !seen.insert((section, key)) {
                    return Err(ManagedError::Doubled { text: MergeInput::Fragment, line: at + 1 });
                }
                found.push(FragmentKey { section, key, value, line: line.trim() });
            }
            IniLine::Ignored => {}
            IniLine::Other => {
                let detail = "a line is neither a section, a key nor a comment";
                return Err(ManagedError::unreadable(MergeInput::Fragment, "an INI file", detail, at + 1));
            }
        }
    }
    Ok(found)
}

/// The lines of the file being edited, with their endings. Wiped from memory when dropped.
struct Editor {
    lines: Vec<String>,
    ending: &'static str,
}

impl Drop for Editor {
    fn drop(&mut self) {
        self.lines.zeroize();
    }
}

impl Editor {
    fn new(target: &[u8]) -> Result<Self, ManagedError> {
        let text = utf8(MergeInput::Target, target)?;
        let ending = if ending(target) == b"\r\n" { "\r\n" } else { "\n" };
        Ok(Self { lines: text.split_inclusive('\n').map(str::to_owned).collect(), ending })
    }

    fn kind(&self, at: usize) -> IniLine<'_> {
        self.lines.get(at).map_or(IniLine::Other, |line| kind(line))
    }

    fn is_blank(&self, at: usize) -> bool {
        self.lines.get(at).is_some_and(|line| is_blank_line(line.as_bytes()))
    }

    /// The line ranges of a section, without its headers. A section may occur more than once.
    fn ranges(&self, section: &str) -> Vec<std::ops::Range<usize>> {
        let (mut ranges, mut begin) = (Vec::new(), section.is_empty().then_some(0));
        for at in 0..self.lines.len() {
            if let IniLine::Section(name) = self.kind(at) {
                if let Some(from) = begin.take() {
                    ranges.push(from..at);
                }
                begin = (name == section).then_some(at + 1);
            }
        }
        ranges.extend(begin.map(|from| from..self.lines.len()));
        ranges
    }

    /// The line number of a key.
    fn find(&self, section: &str, wanted: &str) -> Result<Option<usize>, ManagedError> {
        let is_it = |at: &usize| matches!(self.kind(*at), IniLine::Key { key, .. } if key == wanted);
        let mut found = self.ranges(section).into_iter().flatten().filter(is_it);
        let first = found.next();
        match found.next() {
            Some(second) => Err(ManagedError::Doubled { text: MergeInput::Target, line: second + 1 }),
            None => Ok(first),
        }
    }

    /// The lines of a key: its own, and deeper indented lines that continue its value.
    fn extent(&self, at: usize) -> std::ops::Range<usize> {
        let depth = self.lines.get(at).map_or(0, |line| indentation(line));
        let goes_on = |line: &&String| {
            !is_blank_line(line.as_bytes())
                && indentation(line) > depth
                && !line.trim_start().starts_with(['#', ';'])
                && matches!(kind(line), IniLine::Other | IniLine::Ignored)
        };
        let more = self.lines.iter().skip(at + 1).take_while(goes_on).count();
        at..at + 1 + more
    }

    /// Sets the value of the key in this line.
    fn set(&mut self, at: usize, wanted: &FragmentKey<'_>) {
        let extent = self.extent(at);
        if extent.len() == 1 && matches!(self.kind(at), IniLine::Key { value, .. } if value == wanted.value) {
            return;
        }
        let old = Zeroizing::new(self.lines.get(at).cloned().unwrap_or_default());
        let (head, rest) = old.split_once('=').unwrap_or((&old, ""));
        let gap: String = rest.chars().take_while(|c| *c == ' ' || *c == '\t').collect();
        // Keep the original spacing around `=`: shells interpret quotes differently with other spacing.
        let line = if wanted.value.contains(['"', '\'', '\\']) {
            [wanted.line, self.ending].concat()
        } else {
            [head, "=", gap.as_str(), wanted.value, self.ending].concat()
        };
        self.lines.splice(extent, [line]).for_each(|mut old| old.zeroize());
    }

    /// Adds a key at the end of its section. Returns true if the section was created.
    fn add(&mut self, wanted: &FragmentKey<'_>) -> bool {
        let line = [wanted.line, self.ending].concat();
        if let Some(range) = self.ranges(wanted.section).last().cloned() {
            let last = range.clone().rfind(|at| !self.is_blank(*at));
            let at = last.map_or(range.start, |at| at + 1);
            self.close_line(at);
            self.lines.insert(at, line);
            return false;
        }
        self.close_line(self.lines.len());
        if !self.lines.is_empty() {
            self.lines.push(self.ending.to_owned());
        }
        self.lines.push(format!("[{}]{}", wanted.section, self.ending));
        self.lines.push(line);
        true
    }

    /// Adds a line ending to the line before `at` if it has none.
    fn close_line(&mut self, at: usize) {
        if let Some(line) = at.checked_sub(1).and_then(|at| self.lines.get_mut(at))
            && !line.is_empty()
            && !line.ends_with('\n')
        {
            let closed = [line.as_str(), self.ending].concat();
            line.zeroize();
            *line = closed;
        }
    }

    fn remove(&mut self, section: &str, key: &str) -> Result<(), ManagedError> {
        if let Some(at) = self.find(section, key)? {
            let extent = self.extent(at);
            self.lines.drain(extent).for_each(|mut old| old.zeroize());
        }
        Ok(())
    }

    /// Removes a section created by the engine if it is empty, including the blank line before it.
    fn remove_section(&mut self, section: &str) {
        let ranges = self.ranges(section);
        let [range] = ranges.as_slice() else { return };
        let is_empty = range.clone().all(|at| self.is_blank(at));
        let Some(header) = range.start.checked_sub(1).filter(|_| is_empty && !section.is_empty()) else {
            return;
        };
        let blank = header
            .checked_sub(1)
            .filter(|at| self.lines.get(*at).is_some_and(|line| bare(line.as_bytes()).is_empty()));
        self.lines.drain(blank.unwrap_or(header)..=header);
    }
}

fn path(section: &str, key: Option<&str>) -> Vec<String> {
    [Some(section), key].into_iter().flatten().map(str::to_owned).collect()
}

pub(super) fn merge(target: &[u8], fragment: &[u8], before: &Keys) -> Result<(Vec<u8>, Keys), ManagedError> {
    let wanted = wanted(fragment)?;
    let mut ours: Keys = wanted.iter().map(|wanted| path(wanted.section, Some(wanted.key))).collect();
    let mut editor = Editor::new(target)?;
    let sections: BTreeSet<&str> = wanted.iter().map(|wanted| wanted.section).collect();
    for wanted in &wanted {
        if let Some(at) = editor.find(wanted.section, wanted.key)? {
            editor.set(at, wanted);
        } else if editor.add(wanted) {
            ours.insert(path(wanted.section, None));
        }
    }
    let still_made =
        |path: &&Vec<String>| matches!(path.as_slice(), [section] if sections.contains(section.as_str()));
    ours.extend(before.iter().filter(still_made).cloned());
    for path in before.difference(&ours) {
        if let [section, key] = path.as_slice() {
            editor.remove(section, key)?;
        }
    }
    for path in before.difference(&ours) {
        if let [section] = path.as_slice() {
            editor.remove_section(section);
        }
    }
    Ok((editor.lines.concat().into_bytes(), ours))
}
