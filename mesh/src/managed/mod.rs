//! Manages files that belong to both the mesh and a program. Only the mesh's keys or block are changed; everything else is
//! preserved.
//!
//! The functions are pure and work on bytes. The caller stores the engine's [`Keys`] and passes them to the next merge, so that
//! keys that are no longer in the fragment are removed from the file. Invalid input is rejected.
//!
//! Each format has its own module. A new format is added to each `match` here.

mod block;
mod ini;
mod json;
mod settings;
mod toml;
mod yaml;

pub use settings::{Setting, settings};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use zeroize::Zeroizing;

use self::settings::{SettingsReader, check_merged};
use crate::wire::plan::{Format, Managed, MarkerPlace};

/// Some editors write it at the start of a file. It is preserved and hidden from the format parsers.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Paths of the engine's keys, including containers it created. Always empty for blocks.
pub type Keys = BTreeSet<Vec<String>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merged {
    pub content: Zeroizing<Vec<u8>>,
    /// The engine's keys in the file.
    pub ours: Keys,
}

/// Merges `fragment` into `target`, or creates the file's content if `target` is `None`.
///
/// `before` are the engine's keys from the last merge. Those that are no longer in the fragment are removed.
///
/// # Errors
/// [`ManagedError`] if either text is invalid, or the result would be. The file must not be written then.
pub fn merge(
    managed: &Managed,
    module: &str,
    target: Option<&[u8]>,
    fragment: &[u8],
    before: &Keys,
) -> Result<Merged, ManagedError> {
    let (mark, target) = split_mark(target.unwrap_or_default());
    let (content, ours) = match managed.format {
        Format::Block => {
            let is_first = managed.place == MarkerPlace::Start;
            (block::merge(&block::Markers::new(managed, module), target, fragment, is_first)?, Keys::new())
        }
        Format::Ini => ini::merge(target, fragment, before)?,
        Format::Toml => toml::merge(target, fragment, before)?,
        Format::Json => json::merge(target, fragment, before)?,
        Format::Yaml => yaml::merge(target, fragment, before)?,
    };
    let content = Zeroizing::new(content);
    if content.as_slice() != target {
        check_merged(managed.format, (target, fragment, &content), &(before | &ours))?;
    }
    Ok(Merged { content: marked(mark, content), ours })
}

fn split_mark(target: &[u8]) -> (&[u8], &[u8]) {
    match target.strip_prefix(BYTE_ORDER_MARK) {
        Some(rest) => (BYTE_ORDER_MARK, rest),
        None => (b"", target),
    }
}

fn marked(mark: &[u8], content: Zeroizing<Vec<u8>>) -> Zeroizing<Vec<u8>> {
    if mark.is_empty() { content } else { Zeroizing::new([mark, &content].concat()) }
}

/// Removes the engine's part from `target`.
///
/// # Errors
/// [`ManagedError`] if the target is invalid.
pub fn withdraw(
    managed: &Managed,
    module: &str,
    target: &[u8],
    ours: &Keys,
) -> Result<Zeroizing<Vec<u8>>, ManagedError> {
    let (mark, target) = split_mark(target);
    // Merging an empty fragment removes all of the engine's keys.
    let content = match managed.format {
        Format::Block => block::withdraw(&block::Markers::new(managed, module), target)?,
        _ if target.trim_ascii().is_empty() => target.to_vec(),
        Format::Ini => ini::merge(target, b"", ours)?.0,
        Format::Toml => toml::merge(target, b"", ours)?.0,
        Format::Json => json::merge(target, b"{}", ours)?.0,
        Format::Yaml => yaml::withdraw(target, ours)?,
    };
    Ok(marked(mark, Zeroizing::new(content)))
}

/// Adds all settings of `text` to `found`.
fn read_settings(format: Format, text: &[u8], found: &mut SettingsReader) -> Result<(), ManagedError> {
    match format {
        Format::Block => settings::lines(text, found),
        Format::Ini => ini::keys(text, found),
        Format::Toml => toml::keys(text, found),
        Format::Json => json::keys(text, found),
        Format::Yaml => yaml::keys(text, found),
    }
}

/// True if the file has no content left: only whitespace, or an empty JSON object.
pub(crate) fn is_blank(format: Format, content: &[u8]) -> bool {
    let rest: Vec<u8> = content.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    rest.is_empty() || (format == Format::Json && rest == b"{}")
}

/// What to remove from a file: first the values, then the engine's containers that are empty without them.
#[derive(Debug)]
struct StaleKeys {
    /// Paths that may hold a value of the engine.
    leaves: Keys,
    /// Paths that may hold a container created by the engine.
    containers: Keys,
}

impl StaleKeys {
    /// Compares the engine's previous keys with the wanted leaves, where true marks an empty container.
    ///
    /// Returns what to remove and the engine's new keys. These don't include containers that are yet to be created.
    fn of<'a>(before: &Keys, wanted: impl Iterator<Item = (&'a [String], bool)>) -> (Self, Keys) {
        let wanted: BTreeMap<&[String], bool> = wanted.collect();
        let is_parent =
            |path: &[String]| wanted.keys().any(|leaf| leaf.len() > path.len() && leaf.starts_with(path));
        let is_wanted_container = |path: &[String]| wanted.get(path) == Some(&true) || is_parent(path);
        let leaves =
            before.iter().filter(|path| wanted.get(path.as_slice()) != Some(&false)).cloned().collect();
        let (kept, containers): (Keys, Keys) =
            before.iter().cloned().partition(|path| is_wanted_container(path));
        let values = wanted.iter().filter(|(_, is_container)| !**is_container).map(|(path, _)| path.to_vec());
        let ours = values.chain(kept).collect();
        (Self { leaves, containers }, ours)
    }
}

/// One of the two texts of a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeInput {
    /// The file on disk.
    Target,
    /// The requested content.
    Fragment,
}

impl fmt::Display for MergeInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Target => "the file",
            Self::Fragment => "the new content",
        })
    }
}

/// Why a managed file was not changed. Messages never quote the file or the new content, because both may contain secrets.
/// Lines start at 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManagedError {
    /// The text is not valid in this format.
    #[error("{text} is not {format}: {detail} (line {line})")]
    Unreadable { text: MergeInput, format: &'static str, detail: &'static str, line: usize },
    /// A key occurs twice, so it is unclear which one applies. Contains the line of the second occurrence.
    #[error("{text} has a managed key twice (line {line})")]
    Doubled { text: MergeInput, line: usize },
    /// The marker lines of the block are missing, duplicated or in the wrong order.
    #[error("the markers of the managed block are damaged: {detail} (line {line})")]
    Markers { detail: &'static str, line: usize },
    /// A YAML anchor is defined in one key and used in another, and the engine manages only one of them.
    #[error("an anchor links a managed key to another key (line {line})")]
    Anchor { line: usize },
    /// With the engine's keys, the file would be invalid or its other keys would change.
    #[error(
        "with the managed keys, the file would no longer be valid {format}, or its other keys would change"
    )]
    Broken {
        /// The name used in plans, for example `toml`.
        format: &'static str,
    },
}

impl ManagedError {
    const fn unreadable(text: MergeInput, format: &'static str, detail: &'static str, line: usize) -> Self {
        Self::Unreadable { text, format, detail, line }
    }
}

/// A byte buffer that is wiped from memory when it grows or is dropped.
#[derive(Debug, Default)]
struct Buffer(Zeroizing<Vec<u8>>);

impl Buffer {
    fn with_capacity(room: usize) -> Self {
        Self(Zeroizing::new(Vec::with_capacity(room)))
    }

    fn push(&mut self, bytes: &[u8]) {
        let needed = self.0.len() + bytes.len();
        if needed > self.0.capacity() {
            let mut larger = Zeroizing::new(Vec::with_capacity(needed * 2));
            larger.extend_from_slice(&self.0);
            self.0 = larger;
        }
        self.0.extend_from_slice(bytes);
    }

    fn push_all<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) {
        parts.into_iter().for_each(|part| self.push(part));
    }

    fn as_slice(&self) -> &[u8] {
        &self.0
    }

    /// Returns the content. The caller must wipe it.
    fn take(mut self) -> Vec<u8> {
        std::mem::take(&mut *self.0)
    }
}

/// Splits `text` into lines, including their endings. The last line may have none.
fn lines(text: &[u8]) -> Vec<&[u8]> {
    text.split_inclusive(|byte| *byte == b'\n').collect()
}

/// Removes the line ending.
fn bare(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}

/// The line ending of the first line; LF if it has none.
fn ending(text: &[u8]) -> &'static [u8] {
    match lines(text).first() {
        Some(line) if line.ends_with(b"\r\n") || line.ends_with(b"\r") => b"\r\n",
        _ => b"\n",
    }
}

/// Appends the lines of `text` to `out`, each with this line ending.
fn push_lines(out: &mut Buffer, text: &[u8], ending: &[u8]) {
    for line in lines(text) {
        out.push(bare(line));
        out.push(ending);
    }
}

/// Adds a line ending if the last line has none.
fn close_last_line(out: &mut Buffer, ending: &[u8]) {
    if !out.as_slice().is_empty() && !out.as_slice().ends_with(b"\n") {
        out.push(ending);
    }
}

fn is_blank_line(line: &[u8]) -> bool {
    bare(line).iter().all(u8::is_ascii_whitespace)
}

#[cfg(test)]
mod tests;
