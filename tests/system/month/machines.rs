//! The emulated machines of a month, and what is true of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quartermaster_lab::emulate::{EmulatedHistory, EmulatorSettings, FaultPlan, Fleet, ServerPhase};

use super::events::is_running;
use crate::support::proxy::now_ms;
use crate::support::site::Site;

pub const SPOT: usize = 100;
const CLONED: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    /// Some are broken, and the clocks of others are off.
    Web,
    Spot,
    /// They take longer than `confirm_within` to restart.
    Slow,
    Renamed,
    /// They never come back from their restart.
    Visitor,
    /// They are cloned.
    Original,
    Clone,
}

/// Prefix of the names, number of machines, restart time in milliseconds, and faults.
const GROUPS: [(Group, &str, usize, u64, &str); 7] = [
    (Group::Web, "web", 100, 300, "no_return=0.04,clock:30s=0.2,clock:-30s=0.2"),
    (Group::Spot, "spot", SPOT, 300, ""),
    (Group::Slow, "slow", 2, 8000, ""),
    (Group::Renamed, "old", 6, 300, ""),
    (Group::Visitor, "visitor", 24, 300, "no_return=all"),
    (Group::Original, "db", CLONED, 300, ""),
    (Group::Clone, "db", CLONED, 300, ""),
];

#[derive(Debug)]
pub struct Machine {
    pub group: Group,
    pub record: EmulatedHistory,
    /// When it was first seen in this phase with this configuration.
    pub since: Instant,
    pub is_broken: bool,
    pub has_served: bool,
    /// It was harmed and has not served since, although it may have been repaired.
    pub was_harmed: bool,
    /// It was switched off for good; true if it had been serving for a while then.
    pub retired: Option<bool>,
}

impl Machine {
    pub fn serves(&self) -> bool {
        self.record.phase == ServerPhase::Provisioned
    }

    /// Whether it has got the address of a dead broker.
    pub fn is_harmed(&self) -> bool {
        self.record.phase == ServerPhase::Vanished && !self.is_broken && self.retired.is_none()
    }

    /// The share of its credential's life that is over, in percent.
    pub fn age(&self) -> i64 {
        let Some((last, expires)) = self.record.configured.last().zip(self.record.expires) else { return 0 };
        100 * (now_ms() - last.at_ms) / (expires * 1000 - last.at_ms).max(1)
    }
}

pub struct Machines {
    /// With the number of machines that were started.
    fleets: BTreeMap<Group, (Fleet, usize)>,
    /// All that were started, except clones.
    pub all: BTreeMap<String, Machine>,
    pub clones: BTreeMap<String, EmulatedHistory>,
    /// Names of two provisioned machines. Nothing is expected of these.
    pub ambiguous: BTreeSet<String>,
}

fn name(group: Group, number: usize) -> String {
    let (_, prefix, ..) = GROUPS.iter().find(|(known, ..)| *known == group).unwrap();
    format!("{prefix}{number}.example.net")
}

impl Machines {
    pub async fn start(site: &Site, brokers: &[String], seed: u64) -> Self {
        let mut fleets = BTreeMap::new();
        for (group, prefix, count, restart_ms, faults) in GROUPS {
            let change = |settings: &mut EmulatorSettings| {
                settings.brokers = brokers.to_vec();
                settings.connections = if group == Group::Web { 3 } else { 1 };
                settings.restart_delay = Some(Duration::from_millis(restart_ms));
                settings.lock_time = Duration::from_secs(6);
                settings.faults = FaultPlan::parse(faults).unwrap();
                settings.network.server_key = None;
                settings.powered_off = true;
                settings.user = Some(("anybody".to_owned(), "anybody".to_owned()));
                settings.seed = seed + u64::from(group == Group::Clone);
            };
            fleets.insert(group, (site.servers(prefix, count, change).await, 0));
        }
        Self { fleets, all: BTreeMap::new(), clones: BTreeMap::new(), ambiguous: BTreeSet::new() }
    }

    fn fleet(&self, group: Group) -> &Fleet {
        &self.fleets[&group].0
    }

    /// Starts further machines, as far as the group has any.
    pub fn power_on(&mut self, group: Group, count: usize) {
        let (fleet, started) = self.fleets.get_mut(&group).unwrap();
        let more =
            (*started + 1..).take(count).filter(|number| fleet.power_on(&name(group, *number))).count();
        *started += more;
    }

    pub fn switch_off(&mut self, group: Group) {
        self.observe();
        for (name, machine) in self.all.iter_mut().filter(|(_, machine)| machine.group == group) {
            let is_settled = machine.serves() && machine.since.elapsed() > Duration::from_secs(15);
            machine.retired.get_or_insert(is_settled);
            assert!(self.fleets[&group].0.cut_power(name, None));
        }
    }

    /// Cuts the power of a rack with five machines.
    pub fn cut_power(&self, pick: usize, down: Duration) {
        let (fleet, started) = &self.fleets[&Group::Web];
        for number in pick..pick + 5 {
            assert!(fleet.cut_power(&name(Group::Web, number % started + 1), Some(down)));
        }
    }

    /// Starts the clone of a server, unless that is about to be called back: nobody could tell the two apart then.
    pub fn copy(&self, pick: usize) {
        let name = name(Group::Clone, pick % CLONED + 1);
        if self.all.get(&name).is_some_and(|original| original.serves() && original.age() < 20) {
            assert!(self.fleet(Group::Clone).power_on(&name));
        }
    }

    /// Switches a clone off, which was provisioned.
    pub fn give_up_name(&mut self, name: &str) {
        self.ambiguous.insert(name.to_owned());
        assert!(self.fleet(Group::Clone).cut_power(name, None));
    }

    /// What a site's configuration management does for machines that can't reach their broker.
    pub fn repair(&self) {
        for (name, machine) in self.all.iter().filter(|(_, machine)| machine.is_harmed()) {
            assert!(self.fleet(machine.group).reset(name));
        }
    }

    pub fn observe(&mut self) {
        for (group, (fleet, _)) in &self.fleets {
            for (name, server) in fleet.report().servers {
                let record = server.record;
                if record.phase == ServerPhase::Down {
                    continue;
                }
                if *group == Group::Clone {
                    self.clones.insert(name, record);
                    continue;
                }
                let machine = self.all.entry(name).or_insert_with(|| Machine {
                    group: *group,
                    record: EmulatedHistory::default(),
                    since: Instant::now(),
                    is_broken: server.faults.iter().any(|fault| fault == "NoReturn"),
                    has_served: false,
                    was_harmed: false,
                    retired: None,
                });
                if (machine.record.phase, machine.record.configures) != (record.phase, record.configures) {
                    machine.since = Instant::now();
                }
                machine.record = record;
                machine.has_served |= machine.serves();
                machine.was_harmed = machine.is_harmed() || (machine.was_harmed && !machine.serves());
            }
        }
    }

    /// The machines that have power, and would serve if they were provisioned.
    pub fn healthy(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.all.iter().filter(|(name, machine)| {
            is_running(machine.record.phase) && !machine.is_broken && !self.ambiguous.contains(*name)
        })
    }

    pub fn has_waiting_clone(&self, name: &str) -> bool {
        self.clones.get(name).is_some_and(|clone| clone.phase == ServerPhase::Provisioning)
    }

    pub fn renewals(&self) -> u32 {
        self.all.values().map(|machine| machine.record.resets).sum()
    }
}
