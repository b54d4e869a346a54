//! Judges a machine by what it replies after a change.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::state::{MachineProgress, MachineState};
use crate::wire::rollout::ModuleHealth;

/// A machine that answered before has failed if it is silent for this long.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// Time for writing the files and restarting the programs.
pub(super) const APPLY_LIMIT: Duration = Duration::from_mins(3);

/// Times count from the change.
#[derive(Default)]
pub(super) struct HealthObserver {
    last_reply: Duration,
    /// When the files were first seen applied.
    applied: Option<Duration>,
    /// The first ID of each unit since then.
    units: BTreeMap<String, String>,
    has_passed_check: bool,
}

impl HealthObserver {
    /// Returns the machine's state once it is decided, or why it has failed.
    pub fn update(
        &mut self,
        before: &MachineProgress,
        health: Option<ModuleHealth>,
        now: Duration,
        min_healthy: Duration,
    ) -> Result<Option<MachineState>, String> {
        if health.is_some() {
            self.last_reply = now;
        }
        let programs = match health {
            None if now >= self.last_reply + SILENCE_LIMIT => return Err("it no longer responds".to_owned()),
            Some(ModuleHealth::Pending(reason)) if now >= APPLY_LIMIT + min_healthy => return Err(reason),
            None | Some(ModuleHealth::Pending(_)) => return Ok(None),
            Some(ModuleHealth::Incomplete(_)) if before.was_incomplete => {
                return Ok(Some(MachineState::Unchecked));
            }
            Some(ModuleHealth::Incomplete(reason) | ModuleHealth::Failed(reason)) => return Err(reason),
            Some(ModuleHealth::Applied(programs)) => programs,
        };
        let mut result = MachineState::Healthy;
        for (unit, id) in programs.units {
            let was_active = before.active_units.as_ref().map(|units| units.contains(&unit));
            match (self.units.get(&unit), id) {
                (first, None) if first.is_some() || was_active == Some(true) => {
                    return Err(format!("{unit} has stopped"));
                }
                (_, None) if was_active.is_none() => result = MachineState::Unchecked,
                (Some(first), Some(id)) if *first != id => return Err(format!("{unit} was restarted")),
                (_, id) => self.units.extend(id.map(|id| (unit, id))),
            }
        }
        let is_over = now >= *self.applied.get_or_insert(now) + min_healthy;
        match programs.check_error {
            // A program may need some time to start.
            Some(error) if is_over || self.has_passed_check => Err(format!("the check failed: {error}")),
            error => {
                self.has_passed_check = error.is_none();
                Ok(is_over.then_some(result))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::rollout::ProgramHealth;

    /// Judges one reply every ten seconds: a digit is the ID of the active unit, `x` a stopped unit, `!` a failed check, `p` pending,
    /// `i` incomplete, `f` failed and `-` silence. The decision must come with the last one.
    fn judge(before: &MachineProgress, replies: &str) -> String {
        let applied = |id: Option<char>, error: Option<&str>| {
            ModuleHealth::Applied(ProgramHealth {
                units: [("a".to_owned(), id.map(String::from))].into(),
                check_error: error.map(String::from),
            })
        };
        let (mut observer, mut result) = (HealthObserver::default(), Ok(None));
        for (reply, step) in replies.chars().zip(0..) {
            assert_eq!(result, Ok(None), "{replies} at {step}");
            let health = (reply != '-').then(|| match reply {
                'p' => ModuleHealth::Pending("pending".to_owned()),
                'i' => ModuleHealth::Incomplete("incomplete".to_owned()),
                'f' => ModuleHealth::Failed("failed".to_owned()),
                'x' => applied(None, None),
                '!' => applied(Some('1'), Some("no")),
                id => applied(Some(id), None),
            });
            result = observer.update(before, health, Duration::from_secs(10 * step), Duration::from_secs(20));
        }
        result.map_or_else(|reason| reason, |state| state.unwrap().name().to_owned())
    }

    #[test]
    fn a_machine_is_judged_by_its_units_its_check_and_its_silence() {
        let running =
            MachineProgress { active_units: Some(["a".to_owned()].into()), ..MachineProgress::default() };
        for (replies, verdict) in [
            ("pp111", "healthy"),
            ("!!1", "healthy"),
            ("1--1", "healthy"),
            ("1!", "the check failed: no"),
            ("!!!", "the check failed: no"),
            ("px", "a has stopped"),
            ("112", "a was restarted"),
            ("11---", "it no longer responds"),
            ("1f", "failed"),
            ("i", "incomplete"),
            (&"p".repeat(21), "pending"),
        ] {
            assert_eq!(judge(&running, replies), verdict, "{replies}");
        }
        let new = MachineProgress { was_incomplete: true, ..MachineProgress::default() };
        for (replies, verdict) in [("i", "unchecked"), ("xxx", "unchecked"), ("x1x", "a has stopped")] {
            assert_eq!(judge(&new, replies), verdict, "{replies}");
        }
    }
}
