//! Takes slots from the governor that the instances of a cluster share, and frees them.
//!
//! A *slot* is the permission to have one server that is configured but not yet seen serving, and a
//! *governor* is Choria's semaphore in JetStream. Each *cycle* (attempt to provision a new server) waits for
//! a slot, and stores it in the server's *record*. An *orphan* is a slot that no record names, which any
//! instance frees after a while.
//!
//! Each slot is one message, as for every Choria governor. A busy instance takes a *block*: slots for the
//! cycles that wait, and spare ones for the next second. Far below the limit, it takes them whatever other
//! instances do meanwhile, and works out from their numbers whether it may use them.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use super::brake::Clearance;
use super::{ClearedRequest, POLL_IDLE, Staging};
use crate::link::GovernorUsage;
use crate::rollout::records::RolloutState;
use crate::rollout::records::bucket::SharedStore;

/// Maximum number of waiting cycles in a block, and of its spare slots.
const BLOCK: usize = 64;
/// Spare slots take at most this fraction of the free ones, so that other instances don't wait for them.
const SPARE_SHARE: usize = 8;
/// The limit is far away while this many blocks would fit below it.
const AMPLE_BLOCKS: usize = 4;
/// Spare slots are freed after this time, long before another instance takes them for orphans.
const SPARE_FOR: Duration = Duration::from_secs(1);
/// A slot that no record has named for this long was left by an instance that ended.
const ORPHANED_AFTER: Duration = Duration::from_secs(10);
/// Maximum number of orphans that are freed in one round.
const MAX_ORPHANS: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TakenSlot {
    number: u64,
    /// At most this many slots were in use when it was taken. It is only good for a higher limit.
    ahead: usize,
}

impl TakenSlot {
    /// `used` slots were counted when `last` was the latest. All that were taken since are assumed to be in
    /// use.
    fn new(number: u64, used: usize, last: u64) -> Self {
        // A lower number comes from a new governor, about which the count says nothing.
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
pub struct GovernorState {
    /// Slots that this instance is to free.
    pub to_free: Vec<u64>,
    /// Slots in use at the last count.
    pub used: usize,
    counted_at: Option<Instant>,
    /// Since when the governor has had more slots than the records, and its last slot then.
    surplus: Option<(Instant, u64)>,
    /// Servers have held slots since the last count without any. Their instances may have left others behind.
    was_busy: bool,
    /// The slot after the last one that was freed as an orphan.
    swept_until: u64,
    spare: VecDeque<TakenSlot>,
    /// When the latest block was requested, and its size. `None` once its spare slots are too old.
    block: Option<(Instant, usize)>,
}

impl GovernorState {
    fn release_spare(&mut self) {
        self.to_free.extend(self.spare.drain(..).map(|slot| slot.number));
    }

    /// The next spare slot. Releases them all instead if they are too old.
    fn next_spare(&mut self) -> Option<TakenSlot> {
        let is_too_old = self.block.is_some_and(|(requested_at, _)| requested_at.elapsed() >= SPARE_FOR);
        if is_too_old {
            self.block = None;
            self.release_spare();
        }
        self.spare.front().copied()
    }

    /// Blocks grow while each is used up in time. `room` is the number of slots that stay free without spare
    /// ones.
    fn spare_wanted(&self, room: usize) -> usize {
        let demand = self.block.map_or(0, |(_, size)| size);
        demand.min(room / SPARE_SHARE).min(BLOCK)
    }

    /// Whether to count although no cycle needs it: at the start, and while there may be orphans.
    fn is_count_due(&self, held: usize) -> bool {
        let may_have_orphans = self.used > held || (self.was_busy && held == 0);
        self.counted_at.is_none_or(|at| may_have_orphans && at.elapsed() >= POLL_IDLE)
    }

    /// Plans to free the slots from the oldest one up to `last`, unless servers hold them.
    fn sweep(&mut self, oldest: u64, last: u64, held: &HashSet<u64>) {
        // Most slots after that of a slow server were freed long ago, so they are only tried once.
        let first = if held.contains(&oldest) { oldest.max(self.swept_until) } else { oldest };

        for slot in (first..=last).filter(|slot| !held.contains(slot)).take(MAX_ORPHANS) {
            self.to_free.push(slot);
            self.swept_until = slot.saturating_add(1);
        }
    }
}

impl Staging {
    /// Grants spare slots and at most one new block, and frees the slots that no server holds.
    pub(super) async fn grant_shared_slots(&self, shared: &SharedStore) -> Result<(), String> {
        let mut clearances = self.shared_clearances();
        self.grant_spare_slots(&mut clearances);
        self.free_slots(shared).await?;

        if !self.needs_count(&clearances) {
            return Ok(());
        }

        let usage = self.count_governor(shared).await?;
        self.grant_block(shared, usage).await
    }

    /// The *clearance* of each version of the site's rules for which cycles wait: a limit of slots, a pause,
    /// or one trial server during a pause. There are none while this instance may be ignorant of a pause.
    fn shared_clearances(&self) -> BTreeMap<String, Clearance> {
        let is_current = self.records.lock().is_current();
        if is_current { self.sort_out_requests() } else { BTreeMap::new() }
    }

    fn grant_spare_slots(&self, clearances: &mut BTreeMap<String, Clearance>) {
        let state = &mut *self.records.lock();

        while let Some(slot) = state.governor.next_spare() {
            let used = slot.ahead.max(state.records.slots().len());
            let Some(cleared) = state.staging.next_request(clearances, used) else { break };

            state.governor.spare.pop_front();
            self.grant_slot(state, cleared, slot.number);
        }
    }

    async fn free_slots(&self, shared: &SharedStore) -> Result<(), String> {
        let slots = self.records.lock().governor.to_free.clone();
        shared.free_slots(&slots).await?;

        self.records.lock().governor.to_free.drain(..slots.len());
        Ok(())
    }

    fn needs_count(&self, clearances: &BTreeMap<String, Clearance>) -> bool {
        let state = &mut *self.records.lock();
        let held = state.records.slots().len();
        state.governor.was_busy |= held > 0;

        // If the records alone reach the limit, the governor can't permit more.
        let is_slot_wanted = state.staging.first_cleared(clearances, held).is_some();
        let needs_block = is_slot_wanted && state.governor.spare.is_empty();
        needs_block || state.bucket.governor_error.is_some() || state.governor.is_count_due(held)
    }

    /// Counts the slots, and plans to free those that no server holds, whoever took them.
    async fn count_governor(&self, shared: &SharedStore) -> Result<GovernorUsage, String> {
        let usage = shared.usage().await?;

        let RolloutState { records, bucket, governor, .. } = &mut *self.records.lock();
        governor.used = usage.messages.saturating_sub(governor.spare.len());
        governor.counted_at = Some(Instant::now());
        governor.was_busy = records.slots().len() > 0;

        // A surplus over the records may be slots whose records are still on their way. So only the slots
        // that existed when it began are swept, and only if it lasts for `ORPHANED_AFTER`.
        let has_surplus = bucket.is_read && governor.used > records.slots().len();
        if !has_surplus {
            governor.surplus = None;
            return Ok(usage);
        }

        // After a long time without a count, the surplus may have ended, and this may be a new governor.
        let ongoing = governor.surplus.filter(|(since, _)| since.elapsed() <= 2 * ORPHANED_AFTER);
        let (since, last) = ongoing.unwrap_or((Instant::now(), usage.last_seq));
        if since.elapsed() > ORPHANED_AFTER {
            governor.surplus = None;
            governor.sweep(usage.first_seq, last, &records.slots().collect());
        } else {
            governor.surplus = Some((since, last));
        }
        Ok(usage)
    }

    /// Takes a block from the governor, and grants its slots to the requests that have a clearance.
    async fn grant_block(&self, shared: &SharedStore, usage: GovernorUsage) -> Result<(), String> {
        // A slot only counts as free once this instance also knows what became of its server.
        let used = self.records.lock().records.slots().len().max(usage.messages);
        let mut clearances = self.shared_clearances();
        self.grant_spare_slots(&mut clearances);

        let requests = self.take_cleared(&mut clearances, used);
        // A trial server has no limit. It counts as 0 here, so that its block has no spare slots.
        let Some(limit) = requests.iter().map(|cleared| cleared.limit.unwrap_or(0)).min() else {
            return Ok(());
        };
        let room = limit.saturating_sub(used);
        let size = self.begin_block(requests.len(), room);

        // Close to the limit, each request names the number before its own, so that it fails instead of
        // taking a slot too many.
        let is_tight = room < AMPLE_BLOCKS * size;
        let take = |(index, previous): (usize, u64)| {
            let host = requests.get(index).map(|cleared| cleared.request.host.as_str());
            shared.take_slot(host.unwrap_or(&self.settings.identity), is_tight.then_some(previous))
        };
        let results = join_all((0..size).zip(usage.last_seq..).map(take)).await;

        let slots = results.iter().map(|result| match result {
            Ok(Some(number)) => Some(TakenSlot::new(*number, used, usage.last_seq)),
            Ok(None) | Err(_) => None,
        });
        self.distribute(requests, slots);

        // An error is only returned now, so that the slots that were taken are not left behind.
        for result in results {
            result?;
        }
        Ok(())
    }

    /// Takes the requests for one block from the queue, given that `used` slots are taken already.
    fn take_cleared(&self, clearances: &mut BTreeMap<String, Clearance>, used: usize) -> Vec<ClearedRequest> {
        let mut requests = Vec::new();
        while requests.len() < BLOCK {
            let next = self.records.lock().staging.next_request(clearances, used + requests.len());
            let Some(cleared) = next else { break };
            requests.push(cleared);
        }
        requests
    }

    /// Returns the size of the next block.
    fn begin_block(&self, waiting: usize, room: usize) -> usize {
        let governor = &mut self.records.lock().governor;
        let size = waiting + governor.spare_wanted(room.saturating_sub(waiting));

        governor.release_spare();
        governor.block = Some((Instant::now(), size));
        size
    }

    /// Gives each request the slot that was taken for it, and keeps the other slots as spare ones.
    fn distribute(&self, requests: Vec<ClearedRequest>, mut slots: impl Iterator<Item = Option<TakenSlot>>) {
        let state = &mut *self.records.lock();
        let mut refused = Vec::new();

        for cleared in requests {
            match slots.next().flatten() {
                Some(slot) if cleared.limit.is_none_or(|limit| slot.ahead < limit) => {
                    self.grant_slot(state, cleared, slot.number);
                }
                unusable => {
                    if let Some(slot) = unusable {
                        state.governor.to_free.push(slot.number);
                    }
                    refused.push(cleared.request);
                }
            }
        }
        state.governor.spare.extend(slots.flatten());

        // They keep their places at the front of the queue.
        for request in refused.into_iter().rev() {
            state.staging.waiting.push_front(request);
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
