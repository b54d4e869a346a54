//! Lets a provisioning attempt continue with the right machine when several are in provisioning mode under one name.
//! Their different replies raise the attempt's `conflict` flag, and `attempt.rs` then asks here whether to start over.
//!
//! All machines receive every request, but Choria drops those whose filter doesn't match its facts. So the attempt
//! starts over with a filter on the *mark* of one machine, which is a piece of its host key attestation. The choice
//! grants nothing: the attestation is verified as always, and a machine that ignores the filter only causes another
//! conflict.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_proto::choria::agents::{CsrInput, Gen25519Input, InventoryReply, decode_output};
use quartermaster_proto::choria::attestation::{AdmissionFacts, MachineKey, MachineMark};
use quartermaster_proto::choria::rpc;
use secrecy::ExposeSecret as _;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use super::attempt::{Attempt, AttemptStop};
use super::server_data::ServerData;
use crate::admission::Admissions;
use crate::broker::{Addressee, AgentCall, ConflictFlag};
use crate::model::{AttemptError, AttemptOutcome, GEN25519, GENCSR, INVENTORY, RemoteAction};

/// How long the other machines have for their replies after the first one.
pub(super) const OTHER_REPLIES_WITHIN: Duration = Duration::from_millis(500);

impl Attempt {
    /// Returns true if the attempt has stopped because of another machine, and can start again without it.
    pub(super) async fn resolve_name_conflict(&mut self, stop: &AttemptStop) -> bool {
        let Some(admissions) = self.context.tracker.store.admissions() else { return false };
        // Only a name's history gives a reason to prefer one machine. Either the name is bound to a host key, or it
        // is vacant: an operator has taken it from a machine, which may now compete with its replacement.
        let has_history =
            admissions.binding(&self.identity).key.is_some() || admissions.is_vacant(&self.identity);
        // Nothing may have been changed yet, on the server or on other systems, and we only choose once.
        let can_start_over =
            !self.is_committed() && !self.steps.may_need_undo() && self.conflict.addressee().mark.is_none();
        if !has_history || !can_start_over {
            return false;
        }

        match stop {
            // `Pending`: the machine that answered first was refused the name.
            AttemptStop::Failed(AttemptError::Conflict) | AttemptStop::End(AttemptOutcome::Pending(_)) => {}
            // A machine with an old provisioning.jwt ends the attempt with its first reply, possibly before another
            // machine has answered. Give that other reply the time to raise the flag.
            AttemptStop::Failed(AttemptError::Call { .. } | AttemptError::Token { .. }) => {
                sleep(OTHER_REPLIES_WITHIN).await;
            }
            _ => return false,
        }
        // Give up if only one machine has answered, or if another instance may have taken the server over.
        if !self.conflict.is_raised() || self.has_lost_authority() {
            return false;
        }

        let Ok(Some((key, mark))) = self.unless_stopped(self.choose_machine(admissions)).await else {
            return false;
        };

        self.context.recorder.machine_selected(self.identity.as_str(), &key.to_string());
        // All further requests of this attempt filter on the mark. Replies are not filtered by the age of a token.
        self.conflict = self.conflict.addressed(Addressee { mark: Some(mark), issued_since: None });
        // What the attempt has learned so far, and the helper's response to it, may be about the other machine.
        self.server = ServerData::default();
        self.reply = None;
        true
    }

    /// Chooses the machine with the bound host key. If none shows that key in time, chooses the only machine with an
    /// attestation whose keys are not barred by a removal.
    ///
    /// A machine's attestation appears in its facts some time after it has created its key. So this fetches the facts
    /// of all machines (the action `inventory`) again and again, for up to `evidence_within`. `call_all_machines` paces
    /// the loop.
    async fn choose_machine(&self, admissions: &Admissions) -> Option<(MachineKey, MachineMark)> {
        let bound = admissions.binding(&self.identity).key;
        self.request_new_keys().await;

        let deadline = Instant::now() + admissions.settings.attestation_within;
        let replies = ConflictFlag::collecting();
        let mut candidates = BTreeMap::new();
        loop {
            let is_last = deadline <= Instant::now();
            let first_reply = self.call_all_machines(INVENTORY, "{}".to_owned().into(), &replies).await?;

            for payload in std::iter::once(first_reply).chain(replies.take_collected()) {
                let Some(facts) = admission_facts(&payload) else { continue };
                // The first host key that the attestation names. Nothing is verified here.
                let Some((key, mark)) = facts.claim() else { continue };

                let keys = facts.claimed_keys();
                if let Some(bound) = &bound
                    && keys.contains(bound)
                {
                    return Some((bound.clone(), mark));
                }
                if !keys.iter().any(|key| admissions.is_key_blocked(key)) {
                    candidates.insert(key.to_string(), (key, mark));
                }
            }

            if is_last {
                return if candidates.len() == 1 { candidates.into_values().next() } else { None };
            }
        }
    }

    /// Makes all machines create a key, because a new machine has no attestation until there is a key to sign. While
    /// the provisioning token is being rotated, each machine may expect either token.
    async fn request_new_keys(&self) {
        let settings = &self.context.settings;
        if let Some(previous) = settings.previous() {
            self.request_new_keys_with(previous).await;
        }
        self.request_new_keys_with(settings.token.expose_secret()).await;
    }

    async fn request_new_keys_with(&self, token: &str) {
        let token = token.into();
        let (action, input) = if self.context.settings.features.ed25519 {
            (GEN25519, Gen25519Input { token, nonce: self.nonce.as_str().into() }.to_json())
        } else {
            (GENCSR, CsrInput { token, cn: self.identity.as_str().into(), ..CsrInput::default() }.to_json())
        };
        self.call_all_machines(action, input, &ConflictFlag::collecting()).await;
    }

    /// Sends a request to all machines with this name. Returns the first reply, and collects the rest in
    /// `other_replies`.
    async fn call_all_machines(
        &self,
        action: RemoteAction,
        data: Zeroizing<String>,
        other_replies: &ConflictFlag,
    ) -> Option<Vec<u8>> {
        let identity = self.identity.clone();
        let call = AgentCall {
            identity,
            agent: action.agent,
            action: action.name,
            data,
            conflict: other_replies.clone(),
        };
        let first_reply = self.context.link.call(call).await.ok()?;

        sleep(OTHER_REPLIES_WITHIN).await;
        Some(first_reply)
    }
}

fn admission_facts(payload: &[u8]) -> Option<AdmissionFacts> {
    let mut inventory: InventoryReply = decode_output(&rpc::decode_reply(payload).ok()?).ok()?;
    Some(AdmissionFacts::take_from(&mut inventory.raw))
}
