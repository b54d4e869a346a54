//! Simulated months: those of a few seeds, and any number on request.

mod fixed;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::sync::Mutex;
use std::{env, thread};

use sha2::{Digest as _, Sha256};

use crate::model::launch::{self, FOLDER, Run};
use crate::model::{SimulatedStage, process};
use crate::month::deck::DECK;
use crate::month::files::Files;
use crate::month::plan::{Card, Plan, usual_seeds};
use crate::month::tally::Check;

/// In so many months, every check has an occasion. Those of networks need a tenth as many with a second network.
const ENOUGH_FOR_ALL_CHECKS: usize = 200;

#[test]
#[ignore = "child process"]
fn process_that_lives_a_month() {
    let plan = Plan::parse(&launch::input().expect("only other tests start this one"));
    process::run(async {
        let files = Files::new(FOLDER.as_ref(), plan.layout);
        crate::month::live(&plan, files, Box::new(SimulatedStage::new(plan.layout.brokers))).await;
    });
}

fn live(plan: &Plan) -> Run {
    Run::of("runs::process_that_lives_a_month", plan.seed, &plan.to_string())
}

impl Run {
    /// The words that follow this text in its report.
    fn words_after(&self, text: &'static str) -> impl Iterator<Item = &str> {
        self.report.split(text).skip(1).filter_map(|rest| rest.split([' ', ':', '\n']).next())
    }

    fn failed_check(&self) -> Option<&str> {
        (!self.has_passed).then(|| self.words_after("\ncheck ").next().unwrap_or("a panic"))
    }

    fn describe(&self, plan: &Plan) -> String {
        let events: Vec<_> = self.report.lines().filter(|line| !line.contains(" judged ")).collect();
        let trace = self.keep_trace(&plan.seed.to_string());
        format!(
            "{}\nThe trace is in {}. To replay it:\n  make simulate PLAN='{plan}'",
            events.join("\n"),
            trace.display()
        )
    }
}

/// Leaves out each card without which the same check still fails.
fn shrink(mut plan: Plan, check: &str) -> Plan {
    for position in (0..plan.cards.len()).rev() {
        let mut shorter = plan.clone();
        shorter.cards.remove(position);
        if live(&shorter).failed_check() == Some(check) {
            plan = shorter;
        }
    }
    plan
}

fn assert_passes(plan: &Plan) -> Run {
    let run = live(plan);
    assert!(run.has_passed, "{}", run.describe(plan));
    run
}

#[test]
fn month_of_one_instance() {
    assert_passes(&Plan::of(6));
}

#[test]
fn month_with_election() {
    assert_passes(&Plan::of(22));
}

#[test]
#[ignore = "long: a month of three instances"]
fn month_with_shared_work_slow() {
    assert_passes(&Plan::of(2));
}

/// It plays those that the usual seeds only deal into a storm, where no reason is demanded.
#[test]
fn every_kind_is_played_alone() {
    let dealt =
        |kind, plan: Plan| plan.cards.iter().find(|card| card.kind == kind).map(|card| (*card, plan.clone()));

    for (kind, ..) in DECK {
        let mut usual = usual_seeds().filter_map(|seed| dealt(*kind, Plan::of(seed)));
        if usual.all(|(card, _)| card.at.is_some()) {
            let (card, plan) = (0..).find_map(|seed| dealt(*kind, Plan::of(seed))).unwrap();
            assert_passes(&Plan { cards: vec![Card { at: None, ..card }], ..plan });
        }
    }
}

#[test]
fn trace_follows_from_the_seed() {
    let [first, again, other] = [1, 1, 2].map(|seed| {
        assert_passes(&Plan::parse(&format!("{seed} shared 3 certificates rules Kill:0+5 RepliesLost:0+5")))
            .trace
    });

    assert_eq!(first.lines().zip(again.lines()).find(|(first, again)| first != again), None);
    assert_ne!(first.lines().last(), other.lines().last());
}

/// Numbers and ranges such as `0-199`.
fn parse_seeds(text: &str) -> impl Iterator<Item = u64> {
    text.split([' ', ',']).flat_map(|part| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.parse::<u64>().expect("seeds are written like `3,10-19`");
        number(first)..=number(last)
    })
}

#[derive(Default)]
struct Summary {
    seconds: u64,
    judged: BTreeSet<Check>,
    /// The seeds by their check.
    failed: BTreeMap<String, BTreeSet<u64>>,
}

impl Summary {
    fn add(&mut self, seed: u64, run: &Run) {
        let seconds: u64 = run.words_after("simulated seconds: ").next().unwrap().parse().unwrap();
        let digest = hex::encode(Sha256::digest(&run.trace));
        let result = run.failed_check().map_or("passes".to_owned(), |check| format!("FAILS {check}"));
        println!("seed {seed}: {result} after {seconds} s, trace {digest:.12}");

        self.seconds += seconds;
        self.judged
            .extend(Check::ALL.iter().filter(|check| run.report.contains(&format!("\n{check:?} judged "))));
        if let Some(check) = run.failed_check() {
            self.failed.entry(check.to_owned()).or_default().insert(seed);
        }
    }
}

/// What `make simulate` runs, on all cores.
#[test]
#[ignore = "on request"]
fn chosen_months() {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let plans: Vec<_> = match variable("QM_PLAN") {
        Some(plans) => plans.split(';').map(Plan::parse).collect(),
        None => parse_seeds(&variable("QM_SEEDS").expect("use `make simulate`")).map(Plan::of).collect(),
    };

    let queue = Mutex::new(plans.iter());
    let summary = Mutex::new(Summary::default());
    let work = || {
        for plan in std::iter::from_fn(|| queue.lock().unwrap().next()) {
            let run = live(plan);
            summary.lock().unwrap().add(plan.seed, &run);
            if let Some(check) = run.failed_check().filter(|_| variable("QM_SHRINK").is_some()) {
                let shortest = shrink(plan.clone(), check);
                println!("{}", live(&shortest).describe(&shortest));
            } else if !run.has_passed || plans.len() == 1 {
                println!("{}", run.describe(plan));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(work);
        }
    });

    let Summary { seconds, judged, failed } = summary.into_inner().unwrap();
    println!("{} simulated minutes", seconds / 60);
    assert!(failed.is_empty(), "these checks have failed: {failed:?}");
    let with_networks = plans.iter().filter(|plan| plan.layout.has_second_network).count();
    let is_due = |check: &Check| !check.is_about_networks() || with_networks >= ENOUGH_FOR_ALL_CHECKS / 10;
    let idle: Vec<_> = Check::ALL.iter().filter(|check| is_due(check) && !judged.contains(check)).collect();
    assert!(idle.is_empty() || plans.len() < ENOUGH_FOR_ALL_CHECKS, "these checks never judged: {idle:?}");
}
