//! Notifies programs of changes: restarts or reloads systemd units and runs commands.
//! Commands come from the allowed folder and run without a shell, with an empty environment.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::units::UnitManager;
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
    commands: Option<PathBuf>,
    pub(super) units: UnitManager,
}

/// Timeout of a check command.
const CHECK_LIMIT: Duration = Duration::from_secs(10);

impl SystemRunner {
    /// With `is_user`, it uses the user's instance of systemd instead of the system's.
    pub fn new(commands: Option<PathBuf>, is_user: bool) -> Self {
        Self { commands, units: UnitManager::new(is_user) }
    }

    /// Runs an action and waits for its end, with a timeout.
    pub async fn run(&self, action: OnChange) -> Result<(), ActionError> {
        match &action {
            _ if action == daemon_reload() => self.units.reload_all().await,
            OnChange::Command(words) => run_allowed(self.commands.as_deref(), words).await,
            OnChange::Restart { unit, start } => self.units.notify(unit, true, *start).await,
            OnChange::Reload { unit, start } => self.units.notify(unit, false, *start).await,
        }
    }

    /// Returns the state of the units in these actions, and runs the check command if there is one.
    pub async fn check(&self, actions: &[OnChange], check: &[String]) -> ProgramHealth {
        let mut health = ProgramHealth::default();
        for action in in_order(actions) {
            if let OnChange::Restart { unit, .. } | OnChange::Reload { unit, .. } = action {
                let invocation = self.units.invocation(&unit).await;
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
}

/// Returns the actions to run, without duplicates: first the reload of systemd, then restarts, then reloads, then commands.
///
/// A restart of a unit replaces its reload. If any action on a unit also starts it, the result does too.
pub(crate) fn in_order(pending: &[OnChange]) -> Vec<OnChange> {
    let (mut restarts, mut reloads) = (BTreeMap::<String, bool>::new(), BTreeMap::<String, bool>::new());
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
    for (unit, start) in &mut restarts {
        *start |= reloads.remove(unit).unwrap_or_default();
    }
    let restarts = restarts.into_iter().map(|(unit, start)| OnChange::Restart { unit, start });
    let reloads = reloads.into_iter().map(|(unit, start)| OnChange::Reload { unit, start });
    let first = Some(daemon_reload()).filter(|reload| pending.contains(reload));
    first
        .into_iter()
        .chain(restarts)
        .chain(reloads)
        .chain(commands.into_iter().map(OnChange::Command))
        .collect()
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

/// The action that makes systemd read its units again. No plan can name it, because commands there have absolute paths.
fn daemon_reload() -> OnChange {
    OnChange::Command(["systemctl", "daemon-reload"].map(str::to_owned).to_vec())
}

/// The action that a change of this file needs, if it is a unit or a drop-in.
pub(crate) fn reload_for(path: &str) -> Option<OnChange> {
    ["/systemd/system/", "/systemd/user/"].iter().any(|folder| path.contains(folder)).then(daemon_reload)
}

pub(super) fn system_command(name: &str) -> Command {
    quartermaster_runtime::child::system_tool(name).into()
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
