//! `quartermaster backup FILE`: archives the state of the instance on this machine.
//!
//! `location.rs` finds the state directory, `state.rs` gets a consistent copy of it, `archive.rs` packs that as a
//! .tar.gz, and `destination.rs` replaces FILE. Until that last step, all files are temporary and have no name, so a
//! failure or an interruption leaves the previous backup and nothing else.

mod archive;
mod destination;
mod location;
mod state;

use std::io;
use std::path::PathBuf;

use quartermaster_actors::journal::StoreError;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::text::{chain, counted};

use self::destination::Destination;
use self::location::StateLocation;
use self::state::{StateCopy, StateSource};

/// How many of the files that are left out a warning names.
const MAX_NAMED: usize = 10;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Run this on the instance's machine, as root or as the instance's user. The instance may be running \
or stopped. The archive contains secrets, but no configuration, signing key or root key. To restore it, see \
docs/backup.md."
)]
pub struct BackupArgs {
    /// The .tar.gz file to write, or `-` for standard output. It is replaced only when the backup is complete
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// YAML configuration file [default: the file that `init` created in this directory, otherwise the service's]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The instance's state directory [default: `state_dir` of the configuration]
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pub state_dir: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
enum BackupError {
    /// The text says what is wrong, and how to fix it.
    #[error("{0}")]
    Refused(String),
    #[error("could not {action}")]
    Io {
        action: String,
        #[source]
        source: io::Error,
    },
    #[error("the journal in {} is not usable", directory.display())]
    Journal {
        directory: PathBuf,
        #[source]
        source: StoreError,
    },
}

/// Converts an I/O error. `action` completes "could not …".
fn could_not(action: String) -> impl FnOnce(io::Error) -> BackupError {
    |source| BackupError::Io { action, source }
}

pub(crate) fn run(args: &BackupArgs, out: &mut Out) -> Exit {
    match back_up(args, out) {
        Ok(()) => Exit::Success,
        Err(error) => {
            say(&format!("error: the backup failed: {}\n", chain(&error)));
            Exit::Failure
        }
    }
}

fn back_up(args: &BackupArgs, out: &mut Out) -> Result<(), BackupError> {
    let location = StateLocation::find(args)?;
    let destination = Destination::new(&args.file, &location.directory)?;

    let copy = StateCopy::take(&location.directory, destination.temporary_file()?)?;
    let archive = destination.temporary_file()?;
    archive::write(&copy, &archive).map_err(could_not(format!("write {destination}")))?;
    destination.commit(archive)?;

    for warning in warnings(&location, &copy) {
        say(&format!("warning: {warning}\n"));
    }
    if destination != Destination::StandardOutput {
        out.escaped(&format!("Backed up {} to {destination}\n", location.directory.display()));
    }
    Ok(())
}

/// What the backup lacks.
fn warnings(location: &StateLocation, copy: &StateCopy) -> Vec<String> {
    let mut warnings = Vec::new();
    match copy.source {
        StateSource::Stopped if location.is_shared => warnings.push(
            "this instance of a cluster is stopped, so the backup lacks the server records in JetStream: back up a \
             running instance to include them"
                .to_owned(),
        ),
        StateSource::Running { unreadable_records: count @ 1.. } => warnings.push(format!(
            "the backup lacks {} that this instance cannot read: see `quartermaster status`",
            counted(count, "server record", "server records")
        )),
        _ => {}
    }

    if !copy.left_out.is_empty() {
        let named: Vec<_> =
            copy.left_out.iter().take(MAX_NAMED).map(|name| name.escape_debug().to_string()).collect();
        let more = if copy.left_out.len() > MAX_NAMED { ", …" } else { "" };
        warnings.push(format!(
            "the backup only has Quartermaster's own files, so save these from {} separately if you need them: {}{more}",
            location.directory.display(),
            named.join(", ")
        ));
    }
    warnings
}
