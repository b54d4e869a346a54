//! The month's own model of the way back: whatever makes a decision fail, a server that can be put back serves again.

use quartermaster_emulator::emulate::ReceivedReprovision;

use super::account::Accounts;
use super::deck::{Kind, Layout, Subject};
use super::hazards::EMERGENCY_RENEWAL;
use super::history::{IN_FLIGHT_MS, Spell};
use super::machines::{Group, Machine};
use super::tally::{Check, Tally};
use super::timing::timing;
use super::world::World;

/// Whether the site has no usable reply for this machine during this event.
pub fn fails_decision(kind: Kind, name: &str, machine: &Machine) -> bool {
    match kind {
        Kind::HelperFails | Kind::HelperDefers | Kind::HelperBroken => true,
        Kind::FactsGrow => machine.group == Group::Branch,
        Kind::TableEmptied | Kind::RowsLost | Kind::PolicyLocksOut => kind.threatens(name, machine),
        _ => false,
    }
}

/// Whether a machine can show enough to be put back during this event.
pub const fn is_possible(kind: Kind, layout: Layout) -> bool {
    layout.rolls_back
        && match kind {
            // Only a host key overrules a `defer`, and it is in the facts.
            Kind::HelperDefers | Kind::TableEmptied | Kind::RowsLost => layout.has_admission,
            // The rules of a month read no facts.
            Kind::FactsGrow => layout.has_rules && !layout.has_admission,
            _ => true,
        }
}

pub fn note_failures(world: &mut World) {
    let names = world.machines.all.keys();
    let unplaced: Vec<_> = names.filter(|name| world.has_unreachable_destination(name)).cloned().collect();

    let World { machines, history, layout, .. } = world;
    for (name, machine) in
        machines.all.iter_mut().filter(|(_, machine)| layout.rolls_back && !machine.serves())
    {
        machine.has_met_failure |= unplaced.contains(name)
            || history.present().any(|spell| fails_decision(spell.kind, name, machine));
    }
}

/// `is_steady`: brokers and instances work.
pub fn judge(world: &World, accounts: &Accounts, is_steady: bool, tally: &mut Tally) {
    let has_other_cause = |spell: &Spell| {
        spell.kind.is_harmful()
            || matches!(
                spell.kind.subject(),
                Subject::Address | Subject::Keys | Subject::Ca | Subject::Network
            )
    };

    for (name, machine) in world.machines.healthy() {
        let failures: Vec<_> =
            world.history.present().filter(|spell| fails_decision(spell.kind, name, machine)).collect();
        let Some(call) = last_reprovision(world, name, machine).filter(|_| !failures.is_empty()) else {
            tally.dismiss(Check::RolledBack, name);
            continue;
        };

        let is_disturbed = !is_steady || world.history.since(call.at_ms).any(has_other_cause);
        let can_roll_back = failures.iter().all(|spell| is_possible(spell.kind, world.layout))
            && has_confirmed_reply(world, machine, &call);
        if can_roll_back && !is_disturbed {
            tally.demand(Check::RolledBack, name, machine.serves(), || {
                let listed = accounts.values().find_map(|account| account.host(name));
                format!("it is out of service during {:?}, and listed as {listed:?}", failures[0].kind)
            });
        } else {
            tally.dismiss(Check::RolledBack, name);
        }

        let has_only_met_failure = failures.iter().any(|spell| spell.began + IN_FLIGHT_MS < call.at_ms);
        if has_only_met_failure && machine.serves() && world.memory.has(machine, call.at_ms) {
            tally.demand(Check::NoNewRights, name, machine.record.expires <= call.expires, || {
                format!(
                    "its credentials ended at {:?}, and now at {:?}",
                    call.expires, machine.record.expires
                )
            });
        }

        let is_unjudged = |spell: &&Spell| {
            let was_reprovisioned_since = spell.began + IN_FLIGHT_MS < call.at_ms;
            spell.kind == Kind::FactsGrow && was_reprovisioned_since && !is_possible(spell.kind, world.layout)
        };
        if failures.iter().any(is_unjudged) {
            tally.demand(Check::NoNewRights, name, !machine.serves(), || {
                "it serves although neither the helper nor admission has seen its facts".to_owned()
            });
        }
    }
}

/// The call that it has obeyed last, unless somebody else has reset it at any time.
fn last_reprovision(world: &World, name: &str, machine: &Machine) -> Option<ReceivedReprovision> {
    let mut calls = world.machines.reprovisions(name);
    calls.retain(|call| call.was_accepted);
    let was_only_reprovisioned = calls.len() == usize::try_from(machine.record.resets).unwrap();
    calls.pop().filter(|_| was_only_reprovisioned)
}

/// Whether the instances knew which reply it had at this call, and it had time left.
fn has_confirmed_reply(world: &World, machine: &Machine, call: &ReceivedReprovision) -> bool {
    let now = quartermaster_common::clock::unix_ms();
    let has_time =
        call.expires.is_some_and(|expires| expires - now / 1000 > timing().life * EMERGENCY_RENEWAL / 100);
    let was_configured_at = machine.record.configured.iter().rfind(|request| request.at_ms <= call.at_ms);

    // A restore and an `accept` discard the reply.
    let discards = |spell: &Spell| matches!(spell.kind, Kind::Restore | Kind::OtherHostKey);
    let is_discarded =
        was_configured_at.is_none_or(|request| world.history.since(request.at_ms).any(discards));
    machine.was_confirmed && has_time && world.memory.has(machine, now) && !is_discarded
}
