//! Signs of how a file of plain `ini` is meant, where its syntax allows several readings.

use crate::managed::node::TextNode;
use crate::managed::text::{BLANKS, Spans as _};
use crate::wire::plan::Format;

fn sections(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| Some(line.strip_prefix('[')?.split_once(']')?.0))
}

/// The lines that are neither empty nor a comment.
fn statements(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with(['#', ';']))
}

fn assignments(text: &str) -> impl Iterator<Item = (&str, &str)> {
    statements(text).filter_map(|line| line.split_once('=')).map(|(key, value)| (key.trim(), value.trim()))
}

/// The dialect of the only program that has such sections or keys.
pub(super) fn dialect_of_names(text: &str) -> Option<Format> {
    let has_export = assignments(text).any(|(key, _)| key.starts_with("export "));
    if has_export && sections(text).all(|name| name.starts_with([' ', '['])) {
        return Some(Format::Env);
    }

    sections(text).find_map(|name| match name {
        "mysqld" | "mysqld_safe" | "mariadbd" => Some(Format::Mysql),
        "Unit" | "Service" if assignments(text).any(|(key, _)| key == "ExecStart") => Some(Format::Systemd),
        "PHP" => Some(Format::Php),
        _ if name.starts_with("remote \"") || name.starts_with("branch \"") => Some(Format::Git),
        _ => None,
    })
}

/// The lines with `=` that are indented more deeply than a key above, each after the line of that key.
fn indented_assignments(text: &str) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    let mut key: Option<&str> = None;
    for line in statements(text) {
        match key {
            Some(above) if line.indentation(0).len() > above.indentation(0).len() => {
                found.extend(line.contains('=').then_some((above, line)));
            }
            _ => key = line.contains('=').then_some(line),
        }
    }
    found
}

/// Samba ignores indentation, but of the known dialects often only Python's can read its keys.
pub(super) fn is_samba_with_indented_key(text: &str) -> bool {
    const KEYS: [&str; 6] =
        ["workgroup", "server string", "server role", "netbios name", "guest ok", "valid users"];

    assignments(text).any(|(key, _)| KEYS.contains(&key)) && !indented_assignments(text).is_empty()
}

/// Whether the fragment sets a key that is indented below another, and no such line looks like a continuation.
pub(super) fn indents_keys(target: &str, fragment: &str) -> bool {
    let in_target = indented_assignments(target);
    let in_fragment = indented_assignments(fragment);

    let is_managed =
        |line: &str| assignments(line).any(|(key, _)| assignments(fragment).any(|(own, _)| own == key));
    let has_managed_key = if in_fragment.is_empty() {
        in_target.iter().any(|(_, line)| is_managed(line))
    } else {
        // Arguments that continue a value have no blanks around `=`.
        in_fragment.iter().all(|(_, line)| line.contains(" = "))
    };
    has_managed_key && in_target.iter().chain(&in_fragment).all(|(above, line)| is_next_key(above, line))
}

/// Whether a line is written like the key above it, whose value is complete.
fn is_next_key(above: &str, line: &str) -> bool {
    let is_complete = |value: &str| {
        !value.is_empty() && !value.ends_with([',', '\\']) && !value.contains(['=', '[', '(', '{'])
    };
    let is_name = |key: &str| {
        key.starts_with(char::is_alphabetic) && key.chars().all(|c| c.is_alphanumeric() || "-_. ".contains(c))
    };

    assignments(above).all(|(_, value)| is_complete(value))
        && assignments(line).all(|(key, _)| is_name(key))
        && above.contains(" = ") == line.contains(" = ")
}

/// A value such as `C:\data\` or `\\server\share\`, whose last backslash doesn't continue the line.
pub(super) fn is_windows_folder(value: &str) -> bool {
    let path = value.strip_prefix(|c: char| c.is_ascii_alphabetic()).and_then(|rest| rest.strip_prefix(':'));
    let path = path.or_else(|| value.strip_prefix('\\').filter(|share| share.len() > 1));

    // A dialect with escapes would double the backslashes.
    path.is_some_and(|path| {
        path.starts_with('\\') && path.ends_with('\\') && !path.contains("\\\\") && !path.ends_with(" \\")
    })
}

pub(super) fn has_windows_folder(text: &str) -> bool {
    assignments(text).any(|(_, value)| is_windows_folder(value))
}

/// Whether values have semicolons after them, and none of these begins a command of a shell.
pub(super) fn has_semicolon_comments(text: &str) -> bool {
    const COMMANDS: [&str; 9] = ["export", "readonly", "unset", "set", "echo", "cd", "umask", "source", "."];

    let is_comment = |(key, (before, comment)): (&str, (&str, &str))| {
        let Some(first_word) = comment.split_whitespace().next() else { return true };
        let is_command = COMMANDS.contains(&first_word)
            || comment.contains(['=', '$', '/', '_', '`'])
            || comment.contains(" -");

        // The variables of a shell are usually in capitals.
        key.contains(char::is_lowercase) && before.ends_with(BLANKS) && !is_command
    };
    let mut found =
        assignments(text).filter_map(|(key, value)| Some((key, value.split_once(';')?))).peekable();
    let has_open_quote = assignments(text).any(|(_, value)| value.matches('"').count() % 2 == 1);
    !has_open_quote && found.peek().is_some() && found.all(is_comment)
}

/// Whether a section with several headers is one in parts. Several things of a kind would repeat their keys.
pub(super) fn is_split(section: &TextNode) -> bool {
    // In the files of networkd and WireGuard, these are several things even with different keys.
    const REPEATED: [&str; 6] = ["Route", "Address", "Peer", "Rule", "NextHop", "VLAN"];

    !REPEATED.iter().any(|end| section.id.ends_with(end))
        && section.members().iter().all(|key| key.children().len() == 1)
}

/// Whether each key that the fragment has in this section is in just one of the section's parts.
pub(super) fn has_each_key_once(section: &TextNode, fragment: &TextNode) -> bool {
    let mut wanted = fragment.member(&section.id).into_iter().flat_map(TextNode::members);
    wanted.all(|key| section.member(&key.id).is_some_and(|found| found.children().len() == 1))
}
