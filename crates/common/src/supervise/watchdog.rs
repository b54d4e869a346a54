//! A plain thread that ends the process if the supervisor makes no progress.
//!
//! Nothing in the process can restart the supervisor, so that is left to the service manager.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quartermaster_kit::time::rounded;
use tokio::time::Instant;

/// The heartbeat of the supervisor. Can be read from any thread without waiting.
#[derive(Debug, Clone)]
pub struct Heartbeat {
    created: Instant,
    beats: Arc<AtomicU64>,
    /// The time of the last one, in milliseconds after `created`.
    last_ms: Arc<AtomicU64>,
}

impl Heartbeat {
    pub(super) fn new() -> Self {
        Self { created: Instant::now(), beats: Arc::default(), last_ms: Arc::default() }
    }

    pub(super) fn beat(&self) {
        let now = u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_ms.store(now, Ordering::Relaxed);
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of heartbeats so far.
    pub(crate) fn beats(&self) -> u64 {
        self.beats.load(Ordering::Relaxed)
    }

    /// Time since the last heartbeat, or since the creation of this value if there was none.
    pub fn silent_for(&self) -> Duration {
        let last = Duration::from_millis(self.last_ms.load(Ordering::Relaxed));
        self.created.elapsed().saturating_sub(last)
    }
}

/// The watchdog thread. Dropping this value stops it.
#[derive(Debug)]
pub struct Watchdog {
    _disarm: mpsc::Sender<()>,
}

impl Watchdog {
    /// Checks the heartbeat at the interval `every`. After `max_missed_checks` consecutive checks without a new
    /// heartbeat, calls `on_stall` once on the watchdog thread. It should log the message and exit with an
    /// error.
    ///
    /// Counts checks instead of time, so that a process isn't ended when it wakes up after being suspended.
    pub fn start(
        heartbeat: Heartbeat,
        every: Duration,
        max_missed_checks: u32,
        on_stall: impl FnOnce(String) + Send + 'static,
    ) -> std::io::Result<Self> {
        let (disarm, disarmed) = mpsc::channel();

        std::thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            let (mut beats, mut missed) = (0, 0);
            while missed < max_missed_checks.max(1) {
                match disarmed.recv_timeout(every) {
                    Err(mpsc::RecvTimeoutError::Timeout) => {}
                    Ok(()) | Err(mpsc::RecvTimeoutError::Disconnected) => return,
                }

                let now = heartbeat.beats();
                missed = if now == beats { missed + 1 } else { 0 };
                beats = now;
            }

            on_stall(format!(
                "the main supervisor has not responded for {}",
                rounded(every * max_missed_checks)
            ));
        })?;
        Ok(Self { _disarm: disarm })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disarmed_watchdog_does_nothing() {
        let (said, heard) = mpsc::channel::<String>();
        let dog =
            Watchdog::start(Heartbeat::new(), Duration::from_hours(1), 1, move |why| said.send(why).unwrap());
        drop(dog.unwrap());
        // The thread ends and drops the sender, so the channel is disconnected without a message.
        assert!(heard.recv().is_err());
    }
}
