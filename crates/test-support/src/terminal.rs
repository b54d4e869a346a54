//! Runs a command on a pseudo-terminal with util-linux's `script`, for tests of output that differs on a terminal,
//! such as wrapped lines.

use std::process::{Command, Stdio};

/// What the command shows on a terminal of this width.
pub fn on_terminal(command: &Command, columns: usize) -> String {
    let quoted = |word: &std::ffi::OsStr| format!("'{}'", word.to_str().unwrap().replace('\'', r"'\''"));
    let words: Vec<_> =
        std::iter::once(command.get_program()).chain(command.get_args()).map(quoted).collect();
    let mut script = Command::new("script");
    script.args(["-qc", &format!("stty cols {columns} rows 50; exec {}", words.join(" ")), "/dev/null"]);
    script.env("TERM", "xterm").env("SHELL", "/bin/sh").env_remove("NO_COLOR");
    script.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.current_dir(command.get_current_dir().unwrap_or_else(|| ".".as_ref()));
    let output = script.stdin(Stdio::null()).output().expect("needs `script` of util-linux");
    String::from_utf8(output.stdout).unwrap().replace("\r\n", "\n")
}
