//! What status, alerts and verdict have to show while an event lasts.

use std::collections::BTreeSet;

use super::account::{Account, Accounts, BLOCKED, BRAKED, NOT_CONNECTED, NOT_DURABLE, PAUSED};
use super::deck::Kind;
use super::events::Event;
use super::hazards::threatened;
use super::operator::{Operator, WHY};
use super::tally::{Check, Tally};
use super::world::World;

/// The instances that must report this event.
pub fn witnesses(kind: Kind, world: &World, victims: &BTreeSet<String>) -> BTreeSet<String> {
    let all = world.instances();
    match kind {
        Kind::Clone
        | Kind::HelperFails
        | Kind::HelperDefers
        | Kind::BadHelper
        | Kind::WrongVerifyKey
        | Kind::SignerEndsSoon
        | Kind::SignerExpired
        | Kind::LoginExpires
        | Kind::OldCa
        | Kind::CaEndsSoon
        | Kind::Pause
        | Kind::Maintenance => all,
        Kind::Freeze => &all - victims,
        Kind::FillDisk | Kind::InstanceCutOff => victims.clone(),
        Kind::BrokerDown | Kind::BrokerLosesDisk if world.layout.brokers == 1 => all,
        // A single instance doesn't use JetStream, so it can't tell.
        Kind::BrokerCutOff if world.layout.is_cluster() => &all & victims,
        _ if kind.is_latent() => all,
        _ => BTreeSet::new(),
    }
}

/// Whether the status has the reason with a remedy, and each server whose call would fail has a problem.
fn lists_threatened(kind: Kind, world: &World, account: &Account) -> bool {
    let has_problem =
        |name: &str| account.host(name).is_some_and(|host| host["credential"]["problem"].is_string());
    account.foresees(kind.knowable_reason().unwrap())
        && threatened(kind, world).all(|(name, _)| has_problem(name))
}

fn shows_reason(kind: Kind, world: &World, account: &Account) -> bool {
    let says = |text| account.reasons().contains(text);
    let advises = |text| account.advice().contains(text);
    let has_certificates = world.layout.has_certificates;
    match kind {
        _ if kind.is_latent() => lists_threatened(kind, world, account),
        Kind::Clone if world.layout.has_admission => says("another host key") || says("duplicate"),
        Kind::Clone => says("duplicate"),
        Kind::HelperFails => says("the database is down"),
        Kind::HelperDefers => account.status["fleet"]["deferred"].as_u64() > Some(0),
        Kind::BadHelper => {
            let names_victim = world.machines.all.iter().any(|(name, machine)| {
                let why = account.status["run_state"]["paused"]["why"].as_str();
                machine.is_harmed() && why.is_some_and(|why| why.contains(name))
            });
            names_victim && account.fires(BRAKED)
        }
        Kind::WrongVerifyKey => says("invalid_jwt"),
        Kind::SignerEndsSoon if has_certificates => advises("`certificates.ca.certificate` expires in"),
        Kind::SignerEndsSoon => advises("`jwt_signing_token` expires in"),
        Kind::SignerExpired if has_certificates => {
            says("`certificates.ca.certificate` expired") && account.fires(BLOCKED)
        }
        Kind::SignerExpired => says("jwt_signing_token") && says("expired") && account.fires(BLOCKED),
        Kind::LoginExpires => {
            says("`plugin.security.file.certificate` expired") && account.fires(NOT_CONNECTED)
        }
        Kind::OldCa | Kind::CaEndsSoon => advises("the CA that the helper returns expires in"),
        Kind::Pause | Kind::Maintenance => says(WHY) && account.fires(PAUSED),
        Kind::Freeze => says("did not answer"),
        Kind::FillDisk => says("the journal cannot be written") && account.fires(NOT_DURABLE),
        Kind::InstanceCutOff | Kind::BrokerDown | Kind::BrokerLosesDisk => {
            says("not connected to a broker") && account.fires(NOT_CONNECTED)
        }
        Kind::BrokerCutOff => says("JetStream") || says("election does not work") || says("cannot claim"),
        _ => unreachable!("{kind:?} has no witnesses"),
    }
}

/// Whether the verdict is bad, and names this cause or a graver one. `None` if the event is no fault.
fn shows_verdict(kind: Kind, account: &Account) -> Option<bool> {
    let causes: &[&str] = match kind {
        Kind::HelperDefers | Kind::SignerEndsSoon | Kind::OldCa | Kind::CaEndsSoon => return None,
        Kind::LoginExpires | Kind::InstanceCutOff | Kind::BrokerDown | Kind::BrokerLosesDisk => {
            &["not connected"]
        }
        Kind::BrokerCutOff => &["not connected", "not ready"],
        Kind::Pause | Kind::Maintenance | Kind::BadHelper => &["not connected", "not ready", "paused"],
        Kind::Clone | Kind::HelperFails | Kind::WrongVerifyKey => &["servers need"],
        _ if kind.is_latent() => &["paused", "cannot be renewed"],
        _ => return Some(account.is_bad()),
    };
    Some(account.is_bad() && causes.iter().any(|cause| account.verdict.contains(cause)))
}

/// Releases the witnesses that show the event.
pub fn judge(event: &mut Event, world: &World, operator: &Operator, accounts: &Accounts, tally: &mut Tally) {
    let kind = event.card.kind;
    let is_invisible = match kind {
        Kind::Pause => !operator.has_paused(),
        Kind::Clone => world.machines.is_clone_gone(),
        // Without a working broker, nobody can tell a frozen instance from one that was stopped.
        Kind::Freeze => world.outages.len() > 1,
        _ => false,
    };
    if is_invisible {
        event.witnesses.clear();
    }

    event.witnesses.retain(|instance| {
        let Some(account) = accounts.get(instance) else { return true };
        let has_reason = shows_reason(kind, world, account);
        let is_inconclusive = match kind {
            Kind::Pause => !has_reason && world.is_cut_off(instance),
            // An outage raises the same alert.
            Kind::SignerExpired => world.is_affected(instance),
            _ => false,
        };
        if is_inconclusive {
            return true;
        }

        let subject = format!("{instance} during {kind:?}");
        tally.demand(Check::Reason, &subject, has_reason, || account.summary());
        if !has_reason {
            return true;
        }

        let Some(has_verdict) = shows_verdict(kind, account) else { return false };
        tally.demand(Check::BadVerdict, &subject, has_verdict, || account.verdict.clone());
        !has_verdict
    });
}
