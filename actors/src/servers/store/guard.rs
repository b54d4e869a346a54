//! The lock around the tracker's state, and the notifications that wake its loops.
//!
//! All code reaches the state through [`ServerStore::lock`] or [`ServerStore::lock_mut`]. While the state is changed,
//! it notes which loops are affected, and the guard of `lock_mut` wakes them when it is dropped. So no caller can
//! forget to notify a loop. Both guards hold the same mutex, which is not reentrant and must not be held across an
//! `await`.

use std::ops::{Deref, DerefMut};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::ServerStore;
use crate::servers::state::{TrackerState, Waiter};

/// The state, and one notification for each [`Waiter`].
pub(crate) struct StateLock {
    state: Mutex<TrackerState>,
    canary: Notify,
    confirmation: Notify,
    renewal: Notify,
    authorization: Notify,
    sharing: Notify,
    readers: watch::Sender<()>,
}

impl StateLock {
    pub(crate) fn new(state: TrackerState) -> Self {
        Self {
            state: Mutex::new(state),
            canary: Notify::new(),
            confirmation: Notify::new(),
            renewal: Notify::new(),
            authorization: Notify::new(),
            sharing: Notify::new(),
            readers: watch::Sender::new(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, TrackerState> {
        // This mutex is not poisoned by a panic, so the loops continue with the state as it was left. At worst, a
        // canary slot stays taken until its timeout.
        self.state.lock()
    }

    /// The signal for the loop that writes changed records to a cluster's bucket.
    pub(super) const fn sharing(&self) -> &Notify {
        &self.sharing
    }
}

/// Read access to the locked state.
pub(crate) struct StateReader<'a>(MutexGuard<'a, TrackerState>);

impl Deref for StateReader<'_> {
    type Target = TrackerState;

    fn deref(&self) -> &TrackerState {
        &self.0
    }
}

/// Write access to the locked state. Dropping it wakes the loops that the changes affect.
pub(crate) struct StateWriter<'a> {
    state: MutexGuard<'a, TrackerState>,
    state_lock: &'a StateLock,
}

impl Deref for StateWriter<'_> {
    type Target = TrackerState;

    fn deref(&self) -> &TrackerState {
        &self.state
    }
}

impl DerefMut for StateWriter<'_> {
    fn deref_mut(&mut self) -> &mut TrackerState {
        &mut self.state
    }
}

impl Drop for StateWriter<'_> {
    fn drop(&mut self) {
        for waiter in self.state.take_waiters() {
            match waiter {
                Waiter::Canary => self.state_lock.canary.notify_one(),
                Waiter::Confirmation => self.state_lock.confirmation.notify_one(),
                Waiter::Renewal => self.state_lock.renewal.notify_one(),
                Waiter::Authorization => self.state_lock.authorization.notify_one(),
                Waiter::Sharing => self.state_lock.sharing.notify_one(),
                Waiter::Readers => self.state_lock.readers.send_replace(()),
            }
        }
    }
}

impl ServerStore {
    /// Takes the lock, for reading. Readers exclude each other too.
    pub(crate) fn lock(&self) -> StateReader<'_> {
        StateReader(self.state_lock.lock())
    }

    /// Takes the lock, for changing the state.
    pub(crate) fn lock_mut(&self) -> StateWriter<'_> {
        StateWriter { state: self.state_lock.lock(), state_lock: &self.state_lock }
    }

    /// Waits until the loop that grants canary slots has work.
    ///
    /// Like the next three methods, this supports one waiter, and returns at once if there was a change since it last
    /// returned.
    pub(crate) async fn slots_changed(&self) {
        self.state_lock.canary.notified().await;
    }

    /// Waits until the loop that pings unconfirmed servers has work.
    pub(crate) async fn awaited_changed(&self) {
        self.state_lock.confirmation.notified().await;
    }

    /// Waits until the renewal loop has work.
    pub(crate) async fn schedule_changed(&self) {
        self.state_lock.renewal.notified().await;
    }

    /// Waits until the loop that sends authorization checks has work.
    pub(crate) async fn authorization_check_due(&self) {
        self.state_lock.authorization.notified().await;
    }

    /// Subscribes to all later changes of records. Any number of tasks may do so.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.state_lock.readers.subscribe()
    }
}
