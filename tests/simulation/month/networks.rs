//! The checks for a second broker network: requests stay in a server's own network, and an outage of one network
//! affects only its own servers.
//!
//! The truth is the configuration that each emulated server has received, and the requests that the model of the
//! brokers has recorded. Times are Unix milliseconds.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::clock::unix_ms;
use serde_json::Value;
use tokio::time::Instant;

use super::Month;
use super::account::{Account, Accounts};
use super::deck::{Kind, Subject};
use super::files::SECOND_NETWORK;
use super::history::{IN_FLIGHT_MS, Spell};
use super::machines::{Group, Machine};
use super::operator::Operator;
use super::tally::{Check, Tally};
use super::world::World;
use crate::stage::{BrokerNetwork, FleetRequest, identity};

/// Of so many machines with consecutive numbers, at least one belongs in each network.
pub const ARRIVALS: usize = 6;
/// An instance gives a silent connection up after three pings, 5 s apart.
const SILENCE_MS: i64 = 15_000;
/// The time in which the instances of a cluster read each other's records.
const SHARED_MS: i64 = 45_000;
/// How long an instance repeats a `configure` without a reply.
const REPEATED_MS: i64 = 120_000;

/// What is known of one machine's networks.
#[derive(Default)]
struct Placement {
    configures: u32,
    /// All networks to which it was ever sent.
    visited: BTreeSet<BrokerNetwork>,
    /// When it was last sent to another network than before.
    moved_ms: i64,
    latest: Option<BrokerNetwork>,
}

#[derive(Default)]
pub struct NetworkJudge {
    placements: BTreeMap<String, Placement>,
    /// The servers that were in order when the present outage began, or were on their way into service.
    blameless: BTreeSet<String>,
}

/// Whether the instances must have noticed this outage at this time.
fn is_noticed(outage: &Spell, world: &World, at_ms: i64) -> bool {
    let noticed_ms = outage.began + if outage.kind == Kind::NetworkCutOff { SILENCE_MS } else { 0 };
    at_ms > noticed_ms + IN_FLIGHT_MS && !world.history.may_delay(noticed_ms, at_ms)
}

/// Whether it concerns an instance, or a broker of the main network.
fn is_main_outage(spell: &Spell) -> bool {
    matches!(spell.kind.subject(), Subject::Instance | Subject::Broker) || spell.kind == Kind::LoginExpires
}

const fn name_of(network: BrokerNetwork) -> &'static str {
    if matches!(network, BrokerNetwork::East) { SECOND_NETWORK } else { "default" }
}

impl NetworkJudge {
    /// Judges each configuration and each request since the last tick.
    pub fn judge_requests(&mut self, world: &World, tally: &mut Tally) {
        if !world.layout.has_second_network {
            return;
        }

        for (name, machine) in &world.machines.all {
            let placement = self.placements.entry(name.clone()).or_default();
            if placement.configures != machine.record.configures {
                placement.configures = machine.record.configures;
                placement.note(BrokerNetwork::of(&machine.settings));
                judge_destination(world, name, machine, tally);
            }
        }

        for request in world.stage.take_requests() {
            self.judge_request(&request, world, tally);
        }
    }

    fn judge_request(&self, request: &FleetRequest, world: &World, tally: &mut Tally) {
        let name = request.server.trim_start_matches("ams-");
        let (machine, placement) = (&world.machines.all[name], &self.placements[name]);

        // An instance with an older record can't know that the server has moved.
        let may_be_unaware = request.at_ms < placement.moved_ms + SHARED_MS
            || world.history.since(request.at_ms - SHARED_MS).any(is_main_outage)
            || !world.memory.has(machine, request.at_ms);
        let is_own = placement.latest == Some(request.network)
            || (may_be_unaware && placement.visited.contains(&request.network));
        if !machine.is_ambiguous {
            tally.demand(Check::OwnNetwork, name, is_own, || {
                format!("it was sent to {:?}, but this went out: {request:?}", placement.latest)
            });
        }

        if let Some(outage) = world.network_outage().filter(|_| request.has_token) {
            let is_reckless =
                request.network == BrokerNetwork::East && is_noticed(outage, world, request.at_ms);
            tally.demand(Check::OutageObeyed, name, !is_reckless, || {
                format!("{} reprovisioned it during {:?}", request.by, outage.kind)
            });
        }
    }

    /// Compares what the instances say about the networks and their servers with the truth.
    pub fn judge_accounts(
        &mut self,
        world: &World,
        accounts: &Accounts,
        operator: &Operator,
        tally: &mut Tally,
    ) {
        if !world.layout.has_second_network {
            return;
        }
        self.follow_outage(world, accounts);

        for instance in 0..world.layout.instances() {
            let account = accounts.get(&instance).filter(|_| !world.is_cut_off(instance));
            let subject = identity(instance);
            match account.filter(|_| world.network_outage().is_some()) {
                Some(account) => {
                    let is_named = account.names_network(SECOND_NETWORK);
                    tally.demand(Check::OutageNamed, &subject, is_named, || account.summary());
                }
                None => tally.dismiss(Check::OutageNamed, &subject),
            }

            for (name, machine) in &world.machines.all {
                let is_void = machine.is_ambiguous || operator.written_off.contains(name);
                let host = account.filter(|_| !is_void).and_then(|account| account.host(name));
                self.judge_host(world, name, host, &format!("{subject} about {name}"), tally);
            }
        }
    }

    /// Keeps the servers against which nothing but the outage speaks.
    fn follow_outage(&mut self, world: &World, accounts: &Accounts) {
        let Some(outage) = world.network_outage() else {
            let is_in_order = |name: &&String| {
                let mut hosts = accounts.values().filter_map(|account| account.host(name));
                !hosts.any(is_blamed)
            };
            self.blameless = world.machines.all.keys().filter(is_in_order).cloned().collect();
            return;
        };

        for (name, machine) in &world.machines.all {
            let is_new = machine
                .record
                .configured
                .first()
                .is_some_and(|first| first.at_ms > outage.began - IN_FLIGHT_MS);
            if is_new {
                self.blameless.insert(name.clone());
            }
        }
    }

    fn judge_host(&self, world: &World, name: &str, host: Option<&Value>, subject: &str, tally: &mut Tally) {
        let machine = &world.machines.all[name];
        let is_unreachable = world.is_in_unreachable_network(name);

        match host
            .filter(|host| host["state"] == "serving" && machine.serves() && !world.is_out_of_reach(name))
        {
            Some(host) => {
                let network = name_of(BrokerNetwork::of(&machine.settings));
                tally.demand(Check::NetworkShown, subject, host["network"] == network, || {
                    format!("it runs in {network}, but is listed as {host}")
                });
            }
            None => tally.dismiss(Check::NetworkShown, subject),
        }

        let is_cloned = world.machines.clone.as_ref().is_some_and(|(cloned, _)| cloned == name);
        let is_judged = is_unreachable
            && machine.serves()
            && !is_cloned
            && self.blameless.contains(name)
            && world.memory.has(machine, unix_ms());
        let Some((host, outage)) = host.filter(|_| is_judged).zip(world.network_outage()) else {
            return tally.dismiss(Check::OutageUnblamed, subject);
        };

        let was_sent_during_outage =
            machine.record.configured.last().is_some_and(|last| last.at_ms > outage.began);
        let is_praised = host["state"] == "serving" && was_sent_during_outage;
        tally.demand(Check::OutageUnblamed, subject, !is_blamed(host) && !is_praised, || {
            format!("its network is unreachable, but it is listed as {host}")
        });
    }
}

/// Whether an instance counts this server as failed or absent.
fn is_blamed(host: &Value) -> bool {
    host["state"] == "absent" || host["state"] == "failed" || host["credential"]["stranded"] == true
}

impl Placement {
    fn note(&mut self, network: BrokerNetwork) {
        self.visited.insert(network);
        if self.latest.replace(network) != Some(network) {
            self.moved_ms = unix_ms();
        }
    }
}

/// No server is sent to a network that is known to be unreachable. This machine has just been configured.
fn judge_destination(world: &World, name: &str, machine: &Machine, tally: &mut Tally) {
    let (Some(outage), Some(last)) = (world.network_outage(), machine.record.configured.last()) else {
        return;
    };

    // A `configure` that was sent before the outage is repeated until it arrives.
    let may_be_repeated = world.history.since(outage.began - REPEATED_MS).any(|spell| {
        (is_main_outage(spell) || spell.kind == Kind::PowerCut) && !is_noticed(outage, world, spell.began)
    });
    let is_reckless = BrokerNetwork::of(&machine.settings) == BrokerNetwork::East
        && is_noticed(outage, world, last.at_ms)
        && !may_be_repeated;
    tally.demand(Check::OutageObeyed, name, !is_reckless, || {
        format!("{} sent it to the second network during {:?}", last.by, outage.kind)
    });
}

impl Month {
    /// When the outage has lasted until this time, new servers and a renewal in the main network must still work.
    pub(super) async fn work_beside_outage(&mut self, time: Instant) {
        self.insist(Check::OutageNamed, "the health summary", |month| {
            month
                .accounts
                .values()
                .find(|account| !account.names_network(SECOND_NETWORK))
                .map(Account::summary)
        })
        .await;
        self.go_on_until(time).await;

        let mut names = self.world.machines.power_on(Group::Regional, ARRIVALS);
        names.retain(|name| self.world.files.rules.network_for(name) == BrokerNetwork::Main);
        self.insist(Check::OthersContinue, "the new machines", |month| {
            names
                .iter()
                .find(|name| !month.is_confirmed(name))
                .map(|name| format!("{name} is not in service"))
        })
        .await;

        self.renew_between(Check::OthersContinue, BrokerNetwork::Main, BrokerNetwork::Main).await;
    }

    /// The operator reprovisions a server that has to move, in each direction.
    pub(super) async fn move_servers(&mut self) {
        self.renew_between(Check::Moved, BrokerNetwork::Main, BrokerNetwork::East).await;
        self.renew_between(Check::Moved, BrokerNetwork::East, BrokerNetwork::Main).await;
    }

    /// Reprovisions a server that runs in `from` and belongs in `to`, and waits until all instances list it there.
    async fn renew_between(&mut self, check: Check, from: BrokerNetwork, to: BrokerNetwork) {
        let Self { world, operator, tally, .. } = self;
        let candidates = world.machines.settled().filter(|(name, machine)| {
            machine.network() == Some(from) && world.files.rules.network_for(name) == to
        });
        // Ordinary renewal may have moved them all.
        let Some((name, machine)) = candidates.min_by_key(|(_, machine)| machine.age()) else { return };
        let (name, old_expiry) = (name.clone(), machine.record.expires);
        operator.reprovision_server(world, tally, &name).await;

        self.insist(check, &name, |month| {
            let machine = &month.world.machines.all[&name];
            let is_listed =
                |account: &Account| account.host(&name).is_some_and(|host| host["network"] == name_of(to));
            let is_renewed = machine.record.expires > old_expiry
                && machine.network() == Some(to)
                && month.is_confirmed(&name)
                && month.accounts.values().all(is_listed);
            (!is_renewed).then(|| format!("it is not in service in {to:?} with new credentials"))
        })
        .await;
    }
}
