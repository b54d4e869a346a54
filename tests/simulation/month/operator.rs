//! The operator's commands, and a model of those that have succeeded without a warning.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::clock::unix_ms;
use serde_json::{Value, json};

use super::account::{Accounts, PAUSED};
use super::deck::{Kind, Subject};
use super::hazards::replaced_machine;
use super::history::IN_FLIGHT_MS;
use super::machines::{Group, Machine};
use super::tally::{Check, Tally};
use super::timing::tell;
use super::world::World;
use crate::stage::{Dialler, identity};

pub const WHY: &str = "the operator's plan";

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
    /// The last command may have reached some instances only, so the operator repeats it.
    Unknown,
}

#[derive(Default)]
pub struct Operator {
    /// No outage is under way and all instances are ready, so a command has to succeed.
    pub is_steady: bool,
    /// In a storm, a request may have any number of obstacles.
    pub expects_refusals: bool,
    run_state: RunState,
    /// How often it has run `resume` without being sure that there was a pause to end.
    pub resumes: usize,
    /// When it last gave a `resume` that may have cleared failures, in Unix milliseconds.
    resumed_ms: i64,
    /// How many corrections of data it has followed with a `resume`.
    pub resumed_corrections: usize,
    pub forgotten: BTreeSet<String>,
    /// Machines that a `forget` may have reached.
    pub written_off: BTreeSet<String>,
    /// Servers that are to be called back, and how often that had happened before.
    pub requested: BTreeMap<String, u32>,
    /// The host key of the server for whose name it has accepted another one.
    pub real_key: Option<String>,
    /// The number of losses of records that it has taken into account.
    gaps: usize,
}

fn is_certain(answers: &[Value]) -> bool {
    answers.iter().all(|answer| answer["warning"].is_null())
}

impl Operator {
    /// Runs a command once. Returns the answers of the instances if it exits with 0.
    pub async fn order(&mut self, world: &World, tally: &mut Tally, command: &[&str]) -> Option<Vec<Value>> {
        self.run(world, tally, command, 0).await
    }

    /// The same for a command that should exit with `expected`.
    async fn run(
        &mut self,
        world: &World,
        tally: &mut Tally,
        command: &[&str],
        expected: i32,
    ) -> Option<Vec<Value>> {
        let may_be_refused = self.expects_refusals && command[0] == "reprovision";
        let must_succeed =
            self.is_steady && !world.has_outage() && !world.is_jetstream_electing() && !may_be_refused;
        let timeout = if must_succeed { "20s" } else { "5s" };
        let brokers = world.stage.urls(Dialler::Anybody).join(",");
        let options = ["--reason", WHY, "--json", "--server", &brokers, "--timeout", timeout];
        let (code, output) =
            world.stage.command(command.iter().chain(&options).map(ToString::to_string).collect()).await;

        if command == ["resume"] && !self.has_paused() {
            self.resumes += 1;
            self.resumed_ms = unix_ms();
        }

        let command = command.join(" ");
        let answers = serde_json::from_str::<Value>(&output).unwrap()["answers"].as_array().unwrap().clone();
        let remarks: Vec<_> = answers.iter().map(|one| [&one["instance"], &one["warning"]]).collect();
        tell(&format!("`{command}` exits with {code}: {}", json!(remarks)));
        if must_succeed {
            tally.demand(Check::Command, &command, code == expected, || output);
        }
        (code == expected).then_some(answers)
    }

    pub const fn has_paused(&self) -> bool {
        matches!(self.run_state, RunState::Paused { .. })
    }

    pub const fn has_resumed(&self) -> bool {
        matches!(self.run_state, RunState::Working)
    }

    /// The latest time at which a `resume` may have cleared failures. One without a certain result may arrive later.
    pub fn last_resume(&self) -> i64 {
        let may_be_under_way = matches!(self.run_state, RunState::Unknown) && self.resumes > 0;
        if may_be_under_way { unix_ms() } else { self.resumed_ms }
    }

    /// Reprovisions the running servers of [`Group::Leaving`] by name, which lets the rules shut them down.
    pub async fn retire_leaving(&mut self, world: &World, tally: &mut Tally) {
        let leaving = world.machines.all.iter().filter(|(_, machine)| {
            machine.group == Group::Leaving
                && !machine.is_dead()
                && (machine.serves() || machine.record.resets > 0)
        });
        let command: Vec<_> =
            std::iter::once("reprovision").chain(leaving.map(|(name, _)| name.as_str())).collect();
        if command.len() > 1 {
            self.order(world, tally, &command).await;
        }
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
        self.run_state = match answers.filter(|answers| is_certain(answers)) {
            None => RunState::Unknown,
            Some(answers) if wants_pause => RunState::Paused {
                since_ms: unix_ms(),
                by: answers.iter().map(|answer| answer["instance"].as_str().unwrap().to_owned()).collect(),
                earlier: world.machines.all.keys().cloned().collect(),
            },
            Some(_) => RunState::Working,
        };
        for instance in 0..world.layout.instances() {
            tally.dismiss(Check::PauseKept, &identity(instance));
        }
        if self.has_paused() {
            world.machines.power_on(Group::Web, 2);
        }
    }

    /// An instance starts paused after a restore, so the operator resumes.
    pub fn expect_pause(&mut self) {
        self.run_state = RunState::Unknown;
    }

    /// No order outlasts the loss of all its copies.
    pub fn follow_losses(&mut self, world: &World) {
        if std::mem::replace(&mut self.gaps, world.memory.gaps.len()) == self.gaps {
            return;
        }

        self.requested.clear();
        self.forgotten.clear();
        if world.history.has_had(&[Kind::Pause, Kind::Maintenance]) {
            self.run_state = RunState::Unknown;
        }
    }

    /// Forgets the machines whose names begin like this. They must be switched off.
    pub async fn forget(&mut self, world: &World, tally: &mut Tally, prefix: &str) {
        let names = || world.machines.all.keys().filter(|name| name.starts_with(prefix)).cloned();
        self.written_off.extend(names());

        let Some(answers) = self.order(world, tally, &["forget", &format!("{prefix}*")]).await else {
            return;
        };
        let left_out: Vec<_> =
            answers.iter().filter_map(|answer| answer["left_out"]["names"].as_array()).flatten().collect();
        if is_certain(&answers) {
            self.forgotten.extend(names().filter(|name| !left_out.contains(&&json!(name))));
        }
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
        if is_accepted && is_certain(&answers) {
            self.requested.insert(name.to_owned(), world.machines.all[name].record.resets);
        }
    }

    /// Asks for a server whose call would fail. The command has to say so, and the request has to wait.
    pub async fn reprovision_held(&mut self, world: &World, tally: &mut Tally, name: &str) {
        self.run(world, tally, &["reprovision", name], 1).await;
        self.requested.insert(name.to_owned(), world.machines.all[name].record.resets);
    }

    /// Gives the name of a running server to its replacement, which never arrives. Returns whether that is
    /// certain to have worked.
    pub async fn accept_other_key(&mut self, world: &World, tally: &mut Tally, accounts: &Accounts) -> bool {
        let name = replaced_machine();
        let Some(instance) = accounts.keys().next() else { return false };
        let host = world.stage.ask(*instance, "host", json!({"name": name})).await.unwrap_or_default();
        let Some(key) = host["now"]["machine"]["key"].as_str() else { return false };
        self.real_key = Some(key.to_owned());

        let other = format!("SHA256:{}", "A".repeat(43));
        self.order(world, tally, &["accept", &name, "--key", &other])
            .await
            .is_some_and(|answers| is_certain(&answers))
    }

    /// What only a person can decide: which host key has a name, and whether to call servers of which nothing is
    /// known.
    pub async fn decide(&mut self, world: &World, tally: &mut Tally, accounts: &Accounts) {
        if let Some(key) = self.real_key.take() {
            // A command that JetStream has failed is repeated at the next visit.
            let answers = self.order(world, tally, &["accept", &replaced_machine(), "--key", &key]).await;
            self.real_key = answers.is_none().then_some(key);
        }

        let mut accounts = accounts.values();
        let has_unknown = accounts
            .any(|account| account.has_unknown_expiry() && account.status["rollout"]["requested"] == 0);
        if has_unknown && !world.memory.gaps.is_empty() {
            self.order(world, tally, &["reprovision", "--expiry-unknown"]).await;
        }
    }

    /// Accepts a pending machine that its administrator has reset, or whose reprovision request was lost with the records.
    /// Without a host key, only a person can tell it from an impostor.
    pub async fn accept_reset_machines(&mut self, world: &World, tally: &mut Tally, accounts: &Accounts) {
        if world.layout.has_admission || !self.is_steady {
            return;
        }

        for (name, machine) in world.machines.healthy().filter(|(_, machine)| !machine.serves()) {
            let listed = accounts.values().filter_map(|account| account.host(name));
            let Some(pending) = listed.into_iter().find(|host| host["state"] == "pending") else { continue };

            let obeyed = world.machines.reprovisions(name).iter().filter(|call| call.was_accepted).count();
            let was_reset = usize::try_from(machine.record.resets).unwrap() > obeyed;
            if (was_reset || !world.memory.gaps.is_empty()) && world.machines.waiting_clone() != Some(name) {
                self.order(world, tally, &["accept", pending["identity"].as_str().unwrap(), "--without-key"])
                    .await;
                // The message of a machine that the rules rename tells the operator to accept that name.
                if machine.group == Group::Renamed {
                    self.order(world, tally, &["accept", &format!("ams-{name}"), "--without-key"]).await;
                }
            }
        }
    }

    pub fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Compares the model with what the instances say and do. `can_renew`: nothing is in the way.
    pub fn judge(&mut self, world: &World, tally: &mut Tally, accounts: &Accounts, can_renew: bool) {
        for instance in 0..world.layout.instances() {
            let subject = identity(instance);
            let Some(account) = accounts.get(&instance).filter(|_| !world.is_cut_off(instance)) else {
                tally.dismiss(Check::PauseKept, &subject);
                tally.dismiss(Check::Forget, &subject);
                continue;
            };

            if self.has_paused() || self.has_resumed() {
                let shown = [account.status["run_state"]["paused"]["why"] == WHY, account.fires(PAUSED)];
                tally.demand(Check::PauseKept, &subject, shown == [self.has_paused(); 2], || {
                    format!("paused is {}, but status and metrics say {shown:?}", self.has_paused())
                });
            }
            if self.forgotten.is_empty() {
                tally.dismiss(Check::Forget, &subject);
            } else {
                let listed = self.forgotten.iter().find_map(|name| account.host(name));
                tally.judge(Check::Forget, &subject, listed.map(|host| format!("it still lists {host}")));
            }
        }
        self.judge_pause(world, tally);
        self.judge_requests(world, tally, can_renew);
    }

    /// A pause ends calls, and the first `configure` of a machine. A server that was called is still finished.
    fn judge_pause(&self, world: &World, tally: &mut Tally) {
        let RunState::Paused { since_ms, by, earlier } = &self.run_state else { return };
        let is_later =
            |at_ms: i64| at_ms > since_ms + IN_FLIGHT_MS && !world.history.may_delay(*since_ms, at_ms);
        // A `configure` that was sent before the pause is repeated until it arrives.
        let may_be_repeated = world.history.since(since_ms - 120_000).any(|spell| {
            let loses_requests = matches!(spell.kind.subject(), Subject::Instance | Subject::Broker)
                || spell.kind == Kind::PowerCut;
            loses_requests && spell.began <= since_ms + IN_FLIGHT_MS
        });

        for (name, machine) in &world.machines.all {
            let first = machine.record.configured.first();
            let configured =
                first.filter(|first| !earlier.contains(name) || (is_later(first.at_ms) && !may_be_repeated));
            let called = world.machines.reprovisions(name).pop().filter(|call| is_later(call.at_ms));

            let culprit = configured.map(|first| first.by.clone()).or(called.map(|call| call.by));
            let wrong = culprit
                .filter(|culprit| by.contains(culprit))
                .map(|culprit| format!("{culprit} changed it during a pause"));
            tally.judge(Check::PauseObeyed, name, wrong);
        }
    }

    fn judge_requests(&mut self, world: &World, tally: &mut Tally, can_renew: bool) {
        self.requested.retain(|name, resets| {
            let machine = &world.machines.all[name];
            let is_reprovisioned = machine.record.resets > *resets;
            if is_reprovisioned || (can_renew && machine.serves()) {
                tally.demand(Check::Reprovision, name, is_reprovisioned, || {
                    "it was not called back".to_owned()
                });
            } else {
                tally.dismiss(Check::Reprovision, name);
            }
            !is_reprovisioned && !machine.is_dead()
        });
    }
}
