//! The list of all keys of the YAML file, and the default file that is made from it.

use std::fmt::Write as _;
use std::sync::LazyLock;

use quartermaster_common::config::setting::{KeyDefinition, SettingType as _};

use super::settings;

/// All keys in the order of the default file and the reference.
pub static KEYS: LazyLock<Vec<KeyDefinition>> = LazyLock::new(|| {
    let mut keys = Vec::new();
    settings::Config::keys("", &mut keys);
    // The keys of `steps.after` are the same as those of `steps.before`, so they are listed once.
    keys.retain(|key| !key.path.starts_with("steps.after."));
    keys
});

/// The headings of the default file and the reference, each with the first key below it.
pub const HEADINGS: [(&str, &str); 7] = [
    ("rules", "Provisioning"),
    ("staging", "Canary rollout and renewal"),
    ("jwt_verify_cert", "Tokens and certificates"),
    ("broker_provisioning_password", "Broker and cluster"),
    ("providers", "Providers and steps"),
    ("logfile", "Logging, metrics and web UI"),
    ("state_dir", "This instance"),
];

#[cfg(test)]
#[path = "keys_tests.rs"]
mod tests;

const HEADER: &str = "\
# Every key of Quartermaster's YAML configuration, with its default.
#
# A Choria Provisioner configuration file works unchanged. Keys marked (+) exist only in Quartermaster.
# A line such as `#key: value` is an example: remove the `#` to use it.
# Durations are numbers with units: ns us ms s m h d w M (30 days) y (365 days), such as 90s, 1h30m or 2w.
";
/// Maximum length of comment lines.
const WIDTH: usize = 120;

/// A section or list of the default file whose keys are being written.
struct EnclosingSection<'k> {
    path: &'k str,
    /// The indentation of its keys, in spaces.
    indent: usize,
    is_list: bool,
    /// Whether it is commented out, and so are its keys.
    is_example: bool,
}

/// The text that `quartermaster check --print-default` prints.
pub(crate) fn default_file() -> String {
    let mut file = HEADER.to_owned();
    let mut enclosing: Vec<EnclosingSection<'_>> = Vec::new();
    let mut previous_path = "";
    let mut keys = KEYS.iter().peekable();

    while let Some(key) = keys.next() {
        enclosing.retain(|outer| is_inside(&key.path, outer.path));
        let name = key.path.rsplit('.').next().unwrap_or(&key.path);
        if enclosing.is_empty() {
            if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == name) {
                let _ = write!(file, "\n# --- {heading} ---\n");
            }
            file.push('\n');
        }

        let has_keys = keys.peek().is_some_and(|next| is_inside(&next.path, &key.path));
        let outer = enclosing.last();
        let is_in_list = outer.is_some_and(|outer| outer.is_list);
        let is_first = outer.is_some_and(|outer| outer.path == previous_path);

        // The first key of a list item follows a dash, and the others line up with it.
        let mut indent = outer.map_or(0, |outer| outer.indent);
        if is_in_list && !is_first {
            indent += "- ".len();
        }

        // `NAME` stands for a name that the user chooses, such as that of a provider.
        let is_example = outer.is_some_and(|outer| outer.is_example)
            || !key.example.is_empty()
            || name == "NAME"
            || (key.kind == "list" && has_keys);

        write_comment(&mut file, indent, &key.description);
        if !key.range.is_empty() {
            write_comment(&mut file, indent, &format!("Range: {}.", key.range));
        }

        let mark = if is_example { "#" } else { "" };
        let item = if is_in_list && is_first { "- " } else { "" };
        let _ = write!(file, "{:indent$}{mark}{item}{name}:", "");
        if has_keys {
            let is_list = key.kind == "list";
            enclosing.push(EnclosingSection { path: &key.path, indent: indent + 2, is_list, is_example });
        } else {
            write_value(&mut file, key);
        }
        file.push('\n');

        previous_path = &key.path;
    }

    file
}

/// Appends the example of a key, or else its default.
fn write_value(file: &mut String, key: &KeyDefinition) {
    let _ = match (key.example, key.default_text()) {
        ("", Some(default)) => write!(file, " {default}"),
        ("", None) if key.default.is_array() => write!(file, " []"),
        ("", None) => write!(file, " \"\""),
        (example, None) => write!(file, " {example}"),
        (example, Some(default)) => write!(file, " {example}    # default: {default}"),
    };
}

fn is_inside(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.starts_with('.'))
}

/// Appends `text` as a comment, wrapped at [`WIDTH`].
fn write_comment(file: &mut String, indent: usize, text: &str) {
    // Start as if a line were full, so that the first word opens a new one.
    let mut length = WIDTH;
    for word in text.split(' ') {
        length += word.chars().count() + 1;
        if length > WIDTH {
            let start = if file.ends_with('\n') { "" } else { "\n" };
            let _ = write!(file, "{start}{:indent$}#", "");
            length = indent + 2 + word.chars().count();
        }
        let _ = write!(file, " {word}");
    }
    file.push('\n');
}
