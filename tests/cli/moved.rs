//! Tests the commands that start `quartermaster-mesh` or `quartermaster-lab`.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use quartermaster_testkit::files::write_with_mode;
use tempfile::TempDir;

use crate::site::{BINARY, CFG, Site, YAML, code, stderr, stdout};

/// `quartermaster` alone in `bin`, and an empty folder `path`, which is the PATH.
struct Installation(TempDir);

impl Installation {
    fn new() -> Self {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        for name in ["bin", "path"] {
            fs::create_dir(folder.path().join(name)).unwrap();
        }
        fs::hard_link(BINARY, folder.path().join("bin/quartermaster")).unwrap();
        Self(folder)
    }

    /// Adds a program that prints its process id, place, `QM_OLD_COMMAND` and arguments, and exits with 42.
    fn add(&self, place: &str, mode: u32) {
        let path = self.0.path().join(place);
        let script = format!("#!/bin/sh\nprintf '%s|' $$ {place} \"$QM_OLD_COMMAND\" \"$@\"\nexit 42\n");
        write_with_mode(&path, script, mode);
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(self.0.path().join("bin/quartermaster"));
        command.args(shell_words::split(line).unwrap()).env_clear().env("PATH", self.0.path().join("path"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    #[track_caller]
    fn becomes(&self, line: &str, expected: &str) {
        let child = self.command(line).spawn().unwrap();
        let pid = child.id();
        let output = child.wait_with_output().unwrap();
        code(&output, 42);
        assert_eq!((stdout(&output), stderr(&output)), (format!("{pid}|{expected}|"), String::new()));
    }
}

#[test]
fn process_becomes_the_other_program() {
    let installed = Installation::new();
    installed.add("bin/quartermaster-mesh", 0o755);
    installed.add("bin/quartermaster-lab", 0o755);
    for command in ["mesh", "node", "engine", "vault"] {
        installed.becomes(
            &format!("{command} 'a b' '' -h"),
            &format!("bin/quartermaster-mesh|1|{command}|a b||-h"),
        );
    }
    for command in ["emulate", "demo", "demo-node", "bench"] {
        installed.becomes(&format!("{command} --json"), &format!("bin/quartermaster-lab||{command}|--json"));
    }
    installed.becomes("node bench --files 1", "bin/quartermaster-lab||bench-node|--files|1");
    installed.becomes("node --node bench", "bin/quartermaster-mesh|1|node|--node|bench");
    installed.becomes(
        "--debug --log-format json vault",
        "bin/quartermaster-mesh|1|--debug|--log-format|json|vault",
    );
    installed.becomes("--log-format=text node bench", "bin/quartermaster-lab||--log-format=text|bench-node");
}

#[test]
fn own_folder_goes_before_path() {
    let installed = Installation::new();
    installed.add("path/quartermaster-mesh", 0o755);
    installed.becomes("mesh", "path/quartermaster-mesh|1|mesh");
    installed.add("bin/quartermaster-mesh", 0o755);
    installed.becomes("mesh", "bin/quartermaster-mesh|1|mesh");
}

#[test]
fn unusable_program_is_named() {
    let installed = Installation::new();
    installed.add("bin/quartermaster-mesh", 0o644);
    for (line, words) in [
        (
            "node bench",
            "`quartermaster node bench` needs the binary `quartermaster-lab`, which was not found next to",
        ),
        ("vault list", "bin/quartermaster-mesh` could not be started: Permission denied"),
    ] {
        let output = installed.command(line).output().unwrap();
        code(&output, 1);
        assert!(stderr(&output).contains(words), "{}", stderr(&output));
    }
}

#[test]
fn other_command_lines_stay_here() {
    let installed = Installation::new();
    installed.add("bin/quartermaster-mesh", 0o755);
    code(&installed.command("mesh").arg0("choria-provisioner").output().unwrap(), 2);
    code(&installed.command("--log-format mesh").output().unwrap(), 2);
    code(&installed.command("host mesh --help").output().unwrap(), 0);
}

#[test]
fn old_emulate_flags_keep_their_meaning() {
    let site = Site::new(YAML, CFG);
    let run = |line: &str| -> Output { site.run(&line.split(' ').collect::<Vec<_>>()) };
    let output = run("--debug emulate --prepare net --broker 127.0.0.1:7 --rsa-keys 1");
    code(&output, 0);
    assert_eq!(
        stderr(&output),
        "warning: `quartermaster emulate --broker` is now `quartermaster-lab emulate --server`\n"
    );
    assert!(fs::read_to_string(site.path("net/plain/choria.cfg")).unwrap().contains("127.0.0.1:7\n"));

    let lab = Path::new(BINARY).with_file_name("quartermaster-lab");
    let help = stdout(&site.command(&lab, &["emulate", "--help"]).output().unwrap());
    assert!(
        help.contains("--timeout") && !help.contains("--time-limit") && !help.contains("--rsa-keys"),
        "{help}"
    );
}
