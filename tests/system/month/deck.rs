//! What a seed selects: the layout of the site, and a hand of events from a shuffled deck.

use std::collections::VecDeque;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

#[derive(Debug, Clone, Copy)]
pub struct Layout {
    pub mode: &'static str,
    pub brokers: usize,
    /// Servers get certificates from Quartermaster, which logs in with one. Otherwise they get tokens.
    pub has_certificates: bool,
    /// Rules and a table decide what servers get. Otherwise a helper does.
    pub has_rules: bool,
    pub has_admission: bool,
}

impl Layout {
    pub fn of(seed: u64) -> Self {
        let (mode, brokers) =
            [("off", 1), ("election", 3), ("shared", 3), ("off", 3), ("election", 1), ("shared", 1)]
                [usize::try_from(seed % 6).unwrap()];
        let has_certificates = (seed / 6 + 1) % 3 == seed % 3;
        let has_rules = seed / 3 % 3 != seed % 3;
        Self { mode, brokers, has_certificates, has_rules, has_admission: has_rules || seed % 2 == 1 }
    }

    pub fn is_cluster(self) -> bool {
        self.mode != "off"
    }

    fn permits(self, kind: Kind) -> bool {
        match kind {
            Kind::BrokerCutOff => self.brokers > 1,
            Kind::LoginExpires => self.has_certificates,
            Kind::OldCa | Kind::CaEndsSoon => !self.has_certificates,
            Kind::HelperFails | Kind::HelperDefers => !self.has_rules,
            Kind::TableEmptied | Kind::RowsLost | Kind::RuleShutsDown | Kind::PolicyChange => self.has_rules,
            Kind::PolicyFailover => self.has_rules && self.is_cluster(),
            Kind::OtherHostKey => self.has_admission,
            _ => true,
        }
    }
}

/// Events with different subjects may overlap, and so may all events of machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Machines,
    /// The helper, or the rules and their table.
    Helper,
    Address,
    Keys,
    Ca,
    Operator,
    Instance,
    Broker,
}

/// Declares the kinds together with the deck, so that none can be left out of it.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident: $subject:ident, $months:literal;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind { $($(#[$doc])* $kind),* }

        /// Each kind with its subject, and the number of months out of three that get it.
        const DECK: &[(Kind, Subject, usize)] = &[$((Kind::$kind, Subject::$subject, $months)),*];
    };
}

kinds! {
    /// New machines, among them a broken one, a slow one, and some that the helper renames.
    Burst: Machines, 2;
    ScaleOut: Machines, 3;
    /// Those machines are switched off at once, while others are due.
    ScaleIn: Machines, 3;
    /// Six new machines are switched off as soon as they are configured.
    ShortVisit: Machines, 1;
    PowerCut: Machines, 3;
    Clone: Machines, 3;
    /// Three servers are switched off, and the operator forgets them.
    Retire: Machines, 2;
    Reprovision: Machines, 1;
    HelperFails: Helper, 1;
    HelperDefers: Helper, 1;
    /// The helper's file or the rules name a dead broker.
    BadHelper: Helper, 3;
    /// The helper's data or the table does, so there is no new revision.
    BadData: Helper, 1;
    /// Only the header is left.
    TableEmptied: Helper, 1;
    RowsLost: Helper, 1;
    RuleShutsDown: Helper, 1;
    /// A policy changes while a server is off, and the operator runs `reprovision --outdated`.
    PolicyChange: Helper, 1;
    /// The same, and the instance that calls servers back is lost before that server returns.
    PolicyFailover: Instance, 1;
    /// The instances move to new addresses of the brokers, and those in the older provisioning.jwt are closed.
    AddressRetired: Instance, 1;
    /// The addresses in that file lead to the broker of another network.
    AddressReused: Address, 1;
    /// The instances are restarted with another `token`, and later with the right one.
    OtherToken: Instance, 1;
    /// The operator accepts another machine's key for the name of a running server.
    OtherHostKey: Keys, 1;
    WrongVerifyKey: Keys, 1;
    /// The signer is `jwt_signing_token`, or the CA of the section `certificates`.
    SignerEndsSoon: Keys, 1;
    SignerExpired: Keys, 1;
    /// The certificate of the instances expires, and they lose their connections.
    LoginExpires: Keys, 1;
    /// The helper's CA is about to expire when the month begins, and all servers with it.
    OldCa: Ca, 1;
    CaEndsSoon: Ca, 1;
    Pause: Operator, 1;
    /// The operator pauses, and then kills and starts an instance.
    Maintenance: Instance, 3;
    Kill: Instance, 1;
    Freeze: Instance, 2;
    Drain: Instance, 1;
    LoseDisk: Instance, 2;
    FillDisk: Instance, 1;
    /// Its connections stay open, and their data arrives when the partition ends.
    InstanceCutOff: Instance, 2;
    BrokerDown: Broker, 1;
    BrokerLosesDisk: Broker, 2;
    /// The same for a broker's connections to its peers. It keeps its clients.
    BrokerCutOff: Broker, 2;
}

impl Kind {
    pub fn subject(self) -> Subject {
        DECK.iter().find(|(kind, ..)| *kind == self).unwrap().1
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Card {
    pub kind: Kind,
    /// The shortest time since the previous card.
    pub gap: Duration,
    /// The shortest duration.
    pub lasts: Duration,
    /// Selects the instance, the broker or the machines.
    pub pick: usize,
}

/// The events of a month. The seeds 0 to 2 share a deck, the seeds 3 to 5 the next one, and so on.
pub fn hand(seed: u64) -> VecDeque<Card> {
    let first = seed - seed % 3;
    let mut random = Xoshiro256PlusPlus::seed_from_u64(first);
    let mut deck = DECK.to_vec();
    deck.shuffle(&mut random);
    // The cards that any month can take come last, and even the hands out.
    deck.sort_by_key(|(kind, ..)| (first..first + 3).all(|seed| Layout::of(seed).permits(*kind)));

    let mut hands = [first, first + 1, first + 2].map(|seed| (seed, Vec::<Card>::new()));
    for (kind, subject, months) in deck {
        hands.shuffle(&mut random);
        // Each month gets a latent fault.
        let count_latent = |hand: &[Card]| hand.iter().filter(|card| card.kind.is_latent()).count();
        hands.sort_by_key(|(_, hand)| (if kind.is_latent() { count_latent(hand) } else { 0 }, hand.len()));
        let takers = hands.iter_mut().filter(|(seed, hand)| {
            let is_second_ca =
                subject == Subject::Ca && hand.iter().any(|card| card.kind.subject() == subject);
            Layout::of(*seed).permits(kind) && !is_second_ca
        });
        for (_, hand) in takers.take(months) {
            hand.push(card(kind, &mut random));
        }
    }

    let (_, mut hand) = hands.into_iter().find(|(owner, _)| *owner == seed).unwrap();
    hand.shuffle(&mut Xoshiro256PlusPlus::seed_from_u64(seed));
    // Unless the CA is old from the start, a latent fault comes first, while nothing else makes the verdict bad.
    let latent = hand.iter().position(|card| card.kind.is_latent()).unwrap();
    let opening = hand.iter().position(|card| card.kind == Kind::OldCa).unwrap_or(latent);
    hand.swap(0, opening);
    if hand[0].kind == Kind::OldCa {
        // These would only wait for its end.
        hand[..10].sort_by_key(|card| card.kind.is_story());
    }

    // A large fleet is expensive, so it comes late. It takes a minute or two until those machines are absent, and
    // the last events use that time.
    let mut scaling: Vec<_> =
        hand.extract_if(.., |card| matches!(card.kind, Kind::ScaleOut | Kind::ScaleIn)).collect();
    scaling.sort_by_key(|card| card.kind == Kind::ScaleIn);
    for (card, followers) in scaling.into_iter().zip([5, 3]) {
        hand.insert(hand.len() - followers - card.pick % 2, card);
    }
    hand.into()
}

/// Events that excuse no statement, for a month whose outages have left too few to judge. With one instance,
/// a few long outages while the fleet is large can cause that.
pub fn spare_cards(seed: u64) -> [Card; 2] {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let lasts = Duration::from_secs(14);

    [Kind::Pause, Kind::PowerCut].map(|kind| Card { lasts, ..card(kind, &mut random) })
}

fn card(kind: Kind, random: &mut Xoshiro256PlusPlus) -> Card {
    let seconds = match kind {
        Kind::OldCa => 60..80,
        // Instances leave such a broker after ten seconds of failures.
        Kind::BrokerCutOff => 12..25,
        Kind::Retire | Kind::BadData => 8..15,
        _ => 3..15,
    };
    Card {
        kind,
        gap: Duration::from_secs(random.random_range(0..4)),
        lasts: Duration::from_secs(random.random_range(seconds)),
        pick: random.random_range(0..600),
    }
}

fn missing_kinds(seeds: [u64; 3]) -> Vec<Kind> {
    let dealt: Vec<_> = seeds.into_iter().flat_map(hand).map(|card| card.kind).collect();
    DECK.iter().map(|(kind, ..)| *kind).filter(|kind| !dealt.contains(kind)).collect()
}

#[test]
fn ci_has_each_kind() {
    assert_eq!(missing_kinds(super::CI_SEEDS), []);
    assert_eq!(super::CI_SEEDS.map(|seed| Layout::of(seed).mode), ["off", "election", "shared"]);
    assert_eq!(super::CI_SEEDS.map(|seed| Layout::of(seed).has_rules), [false, true, true]);
}

#[test]
fn every_deck_is_dealt_whole() {
    for first in (0..300).step_by(3) {
        assert_eq!(missing_kinds([first, first + 1, first + 2]), [], "seed {first}");
        assert_ne!(missing_kinds([first; 3]), []);
    }
}
