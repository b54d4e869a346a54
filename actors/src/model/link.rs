//! The events that the link reports about its connection and about rejected messages. `metrics` turns them into log
//! lines and counters.
//!
//! The type is defined here so that `broker` and `metrics` can share it without importing each other's internals.

/// An event of the connection, for the log and the metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkEvent {
    /// The link has connected, or there is a new reason why it isn't connected.
    ConnectionChanged {
        /// Whether the link is connected and authenticated.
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
    /// Two different replies to the same request have arrived. Two machines may have this name, or one reply
    /// is forged.
    ReplyConflict { host: String, agent: &'static str, action: &'static str },
    /// A lifecycle event was too large.
    EventRejected { error: String },
    /// An event or a discovered host was dropped because this queue was full.
    SightingDropped { stage: &'static str },
}
