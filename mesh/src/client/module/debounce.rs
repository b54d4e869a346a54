//! Debounces changes: a single change is processed almost immediately, a burst is batched.
//!
//! Each module has a [`Debounce`], which says when to render its files again after a value has changed. It reads no
//! clock: all times are arguments, and count from the start of the client.
//!
//! After a restart, reload or command, the module's next change waits for a second, so ten changes within a
//! second cause at most two restarts.

use std::time::Duration;

/// Delay of a change after a quiet period, to batch it with changes that arrive together.
const DELAY_AFTER_QUIET: Duration = Duration::from_millis(10);
/// In a burst, changes are processed after none has arrived for this long.
const BURST_DELAY: Duration = Duration::from_millis(100);
/// Longer delay for lists that many modules and nodes contribute to.
const LIST_BURST_DELAY: Duration = Duration::from_millis(200);
/// Maximum delay of a change, except when a program was notified recently.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// A period is quiet if no change was processed for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Minimum interval between notifications of a program. It limits how often a program is restarted.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub(super) struct Debounce {
    /// When the oldest pending change arrived.
    first: Option<Duration>,
    /// When to process the pending changes; `None` if there are none.
    due: Option<Duration>,
    /// When changes were last processed; `None` if that had no effect.
    started: Option<Duration>,
    /// When changes were last processed that changed a file or notified a program.
    wrote: Option<Duration>,
    /// When a program was last notified.
    notified: Option<Duration>,
}

impl Debounce {
    /// Records a change. `is_list` is true for a list to which many modules contribute.
    pub(super) fn changed(&mut self, now: Duration, is_list: bool) {
        let is_long_ago = |at: Duration| now.saturating_sub(at) >= QUIET_PERIOD;
        let is_quiet = self.started.is_none_or(is_long_ago) && self.wrote.is_none_or(is_long_ago);
        let wait = match (is_quiet, is_list) {
            (true, _) => DELAY_AFTER_QUIET,
            (false, false) => BURST_DELAY,
            (false, true) => LIST_BURST_DELAY,
        };

        let first = *self.first.get_or_insert(now);
        let mut due = (now + wait).min(first + MAX_DELAY);
        if let Some(notified) = self.notified {
            due = due.max(notified + NOTIFY_INTERVAL);
        }

        // Only in a burst does a further change postpone the pending ones.
        self.due = Some(match self.due {
            Some(scheduled) if is_quiet => scheduled,
            Some(scheduled) => due.max(scheduled),
            None => due,
        });
    }

    /// Records that a program was notified.
    pub(super) fn notified(&mut self, now: Duration) {
        self.notified = Some(now);
        self.due = self.due.map(|due| due.max(now + NOTIFY_INTERVAL));
    }

    /// Returns when to process the pending changes, if there are any.
    pub(super) const fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Records that all pending changes are being processed.
    pub(super) fn started(&mut self, now: Duration) {
        if self.due.is_some() {
            self.started = Some(now);
        }
        self.first = None;
        self.due = None;
    }

    /// Records whether the last processing changed a file or notified a program. If it did neither, the next
    /// change needn't be delayed.
    pub(super) fn finished(&mut self, has_changed: bool) {
        if has_changed {
            self.wrote = self.started.max(self.wrote);
        } else {
            self.started = None;
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Records a change and returns when it is due, in milliseconds.
    fn due_after(debounce: &mut Debounce, now: u64, is_list: bool) -> u64 {
        debounce.changed(ms(now), is_list);
        debounce.due().unwrap().as_millis().try_into().unwrap()
    }

    fn is_due(debounce: &Debounce, now: u64) -> bool {
        debounce.due().is_some_and(|due| due <= ms(now))
    }

    #[test]
    fn after_a_quiet_time_a_change_is_acted_on_soon() {
        let mut debounce = Debounce::default();
        assert_eq!(due_after(&mut debounce, 5_000, false), 5_010);
        assert_eq!(due_after(&mut debounce, 5_004, true), 5_010);
        assert!(!is_due(&debounce, 5_009));
        assert!(is_due(&debounce, 5_010));
        debounce.started(ms(5_010));
        assert!(!is_due(&debounce, 9_000), "nothing waits any more");
    }

    #[test]
    fn what_changed_nothing_makes_no_burst() {
        let mut debounce = Debounce::default();
        debounce.changed(ms(0), false);
        debounce.started(ms(10));
        debounce.finished(false);
        assert_eq!(due_after(&mut debounce, 20, false), 30, "as after a quiet time");
        debounce.started(ms(30));
        assert_eq!(due_after(&mut debounce, 31, false), 131, "its end is not known yet");
        debounce.started(ms(131));
        debounce.finished(true);
        debounce.changed(ms(200), false);
        debounce.started(ms(300));
        debounce.finished(false);
        assert_eq!(due_after(&mut debounce, 310, false), 410, "what was written before that counts");
    }

    /// Processes changes at these times and notifies a program each time. Returns the times of the
    /// notifications.
    fn notification_times(changes: &[u64]) -> Vec<u64> {
        let mut debounce = Debounce::default();
        let mut told = Vec::new();
        for now in 0..4_000 {
            if changes.contains(&now) {
                debounce.changed(ms(now), false);
            }
            if is_due(&debounce, now) {
                debounce.started(ms(now));
                debounce.notified(ms(now));
                told.push(now);
            }
        }
        told
    }

    #[test]
    fn a_program_is_told_at_most_twice_of_all_changes_of_a_second() {
        // Ten changes within a second, whatever the interval between them.
        let changes = |step: u64| (0..10).map(|change| change * step).collect::<Vec<_>>();
        for step in [1, 50, 100, 101, 110] {
            assert!(notification_times(&changes(step)).len() <= 2, "{step} ms between");
        }
        assert_eq!(notification_times(&[0, 1, 300, 301, 600, 601, 900, 901, 950, 999]), [10, 1_099]);
        assert_eq!(notification_times(&[0, 500, 1_600]), [10, 1_010, 2_010], "and of a later one in time");
        assert_eq!(notification_times(&[0, 2_500]), [10, 2_510], "after a quiet time at once");
    }

    /// Like `notification_times`, but a notification takes this long, and changes that arrive meanwhile wait
    /// for its end.
    fn slow_notification_times(took: u64, changes: &[u64]) -> Vec<u64> {
        let mut debounce = Debounce::default();
        let (mut told, mut end, mut is_dirty) = (Vec::new(), None, false);
        for now in 0..6_000 {
            if end == Some(now) {
                end = None;
                debounce.notified(ms(now));
                if std::mem::take(&mut is_dirty) {
                    debounce.changed(ms(now), false);
                }
            }
            if changes.contains(&now) {
                debounce.changed(ms(now), false);
            }
            if is_due(&debounce, now) {
                debounce.started(ms(now));
                if end.is_some() {
                    is_dirty = true;
                } else {
                    told.push(now);
                    end = Some(now + took);
                }
            }
        }
        told
    }

    #[test]
    fn a_change_that_came_while_a_program_was_told_waits_from_the_end_of_that() {
        assert_eq!(slow_notification_times(500, &[0, 450, 900]), [10, 1_510]);
        assert_eq!(slow_notification_times(500, &[0, 100, 450, 900]), [10, 1_510]);
        assert_eq!(slow_notification_times(2_000, &[0, 450, 900]), [10, 3_010]);
    }

    #[test]
    fn where_no_program_is_told_a_change_waits_for_the_burst_alone() {
        let mut debounce = Debounce::default();
        debounce.changed(ms(0), false);
        debounce.started(ms(10));
        assert_eq!(due_after(&mut debounce, 300, false), 400);
    }

    #[test]
    fn changes_without_end_are_acted_on_every_second() {
        let mut debounce = Debounce::default();
        let mut acted = Vec::new();
        for now in 0..4_000 {
            if now % 50 == 0 {
                debounce.changed(ms(now), true);
            }
            if is_due(&debounce, now) {
                debounce.started(ms(now));
                acted.push(now);
            }
        }
        assert_eq!(acted, [10, 1_050, 2_100, 3_150]);
    }
}
