//! The troubles of a month within an hour. A fleet comes into service, some events happen alone, and a storm of
//! them follows. Then all causes end, and the fleet has to recover by itself. What the instances do and say is
//! compared with the emulated machines all the time.

pub mod account;
pub mod deck;
mod events;
mod failures;
pub mod files;
mod harm;
mod hazards;
mod history;
mod lies;
mod machines;
mod networks;
mod operator;
pub mod plan;
mod probes;
mod promise;
mod real;
mod reasons;
mod renewals;
mod rollback;
pub mod rules;
pub mod steps;
mod stories;
pub mod tally;
pub mod timing;
mod world;

use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, resume_unwind};

use futures::FutureExt as _;
use quartermaster_common::clock::unix_ms;
use quartermaster_common::simulator::is_simulated;
use tokio::time::{Instant, sleep};

use self::account::{AUTO_PAUSED, Account, Accounts, HELD, ask_all};
use self::deck::{Kind, Subject};
use self::failures::FailureJudge;
use self::files::{CANARY, DUE_FROM, Files, OVERDUE_AT};
use self::harm::HarmJudge;
use self::machines::{BRANCH, Group, Machine};
use self::networks::NetworkJudge;
use self::operator::Operator;
use self::plan::{Card, Plan};
use self::probes::Probes;
use self::renewals::OutstandingRenewals;
use self::tally::{Check, Tally};
use self::timing::{tell, timing};
use self::world::World;
use crate::stage::{Stage, identity};

const FIRST_MACHINES: [(Group, usize); 4] =
    [(Group::Web, 22), (Group::Retiring, 3), (Group::Renamed, 2), (Group::Branch, BRANCH)];

/// Panics at the first check that fails.
pub async fn live(plan: &Plan, mut files: Files, stage: Box<dyn Stage>) {
    if let Some(limit) = plan.max_failures {
        files.settings["renewal"]["max_failures"] = limit.into();
    }

    let mut month = Month {
        world: World::start(plan.seed, plan.layout, files, stage).await,
        operator: Operator::default(),
        harm: HarmJudge::default(),
        failures: FailureJudge::new(plan.max_failures.unwrap_or(CANARY)),
        networks: NetworkJudge::default(),
        outstanding: OutstandingRenewals::default(),
        probes: Probes::default(),
        tally: Tally::default(),
        accounts: Accounts::new(),
        visited: Instant::now(),
    };

    let result = AssertUnwindSafe(month.live(&plan.cards)).catch_unwind().boxed_local().await;
    tell(&format!("{} renewals", month.world.machines.renewals()));
    month.tally.print();
    if let Err(failure) = result {
        for (instance, account) in &month.accounts {
            eprintln!("{} says: {}", identity(*instance), account.summary());
        }
        resume_unwind(failure);
    }
}

struct Month {
    world: World,
    operator: Operator,
    harm: HarmJudge,
    failures: FailureJudge,
    networks: NetworkJudge,
    outstanding: OutstandingRenewals,
    probes: Probes,
    tally: Tally,
    accounts: Accounts,
    visited: Instant,
}

impl Month {
    async fn live(&mut self, cards: &[Card]) {
        let (last, cards): (Vec<Card>, Vec<Card>) = cards.iter().partition(|card| card.kind.is_last());
        let (mut alone, storm): (VecDeque<Card>, _) = cards.iter().partition(|card| card.at.is_none());
        self.bring_into_service(alone.pop_front_if(|card| card.kind == Kind::OldCa)).await;

        for card in alone {
            self.wait("a calm site", Self::restless).await;
            self.play_alone(card).await;
            self.recover().await;
        }
        if !storm.is_empty() {
            self.weather(storm).await;
            self.recover().await;
        }
        for card in last {
            self.test_promise(card).await;
        }
    }

    async fn bring_into_service(&mut self, old_ca: Option<Card>) {
        if let Some(card) = old_ca {
            self.begin(card).await;
        }
        self.wait("the instances", |month| (!month.is_steady()).then(|| "they are not ready".to_owned()))
            .await;

        for (group, count) in FIRST_MACHINES {
            self.world.machines.power_on(group, count);
        }
        self.wait("the first machines", Self::unfinished).await;
        self.expect_good_health_summary().await;

        if let Some(card) = old_ca {
            self.play_out(card, 0).await;
        }
    }

    /// Plays each card at its time, while servers are being renewed.
    async fn weather(&mut self, mut cards: VecDeque<Card>) {
        let is_renewal_near =
            |month: &Self| month.world.machines.healthy().any(|(_, machine)| machine.age() >= DUE_FROM - 2);
        self.wait("the storm", |month| (!is_renewal_near(month)).then(|| "no server is due".to_owned()))
            .await;

        tell("the storm begins");
        self.operator.expects_refusals = true;
        let began = Instant::now();
        let mut ends = BTreeSet::new();
        while !cards.is_empty() || !ends.is_empty() {
            self.tick().await;
            while let Some(card) = cards.pop_front_if(|card| card.at <= Some(began.elapsed())) {
                ends.insert((Instant::now() + card.lasts, self.begin(card).await));
            }
            while let Some((_, position)) = ends.extract_if(..(Instant::now(), usize::MAX), |_| true).next() {
                self.end(position).await;
            }
        }
    }

    /// Once the fleet is in order, the operator removes the machines that will never serve.
    async fn recover(&mut self) {
        // The request that lets the rules shut servers down has missed those that were still new. They are rightly
        // not renewed before the next one.
        let has_retired = self.world.files.rules.has_retired;
        let is_left =
            |machine: &Machine| has_retired && machine.group == Group::Leaving && !machine.is_dead();
        self.wait("the fleet", |month| month.unfinished_without(is_left)).await;
        tell("the fleet has recovered");

        if self.world.machines.all.values().any(is_left) {
            self.operator.retire_leaving(&self.world, &mut self.tally).await;
        }

        self.world.machines.retire(|machine| machine.is_broken() || machine.group == Group::Doomed);
        self.tick().await;
        while self.operator.unforgotten(&self.world).next().is_some() {
            self.operator.forget_dead(&self.world, &mut self.tally).await;
            self.go_on_until_visit().await;
            let left =
                self.operator.unforgotten(&self.world).next().map(|(name, _)| format!("{name} is left out"));
            self.tally.judge(Check::Recovery, "the dead machines", left);
        }
        self.wait("the tidy fleet", Self::unfinished).await;
        self.expect_good_health_summary().await;
    }

    async fn expect_good_health_summary(&mut self) {
        let mut doubters: BTreeSet<_> = (0..self.world.layout.instances()).collect();
        loop {
            // Until then, a bad verdict is right.
            let is_late = self.world.machines.healthy().any(|(_, machine)| machine.age() >= OVERDUE_AT);
            let is_outstanding = !is_late && self.is_ca_known();
            doubters.retain(|instance| {
                let Some(account) = self.accounts.get(instance) else { return true };
                if is_outstanding || account.is_good() {
                    self.tally.demand(
                        Check::GoodHealthSummary,
                        &identity(*instance),
                        account.is_good(),
                        || account.summary(),
                    );
                }
                !account.is_good()
            });
            if doubters.is_empty() {
                return tell("the verdict is good");
            }
            self.go_on_until_visit().await;
        }
    }

    /// Goes on until nothing is `open` after a visit to the instances.
    async fn wait(&mut self, what: &str, open: impl Fn(&Self) -> Option<String>) {
        self.insist(Check::Recovery, what, open).await;
    }

    /// The same, for as long as this check allows.
    async fn insist(&mut self, check: Check, what: &str, open: impl Fn(&Self) -> Option<String>) {
        loop {
            self.go_on_until_visit().await;
            let open = open(self);
            let is_over = open.is_none();
            let is_excused = check == Check::Recovery
                && is_simulated()
                && self.probes.are_backing_off(&self.world.machines);
            if is_over || !is_excused {
                self.tally.judge(check, what, open);
            }
            if is_over {
                return;
            }
        }
    }

    async fn go_on_until(&mut self, time: Instant) {
        while Instant::now() < time {
            self.tick().await;
        }
    }

    async fn go_on_until_visit(&mut self) {
        let last = self.visited;
        while self.visited == last {
            self.tick().await;
        }
    }

    fn tick(&mut self) -> futures::future::LocalBoxFuture<'_, ()> {
        self.probes.note_pause(self.accounts.values().any(|account| account.fires(AUTO_PAUSED)));
        Box::pin(async {
            sleep(timing().tick).await;
            let Self { world, operator, harm, failures, networks, tally, .. } = self;
            world.files.advance_clock();
            world.arrange();
            world.machines.observe();
            rollback::note_failures(world);
            operator.follow_losses(world);
            hazards::judge_calls(world, &operator.requested, tally);
            failures.judge_requests(world, operator, tally);
            networks.judge_requests(world, tally);
            harm.judge(world, operator, tally);

            let wants_pause = world.history.present().any(|spell| spell.kind.pauses());
            operator.set_pause(world, tally, wants_pause).await;
            if self.visited.elapsed() >= timing().visit_every {
                self.visit().await;
            }
        })
    }

    async fn visit(&mut self) {
        self.visited = Instant::now();
        self.accounts = ask_all(&self.world).await;
        let leading = self.accounts.iter().filter(|(_, account)| account.leads());
        self.world.leaders = leading.map(|(instance, _)| *instance).collect();
        self.operator.is_steady = self.is_steady();
        let can_renew = self.can_renew();

        // The truth is read last, so that it is never older than a statement.
        self.world.machines.observe();
        self.note_confirmed();
        let Self { world, operator, failures, networks, outstanding, tally, accounts, .. } = self;
        tally.next_round();
        lies::judge(world, accounts, operator, failures, tally);
        operator.judge(world, tally, accounts, can_renew);
        outstanding.judge(world, can_renew, tally);
        failures.judge_waiting(world, operator, accounts, tally);
        failures.judge_stop(world, operator, accounts, tally);
        hazards::judge_health_summaries(world, accounts, tally);
        networks.judge_accounts(world, accounts, operator, tally);
        promise::judge(world, accounts, tally);
        steps::judge(world, operator.is_steady, tally);
        rollback::judge(world, accounts, operator.is_steady, tally);

        self.operator.accept_reset_machines(&self.world, &mut self.tally, &self.accounts).await;
        if self.is_clear() {
            self.operator.decide(&self.world, &mut self.tally, &self.accounts).await;
            self.respond_to_stop().await;
            self.resume_after_correction().await;
        }
        self.respond_to_pause().await;
    }

    fn note_confirmed(&mut self) {
        if !self.is_steady() {
            return;
        }
        let confirmed: Vec<_> = self.world.machines.all.keys().map(|name| self.is_confirmed(name)).collect();
        for (machine, is_confirmed) in self.world.machines.all.values_mut().zip(confirmed) {
            machine.is_confirmed |= is_confirmed;
        }
    }

    /// Whether this machine serves, and all instances say so.
    fn is_confirmed(&self, name: &str) -> bool {
        let is_listed = |account: &Account| account.host(name).is_some_and(|host| host["state"] == "serving");
        self.world.machines.all.get(name).is_some_and(Machine::serves)
            && self.accounts.values().all(is_listed)
    }

    fn lists_requests(&self) -> bool {
        self.accounts.values().any(|account| account.status["rollout"]["requested"].as_u64() > Some(0))
    }

    fn is_steady(&self) -> bool {
        let accounts = || self.accounts.values();
        let all_answer = accounts().count() == self.world.layout.instances();
        !self.world.has_outage()
            && all_answer
            && accounts().any(Account::leads)
            && accounts().all(Account::is_ready)
    }

    /// Whether no event keeps the instances from working.
    fn is_clear(&self) -> bool {
        let is_hindered = self.world.history.present().any(|spell| spell.kind.subject() != Subject::Machines);
        self.is_steady() && self.operator.has_resumed() && !is_hindered
    }

    /// Instances learn of a helper's or a table's new CA when they give it to a server.
    fn is_ca_known(&self) -> bool {
        let mut requests =
            self.world.machines.all.values().filter_map(|machine| machine.record.configured.last());
        requests.any(|request| request.at_ms > self.world.files.ca_replaced)
    }

    /// A brake has to be shown, and `Recovery` limits it.
    fn can_renew(&self) -> bool {
        let needs_resume =
            self.accounts.values().any(|account| account.fires(HELD) || account.fires(AUTO_PAUSED));
        self.is_clear()
            && self.is_ca_known()
            && !needs_resume
            && !self.failures.is_renewal_slowed(&self.world)
    }

    /// Why a request for any server would not be carried out at once.
    fn restless(&self) -> Option<String> {
        let world = &self.world;
        let is_settled =
            |(_, machine): (_, &Machine)| machine.serves() && world.memory.has(machine, unix_ms());
        let is_calm = self.can_renew()
            && world.machines.healthy().all(is_settled)
            && world.machines.youngest().is_some();
        (!is_calm).then(|| "renewal has other work".to_owned())
    }

    /// What keeps the fleet from being in order.
    fn unfinished(&self) -> Option<String> {
        self.unfinished_without(|_| false)
    }

    /// The same, if some machines may be overdue.
    fn unfinished_without(&self, may_be_overdue: impl Fn(&Machine) -> bool) -> Option<String> {
        let checks = [
            Check::Serving,
            Check::Waiting,
            Check::Absent,
            Check::Stranded,
            Check::PauseKept,
            Check::Forget,
            Check::StepsDone,
            Check::NetworkShown,
        ];
        let mut open = self.tally.open(&checks);
        for (name, machine) in &self.world.machines.all {
            let is_in_order = (machine.is_done() || may_be_overdue(machine))
                && (!machine.serves() || self.is_confirmed(name));
            if !machine.is_broken() && !machine.is_retired && !is_in_order {
                open.push(format!("{name} is {:?} at {} % of its life", machine.record.phase, machine.age()));
            }
        }

        let conditions = [
            (!self.is_steady() || !self.operator.has_resumed(), "the instances don't work"),
            (
                self.accounts.values().any(Account::has_unknown_expiry),
                "the expiry of some servers is unknown",
            ),
            (self.operator.has_requests(), "a server is still to be called back"),
        ];
        open.extend(conditions.into_iter().filter(|(holds, _)| *holds).map(|(_, what)| what.to_owned()));
        open.extend(self.outstanding.example().map(|name| format!("{name} is still to be renewed")));

        open.truncate(5);
        (!open.is_empty()).then(|| open.join("\n"))
    }
}
