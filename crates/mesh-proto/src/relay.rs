//! How a machine that has joined the mesh reads streams without a JetStream consumer, for which the broker
//! would scan the entries of all other machines.
//!
//! A batched direct get names its subjects in its body, where the broker's permissions don't apply, so no
//! machine may send one. It asks `quartermaster-mesh serve`, which checks the request and passes it on with
//! the machine's inbox. The broker answers the machine.

use std::time::Duration;

use quartermaster_proto::choria::subject::is_publishable;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::accounts::{Account, WRITTEN_BY_CLIENTS, kv_stream};
use super::message::encode;
use super::{esc, key};

/// Subject of a [`ReadRequest`]. The account is appended, so the broker vouches for the sender.
pub const READ: &str = "mesh-service.read";
/// The broker announces each new entry on this prefix, followed by the entry's subject.
pub const NOTICE: &str = "mesh-notice";
/// Nobody listens here, so the broker itself answers a request. That shows how long the broker takes to
/// answer.
pub const PROBE: &str = "mesh-probe";
/// The header of the reply of `serve` to a repeated request that is still in its queue.
pub const QUEUED: &str = "Mesh-Queued";
/// The broker ends an answer that has reached this many bytes.
pub const MAX_ANSWER: usize = 4 * 1024 * 1024;
/// The broker's limit for the subjects of one answer.
const MAX_ENTRIES: usize = 1_024;

pub fn read_subject(account: &Account) -> String {
    format!("{READ}.{}", account.name())
}

/// Where `serve` sends [`StreamEnds`] to the client or the engine of a machine.
pub fn ends_subject(account: &Account) -> String {
    format!("{}.ends", account.inbox_prefix())
}

/// The last sequence numbers of the streams that machines follow. A machine that has read up to there has
/// lost no notice, and needn't poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamEnds {
    pub machines: u64,
    pub registry: u64,
}

impl StreamEnds {
    /// Less than the shortest time between two polls.
    pub const EVERY: Duration = Duration::from_secs(20);

    pub fn of(&self, stream: &str) -> u64 {
        if stream == key::MACHINES { self.machines } else { self.registry }
    }
}

pub fn notice_subject(filter: &str) -> String {
    format!("{NOTICE}.{filter}")
}

/// A machine's request for the entries of a stream whose subjects match a filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRequest {
    pub stream: String,
    pub filter: String,
    /// The cursor: entries with a lower sequence number are left out.
    pub from: u64,
    /// Every message instead of the last one of each subject. Only for the chunks of an archive.
    pub history: bool,
}

impl ReadRequest {
    /// Allows nothing that the account couldn't read with a consumer.
    pub fn is_allowed(&self, account: &Account) -> bool {
        // This stream has copies of all that machines follow. Each may read its own part.
        if account.machine_filter().is_some_and(|filter| self.reads_latest(key::MACHINES, &filter)) {
            return true;
        }

        // The rest is only for a machine's client: the archives of templates, the registry of where values
        // are stored, and what it has written itself.
        let Account::Client { node } = account else { return false };
        if self.stream.strip_prefix("OBJ_") == Some(key::TEMPLATES) {
            // Any archive may be read, but only by an exact subject, without wildcards.
            return is_publishable(&self.filter);
        }

        let own_keys = format!("{}.>", esc(node));
        self.reads_bucket(key::REGISTRY, ">")
            || WRITTEN_BY_CLIENTS.iter().any(|bucket| self.reads_bucket(bucket, &own_keys))
    }

    /// Whether it asks for the last messages of exactly this stream and filter.
    fn reads_latest(&self, stream: &str, filter: &str) -> bool {
        self.stream == stream && self.filter == filter && !self.history
    }

    fn reads_bucket(&self, bucket: &str, keys: &str) -> bool {
        self.reads_latest(&kv_stream(bucket), &key::kv_subject(bucket, keys))
    }

    /// The subject and the body of the request to the broker.
    pub fn direct_get(&self) -> (String, Vec<u8>) {
        let body = if self.history {
            json!({"next_by_subj": self.filter, "batch": MAX_ENTRIES, "seq": self.from, "max_bytes": MAX_ANSWER})
        } else {
            json!({"multi_last": [self.filter], "seq": self.from, "max_bytes": MAX_ANSWER})
        };
        (format!("$JS.API.DIRECT.GET.{}", self.stream), encode(&body))
    }
}
