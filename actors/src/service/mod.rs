//! The NATS service through which operators control an instance: it receives requests, passes them to a handler and
//! sends the responses. The daemon supplies the endpoints and the handler (`src/daemon/service.rs`), and runs one
//! service for `control` and one for admins and readers.
//!
//! The service's ID and statistics survive reconnects and restarts, and a request to all instances is answered by
//! each. That is why the implementation in the NATS client library isn't used: it belongs to one connection, and it
//! puts every endpoint into a queue group.

mod listeners;
mod serve;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quartermaster_common::supervise::{ChildSpec, RestartPolicy, Task, task};
use tokio::sync::watch;

pub use self::listeners::Listeners;
use self::serve::{EndpointStats, serve};
use crate::broker::LinkHandle;

/// What survives a restart of the task.
struct ServiceShared {
    settings: ServiceSettings,
    /// Whether the service answers the discovery requests of the NATS service protocol. Such a service relies on the
    /// broker's permissions; in an unlisted one, the handler checks each caller.
    is_listed: bool,
    /// Identifies this process. Stays the same on new connections.
    id: String,
    /// In the order of the endpoints.
    stats: Mutex<Vec<EndpointStats>>,
    state: watch::Sender<ServiceSnapshot>,
}

/// A handle to the service. Stays valid when its task is restarted; the id and the statistics of the service
/// are kept.
#[derive(Clone)]
pub struct ServiceHandle(Arc<ServiceShared>);

impl ServiceHandle {
    /// Creates a handle. Its owner has to supervise [`ServiceHandle::child`].
    pub fn new(settings: ServiceSettings) -> Self {
        Self::create(settings, true)
    }

    /// A service that only uses the subjects of its endpoints, and whose handler checks who may use them.
    pub fn unlisted(settings: ServiceSettings) -> Self {
        Self::create(settings, false)
    }

    fn create(settings: ServiceSettings, is_listed: bool) -> Self {
        Self(Arc::new(ServiceShared {
            is_listed,
            id: uuid::Uuid::new_v4().simple().to_string(),
            stats: Mutex::new(vec![EndpointStats::default(); settings.endpoints.len()]),
            state: watch::Sender::new(ServiceSnapshot::default()),
            settings,
        }))
    }

    /// The task that answers the requests.
    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<Task> {
        let shared = Arc::clone(&self.0);
        let name = if shared.is_listed { "service" } else { "operator_service" };
        task(name, policy, move || serve(Arc::clone(&shared)))
    }

    /// The current state of the service.
    pub fn snapshot(&self) -> ServiceSnapshot {
        *self.0.state.borrow()
    }

    /// Subscribes to changes of the state.
    pub fn subscribe(&self) -> watch::Receiver<ServiceSnapshot> {
        self.0.state.subscribe()
    }

    /// Waits until no request is in progress, at most for `limit`.
    pub async fn settled(&self, limit: Duration) {
        let mut state = self.subscribe();
        let settled = state.wait_for(|now| now.under_way == 0);

        // Ignore the timeout; the caller continues either way.
        drop(tokio::time::timeout(limit, settled).await);
    }
}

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
    /// Whether the request was sent to every instance, and not to this one alone.
    pub is_for_all: bool,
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
    /// A listed service keeps this up to date by pinging all instances. `None` if it must not.
    pub listeners: Option<Arc<Listeners>>,
}

/// Explains [`ServiceSnapshot::open_to_all`] to users.
pub const OPEN_TO_ALL: &str = "everybody who can reach the broker can control this instance, for example \
                               pause or drain it, because the broker accepts clients without credentials: set \
                               up users and permissions as described in docs/control.md, or set \
                               control.enabled to false";

/// The state of the service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServiceSnapshot {
    /// Whether the service is subscribed.
    pub listening: bool,
    /// Whether clients without credentials may send commands.
    pub open_to_all: bool,
    /// Number of requests in progress.
    pub under_way: usize,
}
