//! Signs of how a file of plain `ini` is meant, where its syntax allows several readings.
//!
//! If the plan names no dialect, these heuristics rule out dialects that could parse the file, but are
//! unlikely to be its own.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::plan::Format;

use crate::managed::node::TextNode;
use crate::managed::text::{BLANKS, Spans as _};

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

/// Recognizes a dialect by sections or keys that only its program has.
pub(super) fn dialect_of_names(text: &str) -> Option<Format> {
    let has_export = assignments(text).any(|(key, _)| key.starts_with("export "));
    // In a shell, `[ … ]` and `[[ … ]]` are tests, which only look like sections.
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

/// Returns pairs of a key's line and a more deeply indented line with `=` below it.
fn indented_assignments(text: &str) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    let mut key: Option<&str> = None;
    for line in statements(text) {
        match key {
            Some(above) if line.indentation(0).len() > above.indentation(0).len() => {
                if line.contains('=') {
                    found.push((above, line));
                }
            }
            _ => key = line.contains('=').then_some(line),
        }
    }
    found
}

/// Whether this looks like smb.conf with a key indented below another. Samba ignores indentation, so the
/// caller must too: often only Python's dialect can read such a file, and it would join the two lines.
pub(super) fn is_samba_with_indented_key(text: &str) -> bool {
    const KEYS: [&str; 6] =
        ["workgroup", "server string", "server role", "netbios name", "guest ok", "valid users"];

    assignments(text).any(|(key, _)| KEYS.contains(&key)) && !indented_assignments(text).is_empty()
}

/// Whether indentation is only layout here, and doesn't continue the value above as in Python's dialect. That
/// is assumed if the fragment sets a key that is indented below another, and no such line looks like a
/// continuation.
pub(super) fn is_indentation_only_layout(target: &str, fragment: &str) -> bool {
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
    has_managed_key
        && in_target.iter().chain(&in_fragment).all(|(above, line)| looks_like_sibling_key(above, line))
}

/// Whether a line is written like the key above it, whose value is complete.
fn looks_like_sibling_key(above: &str, line: &str) -> bool {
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
pub(super) fn is_windows_directory(value: &str) -> bool {
    let after_drive =
        value.strip_prefix(|c: char| c.is_ascii_alphabetic()).and_then(|rest| rest.strip_prefix(':'));
    let path = after_drive.or_else(|| value.strip_prefix('\\').filter(|share| share.len() > 1));

    // A dialect with escapes would double the backslashes.
    path.is_some_and(|path| {
        path.starts_with('\\') && path.ends_with('\\') && !path.contains("\\\\") && !path.ends_with(" \\")
    })
}

pub(super) fn has_windows_directory(text: &str) -> bool {
    assignments(text).any(|(_, value)| is_windows_directory(value))
}

/// Whether values have semicolons after them, and none of these begins a command of a shell. They are
/// comments then, which rules out the shell's dialect.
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

/// Whether a repeated header continues one section. If each header began a separate object, keys would
/// repeat.
pub(super) fn is_one_continued_section(section: &TextNode) -> bool {
    // In the files of networkd and WireGuard, these are separate objects even with different keys.
    const REPEATED: [&str; 6] = ["Route", "Address", "Peer", "Rule", "NextHop", "VLAN"];

    !REPEATED.iter().any(|end| section.id.ends_with(end))
        && section.members().iter().all(|key| key.children().len() == 1)
}

/// Whether the keys that the fragment has in this section are all in the same one of its parts, and in no
/// other. If so, it is clear which part to edit although the header is repeated. A section has one part for
/// each occurrence of its header.
pub(super) fn has_keys_in_one_part(section: &TextNode, fragment: &TextNode) -> bool {
    let part_of = |key: &TextNode| {
        let [only] = section.member(&key.id)?.children() else { return None };
        section.source_ranges.iter().rposition(|part| part.start <= only.key.start)
    };

    let wanted = fragment.member(&section.id).into_iter().flat_map(TextNode::members);
    let parts: Option<BTreeSet<usize>> = wanted.map(part_of).collect();
    parts.is_some_and(|parts| parts.len() <= 1)
}

/// Whether the text begins with a lookup table or a socket of Postfix, such as `hash:/etc/aliases`. Such an
/// indented line more likely continues the value above than sets the key `hash`.
pub(super) fn is_postfix_table(text: &str) -> bool {
    const TYPES: &str = "btree cdb cidr dbm environ fail hash inet inline ldap lmdb memcache mongodb mysql nis nisplus \
                         pcre pgsql pipemap proxy randmap regexp sdbm socketmap sqlite static tcp texthash unionmap unix";

    TYPES
        .split(' ')
        .filter_map(|kind| text.strip_prefix(kind)?.strip_prefix(':'))
        .any(|name| !name.starts_with(BLANKS))
}
