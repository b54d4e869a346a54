//! The emulated machines of a month, and what is true of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_lab::emulate::{
    EmulatedHistory, EmulatorSettings, FaultPlan, Fleet, ReceivedCallBack, ServerPhase,
};

use super::deck::Layout;
use super::files::{DUE_FROM, OVERDUE_AT};
use super::network::Network;
use super::rules::ADMIN_POLICY;
use crate::support::proxy::now_ms;
use crate::support::site::Site;

/// More than an instance provisions at once.
pub const SPOT: usize = 70;
pub const BRANCH: usize = 3;
pub const LEAVING: usize = 3;
/// So many database servers arrive before each change of their policy.
pub const DB_BATCH: usize = 3;
/// How long an ordinary restart and its confirmation may take.
pub const ROUND_TRIP: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    /// The clocks of some are off.
    Web,
    Spot,
    Retiring,
    /// They take longer than `confirm_within` to restart.
    Slow,
    Renamed,
    /// Their provisioning.jwt has older addresses of the brokers. Each has its own connection, and dials them after a call.
    Branch,
    /// They have a policy of their own.
    Db,
    /// A rule shuts them down.
    Leaving,
    /// These three never come back from their restart.
    BadBatch,
    Broken,
    Visitor,
    Clone,
}

/// Prefix of the names, number of machines, number of connections, and faults.
const GROUPS: [(Group, &str, usize, usize, &str); 12] = [
    (Group::Web, "web", 90, 4, "clock:30s=0.2,clock:-30s=0.2"),
    (Group::Spot, "spot", SPOT, 2, ""),
    (Group::Retiring, "legacy", 3, 2, ""),
    (Group::Slow, "slow", 3, 2, ""),
    (Group::Renamed, "old", 4, 2, ""),
    (Group::Branch, "branch", BRANCH, BRANCH, ""),
    (Group::Db, "db", 2 * DB_BATCH, 2, ""),
    (Group::Leaving, "leaving", LEAVING, 2, ""),
    (Group::BadBatch, "batch", 5, 2, "no_return=all"),
    (Group::Broken, "broken", 3, 2, "no_return=all"),
    (Group::Visitor, "visitor", 6, 2, "no_return=all"),
    // A single connection subscribes with a wildcard, so brokers don't list the clone under its name.
    (Group::Clone, "web", 90, 1, ""),
];

impl Group {
    pub fn prefix(self) -> &'static str {
        GROUPS.iter().find(|(group, ..)| *group == self).unwrap().1
    }

    pub fn name(self, number: usize) -> String {
        format!("{}{number}.example.net", self.prefix())
    }
}

/// All machines that a month may start, except the clone.
pub fn all_names() -> impl Iterator<Item = (Group, String)> {
    let groups = GROUPS.into_iter().filter(|(group, ..)| *group != Group::Clone);
    groups.flat_map(|(group, _, count, ..)| (1..=count).map(move |number| (group, group.name(number))))
}

#[derive(Debug)]
pub struct Machine {
    pub group: Group,
    pub record: EmulatedHistory,
    /// When it was first seen in this phase with this configuration.
    pub since: Instant,
    /// That was after the instances were last asked.
    pub has_changed: bool,
    pub has_served: bool,
    /// Its clone was provisioned too, so nothing is expected of its name.
    pub is_ambiguous: bool,
    /// It was switched off for good; true if instances could see it serve for a while before.
    pub retired: Option<bool>,
}

impl Machine {
    pub fn serves(&self) -> bool {
        self.record.phase == ServerPhase::Provisioned
    }

    pub const fn is_running(&self) -> bool {
        matches!(
            self.record.phase,
            ServerPhase::Provisioning | ServerPhase::Restarting | ServerPhase::Provisioned
        )
    }

    pub const fn is_broken(&self) -> bool {
        matches!(self.group, Group::BadBatch | Group::Broken | Group::Visitor)
    }

    /// Whether it is gone for good.
    pub fn is_dead(&self) -> bool {
        let is_off = matches!(self.record.phase, ServerPhase::Vanished | ServerPhase::Stopped);
        is_off && (self.is_broken() || self.retired.is_some())
    }

    /// Whether it has got the address of a dead broker.
    pub fn is_harmed(&self) -> bool {
        self.record.phase == ServerPhase::Vanished && !self.is_dead()
    }

    /// The share of its credential's life that is over, in percent.
    pub fn age(&self) -> i64 {
        let Some((last, expires)) = self.record.configured.last().zip(self.record.expires) else { return 0 };
        100 * (now_ms() - last.at_ms) / (expires * 1000 - last.at_ms).max(1)
    }

    /// Whether its moment of renewal has come, wherever in the window that lies.
    pub fn is_due(&self) -> bool {
        self.age() > OVERDUE_AT
    }

    pub fn is_overdue(&self) -> bool {
        self.serves() && self.age() > OVERDUE_AT + 5
    }

    /// Whether it needs nothing. One that was called back a moment ago is part of ordinary life.
    pub fn is_done(&self) -> bool {
        let is_in_renewal = self.is_running() && self.has_served && self.since.elapsed() < ROUND_TRIP;
        if self.serves() { !self.is_overdue() } else { is_in_renewal }
    }
}

pub struct Machines {
    /// With the number of machines that were started.
    fleets: BTreeMap<Group, (Fleet, usize)>,
    /// All that were started, except the clone.
    pub all: BTreeMap<String, Machine>,
    pub clone: Option<(String, EmulatedHistory)>,
}

impl Machines {
    pub async fn start(site: &Site, network: &Network, layout: Layout, seed: u64) -> Self {
        let mut fleets = BTreeMap::new();
        let keys = Arc::default();
        for (group, prefix, count, connections, faults) in GROUPS {
            let change = |settings: &mut EmulatorSettings| {
                let in_image = if group == Group::Branch { network.old_urls() } else { network.urls() };
                settings.network = settings.network.provisioned_at(&in_image).unwrap();
                settings.brokers = network.urls();
                settings.evidence = layout.has_admission.then_some(Duration::ZERO);
                settings.connections = connections;
                settings.restart_delay =
                    Some(Duration::from_millis(if group == Group::Slow { 8000 } else { 300 }));
                // An instance that meets a lock waits two real minutes, which no setting shortens.
                settings.lock_time = Duration::from_secs(1);
                settings.faults = FaultPlan::parse(faults).unwrap();
                settings.network.server_key = None;
                settings.powered_off = true;
                settings.user = Some(("anybody".to_owned(), "anybody".to_owned()));
                settings.seed = seed + u64::from(group == Group::Clone);
                settings.keys = Arc::clone(&keys);
            };
            fleets.insert(group, (site.servers(prefix, count, change).await, 0));
        }
        Self { fleets, all: BTreeMap::new(), clone: None }
    }

    fn fleet(&self, group: Group) -> &Fleet {
        &self.fleets[&group].0
    }

    pub fn power_on(&mut self, group: Group, count: usize) {
        let (fleet, started) = self.fleets.get_mut(&group).unwrap();
        for _ in 0..count {
            *started += 1;
            assert!(fleet.power_on(&group.name(*started)));
        }
    }

    /// The names of the machines of this group that were started last.
    pub fn latest(&self, group: Group, count: usize) -> Vec<String> {
        let (_, started) = self.fleets[&group];
        (started - count + 1..=started).map(|number| group.name(number)).collect()
    }

    pub fn set_power(&self, name: &str, is_on: bool) {
        let fleet = self.fleet(self.all[name].group);
        assert!(if is_on {
            fleet.restore_power(name)
        } else {
            fleet.cut_power(name, Some(Duration::from_hours(1)))
        });
    }

    pub fn call_backs(&self, name: &str) -> Vec<ReceivedCallBack> {
        self.fleet(self.all[name].group).call_backs(name)
    }

    pub fn admin_policy(&self, name: &str) -> String {
        self.fleet(Group::Db).policy(name, ADMIN_POLICY).expect("it has got no policy")
    }

    pub fn switch_off(&mut self, group: Group, visible_until: Instant) {
        self.observe();
        for (name, machine) in self.all.iter_mut().filter(|(_, machine)| machine.group == group) {
            let is_settled = machine.serves() && machine.since + Duration::from_secs(15) < visible_until;
            machine.retired.get_or_insert(is_settled);
            assert!(self.fleets[&group].0.cut_power(name, None));
        }
    }

    /// Cuts the power of a rack with five machines. A clone would rightly replace its original, which is spared.
    pub fn cut_power(&self, pick: usize, down: Duration) {
        let (fleet, started) = &self.fleets[&Group::Web];
        let rack = (pick..pick + 5).map(|number| Group::Web.name(number % started + 1));
        for name in rack.filter(|name| !self.has_waiting_clone(name)) {
            assert!(fleet.cut_power(&name, Some(down)));
        }
    }

    /// The web servers that have served for some seconds.
    pub fn settled(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.healthy().filter(|(name, machine)| {
            let is_settled = machine.serves() && machine.since.elapsed() > ROUND_TRIP / 2;
            machine.group == Group::Web && is_settled && !self.has_waiting_clone(name)
        })
    }

    /// Those of them that are in their window of renewal, or past it.
    pub fn coming_due(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.settled().filter(|(_, machine)| machine.age() >= DUE_FROM)
    }

    /// The one whose renewal is furthest away.
    pub fn youngest(&self) -> Option<(&String, &Machine)> {
        self.settled().min_by_key(|(_, machine)| machine.age())
    }

    pub fn start_clone(&self) {
        let (name, _) = self.youngest().unwrap();
        assert!(self.fleet(Group::Clone).power_on(name));
    }

    /// Switches the clone and its original off.
    pub fn give_up_cloned_name(&mut self) {
        let (name, _) = self.clone.as_ref().unwrap();
        for group in [Group::Clone, Group::Web] {
            assert!(self.fleet(group).cut_power(name, None));
        }
        let original = self.all.get_mut(name).unwrap();
        original.is_ambiguous = true;
        original.retired = Some(false);
    }

    pub fn has_waiting_clone(&self, name: &str) -> bool {
        self.clone.as_ref().is_some_and(|(cloned, _)| cloned == name) && !self.is_clone_gone()
    }

    pub fn is_clone_gone(&self) -> bool {
        self.clone.as_ref().is_some_and(|(_, clone)| clone.phase != ServerPhase::Provisioning)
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
                    self.clone = Some((name, record));
                    continue;
                }

                let machine = self.all.entry(name).or_insert_with(|| Machine {
                    group: *group,
                    record: EmulatedHistory::default(),
                    since: Instant::now(),
                    has_changed: true,
                    has_served: false,
                    is_ambiguous: false,
                    retired: None,
                });
                if (machine.record.phase, machine.record.configures) != (record.phase, record.configures) {
                    machine.since = Instant::now();
                    machine.has_changed = true;
                }
                if *group == Group::Leaving && record.phase == ServerPhase::Stopped {
                    machine.retired = Some(true);
                }
                machine.record = record;
                machine.has_served |= machine.serves();
            }
        }
    }

    /// The machines that have power, and would serve if they were provisioned.
    pub fn healthy(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.all.iter().filter(|(_, machine)| machine.is_running() && !machine.is_broken())
    }

    /// Whether requests have to wait, because servers that expire sooner go first.
    pub fn has_backlog(&self) -> bool {
        self.healthy().any(|(_, machine)| machine.is_overdue())
    }

    pub fn renewals(&self) -> u32 {
        self.all.values().map(|machine| machine.record.resets).sum()
    }
}
