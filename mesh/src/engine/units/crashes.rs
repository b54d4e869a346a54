//! Tells crashes from planned exits, for a unit that systemd starts again each time.
//!
//! Such a unit is running at almost any moment, so only systemd's count of restarts shows that it has ended.
//! A restart is a crash if the run has failed, or if it is the second short run in a row.

use std::time::Duration;

use quartermaster_mesh_proto::health::UnitCondition;
use tokio::time::Instant;

use super::state::{SHORT_RUN, UnitState, problem, time_span};

/// How long a unit must run after a crash to be healthy again. It is longer than the time between two
/// observations.
const RECOVERY: Duration = Duration::from_mins(2);

/// The latest run of a unit at the time of an observation.
struct Run {
    /// `NRestarts`. A start by request resets it to 0.
    restarts: u64,
    /// Since the boot.
    began: Duration,
    invocation: String,
}

impl Run {
    fn of(state: &UnitState) -> Self {
        // The wait for a restart counts as leaving the inactive state too.
        let activated = state.time_of("InactiveExit").filter(|_| !state.awaits_restart());
        let began = activated.max(state.time_of("ExecMainStart")).unwrap_or_default();
        Self { restarts: state.restarts(), began, invocation: state.get("InvocationID").to_owned() }
    }

    /// How often systemd has restarted the unit since this run.
    fn restarts_until(&self, state: &UnitState) -> u64 {
        state.restarts().checked_sub(self.restarts).unwrap_or(state.restarts())
    }
}

#[derive(Default)]
pub(super) struct CrashWatch {
    last: Option<Run>,
    /// The ID that is reported for the unit. It stays when systemd or a trigger starts the unit again, because
    /// a rollout takes a new ID for a restart by somebody else.
    id: String,
    crashed_at: Option<Instant>,
    /// When a short run was noticed, until the next run has lasted.
    short_run_at: Option<Instant>,
}

fn restarts_after_success(state: &UnitState) -> bool {
    matches!(state.get("Restart"), "always" | "on-success")
}

impl CrashWatch {
    /// For a unit that has just been given a change, which earlier crashes say nothing about.
    pub(crate) fn starting_at(state: &UnitState) -> Self {
        let run = Run::of(state);
        Self { id: run.invocation.clone(), last: Some(run), ..Self::default() }
    }

    /// The ID of a run that has ended since the last observation, if only the journal knows its result.
    pub(crate) fn run_to_look_up(&self, state: &UnitState) -> Option<String> {
        let last = self.last.as_ref().filter(|last| last.restarts_until(state) > 0)?;
        restarts_after_success(state).then(|| last.invocation.clone())
    }

    /// Takes the next state. `has_failed` is the result of [`Self::run_to_look_up`].
    pub(super) fn update(&mut self, state: &UnitState, has_failed: bool, now: Instant) {
        let run = Run::of(state);
        if self.id.is_empty() || (run.restarts == 0 && state.get("TriggeredBy").is_empty()) {
            self.id.clone_from(&run.invocation);
        }

        let last = self.last.as_ref().unwrap_or(&run);
        let restarts = u32::try_from(last.restarts_until(state)).unwrap_or(u32::MAX);
        if run.restarts == 0 {
            self.crashed_at = None;
            self.short_run_at = None;
        } else if let Some(cycle) = run.began.saturating_sub(last.began).checked_div(restarts) {
            let is_short = cycle.saturating_sub(time_span(state.get("RestartUSec"))) < SHORT_RUN;
            let is_loop = is_short && (restarts > 1 || self.short_run_at.is_some());
            if is_loop || has_failed || !restarts_after_success(state) {
                self.crashed_at = Some(now);
            }
            self.short_run_at = is_short.then_some(now);
        } else if !state.awaits_restart() {
            self.short_run_at.take_if(|at| now >= *at + SHORT_RUN);
        }

        if self.short_run_at.is_some() && state.awaits_restart() && state.had_short_run() {
            self.crashed_at = Some(now);
        }
        self.last = Some(run);
    }

    pub(crate) fn has_crashed(&self, now: Instant) -> bool {
        self.crashed_at.is_some_and(|at| now < at + RECOVERY)
    }

    /// Adds what only time can show to the condition that a unit has now.
    pub(super) fn judge(&self, unit: &str, condition: UnitCondition, now: Instant) -> UnitCondition {
        match condition {
            UnitCondition::Running(_) | UnitCondition::Changing if self.has_crashed(now) => {
                UnitCondition::Died(problem(unit, "has stopped, and was restarted by systemd"))
            }
            UnitCondition::Running(_) if self.short_run_at.is_some() => UnitCondition::Changing,
            UnitCondition::Running(_) => UnitCondition::Running(self.id.clone()),
            condition => condition,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::tests::{name, state};
    use super::*;

    /// Each observation has its second, `NRestarts`, the second at which the run began, and the expected result.
    fn play(policy: &str, has_failed: bool, observations: &[(u64, u64, u64, &str)]) -> UnitCondition {
        let boot = Instant::now();
        let mut watch = CrashWatch::default();
        let mut condition = UnitCondition::Stopped;

        for (second, restarts, began, expected) in observations {
            let now = boot + Duration::from_secs(*second);
            let state = state(&format!(
                "ActiveState=active Restart={policy} NRestarts={restarts} ExecMainStart@{began} InvocationID={began}"
            ));
            watch.update(&state, has_failed && watch.run_to_look_up(&state).is_some(), now);
            condition = watch.judge("app", state.condition("app", false), now);
            assert_eq!(name(&condition), *expected, "{policy} at {second}");
        }
        condition
    }

    #[test]
    fn only_recent_crashes_count() {
        let observations = [
            (1, 7, 1, "running"),
            (60, 8, 50, "died"),
            (120, 8, 50, "died"),
            (180, 8, 50, "running"),
            (240, 9, 230, "died"),
            (241, 0, 241, "running"),
        ];
        play("on-failure", false, &observations);
        play("always", true, &observations);
    }

    #[test]
    fn occasional_clean_exit_is_no_crash() {
        let last =
            play("always", false, &[(1, 0, 1, "running"), (30, 1, 26, "running"), (90, 3, 76, "running")]);
        assert_eq!(last, UnitCondition::Running("1".to_owned()));

        play("always", false, &[(1, 0, 1, "running"), (4, 1, 3, "changing"), (14, 1, 3, "running")]);
    }

    #[test]
    fn short_runs_are_a_crash_loop() {
        play("always", false, &[(1, 0, 1, "running"), (4, 1, 4, "changing"), (7, 2, 7, "died")]);
        play("always", false, &[(1, 0, 1, "running"), (61, 20, 61, "died")]);
    }
}
