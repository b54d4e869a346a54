//! Restricts a provider's process: this program applies the restrictions to itself and then replaces itself
//! with the provider.
//!
//! The resource limits are set last, because this process may already exceed them, which would make other
//! system calls fail.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use quartermaster_common::exit::Exit;
use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};
use rustix::thread::{set_no_new_privs, set_thread_groups};

use super::{CommandError, CommandResult};

#[derive(Debug, Clone, clap::Args)]
pub struct ConfinedArgs {
    /// Prevent the command and its child processes from gaining privileges
    #[arg(long)]
    pub no_new_privileges: bool,
    /// User ID to run as
    #[arg(long)]
    pub uid: Option<u32>,
    /// Group ID to run as
    #[arg(long)]
    pub gid: Option<u32>,
    /// Maximum number of open files
    #[arg(long)]
    pub open_files: Option<u64>,
    /// Maximum virtual memory, in bytes
    #[arg(long)]
    pub memory: Option<u64>,
    /// Maximum number of processes of the user
    #[arg(long)]
    pub processes: Option<u64>,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}

/// Applies the restrictions and replaces this process with the program. Returns only if that fails.
pub(crate) fn run(args: &ConfinedArgs) -> CommandResult {
    let mut words = args.command.iter();
    let Some(program) = words.next() else { return Ok(Exit::Usage) };
    let mut command = Command::new(program);
    command.args(words);

    if let Some(gid) = args.gid {
        command.gid(gid);
        // `Command` removes the supplementary groups only if it changes the user, too.
        if args.uid.is_none() && geteuid().is_root() {
            set_thread_groups(&[])
                .map_err(|error| CommandError::system("could not remove the supplementary groups", error))?;
        }
    }
    if let Some(uid) = args.uid {
        command.uid(uid);
    }

    if args.no_new_privileges {
        set_no_new_privs(true).map_err(|error| CommandError::system("could not drop privileges", error))?;
    }

    let limits = [
        (Resource::Nofile, args.open_files, "open files"),
        (Resource::As, args.memory, "memory"),
        (Resource::Nproc, args.processes, "processes"),
    ];
    for (resource, limit, name) in limits {
        if let Some(limit) = limit {
            set_limit(resource, limit).map_err(|error| {
                CommandError::system(
                    format!("could not set the provider's resource limit for {name} to {limit}"),
                    error,
                )
            })?;
        }
    }

    let error = command.exec();
    let shown = program.to_string_lossy();
    match (args.uid, args.gid) {
        (None, None) => Err(CommandError::system(format!("could not start {shown}"), error)),
        _ => Err(CommandError::system(
            format!("could not start {shown} as the configured user or group"),
            error,
        )),
    }
}

/// Sets a resource limit, but never raises the current maximum.
fn set_limit(resource: Resource, limit: u64) -> io::Result<()> {
    let limit = getrlimit(resource).maximum.map_or(limit, |maximum| maximum.min(limit));
    Ok(setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?)
}
