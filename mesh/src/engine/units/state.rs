//! Reads the state of one unit from the output of `systemctl show`, without regard to earlier states.

use std::fs;
use std::time::Duration;

use quartermaster_common::quote::quoted;
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::health::UnitCondition;

use super::systemctl::MAX_ERROR;
use crate::engine::database::UnitMark;

pub(super) const PROPERTIES: &str = "--property=Id,LoadState,ActiveState,SubState,Result,ReloadResult,Job,\
    InvocationID,NeedDaemonReload,StartLimitIntervalUSec,StartLimitBurst,Restart,RestartUSec,NRestarts,Type,\
    RemainAfterExit,ExecStartPre,ExecStart,ExecMainCode,ExecMainStatus,ControlGroup,TriggeredBy,ConsistsOf,\
    RequiredBy,RequisiteOf,BoundBy,Requires,BindsTo,WantedBy,StateChangeTimestampMonotonic,\
    InactiveExitTimestampMonotonic,ActiveExitTimestampMonotonic,ExecMainStartTimestampMonotonic,\
    ExecMainExitTimestampMonotonic";
/// A service that exits with 0 this soon after its start has given up. A later exit is taken for a request
/// that didn't go through systemd, such as `nginx -s stop`.
const EARLY_EXIT: Duration = Duration::from_mins(3);
/// Runs that are shorter than this make a crash loop, whatever their exit codes.
pub(super) const SHORT_RUN: Duration = Duration::from_secs(10);
/// `ExecMainCode` and `ExecMainStatus` of a process that has exited with 0, and of those that signals have ended.
const EXITED: (&str, &str) = ("1", "0");
const HUNG_UP: (&str, &str) = ("2", "1");
const KILLED: (&str, &str) = ("2", "9");
const TERMINATED: (&str, &str) = ("2", "15");

#[derive(Debug, Clone)]
pub(super) struct UnitState {
    properties: String,
    /// A timer, socket or path unit is active that will start it.
    pub has_active_trigger: bool,
    /// Its commands have exited, but have left processes in its control group.
    pub has_leftover_processes: bool,
}

impl UnitState {
    pub(super) fn new(properties: &str) -> Self {
        Self { properties: properties.to_owned(), has_active_trigger: false, has_leftover_processes: false }
    }

    /// Reads the states of several units, which empty lines separate. `systemctl` prints the arguments of a
    /// command as they are, with their line breaks, so those lines are joined first.
    pub(super) fn read_all(output: &str) -> Vec<Self> {
        let mut text = String::with_capacity(output.len());
        let mut is_in_command = false;
        for line in output.lines() {
            is_in_command |= line.split_once('=').is_some_and(|(_, value)| value.starts_with("{ path="));
            is_in_command &= !(line.contains(" ; ignore_errors=") && line.ends_with(" }"));
            text.push_str(line);
            text.push(if is_in_command { ' ' } else { '\n' });
        }
        text.trim_end().split("\n\n").map(Self::new).collect()
    }

    pub(super) fn get(&self, name: &str) -> &str {
        self.properties
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .unwrap_or_default()
    }

    /// The units in a property such as `RequiredBy`. `systemctl` quotes names that have a backslash.
    pub(super) fn units(&self, name: &str) -> impl Iterator<Item = String> {
        self.get(name).split_whitespace().map(|unit| match unit.strip_prefix('"') {
            Some(quoted) => quoted.trim_end_matches('"').replace(r"\\", r"\"),
            None => unit.to_owned(),
        })
    }

    pub(super) fn mark(&self) -> UnitMark {
        UnitMark {
            invocation: self.get("InvocationID").to_owned(),
            changed_at: self.get("StateChangeTimestampMonotonic").parse().unwrap_or_default(),
            is_active: self.is_active(),
            has_failed: self.get("ActiveState") == "failed" || self.awaits_restart(),
        }
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.get("ActiveState"), "active" | "reloading" | "refreshing")
    }

    pub(crate) fn is_inactive(&self) -> bool {
        matches!(self.get("ActiveState"), "inactive" | "failed")
    }

    /// The ID of its queued or running job.
    pub(super) fn job(&self) -> Option<&str> {
        Some(self.get("Job")).filter(|id| !matches!(*id, "" | "0"))
    }

    /// Whether it is meant to do its work and exit.
    pub(crate) fn is_task(&self) -> bool {
        self.get("Type") == "oneshot" && self.get("RemainAfterExit") == "no"
    }

    /// Whether it does nothing but group other units, like Debian's `postgresql.service`.
    pub(crate) fn is_group(&self) -> bool {
        let mut commands = self.properties.lines().filter_map(|line| line.strip_prefix("ExecStart={ path="));
        let is_true =
            |command: &str| command.split(' ').next().is_some_and(|path| path.ends_with("/bin/true"));
        let is_target = self.get("Id").rsplit('.').next() == Some("target");
        is_target || (commands.next().is_some_and(is_true) && commands.next().is_none())
    }

    pub(crate) fn has_processes(&self) -> bool {
        matches!(self.get("SubState"), "running" | "reload") || self.has_leftover_processes
    }

    /// Whether it only counts as active because of `RemainAfterExit=`.
    pub(crate) fn has_exited(&self) -> bool {
        self.get("SubState") == "exited"
    }

    /// Whether its control group has a process, in version 2 or 1 of control groups.
    pub(crate) fn is_group_populated(&self) -> bool {
        let group = self.get("ControlGroup");
        let read = |root: &str, file: &str| {
            fs::read_to_string(format!("/sys/fs/cgroup{root}{group}/{file}")).unwrap_or_default()
        };
        let is_populated = |root| read(root, "cgroup.events").lines().any(|line| line == "populated 1");
        !group.is_empty()
            && (is_populated("") || is_populated("/unified") || !read("/systemd", "cgroup.procs").is_empty())
    }

    /// How often systemd has restarted it by itself, since it was last started by request.
    pub(super) fn restarts(&self) -> u64 {
        self.get("NRestarts").parse().unwrap_or_default()
    }

    /// Whether it has ended, and systemd waits for `RestartSec=` to start it again.
    pub(crate) fn awaits_restart(&self) -> bool {
        self.get("SubState").starts_with("auto-restart")
    }

    /// The time of an event since the boot.
    pub(super) fn time_of(&self, event: &str) -> Option<Duration> {
        let micros = self.get(&format!("{event}TimestampMonotonic")).parse().ok()?;
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    /// Whether its main process has ended within [`SHORT_RUN`].
    pub(crate) fn had_short_run(&self) -> bool {
        let run = self.time_of("ExecMainStart").zip(self.time_of("ExecMainExit"));
        run.is_some_and(|(began, ended)| ended.saturating_sub(began) < SHORT_RUN)
    }

    /// When its last run began, when it ceased to be active, and when its main process ended.
    fn last_run(&self) -> Option<[Duration; 3]> {
        let times =
            [self.time_of("InactiveExit")?, self.time_of("ActiveExit")?, self.time_of("ExecMainExit")?];
        let [began, left, _] = times;
        (began < left).then_some(times)
    }

    fn main_exit(&self) -> (&str, &str) {
        (self.get("ExecMainCode"), self.get("ExecMainStatus"))
    }

    /// Whether systemd began to stop the unit before its main process ended. In a crash, the process ends first.
    fn ended_on_request(&self) -> bool {
        let may_follow_request =
            matches!(self.get("Result"), "" | "success" | "exit-code" | "signal" | "timeout");
        may_follow_request && self.last_run().is_some_and(|[_, left, ended]| left < ended)
    }

    /// Whether its main process has exited with 0 by itself. The unit is still `failed` if its `ExecStop=` then
    /// finds nothing to stop, as after `pg_ctlcluster stop`.
    pub(crate) fn has_exited_cleanly(&self) -> bool {
        let is_clean = self.get("ActiveState") == "inactive" || self.get("Result") == "exit-code";
        let ended_first = self.last_run().is_some_and(|[_, left, ended]| ended <= left);
        self.is_inactive() && is_clean && ended_first && self.main_exit() == EXITED
    }

    /// Whether it was started after `mark`, and then stopped by somebody.
    pub(crate) fn was_stopped_after(&self, mark: &UnitMark) -> bool {
        let was_started = self.time_of("InactiveExit") > Some(Duration::from_micros(mark.changed_at));
        was_started
            && self.get("ActiveState") == "inactive"
            && (self.ended_on_request() || self.main_exit() == TERMINATED)
    }

    /// Whether somebody has killed it, or has stopped it during `ExecStartPre=`. Both leave it `failed`.
    pub(super) fn was_killed(&self) -> bool {
        let is_interrupted = |line: &str| {
            line.starts_with("ExecStartPre=") && line.ends_with("code=killed ; status=15/TERM }")
        };
        self.is_inactive()
            && self.get("Result") == "signal"
            && ([KILLED, TERMINATED].contains(&self.main_exit())
                || self.properties.lines().any(is_interrupted))
    }

    /// Whether failures may have used up its start limit. `Result` doesn't tell, because it keeps the first cause.
    pub(super) fn needs_reset(&self) -> bool {
        self.mark().has_failed || self.restarts() > 0
    }

    /// A stop also leaves a unit `failed` if its program exits with an error, as Java does. That doesn't count.
    pub(super) fn has_failed(&self) -> bool {
        let is_failed =
            self.get("ActiveState") == "failed" && !self.ended_on_request() && !self.has_exited_cleanly();
        is_failed || (self.awaits_restart() && self.get("Result") != "success")
    }

    /// Whether a service has ended by itself, without an error.
    fn has_given_up(&self) -> bool {
        let should_last = self.get("Type") != "oneshot" && self.get("TriggeredBy").is_empty();
        let Some([began, left, ended]) = self.last_run() else { return false };
        if !self.is_inactive() || !should_last || left < ended {
            return false;
        }
        self.main_exit() == HUNG_UP || (self.has_exited_cleanly() && ended.saturating_sub(began) < EARLY_EXIT)
    }

    /// `may_end` means that it can be a job, so that an exit with 0 is no failure.
    pub(super) fn condition(&self, unit: &str, may_end: bool) -> UnitCondition {
        if self.has_failed() || (self.has_given_up() && !may_end) {
            let result = if self.has_failed() { self.get("Result") } else { "exited by itself" };
            return UnitCondition::Died(problem(unit, &format!("has stopped ({result})")));
        }

        let is_between_runs = self.awaits_restart() && !self.had_short_run();
        match self.get("ActiveState") {
            _ if self.is_active() => UnitCondition::Running(self.get("InvocationID").to_owned()),
            "inactive" | "failed" if self.has_active_trigger || (self.is_task() && may_end) => {
                UnitCondition::Finished
            }
            "inactive" | "failed" => UnitCondition::Stopped,
            "activating" | "deactivating" if self.is_task() || is_between_runs => UnitCondition::Finished,
            "activating" | "deactivating" => UnitCondition::Changing,
            other => UnitCondition::Unknown(format!(
                "systemd reports the state `{}`",
                escape_bounded(other, MAX_ERROR)
            )),
        }
    }
}

/// Says what is wrong with a unit, and where to look.
pub(super) fn problem(unit: &str, what: &str) -> String {
    format!("{unit} {}: see `systemctl status {}`", escape_bounded(what, 2 * MAX_ERROR), quoted(unit))
}

/// Reads a time as systemd prints it, such as `1min 30s`.
pub(super) fn time_span(text: &str) -> Duration {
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

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Reads properties that are separated by spaces. `Event@5` is a timestamp in seconds.
    pub(crate) fn state(properties: &str) -> UnitState {
        let line = |word: &str| match word.split_once('@') {
            Some((event, second)) if !word.contains('=') => {
                format!("{event}TimestampMonotonic={second}000000")
            }
            _ => word.to_owned(),
        };
        let lines: Vec<_> = properties.split(' ').map(line).collect();
        UnitState {
            has_active_trigger: properties.contains("TriggeredBy=active"),
            ..UnitState::new(&lines.join("\n"))
        }
    }

    pub(crate) fn name(condition: &UnitCondition) -> &'static str {
        match condition {
            UnitCondition::Running(_) => "running",
            UnitCondition::Finished => "finished",
            UnitCondition::Changing => "changing",
            UnitCondition::Stopped => "stopped",
            UnitCondition::Died(_) => "died",
            UnitCondition::Unknown(_) => "unknown",
        }
    }

    /// `run` has the seconds of [`UnitState::last_run`].
    fn condition(properties: &str, [began, left, ended]: [u64; 3], may_end: bool) -> &'static str {
        let times =
            format!("InactiveExit@{began} ExecMainStart@{began} ActiveExit@{left} ExecMainExit@{ended}");
        name(&state(&format!("{properties} {times}")).condition("app", may_end))
    }

    #[test]
    fn death_differs_from_a_stop() {
        let failed = "ActiveState=failed Result=exit-code";
        let exited = "ActiveState=inactive ExecMainCode=1 ExecMainStatus=0";
        let job = "ActiveState=inactive Type=oneshot RemainAfterExit=no";
        let between = "ActiveState=activating SubState=auto-restart Result=success";
        let own_tool = "ActiveState=failed Result=exit-code ExecMainCode=1 ExecMainStatus=0";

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
            ("pg_ctlcluster stop", own_tool, [1, 900, 899], "stopped"),
            ("idle behind a socket", &format!("{exited} TriggeredBy=active.socket"), [1, 9, 8], "finished"),
            ("its socket is stopped", &format!("{exited} TriggeredBy=app.socket"), [1, 9, 8], "stopped"),
            ("at rest behind a timer", &format!("{job} TriggeredBy=active.timer"), [0; 3], "finished"),
            ("failed behind a timer", &format!("{failed} TriggeredBy=active.timer"), [1, 0, 2], "died"),
            (
                "a task at work",
                "ActiveState=activating Type=oneshot RemainAfterExit=no",
                [1, 0, 0],
                "finished",
            ),
            ("between long runs", between, [1, 61, 60], "finished"),
            ("after a short run", between, [1, 3, 2], "changing"),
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

    #[test]
    fn escaped_names_are_read() {
        let state = UnitState::new(r#"RequiredBy=a.service "vpn@a\\x2db.service""#);
        assert_eq!(state.units("RequiredBy").collect::<Vec<_>>(), ["a.service", r"vpn@a\x2db.service"]);
    }

    #[test]
    fn lines_of_a_command_are_no_properties() {
        let end =
            "; ignore_errors=no ; start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; status=0/0 }";
        let states = UnitState::read_all(&format!(
            "ExecStart={{ path=/bin/sh ; argv[]=/bin/sh -c f() {{ a; }}\n\nId=x\n\n {end}\nId=a\n\n\
             ExecStart={{ path=/bin/true ; argv[]=/bin/true {end}\nId=b\n"
        ));
        let found: Vec<_> = states.iter().map(|state| (state.get("Id"), state.is_group())).collect();
        assert_eq!(found, [("a", false), ("b", true)]);
    }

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
