//! The outermost layer of a Choria message, in both generations of the protocol: routing headers, and the
//! secure layer in base64.
//!
//! [`insert_base64`] fills the first empty string of a JSON text, so no field before `data` may be empty.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose;
use quartermaster_kit::json;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use super::{Generation, Layer, WireError};
use crate::choria::subject;

const V1: &str = "choria:transport:1";
const V2: &str = "io.choria.protocol.v2.transport";

/// An entry of `seen-by` or `trace`, which list who has handled a message: the broker from which it came, the
/// handler's identity, and the broker to which it went.
type Hop<'a> = [&'a str; 3];

#[derive(Deserialize)]
struct ReceivedTransport<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    #[serde(borrow)]
    data: Cow<'a, str>,
    #[serde(borrow)]
    headers: &'a RawValue,
}

#[derive(Serialize)]
struct SentTransport<'a, H> {
    protocol: &'static str,
    data: &'a str,
    headers: H,
}

#[derive(Serialize, Deserialize)]
struct HeadersV1<'a> {
    #[serde(rename = "reply-to", default, borrow, skip_serializing_if = "str::is_empty")]
    reply_to: Cow<'a, str>,
    #[serde(rename = "mc_sender", default, borrow, skip_serializing_if = "str::is_empty")]
    sender: Cow<'a, str>,
    #[serde(rename = "seen-by", skip_deserializing, skip_serializing_if = "Option::is_none")]
    hops: Option<[Hop<'a>; 1]>,
}

#[derive(Serialize, Deserialize)]
struct HeadersV2<'a> {
    #[serde(rename = "reply", default, borrow, skip_serializing_if = "str::is_empty")]
    reply_to: Cow<'a, str>,
    #[serde(default, borrow, skip_serializing_if = "str::is_empty")]
    sender: Cow<'a, str>,
    #[serde(rename = "trace", skip_deserializing, skip_serializing_if = "Option::is_none")]
    hops: Option<[Hop<'a>; 1]>,
}

/// The content of a transport layer.
pub(super) struct OpenTransport {
    pub generation: Generation,
    pub reply_to: String,
    pub sender: String,
    /// The encoded secure layer.
    pub secure: Zeroizing<Vec<u8>>,
}

pub(super) fn open(bytes: &[u8]) -> Result<OpenTransport, WireError> {
    let received: ReceivedTransport<'_> = Layer::Transport.read(bytes)?;
    let headers = received.headers.get().as_bytes();
    let (generation, reply_to, sender) = match &*received.protocol {
        V1 => {
            let headers: HeadersV1<'_> = Layer::Transport.read(headers)?;
            (Generation::V1, headers.reply_to.into_owned(), headers.sender.into_owned())
        }
        V2 => {
            let headers: HeadersV2<'_> = Layer::Transport.read(headers)?;
            (Generation::V2, headers.reply_to.into_owned(), headers.sender.into_owned())
        }
        other => return Err(WireError::protocol(Layer::Transport, other)),
    };

    let is_valid = reply_to.is_empty() || subject::is_publishable(&reply_to);
    Layer::Transport.require(is_valid, "reply", "must be a subject without wildcards")?;

    let secure = decode(Layer::Transport, "data", &received.data)?;
    Ok(OpenTransport { generation, reply_to, sender, secure })
}

/// Wraps the secure layer for sending. `data` is serialized empty, and `insert_base64` then puts the content there.
pub(super) fn seal(
    generation: Generation,
    secure: &[u8],
    reply_to: &str,
    sender: &str,
    hop: Option<Hop<'_>>,
) -> Vec<u8> {
    let (reply_to, sender, hops) = (Cow::Borrowed(reply_to), Cow::Borrowed(sender), hop.map(|hop| [hop]));
    let frame = match generation {
        Generation::V1 => json::to_secret_bytes(&SentTransport {
            protocol: V1,
            data: "",
            headers: HeadersV1 { reply_to, sender, hops },
        }),
        Generation::V2 => json::to_secret_bytes(&SentTransport {
            protocol: V2,
            data: "",
            headers: HeadersV2 { reply_to, sender, hops },
        }),
    };

    std::mem::take(&mut *insert_base64(&frame, secure))
}

/// Puts bytes as base64 into the first empty string of this JSON. Base64 needs no escapes, and searching it
/// for them would be the largest part of the work for a request.
pub(super) fn insert_base64(frame: &[u8], bytes: &[u8]) -> Zeroizing<Vec<u8>> {
    let place = frame.windows(3).position(|three| three == b":\"\"").map_or(0, |at| at + 2);
    let (before, after) = frame.split_at_checked(place).unwrap_or_default();
    let length = bytes.len().div_ceil(3) * 4;

    let mut out = Zeroizing::new(Vec::with_capacity(frame.len() + length));
    out.extend_from_slice(before);
    out.resize(place + length, 0);
    // This can't fail, because the room has the exact length.
    let _ = engine().encode_slice(bytes, out.get_mut(place..).unwrap_or_default());
    out.extend_from_slice(after);
    out
}

/// Standard base64 with the CPU's vector instructions. Every message is encoded in three layers.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
fn engine() -> &'static impl Engine {
    use base64::engine::Simd;
    use std::sync::LazyLock;

    static ENGINE: LazyLock<Simd> = LazyLock::new(|| Simd::standard(general_purpose::PAD));
    &*ENGINE
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn engine() -> &'static impl Engine {
    &general_purpose::STANDARD
}

/// Encodes bytes that may be secret.
pub(super) fn encode(bytes: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(engine().encode(bytes))
}

/// Decodes a base64 field that may be secret.
pub(super) fn decode(layer: Layer, field: &'static str, text: &str) -> Result<Zeroizing<Vec<u8>>, WireError> {
    engine().decode(text).map(Zeroizing::new).map_err(|_| WireError::Base64 { layer, field })
}
