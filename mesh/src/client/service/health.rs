//! Tells rollouts and operators what this machine has received, and how its modules are doing.
//!
//! A rollout asks about one module: it can *hold* the module, so that several inputs take effect together,
//! and releases it by naming the inputs that it expects. `status_poll.rs` answers for all modules.
//!
//! A module's report only counts when its task has processed all changes of the values that it reads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use futures::future::join_all;
use quartermaster_mesh_proto::health::{ChangeHealth, HealthCause, ModuleFacts, Relation, Verdict};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::report::{MissingReason, MissingValue, Outcome};
use quartermaster_mesh_proto::restore::DECLARATION;
use quartermaster_mesh_proto::revision::REVISION;
use quartermaster_mesh_proto::rollout::{ExpectedInput, HealthRequest, ModuleHealth, ProgramHealth};
use quartermaster_mesh_proto::status_poll::Cause;
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_proto::{Kind, esc, key};
use quartermaster_mesh_render::check::NeededValue;
use tokio::time::Instant;

use super::programs::{observe, planned_programs};
use super::requests::answer_all;
use super::{Settings, preview, status_poll};
use crate::broker::BrokerConnection;
use crate::client::lookup::{StoredValue, ValueState};
use crate::client::secret_requests::SecretEvent;
use crate::client::{ModuleReader, Node, NodeState, OwnAssignment};
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;
use crate::signer::SigningNkey;

/// How long a module waits for the rest of a change, after the rollout's last request, before it uses what
/// it has.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);
const UNSUPPORTED_SERVE: &str = "`serve` runs an unsupported release of quartermaster-mesh: upgrade it";
const NOT_PROCESSED: &str = "the client has not received or processed the change";

pub(super) async fn serve_health(
    node: Arc<Node>,
    connection: BrokerConnection,
    settings: Settings,
    machine_key: SigningNkey,
) -> Result<(), TaskError> {
    let subject = format!("{}.{}", key::HEALTH, esc(&node.name));
    let subscribe = || async { connection.client().subscribe(subject.clone()).await.or_log("subscribe") };
    answer_all(subscribe, |message| answer(&node, &connection, &settings, &machine_key, message)).await;
    Ok(())
}

async fn answer(
    node: &Node,
    connection: &BrokerConnection,
    settings: &Settings,
    machine_key: &SigningNkey,
    message: Message,
) {
    // The sender chooses the reply subject, and must not make this machine publish anywhere else.
    let Some(reply) = message.reply.filter(|reply| reply.starts_with(key::HEALTH_INBOX)) else { return };
    let Some(request) = decode::<HealthRequest>(&message.payload).or_log("read a request") else { return };

    let body = if let Some(envelope) = request.preview {
        let pins = connection.trusted(&settings.pins);
        encode(&Box::pin(preview::reply(node, settings, &pins, machine_key, *envelope)).await)
    } else if let Some(known) = request.known {
        encode(&status_poll::recheck(node, connection.trusted(&settings.pins), known))
    } else if request.status_poll {
        encode(&status_poll::reply(node, connection.trusted(&settings.pins), &request.declared))
    } else if request.wants_versions {
        encode(&node.engine.ask_versions(&settings.socket, &node.name).await)
    } else if request.wants_verdict {
        encode(&change_health(node, settings, &request).await)
    } else {
        // Finding the online machines doesn't read the reply. `serve` of 0.4.0 or older would take a verdict
        // for silence, and go on with its rollout.
        encode(&ModuleHealth::Failed(UNSUPPORTED_SERVE.to_owned()))
    };

    // If this fails, the sender asks again.
    connection.client().publish(reply, body.into()).await.or_log("send a reply");
}

/// Judges a module together with those that it affects. The engine is asked about all whose files are
/// applied.
async fn change_health(node: &Node, settings: &Settings, request: &HealthRequest) -> ChangeHealth {
    let HealthRequest { ref module, is_outside_rollout, .. } = *request;
    // Such a request only notes which units are running.
    let is_before_change = request.expected.is_empty() && !is_outside_rollout;
    if is_before_change
        && !request.hold
        && let Some(reader) = node.state().readers.get(module)
    {
        reader.signals.changed_items.lock().clear();
    }

    let files = hold_or_judge(node, request);
    let is_applied = matches!(files, ModuleHealth::Applied(_));
    if !(is_applied || (is_outside_rollout && has_recovered(node, settings, module).await)) {
        let cause = match files {
            ModuleHealth::Incomplete(_) if waits_for(node, module, is_lost) => HealthCause::Lost,
            ModuleHealth::Pending(_) if waits_for(node, module, is_from_provider) => HealthCause::Provider,
            ModuleHealth::Failed(_) if node.statuses.has_failed_action(module) => HealthCause::Other,
            ModuleHealth::Failed(_)
                if is_before_change && has_failing_programs(node, settings, module).await =>
            {
                HealthCause::Other
            }
            ModuleHealth::Failed(_) => HealthCause::Files,
            _ => HealthCause::Other,
        };
        return ChangeHealth { cause, ..files.into() };
    }

    let mut affected = {
        let state = node.state();
        let collectors =
            if is_outside_rollout { Vec::new() } else { collectors(&state, module, is_before_change) };
        affected_modules(node, &state, module, &collectors)
    };
    if is_before_change {
        affected.retain(|(_, _, files)| matches!(files, ModuleFacts::Applied(_)));
    } else {
        affected.retain(|(other, relation, _)| {
            *relation == Relation::Collector || !was_failing_before(node, module, other)
        });
    }

    let others = affected.into_iter().map(async |(other, relation, files)| {
        let is_applied = matches!(files, ModuleFacts::Applied(_));
        let facts = if is_applied { observe(node, &settings.socket, &other).await } else { files };
        (other, relation, facts)
    });
    let (own, mut affected) = futures::join!(observe(node, &settings.socket, module), join_all(others));

    // The checks of other modules have only run to find out which of them fail already.
    if is_before_change {
        node.statuses.begin_change(module);
        affected.retain(|(_, relation, _)| *relation == Relation::Collector);
    }
    ChangeHealth::of(own, &affected)
}

async fn has_failing_programs(node: &Node, settings: &Settings, module: &str) -> bool {
    let programs = observe(node, &settings.socket, module).await;
    matches!(ChangeHealth::of(programs, &[]).verdict, Verdict::Failed(_) | Verdict::CheckFailed(_))
}

fn waits_for(node: &Node, module: &str, is_match: fn(&MissingValue) -> bool) -> bool {
    node.statuses.report(module).is_some_and(
        |report| matches!(&report.outcome, Outcome::Waiting { waiting } if waiting.iter().any(is_match)),
    )
}

fn is_from_provider(value: &MissingValue) -> bool {
    value.kind == "bound"
}

/// Whether a restore has lost the value, so that an operator has to set it again. `serve` repairs an outdated
/// config value by itself.
fn is_lost(value: &MissingValue) -> bool {
    value.why == MissingReason::Outdated && (value.kind == Kind::Secret.name() || value.kind == DECLARATION)
}

/// Whether an action that the module's report calls failed has succeeded since, or its unit has been repaired.
/// The report is only renewed once a minute.
async fn has_recovered(node: &Node, settings: &Settings, module: &str) -> bool {
    let has_failed_action = {
        let state = node.state();
        let cause = state.assigned.get(module).and_then(|assigned| judge(node, &state, module, assigned).1);
        cause == Some(Cause::Programs)
    };
    has_failed_action
        && matches!(observe(node, &settings.socket, module).await, ModuleFacts::Applied(programs) if programs.is_notified)
}

/// Whether the check of `other` was failing before the latest change of `module`.
fn was_failing_before(node: &Node, module: &str, other: &str) -> bool {
    let state = node.state();
    let programs = state.assigned.get(other).and_then(|assigned| planned_programs(assigned));
    programs.is_some_and(|programs| node.statuses.was_failing_before(module, programs.check()))
}

/// The other modules that read an item which this one has changed while the rollout updated this machine. With
/// `with_unchanged`, its unchanged items count too.
fn collectors<'a>(state: &'a NodeState, module: &str, with_unchanged: bool) -> Vec<&'a str> {
    let Some(reader) = state.readers.get(module) else { return Vec::new() };

    let mut collections = reader.signals.changed_items.lock().clone();
    if with_unchanged && let Some(plan) = state.assigned.get(module).and_then(|assigned| assigned.plan()) {
        collections.extend(plan.contents.items.iter().map(|item| item.collection.clone()));
    }

    let is_collected =
        |want: &NeededValue| matches!(want, NeededValue::Collection(name) if collections.contains(name));
    let readers = state.readers.iter().filter(|(_, reader)| reader.wants.iter().any(is_collected));
    readers.map(|(other, _)| other.as_str()).filter(|other| *other != module).collect()
}

/// The collectors, and the modules that have another check for a program which the change notifies. The facts
/// are those of their files.
fn affected_modules(
    node: &Node,
    state: &NodeState,
    module: &str,
    collectors: &[&str],
) -> Vec<(String, Relation, ModuleFacts)> {
    let changed = collectors.iter().copied().chain([module]);
    let notified: Vec<_> = changed.filter_map(|name| planned_programs(state.assigned.get(name)?)).collect();
    // Many modules of one program often have the same check, which only needs to run once.
    let mut checks: BTreeSet<_> = notified.iter().map(|programs| programs.check()).collect();

    let mut affected = Vec::new();
    for (other, assigned) in state.assigned.iter().filter(|(other, _)| *other != module) {
        let files = || match judge(node, state, other, assigned) {
            (ModuleHealth::Pending(reason), Some(Cause::Missing)) => {
                ModuleFacts::Waiting { reason, needs_operator: false }
            }
            (health, _) => health.into(),
        };

        if collectors.contains(&other.as_str()) {
            affected.push((other.clone(), Relation::Collector, files()));
        } else if let Some(programs) = planned_programs(assigned)
            && !programs.check().is_empty()
            && !checks.contains(programs.check())
            && notified.iter().any(|changed| changed.overlaps(programs))
        {
            let files = files();
            if matches!(files, ModuleFacts::Applied(_)) {
                checks.insert(programs.check());
            }
            affected.push((other.clone(), Relation::SharedProgram, files));
        }
    }
    affected
}

/// Whether the items that a module reads have come back from the broker as their modules have last stored
/// them.
fn has_current_items(node: &Node, state: &NodeState, module: &str) -> bool {
    let mut wants = state.readers.get(module).into_iter().flat_map(|reader| &reader.wants);

    wants.all(|want| {
        let NeededValue::Collection(name) = want else { return true };
        let ValueState::Available(StoredValue::Items(texts)) = state.find(module, want) else { return true };
        node.records().is_current(name, &texts)
    })
}

fn pending(why: &str) -> ModuleHealth {
    ModuleHealth::Pending(why.to_owned())
}

/// Holds the module back or lets it go, and judges it once it has all expected inputs.
pub(in crate::client) fn hold_or_judge(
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
            let is_used = reader.wants.contains(&NeededValue::Vault(secret.clone()));
            // A deletion can leave the machine without a value.
            let is_absent = state.secrets.get(&secret) == ValueState::Missing(MissingReason::Absent);
            let answered = if is_absent {
                state.secrets.contexts.version_of(&secret)
            } else {
                node.seen_versions.secret_version(name)
            };
            !is_used || answered.is_some_and(|answered| answered >= *version)
        }
    };
    if !expected.iter().all(has_arrived) {
        extend_hold(reader);
        return pending(NOT_PROCESSED);
    }

    // A request that expects nothing only asks for the state, and releases no hold.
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

/// The state of a module's files with the inputs that the client has, and its cause if status polls have a
/// name for that.
pub(super) fn judge(
    node: &Node,
    state: &NodeState,
    module: &str,
    assigned: &OwnAssignment,
) -> (ModuleHealth, Option<Cause>) {
    let report = node.statuses.report(module).filter(|report| report.revision == assigned.revision);
    // A report only counts if the module has processed all changes, or is still waiting for its templates or
    // the rest of a revision.
    let is_reconciled = state.reconciled_wants(module).is_some() && has_current_items(node, state, module);
    let is_current = is_reconciled || state.is_waiting(module, assigned.revision);

    match report.as_ref().map(|report| &report.outcome) {
        Some(Outcome::Waiting { waiting }) if is_current => judge_waiting(waiting),
        Some(Outcome::Failed { reason, .. }) if is_current => {
            let lost = assigned.is_lost().then_some(Cause::LostAssignment);
            let cause = lost.or_else(|| node.statuses.has_failed_action(module).then_some(Cause::Programs));
            (ModuleHealth::Failed(reason.clone()), cause)
        }
        // Items are texts for the files of other modules, which only get them through the broker.
        Some(Outcome::Applied { .. }) if is_reconciled && node.records().has_stored_items(module) => {
            (ModuleHealth::Applied(ProgramHealth::default()), None)
        }
        Some(Outcome::Applied { .. }) if is_reconciled => {
            (pending("it waits for the broker to store the module's collection items"), Some(Cause::Missing))
        }
        _ => (pending(NOT_PROCESSED), None),
    }
}

fn judge_waiting(waiting: &[MissingValue]) -> (ModuleHealth, Option<Cause>) {
    if waiting.iter().any(|one| one.kind == REVISION) {
        return (pending("it waits for the rest of a revision"), Some(Cause::PartialRevision));
    }
    if waiting.iter().any(|one| one.kind == "engine" && one.why == MissingReason::NotLoaded) {
        return (
            pending(
                "its engine has a different version of the module's plan than its \
            client",
            ),
            Some(Cause::EngineDiffers),
        );
    }

    let names: Vec<_> = waiting.iter().map(|one| format!("{} {}", one.kind, one.name)).collect();
    let why = format!("it waits for {}", names.join(", ").trim_end());

    // A rollout waits for a `Pending` module, but not for a value that nobody has set, and only briefly for a
    // lost one. A `bound` value doesn't count as unset, because it comes from another module, which may still
    // be preparing it.
    let is_unset = waiting.iter().any(|one| {
        !is_from_provider(one) && matches!(one.why, MissingReason::NoEntry | MissingReason::Absent)
    });
    let needs_operator = is_unset || waiting.iter().any(is_lost);
    let health = if needs_operator { ModuleHealth::Incomplete(why) } else { ModuleHealth::Pending(why) };
    (health, Some(Cause::Missing))
}
