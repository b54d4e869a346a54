//! Runs the `on-change` actions of a plan with the means available on this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_proto::mesh::plan::OnChange;
use quartermaster_proto::mesh::rollout::ProgramHealth;
use tokio::time::timeout;

use super::{command, systemd};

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
    pub(super) fn failed(reason: impl Into<String>) -> Self {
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

/// Timeout of a check command.
const CHECK_LIMIT: Duration = Duration::from_secs(10);
/// This folder exists if systemd is the init system.
const BOOTED: &str = "/run/systemd/system";

impl SystemRunner {
    /// Runs an action and waits for its end, with a timeout.
    pub async fn run(&self, action: OnChange) -> Result<(), ActionError> {
        let (unit, is_restart, start) = match action {
            OnChange::Command(words) => {
                return command::run_allowed(self.commands.as_deref(), &words).await;
            }
            OnChange::Restart { unit, start } => (unit, true, start),
            OnChange::Reload { unit, start } => (unit, false, start),
        };
        if !self.is_user && !Path::new(BOOTED).exists() {
            return Err(ActionError::Skipped("this machine does not run systemd".to_owned()));
        }
        systemd::Unit { name: &unit, is_user: self.is_user }.notify(is_restart, start).await
    }

    /// Returns the state of the units in these actions, and runs the check command if there is one.
    pub async fn check(&self, actions: &[OnChange], check: &[String]) -> ProgramHealth {
        let mut health = ProgramHealth::default();
        for action in in_order(actions) {
            if let OnChange::Restart { unit, .. } | OnChange::Reload { unit, .. } = action {
                let invocation = systemd::Unit { name: &unit, is_user: self.is_user }.invocation().await;
                health.units.insert(unit, invocation);
            }
        }
        let mut words = check.to_vec();
        let Some(program) = words.first_mut() else { return health };
        if let Some(folder) = &self.commands {
            *program = folder.join(&*program).to_string_lossy().into_owned();
        }
        health.check_error =
            match timeout(CHECK_LIMIT, command::run_allowed(self.commands.as_deref(), &words)).await {
                Ok(result) => result.err().map(|error| error.to_string()),
                Err(_) => Some(format!("it was still running after {} s", CHECK_LIMIT.as_secs())),
            };
        health
    }
}

/// Returns the actions to run, without duplicates: first restarts, then reloads, then commands.
///
/// A restart of a unit replaces its reload. If any action on a unit also starts it, the result does too.
pub fn in_order(pending: &[OnChange]) -> Vec<OnChange> {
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
pub fn completes(done: &OnChange, pending: &OnChange) -> bool {
    use OnChange::{Reload, Restart};
    match (done, pending) {
        (
            Restart { unit, .. } | Reload { unit, .. },
            Restart { unit: other, .. } | Reload { unit: other, .. },
        ) => unit == other,
        _ => done == pending,
    }
}
