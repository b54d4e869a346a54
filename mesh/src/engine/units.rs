//! Restarts and reloads the units of systemd within their start limits, and finds out whether they run afterwards.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use tokio::time::{Instant, sleep, timeout};

use super::program::ActionError;
use crate::lock;

/// Timeout for a unit to restart or reload.
const UNIT_LIMIT: Duration = Duration::from_secs(90);
/// Maximum length of an error of `systemctl`, in characters.
const MAX_ERROR: usize = 200;
/// This folder exists if systemd is the init system.
const BOOTED: &str = "/run/systemd/system";
/// How long a unit must keep running before its restart counts as done.
const SETTLE: Duration = Duration::from_secs(1);
/// How long after that a failure is still put down to the change.
const WATCHED: Duration = Duration::from_mins(3);
/// The longest wait for a start limit. Beyond that the action fails, and is tried again later.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// The starts within a limit that are left to others, if that takes no longer than this.
const SPARE_STARTS: usize = 2;
const MAX_SPARING: Duration = Duration::from_secs(10);
const SHOW: [&str; 2] = [
    "show",
    "--property=LoadState,ActiveState,SubState,Result,InvocationID,NeedDaemonReload,StartLimitIntervalUSec,StartLimitBurst",
];

/// What the engine did to a unit.
#[derive(Default)]
struct UnitHistory {
    starts: VecDeque<Instant>,
    notified: Option<Instant>,
    /// It failed after a change, so the next change starts it.
    is_left_failed: bool,
}

pub(super) struct UnitManager {
    is_user: bool,
    history: Mutex<BTreeMap<String, UnitHistory>>,
}

/// The output of `systemctl show`.
struct UnitState(String);

impl UnitState {
    fn get(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    fn has_failed(&self) -> bool {
        self.get("ActiveState") == "failed"
            || self.get("SubState").starts_with("auto-restart") && self.get("Result") != "success"
    }

    fn failure(&self, unit: &str) -> ActionError {
        let result = escape_bounded(self.get("Result"), MAX_ERROR);
        ActionError::Failed(format!(
            "the unit failed after the change ({result}): see `systemctl status {unit}`"
        ))
    }
}

/// Reads a time as systemd prints it, such as `1min 30s`.
fn time_span(text: &str) -> Duration {
    let part = |part: &str| {
        let (number, unit) =
            part.split_at(part.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(part.len()));
        let units = [
            ("us", 1e-6),
            ("ms", 1e-3),
            ("s", 1.0),
            ("min", 60.0),
            ("h", 3_600.0),
            ("d", 86_400.0),
            ("w", 604_800.0),
        ];
        Duration::try_from_secs_f64(
            number.parse::<f64>().ok()? * units.iter().find(|(name, _)| *name == unit)?.1,
        )
        .ok()
    };
    text.split(' ').filter_map(part).fold(Duration::ZERO, Duration::saturating_add)
}

impl UnitManager {
    pub fn new(is_user: bool) -> Self {
        Self { is_user, history: Mutex::default() }
    }

    fn remember<T>(&self, unit: &str, act: impl FnOnce(&mut UnitHistory) -> T) -> T {
        act(lock(&self.history).entry(unit.to_owned()).or_default())
    }

    /// For an action that an earlier run of the engine didn't complete: if the unit has failed, that may be why.
    pub fn suspect(&self, unit: &str) {
        self.remember(unit, |history| history.is_left_failed = true);
    }

    fn require_systemd(&self) -> Result<(), ActionError> {
        let is_there = self.is_user || Path::new(BOOTED).exists();
        if is_there {
            Ok(())
        } else {
            Err(ActionError::Skipped("this machine does not run systemd".to_owned()))
        }
    }

    pub async fn reload_all(&self) -> Result<(), ActionError> {
        self.require_systemd()?;
        if !self.is_user && !rustix::process::geteuid().is_root() {
            return Err(ActionError::Skipped("only root may reload systemd".to_owned()));
        }
        self.systemctl(&["daemon-reload"], None).await.map(drop)
    }

    /// Restarts or reloads the unit. A stopped one is only started with `start`; it reads its files when it starts anyway.
    pub async fn notify(&self, unit: &str, is_restart: bool, start: bool) -> Result<(), ActionError> {
        self.require_systemd()?;
        let mut state = self.show(unit).await?;
        if state.get("NeedDaemonReload") == "yes" {
            self.reload_all().await?;
            state = self.show(unit).await?;
        }
        if state.get("LoadState") == "not-found" {
            return Err(ActionError::Failed(format!("the unit {unit} does not exist")));
        }
        let start = start || state.has_failed() && self.remember(unit, |history| history.is_left_failed);
        let verb = match (state.get("ActiveState"), is_restart, start) {
            ("failed", _, false) => {
                return Err(ActionError::Skipped("the unit had failed before the change".to_owned()));
            }
            ("inactive" | "deactivating", _, false) => return Ok(()),
            (_, true, true) => "restart",
            (_, true, false) => "try-restart",
            (_, false, true) => "reload-or-restart",
            (_, false, false) => "reload",
        };
        if is_restart || state.get("ActiveState") != "active" {
            self.wait_for_limit(unit, &state).await?;
        }
        let result = self.tell(unit, verb).await;
        self.remember(unit, |history| {
            (history.notified, history.is_left_failed) = (Some(Instant::now()), result.is_err());
        });
        result
    }

    /// Waits until one more start leaves room within the unit's limit, and counts it.
    async fn wait_for_limit(&self, unit: &str, state: &UnitState) -> Result<(), ActionError> {
        let (interval, burst) = (
            time_span(state.get("StartLimitIntervalUSec")),
            state.get("StartLimitBurst").parse().unwrap_or(0_usize),
        );
        let wait = self.remember(unit, |UnitHistory { starts, .. }| {
            starts.retain(|start| burst > 0 && start.elapsed() < interval);
            let wait_for = |allowed: usize| {
                let oldest = starts.len().checked_sub(allowed.max(1)).and_then(|at| starts.get(at));
                oldest.map_or(Duration::ZERO, |oldest| interval.saturating_sub(oldest.elapsed()))
            };
            let wait = Some(wait_for(burst.saturating_sub(SPARE_STARTS))).filter(|wait| *wait <= MAX_SPARING);
            let wait = wait.unwrap_or_else(|| wait_for(burst));
            starts.extend((wait <= MAX_WAIT).then(|| Instant::now() + wait));
            wait
        });
        if wait > MAX_WAIT {
            return Err(ActionError::Failed(format!(
                "the unit's start limit allows the next start in {} s",
                wait.as_secs()
            )));
        }
        sleep(wait).await;
        Ok(())
    }

    async fn tell(&self, unit: &str, verb: &str) -> Result<(), ActionError> {
        if let Err(error) = self.systemctl(&[verb], Some(unit)).await {
            // Others have used up the limit, and the restart has only stopped the unit. It must not stay down for that.
            if self.show(unit).await?.get("Result") != "start-limit-hit" {
                return Err(error);
            }
            self.systemctl(&["reset-failed"], Some(unit)).await?;
            self.systemctl(&["start"], Some(unit)).await?;
        }
        let started = self.show(unit).await?;
        sleep(SETTLE).await;
        let later = self.show(unit).await?;
        let has_crashed = later.get("ActiveState") != "inactive"
            && later.get("InvocationID") != started.get("InvocationID");
        match [&later, &started].into_iter().find(|state| state.has_failed()) {
            Some(state) => Err(state.failure(unit)),
            None if has_crashed => Err(ActionError::Failed(format!(
                "the unit ended and was started again after the change: see `systemctl status {unit}`"
            ))),
            None => Ok(()),
        }
    }

    /// The failure of a unit that ran at first after its last change.
    pub async fn late_failure(&self, unit: &str) -> Option<ActionError> {
        let is_watched = |history: &mut UnitHistory| {
            history.notified.is_some_and(|at| history.is_left_failed || at.elapsed() < WATCHED)
        };
        if !self.remember(unit, is_watched) {
            return None;
        }
        let state = self.show(unit).await.ok()?;
        self.remember(unit, |history| history.is_left_failed = state.has_failed());
        state.has_failed().then(|| state.failure(unit))
    }

    /// An ID that changes with each start of the unit; `None` if it isn't active.
    pub async fn invocation(&self, unit: &str) -> Option<String> {
        let state = self.show(unit).await.ok()?;
        matches!(state.get("ActiveState"), "active" | "reloading")
            .then(|| state.get("InvocationID").to_owned())
    }

    async fn show(&self, unit: &str) -> Result<UnitState, ActionError> {
        self.systemctl(&SHOW, Some(unit)).await.map(UnitState)
    }

    /// Runs `systemctl` and returns its output.
    async fn systemctl(&self, arguments: &[&str], unit: Option<&str>) -> Result<String, ActionError> {
        let mut command = super::program::system_command("systemctl");
        command.args(self.is_user.then_some("--user")).arg("--no-ask-password");
        command
            .args(arguments)
            .args(unit.into_iter().flat_map(|unit| ["--", unit]))
            .stdin(Stdio::null())
            .kill_on_drop(true);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_spans_are_read() {
        for (text, millis) in [
            ("10s", 10_000),
            ("1min 30s", 90_000),
            ("1.500000s", 1_500),
            ("500ms", 500),
            ("0", 0),
            ("infinity", 0),
        ] {
            assert_eq!(time_span(text).as_millis(), millis, "{text}");
        }
    }
}
