//! The settings of a link: where it connects, what it subscribes to, and its timeouts. The daemon and the commands
//! build a [`LinkSettings`] for each connection and pass it to `LinkHandle::new`.
//!
//! The settings don't change while the link runs, and they contain no secrets. Credentials are loaded separately
//! for each connect.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_proto::choria::Generation;

use super::servers::{ReservedNames, Servers};

/// Maximum size of an event. Larger ones are rejected.
pub(crate) const MAX_EVENT_BYTES: usize = 64 * 1024;

/// Returned by a sink whose queue is full. The link drops the item and counts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the receiver's queue is full")]
pub struct SinkFull;

/// Receives the payload of each event of one subscription, at most [`MAX_EVENT_BYTES`]. Must not block.
pub(super) type EventSink = Arc<dyn Fn(Bytes) -> Result<(), SinkFull> + Send + Sync>;

/// A subscription that is renewed after every reconnect.
#[derive(Clone)]
pub struct EventSubscription {
    /// May contain wildcards.
    pub subject: String,
    /// Name of the sink's queue in [`LinkEvent::SightingDropped`](super::LinkEvent::SightingDropped), which
    /// reports that it was full.
    pub stage: &'static str,
    pub sink: EventSink,
}

/// Timeouts per agent. The discovery timeout is added to them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentDeadlines {
    /// For `choria_provision`.
    pub provision: Duration,
    /// For `rpcutil` and all other agents.
    pub other: Duration,
}

/// The subject prefix for the client library's own inboxes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inbox {
    /// Below the reply subject of the remote calls, so one subscription receives all replies. Used for
    /// connections that make remote calls.
    Calls,
    /// The usual `_INBOX.…` prefix of NATS clients. There is no subscription for remote calls.
    Plain,
    /// Like `Calls`, but the reply subjects have one more dot-separated part, so links with the same caller ID don't
    /// receive each other's replies.
    OwnCalls,
}

/// The setting that causes a failure, and how to fix it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Hint {
    /// A configuration key or command line option.
    pub key: &'static str,
    /// Appended to the error message.
    pub help: &'static str,
}

/// Why a *round* of connection attempts has failed. A round tries each broker once.
#[derive(Debug, Clone)]
pub struct ConnectFailure {
    /// The error, without the hint.
    pub what: String,
    /// `None` if the error itself names the file or says what to do.
    pub hint: Option<Hint>,
    /// No broker has answered. If false, authentication or TLS has failed.
    pub is_unreachable: bool,
}

/// How to fix a failed connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct ConnectHints {
    /// For a broker that can't be reached.
    pub address: Hint,
    /// For a TLS error.
    pub tls: Hint,
    /// For a broker without TLS.
    pub no_tls: Hint,
    /// For refused credentials.
    pub login: Hint,
}

#[derive(Clone)]
pub struct LinkSettings {
    /// Name of the link in the supervision tree.
    pub position: &'static str,
    pub inbox: Inbox,
    /// Where to find the brokers.
    pub servers: Servers,
    /// Don't connect to brokers without TLS.
    pub require_tls: bool,
    pub hints: ConnectHints,
    /// Our own identity: the sender of all requests, and the connection name.
    pub identity: String,
    /// `provisioning`, or a collective of running servers.
    pub collective: String,
    /// The version of Choria's protocol.
    pub generation: Generation,
    /// Time to live of a request, in seconds; at least 30 in protocol 1.
    pub ttl: u32,
    /// A shorter time to live for requests other than pings, in seconds. Servers accept a replayed copy of a
    /// request for as long as it is valid.
    pub action_ttl: Option<u32>,
    /// Timeout of one attempt to connect to one broker.
    pub connect_timeout: Duration,
    /// Added to each agent's timeout. Also the maximum duration of a discovery, and the time without a reply
    /// after which a fleet scan ends.
    pub discovery_timeout: Duration,
    /// A broadcast discovery ends if no reply arrives for this long.
    pub discovery_window: Duration,
    pub deadlines: AgentDeadlines,
    /// How long a call waits for the link to reconnect, within its own deadline.
    pub reconnect_grace: Duration,
    /// How long to wait for replies to open requests after their connection is lost. They may still arrive
    /// over the next one.
    pub lost_grace: Duration,
    /// Time between pings on an idle connection. Two missed pongs end the connection. The interval is short
    /// enough to notice a suspended broker or a half-open connection before the calls over it time out.
    pub ping_interval: Duration,
    /// Factor for the backoff between connection rounds; 1 except in tests.
    pub backoff_scale: f64,
    /// Maximum number of open requests.
    pub max_pending: usize,
    /// Names for which no server may get a certificate. The link adds those of the brokers it finds, so that
    /// no server can pose as one.
    pub reserved_names: ReservedNames,
    pub events: Vec<EventSubscription>,
}

impl LinkSettings {
    /// Uses the defaults of the Choria Provisioner for everything that is not a parameter.
    pub fn new(servers: Servers, identity: impl Into<String>, generation: Generation) -> Self {
        Self {
            position: "link",
            inbox: Inbox::Calls,
            servers,
            require_tls: true,
            hints: ConnectHints::default(),
            identity: identity.into(),
            collective: "provisioning".to_owned(),
            generation,
            ttl: 60,
            action_ttl: None,
            connect_timeout: Duration::from_secs(2),
            discovery_timeout: Duration::from_secs(2),
            discovery_window: Duration::from_millis(300),
            deadlines: AgentDeadlines { provision: Duration::from_secs(20), other: Duration::from_secs(2) },
            reconnect_grace: Duration::from_secs(5),
            lost_grace: Duration::from_secs(8),
            ping_interval: Duration::from_secs(5),
            backoff_scale: 1.0,
            max_pending: 65_536,
            reserved_names: ReservedNames::default(),
            events: Vec::new(),
        }
    }

    /// The total timeout of a call to `agent`.
    pub fn deadline(&self, agent: &str) -> Duration {
        let agent_timeout =
            if agent == "choria_provision" { self.deadlines.provision } else { self.deadlines.other };
        agent_timeout + self.discovery_timeout
    }
}
