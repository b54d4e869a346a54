//! No lie: compares what the instances say with what is true of the machines.
//!
//! An instance can't know the state of a machine while the network separates them, and its timeouts begin anew
//! afterwards. So do those of the checks, except for that of an absent server.

use std::time::Duration;

use quartermaster_common::clock::unix_ms;
use quartermaster_emulator::emulate::ServerPhase;
use serde_json::Value;

use super::account::{Account, Accounts, OVERDUE, STATES};
use super::deck::Kind;
use super::failures::FailureJudge;
use super::machines::Machine;
use super::operator::Operator;
use super::tally::{Check, Tally};
use super::timing::timing;
use super::world::World;
use crate::stage::identity;

const OF_STATES: [Check; 4] = [Check::Serving, Check::Found, Check::Waiting, Check::Absent];

pub fn judge(
    world: &World,
    accounts: &Accounts,
    operator: &Operator,
    failures: &FailureJudge,
    tally: &mut Tally,
) {
    for instance in world.awake() {
        let answers = accounts.contains_key(&instance);
        tally.demand(Check::Answers, &identity(instance), answers, || "a page is not served".to_owned());
    }

    for instance in 0..world.layout.instances() {
        let account = accounts.get(&instance);
        let is_cut_off = world.is_cut_off(instance);
        judge_instance(world, instance, account, tally);

        for (name, machine) in &world.machines.all {
            let subject = &format!("{} about {name}", identity(instance));
            let is_void = machine.is_ambiguous || operator.written_off.contains(name);
            let statement = account.filter(|_| !is_void).map(|account| Statement {
                world,
                account,
                name,
                machine,
                subject,
            });
            if let Some(statement) = &statement {
                statement.judge_praise(tally);
            }
            if is_void || machine.is_running() {
                tally.dismiss(Check::Absent, subject);
            }

            if let Some(statement) = statement.filter(|_| !is_cut_off && !world.is_out_of_reach(name)) {
                statement.judge_state(tally);
                statement.judge_stranded(tally);
                statement.judge_health_summary(tally);
            } else {
                for check in
                    [Check::Serving, Check::Found, Check::Waiting, Check::Stranded, Check::BadHealthSummary]
                {
                    tally.dismiss(check, subject);
                }
            }
        }
    }
    judge_standstill(world, accounts, failures, tally);
}

/// No outage excuses these.
fn judge_instance(world: &World, instance: usize, account: Option<&Account>, tally: &mut Tally) {
    let Some(account) = account else { return };
    let subject = identity(instance);
    for state in STATES {
        tally.judge(Check::Figures, &format!("{subject} about {state}"), account.contradiction(state));
    }

    if world.history.present().any(|spell| spell.kind == Kind::InstanceCutOff && spell.target == instance) {
        tally.demand(Check::BadHealthSummary, &subject, account.is_bad(), || {
            format!("it is cut off: {}", account.health_summary)
        });
    } else {
        tally.dismiss(Check::BadHealthSummary, &subject);
    }
}

/// While an instance could work, each machine makes progress, or somebody says why it doesn't.
fn judge_standstill(world: &World, accounts: &Accounts, failures: &FailureJudge, tally: &mut Tally) {
    // Machines that died in a killed leader's cycles hold their canary slots until they count as stranded.
    // That time begins with the leader's death, and adds to the time that a machine has already waited.
    let held_for = Check::Stranded.patience();
    let may_hold_slots = world.leader_died.is_some_and(|at| at.elapsed() < held_for + timing().visit_every);
    tally.extend(Check::Standstill, if may_hold_slots { held_for } else { Duration::ZERO });

    let can_work =
        accounts.iter().any(|(instance, account)| !world.is_cut_off(*instance) && !account.is_unable());

    for (name, machine) in &world.machines.all {
        // `Found` limits how long a running server whose record was lost may go unnoticed.
        let is_known = world.memory.has(machine, unix_ms())
            || accounts.values().any(|account| account.host(name).is_some());
        let waits = machine.record.phase == ServerPhase::Provisioning || (machine.is_overdue() && is_known);
        if waits && machine.serves() && failures.is_renewal_slowed(world) {
            continue;
        }

        if waits && can_work && !world.is_out_of_reach(name) {
            let is_explained = accounts.values().any(|account| account.explains_wait(name));
            let listed = accounts.values().find_map(|account| account.host(name)).unwrap_or(&Value::Null);
            let describe = || format!("it waits, and no instance says why: {listed}");
            tally.demand(Check::Standstill, name, is_explained, describe);
        } else {
            tally.dismiss(Check::Standstill, name);
        }
    }
}

/// What one instance says about one machine.
struct Statement<'a> {
    world: &'a World,
    account: &'a Account,
    name: &'a String,
    machine: &'a Machine,
    subject: &'a str,
}

impl Statement<'_> {
    fn host(&self) -> &Value {
        self.account.host(self.name).unwrap_or(&Value::Null)
    }

    fn is_stranded(&self) -> bool {
        self.host()["credential"]["stranded"] == true
    }

    fn is_remembered(&self) -> bool {
        self.world.memory.has(self.machine, unix_ms())
    }

    fn describe(&self) -> String {
        let record = &self.machine.record;
        format!(
            "it is {:?} and expires at {:?}, but is listed as {}",
            record.phase,
            record.expires,
            self.host()
        )
    }

    /// No outage excuses this.
    fn judge_praise(&self, tally: &mut Tally) {
        let never_served = self.machine.record.configures == 0 || self.machine.is_broken();
        if never_served && !self.host().is_null() {
            tally.demand(Check::NeverServed, self.subject, self.host()["state"] != "serving", || {
                self.describe()
            });
        }
    }

    fn judge_state(&self, tally: &mut Tally) {
        let state = self.host()["state"].as_str().unwrap_or("unknown");
        let lacks_record = !self.is_remembered() && self.host()["credential"].is_null();
        let health_summary = match self.machine.record.phase {
            ServerPhase::Restarting => None,
            ServerPhase::Provisioned if lacks_record && state != "serving" => Some((Check::Found, false)),
            ServerPhase::Provisioned => Some((Check::Serving, self.is_listed_as_serving(state))),
            ServerPhase::Provisioning if state == "serving" && self.is_unknowably_waiting() => {
                Some((Check::Waiting, self.account.is_bad()))
            }
            ServerPhase::Provisioning => Some((Check::Waiting, !["serving", "absent"].contains(&state))),
            _ => Some((Check::Absent, !["serving", "restarting"].contains(&state))),
        };

        for check in OF_STATES {
            match health_summary {
                Some((own, is_right)) if own == check => {
                    tally.demand(check, self.subject, is_right, || self.describe());
                }
                _ => tally.dismiss(check, self.subject),
            }
        }
    }

    /// A restore has lost the record of its reprovision request, and the pause after it prevents discovery.
    fn is_unknowably_waiting(&self) -> bool {
        let request = self.world.machines.reprovisions(self.name).into_iter().rfind(|call| call.was_accepted);
        let gaps = &self.world.memory.gaps;
        let is_lost = request.is_some_and(|request| gaps.iter().any(|gap| gap.contains(&request.at_ms)));
        is_lost && self.account.status["run_state"]["paused"].is_object()
    }

    fn is_listed_as_serving(&self, state: &str) -> bool {
        let Self { world, account, name, machine, .. } = *self;
        let has_expiry = match self.host()["credential"]["expires"].as_i64() {
            None => !self.is_remembered() && account.has_unknown_expiry(),
            expires => expires == machine.record.expires,
        };

        // A name has one line, which shows the machine that needs attention. A clone that has vanished stays
        // there for as long as any other.
        let was_cloned = world.machines.clone.as_ref().is_some_and(|(cloned, _)| cloned == name);
        let shows_clone = was_cloned && ["waiting", "provisioning", "retrying", "pending"].contains(&state);
        let is_twice = account.hosts.contains_key(name) && account.hosts.contains_key(&format!("ams-{name}"));
        (state == "serving" || shows_clone) && has_expiry && !is_twice
    }

    /// A machine that didn't come back from our restart is stranded, and one that was switched off in service isn't.
    fn judge_stranded(&self, tally: &mut Tally) {
        let machine = self.machine;
        let was_switched_off = machine.is_dead() && machine.is_confirmed && machine.age() < 100;
        // Only an instance that has watched it for all of `confirm_within` may give it up.
        let is_missed = machine.is_lost() && self.world.disturbed.elapsed() > timing().visit_every;
        if (is_missed || was_switched_off) && self.is_remembered() {
            tally.demand(Check::Stranded, self.subject, self.is_stranded() != was_switched_off, || {
                self.describe()
            });
        } else {
            tally.dismiss(Check::Stranded, self.subject);
        }
    }

    fn judge_health_summary(&self, tally: &mut Tally) {
        let account = self.account;
        let is_known = self.host()["state"] == "serving" && self.host()["credential"]["expires"].is_i64();
        let is_overdue = self.machine.is_overdue() && is_known;

        if is_overdue || self.is_stranded() {
            let is_shown = account.is_bad() && (!is_overdue || account.fires(OVERDUE));
            tally.demand(Check::BadHealthSummary, self.subject, is_shown, || {
                format!("{}; {}", account.health_summary, self.describe())
            });
        } else {
            tally.dismiss(Check::BadHealthSummary, self.subject);
        }
    }
}
