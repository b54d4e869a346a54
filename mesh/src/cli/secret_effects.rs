//! The part of `diff` that shows what a change of secrets would do. Only `--live` reads a value.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use quartermaster_common::text::counted;
use quartermaster_mesh_proto::vault::SecretName;

use super::secret_input::TrimArgs;
use super::site::escaped;
use crate::error::MeshError;
use crate::operator::preview::{SecretPreview, machine_names};
use crate::vault::SecretValue;

#[derive(Debug, Clone, clap::Args)]
pub(super) struct SecretDiffArgs {
    /// Also show which machines and files a new value of this secret would affect; may be given more than
    /// once. FILE is only read with --live
    #[arg(long = "secret", value_name = "NAME[=FILE]", value_parser = secret_and_file)]
    set: Vec<(String, Option<PathBuf>)>,
    /// Also show what `vault delete` of this secret would do; may be given more than once
    #[arg(long = "without-secret", value_name = "NAME", value_parser = secret_name)]
    pub deleted: Vec<String>,
    #[command(flatten)]
    trim: TrimArgs,
}

impl SecretDiffArgs {
    pub(super) fn set_names(&self) -> impl Iterator<Item = &String> {
        self.set.iter().map(|(name, _)| name)
    }

    /// The secrets that would be set, with the values of those that have a file.
    pub(super) fn read_values(&self) -> Result<BTreeMap<String, Option<SecretValue>>, MeshError> {
        let files = self.set.iter().filter_map(|(name, file)| Some((name.clone(), file.clone()?)));
        let values = self.trim.read_files(&files.collect::<Vec<_>>())?;

        let without_value = self.set_names().map(|name| (name.clone(), None));
        Ok(without_value.chain(values.into_iter().map(|(name, value)| (name, Some(value)))).collect())
    }
}

fn secret_and_file(text: &str) -> Result<(String, Option<PathBuf>), String> {
    Ok((secret_name(text)?, text.split_once('=').map(|(_, file)| file.into())))
}

fn secret_name(text: &str) -> Result<String, String> {
    let (name, _) = text.split_once('=').unwrap_or((text, ""));
    name.parse::<SecretName>().map_err(|fault| fault.to_string())?;
    Ok(name.to_owned())
}

fn listed(names: &BTreeSet<String>) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

pub(super) fn describe_secret(effect: &SecretPreview) -> String {
    let sign = if effect.deleted { '-' } else { '~' };
    let pace = if effect.staged { "staged" } else { "at once" };
    let mut lines = vec![format!(
        "{sign} secret {}  ({}, {pace})",
        effect.name,
        counted(effect.machines.len(), "machine", "machines")
    )];

    if !effect.replacements.is_empty() {
        lines.push(format!("  replaced by {}", listed(&effect.replacements)));
    }
    if !effect.files.is_empty() {
        lines.push(format!("  changes {}", listed(&effect.files)));
    }
    if !effect.waiting.is_empty() {
        lines.push(format!(
            "  leaves {} without a value, so the existing files are kept there",
            machine_names(&effect.waiting)
        ));
    }
    lines.iter().map(|line| escaped(line) + "\n").collect()
}
