//! Compares what the instances do and say with what is true of the machines: no harm and no lie.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quartermaster_lab::emulate::ServerPhase;
use serde_json::Value;

use super::account::{Account, Accounts, OVERDUE, STATES};
use super::deck::Kind;
use super::events::Event;
use super::files::CANARY;
use super::machines::{Machine, ROUND_TRIP};
use super::operator::Operator;
use super::tally::{Check, Tally};
use super::world::World;

/// How long a cycle may wait for its slot after it has looked for the original of a clone.
const SLOT_WAIT: Duration = Duration::from_mins(1);

/// The name under which brokers list the clone: the wildcard of its subscription.
const CLONE: &str = ">";

/// How many statements were judged. Each instance that answers makes one about each machine.
#[derive(Default, Clone, Copy)]
pub struct Share {
    judged: usize,
    all: usize,
}

impl Share {
    fn add(&mut self, other: Self) {
        self.judged += other.judged;
        self.all += other.all;
    }

    pub fn percent(self) -> usize {
        100 * self.judged / self.all.max(1)
    }
}

#[derive(Default)]
pub struct Judge {
    pub during_events: Share,
    pub during_outages: Share,
    /// While the helper names a dead broker: the servers that were already out of service when that began.
    exempt: Option<BTreeSet<String>>,
    /// Renewal had a reason to call more than `canary` servers at once when that began.
    is_hurried: bool,
    /// When the clone's original and the instances were last cut off, since the clone has started.
    last_cut_off: BTreeMap<String, Instant>,
    /// How often machines were configured or called back.
    steps: u32,
}

impl Judge {
    pub fn no_harm(&mut self, world: &mut World, under_way: &[Event], has_requests: bool, tally: &mut Tally) {
        for (name, machine) in world.machines.healthy().filter(|(_, machine)| machine.serves()) {
            assert!(machine.record.expires.is_some(), "{name} has got no credential");
            tally.demand(Check::Expiry, name, machine.age() < 100, || "it has expired".to_owned());
        }
        judge_clone(world, &mut self.last_cut_off, tally);

        let machines = &world.machines.all;
        let Some(kind) = under_way.iter().map(|event| event.card.kind).find(|kind| kind.is_harmful()) else {
            self.exempt = None;
            self.is_hurried = has_requests || machines.values().any(Machine::is_overdue);
            return world.machines.repair();
        };
        let exempt = self.exempt.get_or_insert_with(|| {
            let out = machines.iter().filter(|(_, machine)| machine.has_served && !machine.serves());
            out.map(|(name, _)| name.clone()).collect()
        });
        let harmed = machines.keys().filter(|name| machines[*name].is_harmed() && !exempt.contains(*name));
        let (renewed, new): (Vec<_>, Vec<_>) = harmed.partition(|name| machines[*name].has_served);

        if !renewed.is_empty() && (kind == Kind::BadHelper || !self.is_hurried) {
            tally.demand(Check::Canary, "renewal", renewed.len() <= CANARY, || {
                format!("it took down {renewed:?}")
            });
        }
        // If only the data is bad, the limit of the revision applies.
        if !new.is_empty() && kind == Kind::BadHelper {
            tally.demand(Check::Canary, "the bad helper", new.len() <= CANARY, || {
                format!("it reached {new:?}")
            });
        }
    }

    pub fn no_lie(
        &mut self,
        world: &World,
        accounts: &Accounts,
        operator: &Operator,
        has_events: bool,
        tally: &mut Tally,
    ) {
        for (_, member) in world.running() {
            let answers = accounts.contains_key(&member.identity);
            tally.demand(Check::Answers, &member.identity, answers, || "a page is not served".to_owned());
        }

        let changed = world.machines.all.iter().filter(|(_, machine)| machine.has_changed);
        for (name, _) in changed {
            // This includes instances that don't answer now, because the change is only noted for one round.
            for instance in world.instances() {
                dismiss_statement(tally, &format!("{instance} about {name}"));
            }
        }

        let mut share = Share { judged: 0, all: accounts.len() * world.machines.all.len() };
        for (instance, account) in accounts {
            for (name, machine) in &world.machines.all {
                let subject = format!("{instance} about {name}");
                let statement = Statement { world, account, name, machine, subject };
                statement.judge_praise(tally);

                let is_void = operator.has_written_off(account, name) || machine.is_ambiguous;
                if is_void {
                    dismiss_statement(tally, &statement.subject);
                }
                if !world.is_cut_off(instance) && !world.is_cut_off(name) {
                    share.judged += 1;
                    if !is_void {
                        statement.judge_state(tally);
                        statement.judge_stranded(tally);
                        statement.judge_overdue(tally);
                    }
                }
            }
            judge_figures(world, instance, account, tally);
        }

        if has_events || !world.outages.is_empty() {
            self.during_events.add(share);
        }
        if !world.outages.is_empty() {
            self.during_outages.add(share);
        }
        self.judge_standstill(world, accounts, tally);
    }

    fn judge_standstill(&mut self, world: &World, accounts: &Accounts, tally: &mut Tally) {
        let records = world.machines.all.values().map(|machine| &machine.record);
        let steps = records.map(|record| record.configures + record.resets).sum();
        let has_progress = std::mem::replace(&mut self.steps, steps) != steps;

        let is_known = |name: &str| accounts.values().any(|account| account.host(name).is_some());
        let waiting = world.machines.healthy().filter(|(name, machine)| !machine.is_done() && is_known(name));
        let waiting: Vec<_> = waiting.map(|(name, _)| name).filter(|name| !world.is_cut_off(name)).collect();
        if has_progress || waiting.is_empty() {
            return tally.dismiss(Check::Standstill, "the fleet");
        }

        let unexplained =
            waiting.iter().find(|name| !accounts.values().any(|account| account.explains_wait(name)));
        let wrong = unexplained.map(|name| format!("{name} waits, and no instance says why"));
        tally.judge(Check::Standstill, "the fleet", wrong);
    }
}

fn judge_clone(world: &mut World, last_cut_off: &mut BTreeMap<String, Instant>, tally: &mut Tally) {
    let Some((name, clone)) = &world.machines.clone else { return };
    if world.machines.all[name].is_ambiguous {
        return;
    }

    let parties = world.instances().into_iter().chain([name.clone(), CLONE.to_owned()]);
    last_cut_off.extend(parties.filter(|party| world.is_cut_off(party)).map(|party| (party, Instant::now())));
    let was_cut_off = |party: &str| last_cut_off.get(party).is_some_and(|at| at.elapsed() < SLOT_WAIT);

    match clone.configured.first() {
        None if clone.phase == ServerPhase::Provisioning => tally.judge(Check::Clone, name, None),
        None => {}
        // An original that can't be heard can't be told from one that is gone. A clone that can't be heard gets
        // the messages for its original later.
        Some(first) if was_cut_off(name) || was_cut_off(CLONE) || was_cut_off(&first.by) => {
            world.tell(&format!("the clone of {name} was provisioned, and both are switched off"));
            world.machines.give_up_cloned_name();
        }
        Some(first) => tally.judge(Check::Clone, name, Some(format!("{} provisioned its clone", first.by))),
    }
}

/// Drops the findings about what one instance has said of one machine.
fn dismiss_statement(tally: &mut Tally, subject: &str) {
    for check in [Check::Serving, Check::NotServing, Check::Stranded, Check::BadVerdict] {
        tally.dismiss(check, subject);
    }
}

fn is_stranded(account: &Account, name: &str) -> bool {
    account.host(name).is_some_and(|host| host["credential"]["stranded"] == true)
}

fn judge_figures(world: &World, instance: &str, account: &Account, tally: &mut Tally) {
    for state in STATES {
        tally.judge(Check::Figures, &format!("{instance} about {state}"), account.contradiction(state));
    }

    // Those that were being called back at that moment are stranded.
    let retired = world.machines.all.iter().filter(|(_, machine)| machine.retired == Some(true));
    let stranded = retired.filter(|(name, _)| is_stranded(account, name)).count();
    if stranded > CANARY {
        let wrong = format!("{stranded} servers that were scaled in are stranded");
        tally.judge(Check::Stranded, instance, Some(wrong));
    } else {
        tally.dismiss(Check::Stranded, instance);
    }
}

/// What one instance says about one machine.
struct Statement<'a> {
    world: &'a World,
    account: &'a Account,
    name: &'a str,
    machine: &'a Machine,
    subject: String,
}

impl Statement<'_> {
    fn host(&self) -> &Value {
        self.account.host(self.name).unwrap_or(&Value::Null)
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
            tally.demand(Check::NeverServed, &self.subject, self.host()["state"] != "serving", || {
                self.describe()
            });
        }
    }

    fn judge_state(&self, tally: &mut Tally) {
        let Self { world, account, name, machine, .. } = *self;
        let state = self.host()["state"].as_str().unwrap_or("unknown");
        let (check, is_right) = match machine.record.phase {
            ServerPhase::Restarting => return,
            ServerPhase::Provisioned => {
                let has_expiry = match self.host()["credential"]["expires"].as_i64() {
                    None => world.lost_state.is_some() && account.has_unknown_expiry(),
                    expires => expires == machine.record.expires,
                };
                let is_twice =
                    account.hosts.contains_key(name) && account.hosts.contains_key(&format!("ams-{name}"));
                let has_state = state == "serving" || world.machines.has_waiting_clone(name);
                // A clone that is gone stays in the list for as long as any other machine that has vanished.
                let was_cloned = world.machines.clone.as_ref().is_some_and(|(cloned, _)| cloned == name);
                let check = if was_cloned { Check::NotServing } else { Check::Serving };
                if was_cloned {
                    tally.dismiss(Check::Serving, &self.subject);
                }
                (check, has_state && has_expiry && !is_twice)
            }
            ServerPhase::Provisioning => (Check::NotServing, !["serving", "absent"].contains(&state)),
            _ => (Check::NotServing, !["serving", "restarting"].contains(&state)),
        };

        // Some server is always in the middle of its renewal.
        let is_news = machine.is_running() && machine.since.elapsed() < ROUND_TRIP;
        if is_right || !is_news {
            tally.demand(check, &self.subject, is_right, || self.describe());
        }
    }

    fn judge_overdue(&self, tally: &mut Tally) {
        let is_known = self.host()["state"] == "serving" && self.host()["credential"].is_object();
        if self.machine.is_overdue() && is_known {
            let is_shown = self.account.is_bad() && self.account.fires(OVERDUE);
            tally.demand(Check::BadVerdict, &self.subject, is_shown, || {
                format!("it is overdue: {}", self.account.verdict)
            });
        }
    }

    /// A machine that didn't come back from our restart is stranded, and that makes the verdict bad.
    fn judge_stranded(&self, tally: &mut Tally) {
        let machine = self.machine;
        let is_lost = machine.is_harmed() || (machine.is_broken() && machine.record.restarts > 0);
        let has_no_record = self.world.lost_state.is_some_and(|at| machine.since < at + ROUND_TRIP);
        if !is_lost || has_no_record {
            tally.dismiss(Check::Stranded, &self.subject);
            return;
        }

        let is_stranded = is_stranded(self.account, self.name);
        tally.demand(Check::Stranded, &self.subject, is_stranded, || self.describe());
        if is_stranded {
            tally.demand(Check::BadVerdict, &self.subject, self.account.is_bad(), || {
                self.account.verdict.clone()
            });
        }
    }
}
