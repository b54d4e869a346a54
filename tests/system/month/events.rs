//! The events of a month, and their random sequence.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quartermaster_lab::emulate::ServerPhase;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;

use super::machines::{Group, SPOT};
use super::world::{DEAD_BROKER, Layout, SHORT_LIFE, World, YEAR};

/// The last event begins before this time, in seconds.
const MONTH: u64 = 90;

/// Events with different subjects may overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Subject {
    Machines,
    Helper,
    Keys,
    Operator,
    Instance,
    Broker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// New machines, among them broken ones, slow ones, and some that the helper renames.
    Burst,
    ScaleOut,
    ScaleIn,
    /// Six new machines are switched off as soon as they are configured.
    ShortVisit,
    PowerCut,
    Clone,
    HelperFails,
    HelperDefers,
    /// The helper's file names a dead broker.
    BadHelper,
    /// The helper's data does, so there is no new revision.
    BadData,
    WrongVerifyKey,
    SignerEndsSoon,
    SignerExpired,
    CaEndsSoon,
    NewCa,
    Pause,
    Kill,
    Freeze,
    Drain,
    LoseDisk,
    FillDisk,
    BrokerDown,
    BrokerLosesDisk,
    BrokerCutOff,
}

const KINDS: [(Subject, &[Kind]); 6] = {
    use Kind::*;
    [
        (Subject::Machines, &[Burst, Burst, ScaleOut, ScaleIn, ShortVisit, PowerCut, Clone]),
        (Subject::Helper, &[HelperFails, HelperDefers, BadHelper, BadData]),
        (Subject::Keys, &[WrongVerifyKey, SignerEndsSoon, SignerExpired, CaEndsSoon]),
        (Subject::Operator, &[Pause]),
        (Subject::Instance, &[Kill, Freeze, Drain, LoseDisk, FillDisk]),
        (Subject::Broker, &[BrokerDown, BrokerLosesDisk, BrokerCutOff]),
    ]
};

#[derive(Debug, Clone)]
pub struct Event {
    pub subject: Subject,
    pub kind: Kind,
    pub from: Duration,
    pub until: Duration,
    /// Selects the instance, the broker or the machines.
    pub pick: usize,
}

pub fn plan(seed: u64, layout: Layout) -> VecDeque<Event> {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let (mut events, mut free_at, mut from) = (VecDeque::<Event>::new(), HashMap::new(), 5);
    while from < MONTH {
        let weight = |(_, kinds): &(Subject, &[Kind])| kinds.len() + 1;
        let (subject, kinds) = *KINDS.choose_weighted(&mut random, weight).unwrap();
        let (mut kind, until) = (*kinds.choose(&mut random).unwrap(), from + random.random_range(3..15));
        if free_at.get(&subject).is_some_and(|at| *at > from) {
            from += 1;
            continue;
        }
        let has_happened = |kind| events.iter().any(|event| event.kind == kind);
        kind = match kind {
            Kind::ScaleOut | Kind::ScaleIn if has_happened(Kind::ScaleOut) => Kind::ScaleIn,
            Kind::ScaleIn => Kind::ScaleOut,
            Kind::CaEndsSoon if has_old_ca(seed) => Kind::SignerEndsSoon,
            // JetStream itself doesn't survive the loss of a second disk before it has recovered from the first.
            Kind::BrokerLosesDisk if has_happened(kind) && layout.brokers > 1 => Kind::BrokerDown,
            Kind::BrokerCutOff if layout.brokers == 1 => Kind::BrokerDown,
            other => other,
        };
        free_at.insert(subject, if subject == Subject::Machines { 0 } else { until + 8 });
        let [from_time, until] = [from, until].map(Duration::from_secs);
        events.push_back(Event { subject, kind, from: from_time, until, pick: random.random_range(0..600) });
        from += random.random_range(1..8);
    }
    if has_old_ca(seed) {
        let [from, until] = [MONTH, MONTH + 1].map(Duration::from_secs);
        events.push_back(Event { subject: Subject::Keys, kind: Kind::NewCa, from, until, pick: 0 });
    }
    events
}

pub const fn has_old_ca(seed: u64) -> bool {
    seed % 5 == 1
}

impl Event {
    pub async fn begin(&mut self, world: &mut World) {
        let (machines, lasts) = (&mut world.machines, self.until.saturating_sub(self.from));
        match self.subject {
            // Half of the time it is the leader.
            Subject::Instance => self.pick = world.leader().filter(|_| self.pick < 300).unwrap_or(self.pick),
            Subject::Machines => match self.kind {
                Kind::Burst => {
                    for (group, count) in
                        [(Group::Web, 4 + self.pick % 12), (Group::Slow, 1), (Group::Renamed, 2)]
                    {
                        machines.power_on(group, count);
                    }
                }
                Kind::ScaleOut => machines.power_on(Group::Spot, SPOT),
                Kind::ScaleIn => machines.switch_off(Group::Spot),
                Kind::ShortVisit => machines.power_on(Group::Visitor, 6),
                Kind::PowerCut => machines.cut_power(self.pick, 3 * lasts),
                _ => machines.copy(self.pick),
            },
            _ => {}
        }
        let (instance, broker) = (self.pick % world.members.len(), self.pick % world.layout.brokers);
        let what = match self.subject {
            Subject::Instance => {
                format!("{:?} of {} for {lasts:?}", self.kind, world.members[instance].identity)
            }
            Subject::Broker => format!("{:?} of {} for {lasts:?}", self.kind, world.broker(broker).url()),
            _ => format!("{:?} for {lasts:?}", self.kind),
        };
        world.tell(&what);
        match self.kind {
            Kind::HelperFails => world.write("mood", "echo 'the database is down' >&2; exit 1"),
            Kind::HelperDefers => world.write("mood", r#"echo '{"defer": true, "msg": "not yet"}'; exit"#),
            Kind::BadHelper => world.write_helper(DEAD_BROKER),
            Kind::BadData => world.write("mood", DEAD_BROKER),
            Kind::WrongVerifyKey => world.write("verify.public", &world.read("issuer/fleet.public")),
            Kind::SignerEndsSoon => world.write_signer(SHORT_LIFE),
            Kind::SignerExpired => world.write_signer(-1),
            Kind::CaEndsSoon => world.write_ca(SHORT_LIFE),
            Kind::Pause => world.wants_pause = true,
            Kind::Kill | Kind::LoseDisk => world.stop(instance, self.kind == Kind::LoseDisk),
            Kind::Freeze => world.freeze(instance, Signal::STOP),
            Kind::Drain => world.drain(instance).await,
            Kind::FillDisk => world.limit_files(instance, Some(1)),
            Kind::BrokerDown | Kind::BrokerLosesDisk => world.broker(broker).stop(),
            Kind::BrokerCutOff => world.restart_broker(broker, true),
            _ => {}
        }
    }

    pub async fn end(self, world: &mut World) {
        let (instance, broker) = (self.pick % world.members.len(), self.pick % world.layout.brokers);
        match self.kind {
            Kind::HelperFails | Kind::HelperDefers | Kind::BadData => world.write("mood", ""),
            Kind::BadHelper => world.write_helper(""),
            Kind::WrongVerifyKey => world.write("verify.public", &world.read("plain/signer.public")),
            Kind::SignerEndsSoon | Kind::SignerExpired => world.write_signer(YEAR),
            Kind::CaEndsSoon | Kind::NewCa => world.write_ca(YEAR),
            Kind::Pause => world.wants_pause = false,
            Kind::Kill | Kind::LoseDisk | Kind::Drain => world.held_down = None,
            Kind::Freeze => world.freeze(instance, Signal::CONT),
            Kind::FillDisk => world.limit_files(instance, None),
            Kind::BrokerDown | Kind::BrokerCutOff => world.restart_broker(broker, false),
            Kind::BrokerLosesDisk => world.replace_broker(broker).await,
            _ => return,
        }
        world.tell(&format!("{:?} ends", self.kind));
    }

    /// Whether machines that are configured now don't come up.
    pub const fn is_harmful(&self) -> bool {
        matches!(self.kind, Kind::BadHelper | Kind::BadData)
    }
}

pub const fn is_running(phase: ServerPhase) -> bool {
    matches!(phase, ServerPhase::Provisioning | ServerPhase::Restarting | ServerPhase::Provisioned)
}
