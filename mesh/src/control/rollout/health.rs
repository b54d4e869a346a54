//! Judges a machine by what it replies before a change, after it, and after a rollback.
//!
//! The machine is asked again and again for the health of the change. This file adds what only time can show:
//! that a unit was restarted, that a check stays bad, or that the machine stays silent. A reply of `None`
//! means that it was silent.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_mesh_proto::health::{ChangeHealth, HealthCause, Verdict, check_failure};

use crate::control::state::{Carried, MachineProgress, MachineState};

/// A machine that answered before has failed if it is silent for this long.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(30);
pub(crate) const SILENT: &str = "the machine no longer responds";
/// Time for writing the files and notifying the programs. It doesn't limit a job of systemd.
const APPLY_LIMIT: Duration = Duration::from_mins(3);
/// How long a machine counts toward `max_parallel` while it waits for a value that a restore has lost, or that a
/// provider has yet to publish. Otherwise the rollout would reach all machines without a health check, although
/// the value is on its way.
const LATE_VALUE_LIMIT: Duration = Duration::from_secs(30);
/// How long a rollback waits for a machine that is silent, or whose unit is not active. It is short, because
/// only a few machines are restored at once, and the others wait.
const RESTORE_GRACE: Duration = Duration::from_secs(5);

/// The next state of a machine that gave this reply before its change.
pub(super) fn prepared(mut machine: MachineProgress, health: Option<ChangeHealth>) -> MachineProgress {
    let Some(health) = health else { return MachineProgress { state: MachineState::Offline, ..machine } };

    // An `Unsettled` machine still has the change of a rollout that this one has replaced, and never was
    // healthy with it. Its reply doesn't say how it was doing originally, so the earlier record stays.
    if machine.carried != Some(Carried::Unsettled) && !machine.is_newly_assigned {
        machine.was_incomplete =
            matches!(health.verdict, Verdict::Incomplete(_)) || health.cause == HealthCause::Provider;
        machine.had_unwritten_files = health.cause == HealthCause::Files;
        machine.was_failing = is_failing(&health) && !machine.had_unwritten_files;
        machine.active_units = health
            .units
            .map(|units| units.into_iter().filter(|(_, id)| id.is_some()).map(|(unit, _)| unit).collect());
    }
    MachineProgress { state: MachineState::Changing, carried: None, ..machine }
}

/// Whether a machine is failing before its change. One that is still pending has had its time to settle.
fn is_failing(health: &ChangeHealth) -> bool {
    match health.verdict {
        // No change could be checked on a machine of an unsupported release.
        Verdict::Failed(_) => health.cause != HealthCause::Unsupported,
        Verdict::CheckFailed(_) => true,
        Verdict::Pending(_) => !matches!(health.cause, HealthCause::Job | HealthCause::Provider),
        Verdict::Incomplete(_) | Verdict::Unchecked(_) | Verdict::Healthy => false,
    }
}

/// Watches a machine during its rollback. Times count from when it was given its old revision.
#[derive(Default)]
pub(super) struct RestoreObserver {
    /// When the machine last said that it is still applying the rollback.
    last_pending: Option<Duration>,
}

impl RestoreObserver {
    /// Takes the next reply. Returns `None` while it is too early to tell, and then whether the machine is as
    /// before, or why that isn't known. The check doesn't count, because it may have failed before too.
    pub(super) fn update(
        &mut self,
        before: &MachineProgress,
        health: Option<ChangeHealth>,
        now: Duration,
    ) -> Option<Result<(), String>> {
        let is_late = now >= self.last_pending.unwrap_or_default() + RESTORE_GRACE;
        let Some(ChangeHealth { verdict, cause, units, .. }) = health else {
            // A machine that was offline for the whole rollout is `Unchecked`, and isn't waited for.
            let was_offline = before.state == MachineState::Unchecked && before.unchecked.is_none();
            let was_absent = was_offline && self.last_pending.is_none();
            return (is_late || was_absent).then(|| Err("the machine does not respond".to_owned()));
        };

        match verdict {
            Verdict::Pending(reason) => {
                self.last_pending = Some(now);
                (now >= APPLY_LIMIT && cause != HealthCause::Job).then_some(Err(reason))
            }
            Verdict::Unchecked(reason) if cause == HealthCause::Unreadable => is_late.then_some(Err(reason)),
            Verdict::Incomplete(reason) | Verdict::Failed(reason) => Some(Err(reason)),
            Verdict::CheckFailed(_) | Verdict::Unchecked(_) | Verdict::Healthy => {
                let units = units.unwrap_or_default();
                let mut were_active = before.active_units.iter().flatten();
                match were_active.find(|unit| units.get(*unit) == Some(&None)) {
                    Some(unit) => is_late.then(|| Err(format!("{unit} is not running"))),
                    None => Some(Ok(())),
                }
            }
        }
    }
}

/// How long a machine is watched after its files were applied.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WatchTimes {
    /// It must stay healthy until then.
    pub min_healthy: Duration,
    /// Its check may fail until then, unless it has passed before.
    pub check_deadline: Duration,
}

/// The result of watching a machine. The texts are reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WatchResult {
    Healthy,
    Failed(String),
    /// It has stopped responding.
    Silent,
    Unchecked(String),
    /// Unchecked, because units are stopped or the machine doesn't run systemd.
    Skipped(String),
    /// Unchecked, because the module lacks a value of its own, as it did before the change.
    Incomplete,
}

impl WatchResult {
    pub(super) fn already_failing(reason: &str) -> Self {
        Self::Unchecked(format!("it was already failing before the change: {reason}"))
    }
}

/// Watches a machine that has got the new revision. Times count from the change.
#[derive(Default)]
pub(crate) struct HealthObserver {
    last_reply: Duration,
    /// When it last waited for a job of systemd.
    last_job: Duration,
    /// Since when the state of a unit can't be read.
    unreadable_since: Option<Duration>,
    /// Since when the programs have had the change without being notified again by the engine.
    since: Option<Duration>,
    /// The units that were active, each with its first ID since the engine last notified a program.
    units: BTreeMap<String, Option<String>>,
    /// [`ChangeHealth::actions`] of the last reply that counted.
    actions: Option<u64>,
    was_unchecked: bool,
    has_been_healthy: bool,
    has_passed_check: bool,
}

impl HealthObserver {
    /// Takes the next reply. Returns `None` while it is too early to tell.
    pub(crate) fn update(
        &mut self,
        before: &MachineProgress,
        health: Option<ChangeHealth>,
        now: Duration,
        times: WatchTimes,
    ) -> Option<WatchResult> {
        let failed = |reason| Some(WatchResult::Failed(reason));
        let Some(ChangeHealth { verdict, cause, units, actions }) = health else {
            let is_gone = now >= self.last_reply + SILENCE_LIMIT;
            return is_gone.then_some(WatchResult::Silent);
        };
        self.last_reply = now;

        if cause == HealthCause::Job {
            self.last_job = now;
        }
        self.unreadable_since =
            (cause == HealthCause::Unreadable).then(|| self.unreadable_since.unwrap_or(now));

        let deadline = self.since.unwrap_or_default().max(self.last_job) + APPLY_LIMIT + times.check_deadline;
        match verdict {
            Verdict::Unchecked(reason) if cause == HealthCause::Unreadable => {
                let is_lasting = self.unreadable_since.is_some_and(|since| now >= since + SILENCE_LIMIT);
                return is_lasting.then_some(WatchResult::Unchecked(reason));
            }
            Verdict::Pending(_) if cause == HealthCause::Provider && before.was_incomplete => {
                return (now >= LATE_VALUE_LIMIT).then_some(WatchResult::Incomplete);
            }
            Verdict::Pending(reason) if now >= deadline => return failed(reason),
            Verdict::Pending(_) => return None,
            // It lacked values before too, so the change is not to blame.
            Verdict::Incomplete(_) if before.was_incomplete => {
                let may_arrive = cause == HealthCause::Lost && now < LATE_VALUE_LIMIT;
                return (!may_arrive).then_some(WatchResult::Incomplete);
            }
            Verdict::Failed(reason) if cause == HealthCause::Files && before.had_unwritten_files => {
                return Some(WatchResult::already_failing(&reason));
            }
            Verdict::Incomplete(reason) | Verdict::Failed(reason) => return failed(reason),
            Verdict::CheckFailed(_) | Verdict::Unchecked(_) | Verdict::Healthy => {}
        }

        let since = self.update_watch_start(&verdict, actions, now);
        if let Err(reason) = self.judge_units(before, units.unwrap_or_default()) {
            return failed(reason);
        }

        let result = match verdict {
            // A program may need some time to start.
            Verdict::CheckFailed(error) => {
                let is_final = self.has_passed_check || now >= since + times.check_deadline;
                return is_final.then(|| WatchResult::Failed(check_failure(&error)));
            }
            Verdict::Unchecked(reason) if cause == HealthCause::Skipped => WatchResult::Skipped(reason),
            Verdict::Unchecked(reason) => WatchResult::Unchecked(reason),
            _ => WatchResult::Healthy,
        };
        self.has_passed_check = true;
        (now >= since + times.min_healthy).then_some(result)
    }

    /// The watch begins again when the engine has notified a program for another module, or when something
    /// that was unchecked has begun to run.
    fn update_watch_start(&mut self, verdict: &Verdict, actions: Option<u64>, now: Duration) -> Duration {
        let was_notified = std::mem::replace(&mut self.actions, actions) != actions;
        if was_notified {
            self.forget_unit_ids();
        }

        let is_unchecked = matches!(verdict, Verdict::Unchecked(_));
        let was_unchecked = std::mem::replace(&mut self.was_unchecked, is_unchecked);
        let has_begun = was_unchecked && *verdict == Verdict::Healthy;
        let is_first_run = has_begun && !self.has_been_healthy;
        self.has_been_healthy |= *verdict == Verdict::Healthy;

        if was_notified || has_begun {
            self.has_passed_check = false;
            // A module that changes all the time must not keep the watch from ending.
            if now < APPLY_LIMIT || is_first_run {
                self.since = None;
            }
        }
        *self.since.get_or_insert(now)
    }

    fn forget_unit_ids(&mut self) {
        self.units.values_mut().for_each(|id| *id = None);
    }

    /// Fails if a unit has stopped or restarted.
    fn judge_units(
        &mut self,
        before: &MachineProgress,
        units: BTreeMap<String, Option<String>>,
    ) -> Result<(), String> {
        for (unit, id) in units {
            let first_id = self.units.get(&unit);
            let was_active = before.active_units.as_ref().is_some_and(|active| active.contains(&unit));

            if let Some(id) = id {
                if matches!(first_id, Some(Some(first)) if *first != id) {
                    return Err(format!("{unit} was restarted"));
                }
                self.units.insert(unit, Some(id));
            } else if first_id.is_some() || was_active {
                return Err(format!("{unit} has stopped"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_mesh_proto::rollout::{ModuleHealth, ProgramHealth};

    use super::*;

    /// Judges one reply every ten seconds: a digit is the ID of the active unit, `x` a stopped unit, `!` a
    /// failed check, `p` pending, `i` incomplete, `l` a lost value, `b` a provider's value,
    /// `f` failed, `j` a job of systemd, `?` a failure of `systemctl show`, and `-` silence. A `+` before a
    /// reply is a restart by the engine. The decision must come with the last reply.
    fn judge(before: &MachineProgress, replies: &str) -> String {
        let applied = |id: Option<char>, error: Option<&str>| {
            ModuleHealth::Applied(ProgramHealth {
                units: [("a".to_owned(), id.map(String::from))].into(),
                check_error: error.map(String::from),
            })
        };
        let times =
            WatchTimes { min_healthy: Duration::from_secs(20), check_deadline: Duration::from_secs(20) };
        let (mut observer, mut result) = (HealthObserver::default(), None);
        for ((at, reply), step) in replies.char_indices().filter(|(_, reply)| *reply != '+').zip(0..) {
            assert_eq!(result, None, "{replies} at {step}");
            let health = (reply != '-').then(|| match reply {
                'p' | 'j' | 'b' => ModuleHealth::Pending("pending".to_owned()),
                'i' | 'l' => ModuleHealth::Incomplete("incomplete".to_owned()),
                'f' => ModuleHealth::Failed("failed".to_owned()),
                'x' | '?' => applied(None, None),
                '!' => applied(Some('1'), Some("no")),
                id => applied(Some(id), None),
            });
            let actions = replies.contains('+').then(|| replies[..at].matches('+').count() as u64);
            let cause = match reply {
                'j' => HealthCause::Job,
                'l' => HealthCause::Lost,
                'b' => HealthCause::Provider,
                '?' => HealthCause::Unreadable,
                _ => HealthCause::Other,
            };
            let health = health.map(|health| ChangeHealth { cause, actions, ..health.into() });
            result = observer.update(before, health, Duration::from_secs(10 * step), times);
        }

        match result.unwrap() {
            WatchResult::Healthy => "healthy".to_owned(),
            WatchResult::Failed(reason) => reason,
            WatchResult::Silent => SILENT.to_owned(),
            WatchResult::Unchecked(_) | WatchResult::Skipped(_) | WatchResult::Incomplete => {
                "unchecked".to_owned()
            }
        }
    }

    #[test]
    fn a_machine_is_judged_by_its_units_its_check_and_its_silence() {
        let running =
            MachineProgress { active_units: Some(["a".to_owned()].into()), ..MachineProgress::default() };
        for (replies, verdict) in [
            ("pp111", "healthy"),
            ("!!1", "healthy"),
            ("1--1", "healthy"),
            ("1!", "the health check failed: no"),
            ("!!!", "the health check failed: no"),
            ("px", "a has stopped"),
            ("112", "a was restarted"),
            ("1p+222", "healthy"),
            ("11+222", "healthy"),
            ("1+!11", "healthy"),
            ("11+22x", "a has stopped"),
            ("1+23", "a was restarted"),
            ("+1p2", "a was restarted"),
            (&"+1".repeat(20), "healthy"),
            ("11---", "the machine no longer responds"),
            ("1f", "failed"),
            ("i", "incomplete"),
            ("l", "incomplete"),
            (&"p".repeat(21), "pending"),
            (&"b".repeat(21), "pending"),
            (&("j".repeat(100) + "p111"), "healthy"),
            ("1??1", "healthy"),
            ("1????", "unchecked"),
        ] {
            assert_eq!(judge(&running, replies), verdict, "{replies}");
        }
        let new = MachineProgress { was_incomplete: true, ..MachineProgress::default() };
        for (replies, verdict) in [
            ("i", "unchecked"),
            ("llll", "unchecked"),
            ("bbbb", "unchecked"),
            ("bb111", "healthy"),
            ("ll111", "healthy"),
            ("ll!!!", "the health check failed: no"),
            ("xxx", "unchecked"),
            ("x1x", "a has stopped"),
        ] {
            assert_eq!(judge(&new, replies), verdict, "{replies}");
        }
        let stopped = MachineProgress { active_units: Some([].into()), ..MachineProgress::default() };
        let late_start = "p".repeat(17) + "xx1p1";
        for (replies, verdict) in [("xxx", "unchecked"), ("xx111", "healthy"), (&late_start, "healthy")] {
            assert_eq!(judge(&stopped, replies), verdict, "{replies}");
        }
    }
}
