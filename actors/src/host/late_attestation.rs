//! Verifies the SSH host key of a new machine in the background, so that its name is bound to that key and a later
//! rollback can recognize the machine. A machine whose facts announce the attestation is verified in its attempt instead.
//!
//! A machine attests its host key by signing its new Choria key, and publishes the signature as a fact. When the
//! machine has just created its first Choria key, that fact doesn't exist yet, and nothing shows whether it ever will.
//!
//! But a server stays in provisioning mode for two seconds after `restart`. `Attempt` starts a task that polls in that
//! time, which delays no server because the attempt is over. Only the one fact is requested, because all facts (the
//! action `inventory`) would cost as much as the attempt. A host key is only stored if no other machine has answered.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{ATTESTATION_FACT, AdmissionFacts, FreshKey, MachineKey};
use quartermaster_proto::choria::rpc::{self, StatusCode};
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::LinkPort;
use super::admission::has_attestation_file;
use super::attempt::Attempt;
use super::name_conflict::OTHER_REPLIES_WITHIN;
use crate::broker::{AgentCall, ConflictFlag};

/// When the server is polled, counted from the `restart` request.
const POLL_TIMES: [Duration; 2] = [Duration::from_millis(700), Duration::from_millis(1600)];
/// After this time, the server may be gone, and another machine could answer without causing a conflict.
const RESTARTS_AFTER: Duration = Duration::from_secs(2);

impl Attempt {
    /// Adds the host key to the server's snapshot in the background, if an attestation appears before the restart.
    pub(super) fn spawn_late_attestation_poll(&self, restart_sent_at: Instant) {
        let tracker = Arc::clone(&self.context.tracker);
        let can_attest =
            self.server.claims.as_ref().is_some_and(|claims| has_attestation_file(&claims.facts_files));
        let is_wanted = self.server.machine.is_none() && self.uses_attestation();
        // The rules or helper have not accepted a machine that was rolled back, so its host key must not be stored as
        // the server's.
        if !can_attest || !is_wanted || tracker.store.is_rolled_back(&self.identity) {
            return;
        }

        let Some(choria_key) = self.fresh_key() else { return };
        let Some(snapshot) = tracker.store.snapshots().sealed(&self.identity) else { return };
        let link = Arc::clone(&self.context.link);
        let host = self.identity.clone();

        actix::spawn(async move {
            if let Some(key) = poll_for_host_key(link.as_ref(), &host, &choria_key, restart_sent_at).await {
                // This does nothing if the record has another snapshot by now.
                tracker.store.snapshots().add_verified_key(&host, &snapshot, key);
            }
        });
    }

    /// Requests only the attestation, for a machine whose facts can't be read as a whole. The attempt has waited for
    /// those, so the attestation has had time to appear.
    pub(super) async fn ask_whether_attests(&self, key: &MachineKey) -> bool {
        let Some(choria_key) = self.fresh_key() else { return false };
        let facts = fetch_attestation(self.context.link.as_ref(), &self.identity, &self.conflict).await;
        facts.is_some_and(|facts| {
            facts.verify_all(&self.identity, &choria_key).is_ok_and(|keys| keys.contains(key))
        })
    }
}

/// Returns the host key that has signed the server's new Choria key.
async fn poll_for_host_key(
    link: &dyn LinkPort,
    host: &Identity,
    choria_key: &FreshKey,
    restart_sent_at: Instant,
) -> Option<MachineKey> {
    let deadline = restart_sent_at + RESTARTS_AFTER;
    let conflict = ConflictFlag::new();

    for poll_time in POLL_TIMES {
        sleep_until(restart_sent_at + poll_time).await;
        let verified = timeout_at(deadline, fetch_attestation(link, host, &conflict))
            .await
            .ok()??
            .verify(host, choria_key);
        match verified {
            Ok(key) => {
                // Any machine can sign the server's public key with its own host key. So wait for the replies of other
                // machines, and only accept an undisputed one.
                sleep(OTHER_REPLIES_WITHIN).await;
                return (!conflict.is_raised()).then_some(key);
            }
            // The attestation is missing, or for an earlier key, so the next poll may find it.
            Err(error) if error.may_be_fixed_by_retry() => {}
            Err(_) => return None,
        }
    }
    None
}

async fn fetch_attestation(
    link: &dyn LinkPort,
    host: &Identity,
    conflict: &ConflictFlag,
) -> Option<AdmissionFacts> {
    let call = AgentCall {
        identity: host.clone(),
        agent: "rpcutil",
        action: "get_fact",
        data: json!({"fact": ATTESTATION_FACT}).to_string().into(),
        conflict: conflict.clone(),
    };
    decode_attestation(&link.call(call).await.ok()?)
}

/// Reads a reply to `get_fact`. The result is empty if the server lacks the fact, and `None` if the reply is an error
/// or invalid.
fn decode_attestation(payload: &[u8]) -> Option<AdmissionFacts> {
    #[derive(Deserialize)]
    struct Outputs {
        value: Option<Box<RawValue>>,
    }

    let reply = rpc::decode_reply(payload).ok().filter(|reply| reply.statuscode == StatusCode::Ok)?;
    let outputs: Outputs = serde_json::from_str(reply.data.get()).ok()?;
    let Some(value) = outputs.value else { return Some(AdmissionFacts::default()) };

    // `take_from` reads the outputs of the action `inventory`, so the fact is wrapped in that form.
    let mut inventory =
        RawValue::from_string(format!(r#"{{"facts":{{"{ATTESTATION_FACT}":{value}}}}}"#)).ok()?;
    Some(AdmissionFacts::take_from(&mut inventory))
}
