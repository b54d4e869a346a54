//! The part of the text of `diff` that is about files and programs.
//!
//! Each change has a heading and a unified diff; the programs that will be notified follow at the end.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::text::counted;

use super::site::escaped;
use crate::operator::preview::{FileAction, FileChange, Ownership, machine_names};

/// Number of different changes that are shown for one path.
pub(super) const MAX_VARIANTS: usize = 10;

/// `changes` are sorted by path.
pub(super) fn describe_files(changes: &[FileChange<'_>]) -> String {
    let mut parts = Vec::new();
    for variants in changes.chunk_by(|one, other| one.effect.path == other.effect.path) {
        let (shown, hidden) = variants.split_at(variants.len().min(MAX_VARIANTS));
        for change in shown {
            let diff = change
                .effect
                .diff
                .as_deref()
                .unwrap_or("(the content is binary, or is known only on the machines)");
            parts.push(format!("\n{}\n{}", escaped(&heading(change)), printable(diff)));
        }

        if let Some(first) = hidden.first() {
            let machines: Vec<_> = hidden.iter().flat_map(|change| change.machines.iter().cloned()).collect();
            let line = format!(
                "{} has {} on {}",
                first.effect.path,
                counted(hidden.len(), "other change", "other changes"),
                machine_names(&machines)
            );
            parts.push(format!("\n{}: use --machine or --json to see them\n", escaped(&line)));
        }
    }

    let mut programs = BTreeMap::<&String, BTreeSet<&String>>::new();
    for change in changes {
        if let Some(action) = &change.effect.notifies {
            programs.entry(action).or_default().extend(&change.machines);
        }
    }

    if !programs.is_empty() {
        parts.push("\n".to_owned());
    }
    for (action, machines) in programs {
        let machines: Vec<_> = machines.into_iter().cloned().collect();
        parts.push(escaped(&format!("{action} on {}", machine_names(&machines))) + "\n");
    }
    parts.concat()
}

/// Says what happens to a file, and on which machines.
fn heading(FileChange { machines, effect }: &FileChange<'_>) -> String {
    let verb = match (effect.action, effect.owner_at_runtime) {
        (FileAction::Leave, _) => "stop managing",
        (FileAction::Restore, Ownership::Absent) => "restore the original, if any, of",
        (_, Ownership::Absent) => "delete, if it exists,",
        (FileAction::Delete, Ownership::Directory) => {
            "delete, if the mesh created it and it is empty, the directory"
        }
        (FileAction::Restore, Ownership::Directory) => {
            "delete if empty, or restore the owner and mode of, the directory"
        }
        (_, Ownership::Directory) => "create or adjust the directory",
        (FileAction::Delete, Ownership::Link) => "delete the link",
        (FileAction::Restore, Ownership::Link) => "delete, or restore the original of, the link",
        (_, Ownership::Link) => "create or replace the link",
        (FileAction::Revert, _) => "restore, if it was a seed file before,",
        (FileAction::Create | FileAction::Write | FileAction::Keep, Ownership::Seed) => {
            "create, unless it exists,"
        }
        (FileAction::Delete | FileAction::Restore, Ownership::Seed) => "delete, unless it was changed,",
        (FileAction::Delete | FileAction::Restore, Ownership::Managed) => "remove the managed part of",
        (FileAction::Change, Ownership::Managed) => "change the managed part of",
        (_, Ownership::Managed) => "write the managed part of",
        (FileAction::Create, _) => "create or replace",
        // `Keep` only occurs for seeds, and is named here to complete the match.
        (FileAction::Write | FileAction::Keep, _) => "write",
        (FileAction::Change, _) => "change",
        (FileAction::Delete, _) => "delete",
        (FileAction::Restore, _) => "delete, or restore the original of,",
    };

    let mut notes = vec![effect.module];
    notes.extend(effect.attributes.iter().map(String::as_str));
    if effect.action == FileAction::Delete
        && matches!(effect.owner_at_runtime, Ownership::Owned | Ownership::Link)
    {
        notes.push("needs --restore or --keep-files unless the mesh created all removed files");
    }
    if effect.waits {
        notes.push("only when all files of the module can be rendered");
    }
    if !effect.exact && effect.diff.is_some() {
        notes.push("rendered with dummy values, so the real content may differ");
    }
    format!("{verb} {} on {} ({})", effect.path, machine_names(machines), notes.join("; "))
}

/// The whole text with a final line break, and without control characters for the terminal.
pub(super) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, ' '..='~' | '\n' | '\t') {
            shown.push(character);
        } else {
            shown.push_str(&escaped(character.encode_utf8(&mut [0; 4])));
        }
    }

    if !shown.is_empty() && !shown.ends_with('\n') {
        shown.push('\n');
    }
    shown
}
