//! Judges a machine by what it replies before a change, after it, and after a rollback.
//!
//! During a rollout, a machine is asked again and again whether its files are applied, which of the module's
//! systemd units are active, and whether the module's check passes. An active unit has an ID that changes
//! when it restarts. A reply of `None` means that the machine was silent.
//!
//! `Pending` means that it is still working on the change, and `Incomplete` that nobody has set a value which
//! it needs. A machine ends as `Unchecked` if its replies say nothing about the change, good or bad.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::state::{Carried, MachineProgress, MachineState};
use crate::wire::rollout::ModuleHealth;

/// A machine that answered before has failed if it is silent for this long.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// Time for writing the files and restarting the programs.
const APPLY_LIMIT: Duration = Duration::from_mins(3);
/// How long a rollback waits for a machine that is silent, or whose unit is not active. It is short, because
/// only a few machines are restored at once, and the others wait.
const RESTORE_GRACE: Duration = Duration::from_secs(5);

/// The next state of a machine that gave this reply before its change.
pub(super) fn prepared(mut machine: MachineProgress, health: Option<ModuleHealth>) -> MachineProgress {
    let Some(health) = health else { return MachineProgress { state: MachineState::Offline, ..machine } };

    // An `Unsettled` machine still has the change of a rollout that this one has replaced, and never was
    // healthy with it. Its reply doesn't say how it was doing originally, so the earlier record stays.
    if machine.carried != Some(Carried::Unsettled) {
        machine.was_incomplete = matches!(health, ModuleHealth::Incomplete(_));
        machine.active_units = match health {
            ModuleHealth::Applied(programs) => Some(
                programs.units.into_iter().filter(|(_, id)| id.is_some()).map(|(unit, _)| unit).collect(),
            ),
            _ => None,
        };
    }
    MachineProgress { state: MachineState::Changing, carried: None, ..machine }
}

/// Watches a machine during its rollback. Times count from when it was given its old revision.
#[derive(Default)]
pub(super) struct RestoreObserver {
    /// When it last said that it is working on it.
    last_pending: Option<Duration>,
}

impl RestoreObserver {
    /// Takes the next reply. Returns `None` while it is too early to tell, and then whether the machine is as
    /// before, or why that isn't known. The check doesn't count, because it may have failed before too.
    pub fn update(
        &mut self,
        before: &MachineProgress,
        health: Option<ModuleHealth>,
        now: Duration,
    ) -> Option<Result<(), String>> {
        let is_late = now >= self.last_pending.unwrap_or_default() + RESTORE_GRACE;
        match health {
            None => {
                // A machine that was offline for the whole rollout is `Unchecked`, and isn't waited for.
                let was_absent = before.state == MachineState::Unchecked && self.last_pending.is_none();
                (is_late || was_absent).then(|| Err("it does not respond".to_owned()))
            }
            Some(ModuleHealth::Pending(reason)) => {
                self.last_pending = Some(now);
                (now >= APPLY_LIMIT).then_some(Err(reason))
            }
            Some(ModuleHealth::Incomplete(reason) | ModuleHealth::Failed(reason)) => Some(Err(reason)),
            Some(ModuleHealth::Applied(programs)) => {
                let mut were_active = before.active_units.iter().flatten();
                match were_active.find(|unit| programs.units.get(*unit) == Some(&None)) {
                    Some(unit) => is_late.then(|| Err(format!("{unit} is not running"))),
                    None => Some(Ok(())),
                }
            }
        }
    }
}

/// Watches a machine that has got the new revision. Times count from the change.
#[derive(Default)]
pub(super) struct HealthObserver {
    last_reply: Duration,
    /// When the files were first seen applied.
    applied: Option<Duration>,
    /// The units that were active since then, each with its first ID since the files last changed.
    units: BTreeMap<String, Option<String>>,
    has_passed_check: bool,
}

impl HealthObserver {
    /// Returns the machine's state once it is decided, or why it has failed. Its units must keep running for
    /// `min_healthy` after the files were applied. The check may fail at first, but must pass by then, and
    /// must not fail again once it has passed.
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
            None => return Ok(None),
            Some(ModuleHealth::Pending(_)) => {
                // Another module's item is changing its files, so the engine itself may restart the units.
                self.units.values_mut().for_each(|id| *id = None);
                return Ok(None);
            }
            // It lacked values before too, so the change is not to blame.
            Some(ModuleHealth::Incomplete(_)) if before.was_incomplete => {
                return Ok(Some(MachineState::Unchecked));
            }
            Some(ModuleHealth::Incomplete(reason) | ModuleHealth::Failed(reason)) => return Err(reason),
            Some(ModuleHealth::Applied(programs)) => programs,
        };

        let state = self.judge_units(before, programs.units)?;

        let applied_at = *self.applied.get_or_insert(now);
        let is_over = now >= applied_at + min_healthy;
        match programs.check_error {
            Some(error) if is_over || self.has_passed_check => Err(format!("the check failed: {error}")),
            // A program may need some time to start.
            Some(_) => Ok(None),
            None => {
                self.has_passed_check = true;
                Ok(is_over.then_some(state))
            }
        }
    }

    /// Fails if a unit has stopped or restarted. One that is inactive leaves the machine unchecked, if it
    /// isn't known whether it was active before.
    fn judge_units(
        &mut self,
        before: &MachineProgress,
        units: BTreeMap<String, Option<String>>,
    ) -> Result<MachineState, String> {
        let mut state = MachineState::Healthy;

        for (unit, id) in units {
            let first_id = self.units.get(&unit);
            let was_active = before.active_units.as_ref().map(|active| active.contains(&unit));

            if let Some(id) = id {
                if matches!(first_id, Some(Some(first)) if *first != id) {
                    return Err(format!("{unit} was restarted"));
                }
                self.units.insert(unit, Some(id));
            } else if first_id.is_some() || was_active == Some(true) {
                return Err(format!("{unit} has stopped"));
            } else if was_active.is_none() {
                state = MachineState::Unchecked;
            }
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::rollout::ProgramHealth;

    /// Judges one reply every ten seconds: a digit is the ID of the active unit, `x` a stopped unit, `!` a
    /// failed check, `p` pending, `i` incomplete, `f` failed and `-` silence. The decision must come with the
    /// last one.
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
            ("1p2", "healthy"),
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
