//! Detects that another instance of a cluster has stopped responding. Leader election (`election`) and the claims
//! by which instances share work (`claim`) use it to report missing instances.
//!
//! Each time an instance is heard from, the caller sets the deadline for its next sign of life. After that deadline
//! the instance counts as missing, until it is heard from again or a day has passed. The table's size is bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// No configuration lists the instances, so an instance that is missing for this long counts as retired.
const RETIRED_AFTER: Duration = Duration::from_hours(24);
/// Beyond this number, the instance with the earliest deadline is forgotten.
const MAX_INSTANCES: usize = 64;

/// For each other instance, the deadline for its next sign of life.
#[derive(Debug, Default)]
pub(crate) struct PeerDeadlines(Mutex<BTreeMap<String, Instant>>);

impl PeerDeadlines {
    pub(crate) fn expect_by(&self, name: &str, deadline: Instant) {
        let mut deadlines = self.0.lock();
        deadlines.insert(name.to_owned(), deadline);

        if deadlines.len() > MAX_INSTANCES
            && let Some(oldest) = deadlines.values().min().copied()
        {
            deadlines.retain(|_, deadline| *deadline != oldest);
        }
    }

    pub(crate) fn missing(&self, now: Instant) -> Vec<String> {
        let deadlines = self.0.lock();
        let is_missing = |deadline: Instant| (deadline..deadline + RETIRED_AFTER).contains(&now);
        deadlines
            .iter()
            .filter(|(_, deadline)| is_missing(**deadline))
            .map(|(name, _)| name.clone())
            .collect()
    }
}
