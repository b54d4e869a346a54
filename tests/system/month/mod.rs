//! A month in a few minutes: real brokers, the real program, emulated servers with short-lived credentials,
//! and events from a shuffled deck. What the instances do and say is compared with the emulator and with the
//! operator's commands all the time. See docs/development/faults.md.

mod account;
mod deck;
mod events;
mod files;
mod hazards;
mod judge;
mod machines;
mod network;
mod operator;
mod reasons;
mod renewals;
mod rules;
mod signer;
mod stories;
mod tally;
mod turns;
mod world;

use std::time::{Duration, Instant};

use futures::FutureExt as _;
use tokio::time::sleep;

use self::account::{Account, Accounts, BRAKED, ask_all};
use self::deck::{Card, Kind, Layout, hand, spare_cards};
use self::events::Event;
use self::files::{CANARY, OVERDUE_AT};
use self::judge::Judge;
use self::machines::{BRANCH, Group, Machine, ROUND_TRIP};
use self::operator::Operator;
use self::renewals::OwedRenewals;
use self::tally::{Check, Tally};
use self::world::World;
use crate::faults::stage::asked;

const CI_SEEDS: [u64; 3] = [0, 1, 2];
const TICK: Duration = Duration::from_millis(500);
/// Time between two visits to the instances.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// The least share of statements that must be judged during events, in percent.
const MIN_JUDGED: usize = 40;

struct Month {
    world: World,
    operator: Operator,
    judge: Judge,
    owed: OwedRenewals,
    tally: Tally,
    under_way: Vec<Event>,
    accounts: Accounts,
    asked: Instant,
}

impl Month {
    async fn live(&mut self, seed: u64) {
        let mut cards = hand(seed);
        if let Some(card) = cards.pop_front_if(|card| card.kind == Kind::OldCa) {
            self.begin(card).await;
        }
        for (group, count) in [(Group::Web, 25), (Group::Retiring, 3), (Group::Renamed, 2)] {
            self.world.machines.power_on(group, count);
        }
        self.wait("the first machines", Self::unfinished).await;
        self.expect_good_verdict().await;
        self.survive_bad_batch().await;
        if self.under_way.is_empty() {
            self.expect_good_verdict().await;
        }

        self.play_all(cards).await;
        for card in spare_cards(seed) {
            if !self.has_judged_enough() {
                let judged = self.judge.during_events.percent();
                self.world.tell(&format!("only {judged} % were judged, so a spare event follows"));
                self.play_all([card]).await;
            }
        }

        self.wait("the instances", |month| (!month.is_clear()).then(|| "no work".to_owned())).await;
        self.wait("the fleet", Self::unfinished).await;
        self.world.tell("the fleet has recovered");

        self.tidy_up().await;
        self.expect_good_verdict().await;
        assert!(self.world.machines.renewals() >= 20, "hardly any server was renewed");
        let mut idle = self.tally.idle_checks();
        idle.retain(|check| has_occasion(*check, seed));
        assert_eq!(idle, [], "these checks never judged");
        assert!(self.has_judged_enough(), "too much was excused");
    }

    fn has_judged_enough(&self) -> bool {
        self.judge.during_events.percent() >= MIN_JUDGED
    }

    /// Plays each card in its turn, and waits until all events have ended.
    async fn play_all(&mut self, cards: impl IntoIterator<Item = Card>) {
        for card in cards {
            let earliest = Instant::now() + card.gap;
            let what = format!("the turn of {:?}", card.kind);
            self.wait(&what, |month| month.obstacle(card, earliest).map(str::to_owned)).await;
            self.play(card).await;
        }

        self.wait("the end of the events", |month| {
            month.under_way.first().map(|event| format!("{:?} goes on", event.card.kind))
        })
        .await;
    }

    async fn play(&mut self, card: Card) {
        match card.kind {
            kind if kind.is_latent() => self.meet_latent_fault(card).await,
            Kind::PolicyChange | Kind::PolicyFailover => self.change_policy(card.kind).await,
            Kind::RuleShutsDown => self.retire_by_rule().await,
            Kind::ScaleIn => {
                self.owed.add(Check::NotDelayed, self.world.machines.settled());
                self.begin(card).await;
            }
            _ => self.begin(card).await,
        }
    }

    async fn begin(&mut self, card: Card) {
        let event = Event::begin(card, &mut self.world, &mut self.operator, &mut self.tally).await;
        self.under_way.push(event);
    }

    /// Broken machines cause an automatic pause, which probes have to end. Among the other events, a new revision
    /// or the end of the operator's own pause could do that instead.
    async fn survive_bad_batch(&mut self) {
        let count_paused =
            |month: &Self| month.accounts.values().filter(|account| account.fires(BRAKED)).count();

        self.world.machines.power_on(Group::BadBatch, CANARY);
        self.wait("the automatic pause", |month| {
            (count_paused(month) < month.world.members.len()).then(|| "it has not begun".to_owned())
        })
        .await;

        self.world.machines.power_on(Group::Web, 2 * CANARY - BRANCH);
        self.world.machines.power_on(Group::Branch, BRANCH);
        self.wait("the automatic pause", |month| {
            (count_paused(month) > 0).then(|| "it has not ended".to_owned())
        })
        .await;
        self.operator.forget_dead(&self.world, &mut self.tally).await;
    }

    /// Whether `reprovision` would have no reason to leave its server out.
    fn has_fresh_server(&self) -> bool {
        self.world
            .machines
            .youngest()
            .is_some_and(|(name, machine)| machine.age() < OVERDUE_AT / 2 && self.is_confirmed(name))
    }

    /// Whether this machine serves, and all instances say so.
    fn is_confirmed(&self, name: &str) -> bool {
        let is_listed = |account: &Account| account.host(name).is_some_and(|host| host["state"] == "serving");
        self.world.machines.all.get(name).is_some_and(Machine::serves)
            && self.accounts.values().all(is_listed)
    }

    /// Removes the machines that will never serve. After that, nothing is wrong with the fleet.
    async fn tidy_up(&mut self) {
        self.world.switch_off(Group::Broken);
        self.world.switch_off(Group::Visitor);
        self.wait("a renewed server", |month| {
            let is_ready = month.is_steady() && month.has_fresh_server() && month.is_ca_known();
            (!is_ready).then(|| "there is none".to_owned())
        })
        .await;
        self.operator.reprovision(&self.world, &mut self.tally).await;
        self.wait("the last request", Self::unfinished).await;

        // A server that has lost power between `configure` and its restart can only be forgotten between attempts.
        for _ in 0..2 {
            self.wait("the last attempts", |month| {
                let is_committed =
                    |name| month.accounts.values().any(|account| account.is_committed_to(name));
                let mut names = month.operator.unforgotten(&month.world).map(|(name, _)| name.as_str());
                names.find(|name| is_committed(*name)).map(str::to_owned)
            })
            .await;
            self.operator.forget_dead(&self.world, &mut self.tally).await;
            self.wait("the tidy fleet", Self::unfinished).await;
        }
    }

    async fn expect_good_verdict(&mut self) {
        let mut doubters = self.world.instances();
        while !doubters.is_empty() {
            if !self.tick().await {
                continue;
            }
            doubters.retain(|instance| {
                let Some(account) = self.accounts.get(instance) else { return true };
                self.tally.demand(Check::GoodVerdict, instance, account.is_good(), || account.summary());
                !account.is_good()
            });
        }
        self.world.tell("the verdict is good");
    }

    /// Goes on until nothing is `open` after a visit to the instances.
    async fn wait(&mut self, what: &str, open: impl Fn(&Self) -> Option<String>) {
        self.insist(Check::Recovery, what, open).await;
    }

    /// The same, for as long as this check allows.
    async fn insist(&mut self, check: Check, what: &str, open: impl Fn(&Self) -> Option<String>) {
        loop {
            if !self.tick().await {
                continue;
            }
            let open = open(self);
            let is_over = open.is_none();
            self.tally.judge(check, what, open);
            if is_over {
                return;
            }
        }
    }

    /// Returns whether the instances were asked.
    async fn tick(&mut self) -> bool {
        sleep(TICK).await;
        let Self { world, operator, judge, owed, tally, under_way, .. } = self;
        world.machines.observe();
        hazards::judge_calls(world, &operator.requested, tally);
        judge.no_harm(world, under_way, operator.has_requests() || operator.is_adopting(), tally);

        for event in &mut *under_way {
            event.proceed(world);
        }
        let ended: Vec<_> = under_way.extract_if(.., |event| event.is_over(world)).collect();
        for event in ended {
            let held = hazards::threatened(event.card.kind, world).filter(|(_, machine)| machine.is_due());
            owed.add(Check::Released, held);
            event.end(world, operator, tally).await;
        }
        world.look_after();
        let wants_pause = under_way.iter().any(|event| event.card.kind.pauses());
        operator.set_pause(world, tally, wants_pause).await;

        if self.asked.elapsed() < ASK_EVERY {
            return false;
        }
        self.visit();
        if self.is_clear() {
            self.follow_manual().await;
        }
        true
    }

    fn visit(&mut self) {
        self.asked = Instant::now();
        let awaits_verdict = self.under_way.iter().any(|event| !event.witnesses.is_empty());
        self.accounts = ask_all(&self.world, awaits_verdict);
        self.operator.is_steady = self.is_steady();
        let can_renew = self.can_renew();

        // The truth is read last, so that it is never older than a statement.
        let Self { world, operator, judge, owed, tally, under_way, accounts, .. } = self;
        world.machines.observe();
        tally.next_round();
        judge.no_lie(world, accounts, operator, !under_way.is_empty(), tally);
        operator.judge(world, tally, accounts, can_renew);
        owed.judge(world, can_renew, tally);
        hazards::judge_verdicts(world, accounts, tally);
        for event in under_way {
            reasons::judge(event, world, operator, accounts, tally);
        }
        world.machines.all.values_mut().for_each(|machine| machine.has_changed = false);
    }

    /// The only help that the product gets. What has really happened decides, not what `status` asks for.
    async fn follow_manual(&mut self) {
        let Self { world, operator, tally, accounts, .. } = self;
        operator.adopt_servers(world, tally, accounts).await;

        let lost = operator.unforgotten(world).map(|(_, machine)| machine).filter(|machine| {
            let was_changing = machine.record.configures > 0 && machine.retired != Some(true);
            was_changing && machine.since.elapsed() > 2 * ROUND_TRIP
        });
        let (renewed, new): (Vec<_>, Vec<_>) = lost.partition(|machine| machine.record.resets > 0);

        // Without its disk, an instance doesn't know that its revision has worked, so it sends no probes.
        let unproven = new.iter().filter(|machine| world.lost_state.is_some_and(|at| at < machine.since));
        let waits = world
            .machines
            .healthy()
            .any(|(_, machine)| !machine.serves() && machine.since.elapsed() > 3 * ROUND_TRIP);
        let is_late = world.machines.healthy().any(|(_, machine)| machine.is_overdue());
        let may_be_paused = unproven.count() >= 2 && (waits || is_late);
        let may_be_stopped = renewed.len() >= CANARY && is_late;
        if may_be_paused || may_be_stopped {
            operator.forget_dead(world, tally).await;
        }

        // Machines that got bad data are back in provisioning mode, but count as lost until they are tried again.
        if world.machines.healthy().all(|(_, machine)| machine.is_done()) {
            operator.may_need_resume = false;
        }
        let is_braked = accounts.values().any(|account| account.fires(BRAKED));
        if operator.may_need_resume && is_braked && (waits || is_late) {
            operator.order(world, tally, &["resume"]).await;
        }
    }

    fn is_led(&self) -> bool {
        self.accounts.values().any(|account| account.status["run_state"]["leading"] == true)
    }

    fn is_steady(&self) -> bool {
        let all_answer = self.accounts.len() == self.world.members.len();
        self.world.outages.is_empty()
            && all_answer
            && self.is_led()
            && self.accounts.values().all(Account::is_ready)
    }

    /// Whether nothing keeps the instances from working.
    fn is_clear(&self) -> bool {
        self.is_steady() && self.operator.has_resumed() && !self.under_way.iter().any(Event::hinders_work)
    }

    fn can_renew(&self) -> bool {
        self.is_clear() && self.is_ca_known() && !self.under_way.iter().any(Event::hinders_renewal)
    }

    /// What keeps the fleet from being in order.
    fn unfinished(&self) -> Option<String> {
        let checks = [Check::Serving, Check::NotServing, Check::Stranded, Check::PauseKept, Check::Forget];
        let mut open = self.tally.open(&checks);
        for (name, machine) in &self.world.machines.all {
            if !machine.is_broken() && machine.retired.is_none() && !machine.is_done() {
                open.push(format!("{name} is {:?} at {} % of its life", machine.record.phase, machine.age()));
            }
        }
        if self.accounts.values().any(Account::has_unknown_expiry) {
            open.push("the expiry of some servers is unknown".to_owned());
        }
        if self.operator.has_requests() {
            open.push("a server is still to be called back".to_owned());
        }
        open.extend(self.owed.example().map(|name| format!("{name} is still to be renewed")));

        open.truncate(10);
        (!open.is_empty()).then(|| open.join("\n"))
    }

    fn report(&self) {
        self.world.tell(&format!(
            "{} renewals; judged {} % of the statements during events, and {} % during outages",
            self.world.machines.renewals(),
            self.judge.during_events.percent(),
            self.judge.during_outages.percent()
        ));
        self.tally.print();
        for (instance, account) in &self.accounts {
            eprintln!("{instance} says: {}", account.summary());
        }
    }
}

/// Whether the month of this seed has an event for this check to judge.
fn has_occasion(check: Check, seed: u64) -> bool {
    let occasions: &[Kind] = match check {
        Check::Outdated | Check::CatchUp => &[Kind::PolicyChange, Kind::PolicyFailover],
        Check::Retired => &[Kind::RuleShutsDown],
        Check::Released => &[Kind::TableEmptied],
        _ => return true,
    };
    hand(seed).iter().any(|card| occasions.contains(&card.kind))
}

async fn month(seed: u64) {
    let layout = Layout::of(seed);
    eprintln!("QM_MONTH_SEED={seed}: {layout:?}");
    let mut month = Month {
        world: World::start(seed, layout).await,
        operator: Operator::default(),
        judge: Judge::default(),
        owed: OwedRenewals::default(),
        tally: Tally::default(),
        under_way: Vec::new(),
        accounts: Accounts::new(),
        asked: Instant::now(),
    };

    let result = std::panic::AssertUnwindSafe(month.live(seed)).catch_unwind().await;
    month.report();
    if let Err(failure) = result {
        eprintln!("The logs of QM_MONTH_SEED={seed} are in {}", month.world.keep_files().display());
        std::panic::resume_unwind(failure);
    }
}

/// Or any other layout, with `QM_MONTH_SEED`.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn one_instance() {
    Box::pin(month(asked("QM_MONTH_SEED").unwrap_or(CI_SEEDS[0]))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn election() {
    Box::pin(month(CI_SEEDS[1])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn shared_work() {
    Box::pin(month(CI_SEEDS[2])).await;
}

/// Four whole decks, with one thread for each mode of a cluster.
#[test]
#[ignore = "long"]
fn random_seeds() {
    const AT_ONCE: usize = 3;
    /// Every month has its large fleet at about the same age. Two cores can't serve all these fleets at once.
    const HEAD_START: Duration = Duration::from_secs(100);

    let first = 3 * u64::from(rand::random::<u32>());
    let run = |seed| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).enable_all().build().unwrap().block_on(month(seed));
    };

    std::thread::scope(|scope| {
        // The months of a single instance have the lowest seeds. They are the shortest, so they start last.
        for thread in (0..AT_ONCE).rev() {
            let seeds = (first..first + 12).skip(thread).step_by(AT_ONCE);
            scope.spawn(move || seeds.for_each(run));
            std::thread::sleep(HEAD_START);
        }
    });
}
