//! What has happened to the site, and what its instances can't know because of that. Times are Unix
//! milliseconds.

use std::collections::BTreeSet;
use std::ops::Range;

use quartermaster_common::clock::unix_ms;

use super::deck::Kind;
use super::machines::Machine;

/// How long after an event a request that was decided before it may still arrive.
pub const IN_FLIGHT_MS: i64 = 3000;
/// How long an instance may need to reconnect, notice that its bucket is lost, and write its copy back.
const WRITE_BACK_MS: i64 = 30_000;

/// The time for which a card is in play.
#[derive(Debug, Clone, Copy)]
pub struct Spell {
    pub kind: Kind,
    pub pick: usize,
    /// Its instance or broker.
    pub target: usize,
    pub began: i64,
    pub ended: Option<i64>,
    /// False if it needs a command, and that has failed.
    pub is_in_effect: bool,
}

impl Spell {
    const fn holds_requests(&self) -> bool {
        matches!(self.kind, Kind::Freeze | Kind::InstanceCutOff | Kind::BrokerCutOff)
    }
}

#[derive(Default)]
pub struct History {
    pub all: Vec<Spell>,
}

impl History {
    pub fn present(&self) -> impl Iterator<Item = &Spell> {
        self.all.iter().filter(|spell| spell.ended.is_none())
    }

    /// The spells that have not ended before this time.
    pub fn since(&self, time: i64) -> impl Iterator<Item = &Spell> {
        self.all.iter().filter(move |spell| spell.ended.is_none_or(|ended| ended >= time))
    }

    pub fn has(&self, kind: Kind) -> bool {
        self.present().any(|spell| spell.kind == kind)
    }

    pub fn has_had(&self, kinds: &[Kind]) -> bool {
        self.all.iter().any(|spell| kinds.contains(&spell.kind))
    }

    /// Whether freezes or partitions may have held a request from `sent` until `arrived`.
    pub fn may_delay(&self, sent: i64, arrived: i64) -> bool {
        let mut held_until = sent;
        for spell in self.all.iter().filter(|spell| spell.holds_requests()) {
            if spell.began <= held_until + IN_FLIGHT_MS {
                held_until = held_until.max(spell.ended.unwrap_or(arrived));
            }
        }
        arrived <= held_until + IN_FLIGHT_MS
    }

    /// Whether the end of a freeze or partition may have released a request that arrived at this time.
    pub fn may_have_delayed(&self, arrived: i64) -> bool {
        let mut ends = self.all.iter().filter(|spell| spell.holds_requests()).filter_map(|spell| spell.ended);
        ends.any(|ended| (ended..=ended + IN_FLIGHT_MS).contains(&arrived))
    }
}

/// Which records the events have destroyed in all their copies.
#[derive(Default)]
pub struct Memory {
    /// At the end of each, the changes since its start were lost. It starts at 0 if everything was.
    pub gaps: Vec<Range<i64>>,
    /// After the loss of the buckets: the instances that have the only copies.
    keepers: BTreeSet<usize>,
    /// Since when one of them has been able to write them back.
    writable_since: i64,
}

impl Memory {
    pub fn lose_since(&mut self, time: i64) {
        self.gaps.push(time..unix_ms());
    }

    /// `holders` are the instances that have read them.
    pub fn lose_buckets(&mut self, holders: BTreeSet<usize>) {
        self.writable_since = unix_ms();
        if self.keepers.is_empty() {
            self.keepers = holders;
        }
        if self.keepers.is_empty() {
            self.lose_since(0);
        }
    }

    pub fn lose_process(&mut self, instance: usize) {
        if self.keepers.remove(&instance) && self.keepers.is_empty() {
            self.lose_since(0);
        }
    }

    /// `writers` are the instances that can use JetStream now.
    pub fn follow(&mut self, writers: &BTreeSet<usize>) {
        if self.keepers.is_disjoint(writers) {
            self.writable_since = unix_ms();
        } else if unix_ms() - self.writable_since > WRITE_BACK_MS {
            self.keepers.clear();
        }
    }

    /// Whether the instances had the record of this machine's last change at this time.
    pub fn has(&self, machine: &Machine, time: i64) -> bool {
        let last = machine.record.configured.iter().rfind(|request| request.at_ms <= time);
        let is_lost = |gap: &Range<i64>| {
            gap.end <= time
                && last.is_some_and(|last| (gap.start..gap.end + IN_FLIGHT_MS).contains(&last.at_ms))
        };
        self.keepers.is_empty() && !self.gaps.iter().any(is_lost)
    }
}
