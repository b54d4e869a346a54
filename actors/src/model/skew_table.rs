//! Remembers the servers whose startup event shows a wrong clock, so that `status` and `host` can explain why
//! they don't answer.
//!
//! Choria drops a request whose time differs from its own by the request's TTL or more, in either direction. The
//! startup event is then all that we see of the server. Events can be forged, so this list is only for display: no
//! decision reads it, it is never stored or shared, and its size and its log lines are limited.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quartermaster_proto::choria::Identity;

use super::clock_skew::{ClockSkew, ClockSkewSummary};

/// Choria sends one event for each start, so an entry has to last until an operator looks.
const KEEP_FOR: Duration = Duration::from_hours(24);
/// When the list is full, a new server replaces the oldest.
const MAX_SERVERS: usize = 256;
/// How many servers the summary lists by name. It only counts the others.
const MAX_NAMED: usize = 3;
/// How many servers are logged within `LOG_WINDOW`.
const MAX_LOG_LINES: usize = 10;
const LOG_WINDOW: Duration = Duration::from_mins(1);

/// The table of servers with clock skew. The discovery actor adds servers, and the broker connections remove those
/// that answer.
#[derive(Debug, Default)]
pub struct ClockSkews(Mutex<SkewTable>);

#[derive(Debug, Default)]
struct SkewTable {
    servers: HashMap<Identity, SkewEntry>,
    /// For as long as the entry that was last evicted would still be listed, the summary says that its count is
    /// incomplete.
    last_evicted_start: Option<Instant>,
    /// The times of the log lines within [`LOG_WINDOW`].
    log_times: Vec<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct SkewEntry {
    /// How far the server's clock is ahead of ours. Negative if it is behind.
    ahead_seconds: i64,
    /// When we received the startup event.
    started: Instant,
}

fn is_recent(started: Instant, now: Instant) -> bool {
    now.saturating_duration_since(started) < KEEP_FOR
}

impl ClockSkews {
    fn table(&self) -> MutexGuard<'_, SkewTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a startup event, which replaces the server's earlier one. `ttl` is that of our pings, in seconds.
    /// Returns whether the skew is to be logged.
    pub(crate) fn note_start(&self, skew: &ClockSkew, ttl: u32, now: Instant) -> bool {
        let table = &mut *self.table();
        let earlier = table.servers.remove(&skew.host);
        if skew.ahead_seconds.unsigned_abs() < u64::from(ttl) {
            return false;
        }

        table.make_room();
        let entry = SkewEntry { ahead_seconds: skew.ahead_seconds, started: now };
        table.servers.insert(skew.host.clone(), entry);

        // The same event can arrive on several connections.
        let is_already_listed = earlier.is_some_and(|earlier| is_recent(earlier.started, now));
        !is_already_listed && table.take_log_line(now)
    }

    /// Removes a server that has answered a request, because its clock is evidently within the TTL.
    pub(crate) fn note_answer(&self, host: &Identity) {
        self.table().servers.remove(host);
    }

    pub fn of(&self, host: &Identity, now: Instant) -> Option<ClockSkew> {
        let entry = self.table().servers.get(host).copied().filter(|entry| is_recent(entry.started, now))?;
        Some(ClockSkew { host: host.clone(), ahead_seconds: entry.ahead_seconds })
    }

    pub fn summary(&self, now: Instant) -> ClockSkewSummary {
        let table = self.table();
        let mut recent: Vec<_> =
            table.servers.iter().filter(|(_, entry)| is_recent(entry.started, now)).collect();
        recent.sort_by_key(|(host, entry)| (Reverse(entry.started), *host));

        let latest = recent.iter().take(MAX_NAMED);
        ClockSkewSummary {
            hosts: recent.len(),
            is_truncated: table.last_evicted_start.is_some_and(|started| is_recent(started, now)),
            latest: latest
                .map(|(host, entry)| ClockSkew { host: (*host).clone(), ahead_seconds: entry.ahead_seconds })
                .collect(),
        }
    }
}

impl SkewTable {
    fn make_room(&mut self) {
        if self.servers.len() < MAX_SERVERS {
            return;
        }

        let oldest = self.servers.iter().min_by_key(|(host, entry)| (entry.started, *host));
        if let Some(host) = oldest.map(|(host, _)| host.clone()) {
            self.last_evicted_start = self.servers.remove(&host).map(|entry| entry.started);
        }
    }

    fn take_log_line(&mut self, now: Instant) -> bool {
        self.log_times.retain(|at| now.saturating_duration_since(*at) < LOG_WINDOW);

        let has_room = self.log_times.len() < MAX_LOG_LINES;
        if has_room {
            self.log_times.push(now);
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn skew(name: &str, ahead_seconds: i64) -> ClockSkew {
        ClockSkew { host: name.parse().unwrap(), ahead_seconds }
    }

    #[test]
    fn skew_counts_from_the_ttl_in_both_directions() {
        let now = Instant::now();
        for (ahead, ttl, expected) in [
            (0, 60, None),
            (59, 60, None),
            (-59, 60, None),
            (60, 60, Some("1 min ahead")),
            (-75, 60, Some("75 s behind")),
            (119, 60, Some("2 min ahead")),
            (-7201, 60, Some("2 h behind")),
            (120, 300, None),
        ] {
            let (skews, event) = (ClockSkews::default(), skew("web1", ahead));

            assert_eq!(skews.note_start(&event, ttl, now), expected.is_some(), "{ahead}");
            assert_eq!(skews.of(&event.host, now).map(|skew| skew.amount()).as_deref(), expected);
        }

        assert!(skew("web1", i64::MIN).amount().ends_with("behind"));
        assert!(skew("web1", i64::MAX).amount().ends_with("ahead"));
    }

    #[test]
    fn note_ends_with_an_answer_a_correct_start_or_after_a_day() {
        let (skews, now) = (ClockSkews::default(), Instant::now());
        let [answers, restarts, silent] = ["a", "b", "c"].map(|name| skew(name, 600));
        for event in [&answers, &restarts, &silent] {
            skews.note_start(event, 60, now);
        }

        skews.note_answer(&answers.host);
        skews.note_start(&skew("b", 1), 60, now);
        assert_eq!(skews.summary(now + Duration::from_hours(23)).latest, std::slice::from_ref(&silent));

        let next_day = now + Duration::from_hours(24);
        assert_eq!(skews.summary(next_day), ClockSkewSummary::default());
        assert_eq!(skews.of(&silent.host, next_day), None);
    }

    #[test]
    fn flood_is_bounded_in_memory_names_and_log_lines() {
        let (skews, start) = (ClockSkews::default(), Instant::now());
        let is_logged = |number: u64| {
            skews.note_start(&skew(&format!("n{number}"), 600), 60, start + Duration::from_millis(number))
        };

        assert!(is_logged(0) && !is_logged(0));
        assert_eq!((1..1000).filter(|number| is_logged(*number)).count(), 9);

        let latest = ["n999", "n998", "n997"].map(|name| skew(name, 600)).to_vec();
        assert_eq!(skews.summary(start), ClockSkewSummary { hosts: 256, is_truncated: true, latest });
        assert!(is_logged(61_000));
    }
}
