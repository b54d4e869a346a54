//! Refuses the commands that belong to `quartermaster-mesh` and `quartermaster-lab`, and names their replacement.
//!
//! A copied systemd unit may still start one of them. Its log then shows what to change.

use std::ffi::OsString;

use clap::error::ErrorKind;
use quartermaster_common::cli::skip_global_flags;

/// The error for a command line whose command is in another binary. The first argument is the name of this binary.
pub(super) fn refusal(arguments: &[OsString]) -> Option<clap::Error> {
    let position = skip_global_flags(arguments, 1)?;
    let command = arguments.get(position)?.to_str()?;
    let subcommand = skip_global_flags(arguments, position + 1).and_then(|at| arguments.get(at)?.to_str());

    let (old, new) = match (command, subcommand) {
        ("node", Some("bench")) => ("node bench", "quartermaster-lab bench-node".to_owned()),
        ("mesh", _) => (command, "quartermaster-mesh".to_owned()),
        ("node" | "engine" | "vault", _) => (command, format!("quartermaster-mesh {command}")),
        ("emulate" | "demo" | "demo-node" | "bench", _) => (command, format!("quartermaster-lab {command}")),
        _ => return None,
    };

    let message = format!(
        "`quartermaster {old}` was removed: use `{new}`. If a service runs this command, correct its unit in \
         /etc/systemd/system\n"
    );
    Some(clap::Error::raw(ErrorKind::InvalidSubcommand, message))
}
