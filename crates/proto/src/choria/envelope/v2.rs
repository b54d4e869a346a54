//! The two inner layers of version 2 of Choria's protocol. The secure layer holds the message layer in
//! base64, with the signature of a request or the hash of a reply.
//!
//! Requests are checked against Choria's schema; their signature is only passed on, as a `Proof`. A reply's
//! hash is checked before its message layer is parsed.

use std::borrow::Cow;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_kit::json::{self, Object};
use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    Generation, Layer, Proof, Reply, Request, WireError, reply_hash,
    transport::{decode, encode, insert_base64},
};
use crate::choria::filter::Filter;
use crate::choria::sign::{SigningKey, bytes_from_hex, ed25519_verifies};
use crate::choria::token::parse_server;

const SECURE_REQUEST: &str = "io.choria.protocol.v2.secure_request";
const REQUEST: &str = "io.choria.protocol.v2.request";
const SECURE_REPLY: &str = "io.choria.protocol.v2.secure_reply";
const REPLY: &str = "io.choria.protocol.v2.reply";

#[derive(Serialize, Deserialize)]
struct SecureRequest<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    request: Cow<'a, str>,
    #[serde(borrow)]
    signature: Cow<'a, str>,
    caller: Cow<'a, str>,
}

#[derive(Serialize, Deserialize)]
struct SecureReply<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    reply: Cow<'a, str>,
    #[serde(borrow)]
    hash: Cow<'a, str>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<String>,
    /// The server's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sender: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct RequestMessage<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    message: Cow<'a, str>,
    id: Cow<'a, str>,
    sender: Cow<'a, str>,
    caller: Cow<'a, str>,
    collective: Cow<'a, str>,
    agent: Cow<'a, str>,
    ttl: u32,
    time: i64,
    /// Choria always sends a filter, but its schema makes it optional.
    #[serde(default)]
    filter: Object<Cow<'a, Filter>>,
}

#[derive(Serialize, Deserialize)]
struct ReplyMessage<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    message: Cow<'a, str>,
    #[serde(borrow)]
    request: Cow<'a, str>,
    sender: Cow<'a, str>,
    agent: Cow<'a, str>,
    time: i64,
}

pub(super) fn request_body(request: &Request) -> Zeroizing<Vec<u8>> {
    // `message` stays empty here. `insert_base64` puts the base64 into the first empty string, which spares the
    // search for characters to escape.
    let frame = json::to_secret_bytes(&RequestMessage {
        protocol: REQUEST.into(),
        message: "".into(),
        id: (&request.id).into(),
        sender: (&request.sender).into(),
        caller: (&request.caller).into(),
        collective: (&request.collective).into(),
        agent: (&request.agent).into(),
        ttl: request.ttl,
        time: request.time.nanos(),
        filter: Object(Cow::Borrowed(&request.filter)),
    });

    insert_base64(&frame, &request.payload)
}

pub(super) fn secure_request(body: &[u8], proof: &Proof) -> Result<Zeroizing<Vec<u8>>, WireError> {
    let Proof::V2 { signature, caller_jwt } = proof else {
        return Err(WireError::ProofKind { generation: Generation::V2, proof: proof.kind() });
    };

    let frame = json::to_secret_bytes(&SecureRequest {
        protocol: SECURE_REQUEST.into(),
        request: "".into(),
        signature: STANDARD.encode(signature).into(),
        caller: caller_jwt.into(),
    });

    let secure = insert_base64(&frame, body);
    super::wipe(frame);
    Ok(secure)
}

pub(super) fn open_secure_request(bytes: &[u8]) -> Result<(Zeroizing<Vec<u8>>, Proof), WireError> {
    let secure: SecureRequest<'_> = Layer::Secure.read(bytes)?;
    Layer::Secure.check_protocol(&secure.protocol, SECURE_REQUEST)?;
    Layer::Secure.require_not_empty("request", &secure.request)?;
    Layer::Secure.require_not_empty("signature", &secure.signature)?;
    Layer::Secure.require_not_empty("caller", &secure.caller)?;

    let signature = decode(Layer::Secure, "signature", &secure.signature)?.to_vec();
    let body = decode(Layer::Secure, "request", &secure.request)?;
    Ok((body, Proof::V2 { signature, caller_jwt: secure.caller.into_owned() }))
}

pub(super) fn open_request_body(bytes: &[u8]) -> Result<Request, WireError> {
    let message: RequestMessage<'_> = Layer::Message.read(bytes)?;
    Layer::Message.check_protocol(&message.protocol, REQUEST)?;
    Layer::Message.require_not_empty("id", &message.id)?;
    Layer::Message.require_not_empty("caller", &message.caller)?;
    Layer::Message.require_not_empty("collective", &message.collective)?;
    Layer::Message.require_not_empty("agent", &message.agent)?;
    Layer::Message.require(message.ttl >= 1, "ttl", "must be at least 1")?;
    Layer::Message.require(message.time >= 1, "time", "must be at least 1")?;

    Ok(Request {
        payload: decode(Layer::Message, "message", &message.message)?,
        id: message.id.into_owned(),
        sender: message.sender.into_owned(),
        caller: message.caller.into_owned(),
        collective: message.collective.into_owned(),
        agent: message.agent.into_owned(),
        ttl: message.ttl,
        time: WallClock::from_nanos(message.time),
        filter: message.filter.0.into_owned(),
    })
}

pub(super) fn secure_reply(reply: &Reply, key_and_token: Option<(&SigningKey, &str)>) -> Zeroizing<Vec<u8>> {
    let payload = encode(&reply.payload);
    let message = json::to_secret_bytes(&ReplyMessage {
        protocol: REPLY.into(),
        message: payload.as_str().into(),
        request: (&reply.request).into(),
        sender: (&reply.sender).into(),
        agent: (&reply.agent).into(),
        time: reply.time.nanos(),
    });

    let body = encode(&message);
    json::to_secret_bytes(&SecureReply {
        protocol: SECURE_REPLY.into(),
        reply: body.as_str().into(),
        hash: reply_hash(&message).into(),
        signature: key_and_token
            .and_then(|(key, _)| key.sign(&message).ok())
            .map(|bytes| STANDARD.encode(bytes)),
        sender: key_and_token.map(|(_, token)| token.to_owned()),
    })
}

/// Also returns the token whose key has signed the reply.
pub(super) fn open_reply(bytes: &[u8]) -> Result<(Reply, Option<String>), WireError> {
    let secure: SecureReply<'_> = Layer::Secure.read(bytes)?;
    Layer::Secure.check_protocol(&secure.protocol, SECURE_REPLY)?;
    let body = decode(Layer::Secure, "reply", &secure.reply)?;
    if secure.hash != reply_hash(&body) {
        return Err(WireError::Hash);
    }

    let message: ReplyMessage<'_> = Layer::Message.read(&body)?;
    Layer::Message.check_protocol(&message.protocol, REPLY)?;
    let mut payload = decode(Layer::Message, "message", &message.message)?;
    let reply = Reply {
        payload: std::mem::take(&mut *payload),
        request: message.request.into_owned(),
        sender: message.sender.into_owned(),
        agent: message.agent.into_owned(),
        time: WallClock::from_nanos(message.time),
    };

    let token = signing_token(secure, &body);
    super::wipe(body);
    Ok((reply, token))
}

/// The server's token, if the key that it names has signed `body`. Who issued the token is not verified.
/// Servers that wait to be provisioned don't sign, so `None` is no error.
fn signing_token(secure: SecureReply<'_>, body: &[u8]) -> Option<String> {
    let token = secure.sender?.trim().to_owned();
    let signature = STANDARD.decode(secure.signature?).ok()?;
    let key = bytes_from_hex("public_key", &parse_server(&token).ok()?.standard.public_key?).ok()?;
    ed25519_verifies(&key, body, &signature).then_some(token)
}
