//! The machines of the month, and what happens to them.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use rand::seq::IteratorRandom as _;

use super::Month;
use super::commands::Command;
use super::deck::MachineEvent;
use super::disk::install_packages;
use super::tally::Check;

/// The length of a public key.
const KEY_LENGTH: usize = 56;

/// A machine that keeps running with keys that were revoked.
pub struct Outcast {
    pub name: String,
    pub place: String,
    /// The last change that began before the revocation was acknowledged.
    pub last_change: u32,
    pub machine: EmulatedMachines,
}

#[derive(Default)]
pub struct Machines {
    /// The members, each with the folder that contains its own.
    pub places: BTreeMap<String, String>,
    pub running: BTreeMap<String, EmulatedMachines>,
    pub removed: BTreeSet<String>,
    pub outcasts: Vec<Outcast>,
    /// The names that have had an event since the mesh last settled.
    pub events: BTreeMap<String, MachineEvent>,
    clone: Option<EmulatedMachines>,
    new_places: usize,
}

impl Machines {
    pub fn next_name(&self) -> String {
        format!("web{}", self.places.len() + self.removed.len() + 1)
    }

    /// The different files of the members that run.
    pub fn files(&self) -> BTreeSet<String> {
        self.running.values().flat_map(EmulatedMachines::files).collect()
    }

    pub fn switched_off(&self) -> Vec<String> {
        self.places.keys().filter(|name| !self.running.contains_key(*name)).cloned().collect()
    }

    fn new_place(&mut self) -> String {
        self.new_places += 1;
        format!("place{}", self.new_places)
    }
}

impl Month {
    async fn run_in(&self, place: &str, name: &str) -> EmulatedMachines {
        let folder = self.team.at(place).join(name);
        if !folder.join("root").exists() {
            install_packages(&folder, name);
        }

        for watcher in [&self.files, &self.moving, &self.motd] {
            watcher.watch(&folder);
        }
        self.team.machines_in(place, name, "").await
    }

    pub(super) async fn install(&mut self, name: &str, place: &str) {
        self.machines.places.insert(name.to_owned(), place.to_owned());
        self.switch_on(name).await;
    }

    async fn switch_on(&mut self, name: &str) {
        let machine = self.run_in(&self.machines.places[name], name).await;
        self.machines.running.insert(name.to_owned(), machine);
    }

    /// Afterwards, each member runs exactly once.
    pub(super) async fn switch_all_on(&mut self) {
        self.machines.clone = None;
        for name in self.machines.switched_off() {
            self.switch_on(&name).await;
        }
    }

    /// A member that has joined and runs, whatever the timing of this week's events was.
    fn untouched_member(&mut self) -> String {
        let untouched = self.machines.places.keys().filter(|name| !self.machines.events.contains_key(*name));
        untouched.choose(&mut self.random).unwrap().clone()
    }

    pub(super) async fn reboot_one(&mut self) {
        let name = self.untouched_member();
        self.say(&format!("  {name} reboots"));
        self.machines.running.remove(&name);
        self.switch_on(&name).await;
    }

    pub(super) async fn machine_event(&mut self, event: MachineEvent) {
        let site = self.operator();
        let name = match event {
            MachineEvent::Join => self.machines.next_name(),
            MachineEvent::Readmit => {
                let mut removed = self.machines.removed.iter();
                removed.find(|name| !self.machines.events.contains_key(*name)).unwrap().clone()
            }
            _ => self.untouched_member(),
        };
        self.say(&format!("  it is {name}"));
        self.machines.events.insert(name.clone(), event);

        match event {
            MachineEvent::Join => {
                self.carry_out(Command::plain(format!("group add web {name} --site {site}"))).await;
                self.install(&name, "first").await;
            }
            MachineEvent::SwitchOff => {
                self.machines.running.remove(&name);
                self.next_status().await;
            }
            MachineEvent::Reinstall | MachineEvent::Readmit => self.reinstall(&name, site).await,
            MachineEvent::Steal => self.steal(&name, site).await,
            MachineEvent::Clone => {
                let to = self.machines.new_place();
                let from = &self.machines.places[&name];
                self.team.sh(&format!(
                    "mkdir -p {to}/{name}; cd {from}/{name}; cp machine.nk provisioner-broker engine.creds ../../{to}/{name}"
                ));
                self.machines.clone = Some(self.run_in(&to, &name).await);
            }
        }
    }

    pub(super) async fn steal(&mut self, name: &str, site: &str) {
        self.carry_out(Command::plain(format!("remove {name} --site {site}"))).await;
        self.cast_out(name);
        self.machines.removed.insert(name.to_owned());
    }

    fn cast_out(&mut self, name: &str) {
        let place = self.machines.places.remove(name).unwrap();
        let machine = self.machines.running.remove(name).unwrap();
        self.machines.outcasts.push(Outcast {
            name: name.to_owned(),
            place,
            last_change: self.number,
            machine,
        });
    }

    /// Gives a known name to a machine with new keys. The old machine keeps running.
    async fn reinstall(&mut self, name: &str, site: &str) {
        self.recover().await;
        let place = self.machines.new_place();
        let invitation = self.team.ok(&format!("invite {name}")).await;

        // A `serve` that has just started may not answer. After five seconds, `join` asks again.
        let join = self.team.run(&format!("join --dir {place}/{name} --timeout 6s < {invitation}")).await;
        let key = join.err.split_once("--key ").map(|(_, rest)| &rest[..KEY_LENGTH]);
        let is_pending = join.code == Some(1) && key.is_some();
        self.tally.judge(Check::Members, is_pending, &format!("{name} must wait for `accept`: {join:?}"));

        self.carry_out(Command::plain(format!("accept {name} --key {} --site {site}", key.unwrap()))).await;
        let was_removed = self.machines.removed.remove(name);
        if !was_removed {
            self.cast_out(name);
        }
        self.install(name, &place).await;
    }
}
