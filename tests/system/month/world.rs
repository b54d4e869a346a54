//! The site of a month, and what its service manager does.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;
use time::OffsetDateTime;

use super::deck::{Kind, Layout, Subject};
use super::files::Files;
use super::hazards::Hazards;
use super::machines::{Group, Machine, Machines};
use super::network::{Network, Node};
use crate::cluster::site::{Member, members};
use crate::support::eventually;
use crate::support::proxy::now_ms;
use crate::support::site::Process;

/// How long clients may need to connect again after an outage.
const AFTERMATH: Duration = Duration::from_secs(8);
/// A limit on the size of its files must not kill an instance. Reading the system's CAs is slow. All instances call
/// under one name, because the policy that rules write permits only one.
const PRELUDE: &str =
    "trap '' XFSZ; unset SSL_CERT_DIR; export SSL_CERT_FILE=/dev/null MCOLLECTIVE_CERTNAME=p1.example.net";

/// A time in which some instances or machines can't be reached.
pub struct Outage {
    pub kind: Kind,
    pub victims: BTreeSet<String>,
    pub began: Instant,
    pub ended: Option<Instant>,
}

impl Outage {
    fn is_of_network(&self) -> bool {
        self.kind.subject() != Subject::Instance || self.kind == Kind::InstanceCutOff
    }
}

pub struct World {
    pub layout: Layout,
    pub began: Instant,
    pub members: Vec<Member>,
    pub machines: Machines,
    pub network: Network,
    pub files: Files,
    /// Those that are under way or in their aftermath.
    pub outages: Vec<Outage>,
    pub hazards: Hazards,
    /// The instance that the service manager doesn't start.
    pub held_down: Option<usize>,
    /// The instance that may exit.
    pub draining: Option<usize>,
    /// When a single instance has lost its disk, and all that it knew.
    pub lost_state: Option<Instant>,
    frozen: Option<usize>,
    dir: TempDir,
}

impl World {
    pub async fn start(seed: u64, layout: Layout) -> Self {
        let instances = if layout.is_cluster() { 3 } else { 1 };
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(layout);
        let network = Network::start(layout.brokers, instances, &files.broker_tls()).await;
        let members = members(&files.site, &dir, instances, &files.yaml());
        for (number, member) in members.iter().enumerate() {
            member.connect_to(&network.urls_for(Node::Instance(number)));
        }

        let mut world = Self {
            layout,
            began: Instant::now(),
            members,
            machines: Machines::start(&files.site, &network, layout, seed).await,
            network,
            files,
            outages: Vec::new(),
            hazards: Hazards::default(),
            held_down: None,
            draining: None,
            lost_state: None,
            frozen: None,
            dir,
        };
        world.look_after();
        for member in &mut world.members {
            member.process().ready().await;
        }
        eventually("an instance works", || world.leader()).await;
        world
    }

    pub fn tell(&self, what: &str) {
        eprintln!("{:>4} s  {}  {what}", self.began.elapsed().as_secs(), OffsetDateTime::now_utc().time());
    }

    pub fn keep_files(self) -> PathBuf {
        for (number, broker) in self.network.brokers.iter().enumerate() {
            fs::write(self.dir.path().join(format!("broker{number}.log")), broker.log()).unwrap();
        }
        self.dir.keep()
    }

    pub fn instances(&self) -> BTreeSet<String> {
        self.members.iter().map(|member| member.identity.clone()).collect()
    }

    /// The instances that should answer.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Member)> {
        let all = self.members.iter().enumerate();
        all.filter(|(number, member)| member.process.is_some() && self.frozen != Some(*number))
    }

    pub fn leader(&self) -> Option<usize> {
        let works = |member: &Member| !["", "standby"].contains(&member.role().as_str());
        self.running().find(|(_, member)| works(member)).map(|(number, _)| number)
    }

    /// Whether an outage affects the instance or machine with this name.
    pub fn is_affected(&self, name: &str) -> bool {
        self.outages.iter().any(|outage| outage.victims.contains(name))
    }

    /// Whether an outage keeps it from reaching the others. Only that excuses a wrong statement.
    pub fn is_cut_off(&self, name: &str) -> bool {
        self.outages.iter().any(|outage| outage.is_of_network() && outage.victims.contains(name))
    }

    /// Switches a group off for good. A machine that came up during an outage may never have been seen serving.
    pub fn switch_off(&mut self, group: Group) {
        let outages = self.outages.iter().filter(|outage| outage.is_of_network());
        let visible_until = outages.map(|outage| outage.began).min().unwrap_or_else(Instant::now);
        self.machines.switch_off(group, visible_until);
    }

    /// Whether the instances had the facts of this machine at this time. A single one loses them with its disk.
    pub fn remembers(&self, machine: &Machine, at_ms: i64) -> bool {
        let Some(lost) = self.lost_state else { return true };
        let lost_ms = now_ms() - i64::try_from(lost.elapsed().as_millis()).unwrap();
        let mut configured = machine.record.configured.iter();
        at_ms < lost_ms || configured.any(|request| (lost_ms..at_ms).contains(&request.at_ms))
    }

    /// Whether the revision may have too few results for probes. A single instance loses them with its disk, and
    /// another policy is another revision.
    pub const fn may_be_unproven(&self) -> bool {
        self.lost_state.is_some() || self.files.rules.former_admins > 0
    }

    /// Whether this database server has another policy than the rules give.
    pub fn is_outdated(&self, name: &str) -> bool {
        self.machines.admin_policy(name) != self.files.rules.admin_policy()
    }

    pub fn end_outage(&mut self, kind: Kind) {
        for outage in self.outages.iter_mut().filter(|outage| outage.kind == kind) {
            outage.ended = Some(Instant::now());
        }
        self.tell(&format!("{kind:?} ends"));
    }

    /// Restarts all instances with another `token`.
    pub fn replace_token(&mut self, old: &str, new: &str) {
        for number in 1..=self.members.len() {
            let file = self.dir.path().join(format!("p{number}.yaml"));
            let yaml = fs::read_to_string(&file).unwrap();
            assert!(yaml.contains(old));
            fs::write(file, yaml.replace(old, new)).unwrap();
        }
        self.restart_all(Kind::OtherToken);
    }

    /// Restarts all instances with new addresses of the brokers.
    pub async fn rename_brokers(&mut self) {
        self.restart_all(Kind::AddressRetired);
        self.network.rename_brokers().await;
        for (number, member) in self.members.iter().enumerate() {
            member.connect_to(&self.network.urls_for(Node::Instance(number)));
        }
    }

    /// They start at the next [`Self::look_after`].
    fn restart_all(&mut self, kind: Kind) {
        self.members.iter_mut().for_each(Member::kill);
        let victims = self.instances();
        self.outages.push(Outage { kind, victims, began: Instant::now(), ended: Some(Instant::now()) });
    }

    /// Starts the instances that should run, and ends the aftermath of outages.
    pub fn look_after(&mut self) {
        self.outages.retain(|outage| outage.ended.is_none_or(|at| at.elapsed() < AFTERMATH));

        for (number, member) in self.members.iter_mut().enumerate() {
            if let Some(status) = member.process.as_mut().and_then(Process::exited) {
                let is_drained = self.draining.take() == Some(number) && status.success();
                assert!(is_drained, "{} has ended with {status}", member.identity);
                member.kill();
            }
            if member.process.is_none() && self.held_down != Some(number) {
                member.start_after(PRELUDE);
            }
        }
    }

    pub fn stop(&mut self, instance: usize) {
        self.members[instance].kill();
        self.held_down = Some(instance);
    }

    pub fn lose_disk(&mut self, instance: usize) {
        self.stop(instance);
        fs::remove_dir_all(self.dir.path().join(format!("p{}.own.state", instance + 1))).unwrap();
        if !self.layout.is_cluster() {
            self.lost_state = Some(Instant::now());
        }
    }

    pub fn freeze(&mut self, instance: usize, signal: Signal) {
        self.members[instance].process().signal(signal);
        self.frozen = (signal == Signal::STOP).then_some(instance);
    }
}
