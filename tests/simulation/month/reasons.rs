//! What status, alerts and verdict have to show of an event that happens alone.

use std::collections::BTreeSet;

use super::account::{AUTO_PAUSED, Account, BLOCKED, DRAINING, NOT_CONNECTED, NOT_DURABLE, PAUSED};
use super::deck::Kind;
use super::hazards::threatened;
use super::machines::Machine;
use super::operator::WHY;
use super::tally::{Check, Tally};
use super::world::World;
use crate::stage::identity;

/// The instances that must report this event. `target` is its instance or broker.
pub fn witnesses(kind: Kind, target: usize, world: &World) -> BTreeSet<usize> {
    let layout = world.layout;
    let is_witness = |instance: &usize| match kind {
        Kind::Clone
        | Kind::BadBatch
        | Kind::HelperFails
        | Kind::HelperDefers
        | Kind::StepFails
        | Kind::BadHelper
        | Kind::BadData
        | Kind::WrongVerifyKey
        | Kind::SignerEndsSoon
        | Kind::SignerExpired
        | Kind::LoginExpires
        | Kind::OldCa
        | Kind::CaEndsSoon
        | Kind::Pause
        | Kind::Maintenance => true,
        Kind::Freeze | Kind::Kill | Kind::LoseDisk => *instance != target,
        Kind::FillDisk | Kind::InstanceCutOff | Kind::Drain => *instance == target,
        Kind::BrokerDown | Kind::BrokerLosesDisk => layout.brokers == 1,
        // A single instance doesn't use JetStream, so it can't tell.
        Kind::BrokerCutOff => layout.is_cluster() && world.is_cut_off(*instance),
        _ => kind.is_latent(),
    };
    (0..layout.instances()).filter(is_witness).collect()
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
        Kind::Clone if world.layout.has_admission => says("has a different host key") || says("duplicate"),
        Kind::Clone => says("duplicate"),
        Kind::HelperFails => says("the database is down"),
        Kind::StepFails => says("entries"),
        Kind::HelperDefers => account.status["fleet"]["deferred"].as_u64() > Some(0),
        Kind::BadData => world
            .machines
            .all
            .iter()
            .any(|(name, machine)| machine.is_harmed() && account.reasons().contains(name)),
        Kind::BadHelper | Kind::BadBatch => {
            let names_victim = world.machines.all.iter().any(|(name, machine)| {
                let why = account.status["run_state"]["paused"]["why"].as_str();
                machine.is_lost() && why.is_some_and(|why| why.contains(name))
            });
            names_victim && account.fires(AUTO_PAUSED)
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
        Kind::Freeze => says("did not respond"),
        Kind::Kill | Kind::LoseDisk => account.status["missing"][0].is_string(),
        Kind::Drain => says("draining") && account.fires(DRAINING),
        Kind::FillDisk => says("the journal cannot be written") && account.fires(NOT_DURABLE),
        Kind::InstanceCutOff | Kind::BrokerDown | Kind::BrokerLosesDisk => {
            says("not connected to a broker") && account.fires(NOT_CONNECTED)
        }
        Kind::BrokerCutOff => says("JetStream") || says("election is failing") || says("cannot claim"),
        _ => unreachable!("{kind:?} has no witnesses"),
    }
}

/// Whether the verdict is bad, and names this cause or a graver one. `None` if the event is no fault.
fn shows_health_summary(kind: Kind, account: &Account) -> Option<bool> {
    let causes: &[&str] = match kind {
        Kind::HelperDefers | Kind::SignerEndsSoon | Kind::OldCa | Kind::CaEndsSoon => return None,
        Kind::LoginExpires | Kind::InstanceCutOff | Kind::BrokerDown | Kind::BrokerLosesDisk => {
            &["not connected"]
        }
        Kind::BrokerCutOff => &["not connected", "not ready"],
        Kind::Pause | Kind::Maintenance | Kind::BadHelper | Kind::BadBatch => {
            &["not connected", "not ready", "paused"]
        }
        // The headline only counts the servers that need attention if it names something else too.
        Kind::Clone => {
            &["servers need", "same name as a running server", "conflicting replies", "not admitted"]
        }
        Kind::HelperFails => &["servers need", "the helper failed", "the rules failed"],
        Kind::StepFails => &["servers need", "provider step"],
        Kind::WrongVerifyKey => &["servers need", "an invalid provisioning.jwt"],
        _ if kind.is_latent() => &["the cluster has no leader", "paused", "cannot be renewed"],
        // It is no fault once the others have taken over.
        Kind::Kill | Kind::LoseDisk => {
            return Some(account.is_bad() || account.health_summary.contains("is missing"));
        }
        _ => return Some(account.is_bad()),
    };
    Some(account.is_bad() && causes.iter().any(|cause| account.health_summary.contains(cause)))
}

/// Whether other instances have taken all new machines since the disk is full. Only bindings are in every journal.
fn had_nothing_to_write(world: &World, instance: usize) -> bool {
    let began = world.history.present().next().unwrap().began;
    let is_left_to_others = |machine: &Machine| {
        let mut requests = machine.record.configured.iter().filter(|request| request.at_ms >= began);
        machine.has_served && requests.all(|request| request.by != identity(instance))
    };

    !world.layout.has_admission && world.machines.healthy().all(|(_, machine)| is_left_to_others(machine))
}

/// Returns whether this witness has shown the event, or no longer can.
pub fn judge(kind: Kind, world: &World, instance: usize, account: &Account, tally: &mut Tally) -> bool {
    let subject = format!("{} during {kind:?}", identity(instance));
    let is_over = match kind {
        Kind::Clone => world.machines.waiting_clone().is_none(),
        // It has moved to another broker.
        Kind::BrokerCutOff => !world.is_cut_off(instance),
        Kind::FillDisk => !shows_reason(kind, world, account) && had_nothing_to_write(world, instance),
        _ => false,
    };
    if is_over {
        tally.dismiss(Check::Reason, &subject);
        return true;
    }

    let has_reason = shows_reason(kind, world, account);
    tally.demand(Check::Reason, &subject, has_reason, || account.summary());
    let Some(has_health_summary) = shows_health_summary(kind, account).filter(|_| has_reason) else {
        return has_reason;
    };
    tally.demand(Check::BadHealthSummary, &subject, has_health_summary, || account.health_summary.clone());
    has_health_summary
}
