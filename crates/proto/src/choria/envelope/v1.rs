//! The two inner layers of version 1 of Choria's protocol. The secure layer holds the message layer as a JSON
//! string, with the signature of a request or the hash of a reply.
//!
//! Requests are checked against Choria's schema; their signature is only passed on, as a `Proof`. A reply's
//! hash is checked before its message layer is parsed.

use std::borrow::Cow;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_kit::json::{self, Object};
use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{Generation, Layer, Proof, Reply, Request, WireError, reply_hash, transport::decode};
use crate::choria::filter::Filter;

const SECURE_REQUEST: &str = "choria:secure:request:1";
const REQUEST: &str = "choria:request:1";
const SECURE_REPLY: &str = "choria:secure:reply:1";
const REPLY: &str = "choria:reply:1";
/// Replaces the signature and the certificate in unsigned requests.
const INSECURE: &str = "insecure";
const ID_LENGTH: usize = 32;
const MIN_TTL: u32 = 30;

#[derive(Serialize, Deserialize)]
struct SecureRequest<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    message: Cow<'a, str>,
    #[serde(borrow)]
    signature: Cow<'a, str>,
    pubcert: Cow<'a, str>,
}

#[derive(Serialize, Deserialize)]
struct SecureReply<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    message: Cow<'a, str>,
    #[serde(borrow)]
    hash: Cow<'a, str>,
}

#[derive(Serialize, Deserialize)]
struct MessageLayer<'a, E> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    message: Cow<'a, str>,
    envelope: E,
}

#[derive(Serialize, Deserialize)]
struct RequestEnvelope<'a> {
    requestid: Cow<'a, str>,
    senderid: Cow<'a, str>,
    callerid: Cow<'a, str>,
    collective: Cow<'a, str>,
    agent: Cow<'a, str>,
    ttl: u32,
    time: i64,
    filter: Object<Cow<'a, Filter>>,
}

#[derive(Serialize, Deserialize)]
struct ReplyEnvelope<'a> {
    requestid: Cow<'a, str>,
    senderid: Cow<'a, str>,
    agent: Cow<'a, str>,
    time: i64,
}

pub(super) fn request_body(request: &Request) -> Result<Zeroizing<Vec<u8>>, WireError> {
    let payload = std::str::from_utf8(&request.payload).map_err(|_| WireError::NotText)?;
    Ok(json::to_secret_bytes(&MessageLayer {
        protocol: REQUEST.into(),
        message: payload.into(),
        envelope: RequestEnvelope {
            requestid: (&request.id).into(),
            senderid: (&request.sender).into(),
            callerid: (&request.caller).into(),
            collective: (&request.collective).into(),
            agent: (&request.agent).into(),
            ttl: request.ttl,
            time: request.time.seconds(),
            filter: Object(Cow::Borrowed(&request.filter)),
        },
    }))
}

pub(super) fn secure_request(body: &[u8], proof: &Proof) -> Result<Zeroizing<Vec<u8>>, WireError> {
    let body = std::str::from_utf8(body).map_err(|_| WireError::NotText)?;
    let (signature, pubcert): (Cow<'_, str>, &str) = match proof {
        Proof::Insecure => (INSECURE.into(), INSECURE),
        Proof::V1 { signature, certificate_pem } => (STANDARD.encode(signature).into(), certificate_pem),
        Proof::V2 { .. } => {
            return Err(WireError::ProofKind { generation: Generation::V1, proof: proof.kind() });
        }
    };

    Ok(json::to_secret_bytes(&SecureRequest {
        protocol: SECURE_REQUEST.into(),
        message: body.into(),
        signature,
        pubcert: pubcert.into(),
    }))
}

pub(super) fn open_secure_request(bytes: &[u8]) -> Result<(Zeroizing<Vec<u8>>, Proof), WireError> {
    let secure: SecureRequest<'_> = Layer::Secure.read(bytes)?;
    Layer::Secure.check_protocol(&secure.protocol, SECURE_REQUEST)?;
    Layer::Secure.require_not_empty("message", &secure.message)?;
    Layer::Secure.require_not_empty("signature", &secure.signature)?;
    Layer::Secure.require_not_empty("pubcert", &secure.pubcert)?;

    let proof = if secure.signature == INSECURE {
        Proof::Insecure
    } else {
        Proof::V1 {
            signature: decode(Layer::Secure, "signature", &secure.signature)?.to_vec(),
            certificate_pem: secure.pubcert.into_owned(),
        }
    };

    Ok((Zeroizing::new(secure.message.into_owned().into_bytes()), proof))
}

pub(super) fn open_request_body(bytes: &[u8]) -> Result<Request, WireError> {
    let message: MessageLayer<'_, Object<RequestEnvelope<'_>>> = Layer::Message.read(bytes)?;
    Layer::Message.check_protocol(&message.protocol, REQUEST)?;

    let envelope = message.envelope.0;
    Layer::Message.require_not_empty("message", &message.message)?;
    Layer::Message.require_not_empty("callerid", &envelope.callerid)?;
    Layer::Message.require_not_empty("collective", &envelope.collective)?;
    Layer::Message.require_not_empty("agent", &envelope.agent)?;
    let id_length = envelope.requestid.chars().count();
    Layer::Message.require(id_length == ID_LENGTH, "requestid", "must have 32 characters")?;
    Layer::Message.require(envelope.ttl >= MIN_TTL, "ttl", "must be at least 30")?;

    Ok(Request {
        id: envelope.requestid.into_owned(),
        sender: envelope.senderid.into_owned(),
        caller: envelope.callerid.into_owned(),
        collective: envelope.collective.into_owned(),
        agent: envelope.agent.into_owned(),
        ttl: envelope.ttl,
        time: WallClock::from_seconds(envelope.time),
        filter: envelope.filter.0.into_owned(),
        payload: Zeroizing::new(message.message.into_owned().into_bytes()),
    })
}

pub(super) fn secure_reply(reply: &Reply) -> Result<Zeroizing<Vec<u8>>, WireError> {
    let payload = std::str::from_utf8(&reply.payload).map_err(|_| WireError::NotText)?;
    let message = json::to_secret_text(&MessageLayer {
        protocol: REPLY.into(),
        message: payload.into(),
        envelope: ReplyEnvelope {
            requestid: (&reply.request).into(),
            senderid: (&reply.sender).into(),
            agent: (&reply.agent).into(),
            time: reply.time.seconds(),
        },
    });

    let hash = reply_hash(message.as_bytes());
    Ok(json::to_secret_bytes(&SecureReply {
        protocol: SECURE_REPLY.into(),
        message: message.as_str().into(),
        hash: hash.into(),
    }))
}

pub(super) fn open_reply(bytes: &[u8]) -> Result<Reply, WireError> {
    let secure: SecureReply<'_> = Layer::Secure.read(bytes)?;
    Layer::Secure.check_protocol(&secure.protocol, SECURE_REPLY)?;
    if secure.hash != reply_hash(secure.message.as_bytes()) {
        return Err(WireError::Hash);
    }

    let message: MessageLayer<'_, Object<ReplyEnvelope<'_>>> =
        Layer::Message.read(secure.message.as_bytes())?;
    Layer::Message.check_protocol(&message.protocol, REPLY)?;

    let envelope = message.envelope.0;
    Ok(Reply {
        request: envelope.requestid.into_owned(),
        sender: envelope.senderid.into_owned(),
        agent: envelope.agent.into_owned(),
        time: WallClock::from_seconds(envelope.time),
        payload: message.message.into_owned().into_bytes(),
    })
}
