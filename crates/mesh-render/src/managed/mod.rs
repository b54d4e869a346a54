//! Manages files that belong to both the mesh and a program. Only the spans of the mesh's keys or block are
//! changed.
//!
//! The *target* is the file's present content, and the *fragment* is the rendered template that is merged into it.
//!
//! The functions are pure. The caller stores the engine's [`FileClaims`] and passes them to the next merge,
//! so that keys that are no longer in the fragment are removed or restored. `edit` is the merge; each format
//! has a module that reads and edits its syntax.
//!
//! The program's allocator wipes all memory that is freed, so the copies of a text that are made here need
//! not be wiped explicitly.

mod block;
mod edit;
mod ini;
mod json;
mod node;
mod settings;
mod text;
mod toml;
mod traces;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quartermaster_mesh_proto::plan::{Format, Managed};
use serde::{Deserialize, Serialize};
pub use settings::settings;
pub(crate) use settings::{Setting, guessed_settings};

use self::text::Spans as _;
use self::yaml::YamlSyntax;
use crate::encoding::{Encoding, first_raw_byte};

/// Paths of the engine's keys, including containers it created. Always empty for blocks.
pub type Keys = BTreeSet<Vec<String>>;

/// The text of a key before the engine changed it, in one or more parts. The number of each part is a gap in
/// lines for INI, a column for YAML, and the kind of text for TOML.
type OriginalText = Vec<(usize, String)>;

/// What the engine has changed in a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileClaims {
    pub keys: Keys,
    pub taken: Taken,
    /// The fragment differs from that of the last merge. A YAML value is then written even if only its
    /// spelling differs from the file's, because some programs tell `1.10` from `1.1`, or `off` from `no`.
    pub is_changed: bool,
}

/// What is needed to restore the file's original content. It may contain secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Taken {
    /// The keys that were there before the engine set them.
    #[serde(with = "pairs")]
    texts: BTreeMap<Vec<String>, OriginalText>,
    /// The last line, if it had no ending.
    unended: Option<String>,
    /// The maps that were written as one value.
    wholes: Keys,
    /// Hashes of the words that came into the file with a secret. They show whether somebody has copied the
    /// secret within the file, which must then stay private after the engine's part is removed.
    traces: BTreeSet<u64>,
    /// The dialects that a file of plain `ini` may have. They are stored, because a later merge may remove
    /// the key that ruled out the other dialects.
    dialects: Vec<Format>,
}

impl fmt::Debug for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.texts.keys()).finish()
    }
}

/// JSON has no lists as keys.
mod pairs {
    use serde::{Deserialize as _, Deserializer, Serializer};

    type Texts = super::BTreeMap<Vec<String>, super::OriginalText>;

    pub(super) fn serialize<S: Serializer>(texts: &Texts, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(texts)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Texts, D::Error> {
        Ok(Vec::deserialize(from)?.into_iter().collect())
    }
}

impl FileClaims {
    /// Forgets the old texts when a file that the engine wrote as a whole becomes managed, because they were
    /// the engine's own. The root's stays, because it only says how the empty file was written.
    pub fn forget_original_texts(&mut self) {
        self.taken.texts.retain(|path, _| path.is_empty());
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Merged {
    pub content: Vec<u8>,
    pub ours: FileClaims,
}

impl std::fmt::Debug for Merged {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Merged").field("ours", &self.ours).finish_non_exhaustive()
    }
}

/// Merges `fragment` into `target`, or creates the file's content if `target` is `None`.
///
/// Previously claimed keys that are no longer in the fragment are removed, or get their original text back.
///
/// # Errors
/// [`ManagedError`] if either text is invalid, or the result would be. The file must not be written then.
pub fn merge(
    managed: &Managed,
    module: &str,
    target: Option<&[u8]>,
    fragment: &[u8],
    previous_claims: &FileClaims,
) -> Result<Merged, ManagedError> {
    let fragment = fragment_text(managed.format, fragment)?;
    let (encoding, target) = Encoding::decode(target.unwrap_or_default());
    let (text, mut claims) = merge_text(managed, module, &target, Some(&fragment), previous_claims)?;

    if !target.is_empty() && !target.ends_with('\n') && text != target {
        // Remember the last line, so that `withdraw` can remove the line ending that a merge adds. The line
        // may have the engine's value by now, so it is taken from the text without the engine's part.
        let original = withdraw_text(managed, module, &target, previous_claims).unwrap_or_default();
        claims.taken.unended = original.lines().next_back().map(str::to_owned);
    }

    Ok(Merged { content: encoding.encode(&text), ours: claims })
}

/// Removes the engine's part from `target`, and restores what it replaced.
///
/// # Errors
/// [`ManagedError`] if the target is invalid.
pub fn withdraw(
    managed: &Managed,
    module: &str,
    target: &[u8],
    claims: &FileClaims,
) -> Result<Vec<u8>, ManagedError> {
    let (encoding, target) = Encoding::decode(target);
    Ok(encoding.encode(&withdraw_text(managed, module, &target, claims)?))
}

fn withdraw_text(
    managed: &Managed,
    module: &str,
    target: &str,
    claims: &FileClaims,
) -> Result<String, ManagedError> {
    let (mut text, _) = merge_text(managed, module, target, None, claims)?;

    let had_no_ending =
        claims.taken.unended.is_some() && text.lines().next_back() == claims.taken.unended.as_deref();
    if had_no_ending {
        let last_line = text.line_start(text.len().saturating_sub(1));
        text.truncate(text.line_end(last_line));
    }
    Ok(text)
}

fn fragment_text(format: Format, fragment: &[u8]) -> Result<String, ManagedError> {
    let (_, text) = Encoding::decode(fragment);
    let needs_utf8 = matches!(format, Format::Json | Format::Toml | Format::Yaml);
    if needs_utf8 && let Some(at) = first_raw_byte(&text) {
        let reader = node::TextReader::new(MergeInput::Fragment, format.name(), &text);
        return Err(reader.error_at("it is not UTF-8", at));
    }
    Ok(text)
}

/// Without a `fragment`, this removes the engine's part. A block, the lines between two marker comments,
/// needs no claims for that.
fn merge_text(
    managed: &Managed,
    module: &str,
    target: &str,
    fragment: Option<&str>,
    previous_claims: &FileClaims,
) -> Result<(String, FileClaims), ManagedError> {
    let keys = fragment.unwrap_or_default();
    match managed.format {
        Format::Block => Ok((block::merge(managed, module, target, fragment)?, previous_claims.clone())),
        Format::Json => edit::merge(&json::JsonSyntax, target, fragment.unwrap_or("{}"), previous_claims),
        Format::Toml => edit::merge(&toml::TomlSyntax, target, keys, previous_claims),
        Format::Yaml => {
            let merge = |writes_inline| {
                let syntax = YamlSyntax {
                    replaces_top_level_keys: managed.replaces(),
                    writes_inline,
                    compares_spelling: previous_claims.is_changed,
                };
                edit::merge(&syntax, target, keys, previous_claims)
            };
            // Values that don't fit as the template writes them may still fit on one line.
            merge(false).or_else(|error| merge(true).map_err(|_| error))
        }
        format => ini::merge(format, target, keys, previous_claims),
    }
}

/// True if the file has no content left: only whitespace, or an empty JSON object.
pub fn is_blank(format: Format, content: &[u8]) -> bool {
    let rest: Vec<u8> = content.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    rest.is_empty() || (format == Format::Json && rest == b"{}")
}

/// True if both texts have the same settings, in any order.
pub fn has_same_settings(format: Format, a: &[u8], b: &[u8]) -> bool {
    let sorted = |text| settings(format, text).ok().map(BTreeSet::from_iter);
    format != Format::Block && sorted(a).is_some_and(|a| Some(a) == sorted(b))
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

/// Why a managed file was not changed. Messages never quote the file or the new content, because both may
/// contain secrets. Lines start at 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManagedError {
    /// The text is not valid in this format.
    #[error("{text} is not {format}: {detail} (line {line})")]
    Unreadable { text: MergeInput, format: &'static str, detail: &'static str, line: usize },
    /// A key occurs twice, so it is unclear which one applies. Contains the line of the second occurrence.
    #[error("{text} has a duplicate of a key that the module manages (line {line})")]
    Doubled { text: MergeInput, line: usize },
    #[error(
        "{text} repeats a section that the module manages, and the two may have different meanings (line \
         {line}): use an `owned` file or a `block`"
    )]
    DoubledSection { text: MergeInput, line: usize },
    #[error(
        "a key that the module manages is in a different section of the file (line {line}), and PHP ignores \
         sections in php.ini: move the key to that section in the template"
    )]
    OtherSection { line: usize },
    #[error(
        "a key that the module manages is a table in the file but not in the new content, or the reverse \
         (line {line}): change one of them; in YAML, \"merge\":\"replace\" replaces the table"
    )]
    OtherKind { line: usize },
    #[error(
        "cannot tell where the value of a managed key ends (line {line}): set the format to the file's INI \
         dialect, or quote the value"
    )]
    Unclear { line: usize },
    #[error(
        "INI dialects parse line {line} differently: set the format to one of {} instead of `ini`",
        quoted_format_names(dialects)
    )]
    Dialects { line: usize, dialects: Vec<Format> },
    /// The marker lines of the block are missing, duplicated or in the wrong order.
    #[error("the markers of the managed block are damaged: {detail} (line {line})")]
    Markers { detail: &'static str, line: usize },
    /// A YAML anchor is defined in one key and used in another, and the engine manages only one of them.
    #[error(
        "a YAML anchor links a key that the module manages to a key that it does not manage (line {line})"
    )]
    Anchor { line: usize },
    /// With the engine's keys, the file would be invalid or its other keys would change.
    #[error(
        "after merging the module's keys, the file would no longer be valid {format}, or its other keys would change"
    )]
    Broken {
        /// The name used in plans, for example `toml`.
        format: &'static str,
    },
}

fn quoted_format_names(formats: &[Format]) -> String {
    formats.iter().map(|format| format!("`{}`", format.name())).collect::<Vec<_>>().join(", ")
}

impl ManagedError {
    const fn line(&self) -> usize {
        match self {
            Self::Unreadable { line, .. }
            | Self::Doubled { line, .. }
            | Self::DoubledSection { line, .. }
            | Self::OtherSection { line }
            | Self::OtherKind { line }
            | Self::Unclear { line }
            | Self::Dialects { line, .. }
            | Self::Markers { line, .. }
            | Self::Anchor { line } => *line,
            Self::Broken { .. } => 1,
        }
    }
}

#[cfg(test)]
mod tests;
