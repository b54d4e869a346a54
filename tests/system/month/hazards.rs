//! The month's own model of the calls that would fail. It knows what the events have done to the site, and never
//! asks an instance.

use std::collections::BTreeMap;

use super::account::Accounts;
use super::deck::Kind;
use super::files::LIFE;
use super::machines::{Group, Machine};
use super::rules::MissingRows;
use super::tally::{Check, Tally};
use super::world::World;
use crate::support::proxy::now_ms;

/// How long after a fault a call that was decided before it may still be sent.
const IN_FLIGHT_MS: i64 = 3000;
/// With fewer seconds left, a server may be called whatever happens to it.
const LAST_CALL: i64 = LIFE / 10;

impl Kind {
    /// The reason for which calls would fail during this event, if an instance can know that beforehand.
    pub const fn knowable_reason(self) -> Option<&'static str> {
        match self {
            Self::TableEmptied | Self::RowsLost => Some("would_defer"),
            Self::AddressRetired | Self::AddressReused => Some("broker_gone"),
            Self::OtherToken => Some("other_token"),
            Self::OtherHostKey => Some("not_admitted"),
            Self::WrongVerifyKey => Some("provisioning_jwt"),
            Self::SignerExpired => Some("cannot_sign"),
            _ => None,
        }
    }

    /// Whether nothing but a rehearsal reveals it, until a server is called.
    pub const fn is_latent(self) -> bool {
        self.knowable_reason().is_some() && !matches!(self, Self::WrongVerifyKey | Self::SignerExpired)
    }

    /// Whether a call of this machine would fail during this event.
    pub fn threatens(self, name: &str, machine: &Machine) -> bool {
        match self {
            Self::RowsLost => MissingRows::Odd.contains(name),
            Self::AddressRetired | Self::AddressReused => machine.group == Group::Branch,
            Self::OtherHostKey => name == replaced_machine(),
            _ => self.knowable_reason().is_some(),
        }
    }
}

/// The name for which the operator accepts the key of a machine that has not arrived.
pub fn replaced_machine() -> String {
    Group::Branch.name(1)
}

/// The running servers of which the instances can know that their call would fail during this event.
pub fn threatened(kind: Kind, world: &World) -> impl Iterator<Item = (&String, &Machine)> {
    world.machines.healthy().filter(move |(name, machine)| {
        machine.serves() && kind.threatens(name, machine) && world.remembers(machine, now_ms())
    })
}

/// A time in which calls would fail, in Unix milliseconds.
struct Hazard {
    kind: Kind,
    since: i64,
    until: Option<i64>,
}

#[derive(Default)]
pub struct Hazards {
    /// Those that have ended stay until the calls of their last moments are judged.
    all: Vec<Hazard>,
}

impl Hazards {
    /// Call it after the fault is in place.
    pub fn begin(&mut self, kind: Kind) {
        if kind.knowable_reason().is_some() {
            self.all.push(Hazard { kind, since: now_ms(), until: None });
        }
    }

    /// Call it before the repair.
    pub fn end(&mut self, kind: Kind) {
        for hazard in self.all.iter_mut().filter(|hazard| hazard.kind == kind) {
            hazard.until = Some(now_ms());
        }
    }
}

/// No server with time left is taken down by a failure that was knowable. `requested` has the servers that the
/// operator has asked for.
pub fn judge_calls(world: &mut World, requested: &BTreeMap<String, u32>, tally: &mut Tally) {
    for hazard in &world.hazards.all {
        let kind = hazard.kind;
        for (name, machine) in
            world.machines.all.iter().filter(|(name, machine)| kind.threatens(name, machine))
        {
            let wrong = reckless_call(hazard, world, name, machine);
            let is_wanted = machine.serves() && (machine.is_due() || requested.contains_key(name));
            if is_wanted || wrong.is_some() {
                tally.judge(Check::Knowable, name, wrong);
            }
        }
    }
    world.hazards.all.retain(|hazard| hazard.until.is_none());
}

fn reckless_call(hazard: &Hazard, world: &World, name: &str, machine: &Machine) -> Option<String> {
    world.machines.call_backs(name).into_iter().find_map(|call| {
        // The timestamp follows the server's clock, so it only counts if an outage may have delayed the call.
        let may_be_late = world.is_affected(&call.by) || world.is_cut_off(name);
        let sent_ms = if may_be_late { call.sent_ms.min(call.at_ms) } else { call.at_ms };

        let has_begun = sent_ms >= hazard.since + IN_FLIGHT_MS;
        let has_ended = hazard.until.is_some_and(|until| call.at_ms >= until);
        let left = call.expires? - call.at_ms / 1000;
        if !has_begun || has_ended || left <= LAST_CALL || !world.remembers(machine, call.at_ms) {
            return None;
        }

        let deed = if call.is_obeyed { "took it down" } else { "sent a call that it refused" };
        let after = (sent_ms - hazard.since) / 1000;
        Some(format!("{} {deed}, {after} s after {:?} and with {left} s left", call.by, hazard.kind))
    })
}

/// The verdict is not good while a call would fail.
pub fn judge_verdicts(world: &World, accounts: &Accounts, tally: &mut Tally) {
    let mut present = world.hazards.all.iter().filter(|hazard| hazard.until.is_none());
    let example = present.find_map(|hazard| Some((hazard.kind, threatened(hazard.kind, world).next()?.0)));

    for (instance, account) in accounts {
        let Some((kind, name)) = example else {
            tally.dismiss(Check::Foresight, instance);
            continue;
        };
        tally.demand(Check::Foresight, instance, account.praise() == [false; 2], || {
            format!("a call of {name} would fail after {kind:?}, but it says: {}", account.verdict)
        });
    }
}
