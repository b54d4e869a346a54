//! Configuration errors and warnings with file, position, key, description and advice.
//!
//! There are two files: the program's own in YAML, and choria.cfg, with Choria's `key = value` lines.
//! Problems are collected, so that one run reports all of them.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;

use super::setting::KeyDefinition;

/// Whether the problem prevents a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Warning,
    Error,
}

/// Where the cause of a problem is.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FaultKind {
    /// In the text of a configuration file.
    #[default]
    Config,
    /// In something that the configuration names, such as a key, a token, the helper or a directory.
    Files,
    /// In the connection or authentication to the broker.
    Broker,
}

// limit: the output of `check`: the first {} errors
// limit: the output of `check`: the first {} warnings
const MAX_FAULTS: usize = 200;

/// A range of text in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct TextPosition {
    /// Line number, starting at 1.
    pub line: usize,
    /// Column in characters, starting at 1.
    pub column: usize,
    /// Byte offset from the start of the file.
    #[serde(skip)]
    pub offset: usize,
    /// Length in bytes.
    #[serde(skip)]
    pub length: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fault {
    pub severity: Severity,
    pub kind: FaultKind,
    pub file: Option<PathBuf>,
    #[serde(flatten)]
    pub place: Option<TextPosition>,
    /// The path of the key, such as `features.pki`.
    pub key: Option<String>,
    /// The problem, without a full stop. Never contains a secret.
    pub what: String,
    pub help: Option<String>,
}

impl std::fmt::Display for Fault {
    /// `file:line: key: what; help`
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(file) = &self.file {
            let line = self.place.map_or_default(|place| format!(":{}", place.line));
            write!(out, "{}{line}: ", file.display())?;
        }

        let key = self.key.as_ref().map_or_default(|key| format!("`{key}`: "));
        let help =
            self.help.as_ref().filter(|help| !help.is_empty()).map_or_default(|help| format!("; {help}"));
        write!(out, "{key}{}{help}", self.what)
    }
}

/// What a program's configuration files may contain.
#[derive(Debug, Default)]
pub struct ConfigSchema {
    /// The keys of the YAML file.
    pub keys: &'static [KeyDefinition],
    /// The keys of choria.cfg.
    pub choria_keys: Vec<&'static str>,
    /// The keys of both files whose values are secrets.
    pub secret_keys: &'static [&'static str],
    /// The keys of the Choria Provisioner, whose files have to keep working. An unknown key is only a warning if it
    /// is in the same map as these, and resembles none of our own keys.
    pub inherited_keys: &'static [&'static str],
    /// The advice for a key that resembles no known key.
    pub unknown_key_help: &'static str,
}

/// The two configuration files.
#[derive(Debug, Default, Clone)]
struct ConfigFiles {
    yaml: PathBuf,
    choria: PathBuf,
    schema: Arc<ConfigSchema>,
}

/// All problems found so far, the texts of the files with secrets masked, and the position of every key.
#[derive(Debug, Default, Clone)]
pub struct Faults {
    list: Vec<Fault>,
    texts: BTreeMap<PathBuf, String>,
    places: BTreeMap<String, (PathBuf, TextPosition)>,
    files: Box<ConfigFiles>,
    /// The unknown keys that are errors. They may be meant for a feature that is used, so [`Self::downgrade_unused`] never
    /// turns them into warnings.
    refused_keys: Vec<String>,
    /// The kind of the problems that are added next.
    kind: FaultKind,
    /// Unknown, duplicate and differently capitalized keys are errors instead of warnings.
    pub strict: bool,
}

impl Faults {
    pub fn of(schema: ConfigSchema, yaml: &Path, choria: &Path) -> Self {
        Self {
            files: Box::new(ConfigFiles {
                yaml: yaml.to_owned(),
                choria: choria.to_owned(),
                schema: Arc::new(schema),
            }),
            ..Self::default()
        }
    }

    pub(super) fn schema(&self) -> Arc<ConfigSchema> {
        Arc::clone(&self.files.schema)
    }

    /// Adds the text of a file, so that reports can quote it. Values of secret keys are masked first.
    pub fn add_text(&mut self, file: &Path, text: &str) {
        self.texts.insert(file.to_owned(), mask_secrets(text, self.files.schema.secret_keys));
    }

    /// Masks the value of a secret at `place` in the text of `file`.
    pub fn mask(&mut self, file: &Path, place: TextPosition) {
        let Some(text) = self.texts.get_mut(file) else { return };
        let range = place.offset..place.offset.saturating_add(place.length).min(text.len());
        let Some(secret) = text.get(range.clone()) else { return };

        let masked: String = secret.bytes().map(|b| if b == b'\n' { '\n' } else { '*' }).collect();
        text.replace_range(range, &masked);
    }

    /// Masks the value of a secret in the text of the YAML file.
    pub fn hide(&mut self, place: TextPosition) {
        let file = self.files.yaml.clone();
        self.mask(&file, place);
    }

    pub(super) fn add_yaml_place(&mut self, key: &str, place: TextPosition) {
        let file = self.files.yaml.clone();
        self.add_place(key, &file, place);
    }

    /// Records the position of `key`, where problems with it are reported.
    pub fn add_place(&mut self, key: &str, file: &Path, place: TextPosition) {
        self.places.insert(key.to_owned(), (file.to_owned(), place));
    }

    /// The position of `key` if a file sets it.
    pub fn place(&self, key: &str) -> Option<(&Path, TextPosition)> {
        self.places.get(key).map(|(file, place)| (file.as_path(), *place))
    }

    /// Makes `key` count as not set, because it has no value.
    pub(super) fn unset(&mut self, key: &str) {
        self.places.remove(key);
    }

    /// True if a file sets `key`.
    pub fn is_set(&self, key: &str) -> bool {
        self.places.contains_key(key)
    }

    /// The text of `file` with secrets masked.
    pub fn text(&self, file: &Path) -> Option<&str> {
        self.texts.get(file).map(String::as_str)
    }

    /// Changes the file that is named for keys of choria.cfg.
    pub fn use_choria_file(&mut self, file: &Path) {
        file.clone_into(&mut self.files.choria);
    }

    /// Adds the problems of another file.
    pub fn absorb(&mut self, other: Self) {
        self.list.extend(other.list);
        self.texts.extend(other.texts);
    }

    /// Adds a problem, up to a limit for each severity.
    pub fn push(&mut self, fault: Fault) {
        match self.list.iter().filter(|known| known.severity == fault.severity).count().cmp(&MAX_FAULTS) {
            Ordering::Less => self.list.push(fault),
            Ordering::Equal => {
                let what =
                    format!("more than {MAX_FAULTS} problems of this severity; the others are not shown");
                self.list.push(Fault { what, place: None, key: None, help: None, ..fault });
            }
            Ordering::Greater => {}
        }
    }

    /// Runs `check` and gives this kind to the problems that it adds. Calls may be nested; the innermost
    /// applies.
    pub fn with_kind<T>(&mut self, kind: FaultKind, check: impl FnOnce(&mut Self) -> T) -> T {
        let outer = std::mem::replace(&mut self.kind, kind);
        let result = check(self);
        self.kind = outer;
        result
    }

    /// Adds a problem with a file.
    pub fn about_file(
        &mut self,
        severity: Severity,
        file: &Path,
        place: Option<TextPosition>,
        what: impl Into<String>,
        help: &str,
    ) {
        let (file, help) = (Some(file.to_owned()), Some(help.to_owned()));
        self.push(Fault { severity, kind: self.kind, file, place, key: None, what: what.into(), help });
    }

    /// Adds a problem with `key`, at the key's position or else in the file that could set it.
    pub fn about(&mut self, severity: Severity, key: &str, what: impl Into<String>, help: &str) {
        let (file, place) = self.place(key).map(|(file, place)| (file.to_owned(), place)).unzip();
        let file = file.or_else(|| {
            let in_choria = self.files.schema.choria_keys.contains(&key);
            Some(if in_choria { self.files.choria.clone() } else { self.files.yaml.clone() })
        });
        let file = file.filter(|file| !file.as_os_str().is_empty());

        let help = (!help.is_empty()).then(|| help.to_owned());
        let kind = self.kind;
        self.push(Fault { severity, kind, file, place, key: Some(key.to_owned()), what: what.into(), help });
    }

    pub fn error(&mut self, key: &str, what: impl Into<String>, help: &str) {
        self.about(Severity::Error, key, what, help);
    }

    /// Adds an error for a value that can't be used, and returns `None` in its place.
    pub fn reject<T>(&mut self, key: &str, what: impl Into<String>, help: &str) -> Option<T> {
        self.error(key, what, help);
        None
    }

    pub fn warning(&mut self, key: &str, what: impl Into<String>, help: &str) {
        self.about(Severity::Warning, key, what, help);
    }

    /// Drops all problems that `keep` refuses.
    #[must_use]
    pub fn only(mut self, keep: impl Fn(&Fault) -> bool) -> Self {
        self.list.retain(keep);
        self
    }

    /// Turns errors into warnings if `unused` says why their key has no effect. Returns these keys.
    pub fn downgrade_unused(&mut self, unused: impl Fn(&str) -> Option<&'static str>) -> Vec<String> {
        let mut excused = Vec::new();
        for fault in self.list.iter_mut().filter(|fault| fault.severity == Severity::Error) {
            let key = fault.key.as_ref().filter(|key| !self.refused_keys.contains(key));
            if let Some(why) = key.and_then(|key| unused(key)) {
                fault.severity = Severity::Warning;
                fault.what = format!("{} (not used, because {why})", fault.what);
                excused.extend(fault.key.clone());
            }
        }
        excused
    }

    /// Adds an error for an unknown key.
    pub(crate) fn refuse_unknown(&mut self, key: &str, help: &str) {
        self.error(key, "unknown key", help);
        if self.refused_keys.len() <= MAX_FAULTS {
            self.refused_keys.push(key.to_owned());
        }
    }

    /// Adds a warning, or an error with `strict: true`.
    pub(crate) fn error_if_strict(&mut self, key: &str, what: impl Into<String>, help: &str) {
        let severity = if self.strict { Severity::Error } else { Severity::Warning };
        self.about(severity, key, what, help);
    }

    pub fn list(&self) -> &[Fault] {
        &self.list
    }

    pub fn warnings(&self) -> impl Iterator<Item = &Fault> {
        self.list.iter().filter(|fault| fault.severity == Severity::Warning)
    }

    pub fn errors(&self) -> impl Iterator<Item = &Fault> {
        self.list.iter().filter(|fault| fault.severity == Severity::Error)
    }

    pub fn may_start(&self) -> bool {
        self.errors().next().is_none()
    }

    /// Sorts by file and position; problems without a position come last.
    pub fn sort(&mut self) {
        self.list.sort_by_key(|fault| {
            (fault.place.is_none(), fault.file.clone(), fault.place.map(|place| place.offset))
        });
    }
}

/// Replaces everything that follows a secret key on its line by the same number of asterisks, so that
/// positions stay valid. Lines indented below the key, such as a block scalar, are masked as well. It only
/// looks at the text, so it also works for invalid files.
fn mask_secrets(text: &str, keys: &[&str]) -> String {
    let mut masked = String::with_capacity(text.len());
    let mut secret_indent: Option<usize> = None;

    for line in text.split_inclusive('\n') {
        let indent = line.len().saturating_sub(line.trim_start().len());
        if secret_indent.is_some_and(|outer| indent > outer || line.trim().is_empty()) {
            push_masked(&mut masked, line);
            continue;
        }

        secret_indent = None;
        if let Some(at) = secret_value_offset(line, keys) {
            let (shown, hidden) = line.split_at_checked(at).unwrap_or((line, ""));
            masked.push_str(shown);
            push_masked(&mut masked, hidden);
            secret_indent = Some(indent);
        } else {
            masked.push_str(line);
        }
    }
    masked
}

fn push_masked(out: &mut String, text: &str) {
    out.extend(text.bytes().map(|b| match b {
        b'\n' => '\n',
        b'\r' => '\r',
        _ => '*',
    }));
}

/// Finds the value of a secret key in `line`: it follows the `:` or `=` after the key as a whole word.
fn secret_value_offset(line: &str, keys: &[&str]) -> Option<usize> {
    let lower = line.to_ascii_lowercase();
    let mut first: Option<usize> = None;

    for key in keys.iter().copied() {
        // Keys of the YAML file are written below the name of their section, so only their last part is on
        // the line. Those with `plugin.` belong to choria.cfg, which has them in full.
        let key = if key.starts_with("plugin.") { key } else { key.rsplit('.').next().unwrap_or(key) };

        for (at, _) in lower.match_indices(key) {
            let before = lower.get(..at).and_then(|text| text.chars().next_back());
            let after = lower.get(at.saturating_add(key.len())..).unwrap_or_default();
            let trimmed = after.trim_start_matches(['"', '\'', ' ', '\t']);
            let is_whole_word =
                before.is_none_or(|c| !c.is_alphanumeric() && c != '_' && c != '.' && c != '-');
            if is_whole_word && (trimmed.starts_with(':') || trimmed.starts_with('=')) {
                let value = lower.len().saturating_sub(trimmed.len()).saturating_add(1);
                first = Some(first.map_or(value, |known| known.min(value)));
            }
        }
    }
    first
}

#[cfg(test)]
mod tests {
    #[test]
    fn mask_continues_after_blank_line() {
        let masked = super::mask_secrets("token: |\n  a\n\n  b\nsite: c\n", &["token"]);
        assert_eq!(masked, "token:**\n***\n\n***\nsite: c\n");
    }
}
