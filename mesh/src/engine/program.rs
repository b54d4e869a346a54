//! Notifies programs of changes: restarts or reloads systemd units and runs commands.
//! Commands come from the allowed folder and run without a shell, with an empty environment.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_runtime::child::system_tool;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::wire::plan::OnChange;
use crate::wire::rollout::ProgramHealth;

/// Why an action wasn't carried out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ActionError {
    /// Not possible on this machine.
    #[error("{0}")]
    Skipped(String),
    #[error("{0}")]
    Failed(String),
}

impl ActionError {
    fn failed(reason: impl Into<String>) -> Self {
        Self::Failed(reason.into())
    }
}

/// Runs actions through systemd and the allowed commands.
pub struct SystemRunner {
    /// The folder of allowed commands. Without one, no command can be run.
    pub commands: Option<PathBuf>,
    /// Use the user's systemd instance instead of the system's.
    pub is_user: bool,
}

/// Timeout for a unit to restart or reload.
const UNIT_LIMIT: Duration = Duration::from_secs(90);
/// Maximum length of an error of `systemctl`, in characters.
const MAX_ERROR: usize = 200;
/// Timeout of a check command.
const CHECK_LIMIT: Duration = Duration::from_secs(10);
/// This folder exists if systemd is the init system.
const BOOTED: &str = "/run/systemd/system";

impl SystemRunner {
    /// Runs an action and waits for its end, with a timeout.
    pub async fn run(&self, action: OnChange) -> Result<(), ActionError> {
        let (unit, is_restart, start) = match action {
            OnChange::Command(words) => {
                return run_allowed(self.commands.as_deref(), &words).await;
            }
            OnChange::Restart { unit, start } => (unit, true, start),
            OnChange::Reload { unit, start } => (unit, false, start),
        };
        if !self.is_user && !Path::new(BOOTED).exists() {
            return Err(ActionError::Skipped("this machine does not run systemd".to_owned()));
        }
        self.notify(&unit, is_restart, start).await
    }

    /// Returns the state of the units in these actions, and runs the check command if there is one.
    pub async fn check(&self, actions: &[OnChange], check: &[String]) -> ProgramHealth {
        let mut health = ProgramHealth::default();
        for action in in_order(actions) {
            if let OnChange::Restart { unit, .. } | OnChange::Reload { unit, .. } = action {
                let invocation = self.invocation(&unit).await;
                health.units.insert(unit, invocation);
            }
        }
        let mut words = check.to_vec();
        let Some(program) = words.first_mut() else { return health };
        if let Some(folder) = &self.commands {
            *program = folder.join(&*program).to_string_lossy().into_owned();
        }
        health.check_error = match timeout(CHECK_LIMIT, run_allowed(self.commands.as_deref(), &words)).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(_) => Some(format!("it was still running after {} s", CHECK_LIMIT.as_secs())),
        };
        health
    }

    /// Restarts or reloads the unit. A stopped one is only started with `start`; it reads its files when it starts anyway.
    async fn notify(&self, unit: &str, is_restart: bool, start: bool) -> Result<(), ActionError> {
        let state = self.systemctl(unit, &["show", "--property=LoadState,ActiveState"]).await?;
        if property(&state, "LoadState") == "not-found" {
            return Err(ActionError::Failed(format!("the unit {unit} does not exist")));
        }
        if !start && matches!(property(&state, "ActiveState"), "inactive" | "failed" | "deactivating") {
            return Ok(());
        }
        let verb = match (is_restart, start) {
            (true, true) => "restart",
            (true, false) => "try-restart",
            (false, true) => "reload-or-restart",
            (false, false) => "reload",
        };
        self.systemctl(unit, &[verb]).await.map(drop)
    }

    /// An ID that changes with each start of the unit; `None` if it isn't active.
    async fn invocation(&self, unit: &str) -> Option<String> {
        let state = self.systemctl(unit, &["show", "--property=ActiveState,InvocationID"]).await.ok()?;
        matches!(property(&state, "ActiveState"), "active" | "reloading")
            .then(|| property(&state, "InvocationID").to_owned())
    }

    /// Runs `systemctl` for this unit and returns its output.
    async fn systemctl(&self, unit: &str, arguments: &[&str]) -> Result<String, ActionError> {
        let mut command = Command::from(system_tool("systemctl"));
        command.args(self.is_user.then_some("--user")).arg("--no-ask-password");
        command.args(arguments).args(["--", unit]).stdin(Stdio::null()).kill_on_drop(true);
        Err(ActionError::Failed(match timeout(UNIT_LIMIT, command.output()).await {
            Ok(Ok(output)) if output.status.success() => {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            Ok(Ok(output)) => match String::from_utf8_lossy(&output.stderr).lines().next() {
                Some(error) => escape_bounded(error, MAX_ERROR),
                None => format!("systemctl ended with {}", output.status),
            },
            Ok(Err(error)) => format!("could not start systemctl: {error}"),
            Err(_) => format!("it was not finished after {} s", UNIT_LIMIT.as_secs()),
        }))
    }
}

/// Returns the actions to run, without duplicates: first restarts, then reloads, then commands.
///
/// A restart of a unit replaces its reload. If any action on a unit also starts it, the result does too.
pub(crate) fn in_order(pending: &[OnChange]) -> Vec<OnChange> {
    let (mut restarts, mut reloads) = (BTreeMap::<String, bool>::new(), BTreeMap::<String, bool>::new());
    let mut commands = BTreeSet::new();
    for action in pending {
        match action {
            OnChange::Restart { unit, start } => *restarts.entry(unit.clone()).or_default() |= *start,
            OnChange::Reload { unit, start } => *reloads.entry(unit.clone()).or_default() |= *start,
            OnChange::Command(words) => {
                commands.insert(words.clone());
            }
        }
    }
    for (unit, start) in &mut restarts {
        *start |= reloads.remove(unit).unwrap_or_default();
    }
    let restarts = restarts.into_iter().map(|(unit, start)| OnChange::Restart { unit, start });
    let reloads = reloads.into_iter().map(|(unit, start)| OnChange::Reload { unit, start });
    restarts.chain(reloads).chain(commands.into_iter().map(OnChange::Command)).collect()
}

/// True if running `done` also completes `pending`: a restart includes a reload of the same unit.
pub(crate) fn completes(done: &OnChange, pending: &OnChange) -> bool {
    use OnChange::{Reload, Restart};
    match (done, pending) {
        (
            Restart { unit, .. } | Reload { unit, .. },
            Restart { unit: other, .. } | Reload { unit: other, .. },
        ) => unit == other,
        _ => done == pending,
    }
}

/// Finds a property in the output of `systemctl show`.
fn property<'a>(shown: &'a str, name: &str) -> &'a str {
    shown.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// Timeout of a command. After that, its whole process group is killed.
const COMMAND_LIMIT: Duration = Duration::from_mins(1);
/// Number of attempts and delay between them if the program's file is open for writing ("text file busy").
const BUSY_TRIES: u32 = 25;
const BUSY_WAIT: Duration = Duration::from_millis(20);

/// Returns the reason if a command is not allowed. Without the folder of allowed commands, none is.
fn refusal(allowed: Option<&Path>, program: &str) -> Option<&'static str> {
    let Some(allowed) = allowed else {
        return Some("the engine may not run commands: start it with --commands");
    };
    let is_plain = !program.split('/').skip(1).any(|part| matches!(part, "" | "." | ".."));
    if !program.starts_with('/') || !is_plain {
        return Some("a command must be an absolute path without `.` and `..`");
    }
    let is_allowed = Path::new(program).parent() == Some(allowed);
    (!is_allowed).then_some("it is not in the folder of allowed commands (--commands)")
}

/// Runs a command from the folder `allowed` and waits until it exits.
async fn run_allowed(allowed: Option<&Path>, words: &[String]) -> Result<(), ActionError> {
    let (program, arguments) =
        words.split_first().ok_or_else(|| ActionError::failed("the command is empty"))?;
    if let Some(reason) = refusal(allowed, program) {
        return Err(ActionError::failed(reason));
    }
    let mut command = Command::new(program);
    command.args(arguments).env_clear().current_dir("/");
    run(command, COMMAND_LIMIT).await
}

/// Runs a program in its own process group and waits until it exits. The group is killed when this future ends or is dropped.
async fn run(mut command: Command, limit: Duration) -> Result<(), ActionError> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.process_group(0).kill_on_drop(true);
    let child = spawn(&mut command).await;
    let mut child =
        child.map_err(|error| ActionError::Failed(format!("it could not be started: {error}")))?;
    let _group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).map(ProcessGroup);
    Err(ActionError::Failed(match tokio::time::timeout(limit, child.wait()).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("it ended with {status}"),
        Ok(Err(error)) => format!("could not wait for its end: {error}"),
        Err(_) => format!("it was still running after {} s", limit.as_secs()),
    }))
}

/// Starts the program. Retries while its file is open for writing, which can happen just after it was replaced.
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

/// Kills the process group of this leader when it is dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // The group may already be empty.
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

#[cfg(test)]
mod tests;
