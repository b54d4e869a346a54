//! Decides when the entries of each module are compared with the state. It does no I/O, and time is an
//! argument.
//!
//! While nothing changes, only the counters of the two buckets are read. Otherwise, this is compared:
//!
//! - All modules after a start, a new connection or a state that was written back, and when a bucket is new, has
//!   fewer entries or has a lower sequence number. Also about once an hour, because new entries can hide a loss
//!   from the counters.
//! - For a new version of a module, its machines that have changed or were written to, once the command has
//!   stopped writing, or after a minute.
//! - After any other write, the machines that were written to, at most about once a minute.
//! - After a repair, that module again, with backoff.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::control::state::ModuleVersion;

/// How long a command may pause before it writes a module's entries, or between two modules. It reads them
/// first, so this grows by a millisecond for `READ_PER_MILLI` entries.
const HEAD_START: Duration = Duration::from_secs(2);
const READ_PER_MILLI: u64 = 20;
/// How often the counters of the buckets are read.
const COUNT_EVERY: Duration = Duration::from_secs(3);
/// How often the streams, the archives and the registry are checked.
const STORES_EVERY: Duration = Duration::from_mins(1);
/// Writes cause one comparison of their module in this time, plus a millisecond for each entry.
const WRITES_EVERY: Duration = Duration::from_mins(1);
/// Everything is compared after this time, plus a millisecond for each entry. The counters don't show a loss
/// if as many entries were added at the same moment.
const ALL_EVERY: Duration = Duration::from_hours(1);

/// While this stays the same, the broker has lost nothing that we know of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BrokerEpoch {
    /// Changes with each new connection to the broker, which may have been restarted in between.
    pub connection: u64,
    /// When the state was last written back into a broker that had lost it.
    pub written_back_at_ms: u64,
}

/// What the broker reports about a bucket's stream. It shows writes and losses without reading any entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BucketCounters {
    /// In Unix nanoseconds.
    pub created: i128,
    pub last_sequence: u64,
    /// A deleted key leaves a marker, so this only falls by damage.
    pub entries: u64,
}

impl BucketCounters {
    const fn has_only_grown_since(&self, earlier: &Self) -> bool {
        self.created == earlier.created
            && self.last_sequence >= earlier.last_sequence
            && self.entries >= earlier.entries
    }
}

/// The counters of the bucket of assignments, and of the bucket of config values.
pub(super) type Counters = [BucketCounters; 2];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    AllMachines,
    /// The entries were right at these counters, so only what was written or declared since is compared.
    ChangesSince(Counters),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeliveryResult {
    /// Neither the entries nor the state had changed, so they were not compared.
    Unchanged,
    /// The entries matched the state.
    Right,
    /// Some entries had to be written.
    Repaired,
}

#[derive(Debug)]
struct ModuleDelivery {
    version: ModuleVersion,
    /// When a comparison is scheduled. With `None`, only writes cause one.
    due: Option<Instant>,
    /// The scheduled comparison can't rely on an earlier one.
    needs_all: bool,
    /// A command may still be writing. Two writers would make each other read everything again.
    waits_for_writer: bool,
    /// How many comparisons in a row have had to write something.
    repairs: u32,
    /// The entries were right when the buckets had these counters.
    checked_counters: Counters,
    checked_at: Instant,
    ignores_writes_until: Instant,
}

impl ModuleDelivery {
    /// `is_quiet` means that the counters have stopped changing.
    fn next_delivery(&self, counters: &Counters, is_quiet: bool, now: Instant) -> Option<Delivery> {
        // Waiting for the end of the writes saves a second comparison.
        let has_waited = is_quiet || now > self.checked_at + WRITES_EVERY;
        let may_be_written =
            self.checked_counters != *counters && has_waited && now >= self.ignores_writes_until;

        let is_due = match self.due {
            Some(at) => at <= now && (has_waited || !self.waits_for_writer),
            None => may_be_written,
        };

        let delivery = if self.needs_all {
            Delivery::AllMachines
        } else {
            Delivery::ChangesSince(self.checked_counters)
        };
        is_due.then_some(delivery)
    }
}

/// The schedule of comparisons, which `Service::reconcile_state` carries out.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// When all modules were last made due.
    last_full: Option<(BrokerEpoch, Instant)>,
    stores_checked: Option<(BrokerEpoch, Instant)>,
    counters: Counters,
    counted: Option<Instant>,
    /// When the counters were first read with their present values.
    unchanged_since: Option<Instant>,
    modules: BTreeMap<String, ModuleDelivery>,
}

#[derive(Debug)]
pub(super) struct DeliveryRound {
    /// Archives, the registry or the buckets of providers may be missing.
    pub checks_stores: bool,
    /// Each stays due until it is [`Deliveries::done`].
    pub modules: Vec<(String, Delivery)>,
}

impl Deliveries {
    /// Whether it is time to check the streams, the archives and the registry.
    pub(crate) fn needs_stores(&self, epoch: BrokerEpoch, now: Instant) -> bool {
        self.stores_checked.is_none_or(|(known, at)| known != epoch || now > at + STORES_EVERY)
    }

    /// Call this after a failed round. A bucket may be missing, so stores and counters are read again. The
    /// modules that are done stay so, because the broker may just be overloaded.
    pub(crate) const fn note_failure(&mut self) {
        self.stores_checked = None;
        self.counted = None;
    }

    pub(crate) fn needs_counters(&self, now: Instant) -> bool {
        let is_due =
            |module: &ModuleDelivery| module.waits_for_writer || module.due.is_some_and(|at| at <= now);
        self.counted.is_none_or(|at| now >= at + COUNT_EVERY) || self.modules.values().any(is_due)
    }

    pub(crate) fn note_counters(&mut self, counters: Counters, now: Instant) {
        let has_only_grown =
            counters.iter().zip(&self.counters).all(|(new, old)| new.has_only_grown_since(old));
        if !has_only_grown {
            // The broker has lost something, so the next round compares all modules.
            self.last_full = None;
        }

        if counters != self.counters || self.unchanged_since.is_none() {
            self.unchanged_since = Some(now);
        }
        self.counters = counters;
        self.counted = Some(now);
    }

    fn entries(&self) -> u64 {
        self.counters.iter().map(|bucket| bucket.entries).sum()
    }

    fn entries_per_module(&self) -> u64 {
        self.entries() / self.modules.len().max(1) as u64
    }

    fn head_start(&self) -> Duration {
        HEAD_START + Duration::from_millis(self.entries_per_module() / READ_PER_MILLI)
    }

    /// Whether the counters have stood still for longer than a command pauses.
    fn is_quiet(&self) -> bool {
        self.unchanged_since.zip(self.counted).is_some_and(|(since, last)| last >= since + self.head_start())
    }

    /// Decides what is due, given the present version of each module.
    pub(super) fn next_round(
        &mut self,
        epoch: BrokerEpoch,
        versions: BTreeMap<String, ModuleVersion>,
        now: Instant,
    ) -> DeliveryRound {
        // The first declaration changes the epoch, but nothing was lost, and its command is about to write.
        let is_connected = self.last_full.is_some_and(|(known, _)| known.connection == epoch.connection);
        let is_first_declaration = is_connected && self.modules.is_empty();

        let longest = ALL_EVERY + Duration::from_millis(self.entries());
        let is_full = self.last_full.is_none_or(|(known, at)| known != epoch || now > at + longest);
        if is_full {
            self.last_full = Some((epoch, now));
        }

        let mut round = DeliveryRound { checks_stores: is_full, modules: Vec::new() };
        if self.needs_stores(epoch, now) {
            self.stores_checked = Some((epoch, now));
            round.checks_stores = true;
        }

        let has_new_version = self.note_versions(versions, now);
        round.checks_stores |= has_new_version;

        let is_quiet = self.is_quiet();
        for (name, module) in &mut self.modules {
            if is_full && !is_first_declaration {
                module.due = Some(now);
                module.needs_all = true;
                module.waits_for_writer = false;
            }
            if let Some(delivery) = module.next_delivery(&self.counters, is_quiet, now) {
                round.modules.push((name.clone(), delivery));
            }
        }
        round
    }

    /// Schedules a comparison of each module that is new or has changed. Returns true if there is one.
    fn note_versions(&mut self, versions: BTreeMap<String, ModuleVersion>, now: Instant) -> bool {
        let head_start = self.head_start();
        self.modules.retain(|name, _| versions.contains_key(name));

        let mut has_new_version = false;
        for (name, version) in versions {
            let known = self.modules.get(&name);
            if known.is_some_and(|known| known.version == version) {
                continue;
            }

            let module = ModuleDelivery {
                version,
                due: Some(now + head_start),
                needs_all: known.is_none_or(|known| known.needs_all),
                waits_for_writer: true,
                repairs: 0,
                checked_counters: known.map_or(self.counters, |known| known.checked_counters),
                checked_at: now,
                ignores_writes_until: now,
            };
            self.modules.insert(name, module);
            has_new_version = true;
        }
        has_new_version
    }

    pub(super) fn done(&mut self, name: &str, result: DeliveryResult, now: Instant) {
        let pause = WRITES_EVERY + Duration::from_millis(self.entries_per_module());
        let Some(module) = self.modules.get_mut(name) else { return };

        // Only a comparison that writes have caused, rather than a scheduled one, begins a pause.
        if result != DeliveryResult::Unchanged && module.due.is_none() {
            module.ignores_writes_until = now + pause;
        }
        module.checked_counters = self.counters;
        module.checked_at = now;
        module.waits_for_writer = false;

        // A repair is checked, because the counters don't show if its entries are lost before they were
        // counted.
        module.needs_all = result == DeliveryResult::Repaired;
        if result == DeliveryResult::Repaired {
            let backoff = Duration::from_secs(2_u64.saturating_pow(module.repairs));
            module.due = Some(now + backoff.min(pause));
            module.repairs = module.repairs.saturating_add(1);
        } else {
            module.due = None;
            module.repairs = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Mesh {
        epoch: BrokerEpoch,
        version: u64,
        bucket: BucketCounters,
        fails: bool,
    }

    /// The seconds up to `last` at which the only module is read.
    fn reads(last: u64, event: impl Fn(u64, &mut Mesh)) -> Vec<u64> {
        let bucket = BucketCounters { created: 1, last_sequence: 500, entries: 500 };
        let mut mesh = Mesh {
            epoch: BrokerEpoch { connection: 0, written_back_at_ms: 0 },
            version: 0,
            bucket,
            fails: false,
        };
        let mut deliveries = Deliveries::default();
        let start = Instant::now();

        let is_read = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            event(*second, &mut mesh);
            if deliveries.needs_counters(now) {
                deliveries.note_counters([bucket, mesh.bucket], now);
            }

            let versions = [("app".to_owned(), (Some(mesh.version.to_string()), None, 0))];
            let is_due = !deliveries.next_round(mesh.epoch, versions.into(), now).modules.is_empty();
            if mesh.fails {
                deliveries.note_failure();
            } else if is_due {
                deliveries.done("app", DeliveryResult::Right, now);
            }
            is_due
        };
        (0..=last).filter(is_read).collect()
    }

    #[test]
    fn idle_mesh_is_read_hourly() {
        assert_eq!(reads(4_000, |_, _| {}), [0, 3_602]);
    }

    #[test]
    fn changes_and_losses_are_read() {
        let seconds = reads(200, |second, mesh| match second {
            10 => mesh.version += 1,
            20 => mesh.epoch.connection += 1,
            30 => mesh.epoch.written_back_at_ms += 1,
            42 => mesh.bucket.entries -= 1,
            51 => mesh.bucket.last_sequence -= 1,
            60 => mesh.bucket.created += 1,
            72 => mesh.bucket.last_sequence += 1,
            _ => {}
        });
        assert_eq!(seconds, [0, 13, 20, 30, 43, 52, 61, 76]);
    }

    #[test]
    fn steady_writes_are_read_each_minute() {
        assert_eq!(reads(130, |_, mesh| mesh.bucket.last_sequence += 1), [0, 61, 122]);
        assert_eq!(reads(130, |second, mesh| mesh.bucket.last_sequence = second / 12), [0, 15, 76]);
    }

    #[test]
    fn command_finishes_before_the_only_read() {
        let seconds = reads(100, |second, mesh| match second {
            10 => mesh.version += 1,
            // It pauses for a second between modules.
            11..=30 if second % 2 == 0 => mesh.bucket.last_sequence += 1,
            _ => {}
        });
        assert_eq!(seconds, [0, 33]);
    }

    #[test]
    fn first_declaration_is_left_to_its_command() {
        let mut deliveries = Deliveries::default();
        let now = Instant::now();
        deliveries.next_round(BrokerEpoch { connection: 0, written_back_at_ms: 0 }, BTreeMap::new(), now);

        let versions = [("app".to_owned(), (Some("1".to_owned()), None, 7))];
        let round =
            deliveries.next_round(BrokerEpoch { connection: 0, written_back_at_ms: 7 }, versions.into(), now);
        assert_eq!(round.modules, []);
    }

    #[test]
    fn failure_repeats_only_open_work() {
        assert_eq!(reads(100, |second, mesh| mesh.fails = second % 50 == 0), [0, 1]);
    }
}
