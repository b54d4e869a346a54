//! Notices a unit that keeps ending, and that systemd starts again each time. It is running at almost any
//! moment, so only systemd's count of these restarts shows it.

use std::time::Duration;

use tokio::time::Instant;

/// How long a unit must run after such a restart to be healthy again. It is longer than the time between two
/// observations.
const RECOVERY: Duration = Duration::from_mins(2);

#[derive(Default)]
pub(super) struct CrashWatch {
    /// `NRestarts` at the last look. Any start by request resets it to 0.
    restarts: Option<u64>,
    /// When that was last seen to have grown.
    crashed_at: Option<Instant>,
}

impl CrashWatch {
    /// For a unit that has just been given a change, which earlier crashes say nothing about.
    pub const fn starting_at(restarts: u64) -> Self {
        Self { restarts: Some(restarts), crashed_at: None }
    }

    /// Takes the present count, and says whether the unit has crashed lately.
    pub fn has_crashed(&mut self, restarts: u64, now: Instant) -> bool {
        let last = self.restarts.replace(restarts);
        if restarts == 0 {
            self.crashed_at = None;
        } else if last.is_some_and(|last| last != restarts) {
            self.crashed_at = Some(now);
        }
        self.crashed_at.is_some_and(|at| now < at + RECOVERY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_crashes_count() {
        let began = Instant::now();
        let mut watch = CrashWatch::default();

        for (second, restarts, expected) in
            [(0, 7, false), (60, 8, true), (120, 8, true), (180, 8, false), (240, 9, true), (241, 0, false)]
        {
            assert_eq!(
                watch.has_crashed(restarts, began + Duration::from_secs(second)),
                expected,
                "{second}"
            );
        }
    }
}
