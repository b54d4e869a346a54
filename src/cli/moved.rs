//! Commands that have moved to `quartermaster-mesh` and `quartermaster-lab`.
//!
//! The process is replaced by the other program, so its process id, signals, notifications to the service
//! manager and exit code are that program's. That program also translates old flags and names the current
//! form.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use quartermaster_runtime::cli::out::say;
use quartermaster_runtime::cli::skip_global_flags;
use quartermaster_runtime::exit::Exit;

use crate::cli::CHORIA_NAME;

const MESH: &str = "quartermaster-mesh";
const LAB: &str = "quartermaster-lab";

/// If the command of this process has moved, replaces the process with the program that has it now.
///
/// Returns `None` for every other command, and an exit code if the program can't be started. Call it first in
/// `main`: the other program prepares its process itself, also as process 1.
pub fn run_moved() -> Option<Exit> {
    let mut arguments = std::env::args_os();
    let started_as = PathBuf::from(arguments.next()?);
    // Under this name the command line is that of the Choria Provisioner, which has none of these commands.
    if started_as.file_name() == Some(OsStr::new(CHORIA_NAME)) {
        return None;
    }

    let mut arguments: Vec<OsString> = arguments.collect();
    let command_index = skip_global_flags(&arguments, 0)?;
    let mut old = arguments.get(command_index)?.to_str()?.to_owned();
    let bench_index = skip_global_flags(&arguments, command_index + 1)
        .filter(|&index| arguments.get(index).is_some_and(|word| word == "bench"));

    let program = match (old.as_str(), bench_index) {
        // The two words `node bench` are the lab's command `bench-node`.
        ("node", Some(bench_index)) => {
            old.push_str(" bench");
            *arguments.get_mut(bench_index)? = "bench-node".into();
            arguments.remove(command_index);
            LAB
        }
        ("mesh" | "node" | "engine" | "vault", _) => MESH,
        ("emulate" | "demo" | "demo-node" | "bench", _) => LAB,
        _ => return None,
    };

    let path = locate(program);
    let mut command = Command::new(&path);
    command.args(arguments);
    if program == MESH {
        command.env("QM_OLD_COMMAND", "1");
    } else {
        // The lab starts the other programs, which would inherit a variable. It recognises an old command by
        // this name.
        command.arg0("quartermaster");
    }

    // `exec` only returns if it fails.
    let error = command.exec();
    let problem = if error.kind() == io::ErrorKind::NotFound && path.is_relative() {
        "which was not found next to `quartermaster` or in the PATH; install it from the same package"
            .to_owned()
    } else {
        format!("but `{}` could not be started: {error}", path.display())
    };
    say(&format!("error: `quartermaster {old}` needs the binary `{program}`, {problem}\n"));
    Some(Exit::Failure)
}

/// The program in the folder of this one, or else its bare name, which is looked up in the PATH.
fn locate(program: &str) -> PathBuf {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(program));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| program.into())
}
