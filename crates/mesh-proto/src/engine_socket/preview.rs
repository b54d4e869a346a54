//! The engine's reply to the request `preview`. The client passes its content on, and can't read it.

use serde::{Deserialize, Serialize};

use super::{Failure, RequestCode, encode_line};
use crate::live_preview::{Blob, PreviewReply};
use crate::message::decode;

#[derive(Serialize, Deserialize)]
pub struct SealedReply {
    id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ok: Option<Blob>,
    #[serde(skip_serializing_if = "Option::is_none")]
    err: Option<Failure<RequestCode>>,
}

impl SealedReply {
    pub fn encode(id: u64, sealed: Blob) -> Vec<u8> {
        encode_line(&Self { id, ok: Some(sealed), err: None })
    }

    /// Returns `None` if the line is no such reply.
    pub fn read(line: &[u8]) -> Option<PreviewReply> {
        let Self { ok, err, .. } = decode(line).ok()?;
        match err {
            Some(Failure { code: RequestCode::BadRequest, .. }) => Some(PreviewReply::OldEngine),
            Some(failure) => Some(PreviewReply::Refused(failure.reason)),
            None => ok.map(PreviewReply::Sealed),
        }
    }
}
