//! Lets identical requests to different servers share one signature. `incarnation.rs` encodes every request through
//! [`SharedRequests`].
//!
//! Choria's protocol 1 signs with RSA, which costs more CPU time than the rest of a call. The signed body doesn't
//! name its recipient, and Choria's own clients also send one body to many servers. The reply subject is not
//! signed, so each call still has a random one: knowing the ID of a request doesn't enable a server to answer for
//! another.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use aws_lc_rs::digest::{Digest, SHA256, digest};
use quartermaster_proto::choria::envelope::{self, Proof, Request, WireError};
use quartermaster_proto::choria::{Generation, Identity};
use tokio::sync::OnceCell;
use zeroize::Zeroizing;

use super::AgentCall;

/// The actions whose input is usually the same for all servers.
const COMMON_ACTIONS: [&str; 4] = ["jwt", "inventory", "restart", "ping"];
/// Separates the call's random part from the shared ID in the last token of a reply subject. No ID contains this
/// character.
const SEPARATOR: char = '_';

/// A request that is ready for its signature.
pub(super) struct EncodedRequest {
    pub(super) body: Zeroizing<Vec<u8>>,
    /// The last token of its reply subject.
    pub(super) reply_token: String,
    /// The signature. The first call with this body fills it, and the others wait for that.
    pub(super) proof: Rc<OnceCell<Proof>>,
}

struct SharedRequest {
    id: String,
    /// SHA-256 of the body. The body has the time in seconds, so a signature is only shared within one
    /// second.
    digest: Digest,
    proof: Rc<OnceCell<Proof>>,
    /// No server gets an ID twice, so that its audit log tells a retry from a replay.
    recipients: HashSet<Identity>,
}

impl SharedRequest {
    fn for_call(&self, body: Zeroizing<Vec<u8>>) -> EncodedRequest {
        let nonce = hex::encode(rand::random::<[u8; 16]>());
        let reply_token = format!("{nonce}{SEPARATOR}{}", self.id);
        EncodedRequest { body, reply_token, proof: Rc::clone(&self.proof) }
    }
}

/// The latest request of each common action.
#[derive(Default)]
pub(super) struct SharedRequests(HashMap<&'static str, SharedRequest>);

impl SharedRequests {
    /// Encodes the request of a call or a broadcast. The request reuses the ID of the latest request for the same
    /// action if nothing else differs.
    pub(super) fn encode(
        &mut self,
        generation: Generation,
        request: Request,
        call: Option<&AgentCall>,
    ) -> Result<EncodedRequest, WireError> {
        if let Some(call) = call
            && generation == Generation::V1
            && COMMON_ACTIONS.contains(&call.action)
        {
            return self.share(request, call);
        }

        let body = envelope::request_body(generation, &request)?;
        Ok(EncodedRequest { body, reply_token: request.id, proof: Rc::default() })
    }

    /// Reuses the latest request of this action if possible, and otherwise makes this one the latest.
    fn share(&mut self, mut request: Request, call: &AgentCall) -> Result<EncodedRequest, WireError> {
        if let Some(latest) = self.0.get_mut(call.action) {
            // The ID is a part of the body, so the bodies are compared with the same ID.
            let own_id = std::mem::replace(&mut request.id, latest.id.clone());
            let body = envelope::request_body(Generation::V1, &request)?;

            let is_same = digest(&SHA256, &body).as_ref() == latest.digest.as_ref();
            if is_same {
                let is_new_recipient = latest.recipients.insert(call.identity.clone());
                if is_new_recipient {
                    return Ok(latest.for_call(body));
                }
            }

            request.id = own_id;
        }

        let body = envelope::request_body(Generation::V1, &request)?;
        let shared = SharedRequest {
            id: request.id,
            digest: digest(&SHA256, &body),
            proof: Rc::default(),
            recipients: HashSet::from([call.identity.clone()]),
        };

        let encoded = shared.for_call(body);
        self.0.insert(call.action, shared);
        Ok(encoded)
    }
}

/// The ID of the request whose reply subject ends with this token.
pub(super) fn request_id(reply_token: &str) -> &str {
    reply_token.split_once(SEPARATOR).map_or(reply_token, |(_, id)| id)
}
