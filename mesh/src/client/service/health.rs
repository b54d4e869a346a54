//! Tells a rollout whether a module has received a change, and how it is doing.

use std::{path::PathBuf, sync::Arc};

use async_nats::Message;
use quartermaster_proto::mesh::{
    esc, key,
    message::{decode, encode},
    plan::Digest,
    report::{MissingReason, Outcome, Report},
    rollout::{ExpectedInput, HealthRequest, ModuleHealth},
};

use super::requests::answer_all;
use crate::check::Want;
use crate::client::{bus::Bus, engine::check_programs, node::Node};

pub(super) async fn serve_health(node: Arc<Node>, bus: Bus, socket: PathBuf) -> Result<(), String> {
    let subject = format!("{}.{}", key::HEALTH, esc(&node.name));
    let subscribe = || async { bus.client().subscribe(subject.clone()).await.ok() };
    let answer = async |message: Message| {
        let reply = message.reply.filter(|reply| reply.starts_with(key::HEALTH_INBOX));
        let (Some(reply), Ok(request)) = (reply, decode::<HealthRequest>(&message.payload)) else { return };
        let pending = |why: &str| ModuleHealth::Pending(why.to_owned());
        let health = match current_report(&node, &request).as_ref().map(|report| &report.outcome) {
            None | Some(Outcome::Removed) => pending("the client has not received or processed the change"),
            Some(Outcome::Failed { reason, .. }) => ModuleHealth::Failed(reason.clone()),
            Some(Outcome::Waiting { waiting }) => {
                let names: Vec<_> = waiting.iter().map(|one| format!("{} {}", one.kind, one.name)).collect();
                let why = format!("it waits for {}", names.join(", "));
                // A provider may still be preparing its answer.
                let is_unset = waiting.iter().any(|one| {
                    one.kind != "bound" && matches!(one.why, MissingReason::NoEntry | MissingReason::Absent)
                });
                if is_unset { ModuleHealth::Incomplete(why) } else { ModuleHealth::Pending(why) }
            }
            Some(Outcome::Applied { .. }) => check_programs(&socket, &node.name, request.module)
                .await
                .map_or_else(|| pending("the engine does not respond"), ModuleHealth::Applied),
        };
        // The rollout asks again.
        let _ = bus.client().publish(reply, encode(&health).into()).await;
    };
    answer_all(subscribe, answer).await;
    Ok(())
}

/// Returns the module's report if it takes all expected inputs into account.
fn current_report(node: &Node, HealthRequest { module, expected }: &HealthRequest) -> Option<Arc<Report>> {
    let assigned = node.assigned(module)?;
    let state = node.state();
    let wants = state.reconciled_wants(module)?;
    let has = |input: &ExpectedInput| match input {
        ExpectedInput::Entry { config: None, sha256 } => *sha256 == Some(assigned.digest.hex()),
        ExpectedInput::Entry { config: Some(name), sha256 } => {
            *sha256 == state.config(module, name).ok().map(|value| Digest::of(value).hex())
        }
        ExpectedInput::Secret { name, version } => {
            let is_used = name.parse().is_ok_and(|name| wants.contains(&Want::Vault(name)));
            !is_used || node.seen.secret(name) >= Some(*version)
        }
    };
    node.statuses
        .report(module)
        .filter(|report| report.revision == assigned.revision && expected.iter().all(has))
}
