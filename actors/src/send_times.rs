//! Detects a `pause` or `resume` that arrives after a newer one, so that it can be rejected. A cluster of brokers
//! delivers such old messages when a network partition ends. `ControlHandle::accept_send_time` is the only user.
//!
//! Only the times of the same sender are compared, so that one wrong clock can't block anybody else's command.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// How long a command is remembered. This limits the harm of a clock that was set back.
const REMEMBER_FOR: Duration = Duration::from_mins(5);
/// With more senders than this, the one whose last command is the oldest is forgotten.
const MAX_SENDERS: usize = 64;

/// The newest command of each recent sender, in the order of their arrival.
#[derive(Debug, Default)]
pub(crate) struct SendTimes(VecDeque<Command>);

#[derive(Debug)]
struct Command {
    who: String,
    /// Unix milliseconds, by the sender's clock.
    sent_ms: u64,
    arrived: Instant,
}

impl SendTimes {
    /// Remembers a command. Returns false instead if a later one of the same sender has arrived before it.
    pub(crate) fn accept(&mut self, who: &str, sent_ms: u64, now: Instant) -> bool {
        self.0.retain(|known| now.saturating_duration_since(known.arrived) < REMEMBER_FOR);

        let is_overtaken = self.0.iter().any(|known| known.who == who && known.sent_ms > sent_ms);
        if is_overtaken {
            return false;
        }

        self.0.retain(|known| known.who != who);
        if self.0.len() >= MAX_SENDERS {
            self.0.pop_front();
        }
        self.0.push_back(Command { who: who.to_owned(), sent_ms, arrived: now });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_clock_blocks_one_sender_for_five_minutes() {
        let mut times = SendTimes::default();
        let now = Instant::now();
        assert!(times.accept("ann", u64::MAX, now));

        assert!(times.accept("bob", 1, now));
        assert!(!times.accept("ann", 1, now + Duration::from_secs(299)));
        assert!(times.accept("ann", 1, now + Duration::from_secs(301)));
    }

    #[test]
    fn oldest_sender_is_forgotten() {
        let mut times = SendTimes::default();
        let now = Instant::now();
        for sender in 0..=MAX_SENDERS {
            assert!(times.accept(&sender.to_string(), 2, now));
        }

        assert!(!times.accept("1", 1, now));
        assert!(times.accept("0", 1, now));
    }
}
