//! The types that callers exchange with the link: calls, replies, errors, state and counters.
//!
//! The main callers are provisioning attempts, each of which makes a series of [`AgentCall`]s. In Choria, an agent
//! is a service on a server, and an action is one of its remote procedures. Requests and replies can contain
//! secrets, so their `Debug` output omits the payload.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;
use tracing::Span;
use zeroize::Zeroizing;

use super::{Addressee, PublishFault};
use crate::model::LinkEvent;

/// Tells a provisioning attempt about problems with its requests: two different replies to the same request, and
/// replies that arrived after the request timed out.
///
/// The attempt owns the flag and checks it before each step; the link holds only a `WeakConflictFlag`. The flag
/// also contains the attempt's tracing span, so that the link can log inside that span, and says for which machine
/// the requests are.
///
/// Two different replies mean that several machines have the name, or that a reply is forged. A flag is normally
/// *raised* by the second reply. A *collecting* flag keeps such replies for the caller instead.
#[derive(Debug, Clone, Default)]
pub struct ConflictFlag(Arc<ConflictState>);

#[derive(Debug, Default)]
struct ConflictState {
    /// Set when two different replies to one request have arrived.
    is_raised: AtomicBool,
    /// Actions with late replies, in order of arrival.
    late_actions: Mutex<Vec<&'static str>>,
    /// The tracing span of the attempt.
    attempt: Option<Span>,
    /// Which of several machines with the same name the requests are for: only one with a certain mark in its facts,
    /// or with a recent enough token. The default is any machine.
    addressee: Addressee,
    /// The payloads that differ from the accepted one, if the caller expects several machines to answer.
    collected_replies: Option<Mutex<Vec<Vec<u8>>>>,
}

/// Maximum number of late replies to record per attempt. An attempt makes only a few more requests than that.
const MAX_LATE: usize = 64;

/// The link's weak reference to a flag.
#[derive(Debug, Clone)]
pub struct WeakConflictFlag(std::sync::Weak<ConflictState>);

impl ConflictFlag {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a flag for the attempt with this tracing span.
    pub(crate) fn for_attempt(attempt: Span) -> Self {
        Self(Arc::new(ConflictState { attempt: Some(attempt), ..ConflictState::default() }))
    }

    /// Creates another flag of the same attempt, for requests to one of several machines that share a name.
    pub(crate) fn addressed(&self, addressee: Addressee) -> Self {
        Self(Arc::new(ConflictState { attempt: self.span(), addressee, ..ConflictState::default() }))
    }

    pub(crate) fn addressee(&self) -> &Addressee {
        &self.0.addressee
    }

    /// Creates a flag that keeps further replies instead of being raised, to ask all machines with one name.
    pub(crate) fn collecting() -> Self {
        Self(Arc::new(ConflictState {
            collected_replies: Some(Mutex::default()),
            ..ConflictState::default()
        }))
    }

    /// Keeps a reply that differs from the accepted one. Returns false if the flag doesn't collect replies.
    pub(super) fn collect(&self, payload: Vec<u8>) -> bool {
        let Some(collected_replies) = &self.0.collected_replies else { return false };
        collected_replies.lock().push(payload);
        true
    }

    pub(crate) fn take_collected(&self) -> Vec<Vec<u8>> {
        let Some(collected_replies) = &self.0.collected_replies else { return Vec::new() };
        std::mem::take(&mut collected_replies.lock())
    }

    pub(super) fn span(&self) -> Option<Span> {
        self.0.attempt.clone()
    }

    /// Sets the flag. It is never cleared.
    pub(crate) fn raise(&self) {
        self.0.is_raised.store(true, Ordering::SeqCst);
    }

    pub fn is_raised(&self) -> bool {
        self.0.is_raised.load(Ordering::SeqCst)
    }

    /// Records a reply to `action` that arrived after the request timed out. The host has executed the action after
    /// all, and may thereby have replaced a key that the attempt got from a retry.
    pub fn note_late(&self, action: &'static str) {
        let mut late = self.0.late_actions.lock();
        if late.len() < MAX_LATE {
            late.push(action);
        }
    }

    /// Number of late replies to `action` so far.
    pub fn late(&self, action: &str) -> usize {
        let late = self.0.late_actions.lock();
        late.iter().filter(|known| **known == action).count()
    }

    pub fn downgrade(&self) -> WeakConflictFlag {
        WeakConflictFlag(Arc::downgrade(&self.0))
    }
}

impl WeakConflictFlag {
    /// Returns `None` if the attempt has ended.
    pub fn upgrade(&self) -> Option<ConflictFlag> {
        self.0.upgrade().map(ConflictFlag)
    }
}

/// A remote call to one host.
pub struct AgentCall {
    pub identity: Identity,
    /// For example `choria_provision`.
    pub agent: &'static str,
    /// For example `jwt`.
    pub action: &'static str,
    /// Inputs of the action, as a JSON object. Contains secrets, so it is zeroized on drop.
    pub data: Zeroizing<String>,
    /// Set if a second, different reply arrives.
    pub conflict: ConflictFlag,
}

impl fmt::Debug for AgentCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentCall")
            .field("identity", &self.identity)
            .field("agent", &self.agent)
            .field("action", &self.action)
            .finish_non_exhaustive()
    }
}

/// The accepted reply: its hash is valid, and host, agent and request id match.
#[derive(Clone, PartialEq, Eq)]
pub struct AgentReply {
    /// An RPC reply; decode it with `rpc::decode_reply`.
    pub payload: Vec<u8>,
    /// The server token whose key has signed the reply.
    pub token: Option<String>,
    /// When the reply was sent, by the host's clock.
    pub time: quartermaster_kit::time::WallClock,
    /// Time from sending the request to the reply.
    pub took: Duration,
}

impl fmt::Debug for AgentReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Don't print the payload: it can contain the host's token.
        write!(f, "AgentReply({} bytes after {:?})", self.payload.len(), self.took)
    }
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// There is no connection to a broker, or it was lost while the request was being sent.
    #[error("not connected to the broker: {detail}")]
    NotConnected {
        /// The error of the last connection attempt.
        detail: String,
    },
    /// The request was sent, but then the connection was lost or the broker stopped responding. The server
    /// may be fine.
    #[error("the connection to the broker was lost before a reply arrived")]
    ConnectionLost,
    /// No valid reply arrived in time.
    #[error("no reply within {}", rounded(*.after))]
    TimedOut { after: Duration },
    /// The request exceeds the broker's maximum message size. Nothing was sent.
    #[error("the request has {size} bytes, but the broker accepts at most {limit}")]
    TooLarge { size: usize, limit: usize },
    /// Only invalid replies arrived.
    #[error("the reply is invalid: {reason}")]
    Malformed {
        /// What is wrong with the last one, truncated and escaped.
        reason: String,
    },
    /// The request could not be encoded or signed. Nothing was sent.
    #[error("the request could not be created: {reason}")]
    Sign { reason: String },
    /// Too many requests are open.
    #[error("too many open requests")]
    QueueFull,
    /// The link actor is restarting.
    #[error("the broker connection is being restarted")]
    Down,
}

impl LinkError {
    /// Whether the same call may succeed later.
    pub const fn can_retry(&self) -> bool {
        !matches!(self, Self::TooLarge { .. })
    }
}

impl From<PublishFault> for LinkError {
    fn from(fault: PublishFault) -> Self {
        Self::NotConnected { detail: fault.to_string() }
    }
}

/// Receives the events of a link. Must not block.
pub type LinkObserver = Arc<dyn Fn(LinkEvent) + Send + Sync>;

/// Receives each discovered host once. Must not block.
pub(crate) type IdentitySink = Arc<dyn Fn(Identity) -> Result<(), super::SinkFull> + Send + Sync>;

/// Result of a broadcast discovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Discovered {
    /// Number of different hosts that replied.
    pub found: usize,
    /// Number of these that the sink rejected because it was full.
    pub dropped: usize,
    /// The names that replied more than once.
    pub duplicate_names: std::collections::BTreeSet<Identity>,
    pub took: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkState {
    /// Not connected. The link retries until it succeeds.
    Connecting {
        /// Number of failed rounds, each of which tries all brokers, since the link started or was last
        /// connected.
        rounds: u32,
        /// Error of the last attempt; empty before the first one.
        last_error: String,
        /// True if the broker refused the credentials in the last attempt.
        refused: bool,
    },
    /// Connected, with active subscriptions.
    Connected {
        server: String,
        /// The name the broker reports for itself.
        server_name: String,
        /// Maximum message size, in bytes.
        max_payload: usize,
    },
}

impl Default for LinkState {
    fn default() -> Self {
        Self::disconnected("")
    }
}

impl LinkState {
    /// The state before the first connection round has failed.
    pub(super) fn disconnected(why: &str) -> Self {
        Self::Connecting { rounds: 0, last_error: why.to_owned(), refused: false }
    }

    pub const fn is_connected(&self) -> bool {
        matches!(self, Self::Connected { .. })
    }
}

/// Current state, and counters since the start of the process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkSnapshot {
    pub state: LinkState,
    /// Time since the last state change.
    pub since: Duration,
    /// Successful connections, including the first one.
    pub connects: u64,
    /// Connection rounds that failed because a broker refused the credentials.
    pub refused_logins: u64,
    /// Requests currently waiting for a reply.
    pub pending: u64,
    pub requests: u64,
    /// Accepted replies.
    pub replies: u64,
    /// Ignored replies: duplicates, or too late.
    pub late: u64,
    /// Invalid replies: wrong hash, sender or agent, or not decodable.
    pub rejected: u64,
    /// Requests with two different replies.
    pub conflicts: u64,
    /// Events and discovered hosts dropped because a queue was full.
    pub dropped: u64,
}
