//! The released forms of `RosterSettings` and `RetryPolicy`, and the released constructors of the roster, which is
//! an instance's list of the servers in provisioning mode.
//!
//! These exist only for programs written against a release, so their fields and signatures must not change. They
//! convert to the current types (`living`), whose fields are documented, and delegate to them.

use std::time::Duration;

use quartermaster_runtime::internal::ReleasedForm as _;
use quartermaster_runtime::{internal_released_form, internal_released_section};

use crate::fleet::{Roster, SharedRoster};
use crate::internal as living;
use crate::journal::RestoredState;
use crate::rollout::Rollout;

/// How many servers are provisioned at once, and when.
#[derive(Debug, Clone, Copy)]
pub struct RosterSettings {
    pub interval: Duration,
    pub in_flight: usize,
    pub queue: usize,
    pub retry: RetryPolicy,
    pub silent: usize,
    pub busy: Duration,
    pub max_pending: usize,
    pub confirm_within: Duration,
}

internal_released_form! {
    RosterSettings for living::RosterSettings;
    same: interval, in_flight, queue, silent, busy, max_pending, confirm_within;
    converted: retry;
}
internal_released_section!(RosterSettings);

/// The section `retry`.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    pub first: Duration,
    pub cap: Duration,
    pub give_up_after: Option<Duration>,
}

internal_released_form! {
    RetryPolicy for living::RetryPolicy;
    same: first, cap, give_up_after;
}
internal_released_section!(RetryPolicy);

impl RetryPolicy {
    /// The delay after this many consecutive failures. `None` if the server should not be retried again.
    pub fn delay(&self, failures: u32, failing_for: Duration, random: f64) -> Option<Duration> {
        self.living().delay(failures, failing_for, random)
    }
}

impl Roster {
    pub fn new(settings: RosterSettings) -> Self {
        Self::empty(settings.living())
    }
}

impl SharedRoster {
    /// Creates an empty roster.
    pub fn new(settings: RosterSettings) -> Self {
        Self::of(Roster::new(settings))
    }

    /// Creates a roster from what the journal, the instance's file on disk, had at startup.
    pub fn restored(settings: RosterSettings, found: RestoredState, records: &Rollout, wall_ms: i64) -> Self {
        settings.living().restore(found, records, wall_ms)
    }
}
