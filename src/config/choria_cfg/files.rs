//! Finds the files that make up choria.cfg, and parses their lines.
//!
//! Settings come from the main file, then from the directory `plugin.d` beside it, and then from the *project files*:
//! each `choria.conf` in the working directory or above it. A later value replaces an earlier one.
//!
//! The quirks are those of Choria and of the Choria Provisioner, which Quartermaster replaces, so that an
//! existing file means the same here.

use std::path::{Path, PathBuf};

use quartermaster_common::config::fault::{Faults, Severity, TextPosition};
use quartermaster_common::file::{SMALL_FILE, decode_any, read_bytes};
use quartermaster_common::suggest::find_misspelled;

use super::{ChoriaCfg, SETTINGS};
use crate::config::SECRET_KEYS;
use crate::environment::SystemContext;
use crate::unix_account::how_to_read;

/// The default path: the first existing file in the home directory, then in the system's directories. If there is
/// none, it prefers a system file that the user has no permission to reach: that may exist, and its error says how to
/// get access.
pub(crate) fn default_path(system: &SystemContext<'_>) -> PathBuf {
    let home = system.home().map(PathBuf::from);
    let user_files = home.iter().flat_map(|home| [home.join(".choriarc"), home.join(".mcollective")]);
    let system_files = ["/etc/choria/client.conf", "/usr/local/etc/choria/client.conf"].map(PathBuf::from);
    if let Some(existing) = user_files.chain(system_files.clone()).find(|path| path.exists()) {
        return existing;
    }

    let fallback = PathBuf::from("/etc/puppetlabs/mcollective/client.cfg");
    if fallback.exists() {
        return fallback;
    }
    system_files.into_iter().find(|path| how_to_read(path).is_some()).unwrap_or(fallback)
}

/// Reads the main file, the files in its `plugin.d` and the project files. Returns `None` and adds an error
/// if the main file can't be read.
pub(crate) fn read(main: &Path, system: &SystemContext<'_>, faults: &mut Faults) -> Option<ChoriaCfg> {
    let main = system.absolute(main);
    let mut reader = CfgReader { cfg: ChoriaCfg::default(), system, faults };
    if !reader.read_file(&main, "", true) {
        return None;
    }
    reader.read_plugins(&main);

    // Start at the root, so that the nearest project file wins.
    let mut folders: Vec<&Path> = system.cwd.ancestors().collect();
    folders.reverse();
    for project in folders.into_iter().map(|folder| folder.join("choria.conf")).filter(|file| file.exists()) {
        reader.read_file(&project, "", true);
    }
    Some(reader.cfg)
}

struct CfgReader<'a> {
    cfg: ChoriaCfg,
    system: &'a SystemContext<'a>,
    faults: &'a mut Faults,
}

impl CfgReader<'_> {
    fn read_plugins(&mut self, main: &Path) {
        let Some(parent) = main.parent() else { return };
        let folder = parent.join("plugin.d");
        if !folder.is_dir() {
            return;
        }

        // Choria skips `plugin.d` for a user's own configuration. This compares strings instead of path
        // components, like the Choria Provisioner.
        let main_text = main.to_string_lossy();
        if let Some(home) = self.system.home().filter(|home| main_text.starts_with(home.as_str())) {
            let what =
                format!("this directory is ignored, because {main_text} is in the home directory {home}");
            self.faults.about_file(
                Severity::Warning,
                &folder,
                None,
                what,
                "move the settings to the main file",
            );
            return;
        }

        let mut names: Vec<String> = match std::fs::read_dir(&folder) {
            Ok(entries) => {
                entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
            }
            Err(error) => {
                let what = format!("it cannot be read: {error}");
                self.faults.about_file(Severity::Error, &folder, None, what, "make it readable");
                return;
            }
        };
        names.sort();

        for name in names {
            let Some((plugin, ending)) = name.rsplit_once('.') else { continue };
            if ending != "cfg" && ending != "conf" {
                continue;
            }

            // Like the Choria Provisioner, open `NAME.cfg` even if the listed file is `NAME.conf`.
            let file = folder.join(format!("{plugin}.cfg"));
            if file.exists() {
                // As in Choria, only this file can change the settings that we use. The others are checked.
                let takes_effect = name == "choria.cfg";
                self.read_file(&file, &format!("plugin.{plugin}."), takes_effect);
            } else {
                let what = "this file is ignored, because its name does not end in .cfg";
                self.faults.about_file(Severity::Warning, &folder.join(&name), None, what, "rename it");
            }
        }
    }

    /// Reads a file, and puts `prefix` before each of its keys. Returns false if the file can't be read.
    fn read_file(&mut self, file: &Path, prefix: &str, takes_effect: bool) -> bool {
        let Self { cfg, system, faults } = self;
        let text = match read_bytes(file, SMALL_FILE) {
            Ok(bytes) if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") => {
                let what = "the file is encoded in UTF-16, which Choria cannot read";
                faults.about_file(Severity::Warning, file, None, what, "save the file as UTF-8");
                decode_any(&bytes)
            }
            // Like Choria, this keeps a byte order mark as part of the first line.
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned().into(),
            Err(error) => {
                let what = format!("it cannot be read: {error}");
                let help =
                    how_to_read(file).unwrap_or_else(|| "set the path with --choria-config".to_owned());
                faults.about_file(Severity::Error, file, None, what, &help);
                return false;
            }
        };
        faults.add_text(file, &text);

        for line in parse_lines(&text) {
            match line {
                // Choria's own commands read the same file, and ignore this line too.
                CfgLine::Malformed { text: marked, place } | CfgLine::Item { key: marked, place, .. }
                    if marked.starts_with(BYTE_ORDER_MARK) =>
                {
                    warn_of_byte_order_mark(marked, file, place, faults);
                }
                CfgLine::Malformed { text, place } => {
                    let what = if text.ends_with('=') {
                        "the key has no value; the line is ignored"
                    } else {
                        "the line does not have the form `key = value`; it is ignored"
                    };
                    faults.about_file(Severity::Warning, file, Some(place), what, "start comments with #");
                }
                CfgLine::Item { key, value, place, value_place } => {
                    let full = format!("{prefix}{key}");
                    if SECRET_KEYS.contains(&full.as_str()) {
                        faults.mask(file, value_place);
                    }
                    faults.add_place(&full, file, value_place);

                    // A stray byte is harmless in a comment, or in a setting that only Choria uses.
                    if takes_effect && is_known(&full) && value.contains(char::REPLACEMENT_CHARACTER) {
                        faults.error(&full, "the value is not UTF-8", "save the file as UTF-8");
                    } else if takes_effect && let Err(what) = cfg.set(&full, value, system) {
                        faults.warning(&full, what.to_string(), "");
                    }

                    if let Some(near) = misspelt(&full) {
                        // This warning should point at the key instead of the value.
                        faults.add_place(&full, file, place);
                        let help = if near.eq_ignore_ascii_case(&full) {
                            format!("keys are case-sensitive: write `{near}`")
                        } else {
                            format!("did you mean `{near}`?")
                        };
                        faults.warning(&full, "unknown key; it has no effect", &help);
                    } else {
                        warn_of_stray_syntax(&full, value, faults);
                    }
                }
            }
        }
        true
    }
}

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Warns that a line with a byte order mark is ignored, unless it is blank or a comment anyway.
fn warn_of_byte_order_mark(marked: &str, file: &Path, place: TextPosition, faults: &mut Faults) {
    let rest = marked.trim_start_matches(BYTE_ORDER_MARK).trim();
    if rest.is_empty() || rest.starts_with('#') {
        return;
    }

    let what = "the line begins with a byte order mark, so Choria ignores it";
    faults.about_file(Severity::Warning, file, Some(place), what, "save the file as UTF-8 without the mark");
}

/// Warns of quotes and trailing comments, which this format takes as part of the value.
fn warn_of_stray_syntax(key: &str, value: &str, faults: &mut Faults) {
    if SECRET_KEYS.contains(&key) {
        return;
    }

    let is_quoted = value.len() > 1 && value.starts_with('"') && value.ends_with('"');
    if is_quoted {
        let help = "remove the quotes; choria.cfg does not use them";
        faults.warning(key, "the quotes are part of the value", help);
    // A comment after `identity` is removed later, with a warning of its own.
    } else if value.contains(" #") && key != "identity" && is_known(key) {
        faults.warning(key, "the comment is part of the value", "move it to a line of its own");
    }
}

fn is_known(key: &str) -> bool {
    SETTINGS.iter().any(|(name, ..)| *name == key)
}

/// A known key that differs from `key` in case, in invisible characters, or by at most two edits.
fn misspelt(key: &str) -> Option<&'static str> {
    if is_known(key) {
        return None;
    }

    let visible: String = key.to_ascii_lowercase().chars().filter(char::is_ascii_graphic).collect();
    let known = SETTINGS.iter().map(|(name, ..)| *name);
    if let Some(name) = known.clone().find(|name| *name == visible) {
        return Some(name);
    }

    // Choria has other short keys, which are close to `ttl`.
    find_misspelled(&visible, known.filter(|name| name.len() > "ttl".len()))
}

/// A line that is neither blank nor a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CfgLine<'t> {
    /// `key = value`.
    Item {
        key: &'t str,
        /// The rest of the line, unchanged.
        value: &'t str,
        place: TextPosition,
        value_place: TextPosition,
    },
    Malformed {
        /// The trimmed line.
        text: &'t str,
        place: TextPosition,
    },
}

/// White space removed around the `=`, like in the Choria Provisioner.
const BLANKS: [char; 5] = [' ', '\t', '\n', '\u{c}', '\r'];

/// Parses all lines that are neither blank nor comments.
pub(crate) fn parse_lines(text: &str) -> impl Iterator<Item = CfgLine<'_>> {
    let mut offset = 0_usize;
    text.split('\n').enumerate().filter_map(move |(number, raw)| {
        let start = offset;
        offset = offset.saturating_add(raw.len()).saturating_add(1);

        let line = raw.trim();
        if line.is_empty() || line.starts_with('#') {
            return None;
        }

        let position_of = |part: &str| {
            // `part` is a slice of `raw`, so the difference of their addresses is its offset.
            let before = (part.as_ptr() as usize).saturating_sub(raw.as_ptr() as usize);
            let column = raw.get(..before).map_or(1, |text| text.chars().count().saturating_add(1));
            TextPosition {
                line: number.saturating_add(1),
                column,
                offset: start.saturating_add(before),
                length: part.len(),
            }
        };

        Some(match split_item(line) {
            Some((key, value)) => {
                CfgLine::Item { key, value, place: position_of(key), value_place: position_of(value) }
            }
            None => CfgLine::Malformed { text: line, place: position_of(line) },
        })
    })
}

/// Splits at the first `=` after at least one character. The value must not be empty.
fn split_item(line: &str) -> Option<(&str, &str)> {
    let first = line.chars().next()?.len_utf8();
    let equals = line.get(first..)?.find('=')?.saturating_add(first);
    let key = line.get(..equals)?.trim_end_matches(BLANKS);
    let value = line.get(equals.saturating_add(1)..)?.trim_start_matches(BLANKS);
    (!value.is_empty()).then_some((key, value))
}
