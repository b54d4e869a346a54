//! Finds what a test needs, such as an executable or root privileges, and ends the test if this machine doesn't
//! have it.
//!
//! Such a test panics, so no test runner can count it as passed. `tools/run-tests` recognizes the message and
//! reports the test as skipped, or as failed with `QM_REQUIRE_ALL=1`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Ends a test that can't run on this machine. `why` says what it needs.
pub fn skip(why: &str) -> ! {
    panic!("cannot run on this machine: {why}")
}

/// Requires these programs in the `PATH`.
pub fn programs(names: &[&str]) {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    for name in names {
        if !std::env::split_paths(&paths).any(|folder| folder.join(name).is_file()) {
            skip(&format!("needs {name}"));
        }
    }
}

pub fn root() {
    let id = Command::new("id").arg("-u").output().unwrap();
    if id.stdout != b"0\n" {
        skip("needs root");
    }
}

/// Requires that this command succeeds, which shows that the machine allows `what`. Returns its output.
pub fn success(what: &str, command: &mut Command) -> String {
    match command.stdin(Stdio::null()).output() {
        Ok(run) if run.status.success() => String::from_utf8(run.stdout).unwrap().trim().to_owned(),
        Ok(run) => {
            let errors = String::from_utf8_lossy(&run.stderr);
            let why = errors.trim().lines().last().map_or_else(|| run.status.to_string(), str::to_owned);
            skip(&format!("needs {what} ({why})"))
        }
        Err(error) => skip(&format!("needs {what} ({error})")),
    }
}

/// Runs the script `tools/get-NAME`, which finds or downloads a program, and returns the path that it prints.
pub fn fetched(name: &str) -> String {
    success(name, &mut Command::new(crate::repository().join(format!("tools/get-{name}"))))
}

/// The path of a program from a Debian package, which is downloaded with these libraries if necessary.
pub fn debian_tool(package: &str, program: &str, libraries: &[&str]) -> String {
    let mut tool = Command::new(crate::repository().join("tools/get-debian-tool"));
    success(program, tool.args([package, program]).args(libraries))
}

/// The path of the oldest nats-server that the manual names for the series `2.10` or `2.11`, or of Debian's
/// for `2.9`.
pub fn old_nats_server(series: &str) -> PathBuf {
    if series == "2.9" {
        return debian_tool("nats-server", "nats-server", &[]).into();
    }
    success("nats-server", Command::new(crate::repository().join("tools/get-oldest-nats-server")).arg(series))
        .into()
}

/// The path of nats-server, which is downloaded if necessary.
pub fn nats_server() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(|| fetched("nats-server").into())
}

/// The path of the real Python interpreter; the `python3` in the `PATH` may be a wrapper script.
pub fn python() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    let script = "import sys; print(sys.executable)";
    FOUND.get_or_init(|| success("python3", Command::new("python3").args(["-c", script])).into())
}

/// Requires that processes can have their own PID namespace.
pub fn pid_namespace() {
    let arguments = ["--pid", "--fork", "--mount-proc", "--kill-child", "true"];
    success("a PID namespace", Command::new("unshare").args(arguments));
}
