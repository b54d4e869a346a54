//! Tests that closed or blocked standard streams don't change the result.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Child, Stdio};

use quartermaster_test_support::process::KillOnDrop;

use super::site::{BINARY, CFG, Site, YAML, code};

/// Commands that end by themselves, with their normal exit codes.
const OPERATIONS: &[(&[&str], i32)] = &[
    (&["check", "--config", "p.yaml", "--choria-config", "choria.cfg"], 0),
    (&["check", "--config", "p.yaml", "--choria-config", "choria.cfg", "--json"], 0),
    (&["check", "--print-default"], 0),
    (&["helper", "test", "--config", "p.yaml", "--identity", "web1.example.net"], 1),
    (&["helper", "test", "--config", "nosuch.yaml", "--identity", "web1.example.net"], 1),
    (&["run", "--config", "nosuch.yaml", "--choria-config", "choria.cfg"], 78),
    (&["status", "--server", "127.0.0.1:1"], 1),
    (&["watch", "--server", "127.0.0.1:1"], 1),
    (&["pause", "--server", "127.0.0.1:1", "--reason", "testing", "--json"], 1),
    (&["completions", "zsh"], 0),
    (&["man"], 0),
    (&["--help"], 0),
    (&["--version"], 0),
    (&["nosuchverb"], 2),
];

#[test]
fn a_closed_or_held_open_stdin_changes_nothing() {
    let site = Site::new(YAML, CFG);
    for (line, exit) in OPERATIONS {
        // `<&-` closes stdin, which `Command` can't do.
        let closed = format!("exec '{BINARY}' {} <&-", line.join(" "));
        code(&site.command(Path::new("/bin/sh"), &["-c", &closed]).output().unwrap(), *exit);
        let mut held =
            KillOnDrop(site.command(Path::new(BINARY), line).stdin(Stdio::piped()).spawn().unwrap());
        // The output fits into the pipes or is read here. stdin stays open until the process has ended.
        let mut said = Vec::new();
        held.0.stdout.take().unwrap().read_to_end(&mut said).unwrap();
        assert_eq!(held.0.wait_keeping_stdin().code(), Some(*exit), "{line:?}");
    }
}

#[test]
fn a_closed_stdout_ends_with_the_same_code_and_without_a_panic() {
    let site = Site::new(YAML, CFG);
    for (line, exit) in OPERATIONS {
        let mut child = KillOnDrop(site.command(Path::new(BINARY), line).spawn().unwrap());
        // The reader closes the pipe before or while the program writes.
        drop(child.0.stdout.take());
        let mut said = String::new();
        child.0.stderr.take().unwrap().read_to_string(&mut said).unwrap();
        assert_eq!(child.0.wait_keeping_stdin().code(), Some(*exit), "{line:?}: {said}");
        assert!(!said.contains("panic"), "{line:?}: {said}");
        let closed = format!("exec '{BINARY}' {} >&- 2>&-", line.join(" "));
        code(&site.command(Path::new("/bin/sh"), &["-c", &closed]).output().unwrap(), *exit);
    }
}

trait WaitKeepingStdin {
    /// Like `Child::wait`, but doesn't close the child's stdin first.
    fn wait_keeping_stdin(&mut self) -> std::process::ExitStatus;
}

impl WaitKeepingStdin for Child {
    fn wait_keeping_stdin(&mut self) -> std::process::ExitStatus {
        let mut stdin = self.stdin.take();
        let status = self.wait().unwrap();
        // Keeps stdin open until here. Writing may fail because the child has ended.
        if let Some(stdin) = &mut stdin {
            let _ = stdin.write_all(b"\n");
        }
        status
    }
}
