//! Requests to the link, its replies and its errors.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::time::rounded;
use tracing::Span;
use zeroize::Zeroizing;

/// Tells a cycle about problems with its requests: two different replies to the same request, and replies that arrived
/// after the request timed out.
///
/// The cycle owns it and checks it before each step; the link holds only a `WeakConflictFlag`. It contains the
/// cycle's tracing span, so that the link can log inside that span.
#[derive(Debug, Clone, Default)]
pub struct ConflictFlag(Arc<Raised>);

#[derive(Debug)]
struct Raised {
    is_up: AtomicBool,
    /// Actions with late replies, in order of arrival.
    late: Mutex<Vec<&'static str>>,
    cycle: Span,
}

/// Maximum number of late replies to record per cycle. A cycle makes only a few more requests than that.
const MAX_LATE: usize = 64;

impl Default for Raised {
    fn default() -> Self {
        Self { is_up: AtomicBool::default(), late: Mutex::default(), cycle: Span::none() }
    }
}

/// The link's weak reference to a flag.
#[derive(Debug, Clone)]
pub struct WeakConflictFlag(std::sync::Weak<Raised>);

impl ConflictFlag {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a flag for the cycle with this tracing span.
    pub fn of_cycle(cycle: Span) -> Self {
        Self(Arc::new(Raised { cycle, ..Raised::default() }))
    }

    pub fn cycle(&self) -> &Span {
        &self.0.cycle
    }

    /// Sets the flag. It is never cleared.
    pub fn raise(&self) {
        self.0.is_up.store(true, Ordering::SeqCst);
    }

    pub fn is_raised(&self) -> bool {
        self.0.is_up.load(Ordering::SeqCst)
    }

    /// Records a reply to `action` that arrived after the request timed out. The host has executed the action after
    /// all.
    pub fn note_late(&self, action: &'static str) {
        let mut late = self.0.late.lock().unwrap_or_else(PoisonError::into_inner);
        if late.len() < MAX_LATE {
            late.push(action);
        }
    }

    /// Number of late replies to `action` so far.
    pub fn late(&self, action: &str) -> usize {
        let late = self.0.late.lock().unwrap_or_else(PoisonError::into_inner);
        late.iter().filter(|known| **known == action).count()
    }

    pub fn downgrade(&self) -> WeakConflictFlag {
        WeakConflictFlag(Arc::downgrade(&self.0))
    }
}

impl WeakConflictFlag {
    /// Returns `None` if the cycle has ended.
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
    /// The request was sent, but then the connection was lost or the broker stopped responding. The server may be fine.
    #[error("the connection to the broker was lost before a reply arrived")]
    ConnectionLost,
    /// No valid reply arrived in time.
    #[error("no reply within {}", rounded(*.after))]
    TimedOut { after: Duration },
    /// The request exceeds the broker's maximum message size. Nothing was sent.
    #[error("the request has {size} bytes, but the broker accepts at most {limit}")]
    TooLarge {
        /// Size of the encoded request, in bytes.
        size: usize,
        /// The broker's `max_payload`.
        limit: usize,
    },
    /// Only invalid replies arrived.
    #[error("the reply is invalid: {reason}")]
    Malformed {
        /// What is wrong with the last one, truncated and escaped.
        reason: String,
    },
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

/// An event of the connection, for the log and the metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkEvent {
    /// The link has connected, or there is a new reason why it isn't connected.
    ConnectionChanged {
        /// Whether it is connected and logged in.
        connected: bool,
        /// The broker, or why there is no connection.
        detail: String,
    },
    /// An invalid reply has arrived.
    ReplyRejected {
        /// The sender that the reply claims.
        host: String,
        reason: String,
    },
    /// Two different replies to the same request have arrived.
    ReplyConflict { host: String, agent: &'static str, action: &'static str },
    /// A lifecycle event was too large.
    EventRejected { error: String },
    /// An event or a discovered host was dropped because this queue was full.
    SightingDropped { stage: &'static str },
}

/// Receives the events of a link. Must not block.
pub type LinkObserver = Arc<dyn Fn(LinkEvent) + Send + Sync>;

/// Receives each discovered host once, with the token whose key has signed its reply. Must not block.
pub type IdentitySink = Arc<dyn Fn(Identity, Option<String>) -> Result<(), super::SinkFull> + Send + Sync>;

/// Result of a broadcast discovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Discovered {
    /// Number of different hosts that replied.
    pub found: usize,
    /// Number of these that the sink rejected because it was full.
    pub dropped: usize,
    pub took: Duration,
}
