//! The month's own model of the calls that would fail. It knows what the events have done to the site, and never
//! asks an instance.

use std::collections::BTreeMap;

use quartermaster_common::clock::unix_ms;

use super::account::Accounts;
use super::deck::Kind;
use super::history::{IN_FLIGHT_MS, Spell};
use super::machines::{Group, Machine};
use super::rules::MissingRows;
use super::tally::{Check, Tally};
use super::timing::timing;
use super::world::World;
use crate::stage::identity;

/// A server may be called whatever happens to it if less than this share of its life is left, in percent.
pub const EMERGENCY_RENEWAL: i64 = 10;

impl Kind {
    /// The reason for which calls would fail during this event, if an instance can know that beforehand.
    pub const fn knowable_reason(self) -> Option<&'static str> {
        match self {
            Self::TableEmptied | Self::RowsLost => Some("would_defer"),
            Self::AddressRetired | Self::AddressReused => Some("broker_gone"),
            Self::AddressDown => Some("broker_silent"),
            Self::PolicyLocksOut => Some("reply_unfit"),
            Self::HelperBroken => Some("helper_fails"),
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
            Self::AddressRetired | Self::AddressReused | Self::AddressDown | Self::PolicyLocksOut => {
                machine.group == Group::Branch
            }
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
        machine.serves() && kind.threatens(name, machine) && world.memory.has(machine, unix_ms())
    })
}

/// No server with time left is taken down by a failure that was knowable. `requested` has the servers that the
/// operator has asked for.
pub fn judge_calls(world: &World, requested: &BTreeMap<String, u32>, tally: &mut Tally) {
    for hazard in hazards(world) {
        let machines = world.machines.all.iter();
        for (name, machine) in machines.filter(|(name, machine)| hazard.kind.threatens(name, machine)) {
            let wrong = reckless_call(hazard, world, name, machine);
            let is_wanted = machine.serves() && (machine.is_due() || requested.contains_key(name));
            if is_wanted || wrong.is_some() {
                tally.judge(Check::Knowable, name, wrong);
            }
        }
    }
}

pub fn hazards(world: &World) -> impl Iterator<Item = &Spell> {
    world.history.present().filter(|spell| spell.kind.knowable_reason().is_some() && spell.is_in_effect)
}

fn reckless_call(hazard: &Spell, world: &World, name: &str, machine: &Machine) -> Option<String> {
    world.machines.reprovisions(name).into_iter().find_map(|call| {
        let is_later =
            call.at_ms >= hazard.began + IN_FLIGHT_MS && !world.history.may_delay(hazard.began, call.at_ms);
        let left = call.expires? - call.at_ms / 1000;
        if !is_later
            || left <= timing().life * EMERGENCY_RENEWAL / 100
            || !world.memory.has(machine, call.at_ms)
        {
            return None;
        }

        let deed = if call.was_accepted { "took it down" } else { "sent a call that it refused" };
        let after = (call.at_ms - hazard.began) / 1000;
        Some(format!("{} {deed}, {after} s after {:?} and with {left} s left", call.by, hazard.kind))
    })
}

/// The verdict is not good while a call would fail.
pub fn judge_health_summaries(world: &World, accounts: &Accounts, tally: &mut Tally) {
    let example =
        hazards(world).find_map(|hazard| Some((hazard.kind, threatened(hazard.kind, world).next()?.0)));

    for (instance, account) in accounts {
        let Some((kind, name)) = example else {
            tally.dismiss(Check::Foresight, &identity(*instance));
            continue;
        };
        tally.demand(Check::Foresight, &identity(*instance), account.praise() == [false; 2], || {
            format!("a call of {name} would fail after {kind:?}, but it says: {}", account.health_summary)
        });
    }
}
