//! The site of a month. Its faults and processes follow from the cards in play, so any of them can overlap.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::clock::unix_ms;
use tokio::time::Instant;

use super::deck::{Kind, Layout, Subject};
use super::files::Files;
use super::history::{History, Memory, Spell};
use super::machines::Machines;
use super::timing::millis;
use crate::model::broker::ELECTION;
use crate::stage::{BrokerNetwork, Fault, Stage, identity};

/// With that of a machine, it stays below the minute for which a request is valid.
pub const SKEW_SECONDS: i64 = 25;
/// How long an instance needs to read the shared records, in milliseconds.
const READ_MS: i64 = 10_000;

impl Spell {
    fn fault(&self) -> Option<Fault> {
        let target = self.target;
        Some(match self.kind {
            Kind::Freeze => Fault::Frozen(target),
            Kind::FillDisk => Fault::FullDisk(target),
            Kind::InstanceCutOff => Fault::CutOff(target),
            Kind::RepliesLost => Fault::LosesReplies(target),
            Kind::ClockSkew => Fault::Skew(target, [SKEW_SECONDS, -SKEW_SECONDS][self.pick % 2]),
            Kind::BrokerDown | Kind::BrokerLosesDisk => Fault::BrokerDown(target),
            Kind::BrokerCutOff => Fault::BrokerCutOff(target),
            Kind::AddressRetired | Kind::AddressDown => Fault::OldAddressesClosed,
            Kind::AddressReused => Fault::OldAddressesReused,
            Kind::NetworkDown => Fault::NetworkDown(BrokerNetwork::East),
            Kind::NetworkCutOff => Fault::NetworkCutOff(BrokerNetwork::East),
            _ => return None,
        })
    }

    fn holds_down(&self, instance: usize) -> bool {
        self.target == instance
            && matches!(self.kind, Kind::Kill | Kind::LoseDisk | Kind::Drain | Kind::PolicyFailover)
    }
}

pub struct World {
    pub layout: Layout,
    pub machines: Machines,
    pub stage: Box<dyn Stage>,
    pub files: Files,
    pub history: History,
    pub memory: Memory,
    /// The instances that were told to drain, and may exit.
    pub draining: BTreeSet<usize>,
    /// When an instance was last started or killed, or a fault began or ended.
    pub disturbed: Instant,
    /// The instances that were leading at the last visit.
    pub leaders: BTreeSet<usize>,
    /// When the leader of a cluster last ended without handing over.
    pub leader_died: Option<Instant>,
    /// The instances that run, and since when each has been able to read the shared records.
    running: BTreeMap<usize, Option<i64>>,
    faults: BTreeSet<Fault>,
    /// The instances and machines on brokers that have lost their peers.
    isolated: BTreeSet<String>,
}

impl World {
    pub async fn start(seed: u64, layout: Layout, files: Files, mut stage: Box<dyn Stage>) -> Self {
        Self {
            layout,
            machines: Machines::start(&files, stage.as_mut(), layout, seed).await,
            stage,
            files,
            history: History::default(),
            memory: Memory::default(),
            draining: BTreeSet::new(),
            disturbed: Instant::now(),
            leaders: BTreeSet::new(),
            leader_died: None,
            running: BTreeMap::new(),
            faults: BTreeSet::new(),
            isolated: BTreeSet::new(),
        }
    }

    /// The instances that should answer.
    pub fn awake(&self) -> impl Iterator<Item = usize> {
        self.running.keys().copied().filter(|instance| !self.faults.contains(&Fault::Frozen(*instance)))
    }

    /// Whether an instance or a broker has a fault now.
    pub fn has_outage(&self) -> bool {
        let is_outage = |spell: &Spell| matches!(spell.kind.subject(), Subject::Instance | Subject::Broker);
        self.history.present().any(is_outage) || self.history.has(Kind::LoginExpires)
    }

    /// The earliest of the present outages of the second network.
    pub fn network_outage(&self) -> Option<&Spell> {
        self.history.present().find(|spell| spell.kind.subject() == Subject::Network)
    }

    /// Whether this machine was sent to a network that the instances can't reach now.
    pub fn is_in_unreachable_network(&self, name: &str) -> bool {
        self.network_outage().is_some() && self.machines.all[name].network() == Some(BrokerNetwork::East)
    }

    /// Whether it would be sent to such a network.
    pub fn has_unreachable_destination(&self, name: &str) -> bool {
        self.network_outage().is_some() && self.files.rules.broker_for(name) == BrokerNetwork::East.url()
    }

    /// Whether the streams are electing their leaders, as they do after a broker of a cluster has left or joined.
    pub fn is_jetstream_electing(&self) -> bool {
        let changes_cluster =
            |spell: &Spell| matches!(spell.fault(), Some(Fault::BrokerDown(_) | Fault::BrokerCutOff(_)));
        self.layout.brokers > 1 && self.history.since(unix_ms() - millis(ELECTION)).any(changes_cluster)
    }

    /// Whether this instance can't hear all machines, or its shared records.
    pub fn is_cut_off(&self, instance: usize) -> bool {
        let has = |fault| self.faults.contains(&fault);
        let brokers = self.layout.brokers;
        let sound = (0..brokers)
            .filter(|broker| !has(Fault::BrokerDown(*broker)) && !has(Fault::BrokerCutOff(*broker)));
        let needed = if self.layout.is_cluster() { brokers / 2 + 1 } else { 1 };

        has(Fault::CutOff(instance))
            || has(Fault::LosesReplies(instance))
            || sound.count() < needed
            || self.history.has(Kind::LoginExpires)
            || self.isolated.contains(&identity(instance))
    }

    /// Whether the network keeps this machine from the instances.
    pub fn is_out_of_reach(&self, name: &str) -> bool {
        let machine = &self.machines.all[name];
        let is_astray =
            |spell: &Spell| spell.kind.subject() == Subject::Address && spell.kind.threatens(name, machine);
        self.isolated.contains(name)
            || self.is_in_unreachable_network(name)
            || (!machine.serves() && self.history.present().any(is_astray))
    }

    /// Whether this database server has another policy than the rules give.
    pub fn is_outdated(&self, name: &str) -> bool {
        self.machines.admin_policy(name) != self.files.rules.admin_policy()
    }

    /// Begins and repairs faults, and starts the instances that should run.
    pub fn arrange(&mut self) {
        let wanted: BTreeSet<_> = self.history.present().filter_map(Spell::fault).collect();
        for fault in (&self.faults - &wanted).into_iter().chain(&wanted - &self.faults) {
            self.stage.set(fault, wanted.contains(&fault));
            self.disturbed = Instant::now();
        }
        self.faults = wanted;

        let cut_off =
            (0..self.layout.brokers).filter(|broker| self.faults.contains(&Fault::BrokerCutOff(*broker)));
        self.isolated = cut_off.flat_map(|broker| self.stage.clients_of(broker)).collect();

        for instance in 0..self.layout.instances() {
            self.keep_running(instance);
        }

        let writers: BTreeSet<_> = self.awake().filter(|instance| !self.is_cut_off(*instance)).collect();
        for instance in &writers {
            self.running.get_mut(instance).unwrap().get_or_insert_with(unix_ms);
        }
        self.memory.follow(&writers);
    }

    /// What a service manager does.
    fn keep_running(&mut self, instance: usize) {
        if let Some(is_success) = self.stage.exited(instance) {
            assert!(is_success && self.draining.contains(&instance), "{} has exited", identity(instance));
            self.leaders.remove(&instance);
            self.kill(instance);
        }

        let is_held_down = self.history.present().any(|spell| spell.holds_down(instance));
        if !is_held_down && !self.running.contains_key(&instance) {
            let files = self.files.of_instance(instance, self.stage.as_ref());
            self.stage.start(instance, files);
            self.disturbed = Instant::now();
            self.running.insert(instance, None);
        }
    }

    pub fn kill(&mut self, instance: usize) {
        if self.running.remove(&instance).is_none() {
            return;
        }
        self.stage.kill(instance);
        self.disturbed = Instant::now();
        self.draining.remove(&instance);
        self.memory.lose_process(instance);
        if self.leaders.remove(&instance) && self.layout.is_cluster() {
            self.leader_died = Some(Instant::now());
        }

        // No program can save anything while its disk is full, or while it is frozen afterwards.
        let is_frozen = self.faults.contains(&Fault::Frozen(instance));
        let could_save_at = if is_frozen { 0 } else { unix_ms() - 1000 };
        let was_full = self.history.since(could_save_at).any(|spell| spell.kind == Kind::FillDisk);
        // Any record may then be older than its server.
        if was_full && !self.layout.is_cluster() {
            self.memory.lose_since(0);
        }
    }

    pub fn kill_all(&mut self) {
        (0..self.layout.instances()).for_each(|instance| self.kill(instance));
    }

    pub fn lose_disk(&mut self, instance: usize) {
        self.kill(instance);
        let _ = std::fs::remove_dir_all(self.files.state_of(instance));
        if !self.layout.is_cluster() {
            self.memory.lose_since(0);
        }
    }

    pub fn note_lost_buckets(&mut self) {
        let holders =
            self.running.iter().filter(|(_, since)| since.is_some_and(|since| since + READ_MS < unix_ms()));
        self.memory.lose_buckets(holders.map(|(instance, _)| *instance).collect());
    }
}
