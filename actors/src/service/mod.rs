//! A NATS service: receives requests, passes them to a handler and sends the responses.
//!
//! `micro.rs` contains the messages and statistics of the service protocol, `serve.rs` subscribes and responds. The service
//! implementation of the client library isn't used for two reasons. It belongs to one connection, so that a reconnect would start
//! a new service with empty statistics. And it puts every endpoint into a queue group, so that only one instance would answer a
//! request to all.
mod handle;
mod messages;
mod micro;
mod serve;
#[cfg(test)]
mod tests;

pub use handle::ServiceHandle;
pub use messages::{
    Endpoint, EndpointKind, EndpointReply, EndpointRequest, OPEN_TO_ALL, RequestHandler, ServiceSettings,
    ServiceSnapshot,
};
