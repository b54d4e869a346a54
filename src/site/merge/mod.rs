//! Three-way merges: applies what has changed between two generated texts to the operator's edited copy.
//!
//! Configurations are merged by key, because a merge by line takes changes of adjacent keys for a conflict.

pub(crate) mod settings;
pub(crate) mod yaml;

use std::path::{Path, PathBuf};

use quartermaster_proto::choria::certificate::{CERTIFICATE, armour, blocks};
use zeroize::Zeroizing;

use super::SiteError;

#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ConflictArgs {
    /// If the change conflicts with your edits to this file, keep your edits
    #[arg(long, global = true, value_name = "FILE")]
    keep: Vec<PathBuf>,
    /// If the change conflicts with your edits to this file, overwrite your edits
    #[arg(long, global = true, value_name = "FILE")]
    overwrite: Vec<PathBuf>,
}

/// Whose version wins a conflict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Edited,
    New,
}

impl Side {
    pub(super) fn choose<T>(self, edited: T, new_generated: T) -> T {
        if self == Self::Edited { edited } else { new_generated }
    }
}

pub(super) struct Merged {
    pub text: String,
    /// A description of each conflict, without secrets.
    pub conflicts: Vec<String>,
}

impl Merged {
    fn clean(text: impl Into<String>) -> Self {
        Self { text: text.into(), conflicts: Vec::new() }
    }
}

/// The conflicts of several files that the command line doesn't resolve.
pub(super) struct Conflicts<'a> {
    args: &'a ConflictArgs,
    lines: Vec<String>,
}

impl<'a> Conflicts<'a> {
    pub(super) const fn new(args: &'a ConflictArgs) -> Self {
        Self { args, lines: Vec::new() }
    }

    /// The side that `--keep` or `--overwrite` chooses for this file.
    fn winner(&self, name: &str) -> Option<Side> {
        let is_named = |file: &PathBuf| Path::new(name).ends_with(file) || file.ends_with(name);
        if self.args.keep.iter().any(is_named) {
            Some(Side::Edited)
        } else if self.args.overwrite.iter().any(is_named) {
            Some(Side::New)
        } else {
            None
        }
    }

    /// Notes a conflict, unless the command line resolves it. Returns the side to go on with.
    pub(super) fn add(&mut self, name: &str, conflict: &str) -> Side {
        if let Some(winner) = self.winner(name) {
            return winner;
        }

        self.lines.push(format!("  {name}: {conflict}"));
        Side::Edited
    }

    /// Merges one file, and notes its conflicts.
    pub(super) fn merge(
        &mut self,
        name: &str,
        old_generated: &str,
        edited: &str,
        new_generated: &str,
    ) -> Zeroizing<String> {
        let merged =
            merge(name, old_generated, edited, new_generated, self.winner(name).unwrap_or(Side::Edited));
        for conflict in &merged.conflicts {
            self.add(name, conflict);
        }
        Zeroizing::new(merged.text)
    }

    pub(super) fn require_none(self) -> Result<(), SiteError> {
        if self.lines.is_empty() {
            return Ok(());
        }
        Err(SiteError::Conflicts(self.lines))
    }
}

/// Merges the three versions of a file. The ending of `name` tells the format.
pub(super) fn merge(
    name: &str,
    old_generated: &str,
    edited: &str,
    new_generated: &str,
    winner: Side,
) -> Merged {
    if old_generated == new_generated || edited == new_generated {
        return Merged::clean(edited);
    }
    if edited == old_generated {
        return Merged::clean(new_generated);
    }

    // The merge works on Unix line breaks, and the result gets those of the operator's file.
    let has_crlf = edited.contains("\r\n");
    let [old_generated, edited, new_generated] =
        [old_generated, edited, new_generated].map(|text| Zeroizing::new(join(text.lines())));

    let mut merged = match name.rsplit('.').next() {
        Some("yaml" | "yml") => yaml::merge(&old_generated, &edited, &new_generated, winner),
        Some("cfg" | "conf") => settings::merge(&old_generated, &edited, &new_generated, winner),
        Some("pem") => merge_certificates(&old_generated, &edited, &new_generated),
        _ => match diffy::merge(&old_generated, &edited, &new_generated) {
            Ok(text) => Merged::clean(text),
            Err(_) => whole_file_conflict(
                winner.choose(&edited, &new_generated),
                "you have edited lines that this change also modifies",
            ),
        },
    };

    if has_crlf {
        merged.text = merged.text.replace('\n', "\r\n");
    }
    merged
}

/// The result for a file that can't be merged: the winner's text, and one conflict.
fn whole_file_conflict(text: &str, why: &str) -> Merged {
    Merged {
        text: text.to_owned(),
        conflicts: vec![format!("{why}; --keep or --overwrite applies to the whole file")],
    }
}

/// Keeps the roots that the operator has added.
fn merge_certificates(old_generated: &str, edited: &str, new_generated: &str) -> Merged {
    let generated = [blocks(old_generated, CERTIFICATE), blocks(new_generated, CERTIFICATE)].concat();
    let added = blocks(edited, CERTIFICATE).into_iter().filter(|der| !generated.contains(der));
    let added: String = added.map(|der| armour(&der)).collect();
    Merged::clean(new_generated.to_owned() + &added)
}

fn describe_conflict(key: &str, edited: Option<&str>, new_generated: Option<&str>) -> String {
    let show = |value: Option<&str>| {
        let Some(value) = value else { return "not set".to_owned() };
        let may_be_secret = ["token", "pass", "secret", "login"].iter().any(|word| key.contains(word));
        let is_path = value.starts_with('/');
        // A map can contain a secret, whatever its own key is.
        let has_map = value.contains('{');
        let may_have_credentials = value.contains('@');
        if (may_be_secret && !is_path) || has_map || may_have_credentials {
            return "another value".to_owned();
        }
        value.to_owned()
    };
    format!(
        "`{key}` is {} in your edited file, but would be {} after this change",
        show(edited),
        show(new_generated)
    )
}

/// Joins lines, with a line break after each.
pub(super) fn join<T: AsRef<str>>(lines: impl IntoIterator<Item = T>) -> String {
    lines.into_iter().fold(String::new(), |text, line| text + line.as_ref() + "\n")
}
