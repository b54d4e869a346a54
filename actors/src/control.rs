//! The run state of an instance: whether it works, is paused, is on standby or is draining.
//!
//! Operators pause and drain an instance, and in a cluster the election puts it on standby. Only [`ControlHandle`]
//! changes the state. The actors read it from a watch channel before each step, so that full queues can't delay a
//! change. A server that is being reprovisioned is out of service until its attempt ends, so a pause doesn't stop
//! that attempt.
//!
//! The deadline of leadership is checked on every read, so a frozen process doesn't act as the leader when it
//! continues. The process then sends nothing more, not even the restart of a server that it has just configured;
//! the next leader finds that server again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::PausedBy;
use crate::send_times::SendTimes;

/// How long to wait until a pause is on disk.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether this instance may work. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunState {
    /// Set while paused, by an operator or because servers don't come up.
    pub paused: Option<Arc<PausedBy>>,
    /// False while another instance is the leader. Always true without an election.
    pub leading: bool,
    /// When leadership ends if it isn't renewed; `None` without an election. Checked on every read, so that a
    /// process that was suspended doesn't act as the leader before it learns that it no longer is.
    pub leading_until: Option<LeadingUntil>,
    /// Set by a stop or drain: no new hosts are accepted.
    pub draining: bool,
    /// Set when a stopping instance no longer waits for running attempts: no more helpers are started.
    pub ending: bool,
    /// Set while servers that are being reprovisioned are not configured yet. Helpers then run for those servers
    /// even during a pause.
    pub has_reprovisions: bool,
}

impl RunState {
    /// The state of a single instance that works normally.
    pub const fn working() -> Self {
        Self {
            paused: None,
            leading: true,
            leading_until: None,
            draining: false,
            ending: false,
            has_reprovisions: false,
        }
    }

    /// Whether an operator has paused the instance, or another instance is the leader.
    ///
    /// Then no attempt may start, except for a server that is being reprovisioned. The automatic
    /// pause, which begins when too many configured servers don't come into service, doesn't count: it only keeps
    /// new machines from being configured.
    pub fn is_paused(&self) -> bool {
        let is_paused_by_operator = self.paused.is_some() && !self.is_paused_automatically();
        is_paused_by_operator || !self.is_responsible()
    }

    /// Whether an attempt that has not configured its server yet must end. If the server is being reprovisioned,
    /// only the loss of leadership ends the attempt.
    pub(crate) fn stops_attempt(&self, is_reprovisioned: bool) -> bool {
        if is_reprovisioned { !self.is_responsible() } else { self.is_paused() }
    }

    /// The value of the gauge `choria_provisioner_paused`. Choria Provisioner also reports an instance on standby
    /// as paused.
    fn is_reported_as_paused(&self) -> bool {
        self.paused.is_some() || !self.is_responsible()
    }

    /// Whether no other instance is the leader.
    pub(crate) fn is_responsible(&self) -> bool {
        self.leading && !self.has_lapsed()
    }

    pub(crate) fn is_paused_automatically(&self) -> bool {
        self.paused.as_ref().is_some_and(|pause| pause.automatic)
    }

    /// Whether leadership has expired, so that another instance may be the leader. Then nothing may be sent, not
    /// even the remaining steps of an attempt between `configure` and the restart.
    pub fn has_lapsed(&self) -> bool {
        self.leading_until.as_ref().is_some_and(LeadingUntil::has_passed)
    }

    /// Whether helpers may be started.
    pub(crate) fn may_start_helpers(&self) -> bool {
        if self.ending {
            return false;
        }
        !self.is_paused() || (self.has_reprovisions && self.is_responsible())
    }

    /// Whether an attempt may be completed for a server that is between `configure` and its restart. A pause
    /// doesn't prevent that.
    pub(crate) fn may_finish_attempts(&self) -> bool {
        self.is_responsible() && !self.draining
    }

    /// Whether servers in provisioning mode are discovered and queued. That changes no server, so it continues during
    /// a pause, and shows operators which servers are waiting.
    pub(crate) fn lists_servers(&self) -> bool {
        self.is_responsible() && !self.draining
    }

    /// Whether attempts may start for new servers.
    pub fn admits(&self) -> bool {
        !self.is_paused() && !self.draining
    }
}

pub type RunStateReceiver = watch::Receiver<RunState>;

/// The deadline of a leadership that is renewed regularly. Clones share it. Uses the monotonic clock, which
/// continues while the process is stopped.
#[derive(Debug, Clone)]
pub struct LeadingUntil {
    base: Instant,
    /// Milliseconds after `base`; 0 if it was never extended.
    millis: Arc<AtomicU64>,
}

impl LeadingUntil {
    /// Creates a deadline that has already passed.
    pub fn new() -> Self {
        Self { base: Instant::now(), millis: Arc::new(AtomicU64::new(0)) }
    }

    pub fn extend(&self, until: Instant) {
        let after = until.saturating_duration_since(self.base);
        self.millis.store(u64::try_from(after.as_millis()).unwrap_or(u64::MAX), Ordering::SeqCst);
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.left().is_zero()
    }

    /// The remaining time.
    pub fn left(&self) -> Duration {
        let until = self.base + Duration::from_millis(self.millis.load(Ordering::SeqCst));
        until.saturating_duration_since(Instant::now())
    }
}

impl Default for LeadingUntil {
    fn default() -> Self {
        Self::new()
    }
}

/// Equal if both are clones of the same deadline.
impl PartialEq for LeadingUntil {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.millis, &other.millis)
    }
}

impl Eq for LeadingUntil {}

/// Changes the run state, for operators and the election. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ControlHandle {
    state: Arc<watch::Sender<RunState>>,
    recorder: Recorder,
    journal: JournalHandle,
    send_times: Arc<Mutex<SendTimes>>,
}

impl ControlHandle {
    /// A pause is stored in `journal`, so that it survives a restart of the process.
    pub fn new(state: Arc<watch::Sender<RunState>>, recorder: Recorder, journal: JournalHandle) -> Self {
        recorder.paused(state.borrow().is_reported_as_paused());
        Self { state, recorder, journal, send_times: Arc::default() }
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
            let before = state.clone();
            let was_paused = state.is_reported_as_paused();
            change(state);

            // Record this while the state is locked, so that the metrics always show the last change.
            self.recorder.draining(state.draining);
            if state.is_reported_as_paused() != was_paused {
                self.recorder.paused(!was_paused);
            }
            *state != before
        });
    }

    /// Records when `who` sent a `pause` or `resume`. Returns false if a newer command from the same sender has
    /// already arrived, so that this one must be rejected.
    pub fn accept_send_time(&self, who: &str, sent_ms: u64) -> bool {
        let mut send_times = self.send_times.lock();
        send_times.accept(who, sent_ms, Instant::now())
    }

    /// Pauses the instance at once: no new attempts start, and running ones end at their next safe point.
    ///
    /// `now` is the Unix time in seconds. Returns true when the pause is also on disk, and false if it can't be
    /// stored.
    pub async fn pause(&self, who: String, why: String, now: i64) -> bool {
        self.set_pause(Some(PausedBy { who, why, since: now, automatic: false })).await
    }

    /// Sets the automatic pause of the canary rollout with its reason, or clears it if `why` is `None`. An
    /// operator's pause is left alone.
    ///
    /// The automatic pause is not stored, because it follows from the servers' records, which say whether each came
    /// into service.
    pub(crate) fn pause_automatically(&self, why: Option<String>, since: i64) {
        let pause =
            why.map(|why| PausedBy { who: "staged provisioning".to_owned(), why, since, automatic: true });

        self.change(|state| {
            if state.paused.is_none() || state.is_paused_automatically() {
                state.paused = pause.map(Arc::new);
            }
        });
    }

    /// Sets [`RunState::has_reprovisions`], which lets servers that are being reprovisioned finish during a pause.
    pub(crate) fn set_reprovision_in_progress(&self, has_reprovisions: bool) {
        // Subscribers are not woken, because the flag is read whenever a helper is about to start.
        self.state.send_if_modified(|state| {
            state.has_reprovisions = has_reprovisions;
            false
        });
    }

    pub async fn resume(&self) -> bool {
        self.set_pause(None).await
    }

    async fn set_pause(&self, pause: Option<PausedBy>) -> bool {
        self.change(|state| state.paused = pause.clone().map(Arc::new));

        let what = if pause.is_some() { "the pause" } else { "the resume" };
        let is_saved = timeout(STORE_TIMEOUT, self.journal.pause(pause)).await.unwrap_or(false);
        if !is_saved {
            tracing::warn!("{what} could not be saved to disk, and will be lost when this instance restarts");
        }
        is_saved
    }

    /// Sets whether this instance is the leader.
    pub fn lead(&self, leading: bool) {
        self.change(|state| state.leading = leading);
    }

    /// Stops accepting new hosts. Running attempts finish.
    pub fn drain(&self) {
        self.change(|state| state.draining = true);
    }

    /// Drains, and also starts no more helpers, because the instance no longer waits for running attempts.
    pub fn end(&self) {
        self.change(|state| {
            state.draining = true;
            state.ending = true;
        });
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_standby_counts_as_paused_but_a_draining_instance_finishes_its_steps() {
        let standby = RunState { leading: false, ..RunState::working() };
        assert!(standby.is_paused() && !standby.admits());
        let draining = RunState { draining: true, ..RunState::working() };
        assert!(!draining.is_paused() && !draining.admits() && draining.may_start_helpers());
        let ending = RunState { ending: true, ..draining };
        assert!(!ending.is_paused() && !ending.admits() && !ending.may_start_helpers());
    }

    #[tokio::test(start_paused = true)]
    async fn leadership_expires_without_renewal() {
        let until = LeadingUntil::new();
        let leader = RunState { leading_until: Some(until.clone()), ..RunState::working() };
        assert!(leader.is_paused(), "it was never won");
        until.extend(Instant::now() + Duration::from_secs(45));
        assert!(!leader.is_paused() && leader.admits());
        tokio::time::advance(Duration::from_secs(44)).await;
        assert!(!leader.has_lapsed());
        until.extend(Instant::now() + Duration::from_secs(45));
        tokio::time::advance(Duration::from_secs(44)).await;
        assert!(!leader.has_lapsed());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(leader.has_lapsed() && !leader.admits() && !leader.may_start_helpers());
    }
}
