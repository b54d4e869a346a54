//! Talks to systemd through `systemctl` and `journalctl`. Only exit codes and properties are interpreted.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use tokio::time::{sleep, timeout};

use super::state::{PROPERTIES, UnitState};
use crate::engine::program::system_command;
use crate::logged::OrLog as _;

/// Maximum length of an error of `systemctl`, in characters.
pub(super) const MAX_ERROR: usize = 200;
/// This directory exists if systemd is the init system.
const BOOTED: &str = "/run/systemd/system";
/// Time for all attempts of a query. A rollout waits 15 seconds for a machine's reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];
/// Timeout of `daemon-reload`, which is not a job and has no timeout in systemd.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(90);
/// The journal entry with which systemd records that a unit has failed (`SD_MESSAGE_UNIT_FAILURE_RESULT`).
const UNIT_FAILED: &str = "MESSAGE_ID=d9b373ed55a64feb8242e02dbe79a49c";

/// The state of a unit could not be read. That says nothing about the unit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`systemctl show` failed: {0}")]
pub(in crate::engine) struct ShowError(String);

#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(super) struct SystemctlError {
    reason: String,
    /// A signal has ended `systemctl`, as happens when the engine is stopped. Its job goes on.
    pub was_killed: bool,
}

impl SystemctlError {
    const fn new(reason: String) -> Self {
        Self { reason, was_killed: false }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Systemctl {
    /// Use the user's instance of systemd instead of the system's.
    pub is_user: bool,
}

impl Systemctl {
    pub(super) fn is_available(self) -> bool {
        self.is_user || Path::new(BOOTED).exists()
    }

    pub(crate) fn may_reload_all(self) -> bool {
        self.is_user || rustix::process::geteuid().is_root()
    }

    pub(crate) async fn reload_all(self) -> Result<(), SystemctlError> {
        let reloaded = timeout(RELOAD_TIMEOUT, self.systemctl(&["daemon-reload"])).await;
        reloaded.map_err(|_| SystemctlError::new(timed_out(RELOAD_TIMEOUT)))?.map(drop)
    }

    /// Runs `systemctl VERB UNIT` until its job has ended. The unit's own timeouts decide how long that takes.
    pub(super) async fn run(self, verb: &str, unit: &str) -> Result<(), SystemctlError> {
        self.systemctl(&[verb, "--", unit]).await.map(drop)
    }

    pub(super) async fn show(self, unit: &str) -> Result<UnitState, ShowError> {
        let state = self.show_all(&[unit]).await?.pop();
        state.ok_or_else(|| ShowError("it printed nothing".to_owned()))
    }

    /// Returns one state for each unit, in their order.
    pub(crate) async fn show_all(self, units: &[&str]) -> Result<Vec<UnitState>, ShowError> {
        if units.is_empty() {
            return Ok(Vec::new());
        }

        let attempts = async {
            for delay in RETRY_DELAYS {
                if let Some(states) = self.show_once(units).await.or_log("read the state of a unit") {
                    return Ok(states);
                }
                sleep(delay).await;
            }
            self.show_once(units).await
        };
        timeout(QUERY_TIMEOUT, attempts).await.map_err(|_| ShowError(timed_out(QUERY_TIMEOUT)))?
    }

    async fn show_once(self, units: &[&str]) -> Result<Vec<UnitState>, ShowError> {
        let arguments = [&["show", PROPERTIES, "--"], units].concat();
        let text = self.systemctl(&arguments).await.map_err(|error| ShowError(error.reason))?;

        let states = UnitState::read_all(&text);
        let is_complete =
            states.len() == units.len() && states.iter().all(|one| !one.get("ActiveState").is_empty());
        if is_complete { Ok(states) } else { Err(ShowError("its output is incomplete".to_owned())) }
    }

    /// Whether the journal says that this run of a unit has failed. systemd itself forgets the result of a run
    /// when it starts the next one.
    pub(crate) async fn has_logged_failure(self, invocation: &str) -> bool {
        let (manager, field) =
            if self.is_user { ("--user", "USER_INVOCATION_ID") } else { ("_PID=1", "INVOCATION_ID") };
        let run = format!("{field}={invocation}");
        let arguments = ["--quiet", "--no-pager", "--output=cat", "--lines=1", manager, UNIT_FAILED, &run];

        let found =
            timeout(QUERY_TIMEOUT, output_of("journalctl", &arguments)).await.or_log("read the journal");
        found.and_then(|found| found.or_log("read the journal")).is_some_and(|text| !text.trim().is_empty())
    }

    async fn systemctl(self, arguments: &[&str]) -> Result<String, SystemctlError> {
        let options: &[_] =
            if self.is_user { &["--user", "--no-ask-password"] } else { &["--no-ask-password"] };
        output_of("systemctl", &[options, arguments].concat()).await
    }
}

fn timed_out(limit: Duration) -> String {
    format!("timed out after {} s", limit.as_secs())
}

async fn output_of(tool: &str, arguments: &[&str]) -> Result<String, SystemctlError> {
    let output = system_command(tool).args(arguments).stdin(Stdio::null()).kill_on_drop(true).output().await;
    let Output { status, stdout, stderr } =
        output.map_err(|error| SystemctlError::new(format!("could not start {tool}: {error}")))?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into_owned());
    }

    let reason = match String::from_utf8_lossy(&stderr).lines().next() {
        Some(error) => escape_bounded(error, MAX_ERROR),
        None => format!("{tool} ended with {status}"),
    };
    Err(SystemctlError { reason, was_killed: status.code().is_none() })
}
