//! The in-memory forms of a journal *value*, which is data that another module saves under a key of its choice.
//!
//! In the file, every value is a JSON text. `Journal` uses [`StoredValue`] to save memory on the two large kinds of
//! values, snapshots and server details, without changing what is written to the file.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use super::facts::SNAPSHOT;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StoredValue {
    Text(Arc<str>),
    /// A snapshot, whose text is a string in Base64. The server's record shares this memory.
    Binary(Arc<[u8]>),
    /// Stands for a server's *details*, the redacted facts and settings that operators can view, after `details.rs`
    /// has freed their memory.
    ///
    /// Their Unix time and their size are kept, so that the oldest can be dropped if the total is too large.
    OnDisk {
        at: i64,
        bytes: usize,
    },
}

impl StoredValue {
    /// Keeps `text` as it is, unless the key has the prefix of snapshots and `text` is a JSON string in Base64.
    pub(super) fn new(key: &str, text: Arc<str>) -> Self {
        let quoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let decoded = quoted
            .filter(|_| key.starts_with(SNAPSHOT))
            .and_then(|encoded| STANDARD_NO_PAD.decode(encoded).ok());
        decoded.map_or(Self::Text(text), |bytes| Self::Binary(bytes.into()))
    }

    /// The JSON text for the file; `None` if the value is not in memory.
    pub(super) fn text(&self) -> Option<Arc<str>> {
        match self {
            Self::Text(text) => Some(Arc::clone(text)),
            // Base64 needs no escapes.
            Self::Binary(bytes) => Some(format!("\"{}\"", STANDARD_NO_PAD.encode(bytes)).into()),
            Self::OnDisk { .. } => None,
        }
    }
}
