//! Restarts and reloads the units of systemd within their start limits, and finds out whether they run
//! afterwards.
//!
//! systemd refuses to start a unit more often than `StartLimitBurst` times in an interval, so a quick series
//! of changes could leave a service down. The engine therefore remembers its own starts, and waits for room.

mod activity;
mod crashes;
mod state;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_kit::text::escape_bounded;
use quartermaster_runtime::internal::quoted;
use tokio::time::{Instant, sleep, timeout};

use self::activity::Activity;
use self::crashes::CrashWatch;
use self::state::{SHOW, UnitState};
use super::program::ActionError;
use crate::logged::OrLog as _;
use crate::wire::health::UnitCondition;

/// Timeout for a unit to restart or reload.
const UNIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum length of an error of `systemctl`, in characters.
const MAX_ERROR: usize = 200;
/// This folder exists if systemd is the init system.
const BOOTED: &str = "/run/systemd/system";
/// How long a unit must keep running before its restart counts as done.
const SETTLE: Duration = Duration::from_secs(1);
/// The longest wait for a start limit. Beyond that the action fails, and is tried again later.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Number of starts within a limit that are left to others, such as an operator.
const SPARE_STARTS: usize = 2;
/// If leaving them would mean a longer wait than this, the engine uses them itself.
const MAX_SPARING: Duration = Duration::from_secs(10);

/// The recent starts of a unit: the engine's own, and those by systemd.
#[derive(Default)]
struct UnitHistory {
    starts: VecDeque<Instant>,
    crashes: CrashWatch,
}

impl UnitHistory {
    /// Returns how long to wait for the next start if `burst` starts are allowed per `interval`. The start is
    /// counted, unless the wait is longer than [`MAX_WAIT`].
    fn reserve_start(&mut self, interval: Duration, burst: usize) -> Duration {
        let has_limit = burst > 0;
        self.starts.retain(|start| has_limit && start.elapsed() < interval);

        let mut wait = self.wait_for_room(interval, burst.saturating_sub(SPARE_STARTS));
        if wait > MAX_SPARING {
            wait = self.wait_for_room(interval, burst);
        }

        if wait <= MAX_WAIT {
            self.starts.push_back(Instant::now() + wait);
        }
        wait
    }

    /// The time until fewer than `allowed` starts are within the interval. One start is always allowed.
    fn wait_for_room(&self, interval: Duration, allowed: usize) -> Duration {
        let oldest = self.starts.len().checked_sub(allowed.max(1)).and_then(|at| self.starts.get(at));
        oldest.map_or(Duration::ZERO, |oldest| interval.saturating_sub(oldest.elapsed()))
    }
}

pub(super) struct UnitManager {
    /// Use the user's instance of systemd instead of the system's.
    is_user: bool,
    history: Mutex<BTreeMap<String, UnitHistory>>,
    pub activity: Activity,
}

/// Reads a time as systemd prints it, such as `1min 30s`.
fn time_span(text: &str) -> Duration {
    text.split(' ').filter_map(time_span_part).fold(Duration::ZERO, Duration::saturating_add)
}

/// Reads one number with its unit, such as `30s`.
fn time_span_part(part: &str) -> Option<Duration> {
    let (number, unit) = part.split_at(part.find(|c: char| c.is_ascii_alphabetic())?);
    let seconds_per_unit = match unit {
        "us" => 1e-6,
        "ms" => 1e-3,
        "s" => 1.0,
        "min" => 60.0,
        "h" => 3_600.0,
        "d" => 86_400.0,
        "w" => 604_800.0,
        _ => return None,
    };

    let number: f64 = number.parse().ok()?;
    Duration::try_from_secs_f64(number * seconds_per_unit).ok()
}

impl UnitManager {
    pub fn new(is_user: bool) -> Self {
        Self { is_user, history: Mutex::default(), activity: Activity::default() }
    }

    fn with_history<T>(&self, unit: &str, act: impl FnOnce(&mut UnitHistory) -> T) -> T {
        act(self.history.lock().entry(unit.to_owned()).or_default())
    }

    fn require_systemd(&self) -> Result<(), ActionError> {
        let has_systemd = self.is_user || Path::new(BOOTED).exists();
        if has_systemd {
            Ok(())
        } else {
            Err(ActionError::Skipped("this machine does not run systemd".to_owned()))
        }
    }

    fn may_reload_all(&self) -> bool {
        self.is_user || rustix::process::geteuid().is_root()
    }

    pub async fn reload_all(&self) -> Result<(), ActionError> {
        self.require_systemd()?;
        if !self.may_reload_all() {
            return Err(ActionError::Skipped("only root may reload systemd".to_owned()));
        }
        self.systemctl(&["daemon-reload"], None).await.map(drop)
    }

    /// Restarts or reloads the unit. A stopped one is only started with `start`; it reads its files when it
    /// starts anyway.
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

        // A unit that has died is started again, because this change may repair it.
        let start = start || state.has_died();
        let verb = match (state.get("ActiveState"), is_restart, start) {
            ("inactive" | "deactivating" | "failed", _, false) => return Ok(()),
            (_, true, true) => "restart",
            (_, true, false) => "try-restart",
            (_, false, true) => "reload-or-restart",
            (_, false, false) => "reload",
        };

        let counts_as_start = is_restart || state.get("ActiveState") != "active";
        if counts_as_start {
            self.wait_for_limit(unit, &state).await?;
        }

        self.run_and_watch(unit, verb).await
    }

    pub async fn stop(&self, unit: &str) -> Result<(), ActionError> {
        self.require_systemd()?;
        self.history.lock().remove(unit);
        if self.is_stopped(unit).await {
            return Ok(());
        }

        self.systemctl(&["stop"], Some(unit)).await.map(drop)
    }

    /// Whether the unit is inactive or has failed. False if that can't be found out.
    pub async fn is_stopped(&self, unit: &str) -> bool {
        if self.require_systemd().is_err() {
            return false;
        }

        let Ok(state) = self.show(unit).await else { return false };
        matches!(state.get("ActiveState"), "inactive" | "failed")
    }

    /// Whether the unit has no file. It may still be running.
    pub async fn is_missing(&self, unit: &str) -> bool {
        self.require_systemd().is_ok()
            && self.show(unit).await.is_ok_and(|state| state.get("LoadState") == "not-found")
    }

    /// Waits until one more start leaves room within the unit's limit, and counts it.
    async fn wait_for_limit(&self, unit: &str, state: &UnitState) -> Result<(), ActionError> {
        let interval = time_span(state.get("StartLimitIntervalUSec"));
        let burst = state.get("StartLimitBurst").parse().unwrap_or(0_usize);
        let wait = self.with_history(unit, |history| history.reserve_start(interval, burst));

        if wait > MAX_WAIT {
            return Err(ActionError::Failed(format!(
                "the unit's start limit allows the next start in {} s",
                wait.as_secs()
            )));
        }
        sleep(wait).await;
        Ok(())
    }

    /// Runs `systemctl VERB UNIT`, and checks that the unit survives its first moments.
    async fn run_and_watch(&self, unit: &str, verb: &str) -> Result<(), ActionError> {
        if let Err(error) = self.systemctl(&[verb], Some(unit)).await {
            if self.show(unit).await?.get("Result") != "start-limit-hit" {
                return Err(error);
            }

            // Others have used up the limit, and the restart has only stopped the unit. It must not stay
            // down.
            self.systemctl(&["reset-failed"], Some(unit)).await?;
            self.systemctl(&["start"], Some(unit)).await?;
        }

        let before = self.activity.total();
        let started = self.show(unit).await?;
        sleep(SETTLE).await;
        let later = self.show(unit).await?;
        self.with_history(unit, |history| history.crashes = CrashWatch::starting_at(later.restarts()));

        for state in [&later, &started] {
            if state.has_failed() {
                return Err(state.failure(unit));
            }
        }

        // Another action may have restarted the unit too. Then only systemd's own count shows a crash.
        let is_only_action = before.running <= 1 && self.activity.total() == before;
        let was_restarted = later.get("ActiveState") != "inactive"
            && later.get("InvocationID") != started.get("InvocationID");
        let has_crashed = was_restarted && (is_only_action || later.restarts() > started.restarts());
        if has_crashed {
            return Err(ActionError::Failed(format!(
                "the unit ended and was started again after the change: see `systemctl status {}`",
                quoted(unit)
            )));
        }
        Ok(())
    }

    /// The failure of a unit that no action is pending for.
    pub async fn late_failure(&self, unit: &str) -> Option<ActionError> {
        self.require_systemd().ok()?;
        let state = self.show(unit).await.or_log("read the state of a unit")?;
        state.has_failed().then(|| state.failure(unit))
    }

    /// `is_started` means that the unit's action has `start`.
    pub async fn condition(&self, unit: &str, is_started: bool) -> UnitCondition {
        let state = async {
            self.require_systemd()?;
            self.show(unit).await
        };
        let state = match state.await {
            Ok(state) => state,
            Err(error) => return UnitCondition::Unknown(error.to_string()),
        };

        let has_crashed =
            self.with_history(unit, |history| history.crashes.has_crashed(state.restarts(), Instant::now()));
        // `notify` skips such a unit.
        let is_outdated = state.get("NeedDaemonReload") == "yes" && !self.may_reload_all();

        match state.condition(unit, is_started) {
            UnitCondition::Running(_) if is_outdated => {
                UnitCondition::Unknown("its file has changed, and only root may reload systemd".to_owned())
            }
            UnitCondition::Running(_) if has_crashed => UnitCondition::Died(format!(
                "{unit} has stopped, and was restarted by systemd: see `systemctl status {}`",
                quoted(unit)
            )),
            condition => condition,
        }
    }

    /// An ID that changes with each start of the unit; `None` if it isn't active.
    pub async fn invocation(&self, unit: &str) -> Option<String> {
        let state = self.show(unit).await.or_log("read the state of a unit")?;
        let is_active = matches!(state.get("ActiveState"), "active" | "reloading");
        is_active.then(|| state.get("InvocationID").to_owned())
    }

    async fn show(&self, unit: &str) -> Result<UnitState, ActionError> {
        self.systemctl(&SHOW, Some(unit)).await.map(UnitState)
    }

    /// Runs `systemctl` and returns its output.
    async fn systemctl(&self, arguments: &[&str], unit: Option<&str>) -> Result<String, ActionError> {
        let mut command = super::program::system_command("systemctl");
        if self.is_user {
            command.arg("--user");
        }
        command.arg("--no-ask-password").args(arguments);
        if let Some(unit) = unit {
            command.args(["--", unit]);
        }
        command.stdin(Stdio::null()).kill_on_drop(true);

        let reason = match timeout(UNIT_TIMEOUT, command.output()).await {
            Ok(Ok(output)) if output.status.success() => {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            Ok(Ok(output)) => match String::from_utf8_lossy(&output.stderr).lines().next() {
                Some(error) => escape_bounded(error, MAX_ERROR),
                None => format!("systemctl ended with {}", output.status),
            },
            Ok(Err(error)) => format!("could not start systemctl: {error}"),
            Err(_) => format!("it was not finished after {} s", UNIT_TIMEOUT.as_secs()),
        };
        Err(ActionError::Failed(reason))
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
