//! The text of `diff --live`. All of it comes from machines, and is escaped.

use std::collections::BTreeSet;

use quartermaster_common::text::counted;
use quartermaster_mesh_proto::live_preview::{ContentChange, PathAction, PathChange, PathKind, Remark};

use super::file_changes::{MAX_VARIANTS, printable};
use super::site::escaped;
use crate::operator::live::{Grouped, LiveFindings, Unanswered};
use crate::operator::preview::machine_names;

pub(super) fn describe_live(findings: &LiveFindings) -> String {
    let mut sections = describe_paths(&findings.files);

    let actions = findings.actions.iter().map(|(one, machines)| {
        let skipped = one.skipped.as_ref().map_or_default(|why| format!(" (skipped, because {why})"));
        format!("{} on {}{skipped}", one.action, names(machines))
    });
    sections.push(lines(actions));
    sections.push(lines(remarks("problem", &findings.problems)));
    sections.push(lines(remarks("not compared", &findings.not_compared)));

    let unanswered = findings.unanswered.iter().map(|(why, machines)| {
        let machines = names(machines);
        match why {
            Unanswered::NotJoined => format!("not joined: {machines}"),
            Unanswered::Offline => format!("offline: {machines}"),
            Unanswered::TooOld => {
                format!(
                    "too old: {machines}: upgrade quartermaster-mesh, and restart the client and the engine"
                )
            }
            Unanswered::NotCompared(reason) => format!("not compared: {machines}: {reason}"),
        }
    });
    let unchanged =
        (!findings.unchanged.is_empty()).then(|| format!("no changes on {}", names(&findings.unchanged)));
    sections.push(lines(unanswered.chain(unchanged)));

    sections.retain(|section| !section.is_empty());
    if sections.is_empty() { "no machine is affected\n".to_owned() } else { sections.join("\n") }
}

fn names(machines: &BTreeSet<String>) -> String {
    machine_names(&machines.iter().cloned().collect::<Vec<_>>())
}

fn lines(texts: impl IntoIterator<Item = String>) -> String {
    texts.into_iter().map(|text| escaped(&text) + "\n").collect()
}

fn remarks(label: &str, remarks: &Grouped<Remark>) -> impl Iterator<Item = String> {
    remarks.iter().map(move |(Remark { module, path, reason }, machines)| {
        let machines = names(machines);
        match path {
            Some(path) => format!("{label}: {path} on {machines} ({module}): {reason}"),
            None => format!("{label}: {module} on {machines}: {reason}"),
        }
    })
}

/// A section for each change. Of the variants of one path, those with the most machines come first.
fn describe_paths(changes: &Grouped<PathChange>) -> Vec<String> {
    let mut changes: Vec<_> = changes.iter().collect();
    changes.sort_by_key(|(change, machines)| (&change.path, std::cmp::Reverse(machines.len())));

    let mut sections = Vec::new();
    for variants in changes.chunk_by(|(one, _), (other, _)| one.path == other.path) {
        let (shown, hidden) = variants.split_at(variants.len().min(MAX_VARIANTS));
        for (change, machines) in shown {
            let diff = printable(change.diff.as_deref().unwrap_or_default());
            sections.push(lines([heading(change, machines)]) + &diff);
        }

        if let Some((first, _)) = hidden.first() {
            let machines = hidden.iter().flat_map(|(_, machines)| machines.iter().cloned()).collect();
            sections.push(lines([format!(
                "{} has {} on {}: use --machine or --json to see them",
                first.path,
                counted(hidden.len(), "other change", "other changes"),
                names(&machines)
            )]));
        }
    }
    sections
}

fn heading(change: &PathChange, machines: &BTreeSet<String>) -> String {
    let verb = match change.action {
        PathAction::Create => "create",
        PathAction::Change => "change",
        PathAction::Delete => "delete",
        PathAction::Leave => "stop managing",
    };
    let kind = match change.kind {
        PathKind::File => "",
        PathKind::Directory => "the directory ",
        PathKind::Link => "the link ",
    };

    let mut notes = vec![change.module.clone()];
    notes.extend(attribute_notes(change));
    notes.extend(content_note(change));
    notes.extend(change.note.clone());
    if change.held_back {
        notes.push("only after the module's problems are solved".to_owned());
    }
    format!("{verb} {kind}{} on {} ({})", change.path, names(machines), notes.join("; "))
}

fn attribute_notes(change: &PathChange) -> Vec<String> {
    let [old_target, new_target] = [&change.before, &change.after].map(|side| side.as_ref()?.target.as_ref());
    match (old_target, new_target) {
        (Some(old), Some(new)) if old != new => return vec![format!("target {old} → {new}")],
        (None, Some(new)) if change.before.is_some() => {
            return vec![format!("target {new}, in place of a file")];
        }
        (None, Some(target)) => return vec![format!("target {target}")],
        (Some(old), None) => {
            let Some(new) = &change.after else { return vec![format!("target {old}")] };
            return vec![format!("{}:{} {}, in place of a link to {old}", new.owner, new.group, new.mode)];
        }
        _ => {}
    }

    let Some(after) = &change.after else { return Vec::new() };
    let Some(before) = &change.before else {
        return vec![format!("{}:{} {}", after.owner, after.group, after.mode)];
    };

    let pairs = [
        ("owner", &before.owner, &after.owner),
        ("group", &before.group, &after.group),
        ("mode", &before.mode, &after.mode),
    ];
    let changed = pairs.into_iter().filter(|(_, old, new)| old != new);
    changed.map(|(name, old, new)| format!("{name} {old} → {new}")).collect()
}

fn content_note(change: &PathChange) -> Option<String> {
    let why = match change.content {
        ContentChange::Same | ContentChange::Shown => return None,
        ContentChange::NotCompared => return Some("content not compared".to_owned()),
        ContentChange::Secret => "has a secret",
        ContentChange::Private => "is not readable by all users",
        ContentChange::Binary => "is not UTF-8 text",
        ContentChange::TooLarge => "is too large",
    };
    let differs = if change.action == PathAction::Change { "differs, but is " } else { "" };
    Some(format!("content {differs}not shown, because the file {why}"))
}
