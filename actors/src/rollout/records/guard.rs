//! The only two ways to the state: one to read it, and one to change it, which wakes whom the change concerns.

use std::ops::{Deref, DerefMut};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::Records;
use crate::rollout::state::{RolloutState, Waiter};

pub(super) struct SharedState {
    state: Mutex<RolloutState>,
    staging: Notify,
    confirmation: Notify,
    renewal: Notify,
    authorization: Notify,
    sharing: Notify,
    readers: watch::Sender<()>,
}

impl SharedState {
    pub fn new(state: RolloutState) -> Self {
        Self {
            state: Mutex::new(state),
            staging: Notify::new(),
            confirmation: Notify::new(),
            renewal: Notify::new(),
            authorization: Notify::new(),
            sharing: Notify::new(),
            readers: watch::Sender::new(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, RolloutState> {
        // After a panic, the state is still usable. At worst, a slot is held until its timeout.
        self.state.lock()
    }

    /// For the loop that writes to the bucket.
    pub const fn sharing(&self) -> &Notify {
        &self.sharing
    }
}

pub struct StateReader<'a>(MutexGuard<'a, RolloutState>);

impl Deref for StateReader<'_> {
    type Target = RolloutState;

    fn deref(&self) -> &RolloutState {
        &self.0
    }
}

pub struct StateWriter<'a> {
    state: MutexGuard<'a, RolloutState>,
    shared: &'a SharedState,
}

impl Deref for StateWriter<'_> {
    type Target = RolloutState;

    fn deref(&self) -> &RolloutState {
        &self.state
    }
}

impl DerefMut for StateWriter<'_> {
    fn deref_mut(&mut self) -> &mut RolloutState {
        &mut self.state
    }
}

impl Drop for StateWriter<'_> {
    fn drop(&mut self) {
        for waiter in self.state.take_waiters() {
            match waiter {
                Waiter::Staging => self.shared.staging.notify_one(),
                Waiter::Confirmation => self.shared.confirmation.notify_one(),
                Waiter::Renewal => self.shared.renewal.notify_one(),
                Waiter::Authorization => self.shared.authorization.notify_one(),
                Waiter::Sharing => self.shared.sharing.notify_one(),
                Waiter::Readers => self.shared.readers.send_replace(()),
            }
        }
    }
}

impl Records {
    pub fn read(&self) -> StateReader<'_> {
        StateReader(self.shared.lock())
    }

    pub fn change(&self) -> StateWriter<'_> {
        StateWriter { state: self.shared.lock(), shared: &self.shared }
    }

    /// Each of these four has one waiter, and returns at once after a change since its last call.
    pub async fn slots_changed(&self) {
        self.shared.staging.notified().await;
    }

    pub async fn awaited_changed(&self) {
        self.shared.confirmation.notified().await;
    }

    pub async fn schedule_changed(&self) {
        self.shared.renewal.notified().await;
    }

    pub async fn authorization_check_due(&self) {
        self.shared.authorization.notified().await;
    }

    /// Tells of changes of any record after this call.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.shared.readers.subscribe()
    }
}
