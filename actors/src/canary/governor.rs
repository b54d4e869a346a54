//! Enforces the canary limit across a cluster, by taking slots from a shared Choria governor (a semaphore in
//! JetStream). Each round of `manage_slots` calls `grant_shared_slots`.
//!
//! A slot is the permission to have one unconfirmed new server, and is one message in the governor's stream. The
//! server's record stores its number. Any instance frees a slot that no record has named for a while.
//!
//! To save round trips, a busy instance takes a *block* of slots: one for each waiting attempt, and spare ones for
//! the next second, which carry the instance's name instead of a server's. Far below the limit, it takes them
//! regardless of what other instances do meanwhile, and works out from their sequence numbers whether it may use
//! them. A slot is only used if fewer slots than the revision's limit were in use when it was taken.

use std::collections::BTreeMap;

use futures::future::join_all;

use super::CanaryRollout;
use crate::broker::{GovernorError, GovernorUsage};
use crate::canary::governor_state::{BLOCK, TakenSlot};
use crate::canary::limit::Clearance;
use crate::canary::queue::GrantableRequest;
use crate::servers::state::TrackerState;
use crate::servers::store::bucket::SharedStore;

/// A block is taken without compare-and-swap while this many blocks would fit below the limit.
const AMPLE_BLOCKS: usize = 4;

impl CanaryRollout {
    /// Grants spare slots and at most one new block, and frees the slots that no server holds.
    pub(super) async fn grant_shared_slots(&self, shared: &SharedStore) -> Result<(), GovernorError> {
        let mut clearances = self.shared_clearances();
        self.grant_spare_slots(&mut clearances);
        self.free_slots(shared).await?;

        if !self.needs_count(&clearances) {
            return Ok(());
        }

        let usage = self.count_governor(shared).await?;
        self.grant_block(shared, usage).await
    }

    /// How many unconfirmed servers each revision with waiting attempts may have. Empty while this instance's copy of
    /// the bucket is not current, because it might miss a pause.
    fn shared_clearances(&self) -> BTreeMap<String, Clearance> {
        let is_current = self.store.lock().has_current_shared_state();
        if is_current { self.refresh_outdated_requests() } else { BTreeMap::new() }
    }

    /// Grants the slots that are left from earlier blocks.
    fn grant_spare_slots(&self, clearances: &mut BTreeMap<String, Clearance>) {
        let state = &mut *self.store.lock_mut();

        while let Some(slot) = state.governor.next_spare() {
            // `ahead` is the most slots that can have been in use when this one was taken.
            let used = slot.ahead.max(state.records.slots().len());
            let Some(cleared) = state.take_next_grantable(clearances, used) else { break };

            state.governor.spare.pop_front();
            self.grant_slot(state, cleared, slot.number);
        }
    }

    async fn free_slots(&self, shared: &SharedStore) -> Result<(), GovernorError> {
        let slots = self.store.lock().governor.to_free.clone();
        shared.free_slots(&slots).await?;

        self.store.lock_mut().governor.to_free.drain(..slots.len());
        Ok(())
    }

    /// Whether to read the governor's usage in this round: for a new block, after an error, or to find orphaned
    /// slots.
    fn needs_count(&self, clearances: &BTreeMap<String, Clearance>) -> bool {
        let state = &mut *self.store.lock_mut();
        let held = state.records.slots().len();
        // This makes a count due once no record holds a slot any more, to find orphans.
        state.governor.has_seen_held_slots |= held > 0;

        // If the records alone reach the limit, the governor can't permit more.
        let is_slot_wanted = state.first_grantable(clearances, held).is_some();
        let needs_block = is_slot_wanted && state.governor.spare.is_empty();
        needs_block || state.bucket.has_governor_error() || state.governor.is_count_due(held)
    }

    /// Counts the slots, and plans to free those that no server holds, whoever took them.
    async fn count_governor(&self, shared: &SharedStore) -> Result<GovernorUsage, GovernorError> {
        let usage = shared.usage().await?;

        let TrackerState { records, bucket, governor, .. } = &mut *self.store.lock_mut();
        governor.note_count(&usage, records, bucket.is_read());
        Ok(usage)
    }

    /// Takes a block from the governor, and grants its slots to the requests that have a clearance.
    async fn grant_block(&self, shared: &SharedStore, usage: GovernorUsage) -> Result<(), GovernorError> {
        // A slot may be free in the governor while a record here still names it. It counts as used until this instance
        // also knows what became of its server.
        let used = self.store.lock().records.slots().len().max(usage.messages);
        let mut clearances = self.shared_clearances();
        self.grant_spare_slots(&mut clearances);

        let requests = self.take_grantable(&mut clearances, used);
        // A probe during a pause has no limit. It counts as 0 here, so that its block has no spare slots.
        let Some(limit) = requests.iter().map(|cleared| cleared.limit.unwrap_or(0)).min() else {
            return Ok(());
        };
        let room = limit.saturating_sub(used);
        // One slot for each request, plus spare ones. The spare slots of the previous block are released.
        let size = self.store.lock_mut().governor.begin_block(requests.len(), room);

        // The slots are taken concurrently, and would get the numbers after `last_seq` if no other instance took any.
        // Close to the limit, each call names the number that it expects to follow, so that it fails instead of taking
        // one slot too many.
        let is_tight = room < AMPLE_BLOCKS * size;
        let take = |(index, previous): (usize, u64)| {
            let host = requests.get(index).map(|cleared| cleared.request.host.as_str());
            shared.take_slot(host.unwrap_or(&self.settings.identity), is_tight.then_some(previous))
        };
        let results = join_all((0..size).zip(usage.last_seq..).map(take)).await;

        let slots = results.iter().map(|result| match result {
            Ok(Some(number)) => Some(TakenSlot::new(*number, used, usage.last_seq)),
            // The governor is full, its latest slot was not the expected one, or the request has failed.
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
    fn take_grantable(
        &self,
        clearances: &mut BTreeMap<String, Clearance>,
        used: usize,
    ) -> Vec<GrantableRequest> {
        let mut requests = Vec::new();
        while requests.len() < BLOCK {
            let next = self.store.lock_mut().take_next_grantable(clearances, used + requests.len());
            let Some(cleared) = next else { break };
            requests.push(cleared);
        }
        requests
    }

    /// Gives each request the slot that was taken for it, and keeps the other slots as spare ones.
    fn distribute(
        &self,
        requests: Vec<GrantableRequest>,
        mut slots: impl Iterator<Item = Option<TakenSlot>>,
    ) {
        let state = &mut *self.store.lock_mut();
        let mut refused = Vec::new();

        for cleared in requests {
            match slots.next().flatten() {
                // Other instances may have taken slots in between, so the limit is checked again with `ahead`.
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

        // Requests without a usable slot keep their places at the front of the queue.
        for request in refused.into_iter().rev() {
            state.queue.push_front(request);
        }
    }
}
