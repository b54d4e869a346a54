//! Plays random sequences of impostors, reinstalled machines, renewals, restarts and damaged journals against the default
//! settings. The test keeps its own record of which machine owns each name, and how often it was meant to be configured.
//! After every event, that record must agree with what the emulated machines have received.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::sleep;

use super::fleet::Fleet;
use super::names::{ATTESTS, accept_as_advised, cluster, damage_journal, is_in_state, machine};
use super::site::Site;
use super::wait::{LATER, SOON};
use crate::model::launch::simulate;
use crate::stage::Power;

/// The prefix of each name, and whether its first machine attests a host key.
const NAMES: [(&str, bool); 3] = [("web", true), ("db", false), ("app", false)];
/// Long enough for a discovery and several attempts.
const TRIES_FOR: Duration = Duration::from_mins(3);
/// Longer than the test, so that only the test switches a machine on again.
const OFF_FOR: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, Copy)]
enum Event {
    Impostor,
    ReinstallAndAccept,
    ReinstallAndForget,
    Renewal,
    Restart,
    DamagedJournal,
}

struct Owner {
    prefix: &'static str,
    machine: Fleet,
    configures: u32,
}

struct Play {
    site: Site,
    is_cluster: bool,
    random: StdRng,
    owners: Vec<Owner>,
    /// The machines that have lost a name or never had one, each with the number of configurations that it may have.
    others: Vec<(Fleet, u32)>,
}

impl Play {
    fn name(&self, owner: usize) -> String {
        self.owners[owner].machine.names[0].clone()
    }

    /// Switches the owner off, and starts another machine with its name.
    async fn intrude(&mut self, owner: usize) -> Fleet {
        self.owners[owner].machine.servers.switch(&self.name(owner), Power::Cut(Some(OFF_FOR)));
        let attestation = ATTESTS.filter(|_| self.random.random());
        let other =
            machine(&mut self.site, self.owners[owner].prefix, self.random.random(), attestation).await;

        sleep(TRIES_FOR).await;
        assert_eq!(other.configures(), 0, "another machine has got the name {}", self.name(owner));
        other
    }

    async fn impostor(&mut self, owner: usize) {
        let name = self.name(owner);
        let impostor = self.intrude(owner).await;
        impostor.power_off(&name);
        self.others.push((impostor, 0));
        self.owners[owner].machine.servers.switch(&name, Power::Restore);
    }

    async fn reinstall(&mut self, owner: usize, event: Event) {
        let name = self.name(owner);
        let replacement = self.intrude(owner).await;
        is_in_state(&self.site, &name, "pending").await;
        if matches!(event, Event::ReinstallAndAccept) {
            accept_as_advised(&self.site).await;
        } else {
            self.site.order(&format!("forget {name}")).await;
        }

        let Owner { machine, configures, .. } = &mut self.owners[owner];
        self.others.push((std::mem::replace(machine, replacement), std::mem::replace(configures, 1)));
    }

    async fn renew(&mut self, owner: usize) {
        self.site.command(&format!("reprovision {} --reason test", self.name(owner))).await;
        self.owners[owner].configures += 1;
    }

    async fn damage(&mut self, owner: usize) {
        damage_journal(&mut self.site, 0);
        self.site.launch(0);
        sleep(SOON).await;

        let is_paused = self.site.status(0).await["run_state"]["paused"].is_object();
        assert_eq!(is_paused, !self.is_cluster, "only a cluster's bucket has the state");
        self.impostor(owner).await;
        if self.is_cluster {
            return;
        }

        // What the manual tells the operator to do. The names are protected again afterwards.
        self.site.order("resume").await;
        sleep(SOON).await;
        for owner in 0..self.owners.len() {
            self.renew(owner).await;
        }
    }

    /// Waits until every owner is in service, and compares all machines with the record.
    async fn check(&self) {
        for (number, owner) in self.owners.iter().enumerate() {
            owner.machine.serves_after(LATER, owner.configures).await;
            is_in_state(&self.site, &self.name(number), "serving").await;
        }
        sleep(SOON).await;
        for (machine, configures) in &self.others {
            assert_eq!(machine.configures(), *configures, "{:?}", machine.names);
        }
    }
}

async fn play(seed: u64) {
    use Event::{DamagedJournal, Impostor, ReinstallAndAccept, ReinstallAndForget, Renewal, Restart};

    let is_cluster = seed % 2 == 1;
    let mut site = if is_cluster { cluster().await } else { Site::new(json!({})).with_journals() };
    if !is_cluster {
        site.start(0).await;
    }

    let mut owners = Vec::new();
    for (prefix, attests) in NAMES {
        let machine = machine(&mut site, prefix, 1, ATTESTS.filter(|_| attests)).await;
        owners.push(Owner { prefix, machine, configures: 1 });
    }
    let mut play = Play { site, is_cluster, random: StdRng::seed_from_u64(seed), owners, others: Vec::new() };
    play.check().await;

    let mut events = [
        Impostor,
        Impostor,
        ReinstallAndAccept,
        ReinstallAndForget,
        Renewal,
        Renewal,
        Restart,
        DamagedJournal,
    ];
    events.shuffle(&mut play.random);
    for event in events {
        let owner = play.random.random_range(0..NAMES.len());
        eprintln!("{event:?} of {}", play.name(owner));
        match event {
            Impostor => play.impostor(owner).await,
            ReinstallAndAccept | ReinstallAndForget => play.reinstall(owner, event).await,
            Renewal => play.renew(owner).await,
            Restart => play.site.restart(0).await,
            DamagedJournal => play.damage(owner).await,
        }
        play.check().await;
    }

    for owner in 0..NAMES.len() {
        play.impostor(owner).await;
        play.check().await;
    }
}

macro_rules! seeds {
    ($($name:ident: $seed:literal),*) => {
        $(#[test]
        fn $name() {
            simulate(play($seed));
        })*
    };
}

seeds!(single_0: 0, cluster_1: 1, single_2: 2, cluster_3: 3, single_4: 4, cluster_5: 5);
