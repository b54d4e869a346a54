//! Notices when another instance of a cluster falls silent.
//!
//! An instance that is heard gets a deadline for the next time. After that deadline it counts as missing,
//! until it is heard again or a day has passed.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// No configuration lists the instances, so one that stays away for this long counts as retired.
const MISSED_FOR: Duration = Duration::from_hours(24);
/// Beyond this number, the instance with the earliest deadline is forgotten.
const MAX_INSTANCES: usize = 64;

/// For each other instance, when it has to be heard again.
#[derive(Debug, Default)]
pub(crate) struct Attendance(Mutex<BTreeMap<String, Instant>>);

impl Attendance {
    pub fn expect_by(&self, name: &str, deadline: Instant) {
        let mut deadlines = self.0.lock();
        deadlines.insert(name.to_owned(), deadline);

        if deadlines.len() > MAX_INSTANCES
            && let Some(oldest) = deadlines.values().min().copied()
        {
            deadlines.retain(|_, deadline| *deadline != oldest);
        }
    }

    pub fn missing(&self, now: Instant) -> Vec<String> {
        let deadlines = self.0.lock();
        let is_missed = |deadline: Instant| (deadline..deadline + MISSED_FOR).contains(&now);
        deadlines.iter().filter(|(_, deadline)| is_missed(**deadline)).map(|(name, _)| name.clone()).collect()
    }
}
