//! The part of `diff` that shows what a change of secrets would do. It never reads a value.

use std::collections::BTreeSet;

use quartermaster_common::text::counted;
use quartermaster_mesh_proto::vault::SecretName;

use super::site::escaped;
use crate::operator::preview::{SecretPreview, machine_names};

#[derive(Debug, Clone, clap::Args)]
pub(super) struct SecretDiffArgs {
    /// Also show which machines and files a new value of this secret would affect; may be given more than
    /// once. FILE is not read
    #[arg(long = "secret", value_name = "NAME[=FILE]", value_parser = secret_name)]
    pub set: Vec<String>,
    /// Also show what `vault delete` of this secret would do; may be given more than once
    #[arg(long = "without-secret", value_name = "NAME", value_parser = secret_name)]
    pub deleted: Vec<String>,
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
