//! Counts the engine's own restarts, reloads and commands, so that they aren't taken for crashes.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::wire::plan::OnChange;

/// How many actions have begun, and how many of them are still running.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ActionCount {
    pub begun: u64,
    pub running: u64,
}

#[derive(Default)]
pub(super) struct Activity(Mutex<BTreeMap<OnChange, ActionCount>>);

/// The action counts as running until this is dropped.
pub(super) struct RunningAction<'a> {
    activity: &'a Activity,
    action: OnChange,
}

impl Activity {
    pub fn begin(&self, action: &OnChange) -> RunningAction<'_> {
        let mut counts = self.0.lock();
        let count = counts.entry(action.clone()).or_default();
        count.begun += 1;
        count.running += 1;
        RunningAction { activity: self, action: action.clone() }
    }

    /// The sum for the programs of these actions, whichever module has notified them.
    pub fn of(&self, actions: &[OnChange]) -> ActionCount {
        let mut sum = ActionCount::default();
        for (action, count) in &*self.0.lock() {
            if actions.iter().any(|own| own.program() == action.program()) {
                sum.begun += count.begun;
                sum.running += count.running;
            }
        }
        sum
    }
}

impl Drop for RunningAction<'_> {
    fn drop(&mut self) {
        if let Some(count) = self.activity.0.lock().get_mut(&self.action) {
            count.running -= 1;
        }
    }
}
