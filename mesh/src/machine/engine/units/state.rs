//! Reads the state of a unit from the output of `systemctl show`.
//!
//! Whether a unit has died or was stopped follows from systemd's own record. So the engine needs no memory of
//! it, and a restart of the engine changes nothing.

use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_runtime::internal::quoted;

use super::MAX_ERROR;
use crate::machine::engine::program::ActionError;
use crate::wire::health::UnitCondition;

pub(super) const SHOW: [&str; 2] = [
    "show",
    "--property=LoadState,ActiveState,SubState,Result,InvocationID,NeedDaemonReload,StartLimitIntervalUSec,\
     StartLimitBurst,NRestarts,Type,RemainAfterExit,TriggeredBy,ExecMainCode,ExecMainStatus,\
     InactiveExitTimestampMonotonic,ActiveExitTimestampMonotonic,ExecMainExitTimestampMonotonic",
];
/// A service that exits with 0 this soon after its start has given up. A later exit is taken for a request
/// that didn't go through systemd, such as `nginx -s stop`.
const EARLY_EXIT: Duration = Duration::from_mins(3);
/// `ExecMainCode` and `ExecMainStatus` of a process that has exited with 0, and of one that SIGHUP has ended.
const EXITED: (&str, &str) = ("1", "0");
const HUNG_UP: (&str, &str) = ("2", "1");

pub(super) struct UnitState(pub String);

impl UnitState {
    pub fn get(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    /// How often systemd has restarted it by itself, since it was last started by request.
    pub fn restarts(&self) -> u64 {
        self.get("NRestarts").parse().unwrap_or_default()
    }

    /// The time of an event since the boot.
    fn time_of(&self, event: &str) -> Option<Duration> {
        let micros = self.get(&format!("{event}TimestampMonotonic")).parse().ok()?;
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    /// When its last run began, when it ceased to be active, and when its main process ended.
    fn last_run(&self) -> Option<[Duration; 3]> {
        let times =
            [self.time_of("InactiveExit")?, self.time_of("ActiveExit")?, self.time_of("ExecMainExit")?];
        let [began, left, _] = times;
        (began < left).then_some(times)
    }

    /// `systemctl stop` leaves a unit `failed` if its program exits with an error, as Java does. The unit
    /// then ceases to be active before the process ends; in a crash, the process ends first.
    fn was_stopped(&self) -> bool {
        let may_follow_request = matches!(self.get("Result"), "exit-code" | "signal" | "timeout");
        may_follow_request && self.last_run().is_some_and(|[_, left, ended]| left < ended)
    }

    pub fn has_failed(&self) -> bool {
        let restarts_after_failure =
            self.get("SubState").starts_with("auto-restart") && self.get("Result") != "success";
        restarts_after_failure || (self.get("ActiveState") == "failed" && !self.was_stopped())
    }

    /// Whether a service has ended by itself in a way that systemd takes for a success.
    fn has_given_up(&self) -> bool {
        let should_last = self.get("Type") != "oneshot" && self.get("TriggeredBy").is_empty();
        let Some([began, left, ended]) = self.last_run() else { return false };
        if self.get("ActiveState") != "inactive" || !should_last || left < ended {
            return false;
        }

        let end = (self.get("ExecMainCode"), self.get("ExecMainStatus"));
        end == HUNG_UP || (end == EXITED && ended.saturating_sub(began) < EARLY_EXIT)
    }

    pub fn has_died(&self) -> bool {
        self.has_failed() || self.has_given_up()
    }

    /// `is_started` means that each change starts the unit, so it may be a job that ends at once.
    pub fn condition(&self, unit: &str, is_started: bool) -> UnitCondition {
        if self.has_failed() || (self.has_given_up() && !is_started) {
            return UnitCondition::Died(format!("{unit} has stopped {}", self.explanation(unit)));
        }

        let is_job = self.get("Type") == "oneshot" && self.get("RemainAfterExit") == "no";
        match self.get("ActiveState") {
            "active" | "reloading" | "refreshing" => {
                UnitCondition::Running(self.get("InvocationID").to_owned())
            }
            "inactive" if is_job && is_started => UnitCondition::Finished,
            "inactive" | "failed" => UnitCondition::Stopped,
            "activating" | "deactivating" => UnitCondition::Changing,
            other => {
                UnitCondition::Unknown(format!("systemd calls it `{}`", escape_bounded(other, MAX_ERROR)))
            }
        }
    }

    pub fn failure(&self, unit: &str) -> ActionError {
        ActionError::Failed(format!("the unit has failed {}", self.explanation(unit)))
    }

    fn explanation(&self, unit: &str) -> String {
        let result = if self.has_given_up() { "by itself" } else { self.get("Result") };
        format!("({}): see `systemctl status {}`", escape_bounded(result, MAX_ERROR), quoted(unit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `run` has the seconds of [`UnitState::last_run`].
    fn condition(properties: &str, run: [u64; 3], is_started: bool) -> &'static str {
        let events = ["InactiveExit", "ActiveExit", "ExecMainExit"].into_iter().zip(run);
        let times = events.map(|(event, second)| format!("{event}TimestampMonotonic={second}000000"));
        let lines: Vec<_> = properties.split(' ').map(str::to_owned).chain(times).collect();

        match UnitState(lines.join("\n")).condition("app", is_started) {
            UnitCondition::Running(_) => "running",
            UnitCondition::Finished => "finished",
            UnitCondition::Changing => "changing",
            UnitCondition::Stopped => "stopped",
            UnitCondition::Died(_) => "died",
            UnitCondition::Unknown(_) => "unknown",
        }
    }

    #[test]
    fn death_differs_from_a_stop() {
        let failed = "ActiveState=failed Result=exit-code";
        let exited = "ActiveState=inactive ExecMainCode=1 ExecMainStatus=0";
        let job = "ActiveState=inactive Type=oneshot RemainAfterExit=no";

        for (what, properties, run, expected) in [
            ("a crash", failed, [1, 9, 8], "died"),
            ("a start that fails", failed, [7, 5, 8], "died"),
            ("a stop with an exit code", failed, [1, 8, 9], "stopped"),
            ("a watchdog", "ActiveState=failed Result=watchdog", [1, 8, 9], "died"),
            ("a crash loop", "ActiveState=activating SubState=auto-restart Result=signal", [1, 9, 8], "died"),
            ("reset-failed", "ActiveState=inactive ExecMainCode=1 ExecMainStatus=1", [1, 9, 8], "stopped"),
            ("a stop", exited, [1, 8, 9], "stopped"),
            ("an early exit", exited, [1, 9, 8], "died"),
            ("a late exit", exited, [1, 900, 899], "stopped"),
            ("idle behind a socket", &format!("{exited} TriggeredBy=app.socket"), [1, 9, 8], "stopped"),
            ("a fatal reload", "ActiveState=inactive ExecMainCode=2 ExecMainStatus=1", [1, 900, 899], "died"),
            ("never started", "ActiveState=inactive", [0; 3], "stopped"),
            ("a job that was skipped", job, [0; 3], "stopped"),
            ("a start", "ActiveState=activating SubState=start", [1, 0, 0], "changing"),
            ("no answer", "", [0; 3], "unknown"),
        ] {
            assert_eq!(condition(properties, run, false), expected, "{what}");
        }
        assert_eq!(condition(job, [1, 0, 2], true), "finished");
    }
}
