//! Chooses the commands to suggest for a word that is not a command.
//!
//! clap suggests every command with similar letters, such as `remove` for `renew`. Here the meaning of the word
//! comes first, and a command that deletes or disrupts something is only suggested for a typing error.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// Words that users of other tools try, and the commands that they mean. Those that the program has at that
/// place of the command line are suggested.
const SYNONYMS: &[(&[&str], &[&str])] = &[
    (&["renew", "refresh", "reissue", "reconfigure", "reenroll", "provision"], &["reprovision"]),
    (&["restart", "redo", "rerun", "reset"], &["retry", "reprovision"]),
    (&["unpause", "continue", "unhold", "undrain", "uncordon"], &["resume"]),
    (&["start", "serve", "daemon"], &["run", "resume"]),
    (&["stop", "suspend", "hold"], &["pause"]),
    (&["approve", "admit", "allow", "sign", "unremove"], &["accept"]),
    (&["enroll", "add", "token"], &["invite"]),
    (&["invites", "tokens"], &["invitations"]),
    (&["list", "ls", "servers", "nodes", "machines"], &["hosts", "list", "machine", "show"]),
    (&["show", "describe", "inspect", "info", "history", "server"], &["host", "show"]),
    (&["delete", "rm", "decommission", "retire"], &["forget", "remove"]),
    (&["revoke"], &["remove"]),
    (&["plan", "drift", "preview"], &["diff"]),
    (&["validate", "verify", "lint"], &["check"]),
    (&["health"], &["status"]),
];

/// Commands that delete something, or take something out of service.
const DISRUPTIVE: &[&str] = &[
    "apply",
    "drain",
    "flip",
    "forget",
    "pause",
    "reject",
    "remove",
    "reprovision",
    "revoke",
    "rollback",
    "rotate",
    "unassign",
    "undo",
    "uninvite",
    "unset",
];

/// Replaces the suggestions in the error for an unknown subcommand or value of `parent`. Other errors stay as they are.
pub(super) fn replace_suggestions(error: &mut clap::Error, parent: &Command) {
    // The action of `rotate` is a value.
    if let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidValue)
        && let Some(ContextValue::String(similar)) = error.get(ContextKind::SuggestedValue)
        && !may_suggest(word, similar)
    {
        error.remove(ContextKind::SuggestedValue);
    }

    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return };
    let similar = match error.get(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(names)) => names.as_slice(),
        _ => &[],
    };

    let suggested = suggestions(&word.to_lowercase(), similar, parent);
    if suggested.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
    } else {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(suggested));
    }
}

fn suggestions(word: &str, similar: &[String], parent: &Command) -> Vec<String> {
    let meant =
        SYNONYMS.iter().filter(|(words, _)| words.contains(&word)).flat_map(|(_, names)| names.iter());
    let meant: Vec<_> =
        meant.filter(|name| parent.find_subcommand(name).is_some()).map(|name| (*name).to_owned()).collect();
    if !meant.is_empty() {
        return meant;
    }

    similar.iter().filter(|name| may_suggest(word, name)).cloned().collect()
}

fn may_suggest(word: &str, similar: &str) -> bool {
    let is_typing_error = strsim::osa_distance(word, similar) <= 1;
    is_typing_error || !DISRUPTIVE.contains(&similar)
}
