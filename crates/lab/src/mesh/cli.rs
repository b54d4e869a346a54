//! Runs commands of `quartermaster-mesh` like an operator, and prints each before it runs.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Instant;

use quartermaster_common::quote::command_line;
use quartermaster_common::telemetry::plain_text;
use quartermaster_mesh_proto::join::NamePattern;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use zeroize::Zeroizing;

use crate::mesh::fleet::EmulatedMachines;
use quartermaster_emulator::stage::{ChildProcess, LabError};

/// Runs `quartermaster-mesh` commands.
pub(super) struct MeshCli {
    /// `quartermaster-mesh`.
    pub(super) program: PathBuf,
    /// The demo's directory.
    pub(super) dir: PathBuf,
    /// Commands are not printed.
    pub(super) is_quiet: bool,
    pub(super) log: ProgressLog,
}

impl MeshCli {
    pub(super) fn quiet(program: PathBuf, dir: &Path) -> Self {
        Self { program, dir: dir.to_owned(), is_quiet: true, log: ProgressLog::new() }
    }

    /// Runs an operator's command and returns its output.
    pub(super) async fn output(&self, arguments: &[&str]) -> Result<String, LabError> {
        self.run(arguments, None).await
    }

    /// Like [`Self::output`]. Words are separated by spaces; text after ` < ` is the input.
    pub(super) async fn run_line(&self, line: &str) -> Result<String, LabError> {
        let (words, input) =
            line.split_once(" < ").map_or((line, None), |(words, input)| (words, Some(input)));
        self.run(&words.split(' ').collect::<Vec<_>>(), input).await
    }

    /// Starts a command that keeps running. For the vault, which stores the secrets, waits until it accepts
    /// requests.
    pub(super) async fn start(&self, name: &str, line: &str) -> Result<ChildProcess, LabError> {
        self.say(&format!("$ quartermaster-mesh {line} &"));
        let mut program =
            ChildProcess::start(name, self.command(&line.split(' ').collect::<Vec<_>>()), &self.dir, false)?;
        if line == "vault" {
            let accepts = async || {
                tokio::net::UnixStream::connect(self.dir.join("mesh/vault/admin.sock")).await.is_ok()
            };
            program.wait_until("the vault did not open its socket", accepts).await?;
        }
        Ok(program)
    }

    /// Creates the secret with which machines such as `app[01-10]` may join, and starts them with it.
    pub(super) async fn machines(&self, pattern: &str) -> Result<EmulatedMachines, LabError> {
        let token = Zeroizing::new(self.output(&["invite", pattern]).await?);
        let names: Vec<_> = pattern.parse().iter().flat_map(NamePattern::names).collect();
        EmulatedMachines::start(&self.dir, &token, &names)
    }

    fn say(&self, text: &str) {
        if !self.is_quiet {
            self.log.say(text);
        }
    }

    /// Runs `quartermaster-mesh node digest`: the digest of a machine's file as its client would report it.
    /// `is_plain` is for a file without secrets, whose digest needs no key from the client's `state`
    /// directory.
    pub(super) async fn digest(&self, file: &Path, state: &Path, is_plain: bool) -> Result<String, LabError> {
        let mut command = self.command(&["node", "digest"]);
        command.arg(file).arg("--state-dir").arg(state);
        if is_plain {
            command.arg("--plain");
        }
        output_of("quartermaster-mesh node digest", command.output().await)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(arguments).current_dir(&self.dir).kill_on_drop(true);
        command.env("QM_MESH_SITE", self.dir.join("mesh")).env_remove("QM_MESH_SERVER");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub(super) async fn run(&self, arguments: &[&str], value: Option<&str>) -> Result<String, LabError> {
        let mut command = self.command(arguments);
        let shown = format!("quartermaster-mesh {}", command_line(arguments));
        self.say(&format!("$ {shown}{}", if value.is_some() { " < (a secret)" } else { "" }));
        let Some(value) = value else { return output_of(&shown, command.output().await) };
        command.stdin(Stdio::piped());
        let output = async {
            let mut child = command.spawn()?;
            if let Some(mut input) = child.stdin.take() {
                input.write_all(value.as_bytes()).await?;
            }
            child.wait_with_output().await
        };
        output_of(&shown, output.await)
    }
}

fn output_of(shown: &str, output: std::io::Result<Output>) -> Result<String, LabError> {
    let output = output.map_err(LabError::setup("a command"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        .lines()
        .map(str::to_owned)
        .collect();
    Err(LabError::Ended { how: format!("{shown} ended with {}", output.status), log })
}

/// Prints progress with the time since the start.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProgressLog(Instant);

impl ProgressLog {
    pub(super) fn new() -> Self {
        Self(Instant::now())
    }

    pub(super) fn say(self, text: &str) {
        // Ignore a closed stderr.
        let _ = writeln!(
            std::io::stderr(),
            "{:>6.1} s  {}",
            self.0.elapsed().as_secs_f64(),
            plain_text(text, false)
        );
    }
}
