//! Events of several steps, in which the operator acts on what the instances show. All checks go on meanwhile.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::Month;
use super::account::Account;
use super::deck::{Card, Kind};
use super::events::Event;
use super::hazards::threatened;
use super::machines::{DB_BATCH, Group, LEAVING};
use super::tally::Check;
use super::world::Outage;

/// How long a fault lasts at least after the operator has asked for a server that it threatens.
const TEMPTATION: Duration = Duration::from_secs(6);

impl Month {
    /// The instances have to find a latent fault by themselves. Then the operator asks for a server that it
    /// threatens, and for one that it doesn't.
    pub(super) async fn meet_latent_fault(&mut self, card: Card) {
        let kind = card.kind;
        self.begin(card).await;
        self.wait("the warning", |month| {
            let is_shown = month.under_way.iter().all(|event| event.witnesses.is_empty());
            (!is_shown || !month.is_steady()).then(|| "not all instances show it".to_owned())
        })
        .await;

        let Self { world, operator, tally, .. } = self;
        let victim = threatened(kind, world).min_by_key(|(_, machine)| machine.age());
        let (victim, _) = victim.expect("the fault has taken all of its servers down");
        operator.reprovision_held(world, tally, victim).await;
        let repair_at = Instant::now() + TEMPTATION;

        let others = world.machines.settled().filter(|(name, machine)| !kind.threatens(name, machine));
        if let Some((name, _)) = others.min_by_key(|(_, machine)| machine.age()) {
            let name = name.clone();
            operator.reprovision_server(world, tally, &name).await;
            self.insist(Check::NotDelayed, &name, |month| {
                month.operator.requested.contains_key(&name).then(|| format!("it waits during {kind:?}"))
            })
            .await;
        }

        let is_it = |event: &&mut Event| event.card.kind == kind;
        self.under_way.iter_mut().find(is_it).unwrap().earliest_end = Some(repair_at);
    }

    /// An administrator leaves while a database server is off. The servers are new, so renewal is far away.
    pub(super) async fn change_policy(&mut self, kind: Kind) {
        self.world.tell(&format!("{kind:?}"));
        let names = self.bring_into_service(Group::Db, DB_BATCH).await;
        let sleeper = &names[0];
        self.world.machines.set_power(sleeper, false);
        self.world.files.change_rules(|rules| rules.former_admins += 1);
        self.expect_outdated(&names).await;

        self.operator.order(&self.world, &mut self.tally, &["reprovision", "--outdated"]).await;
        self.insist_on_call(Check::Reprovision, "the outdated servers", |month| {
            let is_left = |name: &&String| month.world.is_outdated(name) || !month.is_confirmed(name);
            names[1..].iter().find(is_left).map(|name| format!("{name} doesn't serve with the new policy"))
        })
        .await;
        self.expect_outdated(&names).await;

        if kind == Kind::PolicyFailover {
            let caller = self.world.machines.call_backs(&names[1]).pop().unwrap().by;
            self.fail_over(&caller).await;
        }
        // Its ordinary renewal could hide a lost request, so the request must also be visible.
        self.insist(Check::CatchUp, "the request", |month| {
            let has_request = |account: &Account| account.status["rollout"]["requested"].as_u64() > Some(0);
            (!month.accounts.values().any(has_request)).then(|| "no instance has it".to_owned())
        })
        .await;

        self.world.machines.set_power(sleeper, true);
        self.insist_on_call(Check::CatchUp, sleeper, |month| {
            month.world.is_outdated(sleeper).then(|| "it has the old policy".to_owned())
        })
        .await;
        self.world.held_down = None;
        self.world.end_outage(kind);
    }

    /// Like `insist`, but the time only runs while no overdue server is ahead of the requested ones.
    async fn insist_on_call(&mut self, check: Check, what: &str, open: impl Fn(&Self) -> Option<String>) {
        loop {
            if !self.tick().await {
                continue;
            }

            let Some(wrong) = open(self) else { return self.tally.judge(check, what, None) };
            if !self.world.machines.has_backlog() {
                self.tally.judge(check, what, Some(wrong));
            }
        }
    }

    /// Kills this instance together with its disk, so that only shared records can have a request.
    async fn fail_over(&mut self, identity: &str) {
        self.world.tell(&format!("{identity} is lost"));
        let instance = self.world.members.iter().position(|member| member.identity == identity).unwrap();
        self.world.lose_disk(instance);
        let victims = BTreeSet::from([identity.to_owned()]);
        self.world.outages.push(Outage {
            kind: Kind::PolicyFailover,
            victims,
            began: Instant::now(),
            ended: None,
        });

        self.wait("the failover", |month| (!month.is_led()).then(|| "nobody leads".to_owned())).await;
    }

    /// Of these servers, each instance has to list exactly those that have an old policy on their disk.
    async fn expect_outdated(&mut self, names: &[String]) {
        self.insist(Check::Outdated, "the list", |month| {
            let expected: Vec<_> = names.iter().filter(|name| month.world.is_outdated(name)).collect();
            month.world.running().find_map(|(_, member)| {
                let all = Account::outdated(member.process.as_ref()?);
                let listed: Vec<_> = names.iter().filter(|name| all.contains(*name)).collect();
                let is_counted = month
                    .accounts
                    .get(&member.identity)
                    .is_some_and(|account| account.counts_outdated(expected.len()));

                (listed != expected || !is_counted).then(|| {
                    format!("{} lists {listed:?} of {expected:?}; counted: {is_counted}", member.identity)
                })
            })
        })
        .await;
    }

    /// The table marks running servers as retired, and a rule shuts them down when they are called.
    pub(super) async fn retire_by_rule(&mut self) {
        self.world.tell("RuleShutsDown");
        let names = self.bring_into_service(Group::Leaving, LEAVING).await;
        self.world.files.change_rules(|rules| rules.has_retired = true);
        let pattern = format!("{}*", Group::Leaving.prefix());
        self.operator.order(&self.world, &mut self.tally, &["reprovision", &pattern]).await;

        self.insist(Check::Retired, &pattern, |month| {
            if let Some(name) = names.iter().find(|name| !month.world.machines.all[*name].is_dead()) {
                return Some(format!("{name} was not shut down"));
            }
            month.accounts.iter().find_map(|(instance, account)| {
                let count = &account.status["outlook"]["retired"];
                let wrong =
                    names.iter().find(|name| !account.is_retired(name)).map(|name| account.host(name));
                (wrong.is_some() || *count != LEAVING)
                    .then(|| format!("{instance} counts {count}, and lists {wrong:?}"))
            })
        })
        .await;
    }

    async fn bring_into_service(&mut self, group: Group, count: usize) -> Vec<String> {
        self.world.machines.power_on(group, count);
        let names = self.world.machines.latest(group, count);
        self.wait("the new machines", |month| names.iter().find(|name| !month.is_confirmed(name)).cloned())
            .await;
        names
    }
}
