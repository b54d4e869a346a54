//! Counts the engine's own restarts, reloads and commands, so that they aren't taken for crashes.
//!
//! An action can also restart a unit that it doesn't name: a command may call `systemctl`, and units depend on
//! each other. So a unit that gets a new ID while any action runs counts as notified. A restart by systemd is
//! still a crash, because systemd counts those itself.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quartermaster_mesh_proto::health::UnitCondition;
use quartermaster_mesh_proto::plan::{OnChange, ProgramName};

/// How many actions have begun, and how many of them are still running.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::engine) struct ActionCount {
    pub begun: u64,
    pub running: u64,
}

impl ActionCount {
    /// Whether an action ran at any time between this count and a later one.
    pub(crate) fn had_action_until(self, later: Self) -> bool {
        self.running > 0 || later != self
    }
}

#[derive(Default)]
pub(in crate::engine) struct Activity(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    total: ActionCount,
    programs: BTreeMap<ProgramName, ActionCount>,
    /// The ID with which each unit was last seen running, and the total just before that.
    last_running: BTreeMap<ProgramName, (String, ActionCount)>,
}

/// The action counts as running until this is dropped.
pub(in crate::engine) struct RunningAction<'a> {
    activity: &'a Activity,
    program: Option<ProgramName>,
}

impl Activity {
    pub(crate) fn begin(&self, action: &OnChange) -> RunningAction<'_> {
        let mut counts = self.0.lock();
        let program = action.program();

        if let Some(name) = &program {
            counts.total.begun += 1;
            counts.total.running += 1;
            counts.last_running.remove(name);

            let count = counts.programs.entry(name.clone()).or_default();
            count.begun += 1;
            count.running += 1;
        }
        RunningAction { activity: self, program }
    }

    /// The sum for all programs.
    pub(crate) fn total(&self) -> ActionCount {
        self.0.lock().total
    }

    /// The sum for the programs of these actions, whichever module has notified them.
    pub(crate) fn of(&self, actions: &[OnChange]) -> ActionCount {
        let counts = self.0.lock();
        let mut sum = ActionCount::default();

        for count in actions.iter().filter_map(|action| counts.programs.get(&action.program()?)) {
            sum.begun += count.begun;
            sum.running += count.running;
        }
        sum
    }

    pub(crate) fn is_running_on(&self, unit: &str) -> bool {
        self.0.lock().programs.get(&ProgramName::of_unit(unit)).is_some_and(|count| count.running > 0)
    }

    /// Takes the condition of a unit, which was read after the total was `before`. Returns true if an action may
    /// be in the middle of restarting the unit.
    pub(crate) fn note(&self, unit: &str, condition: &UnitCondition, before: ActionCount) -> bool {
        let name = ProgramName::of_unit(unit);
        let mut counts = self.0.lock();
        let total = counts.total;

        match condition {
            UnitCondition::Running(id) => {
                let last = counts.last_running.insert(name.clone(), (id.clone(), before));
                if last.is_some_and(|(old, then)| old != *id && then.had_action_until(total)) {
                    counts.programs.entry(name).or_default().begun += 1;
                }
                false
            }
            UnitCondition::Stopped | UnitCondition::Changing if before.had_action_until(total) => {
                counts.last_running.contains_key(&name)
            }
            UnitCondition::Changing | UnitCondition::Unknown(_) => false,
            UnitCondition::Stopped | UnitCondition::Finished | UnitCondition::Died(_) => {
                counts.last_running.remove(&name);
                false
            }
        }
    }
}

impl Drop for RunningAction<'_> {
    fn drop(&mut self) {
        let Some(program) = &self.program else { return };
        let mut counts = self.activity.0.lock();

        counts.total.running -= 1;
        if let Some(count) = counts.programs.get_mut(program) {
            count.running -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays events: a command begins `(` and ends `)`, and the unit is seen with the ID of a digit, stopped `x`,
    /// starting `s` or dead `d`. Returns how often it counts as notified, and if the last look must be repeated.
    fn play(events: &str) -> (u64, bool) {
        let activity = Activity::default();
        let command = OnChange::Command(vec!["/bin/restart-all".to_owned()]);
        let mut running = Vec::new();
        let mut is_busy = false;

        for event in events.chars() {
            let condition = match event {
                '(' => {
                    running.push(activity.begin(&command));
                    continue;
                }
                ')' => {
                    running.pop();
                    continue;
                }
                'x' => UnitCondition::Stopped,
                's' => UnitCondition::Changing,
                'd' => UnitCondition::Died(String::new()),
                id => UnitCondition::Running(id.to_string()),
            };
            is_busy = activity.note("app.service", &condition, activity.total());
        }

        let restart = OnChange::Restart { unit: "app.service".to_owned(), start: false };
        (activity.of(&[restart]).begun, is_busy)
    }

    #[test]
    fn restart_during_a_command_is_ours() {
        for (why, events, expected) in [
            ("between two looks", "1()2", (1, false)),
            ("seen while it is stopped", "1(x", (0, true)),
            ("seen while it starts", "1(xs", (0, true)),
            ("seen in all its steps", "1(1xs2)2", (1, false)),
            ("the command doesn't wait for it", "1()ss2", (1, false)),
            ("the command leaves it alone", "1(1)1", (0, false)),
            ("the command leaves it stopped", "1(x)x", (0, false)),
            ("it was stopped before", "1x(x", (0, false)),
            ("it dies", "1(d", (0, false)),
            ("somebody else restarts it later", "1()12", (0, false)),
        ] {
            assert_eq!(play(events), expected, "{why}");
        }
    }
}
