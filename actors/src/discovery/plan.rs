//! The schedule of discovery broadcasts, as a state machine without I/O. The `Discoverer` passes it timer events,
//! requests and results, and carries out the `Effect` that it returns.
//!
//! Discoveries run at a regular interval, on request, and with exponential backoff after a failure. At most one
//! runs at a time, and all requests that arrive meanwhile are combined into one further discovery.

use std::time::{Duration, Instant};

use quartermaster_common::backoff::Backoff;

/// The delay after a failed discovery. It doubles with each further failure, up to the interval.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// After a startup event, the next discovery happens within this fraction of the interval (1/4): the event
/// may be forged, or others may have been lost.
const STARTUP_INTERVAL_DIVISOR: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiscoveryInput {
    /// The interval, or the delay after a failure, is over.
    Due,
    /// A discovery was requested, for this reason.
    Requested(&'static str),
    /// The current discovery has ended.
    Ended {
        /// Whether it was successful.
        ok: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// Start a discovery, for this reason.
    Start(&'static str),
    /// Report that a discovery was skipped because the instance is on standby or draining.
    ReportPaused,
    /// Do nothing until [`DiscoveryPlan::due`].
    Nothing,
}

/// The schedule of discoveries.
#[derive(Debug)]
pub(super) struct DiscoveryPlan {
    interval: Duration,
    is_running: bool,
    /// The reason of the first request that is waiting for a discovery.
    requested_cause: Option<&'static str>,
    failures: u32,
    last_start: Option<Instant>,
    due: Instant,
}

impl DiscoveryPlan {
    /// Schedules the first discovery immediately, then one every `interval`.
    pub(super) const fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, is_running: false, requested_cause: None, failures: 0, last_start: None, due: now }
    }

    /// When [`DiscoveryInput::Due`] is due next.
    pub(super) const fn due(&self) -> Instant {
        self.due
    }

    /// Handles the startup event of a server. Returns true if [`Self::due`] is earlier now.
    pub(crate) fn note_startup_event(&mut self) -> bool {
        let Some(last_start) = self.last_start else { return false };

        let due = last_start + self.interval / STARTUP_INTERVAL_DIVISOR;
        let is_sooner = due < self.due;
        self.due = self.due.min(due);
        is_sooner
    }

    /// Handles an input and returns what to do. `is_paused` means that no discovery may start.
    pub(super) fn handle(&mut self, input: DiscoveryInput, is_paused: bool, now: Instant) -> Effect {
        match input {
            DiscoveryInput::Due if now < self.due => return Effect::Nothing,
            DiscoveryInput::Due => {
                self.due = now + self.interval;
                if is_paused {
                    return Effect::ReportPaused;
                }
                self.requested_cause.get_or_insert("interval");
            }
            DiscoveryInput::Requested(cause) => {
                self.requested_cause.get_or_insert(cause);
            }
            DiscoveryInput::Ended { ok } => {
                self.is_running = false;
                if ok {
                    self.failures = 0;
                } else {
                    let wait = Backoff { first: RETRY_DELAY, cap: self.interval }.delay(self.failures);
                    self.failures = self.failures.saturating_add(1);
                    self.due = now + wait;
                }
            }
        }

        if self.is_running || is_paused {
            return Effect::Nothing;
        }

        let Some(cause) = self.requested_cause.take() else { return Effect::Nothing };
        self.is_running = true;
        self.last_start = Some(now);
        Effect::Start(cause)
    }
}
