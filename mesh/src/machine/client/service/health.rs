//! Tells rollouts and operators what this machine has received, and how its modules are doing.
//!
//! A rollout asks about one module: it can *hold* the module, so that several inputs take effect together,
//! and releases it by naming the inputs that it expects. `survey.rs` answers for all modules.
//!
//! A module's report only counts when its task has processed all changes of the values that it reads.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use futures::future::join_all;
use tokio::time::Instant;

use super::requests::answer_all;
use super::{Settings, survey};
use crate::bus::Bus;
use crate::files::check::Want;
use crate::logged::OrLog as _;
use crate::machine::client::engine::check_programs;
use crate::machine::client::lookup::{StoredValue, ValueState};
use crate::machine::client::secret_requests::SecretEvent;
use crate::machine::client::{ModuleReader, Node, NodeState, OwnAssignment};
use crate::wire::message::{decode, encode};
use crate::wire::plan::Digest;
use crate::wire::report::{MissingReason, MissingValue, Outcome};
use crate::wire::revision::REVISION;
use crate::wire::rollout::{ExpectedInput, HealthRequest, ModuleHealth, ProgramHealth};
use crate::wire::survey::{Cause, SurveyRequest};
use crate::wire::vault::SecretName;
use crate::wire::{esc, key};

/// How long a module waits for the rest of a change, after the rollout's last request, before it uses what
/// it has.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);
const NOT_PROCESSED: &str = "the client has not received or processed the change";

pub(super) async fn serve_health(node: Arc<Node>, bus: Bus, settings: Settings) -> Result<(), String> {
    let subject = format!("{}.{}", key::HEALTH, esc(&node.name));
    let subscribe = || async { bus.client().subscribe(subject.clone()).await.or_log("subscribe") };
    answer_all(subscribe, |message| answer(&node, &bus, &settings, message)).await;
    Ok(())
}

async fn answer(node: &Node, bus: &Bus, settings: &Settings, message: Message) {
    // The sender chooses the reply subject, and must not make this machine publish anywhere else.
    let Some(reply) = message.reply.filter(|reply| reply.starts_with(key::HEALTH_INBOX)) else { return };
    let Some(asked) = decode(&message.payload).or_log("read a request") else { return };
    let SurveyRequest { request, declared, known } = asked;

    let body = if let Some(known) = known {
        encode(&survey::recheck(node, bus.trusted(&settings.pins), known))
    } else if request.survey {
        encode(&survey::reply(node, bus.trusted(&settings.pins), &declared))
    } else {
        encode(&health_with_programs(node, settings, request).await)
    };

    // If this fails, the sender asks again.
    bus.client().publish(reply, body.into()).await.or_log("send a reply");
}

/// Judges a module together with the modules whose files it has changed by its items. If all files are
/// applied, also asks the engine how their programs are doing.
async fn health_with_programs(node: &Node, settings: &Settings, request: HealthRequest) -> ModuleHealth {
    // A request that expects nothing comes before a change, and only notes which units are running.
    let is_before = request.expected.is_empty();
    if is_before
        && !request.hold
        && let Some(reader) = node.state().readers.get(&request.module)
    {
        reader.signals.changed_items.lock().clear();
    }

    let health = health(node, &request);
    if !matches!(health, ModuleHealth::Applied(_)) {
        return health;
    }

    let mut applied = Vec::new();
    for (collector, health) in collectors(node, &request.module, is_before) {
        let blame = |reason| format!("{collector}, which collects its item: {reason}");
        match health {
            (ModuleHealth::Applied(_), _) => applied.push(collector),
            // A module that waits for a value writes no file.
            (_, cause) if is_before || cause == Some(Cause::Missing) => {}
            (ModuleHealth::Failed(reason), _) => return ModuleHealth::Failed(blame(reason)),
            (ModuleHealth::Pending(reason) | ModuleHealth::Incomplete(reason), _) => {
                return ModuleHealth::Pending(blame(reason));
            }
        }
    }

    let checks = [&request.module].into_iter().chain(&applied).map(async |module| {
        let programs = check_programs(&settings.socket, &node.name, module.clone()).await?;
        Some((module, programs))
    });
    let mut all = ProgramHealth::default();
    for checked in join_all(checks).await {
        let Some((module, programs)) = checked else { return pending("the engine does not respond") };
        let blame = |error| if *module == request.module { error } else { format!("{module}: {error}") };

        all.units.extend(programs.units);
        all.check_error = all.check_error.or(programs.check_error.map(blame));
    }
    ModuleHealth::Applied(all)
}

/// The other modules that read an item which this one has changed in its turn, with their states.
/// With `with_unchanged`, its unchanged items count too.
fn collectors(
    node: &Node,
    module: &str,
    with_unchanged: bool,
) -> Vec<(String, (ModuleHealth, Option<Cause>))> {
    let state = node.state();
    let Some(reader) = state.readers.get(module) else { return Vec::new() };

    let mut collections = reader.signals.changed_items.lock().clone();
    if with_unchanged && let Some(plan) = state.assigned.get(module).and_then(|assigned| assigned.plan()) {
        collections.extend(plan.contents.items.iter().map(|item| item.collection.clone()));
    }

    let mut found = Vec::new();
    for (other, assigned) in state.assigned.iter().filter(|(other, _)| *other != module) {
        let mut wants = state.readers.get(other).into_iter().flat_map(|reader| &reader.wants);
        if wants.any(|want| matches!(want, Want::Collection(name) if collections.contains(name))) {
            found.push((other.clone(), judge(node, &state, other, assigned)));
        }
    }
    found
}

/// Whether the items that a module reads have come back from the broker as their modules have last stored
/// them.
fn has_current_items(node: &Node, state: &NodeState, module: &str) -> bool {
    let mut wants = state.readers.get(module).into_iter().flat_map(|reader| &reader.wants);

    wants.all(|want| {
        let Want::Collection(name) = want else { return true };
        let ValueState::Here(StoredValue::Items(texts)) = state.find(module, want) else { return true };
        node.records().is_current(name, &texts)
    })
}

fn pending(why: &str) -> ModuleHealth {
    ModuleHealth::Pending(why.to_owned())
}

/// Holds the module back or lets it go, and judges it once it has all expected inputs.
pub(in crate::machine::client) fn health(
    node: &Node,
    HealthRequest { module, expected, hold, .. }: &HealthRequest,
) -> ModuleHealth {
    for input in expected {
        // The vault's announcement of the new version may have been lost, so this request stands in for it.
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
        reader.signals.held_until.send_replace(Some(Instant::now() + HOLD_TIMEOUT));
        return pending(NOT_PROCESSED);
    }

    let has_arrived = |input: &ExpectedInput| match input {
        // An entry without the name of a config value is the assignment.
        ExpectedInput::Entry { config: None, sha256 } => *sha256 == Some(assigned.digest.hex()),
        ExpectedInput::Entry { config: Some(name), sha256 } => {
            *sha256 == state.config(module, name).ok().map(|value| Digest::of(value).hex())
        }
        ExpectedInput::Secret { name, version } => {
            let Ok(secret) = name.parse::<SecretName>() else { return true };
            let is_used = reader.wants.contains(&Want::Vault(secret.clone()));
            // A deletion can leave the machine without a value.
            let is_absent = state.secrets.get(&secret) == ValueState::Missing(MissingReason::Absent);
            let answered =
                if is_absent { state.secrets.contexts.version_of(&secret) } else { node.seen.secret(name) };
            !is_used || answered.is_some_and(|answered| answered >= *version)
        }
    };
    if !expected.iter().all(has_arrived) {
        extend_hold(reader);
        return pending(NOT_PROCESSED);
    }

    // A request that expects nothing is only a question, and releases no hold.
    if !expected.is_empty() {
        reader.signals.held_until.send_replace(None);
    }

    let (health, _) = judge(node, &state, module, assigned);
    health
}

/// Makes a module that is held wait as long as the rollout does. After a failover, entries can arrive minutes
/// later than secrets.
fn extend_hold(reader: &ModuleReader) {
    let now = Instant::now();
    let is_held = reader.signals.held_until.borrow().is_some_and(|until| until > now);
    if is_held {
        reader.signals.held_until.send_replace(Some(now + HOLD_TIMEOUT));
    }
}

/// The state of a module with the inputs that the client has, and its cause if surveys have a name for that.
pub(super) fn judge(
    node: &Node,
    state: &NodeState,
    module: &str,
    assigned: &OwnAssignment,
) -> (ModuleHealth, Option<Cause>) {
    let report = node.statuses.report(module).filter(|report| report.revision == assigned.revision);
    // A report only counts if the module has processed all changes. Changes of values mean nothing to a
    // module that is still loading its templates.
    let has_processed_all =
        state.reconciled_wants(module).is_some() && has_current_items(node, state, module);
    let is_reconciled = has_processed_all || state.is_loading(module, assigned.revision);

    match report.as_ref().map(|report| &report.outcome) {
        // Only some inputs of a change have arrived. The module reports this in the middle of its run, when
        // it can't be reconciled yet.
        Some(Outcome::Waiting { waiting }) if waiting.iter().any(|one| one.kind == REVISION) => {
            (pending("it waits for the rest of a revision"), Some(Cause::PartialRevision))
        }
        Some(Outcome::Waiting { waiting }) if is_reconciled => judge_waiting(waiting),
        Some(Outcome::Failed { reason, .. }) if is_reconciled => {
            (ModuleHealth::Failed(reason.clone()), assigned.is_lost().then_some(Cause::LostAssignment))
        }
        // Items are texts for the files of other modules, which only get them through the broker.
        Some(Outcome::Applied { .. }) if is_reconciled && node.records().has_stored_items(module) => {
            (ModuleHealth::Applied(ProgramHealth::default()), None)
        }
        Some(Outcome::Applied { .. }) if is_reconciled => {
            (pending("it waits for the broker to store its items"), Some(Cause::Missing))
        }
        _ => (pending(NOT_PROCESSED), None),
    }
}

fn judge_waiting(waiting: &[MissingValue]) -> (ModuleHealth, Option<Cause>) {
    if waiting.iter().any(|one| one.kind == "engine" && one.why == MissingReason::NotLoaded) {
        return (pending("its engine has another version of the plan"), Some(Cause::EngineDiffers));
    }

    let names: Vec<_> = waiting.iter().map(|one| format!("{} {}", one.kind, one.name)).collect();
    let why = format!("it waits for {}", names.join(", ").trim_end());

    // A rollout waits for a `Pending` module, but not for an `Incomplete` one, whose value nobody has set. A
    // `bound` value doesn't count as unset, because it comes from another module, which may still be
    // preparing it.
    let is_unset = waiting
        .iter()
        .any(|one| one.kind != "bound" && matches!(one.why, MissingReason::NoEntry | MissingReason::Absent));
    let health = if is_unset { ModuleHealth::Incomplete(why) } else { ModuleHealth::Pending(why) };
    (health, Some(Cause::Missing))
}
