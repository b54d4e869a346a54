//! The three layers around a payload in both generations of Choria's protocol. The *message* layer has the
//! payload with its sender and time, the *secure* layer adds a signature or hash, and the *transport* layer
//! adds routing headers. To *seal* is to wrap in these layers; nothing is encrypted here.
//!
//! A request is built in two steps, because the signature covers the exact text of the inner layer:
//! [`request_body`] returns that text, the owner of the key creates a [`Proof`] for it, and [`seal_request`]
//! combines both. A server opens the result with [`open_request`], which doesn't verify the proof. For
//! replies, use [`seal_reply`] and [`open_reply`].

mod transport;
mod v1;
mod v2;

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_kit::json::{self, JsonError, Limits};
use quartermaster_kit::text::escape_bounded;
use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::choria::filter::Filter;
use crate::choria::sign::SigningKey;

/// The generation of the Choria protocol. It depends on the network's security provider, and a process uses
/// exactly one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Generation {
    /// Protocol 1: networks with x509 certificates or without signatures. Times in seconds, request ids of 32
    /// characters.
    V1,
    /// Protocol 2: networks whose credentials are tokens, signed by a key of the organisation (the issuer). Times in
    /// nanoseconds, KSUIDs as request ids.
    V2,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Request {
    /// 32 characters in protocol 1 (see [`v1_id`]), a KSUID in protocol 2.
    pub id: String,
    /// Identity of the sending process.
    pub sender: String,
    /// The caller: `choria=<certname>` in protocol 1, the token's `callerid` in protocol 2.
    pub caller: String,
    /// The group of hosts that is addressed: `provisioning` for those that wait to be provisioned.
    pub collective: String,
    pub agent: String,
    /// Seconds before and after `time` in which the request is valid.
    pub ttl: u32,
    pub time: WallClock,
    /// Which hosts should answer.
    pub filter: Filter,
    /// The agent's input; may contain secrets. Protocol 1 can only transmit UTF-8.
    pub payload: Zeroizing<Vec<u8>>,
}

impl fmt::Debug for Request {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Request({:?} for {:?}, {} bytes)", self.id, self.agent, self.payload.len())
    }
}

/// Authenticates a request.
#[derive(Clone, PartialEq, Eq)]
pub enum Proof {
    /// Protocol 1 in a network without signatures: the fields contain a fixed text.
    Insecure,
    /// Protocol 1 in a network with x509 certificates.
    V1 {
        /// RSA PKCS#1 v1.5 signature of the request body with SHA-256.
        signature: Vec<u8>,
        /// The caller's certificate file, unchanged.
        certificate_pem: String,
    },
    V2 {
        /// Ed25519 signature of the request body: 64 bytes if valid.
        signature: Vec<u8>,
        /// The caller's token.
        caller_jwt: String,
    },
}

impl fmt::Debug for Proof {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.kind())
    }
}

impl Proof {
    const fn kind(&self) -> &'static str {
        match self {
            Self::Insecure => "no signature",
            Self::V1 { .. } => "an x509 signature",
            Self::V2 { .. } => "a token signature",
        }
    }
}

/// A request as received by a host.
#[derive(Clone, PartialEq, Eq)]
pub struct OpenRequest {
    /// The same for all layers.
    pub generation: Generation,
    pub request: Request,
    /// Subject for the reply; empty if the sender didn't set one. Has no wildcards.
    pub reply_to: String,
    /// The sender named by the transport layer; empty if missing. Untrusted.
    pub transport_sender: String,
    /// The exact bytes that `proof` signs.
    pub signed: Zeroizing<Vec<u8>>,
    /// Not verified yet.
    pub proof: Proof,
}

impl fmt::Debug for OpenRequest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "OpenRequest({:?} from {:?}, {:?})", self.request, self.transport_sender, self.proof)
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Reply {
    /// Id of the request.
    pub request: String,
    /// Identity of the host that replies.
    pub sender: String,
    pub agent: String,
    pub time: WallClock,
    /// May contain secrets.
    pub payload: Vec<u8>,
}

impl fmt::Debug for Reply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Reply({:?} from {:?}, {} bytes)", self.request, self.sender, self.payload.len())
    }
}

/// A reply as received. All fields are untrusted until compared with the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenReply {
    /// The same for all layers.
    pub generation: Generation,
    /// The reply. Its hash has been verified.
    pub reply: Reply,
    /// The sender named by the transport layer; empty if missing.
    pub transport_sender: String,
    /// The server token whose key has signed the reply. The token's own signature is not verified.
    pub token: Option<String>,
}

/// Encodes a request as the text that is signed.
///
/// # Errors
/// [`WireError::NotText`] if the payload is not UTF-8 in protocol 1.
pub fn request_body(generation: Generation, request: &Request) -> Result<Zeroizing<Vec<u8>>, WireError> {
    match generation {
        Generation::V1 => v1::request_body(request),
        Generation::V2 => Ok(v2::request_body(request)),
    }
}

/// Combines a request body and its proof into a message. `hop` is an entry of the trace: connected server,
/// own identity, connected server.
///
/// # Errors
/// [`WireError::ProofKind`] if the proof belongs to the other generation or is missing in protocol 2, which
/// has no unsigned requests. [`WireError::NotText`] if `body` is not UTF-8 in protocol 1.
pub fn seal_request(
    generation: Generation,
    body: &[u8],
    proof: &Proof,
    reply_to: &str,
    sender: &str,
    hop: Option<[&str; 3]>,
) -> Result<Vec<u8>, WireError> {
    let secure = match generation {
        Generation::V1 => v1::secure_request(body, proof)?,
        Generation::V2 => v2::secure_request(body, proof)?,
    };

    let sealed = transport::seal(generation, &secure, reply_to, sender, hop);
    wipe(secure);
    Ok(sealed)
}

/// Drops a buffer faster than `Zeroizing` does, which overwrites it byte by byte.
pub fn wipe(mut buffer: Zeroizing<Vec<u8>>) {
    let mut bytes = std::mem::take(&mut *buffer);
    bytes.clear();
    bytes.resize(bytes.capacity(), 0);
    zeroize::optimization_barrier(bytes.as_slice());
}

/// Opens a request like a host does. Checks the schema of every layer, but doesn't verify the proof. Refuses
/// protocol 1 filters without a list of agents, because hosts never answer them.
///
/// # Errors
/// The first problem found.
pub fn open_request(bytes: &[u8]) -> Result<OpenRequest, WireError> {
    let transport = transport::open(bytes)?;
    let (signed, proof) = match transport.generation {
        Generation::V1 => v1::open_secure_request(&transport.secure)?,
        Generation::V2 => v2::open_secure_request(&transport.secure)?,
    };
    let request = match transport.generation {
        Generation::V1 => v1::open_request_body(&signed)?,
        Generation::V2 => v2::open_request_body(&signed)?,
    };

    Ok(OpenRequest {
        generation: transport.generation,
        request,
        reply_to: transport.reply_to,
        transport_sender: transport.sender,
        signed,
        proof,
    })
}

/// Encodes a reply with its hash and without a signature, like hosts in provisioning mode.
///
/// # Errors
/// [`WireError::NotText`] if the payload is not UTF-8 in protocol 1.
pub fn seal_reply(
    generation: Generation,
    reply: &Reply,
    hop: Option<[&str; 3]>,
) -> Result<Vec<u8>, WireError> {
    let secure = match generation {
        Generation::V1 => v1::secure_reply(reply)?,
        Generation::V2 => v2::secure_reply(reply, None),
    };
    Ok(transport::seal(generation, &secure, "", &reply.sender, hop))
}

/// Encodes and signs a reply in protocol 2, like running servers in issuer networks.
pub fn seal_signed_reply(reply: &Reply, key: &SigningKey, token: &str, hop: Option<[&str; 3]>) -> Vec<u8> {
    transport::seal(Generation::V2, &v2::secure_reply(reply, Some((key, token))), "", &reply.sender, hop)
}

/// Opens a reply and verifies its hash. A reply with an invalid signature counts as unsigned.
///
/// # Errors
/// The first problem found.
pub fn open_reply(bytes: &[u8]) -> Result<OpenReply, WireError> {
    let transport = transport::open(bytes)?;
    let (reply, token) = match transport.generation {
        Generation::V1 => (v1::open_reply(&transport.secure)?, None),
        Generation::V2 => v2::open_reply(&transport.secure)?,
    };
    wipe(transport.secure);
    Ok(OpenReply { generation: transport.generation, reply, transport_sender: transport.sender, token })
}

/// The field `hash` of a reply's secure layer, in both generations.
fn reply_hash(message: &[u8]) -> String {
    STANDARD.encode(digest(&SHA256, message))
}

/// A request id for protocol 1: a version 4 UUID from these random bytes, without dashes (32 characters).
pub fn v1_id(random: [u8; 16]) -> String {
    uuid::Builder::from_random_bytes(random).into_uuid().simple().to_string()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Layer {
    /// The outermost layer, with headers.
    Transport,
    /// The layer with the signature or hash.
    Secure,
    /// The request or reply itself.
    Message,
}

impl fmt::Display for Layer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Transport => "transport",
            Self::Secure => "secure",
            Self::Message => "message",
        })
    }
}

/// Why an envelope couldn't be opened or created. Received text in messages is escaped and shortened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("cannot decode the {layer} layer of the Choria message")]
    Json { layer: Layer, source: JsonError },
    #[error("the {layer} layer of the Choria message has the unknown protocol `{found}`")]
    Protocol { layer: Layer, found: String },
    #[error("field `{field}` of the {layer} layer is not base64")]
    Base64 { layer: Layer, field: &'static str },
    /// A field violates the schema of its layer.
    #[error("field `{field}` of the {layer} layer {rule}")]
    Schema {
        layer: Layer,
        field: &'static str,
        /// Predicate of a sentence, such as "must not be empty".
        rule: &'static str,
    },
    #[error("the hash of the reply does not match its content")]
    Hash,
    #[error("protocol 1 can only transmit text, but the payload is not UTF-8")]
    NotText,
    /// The proof belongs to the other generation.
    #[error("a protocol {generation:?} request cannot be sent with {proof}")]
    ProofKind { generation: Generation, proof: &'static str },
}

impl WireError {
    fn protocol(layer: Layer, found: &str) -> Self {
        Self::Protocol { layer, found: escape_bounded(found, 80) }
    }
}

impl Layer {
    fn read<'a, T: Deserialize<'a>>(self, bytes: &'a [u8]) -> Result<T, WireError> {
        json::object(bytes, &Limits::FRAME).map_err(|source| WireError::Json { layer: self, source })
    }

    fn require(self, is_met: bool, field: &'static str, rule: &'static str) -> Result<(), WireError> {
        if is_met { Ok(()) } else { Err(WireError::Schema { layer: self, field, rule }) }
    }

    fn require_not_empty(self, field: &'static str, text: &str) -> Result<(), WireError> {
        self.require(!text.is_empty(), field, "must not be empty")
    }

    fn check_protocol(self, found: &str, expected: &str) -> Result<(), WireError> {
        if found == expected { Ok(()) } else { Err(WireError::protocol(self, found)) }
    }
}
