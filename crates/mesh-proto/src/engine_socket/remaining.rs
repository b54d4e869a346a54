//! The engine's reply to the request `remaining`.
//!
//! The client asks which modules the engine still has, including those whose files it has not been able to remove.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Failure, RequestCode, encode_line};
use crate::message::decode;

/// The modules that are assigned files or aren't completely removed, with the reason if their removal has
/// failed.
pub type RemainingModules = BTreeMap<String, Option<String>>;

#[derive(Serialize, Deserialize)]
pub struct RemainingReply {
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
        encode_line(self)
    }

    /// The modules in a reply; `None` if the engine can't say.
    pub fn read(line: &[u8]) -> Option<RemainingModules> {
        decode::<Self>(line).ok()?.ok
    }
}
