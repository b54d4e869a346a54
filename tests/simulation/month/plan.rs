//! The events of one month: what a seed deals, and the text that keeps them when the deck changes.
//!
//! `7 shared 3 rules Pause:0+30 Kill:1+60@10` has the seed of all random numbers, the mode, the number of
//! brokers, any of `certificates`, `rules`, `admission`, `put_back`, `dry_runs`, `steps` and `networks`,
//! optionally `max_failures=NUMBER`, and the cards as `KIND:PICK+SECONDS[@SECOND]`.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::deck::{DECK, FIRST_SEED_WITH_NETWORKS, Kind, Layout};

const CARDS_ALONE: usize = 2;
const CARDS_IN_STORM: usize = 10;
/// The cards of a storm begin within so many seconds.
const STORM: u64 = 600;

/// By this second of a storm, a mistake at its beginning has stopped renewal.
const STOPPED_BY: u64 = 780;
/// The seconds of a storm in which the first servers need their emergency renewal, and the end of their credentials.
const EMERGENCY: Range<u64> = 2600..2900;
const ALL_EXPIRED: u64 = 3200;
const CARDS_IN_STOP: usize = 5;
const CAUSES_OF_STOPS: [Kind; 5] =
    [Kind::BadHelper, Kind::BadData, Kind::RegionTypo, Kind::RegoRefuses, Kind::DieInRenewal];
/// These lose no records, which emergency renewal depends on.
const DURING_LONG_STOPS: [Kind; 9] = [
    Kind::Kill,
    Kind::Freeze,
    Kind::Drain,
    Kind::Maintenance,
    Kind::InstanceCutOff,
    Kind::BrokerDown,
    Kind::PowerCut,
    Kind::Reprovision,
    Kind::UnrelatedEdit,
];

/// The seeds that `make simulate` runs by default.
pub fn usual_seeds() -> impl Iterator<Item = u64> {
    (0..200).chain((FIRST_SEED_WITH_NETWORKS..).take(24))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Card {
    pub kind: Kind,
    /// Selects the instance, the broker or the machines. Instances and brokers count from the leader's.
    pub pick: usize,
    pub lasts: Duration,
    /// When it begins in the *storm*, whatever else is under way. The other cards are played *alone* before
    /// that, and last until the instances have shown them.
    pub at: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub seed: u64,
    pub layout: Layout,
    /// `renewal.max_failures`, unless it has its default.
    pub max_failures: Option<usize>,
    pub cards: Vec<Card>,
}

impl Plan {
    pub fn of(seed: u64) -> Self {
        let layout = Layout::of(seed);
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let (last, mut deck): (Vec<_>, Vec<_>) = DECK
            .iter()
            .filter(|(kind, ..)| layout.permits(*kind))
            .copied()
            .partition(|(kind, ..)| kind.is_last());
        deck.shuffle(&mut random);

        let (alone, others) = deck.split_at(CARDS_ALONE);
        let mut cards: Vec<_> = alone.iter().map(|(kind, ..)| card(*kind, None, &mut random)).collect();

        let mut storm: Vec<_> = others.iter().flat_map(|(kind, _, count)| vec![*kind; *count]).collect();
        storm.retain(|kind| ![Kind::OldCa, Kind::PolicyFailover].contains(kind));
        storm.shuffle(&mut random);

        // A stop takes long, so such a month has fewer other events.
        match random.random_range(0..10) {
            0 => cards = long_stop(layout, &mut random),
            1 | 2 => {
                cards.truncate(1);
                cards.extend(stop(layout, STOPPED_BY + STORM, &mut random));
                let times = STOPPED_BY / 2..STOPPED_BY + STORM / 2;
                cards.extend(deal(&storm[..CARDS_IN_STOP], &times, &mut random));
            }
            _ => cards.extend(deal(&storm[..CARDS_IN_STORM], &(0..STORM), &mut random)),
        }

        if layout.has_second_network {
            cards.extend(network_cards(seed, &mut random));
        }

        cards.sort_by_key(|card| (card.at, card.kind != Kind::OldCa));
        cards.push(card(last[random.random_range(0..last.len())].0, None, &mut random));
        Self { seed, layout, max_failures: random.random_ratio(1, 3).then_some(3), cards }
    }

    pub fn parse(text: &str) -> Self {
        let words: Vec<_> = text.split_whitespace().collect();
        let [seed, mode, brokers, rest @ ..] = &words[..] else {
            panic!("a plan begins like `7 shared 3`: {text}")
        };
        let mode = ["off", "election", "shared"].into_iter().find(|known| known == mode);
        let [
            has_certificates,
            has_rules,
            has_admission,
            rolls_back,
            has_dry_runs,
            has_steps,
            has_second_network,
        ] = FEATURES.map(|feature| rest.contains(&feature));
        let layout = Layout {
            mode: mode.expect("the mode is off, election or shared"),
            brokers: brokers.parse().expect("the number of brokers follows the mode"),
            has_certificates,
            has_rules,
            has_admission,
            rolls_back,
            has_dry_runs,
            has_steps,
            has_second_network,
        };

        let limit = rest.iter().find_map(|word| word.strip_prefix(MAX_FAILURES));
        let max_failures = limit.map(|number| number.parse().expect("`max_failures` is a number"));

        let cards = rest.iter().filter(|word| !FEATURES.contains(word) && !word.starts_with(MAX_FAILURES));
        let cards = cards.map(|word| {
            let card = parse_card(word).unwrap_or_else(|| panic!("{word} is not KIND:PICK+SECONDS[@SECOND]"));
            assert!(layout.permits(card.kind), "{word} can't happen to this site");
            card
        });
        Self {
            seed: seed.parse().expect("a plan begins with its seed"),
            layout,
            max_failures,
            cards: cards.collect(),
        }
    }
}

const FEATURES: [&str; 7] =
    ["certificates", "rules", "admission", "put_back", "dry_runs", "steps", "networks"];
const MAX_FAILURES: &str = "max_failures=";

/// Cards of these kinds that begin in these seconds of the storm.
fn deal(kinds: &[Kind], times: &Range<u64>, random: &mut Xoshiro256PlusPlus) -> Vec<Card> {
    let deal_one = |kind: &Kind| {
        let at = Duration::from_secs(random.random_range(times.clone()));
        card(*kind, Some(at), random)
    };
    kinds.iter().map(deal_one).collect()
}

/// Each month with a second network has a move and an outage of that network in its storm. One in ten also
/// plays them alone, because only then `Moved` and `OthersContinue` are judged.
fn network_cards(seed: u64, random: &mut Xoshiro256PlusPlus) -> Vec<Card> {
    let outage = if random.random() { Kind::NetworkDown } else { Kind::NetworkCutOff };
    let kinds = [Kind::ServersMove, outage];

    let mut cards = deal(&kinds, &(0..STORM), random);
    if seed % 10 == 9 {
        cards.extend(kinds.map(|kind| card(kind, None, random)));
    }
    cards
}

/// Renewal stops, and nobody responds for so many seconds. Meanwhile somebody makes an unrelated edit, and the
/// instance that renews is killed.
fn stop(layout: Layout, seconds: u64, random: &mut Xoshiro256PlusPlus) -> Vec<Card> {
    let first =
        |kind, seconds| Card { kind, pick: 0, lasts: Duration::from_secs(seconds), at: Some(Duration::ZERO) };
    let mut cards = match *CAUSES_OF_STOPS.choose(random).unwrap() {
        Kind::DieInRenewal => vec![first(Kind::DieInRenewal, 60), first(Kind::Unattended, seconds)],
        mistake => vec![first(mistake, seconds)],
    };
    if layout.permits(Kind::HelperStamps) && random.random_ratio(2, 3) {
        cards.insert(0, first(Kind::HelperStamps, 1));
    }

    let later = deal(&[Kind::UnrelatedEdit, Kind::Kill], &(STOPPED_BY..STOPPED_BY + STORM / 2), random);
    cards.extend(later.into_iter().map(|card| Card { pick: 0, ..card }));
    cards
}

/// A stop that outlasts the credentials of all servers, with a short restart during their emergency renewal.
fn long_stop(layout: Layout, random: &mut Xoshiro256PlusPlus) -> Vec<Card> {
    let mut cards = stop(layout, ALL_EXPIRED, random);
    let kinds: Vec<_> = DURING_LONG_STOPS.sample(random, CARDS_IN_STOP).copied().collect();
    cards.extend(deal(&kinds, &(STOPPED_BY..EMERGENCY.start - STORM), random));

    let restart = deal(&[Kind::Kill], &EMERGENCY, random);
    cards.extend(restart.into_iter().map(|card| Card { lasts: Duration::from_secs(5), ..card }));
    cards
}

/// Half of the events are shorter than most timeouts, and the others may outlast them.
fn card(kind: Kind, at: Option<Duration>, random: &mut Xoshiro256PlusPlus) -> Card {
    let seconds = if random.random() { 1..30 } else { 30..240 };
    Card {
        kind,
        pick: random.random_range(0..20),
        lasts: Duration::from_secs(random.random_range(seconds)),
        at,
    }
}

fn parse_card(word: &str) -> Option<Card> {
    let seconds = |text: &str| text.parse().ok().map(Duration::from_secs);
    let (name, rest) = word.split_once(':')?;
    let (pick, times) = rest.split_once('+')?;
    let (lasts, at) = match times.split_once('@') {
        Some((lasts, at)) => (lasts, Some(seconds(at)?)),
        None => (times, None),
    };

    let (kind, ..) = *DECK.iter().find(|(kind, ..)| format!("{kind:?}") == name)?;
    Some(Card { kind, pick: pick.parse().ok()?, lasts: seconds(lasts)?, at })
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Layout {
            mode,
            brokers,
            has_certificates,
            has_rules,
            has_admission,
            rolls_back,
            has_dry_runs,
            has_steps,
            has_second_network,
        } = self.layout;
        write!(out, "{} {mode} {brokers}", self.seed)?;
        for (feature, is_on) in FEATURES.into_iter().zip([
            has_certificates,
            has_rules,
            has_admission,
            rolls_back,
            has_dry_runs,
            has_steps,
            has_second_network,
        ]) {
            if is_on {
                write!(out, " {feature}")?;
            }
        }
        if let Some(limit) = self.max_failures {
            write!(out, " {MAX_FAILURES}{limit}")?;
        }

        for Card { kind, pick, lasts, at } in &self.cards {
            write!(out, " {kind:?}:{pick}+{}", lasts.as_secs())?;
            if let Some(at) = at {
                write!(out, "@{}", at.as_secs())?;
            }
        }
        Ok(())
    }
}

#[test]
fn text_keeps_a_plan() {
    for plan in usual_seeds().map(Plan::of) {
        assert_eq!(Plan::parse(&plan.to_string()), plan);
    }
}
