//! Builds and runs the Go program `lab`.
use std::env;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use quartermaster_test_support::require;

pub struct Lab {
    program: PathBuf,
}

/// Builds the lab.
pub fn lab() -> &'static Lab {
    static LAB: OnceLock<Lab> = OnceLock::new();
    LAB.get_or_init(build)
}

fn build() -> Lab {
    require::programs(&["go", "openssl"]);
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("choria-lab");
    std::fs::create_dir_all(&folder).expect("a folder for the lab");
    let program = folder.join("lab");
    // Every test runs in its own process. The first one builds the program, and the others wait.
    let lock = File::create(folder.join("lock")).expect("a lock file for the lab");
    lock.lock().expect("the lock of the lab");
    let run = env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    if std::fs::read_to_string(folder.join("run")).is_ok_and(|built_by| built_by == run) {
        return Lab { program };
    }
    require::success("the Go modules of tests/choria/lab", &mut go(&["list", "-deps", "."]));
    // Optimising Choria takes longer than it saves.
    let flags = "-gcflags=github.com/...=-N -l -dwarf=false";
    let built = go(&[
        "build",
        "-gcflags=all=-dwarf=false",
        flags,
        "-ldflags=-s -w",
        "-buildvcs=false",
        "-o",
        program.to_str().expect("a path in UTF-8"),
        ".",
    ])
    .output()
    .expect("go runs");
    assert!(
        built.status.success(),
        "tests/choria/lab does not build:\n{}",
        String::from_utf8_lossy(&built.stderr)
    );
    std::fs::write(folder.join("run"), run).expect("a file for the lab");
    Lab { program }
}

fn go(arguments: &[&str]) -> Command {
    let mut go = Command::new("go");
    go.args(arguments)
        .env("GOGC", "400")
        .env("CGO_ENABLED", "0")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/choria/lab"))
        .stdin(Stdio::null());
    go
}

impl Lab {
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// A command of the lab, with an environment without this machine's Choria settings.
    pub fn command(&self, home: &Path) -> Command {
        Self::run_in(home, &self.program)
    }

    /// The same for any program.
    pub fn run_in(home: &Path, program: &Path) -> Command {
        let mut command = Command::new(program);
        command
            .env_clear()
            .env("PATH", env::var_os("PATH").unwrap_or_default())
            .env("HOME", home)
            .env("USER", "lab");
        command.current_dir(home);
        command
    }

    /// Runs a command of the lab to its end and returns its output.
    ///
    /// # Panics
    /// If it fails.
    pub fn run(&self, home: &Path, arguments: &[&str]) -> String {
        let output =
            self.command(home).args(arguments).stdin(Stdio::null()).output().expect("the lab starts");
        assert!(output.status.success(), "lab {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("UTF-8 from the lab")
    }
}
