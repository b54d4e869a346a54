//! Keeps the books on a cluster's *governor*, the semaphore in JetStream from which all instances take the *slots* of
//! the canary rollout. A slot permits one unconfirmed server, and is a numbered message in a stream.
//! `governor.rs` does the I/O, and asks this module when to count slots, how many to take and which to free.
//!
//! An *orphan* is a slot that no server's record names, because the instance that took it has exited. The record of a
//! slot may still be on its way, so orphans are only freed after `ORPHANED_AFTER`. Slots are counted at startup, when
//! an attempt could get one, when the last server has given up its slot, and once a second while the governor fails
//! or had more slots than the records name.
//!
//! A busy instance takes slots in a *block*: one for each waiting attempt, plus *spare* ones for the next attempts.
//! There are as many spare slots as the previous block had slots, if that is younger than `SPARE_FOR`, but at most
//! `BLOCK`, and at most an eighth of the free slots. Unused ones are freed after `SPARE_FOR`, which must stay well
//! below `ORPHANED_AFTER`, or another instance would take them for orphans.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::broker::GovernorUsage;
use crate::servers::table::RecordTable;

/// Maximum number of waiting attempts in a block, and of its spare slots.
pub(crate) const BLOCK: usize = 64;
/// Spare slots take at most this fraction of the free ones, so that other instances don't wait for them.
const SPARE_SHARE: usize = 8;
/// Spare slots are freed after this time, long before another instance takes them for orphans.
const SPARE_FOR: Duration = Duration::from_secs(1);
/// A slot that no record has named for this long was left by an instance that has exited.
const ORPHANED_AFTER: Duration = Duration::from_secs(10);
/// How often to count while there may be orphans.
const COUNT_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of orphans that are freed in one round.
const MAX_ORPHANS: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TakenSlot {
    pub number: u64,
    /// At most this many other slots were in use when this one was taken. An attempt may only get the slot if the
    /// canary limit of its revision is higher than this number.
    pub ahead: usize,
}

impl TakenSlot {
    /// `used` is the latest count of slots, and `last` the highest slot number at that count. All slots that were
    /// taken since are assumed to be in use.
    pub(crate) fn new(number: u64, used: usize, last: u64) -> Self {
        // Slot numbers only rise, unless the governor's stream is created again. The count says nothing about such
        // a new governor, so `usize::MAX` keeps the slot from being used under any limit.
        let taken_since = number.checked_sub(last.saturating_add(1));
        let ahead = match taken_since.map(usize::try_from) {
            Some(Ok(taken)) => used.saturating_add(taken),
            _ => usize::MAX,
        };
        Self { number, ahead }
    }
}

/// What this instance knows about the governor.
#[derive(Default)]
pub(crate) struct GovernorState {
    /// Slots that this instance is to free.
    pub to_free: Vec<u64>,
    /// Slots in use at the last count, without our spare ones.
    pub used: usize,
    counted_at: Option<Instant>,
    /// Since when the governor has had more slots than the records name, and its highest slot number then.
    surplus: Option<(Instant, u64)>,
    /// Servers have held slots since the last count that found none. Their instances may have left orphans behind.
    pub has_seen_held_slots: bool,
    /// The number that follows that of the last slot that `sweep` has queued for freeing.
    swept_until: u64,
    /// Slots that this instance has taken, and not yet granted to an attempt.
    pub spare: VecDeque<TakenSlot>,
    /// When the latest block was requested, and its size. `None` once its spare slots are too old.
    block: Option<(Instant, usize)>,
}

impl GovernorState {
    fn release_spare(&mut self) {
        self.to_free.extend(self.spare.drain(..).map(|slot| slot.number));
    }

    /// The next spare slot. Releases them all instead if they are too old.
    pub(crate) fn next_spare(&mut self) -> Option<TakenSlot> {
        let is_too_old = self.block.is_some_and(|(requested_at, _)| requested_at.elapsed() >= SPARE_FOR);
        if is_too_old {
            self.block = None;
            self.release_spare();
        }
        self.spare.front().copied()
    }

    /// The number of spare slots for the next block, which grows while each block is used up in time. `room` is the
    /// number of slots that stay free without spare ones.
    fn spare_wanted(&self, room: usize) -> usize {
        let demand = self.block.map_or(0, |(_, size)| size);
        demand.min(room / SPARE_SHARE).min(BLOCK)
    }

    /// Whether to count the slots although no attempt needs one: at startup, and while there may be orphans. `held`
    /// is the number of slots that records name.
    pub(crate) fn is_count_due(&self, held: usize) -> bool {
        let may_have_orphans = self.used > held || (self.has_seen_held_slots && held == 0);
        self.counted_at.is_none_or(|at| may_have_orphans && at.elapsed() >= COUNT_EVERY)
    }

    /// Releases the old spare slots, and returns how many slots to take for `waiting` attempts while `room` slots are
    /// free.
    pub(crate) fn begin_block(&mut self, waiting: usize, room: usize) -> usize {
        let size = waiting + self.spare_wanted(room.saturating_sub(waiting));

        self.release_spare();
        self.block = Some((Instant::now(), size));
        size
    }

    /// Stores a count of the governor's slots, and queues orphans for freeing, whichever instance took them.
    ///
    /// Until the shared bucket has been read, no slot counts as an orphan.
    pub(crate) fn note_count(&mut self, usage: &GovernorUsage, records: &RecordTable, has_all_records: bool) {
        self.used = usage.messages.saturating_sub(self.spare.len());
        self.counted_at = Some(Instant::now());
        self.has_seen_held_slots = records.slots().len() > 0;

        // A surplus over the records may be slots whose records are still on their way. So only the slots
        // that existed when it began are swept, and only if it lasts for `ORPHANED_AFTER`.
        let has_surplus = has_all_records && self.used > records.slots().len();
        if !has_surplus {
            self.surplus = None;
            return;
        }

        // After a long time without a count, the surplus may have ended, and this may be a new governor.
        let ongoing = self.surplus.filter(|(since, _)| since.elapsed() <= 2 * ORPHANED_AFTER);
        let (since, last) = ongoing.unwrap_or((Instant::now(), usage.last_seq));
        if since.elapsed() > ORPHANED_AFTER {
            self.surplus = None;
            self.sweep(usage.first_seq, last, &records.slots().collect());
        } else {
            self.surplus = Some((since, last));
        }
    }

    /// Queues the slot numbers from `oldest` to `last` for freeing, except those that records name (`held`).
    fn sweep(&mut self, oldest: u64, last: u64, held: &HashSet<u64>) {
        // A count doesn't list the slots in use, so every number in the range is tried. While a slow server holds the
        // oldest slot, most numbers after it were freed long ago. The sweep then continues where the previous one
        // ended, instead of spending `MAX_ORPHANS` on the same numbers again.
        let first = if held.contains(&oldest) { oldest.max(self.swept_until) } else { oldest };

        for slot in (first..=last).filter(|slot| !held.contains(slot)).take(MAX_ORPHANS) {
            self.to_free.push(slot);
            self.swept_until = slot.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_of_others_count_as_used() {
        let ahead = |number| TakenSlot::new(number, 7, 100).ahead;
        assert_eq!([101, 102, 150, 100, 1].map(ahead), [7, 8, 56, usize::MAX, usize::MAX]);
    }

    #[test]
    fn sweeps_continue_behind_a_slow_server() {
        let mut governor = GovernorState::default();
        governor.sweep(1, 4, &[1, 3].into());
        governor.sweep(1, 6, &[1].into());
        assert_eq!(std::mem::take(&mut governor.to_free), [2, 4, 5, 6]);

        governor.sweep(3, 4, &HashSet::new());
        assert_eq!(governor.to_free, [3, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn old_spare_slots_are_freed() {
        let slot = TakenSlot { number: 9, ahead: 0 };
        let block = Some((Instant::now(), 20));
        let mut governor = GovernorState { spare: [slot].into(), block, ..GovernorState::default() };
        assert_eq!(governor.next_spare(), Some(slot));
        assert_eq!([4, 80, 2000].map(|room| governor.spare_wanted(room)), [0, 10, 20]);

        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(governor.next_spare(), None);
        assert_eq!(governor.to_free, [9]);
        assert_eq!(governor.spare_wanted(2000), 0);
    }
}
