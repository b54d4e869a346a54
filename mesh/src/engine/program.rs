//! Notifies programs of changes: restarts or reloads systemd units and runs commands. Commands come from the
//! allowed directory and run without a shell, with an empty environment.
//!
//! A plan names one such action for each file that needs it. systemd is called through `systemctl`; on a
//! machine without systemd, actions on units are skipped.

mod group;
mod validators;

use crate::engine::database::DatabaseError;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_common::child::{find_program, system_tool};
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::plan::{OnChange, full_unit_name};
use quartermaster_mesh_proto::rollout::ProgramHealth;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::Notify;
use tokio::time::timeout;
use zeroize::Zeroizing;

use self::group::ProcessGroup;
use super::database::UnitRecord;
use super::units::{NotifyError, UnitJob, UnitManager};

/// Why an action wasn't carried out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ActionError {
    /// Not possible on this machine.
    #[error("{0}")]
    Skipped(String),
    #[error("{0}")]
    Failed(String),
}

impl From<DatabaseError> for ActionError {
    fn from(error: DatabaseError) -> Self {
        Self::Failed(causes(&error))
    }
}

/// Why a command failed.
pub(super) struct CommandFailure {
    pub reason: String,
    /// The end of its standard error. It may contain secrets.
    pub stderr: Zeroizing<Vec<u8>>,
}

impl CommandFailure {
    fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), stderr: Zeroizing::default() }
    }

    /// Replaces a text in the standard error, which needn't be valid UTF-8.
    pub(super) fn replace(&mut self, from: &str, to: &str) {
        let mut replaced = Zeroizing::new(Vec::new());
        for chunk in self.stderr.utf8_chunks() {
            replaced.extend(chunk.valid().replace(from, to).bytes());
            replaced.extend(chunk.invalid());
        }
        self.stderr = replaced;
    }
}

/// Runs actions through systemd and the allowed commands.
pub struct SystemRunner {
    /// The directory of allowed commands. Without one, no command can be run.
    commands: Option<PathBuf>,
    /// The directory of the built-in validators, if modules may use them.
    validators: Option<PathBuf>,
    pub(super) units: UnitManager,
}

/// What a command is run for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommandKind {
    OnChange,
    Validate,
    Check,
}

impl CommandKind {
    /// After this time, the command's whole process group is killed.
    const fn timeout(self) -> Duration {
        match self {
            Self::OnChange => Duration::from_mins(1),
            Self::Validate => Duration::from_secs(30),
            Self::Check => Duration::from_secs(10),
        }
    }

    /// How long its other processes get to end or to leave its group. After a change, a daemon may be about to
    /// detach. A verdict needn't wait for that.
    const fn grace_period(self) -> Duration {
        match self {
            Self::OnChange => Duration::from_secs(2),
            Self::Validate | Self::Check => Duration::ZERO,
        }
    }
}

impl SystemRunner {
    /// With `is_user`, it uses the user's instance of systemd instead of the system's.
    pub fn new(commands: Option<PathBuf>, is_user: bool) -> Self {
        Self { commands, validators: None, units: UnitManager::new(is_user) }
    }

    /// Runs an action and waits for its end. A command has a timeout, and a job of systemd has those of its unit.
    pub async fn run(&self, action: OnChange) -> Result<(), ActionError> {
        let slow = &Notify::new();
        if let Some(unit) = action.stopped_unit() {
            return self.units.stop(unit, slow).await;
        }

        let (unit, is_restart, start) = match &action {
            _ if action == daemon_reload() => return self.units.reload_all().await,
            OnChange::Command(words) => return run_allowed(self.commands.as_deref(), words).await,
            OnChange::Restart { unit, start } => (unit, true, *start),
            OnChange::Reload { unit, start } => (unit, false, *start),
        };

        // Without a database, nothing is remembered between two actions.
        let job = UnitJob {
            units: &self.units,
            unit: &full_unit_name(unit),
            is_restart,
            start,
            module: "",
            number: 0,
            record: UnitRecord::default(),
            save: &|_| Box::pin(async { Ok(()) }),
            slow,
        };
        job.run().await.map_err(|error| match error {
            NotifyError::Action(error) => error,
            NotifyError::Postponed(error) => ActionError::Failed(error.to_string()),
        })
    }

    /// Whether this machine certainly has no such command that the engine may run.
    pub(super) fn lacks_command(&self, words: &[String]) -> bool {
        words.first().is_none_or(|program| {
            refusal(self.commands.as_deref(), program).is_some()
                || matches!(Path::new(program).try_exists(), Ok(false))
        })
    }

    /// Why a program can't be run, if that is so. One that `is_declared` by a module needn't exist yet.
    pub(super) fn why_no_command(&self, program: &str, is_declared: bool) -> Option<&'static str> {
        refusal(self.commands.as_deref(), program).or_else(|| {
            let is_usable = is_declared || rustix::fs::access(program, rustix::fs::Access::EXEC_OK).is_ok();
            (!is_usable).then_some("the command does not exist on this machine, or is not executable")
        })
    }

    /// Returns the state of the units in these actions, and runs the module's command for health checks if
    /// there is one. Each start of a unit is a new *invocation*, so comparing two results reveals a restart.
    pub async fn check(&self, actions: &[OnChange], check: &[String]) -> ProgramHealth {
        let mut health = ProgramHealth::default();
        for action in merge_and_order_actions(actions) {
            if let OnChange::Restart { unit, .. } | OnChange::Reload { unit, .. } = action {
                let invocation = self.units.invocation(&unit).await;
                health.units.insert(unit, invocation);
            }
        }

        if !check.is_empty() {
            let result = self.command(check, Stdio::null(), CommandKind::Check).await;
            health.check_error = result.err().map(|failure| failure.reason);
        }
        health
    }

    /// Runs a command, given by its path or by its name in the directory of allowed commands.
    pub(super) async fn command(
        &self,
        words: &[String],
        input: Stdio,
        kind: CommandKind,
    ) -> Result<(), CommandFailure> {
        let mut words = words.to_vec();
        if let Some(directory) = &self.commands
            && let Some(program) = words.first_mut()
        {
            // `join` leaves an absolute path as it is.
            *program = directory.join(&*program).to_string_lossy().into_owned();
        }

        let command = allowed_command(self.commands.as_deref(), &words)?;
        run(command, input, kind).await
    }
}

/// Returns the actions to run, without duplicates: first the reload of systemd, then restarts, then reloads,
/// then commands.
///
/// A restart of a unit replaces its reload, and a stop replaces both.
/// If any action on a unit also starts it, the result does too.
pub(crate) fn merge_and_order_actions(pending: &[OnChange]) -> Vec<OnChange> {
    // For each unit, whether to start it if it is stopped.
    let mut restarts = BTreeMap::<String, bool>::new();
    let mut reloads = BTreeMap::<String, bool>::new();
    let mut commands = BTreeSet::new();
    for action in pending {
        match action {
            OnChange::Restart { unit, start } => *restarts.entry(unit.clone()).or_default() |= *start,
            OnChange::Reload { unit, start } => *reloads.entry(unit.clone()).or_default() |= *start,
            _ if *action == daemon_reload() => {}
            OnChange::Command(words) => {
                commands.insert(words.clone());
            }
        }
    }

    for unit in pending.iter().filter_map(OnChange::stopped_unit) {
        restarts.remove(unit);
        reloads.remove(unit);
    }
    for (unit, start) in &mut restarts {
        if let Some(reload_starts) = reloads.remove(unit) {
            *start |= reload_starts;
        }
    }

    let mut ordered = Vec::new();
    if pending.contains(&daemon_reload()) {
        ordered.push(daemon_reload());
    }
    ordered.extend(restarts.into_iter().map(|(unit, start)| OnChange::Restart { unit, start }));
    ordered.extend(reloads.into_iter().map(|(unit, start)| OnChange::Reload { unit, start }));
    ordered.extend(commands.into_iter().map(OnChange::Command));
    ordered
}

/// True if running `done` also completes `pending`. `merge_and_order_actions` merges all actions on a unit into
/// one, so any restart, reload or stop of a unit stands for all its restarts and reloads.
pub(crate) fn completes(done: &OnChange, pending: &OnChange) -> bool {
    use OnChange::{Reload, Restart};
    match (done, pending) {
        (
            Restart { unit, .. } | Reload { unit, .. },
            Restart { unit: other, .. } | Reload { unit: other, .. },
        ) => unit == other,
        (_, Restart { unit, .. } | Reload { unit, .. }) => done.stopped_unit() == Some(unit),
        _ => done == pending,
    }
}

/// The action that makes systemd read its units again. No plan can name it, because commands there have
/// absolute paths.
pub(super) fn daemon_reload() -> OnChange {
    OnChange::Command(["systemctl", "daemon-reload"].map(str::to_owned).to_vec())
}

/// The action that a change of this file needs, if it is a unit or a drop-in.
pub(crate) fn daemon_reload_for(path: &str) -> Option<OnChange> {
    let is_unit_file = path.contains("/systemd/system/") || path.contains("/systemd/user/");
    is_unit_file.then(daemon_reload)
}

/// The standard library uses `fork` instead of `posix_spawn` if it has to search `PATH` for a command with its
/// own environment, so the search happens here.
pub(super) fn system_command(name: &str) -> Command {
    let found = std::env::var_os("PATH").and_then(|path| find_program(Path::new(name), &path));
    system_tool(found.as_deref().and_then(Path::to_str).unwrap_or(name)).into()
}

/// How much of a command's standard error is kept, in bytes, and how long to wait for its rest.
const MAX_OUTPUT: usize = 16 * 1024;
const OUTPUT_WAIT: Duration = Duration::from_secs(1);
/// Number of attempts and delay between them if the program's file is open for writing ("text file busy").
const BUSY_TRIES: u32 = 25;
const BUSY_WAIT: Duration = Duration::from_millis(20);

/// Returns the reason if a command is not allowed. Without the directory of allowed commands, none is.
fn refusal(allowed: Option<&Path>, program: &str) -> Option<&'static str> {
    let Some(allowed) = allowed else {
        return Some("the engine is not allowed to run commands: start it with --commands");
    };

    let is_plain = !program.split('/').skip(1).any(|part| matches!(part, "" | "." | ".."));
    if !program.starts_with('/') || !is_plain {
        return Some("a command must be an absolute path without `.` and `..`");
    }

    if Path::new(program).parent() != Some(allowed) {
        return Some("the command is not in the directory of allowed commands (--commands)");
    }
    None
}

/// Runs a command from the directory `allowed` and waits until it exits.
async fn run_allowed(allowed: Option<&Path>, words: &[String]) -> Result<(), ActionError> {
    let failed = |failure: CommandFailure| ActionError::Failed(failure.reason);
    let command = allowed_command(allowed, words).map_err(failed)?;
    run(command, Stdio::null(), CommandKind::OnChange).await.map_err(failed)
}

fn allowed_command(allowed: Option<&Path>, words: &[String]) -> Result<Command, CommandFailure> {
    let (program, arguments) =
        words.split_first().ok_or_else(|| CommandFailure::new("the command is empty"))?;
    if let Some(reason) = refusal(allowed, program) {
        return Err(CommandFailure::new(reason));
    }

    Ok(isolated_command(Path::new(program), arguments))
}

fn isolated_command(program: &Path, arguments: &[String]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).env_clear().current_dir("/");
    command
}

/// Runs a program in its own process group and waits until it exits. The group is killed when this future
/// ends or is dropped.
async fn run(mut command: Command, input: Stdio, kind: CommandKind) -> Result<(), CommandFailure> {
    command.stdin(input).stdout(Stdio::null()).stderr(Stdio::piped());
    command.process_group(0).kill_on_drop(true);
    let child = spawn(&mut command).await;
    let mut child =
        child.map_err(|error| CommandFailure::new(format!("the command could not be started: {error}")))?;
    let group = ProcessGroup::of(&child);

    let output = Arc::default();
    let reader = tokio::spawn(capture_output_tail(child.stderr.take(), Arc::downgrade(&output)));
    let program = Path::new(command.as_std().get_program());
    let Some(reason) = wait_for_end(program, &mut child, group, kind).await else { return Ok(()) };

    // A daemon that the command has started may keep the pipe open.
    let _ = timeout(OUTPUT_WAIT, reader).await;
    let stderr = std::mem::take(&mut *output.lock());
    Err(CommandFailure { reason, stderr })
}

/// Waits for a command and ends its group. Returns the reason if it has failed.
///
/// A killed process may be the service that an `on-change` command has started, so that command fails. The
/// others only give a verdict, which is still right if they leave a helper such as `gpg-agent` behind.
async fn wait_for_end(
    program: &Path,
    child: &mut Child,
    group: ProcessGroup,
    kind: CommandKind,
) -> Option<String> {
    let limit = kind.timeout();
    let status = match timeout(limit, child.wait()).await {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => {
            return Some(format!("could not wait for the command to exit, so the engine killed it: {error}"));
        }
        Err(_) => {
            let seconds = limit.as_secs();
            return Some(format!(
                "the command was still running after {seconds} s, so the engine killed it and its child processes"
            ));
        }
    };

    let killed = group.end(kind.grace_period()).await.map(|programs| {
        format!(
            "the command left {programs} running in the background, which the engine killed. Run a service as \
             a systemd unit, and make the command wait for any other process that it starts"
        )
    });
    match killed {
        Some(reason) if status.success() && kind != CommandKind::OnChange => {
            tracing::warn!(command = %program.display(), reason, "a command succeeded, but left a background \
                process running");
            None
        }
        _ if status.success() => killed,
        Some(killed) => Some(format!("the command ended with {status}, and {killed}")),
        None => Some(format!("the command ended with {status}")),
    }
}

/// Keeps the end of a command's output. It reads on after the command, so that a daemon that has inherited
/// the pipe can still write to it.
async fn capture_output_tail(pipe: Option<ChildStderr>, output: Weak<Mutex<Zeroizing<Vec<u8>>>>) {
    let Some(mut pipe) = pipe else { return };
    let mut buffer = Zeroizing::new(vec![0; MAX_OUTPUT]);
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        let Some(output) = output.upgrade() else { continue };
        let mut output = output.lock();
        output.extend(buffer.iter().take(length));

        // Secrets in this text are masked before it is shown. Cut between words, because the rest of a secret
        // might not be recognized.
        if let Some(surplus) = output.len().checked_sub(MAX_OUTPUT) {
            let rest_of_word = output.iter().skip(surplus).position(u8::is_ascii_whitespace);
            output.drain(..surplus + rest_of_word.unwrap_or_default());
        }
    }
}

/// Starts the program. Retries while its file is open for writing, which can happen just after it was
/// replaced.
async fn spawn(command: &mut Command) -> io::Result<Child> {
    for _ in 0..BUSY_TRIES {
        match command.spawn() {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                tokio::time::sleep(BUSY_WAIT).await;
            }
            started => return started,
        }
    }
    command.spawn()
}

#[cfg(test)]
mod tests;
