//! The emulated machines of a month, and what is true of them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::clock::unix_ms;
use quartermaster_emulator::emulate::{
    EmulatedHistory, EmulatorSettings, FaultPlan, ReceivedReprovision, ServerPhase,
};
use tokio::time::Instant;

use super::deck::Layout;
use super::files::{Files, OVERDUE_AT};
use super::rules::{ADMIN_ONLY, ADMIN_POLICY, USE_REGO};
use super::timing::timing;
use crate::stage::{BrokerNetwork, Dialler, Power, Servers, Stage};

/// More than an instance provisions at once.
pub const SPOT: usize = 70;
pub const BRANCH: usize = 3;
pub const LEAVING: usize = 3;
/// So many database servers arrive before each change of their policy.
pub const DB_BATCH: usize = 3;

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
    /// They arrive around an outage of the second network, and only exist if there is one.
    Regional,
    /// They have a policy of their own.
    Db,
    /// A rule shuts them down.
    Leaving,
    /// They are switched off when they are called back.
    Doomed,
    /// They lose power for good when `configure` arrives.
    Fragile,
    /// These three never come back from their restart.
    BadBatch,
    Broken,
    Visitor,
    Clone,
}

/// Prefix of the names, number of machines, number of connections, and faults.
const GROUPS: [(Group, &str, usize, usize, &str); 15] = [
    (Group::Web, "web", 90, 4, "clock:30s=0.2,clock:-30s=0.2"),
    (Group::Spot, "spot", SPOT, 2, ""),
    (Group::Retiring, "legacy", 3, 2, ""),
    (Group::Slow, "slow", 3, 2, ""),
    (Group::Renamed, "old", 4, 2, ""),
    (Group::Branch, "branch", BRANCH, BRANCH, ""),
    (Group::Regional, "region", 90, 2, ""),
    (Group::Db, "db", 2 * DB_BATCH, 2, ""),
    (Group::Leaving, "leaving", LEAVING, 2, ""),
    (Group::Doomed, "doomed", 6, 2, ""),
    (Group::Fragile, "fragile", 12, 2, "vanish/configure=all"),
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

fn groups(
    has_second_network: bool,
) -> impl Iterator<Item = (Group, &'static str, usize, usize, &'static str)> {
    GROUPS.into_iter().filter(move |(group, ..)| has_second_network || *group != Group::Regional)
}

/// All machines that a month may start, except the clone.
pub fn all_names(has_second_network: bool) -> impl Iterator<Item = (Group, String)> {
    let groups = groups(has_second_network).filter(|(group, ..)| *group != Group::Clone);
    groups.flat_map(|(group, _, count, ..)| (1..=count).map(move |number| (group, group.name(number))))
}

#[derive(Debug)]
pub struct Machine {
    pub group: Group,
    pub record: EmulatedHistory,
    /// The settings that it has received last. They are empty with real programs.
    pub settings: BTreeMap<String, String>,
    /// When it was first seen in this phase with this configuration.
    pub since: Instant,
    pub has_served: bool,
    /// Its clone was provisioned too, so its record is that of two machines.
    pub is_ambiguous: bool,
    /// It was switched off for good.
    pub is_retired: bool,
    /// Every instance has said that it serves with this configuration.
    pub is_confirmed: bool,
    /// Its last call came while it was confirmed.
    pub was_confirmed: bool,
    /// Since it last served, an event has kept the site from deciding about it.
    pub has_met_failure: bool,
    /// It was configured in such a time, and its credentials end when the earlier ones did.
    pub is_rolled_back: bool,
    /// The life of its last credentials, in Unix milliseconds. Being put back doesn't begin a new one.
    life: Range<i64>,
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

    /// The network to which it was sent last. `None` while it is in provisioning mode, or was never configured.
    pub fn network(&self) -> Option<BrokerNetwork> {
        let is_configured = self.record.configures > 0 && self.record.phase != ServerPhase::Provisioning;
        is_configured.then(|| BrokerNetwork::of(&self.settings))
    }

    pub const fn is_broken(&self) -> bool {
        matches!(self.group, Group::BadBatch | Group::Broken | Group::Visitor | Group::Fragile)
    }

    /// Whether it is gone for good.
    pub fn is_dead(&self) -> bool {
        let is_off = matches!(self.record.phase, ServerPhase::Vanished | ServerPhase::Stopped);
        is_off && (self.is_broken() || self.is_retired)
    }

    /// Whether it has got the address of a dead broker.
    pub fn is_harmed(&self) -> bool {
        self.record.phase == ServerPhase::Vanished && !self.is_dead()
    }

    /// Whether it runs with a configuration that refuses every request.
    pub fn refuses_requests(&self) -> bool {
        self.serves() && self.settings.get(USE_REGO.0).is_some_and(|provider| provider == USE_REGO.1)
    }

    /// Whether it has not come back from our restart.
    pub fn is_lost(&self) -> bool {
        self.is_harmed() || (self.is_broken() && self.record.restarts > 0)
    }

    /// The share of its credential's life that is over, in percent.
    pub fn age(&self) -> i64 {
        if self.record.expires.is_none() {
            return 0;
        }
        100 * (unix_ms() - self.life.start) / (self.life.end - self.life.start).max(1)
    }

    fn follow(&mut self, record: EmulatedHistory) {
        if (self.record.phase, self.record.configures) != (record.phase, record.configures) {
            self.since = Instant::now();
        }
        if record.resets > self.record.resets {
            self.was_confirmed = self.is_confirmed;
        }
        self.is_confirmed &=
            (self.record.resets, self.record.configures) == (record.resets, record.configures);
        self.is_retired |= self.group == Group::Leaving && record.phase == ServerPhase::Stopped;

        let given = record.configured.last().zip(record.expires);
        if let Some((last, expires)) = given.filter(|_| record.configures > self.record.configures) {
            self.is_rolled_back = self.has_met_failure && expires * 1000 <= self.life.end;
            let start = if self.is_rolled_back { self.life.start } else { last.at_ms };
            self.life = start..expires * 1000;
        }

        self.record = record;
        self.has_served |= self.serves();
        self.has_met_failure &= !self.serves();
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
        let is_in_renewal =
            self.is_running() && self.has_served && self.since.elapsed() < timing().round_trip;
        if self.serves() { !self.is_overdue() && !self.is_rolled_back } else { is_in_renewal }
    }
}

pub struct Machines {
    /// With the number of machines that were started.
    fleets: BTreeMap<Group, (Box<dyn Servers>, usize)>,
    /// All that were started, except the clone.
    pub all: BTreeMap<String, Machine>,
    pub clone: Option<(String, EmulatedHistory)>,
}

impl Machines {
    pub async fn start(files: &Files, stage: &mut dyn Stage, layout: Layout, seed: u64) -> Self {
        let mut fleets = BTreeMap::new();
        let keys = Arc::default();
        for (group, prefix, count, connections, faults) in groups(layout.has_second_network) {
            let in_image =
                stage.urls(if group == Group::Branch { Dialler::OldImage } else { Dialler::Anybody });
            let settings = EmulatorSettings {
                brokers: stage.urls(Dialler::Anybody),
                tls: false,
                connections,
                identity_format: format!("{prefix}{{}}.example.net"),
                attestation: layout.has_admission.then_some(Duration::ZERO),
                restart_delay: if group == Group::Slow {
                    Some(timing().slow_restart)
                } else {
                    timing().restart
                },
                lock_time: timing().lock_time,
                faults: FaultPlan::parse(faults).unwrap(),
                powered_off: true,
                seed: seed + u64::from(group == Group::Clone),
                keys: Arc::clone(&keys),
                ..EmulatorSettings::new(files.network(&in_image), "", count)
            };
            fleets.insert(group, (stage.add_servers(settings).await, 0));
        }
        Self { fleets, all: BTreeMap::new(), clone: None }
    }

    fn fleet(&self, group: Group) -> &dyn Servers {
        self.fleets[&group].0.as_ref()
    }

    /// Starts the next machines of a group, and returns their names.
    pub fn power_on(&mut self, group: Group, count: usize) -> Vec<String> {
        let (fleet, started) = self.fleets.get_mut(&group).unwrap();
        let names: Vec<_> = (1..=count).map(|number| group.name(*started + number)).collect();
        *started += count;

        for name in &names {
            fleet.switch(name, Power::On);
            let machine = Machine {
                group,
                record: fleet.record(name),
                settings: BTreeMap::new(),
                since: Instant::now(),
                has_served: false,
                is_ambiguous: false,
                is_retired: false,
                is_confirmed: false,
                was_confirmed: false,
                has_met_failure: false,
                is_rolled_back: false,
                life: 0..0,
            };
            self.all.insert(name.clone(), machine);
        }
        names
    }

    pub fn switch(&self, name: &str, power: Power) {
        self.fleet(self.all[name].group).switch(name, power);
    }

    pub fn reprovisions(&self, name: &str) -> Vec<ReceivedReprovision> {
        self.fleet(self.all[name].group).reprovisions(name)
    }

    pub fn admin_policy(&self, name: &str) -> String {
        self.fleet(Group::Db).policy(name, ADMIN_POLICY).expect("it has got no policy")
    }

    /// Switches these machines off for good.
    pub fn retire(&mut self, is_chosen: impl Fn(&Machine) -> bool) {
        self.observe();
        for (name, machine) in self.all.iter_mut().filter(|(_, machine)| is_chosen(machine)) {
            machine.is_retired = true;
            self.fleets[&machine.group].0.switch(name, Power::Cut(None));
        }
    }

    /// Cuts the power of a rack with five machines.
    pub fn cut_power(&self, pick: usize, down: Duration) {
        let (_, started) = self.fleets[&Group::Web];
        for number in pick..pick + 5 {
            self.switch(&Group::Web.name(number % started + 1), Power::Cut(Some(down)));
        }
    }

    /// The web servers that have served for some seconds.
    pub fn settled(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.healthy().filter(|(name, machine)| {
            let is_settled = machine.serves() && machine.since.elapsed() > timing().round_trip / 2;
            machine.group == Group::Web && is_settled && self.waiting_clone() != Some(name)
        })
    }

    /// The one whose renewal is furthest away.
    pub fn youngest(&self) -> Option<(&String, &Machine)> {
        self.settled().min_by_key(|(_, machine)| machine.age())
    }

    pub fn start_clone(&mut self) {
        let name = self.youngest().map_or_else(|| Group::Web.name(1), |(name, _)| name.clone());
        self.fleet(Group::Clone).switch(&name, Power::On);
        self.clone = Some((name, EmulatedHistory::default()));
    }

    pub fn switch_off_clone(&self) {
        self.fleet(Group::Clone).switch(&self.clone.as_ref().unwrap().0, Power::Cut(None));
    }

    /// The name of the clone, while it is in provisioning mode.
    pub fn waiting_clone(&self) -> Option<&String> {
        self.clone
            .as_ref()
            .filter(|(_, clone)| clone.phase == ServerPhase::Provisioning)
            .map(|(name, _)| name)
    }

    /// What a site's configuration management does for machines that can't reach their broker or refuse requests.
    pub fn repair(&self) {
        for (name, _) in
            self.all.iter().filter(|(_, machine)| machine.is_harmed() || machine.refuses_requests())
        {
            self.switch(name, Power::Reset);
        }
    }

    /// The same for machines that were new while the rules gave them a policy that refuses every call.
    pub fn reset_locked_out(&self) {
        for name in self.all.keys().filter(|name| self.refuses_calls(name)) {
            self.switch(name, Power::Reset);
        }
    }

    pub fn refuses_calls(&self, name: &str) -> bool {
        let (file, text) = ADMIN_ONLY;
        self.all[name].group == Group::Branch
            && self.fleet(Group::Branch).policy(name, file).is_some_and(|policy| policy == text)
    }

    pub fn alter_branch(&self, change: &dyn Fn(&mut EmulatorSettings)) {
        self.fleet(Group::Branch).alter(change);
    }

    /// Changes the facts of [`Group::Branch`].
    pub fn set_large_facts(&self, are_large: bool) {
        let faults = FaultPlan::parse(if are_large { "facts=2MiB" } else { "" }).unwrap();
        self.fleet(Group::Branch).alter(&|settings| settings.faults = faults.clone());
    }

    pub fn observe(&mut self) {
        if let Some((name, record)) = &mut self.clone {
            *record = self.fleets[&Group::Clone].0.record(name);
        }

        for (name, machine) in &mut self.all {
            let fleet = &self.fleets[&machine.group].0;
            let record = fleet.record(name);
            if record.configures > machine.record.configures {
                machine.settings = fleet.configuration(name).unwrap_or_default();
            }
            machine.follow(record);

            if machine.group == Group::Doomed && machine.has_served && machine.record.resets > 0 {
                machine.is_retired = true;
                fleet.switch(name, Power::Cut(None));
            }
        }
    }

    /// The machines that have power, and would serve if they were provisioned.
    pub fn healthy(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.all.iter().filter(|(_, machine)| machine.is_running() && !machine.is_broken())
    }

    pub fn renewals(&self) -> u32 {
        self.all.values().map(|machine| machine.record.resets).sum()
    }
}
