//! Detects clock skew: the `Discoverer` compares the timestamp in each server's startup event with this instance's
//! clock.
//!
//! A server with too much skew ignores our requests, so the event is the only clue. Events can be forged, so the
//! result (`model/skew_table.rs`) is only shown to operators, and no decision depends on it.

use std::sync::Arc;

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::Discoverer;
use crate::model::clock_skew::ClockSkew;
use crate::model::skew_table::ClockSkews;

impl Discoverer {
    /// Makes the actor add the servers to `skews` whose clock is off by `ttl` seconds or more.
    ///
    /// `ttl` is the time to live of our pings, beyond which a server ignores them as expired.
    #[must_use]
    pub fn with_clock_check(mut self, skews: Arc<ClockSkews>, ttl: u32) -> Self {
        self.clock_check = Some((skews, ttl));
        self
    }

    /// Compares the time in a server's startup event with ours.
    pub(super) fn check_clock(&self, host: &Identity, timestamp: i64) {
        let Some((skews, ttl)) = &self.clock_check else { return };
        // A server leaves the table when it answers a request. A standby sends none, so its entries would go stale.
        if !self.settings.run_state.borrow().is_responsible() {
            return;
        }

        let ahead_seconds = timestamp.saturating_sub(quartermaster_common::clock::now().seconds());
        let skew = ClockSkew { host: host.clone(), ahead_seconds };
        if skews.note_start(&skew, *ttl, Instant::now().into_std()) {
            self.settings.recorder.clock_skew_seen(&skew);
        }
    }
}
