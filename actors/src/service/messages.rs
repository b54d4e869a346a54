//! Settings, requests and responses of a NATS service.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::link::LinkHandle;

/// Whether an endpoint changes something. Each kind has its own queue, so that neither blocks the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndpointKind {
    /// For requests that change something.
    Command,
    /// For requests that only read.
    Query,
}

#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The name, which is also the last token of its subject.
    pub name: &'static str,
    pub kind: EndpointKind,
    /// Published metadata of the endpoint.
    pub metadata: BTreeMap<String, String>,
}

/// A request to an endpoint.
#[derive(Debug, Clone)]
pub struct EndpointRequest {
    pub endpoint: &'static str,
    pub payload: Bytes,
    /// The largest response that the broker accepts, in bytes.
    pub most: usize,
}

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointReply {
    Answer(Bytes),
    Fault {
        /// The value of the header `Nats-Service-Error-Code`.
        status: u16,
        /// The value of the header `Nats-Service-Error`, one line.
        text: String,
        /// The full error response.
        body: Bytes,
    },
}

/// Handles requests. Called for several requests concurrently.
pub type RequestHandler = Arc<dyn Fn(EndpointRequest) -> BoxFuture<'static, EndpointReply> + Send + Sync>;

/// The settings of a service.
#[derive(Clone)]
pub struct ServiceSettings {
    /// The service name: letters, digits, `-` and `_`.
    pub name: &'static str,
    /// The version, in the format of semantic versioning.
    pub version: &'static str,
    /// A description in one sentence.
    pub description: &'static str,
    /// Published metadata of this instance.
    pub metadata: BTreeMap<String, String>,
    /// The subject prefix: `<prefix>.<endpoint>` reaches every instance.
    pub prefix: String,
    /// The last tokens of the subjects for this instance only: `<prefix>.<endpoint>.<instance>`.
    pub instance: String,
    /// The start time of this instance, RFC 3339 in UTC.
    pub started: String,
    pub endpoints: Vec<Endpoint>,
    pub handler: RequestHandler,
    /// The response if there are too many requests.
    pub busy: EndpointReply,
    pub link: LinkHandle,
}

/// Explains [`ServiceSnapshot::open_to_all`] to users.
pub const OPEN_TO_ALL: &str = "everybody who can reach the broker can control this instance, for example \
                               pause or drain it, because the broker accepts clients without a login: set \
                               up users and permissions as described in docs/control.md, or set \
                               control.enabled to false";

/// The state of the service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServiceSnapshot {
    /// Whether it is subscribed.
    pub listening: bool,
    /// Whether clients without a login may send commands.
    pub open_to_all: bool,
    /// Number of requests in progress.
    pub under_way: usize,
}
