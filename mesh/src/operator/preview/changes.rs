//! How the files of machines change, grouped by equal change.
//!
//! [`ChangeList`] compares each machine's files before and after a change, so that an operator sees one diff
//! for all machines that share it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quartermaster_common::quote::command_line;
use quartermaster_mesh_proto::plan::{OnChange, WriteMode};
use serde::Serialize;

use super::dummy_values::PreviewText;
use super::machine::{MachinePreview, PreviewFile};
use crate::operator::Removal;
use crate::unified::{CONTEXT, unified};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FileAction {
    /// No module had this file on the machine.
    Create,
    /// Its content or attributes change from a known state.
    Change,
    /// What the machine has isn't known, because the module has waited or failed, or because the write mode
    /// changes and other programs may have written to the file.
    Write,
    /// The text of a seed changes, but an existing file stays.
    Keep,
    /// A file becomes a seed, which is only written if it is missing. If it was a seed before, it gets back
    /// what it had then; otherwise it stays.
    Revert,
    /// It must be absent, or it leaves its module. Owned files are then only deleted if the mesh has created
    /// them all.
    Delete,
    /// It is no longer declared, and stays as it is.
    Leave,
    /// The file from before the module returns. If there was none, it is deleted.
    Restore,
}

/// A [`WriteMode`] without its details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Ownership {
    Owned,
    Seed,
    Managed,
    Absent,
    Directory,
    Link,
}

/// What happens to a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct FileEffect<'a> {
    pub path: &'a str,
    pub module: &'a str,
    pub action: FileAction,
    pub owner_at_runtime: Ownership,
    /// `None` if the content is binary or unknown.
    pub diff: Option<String>,
    /// Changes of owner, mode and the like, as text.
    pub attributes: Vec<String>,
    /// What is restarted, reloaded or run afterwards.
    pub notifies: Option<String>,
    /// Labels such as `<secret:key>`, which stand for values that the operator doesn't know.
    #[serde(rename = "stand_ins")]
    pub dummy_values: BTreeSet<String>,
    /// Apart from the dummy values, machines get exactly this content.
    pub exact: bool,
    /// The machine can't write the module yet.
    pub waits: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct FileChange<'a> {
    pub machines: Vec<String>,
    #[serde(flatten)]
    pub effect: FileEffect<'a>,
}

/// A file before and after a change, on machines that have the same texts.
struct FilePair<'a> {
    old: Option<PreviewFile<'a>>,
    new: Option<PreviewFile<'a>>,
    machines: Vec<String>,
}

/// Machines with equal values share a text, so its address identifies it.
type TextAddress = Option<*const PreviewText>;

#[derive(Default)]
pub(super) struct ChangeList<'a>(BTreeMap<(FileEffect<'a>, [TextAddress; 2]), FilePair<'a>>);

impl<'a> ChangeList<'a> {
    pub(super) fn add(
        &mut self,
        node: &str,
        before: &MachinePreview<'a>,
        after: &MachinePreview<'a>,
        removal: Removal,
    ) {
        let deleted = before.files.iter().filter(|(path, _)| !after.files.contains_key(*path));
        for (path, file) in after.files.iter().chain(deleted) {
            let old = before.files.get(path);
            let new = after.files.get(path);
            // Once a module is no longer blocked, its files are written even if their texts are the same.
            let waits = after.is_blocked(file.module);
            let is_unblocked = old.is_some_and(|old| before.is_blocked(old.module)) && !waits;

            let mode_action = old.zip(new).and_then(|(old, new)| action_for_new_mode(old.write, new.write));
            let is_same = !is_unblocked
                && mode_action.is_none()
                && old.zip(new).is_some_and(|(old, new)| has_same_content(old, new));
            let attributes = new.map_or_default(|new| changed_attributes(old, new));
            if is_same && attributes.is_empty() {
                continue;
            }

            let action = match (old, new) {
                (_, None) => leaving_action(file.write, removal),
                _ if *file.write == WriteMode::Absent => FileAction::Delete,
                (None, _) => FileAction::Create,
                // Only its attributes differ.
                _ if is_same => FileAction::Change,
                _ if is_unblocked => FileAction::Write,
                _ if *file.write == WriteMode::Seed => FileAction::Keep,
                (Some(old), _) if old.content().is_none() => FileAction::Write,
                _ => FileAction::Change,
            };
            let action = mode_action.filter(|_| action != FileAction::Delete).unwrap_or(action);

            let is_rewritten = !is_same || old.is_some_and(|old| has_new_access(old, file));
            let is_left_alone = matches!(action, FileAction::Keep | FileAction::Leave)
                || (removal == Removal::KeepFiles && !after.modules.contains(file.module));
            let is_notified = is_rewritten && !waits && !is_left_alone;
            let texts = || [old, new].into_iter().filter_map(|file| file?.text.as_ref());
            let effect = FileEffect {
                path,
                module: file.module,
                action,
                owner_at_runtime: match file.write {
                    WriteMode::Owned => Ownership::Owned,
                    WriteMode::Seed => Ownership::Seed,
                    WriteMode::Managed(_) => Ownership::Managed,
                    WriteMode::Absent => Ownership::Absent,
                    WriteMode::Directory => Ownership::Directory,
                    WriteMode::Link(_) => Ownership::Link,
                },
                // Real diffs are left to `grouped`, which computes them once for each pair of texts.
                diff: (is_same || action == FileAction::Leave || !file.write.has_content()).then(String::new),
                attributes,
                notifies: if is_notified { file.on_change.map(notification) } else { None },
                dummy_values: texts().flat_map(|text| text.dummy_values.iter().cloned()).collect(),
                // Only the machine knows what a reverted file gets back.
                exact: (file.is_exact() || !file.write.has_content()) && action != FileAction::Revert,
                waits,
            };

            // Without a known old content, the diff shows the whole new text.
            let old = if action == FileAction::Write { None } else { old };
            let addresses = [old, new].map(|file| file?.text.as_ref().map(Rc::as_ptr));
            let pair = || FilePair { old: old.cloned(), new: new.cloned(), machines: Vec::new() };
            self.0.entry((effect, addresses)).or_insert_with(pair).machines.push(node.to_owned());
        }
    }

    /// Joins the machines whose changed lines are equal. If the lines around them differ, those are left out.
    pub(super) fn grouped(self) -> Vec<FileChange<'a>> {
        let mut groups = BTreeMap::<FileEffect<'a>, FileChange<'a>>::new();
        for ((effect, _), pair) in self.0 {
            let diff = |context| match effect.action {
                FileAction::Revert => None,
                _ => effect.diff.clone().or_else(|| pair.diff(effect.path, context)),
            };

            // The key has only the changed lines, and the value has the diff that is shown.
            match groups.entry(FileEffect { diff: diff(0), ..effect.clone() }) {
                Entry::Vacant(entry) => {
                    let effect = FileEffect { diff: diff(CONTEXT), ..effect.clone() };
                    entry.insert(FileChange { machines: pair.machines, effect });
                }
                Entry::Occupied(mut entry) => {
                    let diff_without_context = entry.key().diff.clone();
                    let group = entry.get_mut();
                    if group.effect.diff != diff_without_context && group.effect.diff != diff(CONTEXT) {
                        group.effect.diff = diff_without_context;
                    }
                    group.machines.extend(pair.machines);
                }
            }
        }

        let mut changes: Vec<_> = groups.into_values().collect();
        for change in &mut changes {
            change.machines.sort_unstable();
        }
        changes.sort_by_key(|change| (change.effect.path, std::cmp::Reverse(change.machines.len())));
        changes
    }
}

impl FilePair<'_> {
    /// Returns `None` if either content is binary or unknown.
    fn diff(&self, path: &str, context: usize) -> Option<String> {
        let old = match &self.old {
            Some(file) => Some(file.as_text()?),
            None => None,
        };
        let new = match &self.new {
            Some(file) => Some(file.as_text()?),
            None => None,
        };
        Some(unified(path, old, new, context))
    }
}

impl PreviewFile<'_> {
    pub(crate) fn content(&self) -> Option<&[u8]> {
        self.text.as_ref()?.content.as_deref()
    }

    pub(crate) fn is_exact(&self) -> bool {
        self.text.as_ref().is_some_and(|text| text.is_exact && text.content.is_some())
    }

    /// The content, unless it is binary or unknown.
    pub(crate) fn as_text(&self) -> Option<&str> {
        std::str::from_utf8(self.content()?).ok().filter(|text| !text.contains('\0'))
    }
}

/// What happens to a path that leaves its module.
const fn leaving_action(write: &WriteMode, removal: Removal) -> FileAction {
    match (write, removal) {
        (_, Removal::Restore) => FileAction::Restore,
        (WriteMode::Absent, _)
        | (WriteMode::Owned | WriteMode::Directory | WriteMode::Link(_), Removal::KeepFiles) => {
            FileAction::Leave
        }
        _ => FileAction::Delete,
    }
}

/// With another write mode, the same text can give another file, because programs write to it too.
fn action_for_new_mode(old: &WriteMode, new: &WriteMode) -> Option<FileAction> {
    let action = if *new == WriteMode::Seed { FileAction::Revert } else { FileAction::Write };
    (old.as_str() != new.as_str()).then_some(action)
}

/// Unknown contents only count as the same if they are made from the same inputs.
fn has_same_content(old: &PreviewFile<'_>, new: &PreviewFile<'_>) -> bool {
    match (&old.text, &new.text) {
        (Some(old), Some(new)) => Rc::ptr_eq(old, new) || old.content.is_some() && old.content == new.content,
        (None, None) if new.write.is_link() => old.write == new.write,
        (None, None) => !new.write.has_content() || old.inputs == new.inputs,
        _ => false,
    }
}

/// Whether the engine sets another owner, group or mode. One that is no longer declared stays, as do those of
/// a seed.
fn has_new_access(old: &PreviewFile<'_>, new: &PreviewFile<'_>) -> bool {
    let before = old.attributes;
    let after = new.attributes;
    let has_new_owner = after.owner.is_some() && after.owner != before.owner;
    let has_new_group = after.group.is_some() && after.group != before.group;
    let has_new_mode = after.mode.is_some() && after.mode != before.mode;

    *new.write != WriteMode::Seed && (has_new_owner || has_new_group || has_new_mode)
}

fn changed_attributes(old: Option<&PreviewFile<'_>>, new: &PreviewFile<'_>) -> Vec<String> {
    if let Some(old) = old
        && old.module == new.module
        && old.write == new.write
        && old.attributes == new.attributes
    {
        return Vec::new();
    }

    let attributes_of = |file: &PreviewFile<'_>| {
        let managed = if let WriteMode::Managed(managed) = file.write { Some(managed) } else { None };
        [
            ("target", file.write.link_target().map(str::to_owned)),
            ("owner", file.attributes.owner.clone()),
            ("group", file.attributes.group.clone()),
            ("mode", file.attributes.mode.map(|mode| mode.to_string())),
            ("format", managed.map(|managed| managed.format.name().to_owned())),
            ("comment", managed.and_then(|managed| managed.comment.clone())),
            ("merge", managed.and_then(|managed| managed.merge).map(|merge| merge.name().to_owned())),
        ]
    };

    let mut found = Vec::new();
    for ((_, before), (name, after)) in old.map_or_default(attributes_of).into_iter().zip(attributes_of(new))
    {
        match (before, after) {
            (Some(before), Some(after)) if before != after => {
                found.push(format!("{name} {before} → {after}"));
            }
            (None, Some(after)) => found.push(format!("{name} {after}")),
            _ => {}
        }
    }

    let Some(old) = old else { return found };
    if old.module != new.module {
        found.push(format!("module {} → {}", old.module, new.module));
    }
    if old.write.as_str() != new.write.as_str() {
        found.push(format!("{} → {}", old.write.as_str(), new.write.as_str()));
    }
    if matches!((old.write, new.write), (WriteMode::Owned, WriteMode::Managed(_))) {
        found.push("if the file was `managed` earlier, its unmanaged content is restored".to_owned());
    }
    found
}

pub(crate) fn notification(on_change: &OnChange) -> String {
    match on_change {
        OnChange::Restart { unit, .. } => format!("restart {unit}"),
        OnChange::Reload { unit, .. } => format!("reload {unit}"),
        OnChange::Command(words) => format!("run {}", command_line(words)),
    }
}
