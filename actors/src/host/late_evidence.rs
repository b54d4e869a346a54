//! Gets the host key of a new machine without waiting for it.
//!
//! A machine that makes its first key has no evidence yet, and nothing shows whether it will have any. But a
//! server stays in provisioning mode for two seconds after `restart`. Its cycle is over by then, so asking it in
//! that time delays no server. It is only asked for that one fact, because all of them would cost as much as its
//! cycle.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{AdmissionFacts, EVIDENCE_FACT, FreshKey, MachineKey};
use quartermaster_proto::choria::rpc::{self, StatusCode};
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::LinkPort;
use super::admission::has_evidence_file;
use super::contest::OTHERS_WITHIN;
use super::cycle::Cycle;
use crate::link::{AgentCall, ConflictFlag};

/// When the server is asked, counted from the request to restart.
const LOOKS: [Duration; 2] = [Duration::from_millis(700), Duration::from_millis(1600)];
/// After this time, the server may be gone, and another machine could answer without causing a conflict.
const RESTARTS_AFTER: Duration = Duration::from_secs(2);

impl Cycle {
    /// Adds the host key to the server's snapshot in the background, if evidence appears before it restarts.
    pub(super) fn look_for_late_evidence(&self, told_to_restart: Instant) {
        let rollout = Arc::clone(&self.context.rollout);
        let can_show_evidence =
            self.server.claims.as_ref().is_some_and(|claims| has_evidence_file(&claims.chf));
        let is_wanted = self.server.machine.is_none() && rollout.records.puts_back();
        // The site has not judged a machine that was put back, so its key must not become the server's.
        if !can_show_evidence || !is_wanted || rollout.records.is_put_back(&self.identity) {
            return;
        }

        let Some(fresh) = self.fresh_key() else { return };
        let Some(snapshot) = rollout.outlook.sealed_snapshot(&self.identity) else { return };
        let link = Arc::clone(&self.context.link);
        let host = self.identity.clone();

        actix::spawn(async move {
            if let Some(key) = late_key(link.as_ref(), &host, &fresh, told_to_restart).await {
                rollout.outlook.add_proven_key(&host, &snapshot, key);
            }
        });
    }
}

async fn late_key(
    link: &dyn LinkPort,
    host: &Identity,
    fresh: &FreshKey,
    told_to_restart: Instant,
) -> Option<MachineKey> {
    let deadline = told_to_restart + RESTARTS_AFTER;
    let conflict = ConflictFlag::new();

    for look in LOOKS {
        sleep_until(told_to_restart + look).await;
        let call = AgentCall {
            identity: host.clone(),
            agent: "rpcutil",
            action: "get_fact",
            data: json!({"fact": EVIDENCE_FACT}).to_string().into(),
            conflict: conflict.clone(),
        };
        let payload = timeout_at(deadline, link.call(call)).await.ok()?.ok()?;

        let verified = shown_evidence(&payload)?.verify(host, fresh);
        match verified {
            Ok(key) => {
                // Any machine can sign the server's public key, so only an undisputed reply counts.
                sleep(OTHERS_WITHIN).await;
                return (!conflict.is_raised()).then_some(key);
            }
            Err(error) if error.may_pass() => {}
            Err(_) => return None,
        }
    }
    None
}

/// Reads a reply to `get_fact`.
fn shown_evidence(payload: &[u8]) -> Option<AdmissionFacts> {
    #[derive(Deserialize)]
    struct Outputs {
        value: Option<Box<RawValue>>,
    }

    let reply = rpc::decode_reply(payload).ok().filter(|reply| reply.statuscode == StatusCode::Ok)?;
    let outputs: Outputs = serde_json::from_str(reply.data.get()).ok()?;
    let Some(value) = outputs.value else { return Some(AdmissionFacts::default()) };

    let mut inventory =
        RawValue::from_string(format!(r#"{{"facts":{{"{EVIDENCE_FACT}":{value}}}}}"#)).ok()?;
    Some(AdmissionFacts::take_from(&mut inventory))
}
