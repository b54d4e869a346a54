//! Whenever the verdict says "ready for renewal", and nothing has changed since its observations, a call of any server
//! succeeds.

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::json;

use super::Month;
use super::account::{Account, Accounts};
use super::deck::Kind;
use super::files::DUE_FROM;
use super::hazards::hazards;
use super::machines::Group;
use super::plan::Card;
use super::tally::{Check, Tally};
use super::timing::{tell, timing};
use super::world::World;
use crate::stage::{Dialler, Power, identity};

fn promises(account: &Account) -> bool {
    account.health_summary.contains("ready for renewal")
        || account.status["verdict"]["headline"].to_string().contains("ready for renewal")
}

/// No promise stands while a call would fail. Unlike for `Foresight`, a lost record is no excuse.
pub fn judge(world: &World, accounts: &Accounts, tally: &mut Tally) {
    for (instance, account) in accounts {
        let mut promised = world.machines.healthy().filter(|(name, machine)| {
            machine.serves() && account.host(name).is_some_and(|host| host["state"] == "serving")
        });
        let failing = promises(account).then(|| {
            promised.find(|(name, machine)| {
                hazards(world).any(|hazard| hazard.kind.threatens(name, machine))
                    || world.machines.refuses_calls(name)
                    || machine.refuses_requests()
            })
        });
        tally.judge(
            Check::Promise,
            &identity(*instance),
            failing.flatten().map(|(name, _)| format!("a call of {name} would fail")),
        );
    }
}

impl Month {
    /// Tries the promise on any server, and then lets the card make it false.
    pub(super) async fn test_promise(&mut self, card: Card) {
        // With a helper that can't be rehearsed, there is none.
        if !self.world.layout.has_rules && !self.world.layout.has_dry_runs {
            return;
        }

        self.wait("the promise", |month| {
            let doubter = month.accounts.values().find(|account| !promises(account));
            doubter.map(Account::summary)
        })
        .await;
        self.call_any_server(card.pick).await;

        tell(&format!("{:?}", card.kind));
        let Some(reason) = self.break_branch(card.kind).await else { return };
        self.insist(Check::Promise, "the changed machines", |month| {
            let is_unaware = |account: &&Account| {
                promises(account) || !account.status["outlook"].to_string().contains(reason)
            };
            month.accounts.values().find(is_unaware).map(Account::summary)
        })
        .await;
    }

    async fn call_any_server(&mut self, pick: usize) {
        let serving: Vec<_> =
            self.world.machines.healthy().filter(|(name, _)| self.is_confirmed(name)).collect();
        let (name, machine) = serving[pick * serving.len() / 20];
        let (name, old_expiry) = (name.clone(), machine.record.expires);
        let is_slow = machine.group == Group::Slow;
        self.operator.reprovision_server(&self.world, &mut self.tally, &name).await;

        let has_new_credentials = |month: &Self| month.world.machines.all[&name].record.expires > old_expiry;
        // The two restarts of a slow machine take longer than the check allows, so each gets its own time.
        if is_slow {
            self.insist(Check::PromiseKept, &name, |month| {
                (!has_new_credentials(month)).then(|| "it got no new credentials".to_owned())
            })
            .await;
        }

        self.insist(Check::PromiseKept, &name, |month| {
            let is_renewed = has_new_credentials(month) && month.is_confirmed(&name);
            (!is_renewed).then(|| "it was not renewed".to_owned())
        })
        .await;
    }

    /// Returns the reason that the instances must show. `None` if no such server is left.
    async fn break_branch(&mut self, kind: Kind) -> Option<&'static str> {
        let World { machines, files, stage, .. } = &self.world;
        let branch = machines
            .healthy()
            .filter(|(name, machine)| machine.group == Group::Branch && self.is_confirmed(name));
        let (name, machine) = branch.min_by_key(|(_, machine)| machine.age())?;
        let (name, configures) = (name.clone(), machine.record.configures);

        if kind == Kind::JwtEndsSoon {
            let network = files.network_for(timing().life * DUE_FROM / 100, &stage.urls(Dialler::OldImage));
            machines.alter_branch(&|settings| settings.network = network.clone());
            machines.switch(&name, Power::Reset);
            self.wait("the new image", |month| {
                (month.world.machines.all[&name].record.configures == configures)
                    .then(|| format!("{name} is not configured"))
            })
            .await;
            return Some("provisioning_jwt");
        }

        let (fault, reason) = if kind == Kind::PolicyEdited {
            ("denies_calls=all", "would_refuse")
        } else {
            ("silence/reprovision=all", "no_answer")
        };
        machines.alter_branch(&|settings| settings.faults = FaultPlan::parse(fault).unwrap());
        // A month is too short for the daily question.
        for instance in self.accounts.keys() {
            stage.ask(*instance, "diff", json!({"names": [name]})).await;
        }
        Some(reason)
    }
}
