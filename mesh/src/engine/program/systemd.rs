//! Restarts and reloads units with `systemctl`.

use std::process::Stdio;
use std::time::Duration;

use quartermaster_proto::text::escape_bounded;
use tokio::process::Command;
use tokio::time::timeout;

use super::ActionError;

/// Timeout for a unit to restart or reload.
const LIMIT: Duration = Duration::from_secs(90);
/// Maximum length of an error of `systemctl`, in characters.
const MAX_ERROR: usize = 200;

pub(super) struct Unit<'a> {
    pub(super) name: &'a str,
    /// Use the user's systemd instance instead of the system's.
    pub(super) is_user: bool,
}

impl Unit<'_> {
    /// Restarts or reloads the unit. A stopped one is only started with `start`; it reads its files when it starts anyway.
    pub(super) async fn notify(&self, is_restart: bool, start: bool) -> Result<(), ActionError> {
        let state = self.systemctl(&["show", "--property=LoadState,ActiveState"]).await?;
        if property(&state, "LoadState") == "not-found" {
            return Err(ActionError::Failed(format!("the unit {} does not exist", self.name)));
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
        self.systemctl(&[verb]).await.map(drop)
    }

    /// An ID that changes with each start of the unit; `None` if it isn't active.
    pub(super) async fn invocation(&self) -> Option<String> {
        let state = self.systemctl(&["show", "--property=ActiveState,InvocationID"]).await.ok()?;
        matches!(property(&state, "ActiveState"), "active" | "reloading")
            .then(|| property(&state, "InvocationID").to_owned())
    }

    /// Runs `systemctl` for this unit and returns its output.
    async fn systemctl(&self, arguments: &[&str]) -> Result<String, ActionError> {
        let mut command = Command::new("systemctl");
        command.args(self.is_user.then_some("--user")).arg("--no-ask-password");
        command.args(arguments).args(["--", self.name]).stdin(Stdio::null()).kill_on_drop(true);
        // Otherwise, it would report its own exit to the service manager.
        command.env_remove("NOTIFY_SOCKET");
        Err(ActionError::Failed(match timeout(LIMIT, command.output()).await {
            Ok(Ok(output)) if output.status.success() => {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            Ok(Ok(output)) => match String::from_utf8_lossy(&output.stderr).lines().next() {
                Some(error) => escape_bounded(error, MAX_ERROR),
                None => format!("systemctl ended with {}", output.status),
            },
            Ok(Err(error)) => format!("could not start systemctl: {error}"),
            Err(_) => format!("it was not finished after {} s", LIMIT.as_secs()),
        }))
    }
}

/// Finds a property in the output of `systemctl show`.
fn property<'a>(shown: &'a str, name: &str) -> &'a str {
    shown.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}
