//! Servers that have to be renewed soon, although nobody asks for it.

use std::collections::BTreeMap;

use super::machines::Machine;
use super::tally::{Check, Tally};
use super::world::World;

#[derive(Default)]
pub struct OutstandingRenewals {
    /// How often each server had been configured when its renewal became owed.
    outstanding: BTreeMap<(Check, String), u32>,
}

impl OutstandingRenewals {
    pub fn add<'a>(&mut self, check: Check, servers: impl Iterator<Item = (&'a String, &'a Machine)>) {
        for (name, machine) in servers {
            self.outstanding.insert((check, name.clone()), machine.record.configures);
        }
    }

    pub fn example(&self) -> Option<&str> {
        self.outstanding.keys().next().map(|(_, name)| name.as_str())
    }

    /// `can_renew`: no event is in the way.
    pub fn judge(&mut self, world: &World, can_renew: bool, tally: &mut Tally) {
        self.outstanding.retain(|(check, name), configures| {
            let machine = &world.machines.all[name];
            if machine.record.configures > *configures {
                tally.judge(*check, name, None);
                return false;
            }
            // One that was put back has delays of its own, which `Recovery` limits.
            if !machine.is_running() || machine.is_rolled_back {
                tally.dismiss(*check, name);
                return false;
            }

            if can_renew && machine.serves() && machine.is_due() {
                tally.judge(*check, name, Some(format!("it still waits at {} % of its life", machine.age())));
            }
            true
        });
    }
}
