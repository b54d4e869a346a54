//! The task behind a `ServiceHandle`: subscribes again on every new connection, passes operators' requests to the
//! handler, and sends the responses.
//!
//! Commands and queries have separate limits, so that neither can block the other, and excess requests get the
//! response `busy`. Responses are only sent to inbox subjects.
//!
//! A *listed* service also answers `PING`, `INFO` and `STATS` of the NATS service protocol, and relies on the
//! broker's permissions. In an unlisted one, the handler checks each caller. The control service is listed, and the
//! service for admins and readers is not.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{BoxStream, SelectAll};
use quartermaster_common::supervise::TaskResult;
use quartermaster_kit::named_enum;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::subject::is_inbox;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::listeners::Listener;
use super::{EndpointKind, EndpointReply, EndpointRequest, OPEN_TO_ALL, ServiceSettings, ServiceShared};
use crate::broker::{PublishFault, RawMessage, Session};

/// Maximum number of concurrent commands. Further ones are rejected and can be retried.
const MAX_COMMANDS: usize = 32;
/// Maximum number of concurrent queries.
const MAX_QUERIES: usize = 64;
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Wait before subscribing again after an error.
const SUBSCRIBE_AGAIN_AFTER: Duration = Duration::from_secs(1);
const MAX_HEADER_CHARS: usize = 300;

const ERROR_HEADER: &str = "Nats-Service-Error";
const ERROR_CODE_HEADER: &str = "Nats-Service-Error-Code";

/// What a request is addressed to.
#[derive(Debug, Clone, Copy)]
enum Target {
    Protocol(ServiceOperation),
    /// An index into the endpoints of the service.
    Endpoint(usize),
}

type Requests = SelectAll<BoxStream<'static, (Target, RawMessage)>>;

/// The subscriptions of one connection.
struct RequestQueues {
    /// Requests that change something.
    commands: Requests,
    /// Requests that only read.
    queries: Requests,
}

/// A service with the semaphores that limit its concurrent commands and queries.
struct RequestServer {
    service: Arc<ServiceShared>,
    commands: Arc<Semaphore>,
    queries: Arc<Semaphore>,
}

/// Answers requests on every new connection. Returns only if the link has shut down.
pub(super) async fn serve(service: Arc<ServiceShared>) -> TaskResult {
    let server = RequestServer {
        service,
        commands: Arc::new(Semaphore::new(MAX_COMMANDS)),
        queries: Arc::new(Semaphore::new(MAX_QUERIES)),
    };

    let mut sessions = server.service.settings.link.watch_client();
    while let Some(session) = sessions.session().await {
        let subscribed = tokio::time::timeout(SUBSCRIBE_TIMEOUT, server.subscribe(session.as_ref())).await;
        let why = match subscribed {
            Ok(Ok(subscriptions)) => {
                let _listening = Listening::begin(&server.service);
                tokio::select! {
                    () = sessions.changed() => {}
                    () = server.answer(subscriptions, &session) => {}
                }
                continue;
            }
            Ok(Err(fault)) => fault.to_string(),
            Err(_) => "no response from the broker".to_owned(),
        };

        tracing::warn!(component = "control", "The control service could not subscribe: {why}");
        tokio::time::sleep(SUBSCRIBE_AGAIN_AFTER).await;
    }

    Err("the connection to the broker was closed permanently".into())
}

impl RequestServer {
    /// Subscribes to two subjects for each endpoint: `prefix.endpoint.instance` addresses this instance, and
    /// `prefix.endpoint` addresses all instances.
    async fn subscribe(&self, session: &dyn Session) -> Result<RequestQueues, PublishFault> {
        let mut commands = Requests::new();
        let mut queries = Requests::new();

        let ServiceSettings { name, prefix, instance, endpoints, .. } = &self.service.settings;
        for (endpoint_index, endpoint) in endpoints.iter().enumerate() {
            let all_instances_subject = format!("{prefix}.{}", endpoint.name);
            for subject in [format!("{all_instances_subject}.{instance}"), all_instances_subject] {
                let requests = session.subscribe(subject).await?;
                let requests =
                    requests.map(move |request| (Target::Endpoint(endpoint_index), request)).boxed();
                match endpoint.kind {
                    EndpointKind::Command => commands.push(requests),
                    EndpointKind::Query => queries.push(requests),
                }
            }
        }

        let operations: &[ServiceOperation] =
            if self.service.is_listed { &ServiceOperation::ALL } else { &[] };
        for &operation in operations {
            for subject in operation.subjects(name, &self.service.id) {
                let requests = session.subscribe(subject).await?;
                queries.push(requests.map(move |request| (Target::Protocol(operation), request)).boxed());
            }
        }

        session.flush().await?;
        Ok(RequestQueues { commands, queries })
    }

    /// Answers requests until the connection changes. The queues are independent, so that neither blocks the
    /// other. Never returns: the caller watches the connection.
    async fn answer(&self, queues: RequestQueues, session: &Arc<dyn Session>) {
        let RequestQueues { commands, queries } = queues;
        futures::join!(
            self.answer_queue(commands, session),
            self.answer_queue(queries, session),
            self.warn_if_open_to_all(session.as_ref()),
            self.follow_listeners(),
        );
        std::future::pending::<()>().await;
    }

    async fn follow_listeners(&self) {
        let ServiceSettings { listeners, link, prefix, .. } = &self.service.settings;
        if let Some(listeners) = listeners.as_ref().filter(|_| self.service.is_listed) {
            listeners.follow(link, prefix, &self.service.listener()).await;
        }
    }

    /// Warns if clients without credentials may send commands. One command's subject stands for all of them.
    ///
    /// The test publishes from an anonymous connection to a random subject below that one, so it runs no command. An
    /// unlisted service doesn't need the test, because its handler checks each caller.
    async fn warn_if_open_to_all(&self, session: &dyn Session) {
        if !self.service.is_listed {
            return;
        }

        let ServiceSettings { prefix, instance, endpoints, .. } = &self.service.settings;
        let Some(command) = endpoints.iter().find(|endpoint| endpoint.kind == EndpointKind::Command) else {
            return;
        };

        let is_open = session.is_open_to_all(format!("{prefix}.{}.{instance}", command.name)).await;
        self.service.state.send_modify(|state| state.open_to_all = is_open);
        if is_open {
            tracing::warn!(component = "control", "{OPEN_TO_ALL}");
        }
    }

    async fn answer_queue(&self, mut requests: Requests, session: &Arc<dyn Session>) {
        while let Some((target, request)) = requests.next().await {
            // With any other reply subject, a sender could make us publish where it may not publish itself.
            if let Some(reply) = request.reply.as_deref()
                && !is_inbox(reply)
            {
                tracing::warn!(
                    component = "control",
                    reply = escape_bounded(reply, MAX_HEADER_CHARS),
                    "Ignored a request whose reply subject is not an inbox: it must begin with _INBOX. or _INBOX_"
                );
                continue;
            }

            let listeners = self.service.settings.listeners.as_ref();
            // An unlisted service answers no roll call, because only its handler knows who may ask.
            let reply = request.reply.as_deref().filter(|_| self.service.is_listed);
            if listeners.is_some_and(|listeners| listeners.note_request(reply)) {
                let own = serde_json::to_vec(&self.service.listener()).unwrap_or_default();
                respond(session.as_ref(), request.reply, EndpointReply::Answer(own.into())).await;
                continue;
            }

            match target {
                Target::Protocol(operation) => {
                    let response = self.service.report(operation);
                    respond(session.as_ref(), request.reply, EndpointReply::Answer(response)).await;
                }
                Target::Endpoint(endpoint_index) => {
                    self.start_request(endpoint_index, request, session).await;
                }
            }
        }
    }

    /// Starts a task that handles a request, or rejects it if there are too many.
    async fn start_request(&self, endpoint_index: usize, request: RawMessage, session: &Arc<dyn Session>) {
        let ServiceSettings { endpoints, handler, busy, .. } = &self.service.settings;
        let Some(endpoint) = endpoints.get(endpoint_index) else { return };

        let limit = match endpoint.kind {
            EndpointKind::Command => &self.commands,
            // Nobody would receive the response.
            EndpointKind::Query if request.reply.is_none() => return,
            EndpointKind::Query => &self.queries,
        };
        let Ok(permit) = Arc::clone(limit).try_acquire_owned() else {
            self.service.count_request(
                endpoint_index,
                Duration::ZERO,
                Some("too many open requests".to_owned()),
            );
            return respond(session.as_ref(), request.reply, busy.clone()).await;
        };

        let in_progress = InProgress::begin(&self.service, permit);
        let response = handler(EndpointRequest {
            endpoint: endpoint.name,
            is_for_all: request.subject == format!("{}.{}", self.service.settings.prefix, endpoint.name),
            payload: request.payload,
            most: session.max_payload(),
        });

        // The request gets a task of its own, so that a panic affects no other.
        let session = Arc::clone(session);
        actix_rt::spawn(async move {
            let began = Instant::now();
            let response = response.await;

            let error = match &response {
                EndpointReply::Answer(_) => None,
                EndpointReply::Fault { status, text, .. } => Some(format!("{status}:{text}")),
            };
            in_progress.service.count_request(endpoint_index, began.elapsed(), error);

            respond(session.as_ref(), request.reply, response).await;
            // Flush before the request counts as done: the process may be waiting for that in order to exit.
            if session.flush().await.is_err() {
                tracing::debug!(component = "control", "the connection was lost before a response was sent");
            }
            drop(in_progress);
        });
    }
}

/// Reports in the service's state that it is subscribed, until dropped.
struct Listening<'a>(&'a ServiceShared);

impl<'a> Listening<'a> {
    fn begin(service: &'a ServiceShared) -> Self {
        service.state.send_modify(|state| state.listening = true);
        if service.is_listed {
            tracing::info!(
                component = "control",
                "The control service listens on {}.>",
                service.settings.prefix
            );
        }
        Self(service)
    }
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.listening = false);
    }
}

/// Counts a request as in progress, until dropped.
struct InProgress {
    service: Arc<ServiceShared>,
    _permit: OwnedSemaphorePermit,
}

impl InProgress {
    fn begin(service: &Arc<ServiceShared>, permit: OwnedSemaphorePermit) -> Self {
        service.state.send_modify(|state| state.under_way = state.under_way.saturating_add(1));
        Self { service: Arc::clone(service), _permit: permit }
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.service.state.send_modify(|state| state.under_way = state.under_way.saturating_sub(1));
    }
}

/// Sends a response. Errors are only logged: if the connection is lost, the sender of the request notices it.
async fn respond(session: &dyn Session, to: Option<String>, response: EndpointReply) {
    let Some(to) = to else { return };
    let (headers, payload) = match response {
        EndpointReply::Answer(payload) => (Vec::new(), payload),
        EndpointReply::Fault { status, text, body } => {
            let headers = vec![
                (ERROR_HEADER, escape_bounded(&text, MAX_HEADER_CHARS)),
                (ERROR_CODE_HEADER, status.to_string()),
            ];
            (headers, body)
        }
    };

    if let Err(fault) = session.answer(to, headers, payload).await {
        tracing::debug!(component = "control", "could not send a response: {fault}");
    }
}

named_enum! {
    /// The requests that every service answers (NATS ADR-32).
    enum ServiceOperation {
        Ping = "PING",
        Info = "INFO",
        Stats = "STATS",
    }
}

impl ServiceOperation {
    /// The subjects of the request: for all services, for those with this name, and for this instance.
    fn subjects(self, name: &str, id: &str) -> [String; 3] {
        let operation = self.name();
        [
            format!("$SRV.{operation}"),
            format!("$SRV.{operation}.{name}"),
            format!("$SRV.{operation}.{name}.{id}"),
        ]
    }
}

/// The response to a [`ServiceOperation`]. The operation decides which of the optional fields are set.
#[derive(Serialize)]
struct ServiceReport<'a> {
    r#type: &'static str,
    name: &'static str,
    id: &'a str,
    version: &'static str,
    metadata: &'a BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    description: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    started: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    endpoints: Option<Vec<EndpointReport<'a>>>,
}

#[derive(Serialize)]
struct EndpointReport<'a> {
    name: &'static str,
    subject: String,
    /// Always empty, so that every instance answers.
    queue_group: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<&'a BTreeMap<String, String>>,
    #[serde(flatten)]
    stats: Option<&'a EndpointStats>,
}

#[derive(Clone, Default, Serialize)]
pub(super) struct EndpointStats {
    num_requests: u64,
    num_errors: u64,
    last_error: String,
    /// In nanoseconds, like the average.
    processing_time: u64,
    average_processing_time: u64,
}

impl ServiceShared {
    fn listener(&self) -> Listener {
        Listener { instance: self.settings.instance.clone(), id: self.id.clone() }
    }

    /// Records that a request to the endpoint with this index was answered.
    fn count_request(&self, endpoint: usize, took: Duration, error: Option<String>) {
        let mut stats = self.stats.lock();
        let Some(stats) = stats.get_mut(endpoint) else { return };

        let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        stats.num_requests = stats.num_requests.saturating_add(1);
        stats.processing_time = stats.processing_time.saturating_add(took);
        stats.average_processing_time = stats.processing_time.checked_div(stats.num_requests).unwrap_or(0);

        if let Some(error) = error {
            stats.num_errors = stats.num_errors.saturating_add(1);
            stats.last_error = error;
        }
    }

    fn report(&self, operation: ServiceOperation) -> Bytes {
        let settings = &self.settings;
        let stats = self.stats.lock();
        let endpoints = settings.endpoints.iter().zip(&*stats).map(|(endpoint, stats)| EndpointReport {
            name: endpoint.name,
            subject: format!("{}.{}", settings.prefix, endpoint.name),
            queue_group: "",
            metadata: (operation == ServiceOperation::Info).then_some(&endpoint.metadata),
            stats: (operation == ServiceOperation::Stats).then_some(stats),
        });

        let report = ServiceReport {
            r#type: match operation {
                ServiceOperation::Ping => "io.nats.micro.v1.ping_response",
                ServiceOperation::Info => "io.nats.micro.v1.info_response",
                ServiceOperation::Stats => "io.nats.micro.v1.stats_response",
            },
            name: settings.name,
            id: &self.id,
            version: settings.version,
            metadata: &settings.metadata,
            description: (operation == ServiceOperation::Info).then_some(settings.description),
            started: (operation == ServiceOperation::Stats).then_some(&settings.started),
            endpoints: (operation != ServiceOperation::Ping).then(|| endpoints.collect()),
        };

        // Can't fail: all map keys are strings.
        serde_json::to_vec(&report).unwrap_or_default().into()
    }
}
