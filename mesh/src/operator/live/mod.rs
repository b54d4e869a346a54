//! Asks machines what a change would do to their files, for `diff --live`.
//!
//! The requests travel like those of a status poll, so they need no permission of their own on the broker. Neither
//! the broker nor `serve` is trusted with them: a machine's keys must have a valid proof of its name, what is sent is
//! encrypted for them, and a reply only counts if both its client and its engine have signed it.

mod findings;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_nats::{Request, RequestErrorKind};
use futures::{StreamExt as _, stream};
use quartermaster_common::clock::now;
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::join::{MachineKeys, MeshMember};
use quartermaster_mesh_proto::key::{HEALTH, HEALTH_INBOX};
use quartermaster_mesh_proto::live_preview::{
    Blob, MAX_REPLY, PreviewEnvelope, PreviewReply, PreviewRequest, PreviewResult, REQUEST_PURPOSE,
    reply_purpose,
};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::{HealthRequest, SignedText};
use serde::Serialize;

pub(crate) use self::findings::{Grouped, LiveFindings};
pub(crate) use self::secrets::ProposedSecrets;
use super::Operator;
use super::preview::MachineProposal;
use crate::control::members::{MemberCache, members};
use crate::error::MeshError;
use crate::sealed::{BoxKey, box_key_of, seal};

/// Number of machines that are asked at once.
const MAX_OPEN_REQUESTS: usize = 64;
/// How long a connected machine may take. The broker says at once if one is not connected.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a machine has no result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "state", content = "reason", rename_all = "kebab-case")]
pub(crate) enum Unanswered {
    NotJoined,
    Offline,
    /// Its client or its engine is of a release without live previews.
    TooOld,
    NotCompared(String),
}

impl Operator {
    /// Asks each of these machines about its `proposal`. `known` judges the proofs of the machines' names.
    pub(crate) async fn preview_live<'a>(
        &self,
        nodes: &'a BTreeSet<String>,
        known: &MemberCache,
        proposal: impl Fn(&'a str, &MachineKeys) -> Result<MachineProposal, String>,
    ) -> Result<LiveFindings, MeshError> {
        let (mut joined, _) = members(&self.connections.state).await?;
        joined.retain(|member| member.removed.is_none());
        let joined: BTreeMap<&str, &MeshMember> =
            joined.iter().map(|member| (member.node(), member)).collect();

        let ask = async |node: &'a str| {
            let member = joined.get(node).ok_or(Unanswered::NotJoined)?;
            if !known.is_proven(member, &self.broker.settings.trust) {
                let reason = "its keys on the broker have no valid proof of its name: let it join again";
                return Err(Unanswered::NotCompared(reason.to_owned()));
            }
            self.ask_machine(
                &member.request.keys,
                proposal(node, &member.request.keys).map_err(Unanswered::NotCompared)?,
            )
            .await
        };
        let ask = &ask;
        let mut answers = stream::iter(nodes)
            .map(|node| async move { (node, ask(node).await) })
            .buffer_unordered(MAX_OPEN_REQUESTS);

        let mut findings = LiveFindings::default();
        while let Some((node, answer)) = answers.next().await {
            findings.add(node, answer);
        }
        Ok(findings)
    }

    async fn ask_machine(
        &self,
        keys: &MachineKeys,
        MachineProposal { modules, inputs }: MachineProposal,
    ) -> Result<PreviewResult, Unanswered> {
        let inputs = box_key_of(keys.vault).and_then(|key| seal(&key, &encode(&inputs)));
        let inputs = inputs.map_err(|_| Unanswered::NotCompared("its key is not valid".to_owned()))?;

        let reply_key = BoxKey::generate();
        let request = PreviewRequest {
            node: keys.node.clone(),
            issued: now().seconds(),
            reply_key: reply_key.public(),
            inputs_sha256: Digest::of(&inputs).hex(),
            modules,
        };
        let request = self.broker.controller.sign_record(REQUEST_PURPOSE, &request);

        let preview = Some(Box::new(PreviewEnvelope { request: request.clone(), inputs: Blob(inputs) }));
        let reply =
            self.send_preview(&keys.node, encode(&HealthRequest { preview, ..HealthRequest::default() }));
        open_reply(&reply.await?, &request, keys, &reply_key)
    }

    async fn send_preview(&self, node: &str, body: Vec<u8>) -> Result<bytes::Bytes, Unanswered> {
        let client = self.connections.mesh.client();
        let limit = client.max_payload();
        if body.len() > limit {
            return Err(Unanswered::NotCompared(format!(
                "its new templates and its values do not fit into a message of {limit} bytes: preview fewer new \
                 modules at once, or raise the broker's max_payload"
            )));
        }

        let token = esc(node);
        let inbox = format!("{HEALTH_INBOX}.{token}.{:x}", rand::random::<u128>());
        let request = Request::new().inbox(inbox).payload(body.into()).timeout(Some(REPLY_TIMEOUT));
        match client.send_request(format!("{HEALTH}.{token}"), request).await {
            Ok(reply) => Ok(reply.payload),
            Err(error) if error.kind() == RequestErrorKind::NoResponders => Err(Unanswered::Offline),
            Err(error) => Err(Unanswered::NotCompared(format!("it has not replied: {error}"))),
        }
    }
}

/// Verifies and decrypts the reply to a request.
fn open_reply(
    body: &[u8],
    request: &SignedText,
    keys: &MachineKeys,
    reply_key: &BoxKey,
) -> Result<PreviewResult, Unanswered> {
    let invalid = |why: &str| Unanswered::NotCompared(format!("its reply {why}"));
    if body.len() > MAX_REPLY {
        return Err(invalid("is too large"));
    }

    // An older client takes the request for one of a rollout.
    let signed: SignedText = decode(body).map_err(|_| Unanswered::TooOld)?;
    let purpose = reply_purpose(request);
    let sealed = match signed.open(&[keys.vault], &purpose) {
        Ok(PreviewReply::Sealed(sealed)) => sealed,
        Ok(PreviewReply::Refused(reason)) => return Err(Unanswered::NotCompared(reason)),
        Ok(PreviewReply::OldEngine) => return Err(Unanswered::TooOld),
        Err(_) => return Err(invalid("is not signed by the machine's client")),
    };

    let signed = reply_key.open(&sealed.0).ok().and_then(|text| decode::<SignedText>(&text).ok());
    let signed = signed.ok_or_else(|| invalid("cannot be decrypted"))?;
    signed
        .open(&[keys.engine], &purpose)
        .map_err(|_| invalid("is not a result that the machine's engine has signed"))
}

#[cfg(test)]
mod tests {
    use quartermaster_mesh_proto::rollout::ModuleHealth;

    use super::*;
    use crate::signer::SigningNkey;

    #[test]
    fn a_reply_needs_both_signatures_for_its_request() {
        let [client, engine, other] = [(); 3].map(|()| SigningNkey::generate());
        let (mesh, node) = (other.public(), "web1".to_owned());
        let keys = MachineKeys { mesh, node, client: mesh, engine: engine.public(), vault: client.public() };
        let [request, earlier] = [1, 2].map(|number| other.sign_record(REQUEST_PURPOSE, &number));
        let reply_key = BoxKey::generate();

        let reply = |client: &SigningNkey, engine: &SigningNkey, outer, inner| {
            let result = engine.sign_record(&reply_purpose(inner), &PreviewResult::default());
            let sealed = Blob(seal(&reply_key.public(), &encode(&result)).unwrap());
            encode(&client.sign_record(&reply_purpose(outer), &PreviewReply::Sealed(sealed)))
        };
        let open = |body: &[u8]| open_reply(body, &request, &keys, &reply_key);

        assert_eq!(open(&reply(&client, &engine, &request, &request)), Ok(PreviewResult::default()));
        for (body, says) in [
            (reply(&other, &engine, &request, &request), "client"),
            (reply(&client, &engine, &earlier, &request), "client"),
            (reply(&client, &client, &request, &request), "engine"),
            (reply(&client, &engine, &request, &earlier), "engine"),
            (vec![b' '; 1 << 20], "too large"),
        ] {
            assert!(matches!(open(&body), Err(Unanswered::NotCompared(why)) if why.contains(says)), "{says}");
        }

        let old_engine = client.sign_record(&reply_purpose(&request), &PreviewReply::OldEngine);
        assert_eq!(open(&encode(&old_engine)), Err(Unanswered::TooOld));
        assert_eq!(open(&encode(&ModuleHealth::Failed(String::new()))), Err(Unanswered::TooOld));
    }
}
