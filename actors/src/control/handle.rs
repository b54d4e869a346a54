//! Changes the run state.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::state::{PausedBy, RunState, RunStateReceiver};
use crate::journal::{JournalHandle, StoredPause};
use crate::metrics::Recorder;

/// How long to wait until a pause is on disk.
const STORE_LIMIT: Duration = Duration::from_secs(5);

/// Changes the run state, for operators and the election. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ControlHandle {
    state: Arc<watch::Sender<RunState>>,
    recorder: Recorder,
    journal: JournalHandle,
}

impl ControlHandle {
    /// A pause is stored in `journal`, so that it survives a restart of the process.
    pub fn new(state: Arc<watch::Sender<RunState>>, recorder: Recorder, journal: JournalHandle) -> Self {
        recorder.paused(state.borrow().is_paused());
        Self { state, recorder, journal }
    }

    pub fn state(&self) -> RunState {
        self.state.borrow().clone()
    }

    /// Subscribes to changes of the run state.
    pub fn subscribe(&self) -> RunStateReceiver {
        self.state.subscribe()
    }

    fn change(&self, change: impl FnOnce(&mut RunState)) {
        self.state.send_if_modified(|state| {
            let (before, was_paused) = (state.clone(), state.is_paused());
            change(state);
            // While the state is locked, so that the metric always shows the last change.
            if state.is_paused() != was_paused {
                self.recorder.paused(!was_paused);
            }
            *state != before
        });
    }

    /// Pauses the instance: no new cycles start, and running ones end at their next safe point. `now` is the Unix time in seconds.
    /// Takes effect immediately; returns when the pause is also stored on disk.
    pub async fn pause(&self, who: String, why: String, now: i64) {
        let by = PausedBy { who: who.clone(), why: why.clone(), since: now };
        self.change(|state| state.paused = Some(Arc::new(by)));
        self.store(Some(StoredPause { who, why, since: now })).await;
    }

    pub async fn resume(&self) {
        self.change(|state| state.paused = None);
        self.store(None).await;
    }

    async fn store(&self, pause: Option<StoredPause>) {
        let what = if pause.is_some() { "the pause" } else { "the resume" };
        if !timeout(STORE_LIMIT, self.journal.pause(pause)).await.unwrap_or(false) {
            tracing::warn!("{what} is not saved on disk and will be lost at a restart");
        }
    }

    /// Sets whether this instance is the leader.
    pub fn lead(&self, leading: bool) {
        self.change(|state| state.leading = leading);
    }

    /// Stops accepting new hosts. Running cycles finish.
    pub fn drain(&self) {
        self.change(|state| state.draining = true);
    }

    /// Also starts no more helpers: the time for running cycles is over.
    pub fn end(&self) {
        self.change(|state| (state.draining, state.ending) = (true, true));
    }
}
