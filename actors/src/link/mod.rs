//! The connection to the broker. All requests, replies, discoveries and events of this process use it.
//!
//! `connecting.rs` keeps it up, `instance.rs` sends requests and handles what arrives, `pending.rs` matches replies to requests.
mod actor;
mod broker;
mod bucket;
mod cas;
mod connecting;
mod credentials;
mod governor;
mod handle;
mod instance;
mod messages;
mod nats;
mod pending;
mod servers;
mod settings;
mod snapshot;
mod srv;
mod subscriptions;
mod window;

#[cfg(any(test, feature = "testing"))]
pub mod fake;
#[cfg(test)]
mod tests;

pub use actor::BrokerLink;
pub use broker::{Attempt, Broker, ConnectFault, PublishFault, RawMessage, Session};
pub use bucket::{BucketFault, BucketFound, BucketSpec};
pub use cas::{CasFault, CasKey};
pub use connecting::retry_wait;
pub use credentials::{BrokerCredentials, BrokerCredentialsError};
pub use governor::{GovernorSpec, GovernorUsage};
pub use handle::{ClientWatch, LinkHandle, LinkParts};
pub use messages::{
    AgentCall, AgentReply, ConflictFlag, Discovered, IdentitySink, LinkError, LinkEvent, LinkObserver,
};
pub use nats::NatsBroker;
pub use servers::{
    Candidates, ReservedNames, ServerAddress, ServerAddressError, Servers, SrvError, SrvResolver, SrvTarget,
    candidates,
};
pub use settings::{
    AgentDeadlines, Clock, ConnectHints, EventSink, EventSubscription, Hint, Inbox, LinkSettings,
    MAX_EVENT_BYTES, SinkFull,
};
pub use snapshot::{LinkSnapshot, LinkState};
pub use srv::SystemResolver;
pub use subscriptions::{KvSeen, ReceivedMessage, listen, watch_rebuilding};

pub use crate::vault::Login;
