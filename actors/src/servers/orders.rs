//! The operators' orders that apply to all instances of a cluster: the pause, the last `resume`, and the time of the
//! last restore from a backup.
//!
//! Each instance keeps a copy in its journal, and `store/bucket.rs` merges that with the copy in the shared bucket.
//! Every field only grows, or belongs to a timestamp that does, so copies can be merged in any order.
//!
//! The command `resume` has two effects, of which only one may happen: it ends an operator's pause if there is one, and
//! otherwise clears the failures that have stopped provisioning or renewal (`resumed_at`). Each instance receives a
//! `resume` for all instances separately. If A ends the pause first, B finds no pause, and would clear the failures.
//! `unpaused` therefore stores the ID of the command that ended the pause, by which B recognizes that command.

use serde::{Deserialize, Serialize};

use crate::model::PausedBy;
use crate::servers::time::UnixMillis;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OperatorOrders {
    /// The pause of all instances, and who ordered it. `paused_at` and `unpaused` also cover pauses of single
    /// instances.
    pub pause: Option<PausedBy>,
    /// When `pause` was last set or cleared.
    pub pause_changed: UnixMillis,
    /// When a `resume` last cleared failures. Failures of earlier provisionings no longer count.
    #[serde(rename = "resumed")]
    pub resumed_at: UnixMillis,
    /// When an instance last started with records that may be outdated, such as those of a backup.
    #[serde(rename = "restored", skip_serializing_if = "UnixMillis::is_unset")]
    pub restored_at: UnixMillis,
    /// When an operator last paused any instance.
    #[serde(skip_serializing_if = "UnixMillis::is_unset")]
    paused_at: UnixMillis,
    /// When such a pause was last ended, and the ID of that `resume` command, which is the time at which it was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    unpaused: Option<(UnixMillis, Option<u64>)>,
}

impl OperatorOrders {
    /// Takes over what is newer in `other`.
    pub(crate) fn merge(&mut self, other: Self) {
        self.resumed_at = self.resumed_at.max(other.resumed_at);
        self.restored_at = self.restored_at.max(other.restored_at);
        self.paused_at = self.paused_at.max(other.paused_at);
        self.unpaused = self.unpaused.max(other.unpaused);

        if other.pause_changed > self.pause_changed {
            self.pause = other.pause;
            self.pause_changed = other.pause_changed;
        }
    }

    fn unpaused_at(&self) -> UnixMillis {
        self.unpaused.map_or_default(|(at, _)| at)
    }

    /// Notes an operator's pause. Its time must come after the last end of a pause, even if the clock of the instance
    /// that ended it was ahead of ours.
    pub(crate) fn note_pause(&mut self, now: UnixMillis) {
        self.paused_at = now.max(self.paused_at).max(UnixMillis(self.unpaused_at().0.saturating_add(1)));
    }

    /// Notes that a pause has ended. `command` is the ID of the `resume` command, if it has one.
    pub(crate) fn note_end_of_pause(&mut self, command: Option<u64>, now: UnixMillis) {
        self.unpaused = Some((now.max(self.paused_at).max(self.unpaused_at()), command));
    }

    /// Notes that this instance has ended its pause because it saw `pause` cleared in the bucket, without receiving the
    /// `resume` command. The command's ID is kept, so that the command clears no failures if it arrives late.
    pub(crate) fn note_pause_ended_elsewhere(&mut self, now: UnixMillis) {
        self.note_end_of_pause(self.unpaused.and_then(|(_, command)| command), now);
    }

    /// Whether an operator's pause of some instance is known, and has not ended.
    pub(crate) fn has_pause(&self) -> bool {
        self.paused_at > self.unpaused_at()
    }

    /// Whether a `resume` for all instances ends a pause of any of them. Another instance may have received the same
    /// command first, and have ended the pause already.
    pub(crate) fn is_pause_ended_by(&self, command: Option<u64>) -> bool {
        let is_same_command = command.is_some() && self.unpaused.is_some_and(|(_, by)| by == command);
        is_same_command || self.has_pause()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_resume_means_the_same_to_all_instances() {
        let mut paused = OperatorOrders::default();
        paused.note_pause(UnixMillis(5000));
        let mut other = OperatorOrders::default();
        assert!(!other.is_pause_ended_by(Some(1)));

        other.merge(paused.clone());
        assert!(other.is_pause_ended_by(Some(1)));

        paused.note_end_of_pause(Some(1), UnixMillis(4000));
        other.merge(paused);
        assert!(other.is_pause_ended_by(Some(1)));
        assert!(!other.is_pause_ended_by(Some(2)));
    }
}
