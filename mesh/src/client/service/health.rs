//! Tells rollouts and operators what this machine has received, and how its modules are doing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use tokio::time::Instant;

use super::Settings;
use super::requests::answer_all;
use crate::bus::Bus;
use crate::check::Want;
use crate::client::engine::check_programs;
use crate::client::secret_requests::SecretEvent;
use crate::client::{Node, NodeState, OwnAssignment};
use crate::wire::message::{decode, encode};
use crate::wire::plan::Digest;
use crate::wire::report::{MissingReason, Outcome};
use crate::wire::rollout::{
    ExpectedInput, HealthRequest, MachineAnswer, ModuleAnswer, ModuleHealth, ProgramHealth, TextId,
};
use crate::wire::{esc, key};

/// How long a module waits for the rest of a change, after the rollout's last request, before it uses what
/// it has.
const HOLD_LIMIT: Duration = Duration::from_secs(30);
const NOT_PROCESSED: &str = "the client has not received or processed the change";

pub(super) async fn serve_health(node: Arc<Node>, bus: Bus, settings: Settings) -> Result<(), String> {
    let subject = format!("{}.{}", key::HEALTH, esc(&node.name));
    let subscribe = || async { bus.client().subscribe(subject.clone()).await.ok() };
    let answer = async |message: Message| {
        let reply = message.reply.filter(|reply| reply.starts_with(key::HEALTH_INBOX));
        let (Some(reply), Ok(request)) = (reply, decode::<HealthRequest>(&message.payload)) else { return };
        let body = if request.survey {
            let assigned = node.state().assigned.clone();
            let modules =
                assigned.into_iter().map(|(name, one)| (name.clone(), describe(&node, &name, &one)));
            let pins = bus.trusted(&settings.pins);
            encode(&MachineAnswer { run: node.run.clone(), pins, modules: modules.collect() })
        } else {
            encode(&match health(&node, &request) {
                ModuleHealth::Applied(_) => check_programs(&settings.socket, &node.name, request.module)
                    .await
                    .map_or_else(|| pending("the engine does not respond"), ModuleHealth::Applied),
                health => health,
            })
        };
        // If this fails, the sender asks again.
        let _ = bus.client().publish(reply, body.into()).await;
    };
    answer_all(subscribe, answer).await;
    Ok(())
}

fn pending(why: &str) -> ModuleHealth {
    ModuleHealth::Pending(why.to_owned())
}

/// Holds the module back or lets it go, and judges it once it has all expected inputs.
fn health(node: &Node, HealthRequest { module, expected, hold, .. }: &HealthRequest) -> ModuleHealth {
    for input in expected {
        // The vault's announcement may have been lost.
        if let ExpectedInput::Secret { name, version } = input
            && let Ok(name) = name.parse()
        {
            node.vault_event(SecretEvent::Changed(name, *version));
            node.wake.vault.notify_one();
        }
    }
    let state = node.state();
    let Some((assigned, reader)) = state.assigned.get(module).zip(state.readers.get(module)) else {
        return pending(NOT_PROCESSED);
    };
    if *hold {
        reader.signals.held_until.send_replace(Some(Instant::now() + HOLD_LIMIT));
        return pending(NOT_PROCESSED);
    }
    let has = |input: &ExpectedInput| match input {
        ExpectedInput::Entry { config: None, sha256 } => *sha256 == Some(assigned.digest.hex()),
        ExpectedInput::Entry { config: Some(name), sha256 } => {
            *sha256 == state.config(module, name).ok().map(|value| Digest::of(value).hex())
        }
        ExpectedInput::Secret { name, version } => {
            let is_used = name.parse().is_ok_and(|name| reader.wants.contains(&Want::Vault(name)));
            !is_used || node.seen.secret(name) >= Some(*version)
        }
    };
    if !expected.iter().all(has) {
        // After a failover, entries can arrive minutes later than secrets. The module waits as long as the rollout does.
        let now = Instant::now();
        let is_held = reader.signals.held_until.borrow().is_some_and(|until| until > now);
        if is_held {
            reader.signals.held_until.send_replace(Some(now + HOLD_LIMIT));
        }
        return pending(NOT_PROCESSED);
    }
    if !expected.is_empty() {
        reader.signals.held_until.send_replace(None);
    }
    judge(node, &state, module, assigned)
}

/// The state of a module with the inputs that the client has.
fn judge(node: &Node, state: &NodeState, module: &str, assigned: &OwnAssignment) -> ModuleHealth {
    let report = node.statuses.report(module).filter(|report| report.revision == assigned.revision);
    match report.as_ref().filter(|_| state.reconciled_wants(module).is_some()).map(|report| &report.outcome) {
        None | Some(Outcome::Removed) => pending(NOT_PROCESSED),
        Some(Outcome::Failed { reason, .. }) => ModuleHealth::Failed(reason.clone()),
        Some(Outcome::Waiting { waiting })
            if waiting.iter().any(|one| one.kind == "engine" && one.why == MissingReason::NotLoaded) =>
        {
            pending(ModuleHealth::ENGINE_DIFFERS)
        }
        Some(Outcome::Waiting { waiting }) => {
            let names: Vec<_> = waiting.iter().map(|one| format!("{} {}", one.kind, one.name)).collect();
            let why = format!("it waits for {}", names.join(", ").trim_end());
            // A provider may still be preparing its answer.
            let is_unset = waiting.iter().any(|one| {
                one.kind != "bound" && matches!(one.why, MissingReason::NoEntry | MissingReason::Absent)
            });
            if is_unset { ModuleHealth::Incomplete(why) } else { ModuleHealth::Pending(why) }
        }
        Some(Outcome::Applied { .. }) if !node.records().has_stored_items(module) => {
            pending("it waits for the broker to store its items")
        }
        Some(Outcome::Applied { .. }) => ModuleHealth::Applied(ProgramHealth::default()),
    }
}

fn describe(node: &Node, module: &str, assigned: &OwnAssignment) -> ModuleAnswer {
    let state = node.state();
    let value = |name: String| Some((name.clone(), TextId::of(state.config(module, &name).ok()?)));
    let wants = state.readers.get(module).map(|reader| &reader.wants);
    let secret = |want: &Want| {
        let Want::Vault(name) = want else { return None };
        Some((name.to_string(), node.seen.secret(&name.to_string()).filter(|_| state.secrets.has(name))?))
    };
    ModuleAnswer {
        plan: TextId::from(&assigned.digest),
        values: state.config_names(module).into_iter().filter_map(value).collect(),
        secrets: wants.into_iter().flat_map(BTreeSet::iter).filter_map(secret).collect(),
        health: judge(node, &state, module, assigned),
    }
}
