//! Builds and runs the Go program `lab`.
use std::env;
use std::fs::File;
use std::io::{Write as _, stderr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

pub struct Lab {
    program: PathBuf,
}

/// Builds the lab. Returns `None`, with a message, if this machine can't build it.
///
/// # Panics
/// If the build fails although all tools are installed, or if tools are missing with `QM_REQUIRE_ALL=1`.
pub fn lab() -> Option<&'static Lab> {
    static LAB: OnceLock<Result<Lab, String>> = OnceLock::new();
    let built = LAB.get_or_init(|| {
        let built = build();
        if let Err(missing) = &built {
            // Write directly to stderr, because the test harness hides the output of passing tests.
            writeln!(stderr(), "tests/choria skipped: {missing}").ok();
        }
        built
    });
    match built {
        Ok(lab) => Some(lab),
        Err(missing) => {
            assert!(!required(), "QM_REQUIRE_ALL=1, but {missing}");
            None
        }
    }
}

/// Whether these programs are installed. Prints a message if not.
///
/// # Panics
/// If a program is missing with `QM_REQUIRE_ALL=1`.
pub fn have(programs: &[&str]) -> bool {
    let missing = programs.iter().find_map(|program| has(program, &["--version"]).err());
    if let Some(missing) = &missing {
        assert!(!required(), "QM_REQUIRE_ALL=1, but {missing}");
        writeln!(stderr(), "tests/choria skipped: {missing}").ok();
    }
    missing.is_none()
}

fn required() -> bool {
    env::var("QM_REQUIRE_ALL").is_ok_and(|v| v == "1")
}

fn build() -> Result<Lab, String> {
    has("openssl", &["version"])?;
    has("go", &["version"])?;
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("choria-lab");
    std::fs::create_dir_all(&folder).expect("a folder for the lab");
    let program = folder.join("lab");
    // Every test runs in its own process. The first one builds the program, and the others wait.
    let lock = File::create(folder.join("lock")).expect("a lock file for the lab");
    lock.lock().expect("the lock of the lab");
    let run = env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    if std::fs::read_to_string(folder.join("run")).is_ok_and(|built_by| built_by == run) {
        return Ok(Lab { program });
    }
    let listed = go(&["list", "-deps", "."]);
    if !listed.status.success() {
        return Err(format!(
            "could not download the modules of tests/choria/lab: {}",
            last_line(&listed.stderr)
        ));
    }
    // Optimising Choria takes longer than it saves.
    let flags = "-gcflags=github.com/...=-N -l -dwarf=false";
    let built = go(&[
        "build",
        flags,
        "-ldflags=-s -w",
        "-buildvcs=false",
        "-o",
        program.to_str().expect("a path in UTF-8"),
        ".",
    ]);
    assert!(
        built.status.success(),
        "tests/choria/lab does not build:\n{}",
        String::from_utf8_lossy(&built.stderr)
    );
    std::fs::write(folder.join("run"), run).expect("a file for the lab");
    Ok(Lab { program })
}

fn has(program: &str, arguments: &[&str]) -> Result<(), String> {
    let ran = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    if ran.is_ok_and(|status| status.success()) {
        Ok(())
    } else {
        Err(format!("`{program}` is not installed"))
    }
}

fn go(arguments: &[&str]) -> Output {
    Command::new("go")
        .args(arguments)
        .env("GOGC", "400")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/choria/lab"))
        .stdin(Stdio::null())
        .output()
        .expect("go runs")
}

fn last_line(text: &[u8]) -> String {
    String::from_utf8_lossy(text).lines().last().unwrap_or_default().to_owned()
}

impl Lab {
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// A command of the lab, with an environment without this machine's Choria settings.
    pub fn command(&self, home: &Path) -> Command {
        Self::run_in(home, &self.program)
    }

    /// Like [`Self::command`], from a copy of the program at `file`.
    pub fn copy(&self, file: &Path, home: &Path) -> Command {
        std::fs::hard_link(&self.program, file).expect("a copy of the lab");
        let mut command = Self::run_in(home, file);
        command.env("LAB_PROGRAM", &self.program);
        command
    }

    fn run_in(home: &Path, program: &Path) -> Command {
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
