//! The request `remaining` on the engine's socket, and its reply.
//!
//! The engine writes and removes the files on a machine. With this request, the machine's client asks which
//! modules it still has, including those whose files it has not been able to remove.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Failure, LIMITS, RequestCode};
use crate::wire::message::{Fields, decode, encode};

const OP: &str = "remaining";

/// The modules that are assigned files or aren't completely removed, with the reason if their removal has
/// failed.
pub(crate) type RemainingModules = BTreeMap<String, Option<String>>;

pub(crate) struct RemainingRequest {
    pub id: u64,
}

impl RemainingRequest {
    /// Encodes the request as a line, including the line feed.
    pub fn encode(&self) -> Vec<u8> {
        line(&serde_json::json!({"id": self.id, "op": OP}))
    }

    /// Returns `None` for any other line.
    pub fn read(line: &[u8]) -> Option<Self> {
        let mut fields = Fields::read(line, &LIMITS).ok()?;
        let id = fields.needed_count("id").ok()?;
        let op = fields.needed("op").ok()?;

        (op == OP).then_some(Self { id })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RemainingReply {
    id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ok: Option<RemainingModules>,
    #[serde(skip_serializing_if = "Option::is_none")]
    err: Option<Failure<RequestCode>>,
}

impl RemainingReply {
    /// `modules` is `None` while the engine doesn't know yet which modules are assigned. That is an error,
    /// because an empty list would say that all are removed.
    pub fn new(id: u64, modules: Option<RemainingModules>) -> Self {
        if modules.is_some() {
            return Self { id, ok: modules, err: None };
        }

        let failure = Failure::new(RequestCode::Behind, "has not loaded the module assignments yet");
        Self { id, ok: None, err: Some(failure) }
    }

    pub fn encode(&self) -> Vec<u8> {
        line(self)
    }

    /// The modules in a reply; `None` if the engine can't say. An engine of an earlier release doesn't know
    /// the request. That counts as an empty list, or the client would report its removals as unfinished for
    /// ever.
    pub fn read(line: &[u8]) -> Option<RemainingModules> {
        let reply: Self = decode(line).ok()?;
        let is_unknown = reply.err.is_some_and(|failure| failure.code == RequestCode::BadRequest);
        if is_unknown { Some(RemainingModules::new()) } else { reply.ok }
    }
}

/// Encodes a message as a line, including the line feed.
pub(super) fn line(message: &impl Serialize) -> Vec<u8> {
    let mut line = encode(message);
    line.push(b'\n');
    line
}
