//! The request `hello` with the member `unordered`, by which a client accepts replies in any order.
//!
//! Otherwise a request that waits for a slow program holds back the replies to all later ones. Engines of
//! earlier releases ignore the member.

use serde::{Deserialize, Serialize};

use super::PROTOCOL;
use super::remaining::line;
use crate::wire::message::decode;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub(crate) enum Greeting {
    Hello { id: u64, protocol: u64, unordered: bool },
}

impl Greeting {
    /// The line of a client that accepts any order, including the line feed.
    pub fn unordered(id: u64) -> Vec<u8> {
        line(&Self::Hello { id, protocol: PROTOCOL, unordered: true })
    }

    pub fn is_unordered(line: &[u8]) -> bool {
        // A longer line is another request, and may have secrets.
        line.len() < 256 && matches!(decode(line), Ok(Self::Hello { unordered: true, .. }))
    }
}
