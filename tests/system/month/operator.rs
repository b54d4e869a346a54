//! The operator's commands, and a model of those that exited with 0.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::account::{Account, Accounts, PAUSED};
use super::deck::Kind;
use super::hazards::replaced_machine;
use super::machines::{Group, Machine};
use super::tally::{Check, Tally};
use super::world::World;
use crate::control::site::verb;
use crate::support::proxy::now_ms;

pub const WHY: &str = "the operator's plan";
/// How long after a pause a cycle that had its slot may still send `configure`.
const IN_FLIGHT_MS: i64 = 5000;
/// Servers that were switched off or cut off show up later, and need the command again.
const MAX_ADOPTIONS: usize = 4;

#[derive(Default)]
enum RunState {
    #[default]
    Working,
    Paused {
        since_ms: i64,
        /// The instances that have acknowledged it.
        by: BTreeSet<String>,
        /// The machines that had been switched on before.
        earlier: BTreeSet<String>,
    },
    /// The last command has failed, so it may have reached some instances only.
    Unknown,
}

#[derive(Default)]
pub struct Operator {
    /// No outage is under way and all instances are ready, so a command has to succeed.
    pub is_steady: bool,
    /// It has corrected bad data, which begins no revision, and no probe may come to end the pause.
    pub may_need_resume: bool,
    run_state: RunState,
    pub forgotten: BTreeSet<String>,
    /// Machines that `forget` has named while an instance was configuring or restarting them.
    left_out: BTreeSet<String>,
    /// Machines that an instance was configuring or restarting at the last visit.
    committed: BTreeSet<String>,
    /// Servers that are to be called back, and how often that had happened before.
    pub requested: BTreeMap<String, u32>,
    /// The host key of the server for whose name it has accepted another one.
    real_key: String,
    /// When it has run `reprovision --expiry-unknown`.
    adoptions: Vec<Instant>,
}

impl Operator {
    /// Runs a command once. Returns the answers of the instances if it exits with 0.
    pub async fn order(&self, world: &World, tally: &mut Tally, command: &[&str]) -> Option<Vec<Value>> {
        self.run(world, tally, command, 0).await
    }

    /// The same for a command that should exit with `code`.
    async fn run(&self, world: &World, tally: &mut Tally, command: &[&str], code: i32) -> Option<Vec<Value>> {
        let must_succeed = self.is_steady && world.outages.is_empty();
        let timeout = if must_succeed { "20s" } else { "5s" };
        let brokers = world.network.urls().join(",");
        let options = ["--why", WHY, "--json", "--server", &brokers, "--timeout", timeout];
        let ran = verb(&[command, &options].concat()).await;

        let command = command.join(" ");
        let answers = ran.json()["answers"].as_array().unwrap().clone();
        let remarks: Vec<_> = answers.iter().map(|one| [&one["instance"], &one["warning"]]).collect();
        world.tell(&format!("`{command}` exits with {:?}: {}", ran.code, serde_json::json!(remarks)));
        if must_succeed {
            tally.demand(Check::Command, &command, ran.code == Some(code), || ran.out.clone());
        }
        (ran.code == Some(code)).then_some(answers)
    }

    pub const fn has_paused(&self) -> bool {
        matches!(self.run_state, RunState::Paused { .. })
    }

    pub const fn has_resumed(&self) -> bool {
        matches!(self.run_state, RunState::Working)
    }

    /// Begins or ends the operator's own pause.
    pub async fn set_pause(&mut self, world: &mut World, tally: &mut Tally, wants_pause: bool) {
        let is_due = match self.run_state {
            RunState::Working => wants_pause,
            RunState::Paused { .. } => !wants_pause,
            RunState::Unknown => self.is_steady,
        };
        if !is_due {
            return;
        }

        let answers = self.order(world, tally, &[if wants_pause { "pause" } else { "resume" }]).await;
        world.machines.observe();
        self.run_state = match answers {
            None => RunState::Unknown,
            Some(answers) if wants_pause => RunState::Paused {
                since_ms: now_ms(),
                by: answers.iter().map(|answer| answer["instance"].as_str().unwrap().to_owned()).collect(),
                earlier: world.machines.all.keys().cloned().collect(),
            },
            Some(_) => RunState::Working,
        };
        for instance in world.instances() {
            tally.dismiss(Check::PauseKept, &instance);
        }
        if self.has_paused() {
            world.machines.power_on(Group::Web, 2);
        }
    }

    /// A single instance can't remember orders without its disk.
    pub fn state_was_lost(&mut self) {
        self.requested.clear();
        if self.has_paused() {
            self.run_state = RunState::Unknown;
        }
    }

    /// Forgets the machines whose names begin like this. They must be switched off.
    pub async fn forget(&mut self, world: &World, tally: &mut Tally, prefix: &str) {
        if self.order(world, tally, &["forget", &format!("{prefix}*")]).await.is_none() {
            return;
        }

        for name in world.machines.all.keys().filter(|name| name.starts_with(prefix)) {
            // Its restart may end before the next visit, which then can't show why it was left out.
            if self.committed.contains(name) {
                self.left_out.insert(name.clone());
            } else {
                self.forgotten.insert(name.clone());
            }
        }
    }

    /// Whether this instance need not say what has become of a machine. If one instance has left it out of
    /// `forget`, another may have obeyed. Then it disappears when its restart is over.
    pub fn has_written_off(&self, account: &Account, name: &str) -> bool {
        let may_be_dropped = account.host(name).is_none() || account.is_committed_to(name);
        self.forgotten.contains(name) || (self.left_out.contains(name) && may_be_dropped)
    }

    /// The machines that are gone for good, but not forgotten.
    pub fn unforgotten<'a>(&self, world: &'a World) -> impl Iterator<Item = (&'a String, &'a Machine)> {
        world
            .machines
            .all
            .iter()
            .filter(|(name, machine)| machine.is_dead() && !self.forgotten.contains(*name))
    }

    pub async fn forget_dead(&mut self, world: &World, tally: &mut Tally) {
        let prefixes: BTreeSet<_> = self
            .unforgotten(world)
            .map(|(name, machine)| {
                let group = || world.machines.all.values().filter(|other| other.group == machine.group);
                if group().all(Machine::is_dead) { machine.group.prefix() } else { name.as_str() }
            })
            .collect();
        for prefix in prefixes {
            self.forget(world, tally, prefix).await;
        }
    }

    /// Asks for the server that renewal would call last, so that renewal doesn't hide a lost request.
    pub async fn reprovision(&mut self, world: &World, tally: &mut Tally) {
        if let Some((name, _)) = world.machines.youngest() {
            self.reprovision_server(world, tally, name).await;
        }
    }

    pub async fn reprovision_server(&mut self, world: &World, tally: &mut Tally, name: &str) {
        let Some(answers) = self.order(world, tally, &["reprovision", name]).await else { return };

        let is_accepted = answers.iter().any(|answer| answer["reprovision"]["hosts"] == 1);
        let is_left_out = answers.iter().any(|answer| answer["reprovision"]["left_out"][0].is_object());
        tally.demand(Check::Command, "reprovision", is_accepted || is_left_out, || {
            "it exits with 0, but no instance has accepted it".to_owned()
        });
        if is_accepted {
            self.requested.insert(name.to_owned(), world.machines.all[name].record.resets);
        }
    }

    /// Asks for a server whose call would fail. The command has to say so, and the request has to wait.
    pub async fn reprovision_held(&mut self, world: &World, tally: &mut Tally, name: &str) {
        self.run(world, tally, &["reprovision", name], 1).await;
        self.requested.insert(name.to_owned(), world.machines.all[name].record.resets);
    }

    /// Gives the name of a running server to its replacement, which never arrives.
    pub async fn accept_other_key(&mut self, world: &World, tally: &mut Tally) {
        let name = replaced_machine();
        let process = world.members[0].process.as_ref().unwrap();
        let (_, page) = process.get(&format!("/api/v1/hosts/{name}")).unwrap();
        let host: Value = serde_json::from_str(&page).unwrap();
        host["now"]["machine"]["key"].as_str().expect("the name is not bound").clone_into(&mut self.real_key);

        let other = format!("SHA256:{}", "A".repeat(43));
        self.order(world, tally, &["accept", &name, "--key", &other]).await;
    }

    pub async fn accept_real_key(&self, world: &World, tally: &mut Tally) {
        self.order(world, tally, &["accept", &replaced_machine(), "--key", &self.real_key]).await;
    }

    pub fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    pub fn is_adopting(&self) -> bool {
        self.adoptions.last().is_some_and(|at| at.elapsed() < Duration::from_secs(20))
    }

    /// What the manual prescribes after a single instance has lost its disk.
    pub async fn adopt_servers(&mut self, world: &World, tally: &mut Tally, accounts: &Accounts) {
        let is_needed = accounts
            .values()
            .any(|account| account.has_unknown_expiry() && account.status["rollout"]["requested"] == 0);

        if world.lost_state.is_some()
            && is_needed
            && !self.is_adopting()
            && self.adoptions.len() < MAX_ADOPTIONS
        {
            self.order(world, tally, &["reprovision", "--expiry-unknown"]).await;
            self.adoptions.push(Instant::now());
        }
    }

    /// Compares the model with what the instances say and do. `can_renew`: no event is in the way.
    pub fn judge(&mut self, world: &World, tally: &mut Tally, accounts: &Accounts, can_renew: bool) {
        let is_committed = |name: &&String| accounts.values().any(|account| account.is_committed_to(name));
        self.committed = world.machines.all.keys().filter(is_committed).cloned().collect();

        // An order may have reached only the other side of a partition.
        let is_split = world.outages.iter().any(|outage| outage.kind == Kind::BrokerCutOff);
        for (instance, account) in
            accounts.iter().filter(|(instance, _)| !is_split && !world.is_cut_off(instance))
        {
            if self.has_paused() || self.has_resumed() {
                let shown = [account.status["run_state"]["paused"]["why"] == WHY, account.fires(PAUSED)];
                tally.demand(Check::PauseKept, instance, shown == [self.has_paused(); 2], || {
                    format!("paused is {}, but status and metrics say {shown:?}", self.has_paused())
                });
            }
            // `forget` leaves these out.
            for name in self.forgotten.extract_if(.., |name| account.is_committed_to(name)) {
                for instance in world.instances() {
                    tally.dismiss(Check::Forget, &format!("{instance} about {name}"));
                }
                self.left_out.insert(name);
            }
            for name in &self.forgotten {
                let listed = account.host(name).map(|host| format!("it is still listed: {host}"));
                tally.judge(Check::Forget, &format!("{instance} about {name}"), listed);
            }
        }
        self.judge_pause(world, tally);
        self.judge_requests(world, tally, can_renew);
    }

    fn judge_pause(&self, world: &World, tally: &mut Tally) {
        let RunState::Paused { since_ms, by, earlier } = &self.run_state else { return };
        for (name, machine) in &world.machines.all {
            let Some(first) = machine.record.configured.first() else {
                tally.judge(Check::PauseObeyed, name, None);
                continue;
            };
            let is_late = !earlier.contains(name) || first.sent_ms > since_ms + IN_FLIGHT_MS;
            if is_late && by.contains(&first.by) {
                tally.judge(
                    Check::PauseObeyed,
                    name,
                    Some(format!("{} configured it during a pause", first.by)),
                );
            }
        }
    }

    fn judge_requests(&mut self, world: &World, tally: &mut Tally, can_renew: bool) {
        let has_backlog = world.machines.has_backlog();
        self.requested.retain(|name, resets| {
            let machine = &world.machines.all[name];
            if machine.record.resets > *resets {
                tally.judge(Check::Reprovision, name, None);
                return false;
            }

            if machine.is_dead() {
                tally.dismiss(Check::Reprovision, name);
                return false;
            }
            if can_renew && machine.serves() && !has_backlog {
                tally.judge(Check::Reprovision, name, Some("it was not called back".to_owned()));
            }
            true
        });
    }
}
